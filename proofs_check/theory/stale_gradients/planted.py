"""Planted bugs in servers that wait for gradients: each function returns the algorithm with one mistake.

The arguments that the algorithm declares and the contents of `Info` do not change.
"""

from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import Algorithm, PyTree
from proofs_check import cases
from proofs_check.planted import (
    Taken,
    bug,
    scaled_grads,
    uphill as uphill,
)


def divided_by_all(algorithm: Algorithm) -> Algorithm:
    """Divide the sum of K gradients by n instead of K."""
    return scaled_grads(algorithm, factor=cases.declared(algorithm)["schedule"].num_awaited / algorithm.num_workers)


@bug
def one_sample(step: Taken) -> Any:
    """Compute all gradients of an update on the same sample."""

    def oracle(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
        return step.bound["oracle"](keys[jnp.zeros_like(workers)], views, data, workers)

    return step.again(oracle=oracle)


@bug
def fresh_views(step: Taken) -> Any:
    """Compute every gradient at x_t, while `Info` still reports the old staleness."""
    current_params = stacked.broadcast(step.state.params, step.bound["schedule"].num_slots)
    return step.again(step.state._replace(snapshots=current_params))


@bug
def never_reading_again(step: Taken) -> Any:
    """Let every worker keep its first view permanently."""
    return step.ending_with(snapshots=step.state.snapshots)


@bug
def reading_before(step: Taken) -> Any:
    """Let workers that should read x_{t+1} read x_t."""
    is_new = step.new_state.schedule_state.read_steps > step.state.num_steps
    current_params = stacked.broadcast(step.state.params, step.bound["schedule"].num_slots)
    return step.ending_with(snapshots=stacked.where_rows(is_new, current_params, step.new_state.snapshots))
