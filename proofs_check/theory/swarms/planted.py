"""Planted bugs in meetings: each function returns the given algorithm with one mistake.

The arguments that the algorithm declares do not change. All bugs assume that one pair meets at a time.
"""

from typing import Any

import jax.numpy as jnp
from jax import Array

from proofs_check.planted import (
    Taken,
    bug,
    uphill as uphill,
)


@bug
def one_sided(step: Taken, *, share: float = 0.5, is_ordered: bool = False) -> Any:
    """Let one worker of a pair move a fraction `share` of the way to the other's row, while the other does not change.

    Args:
        step: the step to change.
        share: the fraction of the distance that the reading worker moves.
        is_ordered: True if the worker with the lower index is always the reader.
    """
    params = _params_before_meeting(step)
    workers = step.state.next_workers
    is_reader = (workers < workers[::-1]) if is_ordered else jnp.array([True, False])
    return _override_meeting_result(
        step, jnp.where(is_reader[:, None], params + share * (params[::-1] - params), params)
    )


@bug
def counted_twice(step: Taken) -> Any:
    """Add the last step of a turn a second time at the meeting."""
    return _override_meeting_result(step, step.new_state.local_params[step.state.next_workers] + step.info.updates)


@bug
def half_way(step: Taken) -> Any:
    """Let workers that meet go only half of the way to their mean."""
    return _override_meeting_result(
        step, (_params_before_meeting(step) + step.new_state.local_params[step.state.next_workers]) / 2
    )


@bug
def never_meeting(step: Taken) -> Any:
    """Let workers that meet keep their parameters."""
    return _override_meeting_result(step, _params_before_meeting(step))


@bug
def more_steps(step: Taken, *, factor: int) -> Any:
    """Let workers take `factor` times the declared mean number of steps."""
    return step.again(local_steps=factor * step.bound["local_steps"])


@bug
def nothing_lags(step: Taken) -> Any:
    """Zero the last batch of updates before each step, so that the lagged form drops nothing."""
    new_state, info = step.again(step.state._replace(last_batches=jnp.zeros_like(step.state.last_batches)))
    is_due = jnp.max(step.state.remaining_steps) == 1
    last_batches = jnp.where(is_due, new_state.last_batches, step.state.last_batches)
    return new_state._replace(last_batches=last_batches), info


def _override_meeting_result(step: Taken, rows: Array) -> Any:
    """Return the new state, in which workers that have just met have `rows` [2, ...]."""
    is_due = jnp.max(step.state.remaining_steps) == 1
    overwritten = step.new_state.local_params.at[step.state.next_workers].set(rows)
    return step.ending_with(local_params=jnp.where(is_due, overwritten, step.new_state.local_params))


def _params_before_meeting(step: Taken) -> Array:
    """Return the parameters of the two workers just before they meet, [2, ...]."""
    return step.state.local_params[step.state.next_workers] + step.info.updates
