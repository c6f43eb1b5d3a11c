"""Schedules: which gradients make up each update, at which parameters they were computed, and how long it takes.

A schedule is a pure function with its own state, made from a clock and a rule, or from a recorded table. Each round is
one update: K gradients of some workers, computed at x_s for some s <= t. It does not depend on the samples.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import clocks, keys, stacked
from elastic_jax._core import arguments, descriptions, layouts, limits
from elastic_jax._core.arrays import native
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._io import csv_tables
from elastic_jax.base import PyTree, Stacked
from elastic_jax.clocks import Clock
from elastic_jax.links import Link
from elastic_jax.members import MemberModel, check_fits
from elastic_jax.schedules.growing import Growth as Growth
from elastic_jax.schedules.growing import growth as growth
from elastic_jax.schedules.trees import tree_distances as tree_distances

# The type of schedules.


class Round(NamedTuple):
    """The K gradients of one update, x_t -> x_{t+1}, sorted by worker; those of one worker are in order of arrival."""

    workers: Array
    """int32[K]. The worker of each gradient; 0, 1, ..., n - 1 if K = n and no worker can appear twice."""
    read_steps: Array
    """int32[K], steps. s: each gradient was computed at x_s, s <= t."""
    slots: Array
    """int32[K]. The slot in which x_s is stored, if s < t."""
    kept_slots: Array
    """int32[m]. The slots that get new parameters after the update. If a slot appears twice, the last one counts."""
    next_reads: Array
    """int32[m], steps. The step of these parameters: t or t + 1."""
    repeats: Array
    """int32[K]. The number of earlier gradients of the same worker in this update."""
    elapsed: Array
    """float32[], simulated seconds since the previous update."""


class Schedule(NamedTuple):
    """The order in which workers compute, made by `schedules.k_async(8, 2)` and the like."""

    init: Callable[[Array, float], PyTree]
    """`init(key, message_seconds) -> state`: workers that start immediately have begun a gradient at x_0; each gradient
    takes `message_seconds` in addition to the time of the clock."""
    next_round: Callable[[Array, PyTree, Array, float], tuple[PyTree, Round]]
    """`next_round(key, state, t int32[], message_seconds) -> (state, Round)`."""
    num_workers: int
    """n."""
    num_awaited: int
    """K: number of gradients in an update."""
    num_slots: int
    """C: number of jobs that can be in progress at once; 0 if all gradients are computed at x_t."""
    may_repeat: bool
    """True if a worker can have several gradients in one update."""
    state_bytes: int
    """Bytes of its state."""
    staleness_second_moment: float | None
    """E[s²], steps²: for the gradient of an update that is stalest on average; None if unknown."""

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether bounds computed from E[s²] hold for every single schedule, not only on average.

        Args:
            num_workers: n.
            staleness: the largest staleness in the schedule, steps.
        """
        del num_workers
        promised = self.staleness_second_moment
        return promised is not None and (promised == 0 or promised >= staleness**2)

    def with_link(self, link: Link) -> Schedule:
        """Return the schedule for messages that take time, for which E[s²] is unknown.

        If no gradient is stale, E[s²] stays 0.

        Args:
            link: of `links`.
        """
        is_known = not link.takes_time or self.staleness_second_moment == 0
        return self if is_known else self._replace(staleness_second_moment=None)


def check(schedule: Any, *, num_workers: int) -> Schedule:
    """Return `schedule` after checking its number of workers; call it first if it is a function of that number.

    Raises:
        TypeError, ValueError: it is not a schedule, or is for another number of workers.
    """
    made: Any = schedule(num_workers) if callable(schedule) and not isinstance(schedule, Schedule) else schedule
    if not isinstance(made, Schedule):
        arguments.instance("schedule", schedule, Schedule, "e.g. schedules.k_async(8, 2)")
    if made.num_workers != num_workers:
        raise ValueError(f"schedule is for {made.num_workers} workers; it must be for num_workers = {num_workers}")
    return made


# The event simulation: workers compute one gradient at a time, and each event is the next worker that finishes.
#
#     i = argmin_i r^i        the worker that finishes next, after r^i seconds; on ties the first one
#     r^j <- r^j - r^i        the others have less time left
#     r^i <- a new time       drawn from the clock if the worker starts again
#
# It is a function of its state and a key, without threads, so the same key gives the same run.


class Jobs(NamedTuple):
    """The gradient that each worker is computing. Bytes: 8 * n."""

    remaining_times: Stacked[Array]
    """float32[n], simulated seconds. r^i: the time left; ∞ for workers that have not begun."""
    numbers: Stacked[Array]
    """int32[n]. Number of gradients that each worker has begun."""


