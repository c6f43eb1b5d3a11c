"""A schedule in which workers restart in groups.

The server still applies each gradient as soon as it arrives.

    i = the next worker to finish, after r^i seconds
    if a group is open and i would finish more than g seconds after its first worker, or if all workers rest:
    the group is closed: all workers that rest read x_t and start again, and the next one to finish is found again
    otherwise the gradient of i makes the update; i rests, and opens a group if none is open

The server closes a group at the group's last update, as if it knew when the next worker
would finish. A real server would wait for up to g seconds.

Source: the notebook of google-deepmind/asyncdiloco (read), with `max_wait_time` for g;
Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024,
arXiv 2401.09135 (second hand), for grace periods.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import jax.numpy as jnp
from jax import Array

from elastic_jax import clocks
from elastic_jax._core import arguments, descriptions
from elastic_jax.base import Stacked
from elastic_jax.clocks import Clock
from elastic_jax.schedules._jobs import Jobs, begin, next_done, start, wait
from elastic_jax.schedules._schedule import Round, Schedule


class Pausing(NamedTuple):
    """State of `in_groups`. Bytes: 13 * n + 4."""

    jobs: Jobs
    read_steps: Stacked[Array]
    """int32[n], steps. The step s of the x_s at which each worker computes."""
    is_resting: Stacked[Array]
    """bool[n]. The workers in the open group, whose gradients have been applied."""
    open_seconds: Array
    """float32[], simulated seconds since the first update of the open group.

    It is -∞ if no group is open.
    """


@descriptions.part(name="schedules.in_groups")
def in_groups(num_workers: int, max_wait: float = 0.0, *, clock: Clock | None = None) -> Schedule:
    """Apply each gradient as it arrives, and restart workers in groups.

    Workers that finish within `max_wait` seconds start again together.

    Args:
        num_workers: the number of workers, n >= 1.
        max_wait: the grace period of a group, g >= 0 simulated seconds.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    n = arguments.worker_count(num_workers)
    max_wait = arguments.non_negative_real("max_wait", max_wait)
    clock = clocks.check(clock, num_workers=n)
    return Schedule(
        init=partial(_start_in_groups, clock=clock, num_workers=n),
        next_round=partial(_next_in_groups, clock=clock, max_wait=max_wait),
        num_workers=n,
        num_awaited=1,
        num_slots=n,
        may_repeat=False,
        state_bytes=13 * n + 4,
        staleness_second_moment=0.0 if n == 1 else None,
    )


def _start_in_groups(key: Array, message_seconds: float, *, clock: Clock, num_workers: int) -> Pausing:
    jobs = start(key, clock, num_workers, message_seconds=message_seconds)
    is_resting = jnp.zeros(num_workers, bool)
    return Pausing(jobs, jnp.zeros(num_workers, jnp.int32), is_resting, jnp.float32(-jnp.inf))


def _next_in_groups(
    key: Array, state: Pausing, t: Array, message_seconds: float, *, clock: Clock, max_wait: float
) -> tuple[Pausing, Round]:
    """Close the group if it is due, and take the worker that finishes next."""
    n = state.is_resting.shape[0]

    # close the group: those that rest read x_t and start again
    _, seconds = next_done(state.jobs)  # ∞ if all rest
    is_closed = (state.open_seconds + seconds > max_wait) | jnp.all(state.is_resting)
    begins = state.is_resting & is_closed
    jobs = begin(key, state.jobs, clock, begins, message_seconds=message_seconds)
    read_steps = jnp.where(begins, t, state.read_steps)
    open_seconds = jnp.where(is_closed, -jnp.inf, state.open_seconds)

    # apply the next gradient; its worker rests, and opens a group if none is open
    worker, elapsed = next_done(jobs)
    resting_times = wait(jobs, elapsed).remaining_times.at[worker].set(jnp.inf)
    new_state = Pausing(
        jobs=jobs._replace(remaining_times=resting_times),
        read_steps=read_steps,
        is_resting=(state.is_resting & ~is_closed).at[worker].set(True),
        open_seconds=jnp.maximum(open_seconds + elapsed, 0.0),
    )

    # the slot of a worker that rests is free, so that it can take what no other slot needs
    kept_slots = jnp.where(begins, jnp.arange(n, dtype=jnp.int32), worker)
    read_step = read_steps[worker][None]
    next_reads = jnp.full(n, t, jnp.int32)
    repeats = jnp.zeros(1, jnp.int32)
    return new_state, Round(worker[None], read_step, worker[None], kept_slots, next_reads, repeats, elapsed)
