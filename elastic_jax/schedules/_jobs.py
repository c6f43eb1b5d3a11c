"""A discrete-event simulation of workers that compute one gradient at a time.

In each event, the next worker finishes its gradient:

    i = argmin_i r^i        the worker that finishes next, after r^i seconds; on ties the first one
    r^j <- r^j - r^i        the others have less time left
    r^i <- a new time       drawn from the clock if the worker starts again

The simulation is a function of its state and a key. It does not use threads, so the
same key gives the same run.
"""

from __future__ import annotations

from typing import NamedTuple

import jax.numpy as jnp
from jax import Array, lax

from elastic_jax.base import Stacked
from elastic_jax.clocks import Clock


class Jobs(NamedTuple):
    """The gradient that each worker is computing. Bytes: 8 * n."""

    remaining_times: Stacked[Array]
    """float32[n], simulated seconds. r^i: the time left for each worker.

    It is ∞ for workers that have not begun.
    """
    numbers: Stacked[Array]
    """int32[n]. Number of gradients that each worker has begun."""


def start(key: Array, clock: Clock, num_workers: int, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let all workers begin their first gradient.

    Args:
        key: the random key of the schedule.
        clock: a model of compute times from `clocks`.
        num_workers: the number of workers, n.
        message_seconds: the time that a gradient takes in addition to computing it, the
            same for all workers.
    """
    resting = Jobs(jnp.full(num_workers, jnp.inf, jnp.float32), jnp.zeros(num_workers, jnp.int32))
    return begin(key, resting, clock, jnp.ones(num_workers, bool), message_seconds=message_seconds)


def next_done(jobs: Jobs) -> tuple[Array, Array]:
    """Return the next worker to finish, int32[], and the seconds until then, float32[]."""
    workers, seconds = first_done(jobs.remaining_times, 1)
    return workers[0], seconds


def first_done(times: Array, number: int) -> tuple[Array, Array]:
    """Return the indices of the `number` shortest `times`, and the longest of those.

    `times` is float32[n]. The indices, int32[number], are ordered by time. On ties, the
    lowest index comes first.

    The code is written for speed on CPUs. A single minimum is found by two vectorised
    reductions. `argmin` is a loop, and is 20 times as slow at n = 10,000.

    Several minima need barriers, without which XLA sorts all times. Each of the two
    results has its own barrier, because a shared barrier crashes programs that run on
    several devices.
    """
    if number == 1:
        shortest = jnp.min(times)
        indices = jnp.arange(times.shape[0], dtype=jnp.int32)
        return jnp.min(jnp.where(times > shortest, times.shape[0], indices))[None], shortest
    negated_times, first = (lax.optimization_barrier(result) for result in lax.top_k(-times, number))
    return first.astype(jnp.int32), -negated_times[-1]


def wait(jobs: Jobs, seconds: Array) -> Jobs:
    """Advance the time by `seconds`, float32[] >= 0.

    Do not advance beyond the moment when the next worker finishes.
    """
    return jobs._replace(remaining_times=jobs.remaining_times - seconds)


def begin(key: Array, jobs: Jobs, clock: Clock, is_begun: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let the workers selected by `is_begun`, bool[n], begin a gradient.

    Any gradient that they were computing is discarded.
    """
    workers = jnp.arange(is_begun.shape[0], dtype=jnp.int32)
    new_times = clock.draw(key, workers, jobs.numbers) + message_seconds
    times = clock.snap_to_unit(jnp.where(is_begun, new_times, jobs.remaining_times), message_seconds)
    return Jobs(times, jobs.numbers + is_begun.astype(jnp.int32))


def begin_some(key: Array, jobs: Jobs, clock: Clock, workers: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let the distinct `workers`, int32[k], begin a gradient. Only k times are drawn."""
    new_times = clock.draw(key, workers, jobs.numbers[workers]) + message_seconds
    times = clock.snap_to_unit(jobs.remaining_times.at[workers].set(new_times), message_seconds)
    return Jobs(times, jobs.numbers.at[workers].set(jobs.numbers[workers] + 1))


def begin_one(key: Array, jobs: Jobs, clock: Clock, worker: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let `worker`, int32[], begin a gradient. Only one time is drawn."""
    return begin_some(key, jobs, clock, worker[None], message_seconds=message_seconds)
