"""Check that each gradient is computed at the view that the step reports.

This is the defining equation g_t^i = g_i(v_t^i). To test it, the step is traced once
more with a mock oracle. The mock's result shows at which point and for which worker it
was called:

    g_i(v) = (1 + (i + 1)/n) v

The gradients that the traced step reports must equal g_i at the views that it reports.
The check does not compute a gradient of the model, and it does not depend on how the
step derives its keys.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._core.tracing import replaced_oracle
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Info, PyTree
from elastic_jax.metrics import Moment
from proofs_check.live import rounding
from proofs_check.live.entry_mixing import Model
from proofs_check.live.rounding import Step, StepComparison


class _Call(NamedTuple):
    views: PyTree
    workers: Array
    grads: PyTree
    has_own_data: bool
    """True if the step has selected the data itself.

    In that case, `workers` need not hold the workers' indices.
    """


def are_at_views(step: Step, *, algorithm: Algorithm) -> StepComparison:
    """Check that g = g(v) in all used slots.

    Nothing is compared if the step does not call an oracle from `base.bind`.
    """
    algorithm = step.algorithm or algorithm  # in a sweep, that of the point
    state = step.state if step.audit is None else step.new_state  # checks must not read old large tables; see `tables`
    inputs = step.key, stored.unwrap_sweep_state(state), step.data
    calls: list[_Call] = []
    is_passed_on = False

    def trace(*inputs: PyTree) -> None:
        nonlocal is_passed_on
        info = _step_with_stand_in(algorithm, calls, *inputs)
        reported = _identities((info.views, info.workers, info.grads))
        is_passed_on = any(_identities(call[:3]) == reported for call in calls)

    # Most steps report the very arrays of their call. That proves the equation for all steps, and adds nothing to the
    # compiled program.
    jax.eval_shape(trace, *inputs)
    if is_passed_on or not calls:
        return rounding.holds(jnp.array(True))._replace(is_measured=jnp.array(bool(calls)))

    info = _step_with_stand_in(algorithm, [], *inputs)
    views, grads = rounding.only_used(info.workers, (info.views, info.grads))
    k = len(info.workers)
    close = partial(rounding.close, rounding.relative_to(step, views, grads), num_terms=k)
    numberings = [info.workers]
    if any(call.has_own_data for call in calls):
        numberings += [jnp.arange(k, dtype=jnp.int32), jnp.zeros(k, jnp.int32)]
    expected = (_stand_in_grads(views, workers, algorithm.num_workers) for workers in numberings)
    return rounding.best(*(close(stacked.subtract(grads, stacked.like(rows, grads))) for rows in expected))


def mixes_entries(step: Moment, algorithm: Algorithm, model: Model) -> bool:
    """Return whether a step or its x mixes the entries of a leaf, outside the oracle.

    Norms do not count: their errors are relative to the entry that they scale. Without
    the step's key, mixing cannot be ruled out.
    """
    if step.key is None:
        return True
    algorithm = step.algorithm or algorithm

    def trace(key: Array, state: PyTree, data: PyTree) -> PyTree:
        return algorithm.global_params(state), _step_with_stand_in(algorithm, [], key, state, data)

    # without the mesh, on which sums over workers reshape the leaves
    types = jax.tree.map(jax.typeof, (step.key, stored.unwrap_sweep_state(step.state), step.data))
    inputs = jax.tree.map(lambda each: jax.ShapeDtypeStruct(each.shape, each.dtype, weak_type=each.weak_type), types)
    program = jax.make_jaxpr(trace)(*inputs)
    return any(model.is_mixed_by(equation, counts_norms=False) for equation in program.eqns)


def _step_with_stand_in(algorithm: Algorithm, calls: list[_Call], key: Array, state: PyTree, data: PyTree) -> Info:
    """Return the `Info` of a step with the mock oracle, and log its calls in `calls`."""

    def oracle(keys: Array, views: PyTree, given: PyTree, workers: Array) -> tuple[Array, PyTree]:
        del keys
        grads = _stand_in_grads(views, workers, algorithm.num_workers)
        calls.append(_Call(views, workers, grads, _shapes(given) != _shapes(data)))
        return jnp.ones(workers.shape, jnp.float32), grads

    with replaced_oracle(oracle):
        return algorithm.step(key, state, data)[1]


def _stand_in_grads(views: PyTree, workers: Array, num_workers: int) -> PyTree:
    return stacked.scale_rows(1 + (workers + 1).astype(jnp.float32) / num_workers, views)


def _identities(tree: PyTree) -> list[int]:
    return [id(leaf) for leaf in jax.tree.leaves(tree)]


def _shapes(tree: PyTree) -> list[tuple[int, ...]]:
    return [jnp.shape(leaf) for leaf in jax.tree.leaves(tree)]
