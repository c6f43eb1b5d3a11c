"""Watch one of the library's methods as if it were a job, so that the same fits describe both."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from elastic_jax import base, stacked
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import given
from elastic_jax._methods.start import init_key
from elastic_jax.base import Algorithm, PyTree
from proofs_check.implementations.exchanges import mixing
from proofs_check.implementations.exchanges.recordings import WorkerSteps
from proofs_check.implementations.exchanges.tensors import Tensor, Tensors

MOST_BYTES = 2**30
"""Memory limit, in bytes, for the simulated steps of a method."""
SMALLEST_SIDE = 10
"""Minimum side of the simulated matrices, which must be large enough for a low-rank method to compress."""


class _Applied(NamedTuple):
    grads: PyTree


def _remember_grads(grads: PyTree, _state: _Applied, _params: PyTree = None) -> tuple[PyTree, _Applied]:
    return stacked.scale(-1.0, grads), _Applied(grads)


SPY = optax.GradientTransformation(lambda params: _Applied(stacked.zeros(params)), _remember_grads)
"""SGD with step size 1, whose state stores the gradient that it received."""


class Simulation(NamedTuple):
    """T steps of a method on random gradients."""

    tensors: Tensors
    rows: np.ndarray
    """[T, 3, n, d]: the views, the gradients that the optimisers receive, and the workers' local gradients."""
    is_random: bool
    """True if a different key gives different steps."""

    def take(self, first: int, num_steps: int) -> WorkerSteps:
        """Return `num_steps` consecutive steps, starting at `first`."""
        rows = self.rows[first : first + num_steps]
        notes: list[list[dict[str, Any]]] = [[{}] * rows.shape[2]] * len(rows)
        return WorkerSteps(
            self.tensors, notes, lambda t: np.stack([rows[t, 0], rows[t, 0] - rows[t, 1]]), lambda t: rows[t, 1:]
        )


def simulate(
    build: Callable[..., Algorithm], num_workers: int, names: list[str], num_steps: int, num_entries: int = 0
) -> Simulation:
    """Run a method for `num_steps`, or as many as fit into `MOST_BYTES`.

    Args:
        build: makes the method from an oracle, with `SPY` as its optimiser.
        num_workers: n.
        names: the names of the tensors.
        num_steps: the number of steps.
        num_entries: the entries of the job. Each tensor gets enough to determine an n × n matrix, but with
            many workers no more than the job has.

    Raises:
        ValueError: the method's workers do not all take a step of their optimisers on given gradients.
    """
    side = max(SMALLEST_SIDE, math.isqrt(min(2 * num_workers, max(2 * mixing.MANY, num_entries))) + 1)
    size = side**2
    tensors = Tensors([Tensor(name, "parameter", "float64", (side, side), size, size, None) for name in sorted(names)])
    num_steps = min(num_steps, MOST_BYTES // (24 * num_workers * size * len(names)))
    random = np.random.default_rng(0)
    with float64_on_cpu(), jax.numpy_dtype_promotion("standard"):
        algorithm = build(given.oracle)
        params = {name: random.normal(size=(side, side)) for name in names}
        try:
            needs = given.trace_needs(build, params)
        except given.RefusedError as error:
            raise _refusal(algorithm, error.reason) from None
        if needs.num_rows != num_workers:
            raise _refusal(
                algorithm, f"{num_workers} workers of the job take each step, and {needs.num_rows} of the method"
            )
        if needs.uses_losses:
            raise _refusal(algorithm, "it needs the losses")
        unravel = ravel_pytree(params)[1]

        def flatten(rows: PyTree) -> jax.Array:
            return jax.vmap(lambda row: ravel_pytree(row)[0])(rows)

        @jit_fast_compile
        def run(key: jax.Array, grads: jax.Array) -> jax.Array:
            def step(state: PyTree, inputs: tuple[jax.Array, jax.Array]) -> tuple[PyTree, jax.Array]:
                t, own = inputs
                data = given.Gradients(jnp.zeros(num_workers), jax.vmap(unravel)(own))
                state, info = algorithm.step(base.step_key(key, t), state, data)
                applied = _find_applied(algorithm, state, num_workers)
                return state, jnp.stack([flatten(info.views), flatten(applied), own])

            return jax.lax.scan(step, algorithm.init(init_key(key), params), (jnp.arange(len(grads)), grads))[1]

        grads = random.normal(size=(num_steps, num_workers, size * len(names)))
        rows = np.asarray(run(jax.random.key(0), grads))
        return Simulation(tensors, rows, not np.array_equal(rows, run(jax.random.key(1), grads), equal_nan=True))


def _find_applied(algorithm: Algorithm, state: PyTree, num_workers: int) -> PyTree:
    """Return the gradients that the workers' optimisers received, [n, ...]. The workers may share one optimiser."""
    nodes = jax.tree.leaves(state, is_leaf=lambda node: isinstance(node, _Applied))
    spied = [node.grads for node in nodes if isinstance(node, _Applied)]
    shapes = {leaf.shape[:-2] for leaf in jax.tree.leaves(spied)}
    if len(spied) != 1 or shapes not in ({()}, {(num_workers,)}):
        raise _refusal(algorithm, "it does not give each worker's gradient to one optimiser")
    return stacked.broadcast(spied[0], num_workers) if shapes == {()} else spied[0]


def _refusal(algorithm: Algorithm, reason: str) -> ValueError:
    return ValueError(
        f"{algorithm.name} with these arguments cannot be compared with a watched job: {reason}. Without --algorithm, "
        "check describes what the job does"
    )
