"""Planted bugs in inexact ADMM: each function returns the given algorithm with one mistake."""

from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array

from elastic_jax.base import Algorithm, Params, PyTree
from proofs_check.claims import Plant
from proofs_check.planted import Taken, bug


@bug
def rescaled_duals(step: Taken) -> Any:
    """Multiply the stored dual by a_i in every round, as a public implementation does."""
    return step.ending_with(duals=jnp.asarray(step.bound["worker_weights"])[:, None] * step.new_state.duals)


@bug
def reversed_duals(step: Taken) -> Any:
    """Update duals with the wrong sign: π' = π - σ (w - x)."""
    return step.ending_with(duals=2 * step.state.duals - step.new_state.duals)


LATE = 10**6
"""Number of steps after which β^t is negligible."""


@bug
def biased_moments(step: Taken) -> Any:
    """Skip the bias correction 1 - β^{t+1} of the second moments, by using a step count so large that β^t vanishes."""
    return step.misreading("num_steps", step.state.num_steps + LATE)


class _KeptState(NamedTuple):
    """The algorithm's own state, and an array `kept` that the bug stores: [n, d], initially x_0."""

    right: Any
    kept: Array


def _add_bug_memory(plant: Plant) -> Plant:
    """Wrap `plant` so that the algorithm's state becomes a `_KeptState`, in which the bug can store an array."""

    def plant_with_memory(algorithm: Algorithm) -> Algorithm:
        def init(key: Array, params: Params) -> _KeptState:
            return _KeptState(
                algorithm.init(key, params), jnp.broadcast_to(params, (algorithm.num_workers, *params.shape))
            )

        return plant(algorithm)._replace(init=init, global_params=lambda state: algorithm.global_params(state.right))

    return plant_with_memory


@_add_bug_memory
@bug
def at_own_params(step: Taken) -> Any:
    """Compute gradients at the workers' own parameters w^i of the previous round instead of x."""
    state = step.state
    oracle = step.bound["oracle"]

    def local_oracle(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
        del views
        return oracle(keys, state.kept, data, workers)

    new_state, info = step.again(state.right, oracle=local_oracle)
    local_params = state.right.params[None] + (new_state.duals - state.right.duals) / step.bound["penalty"]
    return _KeptState(new_state, local_params), info


@_add_bug_memory
@bug
def mean_first(step: Taken) -> Any:
    """Take the global step before the local steps, so that x lags by one round."""
    new_state, info = step.again(step.state.right)
    late = new_state._replace(params=step.state.kept[0])
    return _KeptState(late, jnp.broadcast_to(new_state.params, step.state.kept.shape)), info
