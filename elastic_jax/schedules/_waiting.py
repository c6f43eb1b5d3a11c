"""Schedules of a server that waits for K gradients before each update.

                    waits for the first         the others             workers that finish       read
    k_sync          K workers                   are stopped            rest                      all read x_{t+1}
    k_batch_sync    K gradients of any worker   are stopped            start again at x_t        all read x_{t+1}
    k_batch_fresh   K gradients taken at x_t    continue, discarded    start again at x_t        when they finish
    k_async         K workers                   continue               rest                      the K read x_{t+1}
    k_batch_async   K gradients of any worker   continue               start again at once       x_t; the K-th x_{t+1}

`k_async` and `k_sync` are the same for K = n, and `k_async` and `k_batch_async` are the
same for K = 1. In `k_batch_fresh`, workers cannot be stopped. They finish their
gradients at an older x, and those gradients are then discarded.

Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
arXiv 1803.01113 (read), section 2; Tyurin, Richtárik, 2023,
arXiv 2305.12387 (second hand), for `k_batch_fresh`, Rennala SGD.

Departures: the source does not say which x the K-th worker of k_batch_async reads. Here
it is x_{t+1}, since its gradient completes the update.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import clocks
from elastic_jax._core import arguments, descriptions
from elastic_jax.base import Stacked
from elastic_jax.clocks import Clock
from elastic_jax.members import MemberModel, check_fits
from elastic_jax.schedules._jobs import Jobs, begin, begin_one, begin_some, first_done, next_done, start, wait
from elastic_jax.schedules._schedule import Round, Schedule


class Waiting(NamedTuple):
    """State of the schedules that wait for K gradients. Bytes: 12 * n."""

    jobs: Jobs
    read_steps: Stacked[Array]
    """int32[n], steps. The step s of the x_s at which each worker computes."""


@descriptions.part(name="schedules.k_sync")
def k_sync(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """Start all workers together, and update with the first K workers to finish.

    The other workers are stopped.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of workers that an update waits for, K in [1, n].
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _waiting_schedule(num_workers, num_awaited, clock, rule="k_sync")