def start(key: Array, clock: Clock, num_workers: int, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let all workers begin their first gradient.

    Args:
        key: of the schedule.
        clock: of `clocks`.
        num_workers: n.
        message_seconds: time that a gradient takes in addition to computing it, the same for all workers.
    """
    resting = Jobs(jnp.full(num_workers, jnp.inf, jnp.float32), jnp.zeros(num_workers, jnp.int32))
    return begin(key, resting, clock, jnp.ones(num_workers, bool), message_seconds=message_seconds)


def next_done(jobs: Jobs) -> tuple[Array, Array]:
    """Return the worker that finishes next, int32[], and the seconds until then, float32[]."""
    done, seconds = first_done(jobs.remaining_times, 1)
    return done[0], seconds


def first_done(times: Array, number: int) -> tuple[Array, Array]:
    """Return the indices of the shortest `times` float32[n] in order, int32[number], and the longest of these times.

    On ties the lowest index comes first. The code is written for speed on CPUs. A single minimum uses two reductions
    that are vectorised; `argmin` is a loop, and 20 times as slow at n = 10,000. Several use barriers, without which XLA
    sorts all times. There is one barrier for each result, since one for both makes programs for several devices crash.
    """
    if number == 1:
        shortest = jnp.min(times)
        places = jnp.arange(times.shape[0], dtype=jnp.int32)
        return jnp.min(jnp.where(times > shortest, times.shape[0], places))[None], shortest
    negative, first = (lax.optimization_barrier(result) for result in lax.top_k(-times, number))
    return first.astype(jnp.int32), -negative[-1]


def wait(jobs: Jobs, seconds: Array) -> Jobs:
    """Advance the time by `seconds` float32[] >= 0, at most until the next worker finishes."""
    return jobs._replace(remaining_times=jobs.remaining_times - seconds)


def begin(key: Array, jobs: Jobs, clock: Clock, is_begun: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let workers bool[n] begin a gradient; any gradient that they were computing is discarded."""
    workers = jnp.arange(is_begun.shape[0], dtype=jnp.int32)
    fresh = clock.draw(key, workers, jobs.numbers) + message_seconds
    times = clock.snap_to_unit(jnp.where(is_begun, fresh, jobs.remaining_times), message_seconds)
    return Jobs(times, jobs.numbers + is_begun.astype(jnp.int32))


def begin_some(key: Array, jobs: Jobs, clock: Clock, workers: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let workers int32[k], all different, begin a gradient; only k times are drawn."""
    fresh = clock.draw(key, workers, jobs.numbers[workers]) + message_seconds
    times = clock.snap_to_unit(jobs.remaining_times.at[workers].set(fresh), message_seconds)
    return Jobs(times, jobs.numbers.at[workers].set(jobs.numbers[workers] + 1))


def begin_one(key: Array, jobs: Jobs, clock: Clock, worker: Array, *, message_seconds: float | Array = 0.0) -> Jobs:
    """Let worker int32[] begin a gradient; only one time is drawn."""
    return begin_some(key, jobs, clock, worker[None], message_seconds=message_seconds)


# The parameters and gradients of a round.


def read(schedule: Schedule, found: Round, t: Array, params: PyTree, snapshots: PyTree) -> PyTree:
    """Return the views v^i: x_t, or the stored parameters if a worker read earlier: [...] and [C, ...] -> [K, ...]."""
    now = stacked.broadcast(params, schedule.num_awaited)
    if not schedule.num_slots:
        return now
    return stacked.where_rows(found.read_steps == t, now, stacked.take_rows(snapshots, found.slots))


def keep(schedule: Schedule, found: Round, t: Array, params: PyTree, new_params: PyTree, snapshots: PyTree) -> PyTree:
    """Store x_t or x_{t+1} for workers that read after this round: [C, ...] -> [C, ...]."""
    if not schedule.num_slots:
        return snapshots
    if (m := len(found.kept_slots)) > 2 * schedule.num_awaited:  # one for each worker who may read; most repeat a slot
        slots, places = layouts.for_scatter(found.kept_slots, jnp.arange(m, dtype=jnp.int32))
        last = jnp.full(schedule.num_slots, -1, jnp.int32).at[slots].max(places)
        is_kept, is_new = last >= 0, found.next_reads[last] > t
        # x_{t+1} first: it depends on the rows that were read, so that XLA need not keep a copy of them
        return stacked.fill_rows(stacked.fill_rows(snapshots, is_kept & is_new, new_params), is_kept & ~is_new, params)

    def put(place: Array, slots: PyTree) -> PyTree:
        is_new = found.next_reads[place] > t
        row = jax.tree.map(lambda new, old: jnp.where(is_new, new, old), new_params, params)
        return stacked.put_row(slots, found.kept_slots[place], row)

    return lax.fori_loop(0, m, put, snapshots)


def gradients(
    oracle: Any, key: Array, schedule: Schedule, found: Round, views: PyTree, data: PyTree
) -> tuple[Array, PyTree]:
    """Return losses [K] and gradients [K, ...] of a round; several gradients of one worker use different samples.

    An oracle takes n gradients to be those of workers 0, ..., n - 1. If they may not be, it is called twice, with half
    of them each; or, if halves do not divide over a mesh, once with each of them twice.
    """
    n, k = schedule.num_workers, schedule.num_awaited
    keys = stacked.worker_keys(key, found.workers + n * found.repeats)
    if k != n or not schedule.may_repeat:
        return oracle(keys, views, data, found.workers)
    if k // 2 % layouts.num_groups(layouts.mesh_of(views)):  # every device would compute all gradients of a half
        twice = jax.tree.map(lambda leaf: jnp.repeat(leaf, 2, axis=0), (keys, views, found.workers))
        return jax.tree.map(lambda leaf: leaf[::2], oracle(*twice[:2], data, twice[2]))
    parts = []
    for part in (slice(0, k // 2), slice(k // 2, k)):
        rows = jax.tree.map(lambda leaf, part=part: leaf[part], views)
        parts.append(oracle(keys[part], rows, data, found.workers[part]))
    return jax.tree.map(lambda first, second: jnp.concatenate([first, second]), *parts)


class Compensation(NamedTuple):
    """Smaller steps for gradients computed far from x: α_k = min(C/‖x - v^k‖², α)."""

    limit: float
    """C > 0."""
    step_size: float
    """α > 0."""
    is_adaptive: bool = True
    """Always True: the step size of a gradient depends on computed values."""

    def shares(self, distances_sq: Array) -> Array:
        """Return α_k/α, float[K], given ‖x - v^k‖²."""
        return self.limit / jnp.maximum(self.limit, self.step_size * distances_sq)


# Schedules of a server that waits for K gradients before each update.
#
#                     waits for the first         the others             workers that finish       read
#     k_sync          K workers                   are stopped            rest                      all read x_{t+1}
#     k_batch_sync    K gradients of any worker   are stopped            start again at x_t        all read x_{t+1}
#     k_batch_fresh   K gradients taken at x_t    continue, discarded    start again at x_t        when they finish
#     k_async         K workers                   continue               rest                      the K read x_{t+1}
#     k_batch_async   K gradients of any worker   continue               start again at once       x_t; the K-th x_{t+1}
#
# `k_async` and `k_sync` are the same for K = n, and `k_async` and `k_batch_async` for K = 1. In `k_batch_fresh` workers
# cannot be stopped: they finish gradients at an older x, which are then discarded.
#
# Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), section
# 2; Tyurin, Richtárik, 2023, arXiv 2305.12387 (second hand), for `k_batch_fresh`, Rennala SGD.
# Departures: the source does not say which x the K-th worker of k_batch_async reads; here it is x_{t+1}, since its
# gradient completes the update.


class Waiting(NamedTuple):
    """State of these schedules. Bytes: 12 * n."""

    jobs: Jobs
    read_steps: Stacked[Array]
    """int32[n], steps. The step of the x at which each worker computes."""


@descriptions.part(name="schedules.k_sync")
def k_sync(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """All workers start together; the first K to finish make the update, and the others are stopped.

    Args:
        num_workers: n >= 1.
        num_awaited: K, in [1, n].
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _waiting(num_workers, num_awaited, clock, rule="k_sync")


@descriptions.part(name="schedules.k_batch_sync")
def k_batch_sync(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """All workers start together and keep computing at x_t until K gradients have arrived.

    Args:
        num_workers: n >= 1.
        num_awaited: K >= 1.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _waiting(num_workers, num_awaited, clock, rule="k_batch_sync")


@descriptions.part(name="schedules.k_batch_fresh")
def k_batch_fresh(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """The first K gradients taken at x_t; older ones are discarded on arrival, and their workers read x_t.

    Args:
        num_workers: n >= 1.
        num_awaited: K >= 1.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _waiting(num_workers, num_awaited, clock, rule="k_batch_fresh")


@descriptions.part(name="schedules.k_async")
def k_async(num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None) -> Schedule:
    """The first K workers to finish, which wait for each other; the others keep computing.

    Args:
        num_workers: n >= 1.
        num_awaited: K, in [1, n].
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _waiting(num_workers, num_awaited, clock, rule="k_async")


@descriptions.part(name="schedules.k_batch_async")
def k_batch_async(
    num_workers: int, num_awaited: int = 1, *, clock: Clock | None = None, members: MemberModel | None = None
) -> Schedule:
    """The first K gradients to arrive, from any workers; no worker waits.

    Args:
        num_workers: n >= 1.
        num_awaited: K >= 1.
        clock: of `clocks`; default exponential with mean 1 second.
        members: which workers are present in each step, from `members`; default all, always. What a worker was
            computing when it left is lost, and when it returns, it reads x_t.
    """
    schedule = _waiting(num_workers, num_awaited, clock, rule="k_batch_async")
    n = schedule.num_workers
    if members is None or (check_fits(members, num_workers=n) and not members.is_changing):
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


def _waiting(num_workers: int, num_awaited: int, clock: Clock | None, *, rule: str) -> Schedule:
    n = arguments.integer("num_workers", num_workers, low=1)
    may_repeat, goes_on = "batch" in rule, rule.endswith("_async")
    max_awaited = None if may_repeat else n
    k = arguments.integer("num_awaited", num_awaited, low=1, high=max_awaited)
    clock = clocks.check(clock, num_workers=n)
    if rule == "k_batch_fresh":
        next_round = partial(_fresh, clock=clock, num_awaited=k)
    else:
        next_round = partial(_repeating if may_repeat else _resting, clock=clock, num_awaited=k, goes_on=goes_on)
    return Schedule(
        init=partial(_start, clock=clock, num_workers=n),
        next_round=next_round,
        num_workers=n,
        num_awaited=k,
        num_slots=n if goes_on and not (rule == "k_async" and k == n) else 0,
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
    """Take the K workers that finish first. They start again, and so do the others if they are stopped."""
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
    """Take the next gradient K times; its worker starts again at once. If others are stopped, all restart after it."""
    last = num_awaited - 1

    def arrive(carry: tuple[Waiting, Array], place: Array) -> tuple[tuple[Waiting, Array], tuple[Array, Array]]:
        (jobs, reads), before = carry
        worker, seconds = next_done(jobs)
        read_step = reads[worker]
        own = jax.random.fold_in(key, place)
        jobs = begin_one(own, wait(jobs, seconds), clock, worker, message_seconds=message_seconds)
        # only the K-th worker reads the result of the update; the others start again before it
        reads = reads.at[worker].set(t + (place == last).astype(jnp.int32))
        return (Waiting(jobs, reads), before + seconds), (worker, read_step)

    start = (state, jnp.zeros((), jnp.float32))
    (new_state, elapsed), (arrived, read_steps) = lax.scan(arrive, start, jnp.arange(num_awaited, dtype=jnp.int32))
    next_reads = jnp.full(num_awaited, t, jnp.int32).at[last].add(1)
    if not goes_on:
        all_workers = jnp.ones(state.read_steps.shape, bool)
        own = jax.random.fold_in(key, num_awaited)
        # the last worker has already started again; undo this, so that no recorded time is skipped
        jobs = new_state.jobs._replace(numbers=new_state.jobs.numbers.at[arrived[last]].add(-1))
        jobs = begin(own, jobs, clock, all_workers, message_seconds=message_seconds)
        new_state = Waiting(jobs, jnp.full_like(state.read_steps, t + 1))
    return new_state, _by_worker(arrived, read_steps, arrived, next_reads, elapsed)


def _fresh(
    key: Array, state: Waiting, t: Array, message_seconds: float, *, clock: Clock, num_awaited: int
) -> tuple[Waiting, Round]:
    """Take the next gradient until K have arrived that were begun at x_t; older ones are discarded."""

    def arrive(carry: tuple[Waiting, Array, Array, Array, Array]) -> tuple[Waiting, Array, Array, Array, Array]:
        (jobs, reads), before, arrived, count, number = carry
        worker, seconds = next_done(jobs)
        is_fresh = reads[worker] == t
        # a discarded gradient takes its time, too, and its worker starts again
        arrived = jnp.where(is_fresh, arrived.at[count].set(worker), arrived)
        count = count + is_fresh.astype(jnp.int32)
        own = jax.random.fold_in(key, number)
        jobs = begin_one(own, wait(jobs, seconds), clock, worker, message_seconds=message_seconds)
        reads = reads.at[worker].set(t + (count == num_awaited).astype(jnp.int32))
        return Waiting(jobs, reads), before + seconds, arrived, count, number + 1

    start = (state, jnp.zeros((), jnp.float32), jnp.zeros(num_awaited, jnp.int32), jnp.int32(0), jnp.int32(0))
    new_state, elapsed, arrived, *_ = lax.while_loop(lambda carry: carry[3] < num_awaited, arrive, start)
    now = jnp.full(num_awaited, t, jnp.int32)
    return new_state, _by_worker(arrived, now, arrived, now, elapsed)


class Present(NamedTuple):
    """State of `k_batch_async` if workers leave and return. Bytes: 13 * n."""

    waiting: Waiting
    """The jobs; absent workers never finish theirs."""
    is_present: Stacked[Array]
    """bool[n]."""


def _start_present(key: Array, message_seconds: float, *, init: Any, num_workers: int) -> Present:
    return Present(init(key, message_seconds), jnp.ones(num_workers, bool))


def _next_of_present(
    key: Array, state: Present, t: Array, message_seconds: float, *, next_round: Any, clock: Clock, members: MemberModel
) -> tuple[Present, Round]:
    """Draw who is present; discard the jobs of those who left, and let those who return begin one at x_t."""
    (jobs, read_steps), was_present = state
    is_present = members.draw(key, t, was_present)
    returns, n = is_present & ~was_present, is_present.shape[0]
    jobs = begin(jax.random.fold_in(key, _RETURN), jobs, clock, returns, message_seconds=message_seconds)
    jobs = jobs._replace(remaining_times=jnp.where(is_present, jobs.remaining_times, jnp.inf))
    waiting, done = next_round(key, Waiting(jobs, jnp.where(returns, t, read_steps)), t, message_seconds)

    # where no worker returns, the slot of the first gradient takes x_t, which is then replaced
    slots = jnp.where(returns, jnp.arange(n, dtype=jnp.int32), done.kept_slots[0])
    kept_slots, next_reads = jnp.append(slots, done.kept_slots), jnp.append(jnp.full(n, t), done.next_reads)
    return Present(waiting, is_present), done._replace(kept_slots=kept_slots, next_reads=next_reads)


_RETURN = 0x726574
"""Folded into the key of a round, to draw the times of workers that return."""


def _by_worker(workers: Array, read_steps: Array, slots: Array, next_reads: Array, elapsed: Array) -> Round:
    """Return a round from gradients int32[K] in order of arrival, sorted by worker."""
    if workers.shape[0] == 1:
        return Round(workers, read_steps, slots, slots, next_reads, jnp.zeros(1, jnp.int32), elapsed)
    order = jnp.argsort(workers, stable=True)
    arrived = workers[order]
    # sorted by worker, so the position minus that of the worker's first gradient counts its earlier ones
    places = jnp.arange(arrived.shape[0], dtype=jnp.int32)
    firsts = jnp.searchsorted(arrived, arrived, side="left").astype(jnp.int32)
    slots = slots[order]
    return Round(arrived, read_steps[order], slots, slots, next_reads[order], places - firsts, elapsed)


# Schedule of a server that applies each gradient as it arrives, but lets workers start again in groups.
#
#     i = the next worker to finish, after r^i seconds
#     if a group is open and i would finish more than g seconds after its first worker, or if all workers rest:
#     the group is closed: all workers that rest read x_t and start again, and the next one to finish is found again
#     otherwise the gradient of i makes the update; i rests, and opens a group if none is open
#
# The server closes a group at its last update, as if it knew when the next worker would finish; a real server would
# wait for up to g seconds.
#
# Source: the notebook of google-deepmind/asyncdiloco (read), with `max_wait_time` for g; Liu et al., Asynchronous
# Local-SGD Training for Language Modeling, 2024, arXiv 2401.09135 (second hand), for grace periods.


class Pausing(NamedTuple):
    """State of this schedule. Bytes: 13 * n + 4."""

    jobs: Jobs
    read_steps: Stacked[Array]
    """int32[n], steps. The step of the x at which each worker computes."""
    is_resting: Stacked[Array]
    """bool[n]. Workers whose gradients have been applied, in the open group."""
    open_seconds: Array
    """float32[], simulated seconds since the first update of the open group; -∞ if no group is open."""


@descriptions.part(name="schedules.in_groups")
def in_groups(num_workers: int, max_wait: float = 0.0, *, clock: Clock | None = None) -> Schedule:
    """Apply each gradient as it arrives; workers that finish within `max_wait` seconds start again together.

    Args:
        num_workers: n >= 1.
        max_wait: g >= 0, simulated seconds.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    n = arguments.integer("num_workers", num_workers, low=1)
    max_wait = arguments.real("max_wait", max_wait, low=0.0)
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
    next_reads, repeats = jnp.full(n, t, jnp.int32), jnp.zeros(1, jnp.int32)
    return new_state, Round(worker[None], read_step, worker[None], kept_slots, next_reads, repeats, elapsed)


# Schedules in which the server decides which worker computes next, as in AsGrad.
#
#     received    the first b jobs that are finished; job m was for worker k_m, at x_{a_m}
#     update      x_{t+1} = x_t - (α/b) Σ g_{k_m}(x_{a_m})
#     assigned    b new jobs at x_{t+1}, which replace those received
#
#                     the next job is for                                     so that
#     pure            the worker whose job was received                       fast workers get more jobs
#     random          a worker drawn uniformly; its jobs queue                jobs are unbiased
#     shuffled        the next one in a permutation, which is drawn           each gets one of n consecutive jobs
#                     again after n jobs; its jobs queue
#     shuffled once   the next one in a fixed permutation                     the same
#
# c jobs are in progress at any time; the first ones are all at x_0. `shuffled` with c = 1 is random reshuffling, and
# `shuffled once` with c = 1 is shuffle-once, in which one worker follows the other without staleness. b = c = n is
# mini-batch SGD.
#
# Source: Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (recalled); Koloskova, Stich, Jaggi,
# NeurIPS 2022, arXiv 2206.08307 (recalled), for random assignment.
# Departures: the jobs at the start are assigned by the same rule; for `pure`, to workers 0, ..., c - 1.

RULES = ("pure", "random", "shuffled", "shuffled_once")


class Assigned(NamedTuple):
    """State of these schedules. Bytes: 12 * c + 8 * n, and 4 * n + 4 if workers are shuffled."""

    workers: Stacked[Array]
    """int32[c]. The worker of the job in each slot."""
    read_steps: Stacked[Array]
    """int32[c], steps. The s of the x_s at which each job is computed."""
    remaining_times: Stacked[Array]
    """float32[c], simulated seconds until each job is finished; a worker does its jobs one after the other."""
    busy_times: Stacked[Array]
    """float32[n], simulated seconds until each worker has finished all its jobs."""
    numbers: Stacked[Array]
    """int32[n]. Number of jobs that each worker was given."""
    order: Stacked[Any]
    """int32[n]. The permutation; () if workers are not shuffled."""
    num_assigned: Any
    """int32[]. Number of jobs so far; () if workers are not shuffled."""


@descriptions.part(name="schedules.pure")
def pure(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give the next job to the worker that finished: asynchronous SGD; with b > 1 as in FedBuff with one local step.

    Args:
        num_workers: n >= 1.
        num_awaited: b, in [1, c].
        num_jobs: c, in [1, n]; default n.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _assigning("pure", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.random")
def random(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give the next job to a worker drawn uniformly.

    Args:
        num_workers: n >= 1.
        num_awaited: b, in [1, c].
        num_jobs: c >= 1; default n.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _assigning("random", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.shuffled")
def shuffled(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give jobs to the workers in a random order, which is drawn again after each pass.

    Args:
        num_workers: n >= 1.
        num_awaited: b, in [1, c].
        num_jobs: c >= 1; default n.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _assigning("shuffled", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.shuffled_once")
def shuffled_once(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give jobs to the workers in a random order, which is drawn once.

    Args:
        num_workers: n >= 1.
        num_awaited: b, in [1, c].
        num_jobs: c >= 1; default n.
        clock: of `clocks`; default exponential with mean 1 second.
    """
    return _assigning("shuffled_once", num_workers, num_awaited, num_jobs, clock)


def _assigning(rule: str, num_workers: int, num_awaited: int, num_jobs: int | None, clock: Clock | None) -> Schedule:
    n = arguments.integer("num_workers", num_workers, low=1)
    max_jobs = n if rule == "pure" else None
    c = n if num_jobs is None else arguments.integer("num_jobs", num_jobs, low=1, high=max_jobs)
    b = arguments.integer("num_awaited", num_awaited, low=1, high=c)
    clock = clocks.check(clock, num_workers=n)
    is_whole = rule.startswith("shuffled") and b == c and n % b == 0  # each update is within one permutation
    is_known = rule == "pure" and b == 1 and c == n
    return Schedule(
        init=partial(_start_assigned, rule=rule, clock=clock, num_workers=n, num_jobs=c),
        next_round=partial(_next_round, rule=rule, clock=clock, num_awaited=b),
        num_workers=n,
        num_awaited=b,
        num_slots=0 if b == c else c,
        may_repeat=b > 1 and rule != "pure" and not is_whole,
        state_bytes=12 * c + 8 * n + (4 * n + 4) * rule.startswith("shuffled"),
        staleness_second_moment=0.0 if b == c else clock.staleness_second_moment(n) if is_known else None,
    )


def _start_assigned(
    key: Array, message_seconds: float, *, rule: str, clock: Clock, num_workers: int, num_jobs: int
) -> Assigned:
    n, is_shuffled = num_workers, rule.startswith("shuffled")
    key_order, key = jax.random.split(key)
    state = Assigned(
        workers=jnp.arange(num_jobs, dtype=jnp.int32),
        read_steps=jnp.zeros(num_jobs, jnp.int32),
        remaining_times=jnp.zeros(num_jobs, jnp.float32),
        busy_times=jnp.zeros(n, jnp.float32),
        numbers=jnp.zeros(n, jnp.int32),
        order=jax.random.permutation(key_order, n).astype(jnp.int32) if is_shuffled else (),
        num_assigned=jnp.zeros((), jnp.int32) if is_shuffled else (),
    )
    slots = jnp.arange(num_jobs, dtype=jnp.int32)
    return _assign(key, state, slots, jnp.zeros((), jnp.int32), message_seconds, rule=rule, clock=clock)


def _next_round(
    key: Array, state: Assigned, t: Array, message_seconds: float, *, rule: str, clock: Clock, num_awaited: int
) -> tuple[Assigned, Round]:
    if num_awaited == 1:  # twice as fast as `first_done` here, at n = 64
        negative, first = lax.top_k(-state.remaining_times, 1)
        slots, elapsed = first.astype(jnp.int32), -negative[0]
    else:
        slots, elapsed = first_done(state.remaining_times, num_awaited)
    arrived, read_steps = state.workers[slots], state.read_steps[slots]
    later = state._replace(
        # a job that finishes at the same time as the last one is left for the next update
        remaining_times=clock.snap_to_unit(state.remaining_times - elapsed, message_seconds),
        busy_times=clock.snap_to_unit(jnp.maximum(state.busy_times - elapsed, 0.0), message_seconds),
    )
    new_state = _assign(key, later, slots, t + 1, message_seconds, rule=rule, clock=clock)
    next_reads = jnp.full(num_awaited, t + 1, jnp.int32)
    return new_state, _by_worker(arrived, read_steps, slots, next_reads, elapsed)


def _assign(
    key: Array, state: Assigned, slots: Array, version: Array, message_seconds: float, *, rule: str, clock: Clock
) -> Assigned:
    """Assign new jobs at x of `version` to these slots, one after the other."""

    def assign_one(state: Assigned, new_job: tuple[Array, Array]) -> tuple[Assigned, None]:
        place, slot = new_job
        key_worker, key_time = jax.random.split(jax.random.fold_in(key, place))
        worker, state = _next_worker(key_worker, state, slot, rule=rule)
        seconds = clock.draw(key_time, worker[None], state.numbers[worker][None])[0] + message_seconds
        # a worker does its jobs one after the other, so this one begins when all its earlier jobs are finished
        done = clock.snap_to_unit(state.busy_times[worker] + seconds, message_seconds)
        new_state = state._replace(
            workers=state.workers.at[slot].set(worker),
            read_steps=state.read_steps.at[slot].set(version),
            remaining_times=state.remaining_times.at[slot].set(done),
            busy_times=state.busy_times.at[worker].set(done),
            numbers=state.numbers.at[worker].add(1),
        )
        return new_state, None

    places = jnp.arange(slots.shape[0], dtype=jnp.int32)
    return lax.scan(assign_one, state, (places, slots))[0]


def _next_worker(key: Array, state: Assigned, slot: Array, *, rule: str) -> tuple[Array, Assigned]:
    n = state.numbers.shape[0]
    if rule == "pure":
        return state.workers[slot], state
    if rule == "random":
        return jax.random.randint(key, (), 0, n, jnp.int32), state
    place = state.num_assigned % n
    order = state.order
    if rule == "shuffled":
        order = lax.cond(place == 0, lambda: jax.random.permutation(key, n).astype(jnp.int32), lambda: state.order)
    return order[place], state._replace(order=order, num_assigned=state.num_assigned + 1)


# Schedules as tables: recorded from another schedule or read from a log, and replayed bit for bit.

COLUMNS = ("seconds", "worker")
READ = "read"


@or_usual_keys
def record(schedule: Schedule, key: Array, num_rounds: int, *, message_seconds: float = 0.0) -> Round:
    """Record the rounds of a schedule as a table: leaves [T, ...], NumPy arrays. This needs no parameters.

    Args:
        schedule: any schedule.
        key: of the schedule.
        num_rounds: T >= 1.
        message_seconds: time that each gradient takes in addition to computing it.
    """
    arguments.instance("schedule", schedule, Schedule, "e.g. schedules.k_async(8, 2)")
    num_rounds = arguments.integer("num_rounds", num_rounds, low=1)
    sizes = {"num_rounds": num_rounds, "num_awaited": schedule.num_awaited}
    limits.check_memory(num_rounds * (4 + 24 * schedule.num_awaited), "the record", sizes, limits.of_device)
    seconds = arguments.real("message_seconds", message_seconds, low=0.0)

    def advance(state: PyTree, t: Array) -> tuple[PyTree, Round]:
        return schedule.next_round(jax.random.fold_in(key, t + 1), state, t, seconds)

    def run(key: Array) -> Round:
        start = schedule.init(jax.random.fold_in(key, 0), seconds)
        return lax.scan(advance, start, jnp.arange(num_rounds, dtype=jnp.int32))[1]

    return jax.tree.map(np.asarray, jax.jit(run)(keys.unrolled(key)))


@descriptions.part(name="schedules.replay")
def replay(table: Round, *, num_workers: int) -> Schedule:
    """Replay a table as a schedule; after its last round all values are NaN.

    Args:
        table: of `record`, or of `from_csv`: leaves [T, ...].
        num_workers: n.

    Raises:
        TypeError, ValueError: an unknown worker, a gradient at future parameters, or seconds < 0.
    """
    arguments.instance("table", table, Round, "e.g. schedules.record(schedule, key, 100)")
    n = arguments.integer("num_workers", num_workers, low=1)
    leaves: list[Any] = [native(np.asarray(leaf)) for leaf in table]
    table = Round(*leaves)
    staleness = np.arange(len(table.workers), dtype=np.int32)[:, None] - table.read_steps
    _check(table, staleness, n)
    num_slots = 0 if not staleness.any() else 1 + int(max(table.slots.max(), table.kept_slots.max()))
    return Schedule(
        init=_nothing,
        next_round=partial(_next_recorded, table=table),
        num_workers=n,
        num_awaited=table.workers.shape[1],
        num_slots=num_slots,
        may_repeat=bool(table.repeats.any()),
        state_bytes=0,
        staleness_second_moment=float(staleness.max()) ** 2,
    )


def from_csv(path: str | os.PathLike[str], *, num_workers: int, num_awaited: int = 1) -> Schedule:
    """Read a schedule from a log file that has a line for each gradient, in order of arrival.

    Columns: `seconds` since the start; `worker` (0, 1, ...); and optionally `read`, the number of updates that had been
    applied to the parameters at which the gradient was computed. Without `read`, a worker is assumed to read the
    parameters when its previous gradient arrives, and after the update if that gradient completes one. Other columns
    are ignored, and so are lines at the end that do not complete an update.

    Args:
        path: the file, with a line of headings.
        num_workers: n.
        num_awaited: K, the number of gradients in an update.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is wrong (its number is given), e.g. a time is smaller than the one before, or a worker
            unknown.
    """
    n = arguments.integer("num_workers", num_workers, low=1)
    k = arguments.integer("num_awaited", num_awaited, low=1)
    workers, reads, times = _read(path, n, k)
    num_rounds = len(workers) // k
    if not num_rounds:
        raise ValueError(f"{path} has {len(workers)} lines; it must have at least num_awaited = {k}")
    workers, reads, times = (values[: num_rounds * k].reshape(num_rounds, k) for values in (workers, reads, times))
    elapsed = np.empty(num_rounds, np.float32)  # few and small arrays, since a log may be large
    elapsed[0] = times[0, -1]
    np.subtract(times[1:, -1], times[:-1, -1], out=elapsed[1:])
    del times
    repeats = np.zeros(workers.shape, np.int32)
    if k > 1:
        reads = np.take_along_axis(reads, np.argsort(workers, axis=1, kind="stable"), axis=1)
        workers.sort(axis=1)
        for place in range(1, k):
            repeats[:, place] = (repeats[:, place - 1] + 1) * (workers[:, place] == workers[:, place - 1])
    updates = np.arange(1, num_rounds + 1, dtype=np.int32)[:, None]
    depth = int((updates - reads).max())  # x_s is stored in slot s mod depth
    leaves: list[Any] = [workers, reads, reads % depth, updates % depth, updates, repeats, elapsed]
    return replay(Round(*leaves), num_workers=n)


def _read(path: str | os.PathLike[str], num_workers: int, num_awaited: int) -> tuple[np.ndarray, ...]:
    """Return the worker, the step that it has read, and the seconds of each line."""
    table = csv_tables.Table(path, f"the columns {COLUMNS}")
    seconds = csv_tables.Column(
        ("seconds",),
        low=0,
        valid="a finite number >= 0",
        aliases="(arrival[_ ]?)?time|elapsed",
        units=csv_tables.SECONDS,
    )
    read = csv_tables.Column((READ,), np.int32, 0, 2**31 - 1, is_optional=True)
    times, workers, *reads = table.read(table.find(seconds, csv_tables.workers(num_workers), read))
    for row in 1 + np.flatnonzero(times[1:] < times[:-1])[:1]:
        problem = f"seconds = {times[row]:g} is less than {times[row - 1]:g} in the line before"
        raise table.error(row, f"{problem}; times must not decrease")
    if not reads:
        return workers, _last_reads(workers, num_awaited), times
    for row in np.flatnonzero(reads[0] > np.arange(len(times), dtype=np.int32) // num_awaited)[:1]:
        raise table.error(row, f"read = {reads[0][row]}; it must be an integer in [0, {row // num_awaited}]")
    return workers, reads[0], times


def _last_reads(workers: np.ndarray, num_awaited: int) -> np.ndarray:
    """Return the number of updates that each worker has read, if it reads when its previous gradient arrives."""
    order = np.argsort(workers, kind="stable").astype(np.int32)
    is_same = np.diff(workers[order]) == 0
    reads = np.zeros(len(workers), np.int32)
    reads[order[1:]] = (order[:-1] + 1) // num_awaited * is_same
    return reads


def _check(table: Round, staleness: np.ndarray, num_workers: int) -> None:
    shape = table.workers.shape
    if len(shape) != 2 or not table.workers.size or table.read_steps.shape != shape or len(table.elapsed) != shape[0]:
        raise ValueError(f"table has workers {list(shape)}; it must be int32[T, K], as `record` makes it")
    if table.workers.min() < 0 or table.workers.max() >= num_workers:
        wrong = table.workers[(table.workers < 0) | (table.workers >= num_workers)][0]
        raise ValueError(f"table has the worker {wrong}; it must be in [0, {num_workers - 1}]")
    if staleness.min() < 0 or table.read_steps.min() < 0:
        t, place = (int(index) for index in np.argwhere((staleness < 0) | (table.read_steps < 0))[0])
        raise ValueError(
            f"table has a gradient of update {t} at x_{table.read_steps[t, place]}; it must be one of x_0, ..., x_{t}"
        )
    if not np.all(np.isfinite(table.elapsed) & (table.elapsed >= 0)):
        t = int(np.flatnonzero(~(np.isfinite(table.elapsed) & (table.elapsed >= 0)))[0])
        raise ValueError(f"table has elapsed = {table.elapsed[t]} in round {t}; it must be >= 0")


def _nothing(key: Array, message_seconds: float) -> tuple[()]:
    del key, message_seconds
    return ()


def _next_recorded(
    key: Array, state: tuple[()], t: Array, message_seconds: float, *, table: Round
) -> tuple[Any, Round]:
    del key, message_seconds
    return state, jax.tree.map(lambda leaf: jnp.asarray(leaf).at[t].get(mode="fill"), table)
