"""Check that a mixing, a topology or the shares of push-sum agree with their matrix.

The library's routes multiply the parameters by the matrix themselves. This check is for
steps without a route, and for routes that call the same `mix` as their step. It mixes a
few test numbers for each worker, using the key of the step.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import mixings, stacked, topologies
from elastic_jax.base import PyTree
from elastic_jax.mixings import Mixing
from elastic_jax.routes._matrices import keep_and_receive, multiply
from elastic_jax.shares import Shares
from elastic_jax.topologies import Topology
from proofs_check.live import rounding
from proofs_check.live.rounding import Step, StepComparison

KINDS = Mixing, Shares, Topology


def match_matrices(step: Step, *, graphs: Sequence[Mixing | Shares | Topology]) -> StepComparison:
    """Check that each of the `graphs` turns a test array X into W X.

    W is the matrix that the graph declares for this step.
    """
    return rounding.worst(*(_compare_with_matrix(step, graph) for graph in graphs))


def _compare_with_matrix(step: Step, graph: Mixing | Shares | Topology) -> StepComparison:
    draw = step.schedule_key, step.num_steps
    if isinstance(graph, Shares):
        rows = _test_rows(graph.num_workers)
        actual: PyTree = graph.push(*draw, rows)
        expected: PyTree = keep_and_receive(graph.matrix, *draw, rows)
    elif isinstance(graph, Mixing):
        rows = _test_rows(graph.num_rows)
        actual = graph.mix(*draw, rows)
        expected = multiply(graph.matrix, *draw, rows)
    else:
        rows = _test_rows(len(graph.mixing_matrix))
        actual = topologies.mix(graph, rows), stacked.subtract(rows, topologies.differences(graph, rows))
        expected = (multiply(mixings.constant(graph).matrix, *draw, rows),) * 2
    return rounding.same(actual, expected, jax.tree.map(lambda _: rows[0], actual), num_terms=len(rows[0]))


def _test_rows(num_rows: int) -> PyTree:
    """Return two leaves of fixed random numbers, float32[r, 2] each."""
    return [jnp.asarray(leaf, jnp.float32) for leaf in np.random.default_rng(0).normal(size=(2, num_rows, 2))]
