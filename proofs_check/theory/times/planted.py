"""Planted bugs in schedules: each function returns the given schedule with one mistake.

What the schedule declares about itself does not change.
"""

import functools
from collections.abc import Callable
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import clocks, schedules
from elastic_jax.schedules import Round, Schedule


def bug(change: Callable[[Any, Array, Any, Round], tuple[Any, Round]]) -> Callable[[Schedule], Schedule]:
    """Turn a function that changes the result of a round into one that plants this bug in a schedule.

    Args:
        change: takes the state before the round, t, the correct new state and the
            correct round. It returns the new state and the round with the bug.
    """

    @functools.wraps(change)
    def plant(schedule: Schedule) -> Schedule:
        def next_round(key: Array, state: Any, t: Array, seconds: float) -> tuple[Any, Round]:
            return change(state, t, *schedule.next_round(key, state, t, seconds))

        return schedule._replace(next_round=next_round)

    return plant


@bug
def resting_begins(state: Any, t: Array, new: Any, this_round: Round) -> tuple[Any, Round]:
    """In K-async, let a finished worker start its next gradient at once, at the old x, instead of waiting."""
    rested = jnp.where(_has_finished(state, this_round), this_round.elapsed - state.jobs.remaining_times, 0.0)
    remaining = jnp.maximum(new.jobs.remaining_times - rested, 0.0)
    reads = jnp.where(rested > 0, t, new.read_steps)
    new = new._replace(jobs=new.jobs._replace(remaining_times=remaining), read_steps=reads)
    return new, this_round._replace(next_reads=reads[this_round.kept_slots])


@bug
def old_for_the_last(state: Any, t: Array, new: Any, this_round: Round) -> tuple[Any, Round]:
    """In K-batch-async, let the worker that completes an update read the x before the update, as the others do."""
    del state
    new = new._replace(read_steps=jnp.minimum(new.read_steps, t))
    return new, this_round._replace(next_reads=jnp.minimum(this_round.next_reads, t))


@bug
def not_stopped(state: Any, t: Array, new: Any, this_round: Round) -> tuple[Any, Round]:
    """In K-sync, do not cancel stragglers; their late gradients still count as computed at the new x."""
    del t
    continued = state.jobs.remaining_times - this_round.elapsed
    remaining = jnp.where(_has_finished(state, this_round), new.jobs.remaining_times, continued)
    return new._replace(jobs=new.jobs._replace(remaining_times=remaining)), this_round


def _shift_read_steps(shift: int, state: Any, t: Array, new: Any, this_round: Round) -> tuple[Any, Round]:
    del state
    return new, this_round._replace(read_steps=jnp.clip(this_round.read_steps + shift, 0, t))


one_older = bug(partial(_shift_read_steps, -1))
"""Label each read with the previous update number, which makes every age one too large."""


read_late = bug(partial(_shift_read_steps, 1))
"""Label each read with the next update number, which makes every age one too small."""


def _has_finished(state: Any, this_round: Round) -> Array:
    return jnp.zeros(state.read_steps.shape, bool).at[this_round.workers].set(True)


def as_k_sync(schedule: Schedule) -> Schedule:
    """Apply the K-sync rule instead: take the K fastest workers and cancel the others."""
    return schedules.k_sync(schedule.num_workers, schedule.num_awaited, clock=_clock(schedule))


def as_k_async(schedule: Schedule) -> Schedule:
    """Apply the K-async rule instead: a finished worker is idle until the update."""
    return schedules.k_async(schedule.num_workers, schedule.num_awaited, clock=_clock(schedule))


def one_more(schedule: Schedule) -> Schedule:
    """Make the server wait for K + 1 gradients."""
    return schedule._replace(next_round=_bind_keywords(schedule.next_round, num_awaited=schedule.num_awaited + 1))


def slowed(schedule: Schedule) -> Schedule:
    """Make gradients take 20 % longer than the clock says."""
    return _set_worker_speeds(schedule, (1 / 1.2,) * schedule.num_workers)


def hurried(schedule: Schedule) -> Schedule:
    """Make gradients take a quarter of the time that the clock says."""
    return _set_worker_speeds(schedule, (4.0,) * schedule.num_workers)


def one_hurried(schedule: Schedule) -> Schedule:
    """Make the last worker four times as fast as the others."""
    return _set_worker_speeds(schedule, (*[1.0] * (schedule.num_workers - 1), 4.0))


def _set_worker_speeds(schedule: Schedule, speeds: tuple[float, ...]) -> Schedule:
    clock = clocks.per_worker(_clock(schedule), speeds)
    return schedule._replace(
        init=_bind_keywords(schedule.init, clock=clock), next_round=_bind_keywords(schedule.next_round, clock=clock)
    )


def _clock(schedule: Schedule) -> clocks.Clock:
    return schedule.next_round.keywords["clock"]  # type: ignore[attr-defined]


def _bind_keywords(function: Callable[..., Any], **keywords: Any) -> Callable[..., Any]:
    """Return the function with these arguments bound as well."""
    return partial(function, **keywords)