@descriptions.part(name="schedules.k_batch_sync")
def k_batch_sync(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """Start all workers together, and update when K gradients have arrived.

    Until then, all workers keep computing at x_t.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of gradients per update, K >= 1.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _waiting_schedule(num_workers, num_awaited, clock, rule="k_batch_sync")


@descriptions.part(name="schedules.k_batch_fresh")
def k_batch_fresh(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """Update with the first K gradients that were computed at x_t.

    Older gradients are discarded on arrival, and their workers read x_t.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of gradients per update, K >= 1.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _waiting_schedule(num_workers, num_awaited, clock, rule="k_batch_fresh")


@descriptions.part(name="schedules.k_async")
def k_async(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """Update with the first K workers to finish, while the others keep computing.

    The K workers wait for each other.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of workers that an update waits for, K in [1, n].
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _waiting_schedule(num_workers, num_awaited, clock, rule="k_async")


@descriptions.part(name="schedules.k_batch_async")
def k_batch_async(
    num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None, members: MemberModel | None = None
) -> Schedule:
    """Update with the first K gradients to arrive from any workers. No worker waits.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of gradients per update, K >= 1.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
        members: a model from `members` that says which workers are present in each
            step. By default, all workers are always present. A worker that leaves loses
            the gradient that it was computing. A worker that returns reads x_t.
    """
    schedule = _waiting_schedule(num_workers, num_awaited, clock, rule="k_batch_async")
    n = schedule.num_workers
    if members is None:
        return schedule
    check_fits(members, num_workers=n)
    if not members.is_changing:
        return schedule

    next_round = partial(
        _next_of_present, next_round=schedule.next_round, clock=clocks.check(clock, num_workers=n), members=members
    )
    return schedule._replace(
        init=partial(_start_present, init=schedule.init, num_workers=n),
        next_round=next_round,
        num_slots=n,
        state_bytes=schedule.state_bytes + n,
        staleness_second_moment=None,
    )


def _waiting_schedule(num_workers: int, num_awaited: int, clock: Clock | None, *, rule: str) -> Schedule:
    n = arguments.worker_count(num_workers)
    may_repeat = "batch" in rule
    is_async = rule.endswith("_async")
    max_awaited = None if may_repeat else n
    k = arguments.integer("num_awaited", num_awaited, low=1, high=max_awaited)
    clock = clocks.check(clock, num_workers=n)

    if rule == "k_batch_fresh":
        next_round = partial(_fresh, clock=clock, num_awaited=k)
    else:
        next_round = partial(_repeating if may_repeat else _resting, clock=clock, num_awaited=k, goes_on=is_async)
    return Schedule(
        init=partial(_start, clock=clock, num_workers=n),
        next_round=next_round,
        num_workers=n,
        num_awaited=k,
        num_slots=n if is_async and not (rule == "k_async" and k == n) else 0,
        may_repeat=may_repeat and k > 1,
        state_bytes=12 * n,
        staleness_second_moment=clock.staleness_second_moment(n, num_awaited=k, rule=rule),
    )


def _start(key: Array, message_seconds: float, *, clock: Clock, num_workers: int) -> Waiting:
    jobs = start(key, clock, num_workers, message_seconds=message_seconds)
    return Waiting(jobs, jnp.zeros(num_workers, jnp.int32))


def _resting(
    key: Array, state: Waiting, t: Array, message_seconds: float, *, clock: Clock, num_awaited: int, goes_on: bool
) -> tuple[Waiting, Round]:
    """Take the K workers that finish first, and start them again.

    If the other workers are stopped, they start again, too.
    """
    first, elapsed = first_done(state.jobs.remaining_times, num_awaited)
    workers = jnp.sort(first) if num_awaited > 1 else first
    read_steps = state.read_steps[workers]

    jobs = wait(state.jobs, elapsed)
    if goes_on:
        jobs = begin_some(key, jobs, clock, workers, message_seconds=message_seconds)
        new_state = Waiting(jobs, state.read_steps.at[workers].set(t + 1))
    else:
        all_workers = jnp.ones(state.read_steps.shape, bool)
        jobs = begin(key, jobs, clock, all_workers, message_seconds=message_seconds)
        new_state = Waiting(jobs, jnp.full_like(state.read_steps, t + 1))
    next_reads = jnp.full(num_awaited, t + 1, jnp.int32)
    repeats = jnp.zeros(num_awaited, jnp.int32)
    return new_state, Round(workers, read_steps, workers, workers, next_reads, repeats, elapsed)


def _repeating(
    key: Array, state: Waiting, t: Array, message_seconds: float, *, clock: Clock, num_awaited: int, goes_on: bool
) -> tuple[Waiting, Round]:
    """Take the next gradient K times, and restart its worker immediately each time.

    If the other workers are stopped, all workers restart after the K-th gradient.
    """
    last = num_awaited - 1

    def arrive(carry: tuple[Waiting, Array], index: Array) -> tuple[tuple[Waiting, Array], tuple[Array, Array]]:
        (jobs, reads), elapsed = carry
        worker, seconds = next_done(jobs)
        read_step = reads[worker]
        key_job = jax.random.fold_in(key, index)
        jobs = begin_one(key_job, wait(jobs, seconds), clock, worker, message_seconds=message_seconds)
        # only the K-th worker reads the result of the update; the others start again before it
        reads = reads.at[worker].set(t + (index == last).astype(jnp.int32))
        return (Waiting(jobs, reads), elapsed + seconds), (worker, read_step)

    start = (state, jnp.zeros((), jnp.float32))
    (new_state, elapsed), (arrived, read_steps) = lax.scan(arrive, start, jnp.arange(num_awaited, dtype=jnp.int32))
    next_reads = jnp.full(num_awaited, t, jnp.int32).at[last].add(1)
    if not goes_on:
        all_workers = jnp.ones(state.read_steps.shape, bool)
        key_restart = jax.random.fold_in(key, num_awaited)
        # the last worker has already started again; undo this, so that no recorded time is skipped
        jobs = new_state.jobs._replace(numbers=new_state.jobs.numbers.at[arrived[last]].add(-1))
        jobs = begin(key_restart, jobs, clock, all_workers, message_seconds=message_seconds)
        new_state = Waiting(jobs, jnp.full_like(state.read_steps, t + 1))
    return new_state, by_worker(arrived, read_steps, arrived, next_reads, elapsed)


def _fresh(
    key: Array, state: Waiting, t: Array, message_seconds: float, *, clock: Clock, num_awaited: int
) -> tuple[Waiting, Round]:
    """Take gradients until K that were begun at x_t have arrived; discard older ones."""

    def arrive(carry: tuple[Waiting, Array, Array, Array, Array]) -> tuple[Waiting, Array, Array, Array, Array]:
        (jobs, reads), elapsed, arrived, num_fresh, num_arrivals = carry
        worker, seconds = next_done(jobs)
        is_fresh = reads[worker] == t
        # a discarded gradient takes its time, too, and its worker starts again
        arrived = jnp.where(is_fresh, arrived.at[num_fresh].set(worker), arrived)
        num_fresh = num_fresh + is_fresh.astype(jnp.int32)
        key_job = jax.random.fold_in(key, num_arrivals)
        jobs = begin_one(key_job, wait(jobs, seconds), clock, worker, message_seconds=message_seconds)
        reads = reads.at[worker].set(t + (num_fresh == num_awaited).astype(jnp.int32))
        return Waiting(jobs, reads), elapsed + seconds, arrived, num_fresh, num_arrivals + 1

    start = (state, jnp.zeros((), jnp.float32), jnp.zeros(num_awaited, jnp.int32), jnp.int32(0), jnp.int32(0))
    new_state, elapsed, arrived, *_ = lax.while_loop(lambda carry: carry[3] < num_awaited, arrive, start)
    now = jnp.full(num_awaited, t, jnp.int32)
    return new_state, by_worker(arrived, now, arrived, now, elapsed)


class Present(NamedTuple):
    """State of `k_batch_async` if workers leave and return. Bytes: 13 * n."""

    waiting: Waiting
    """The jobs; absent workers never finish theirs."""
    is_present: Stacked[Array]
    """bool[n]. Whether each worker is present."""


def _start_present(key: Array, message_seconds: float, *, init: Any, num_workers: int) -> Present:
    return Present(init(key, message_seconds), jnp.ones(num_workers, bool))


def _next_of_present(
    key: Array, state: Present, t: Array, message_seconds: float, *, next_round: Any, clock: Clock, members: MemberModel
) -> tuple[Present, Round]:
    """Draw which workers are present, and then take the next round.

    Workers that left lose their jobs. Workers that return start a job at x_t.
    """
    (jobs, read_steps), was_present = state
    is_present = members.draw(key, t, was_present)
    is_returning = is_present & ~was_present
    n = is_present.shape[0]
    jobs = begin(jax.random.fold_in(key, _RETURN), jobs, clock, is_returning, message_seconds=message_seconds)
    jobs = jobs._replace(remaining_times=jnp.where(is_present, jobs.remaining_times, jnp.inf))
    waiting, arrivals = next_round(key, Waiting(jobs, jnp.where(is_returning, t, read_steps)), t, message_seconds)

    # where no worker returns, the slot of the first gradient takes x_t, which is then replaced
    slots = jnp.where(is_returning, jnp.arange(n, dtype=jnp.int32), arrivals.kept_slots[0])
    kept_slots = jnp.append(slots, arrivals.kept_slots)
    next_reads = jnp.append(jnp.full(n, t), arrivals.next_reads)
    return Present(waiting, is_present), arrivals._replace(kept_slots=kept_slots, next_reads=next_reads)


_RETURN = 0x726574
"""Folded into the key of a round, to draw the times of workers that return."""


def by_worker(workers: Array, read_steps: Array, slots: Array, next_reads: Array, elapsed: Array) -> Round:
    """Return a round from gradients int32[K] in order of arrival, sorted by worker."""
    if workers.shape[0] == 1:
        return Round(workers, read_steps, slots, slots, next_reads, jnp.zeros(1, jnp.int32), elapsed)
    order = jnp.argsort(workers, stable=True)
    arrived = workers[order]
    # sorted by worker, so the position minus that of the worker's first gradient counts its earlier ones
    positions = jnp.arange(arrived.shape[0], dtype=jnp.int32)
    first_positions = jnp.searchsorted(arrived, arrived, side="left").astype(jnp.int32)
    slots = slots[order]
    return Round(arrived, read_steps[order], slots, slots, next_reads[order], positions - first_positions, elapsed)
