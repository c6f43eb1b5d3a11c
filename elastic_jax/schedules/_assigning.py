"""Schedules in which the server decides which worker computes next, as in AsGrad.

    received    the first b jobs that are finished; job m was for worker k_m, at x_{a_m}
    update      x_{t+1} = x_t - (α/b) Σ g_{k_m}(x_{a_m})
    assigned    b new jobs at x_{t+1}, which replace those received

                    the next job is for                                     so that
    pure            the worker whose job was received                       fast workers get more jobs
    random          a worker drawn uniformly; its jobs queue                jobs are unbiased
    shuffled        the next one in a permutation, which is drawn           each gets one of n consecutive jobs
                    again after n jobs; its jobs queue
    shuffled once   the next one in a fixed permutation                     the same

c jobs are in progress at any time. The first c jobs are all computed at x_0. `shuffled`
with c = 1 is random reshuffling, and `shuffled once` with c = 1 is shuffle-once, in
which one worker follows the other without staleness. b = c = n is mini-batch SGD.

Source: Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read);
Koloskova, Stich, Jaggi, NeurIPS 2022, arXiv 2206.08307 (read), for random assignment.

Departures: the jobs at the start are assigned by the same rule. For `pure`, they go to
workers 0, ..., c - 1.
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
from elastic_jax.schedules._jobs import first_done
from elastic_jax.schedules._schedule import Round, Schedule
from elastic_jax.schedules._waiting import by_worker

RULES = ("pure", "random", "shuffled", "shuffled_once")


class Assigned(NamedTuple):
    """State of the assignment schedules.

    Bytes: 12 * c + 8 * n, and 4 * n + 4 if workers are shuffled.
    """

    workers: Stacked[Array]
    """int32[c]. The worker of the job in each slot."""
    read_steps: Stacked[Array]
    """int32[c], steps. The step s of the x_s at which each job is computed."""
    remaining_times: Stacked[Array]
    """float32[c], simulated seconds until each job is finished.

    A worker does its jobs one after the other.
    """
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
    """Give the next job to the worker that has just finished.

    This is asynchronous SGD. With b > 1, it works like FedBuff with one local step.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of jobs per update, b in [1, c].
        num_jobs: the number of jobs in progress at any time, c in [1, n]; default n.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _assignment_schedule("pure", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.random")
def random(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give the next job to a worker drawn uniformly.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of jobs per update, b in [1, c].
        num_jobs: the number of jobs in progress at any time, c >= 1; default n.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _assignment_schedule("random", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.shuffled")
def shuffled(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give jobs to the workers in a random order, which is drawn again after each pass.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of jobs per update, b in [1, c].
        num_jobs: the number of jobs in progress at any time, c >= 1; default n.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _assignment_schedule("shuffled", num_workers, num_awaited, num_jobs, clock)


@descriptions.part(name="schedules.shuffled_once")
def shuffled_once(
    num_workers: int, *, num_awaited: int = 1, num_jobs: int | None = None, clock: Clock | None = None
) -> Schedule:
    """Give jobs to the workers in a random order, which is drawn once.

    Args:
        num_workers: the number of workers, n >= 1.
        num_awaited: the number of jobs per update, b in [1, c].
        num_jobs: the number of jobs in progress at any time, c >= 1; default n.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
    """
    return _assignment_schedule("shuffled_once", num_workers, num_awaited, num_jobs, clock)


def _assignment_schedule(
    rule: str, num_workers: int, num_awaited: int, num_jobs: int | None, clock: Clock | None
) -> Schedule:
    n = arguments.worker_count(num_workers)
    max_jobs = n if rule == "pure" else None
    c = n if num_jobs is None else arguments.integer("num_jobs", num_jobs, low=1, high=max_jobs)
    b = arguments.integer("num_awaited", num_awaited, low=1, high=c)
    clock = clocks.check(clock, num_workers=n)

    is_shuffled = rule.startswith("shuffled")
    updates_within_permutation = is_shuffled and b == c and n % b == 0
    second_moment: float | None = None
    if b == c:
        second_moment = 0.0
    elif rule == "pure" and b == 1 and c == n:
        second_moment = clock.staleness_second_moment(n)
    return Schedule(
        init=partial(_start_assigned, rule=rule, clock=clock, num_workers=n, num_jobs=c),
        next_round=partial(_next_round, rule=rule, clock=clock, num_awaited=b),
        num_workers=n,
        num_awaited=b,
        num_slots=0 if b == c else c,
        may_repeat=b > 1 and rule != "pure" and not updates_within_permutation,
        state_bytes=12 * c + 8 * n + (4 * n + 4 if is_shuffled else 0),
        staleness_second_moment=second_moment,
    )


def _start_assigned(
    key: Array, message_seconds: float, *, rule: str, clock: Clock, num_workers: int, num_jobs: int
) -> Assigned:
    is_shuffled = rule.startswith("shuffled")
    key_order, key = jax.random.split(key)
    state = Assigned(
        workers=jnp.arange(num_jobs, dtype=jnp.int32),
        read_steps=jnp.zeros(num_jobs, jnp.int32),
        remaining_times=jnp.zeros(num_jobs, jnp.float32),
        busy_times=jnp.zeros(num_workers, jnp.float32),
        numbers=jnp.zeros(num_workers, jnp.int32),
        order=jax.random.permutation(key_order, num_workers).astype(jnp.int32) if is_shuffled else (),
        num_assigned=jnp.zeros((), jnp.int32) if is_shuffled else (),
    )
    slots = jnp.arange(num_jobs, dtype=jnp.int32)
    return _assign_jobs(key, state, slots, jnp.zeros((), jnp.int32), message_seconds, rule=rule, clock=clock)


def _next_round(
    key: Array, state: Assigned, t: Array, message_seconds: float, *, rule: str, clock: Clock, num_awaited: int
) -> tuple[Assigned, Round]:
    if num_awaited == 1:  # twice as fast as `first_done` here, at n = 64
        negated_times, first = lax.top_k(-state.remaining_times, 1)
        slots = first.astype(jnp.int32)
        elapsed = -negated_times[0]
    else:
        slots, elapsed = first_done(state.remaining_times, num_awaited)
    arrived = state.workers[slots]
    read_steps = state.read_steps[slots]

    advanced_state = state._replace(
        # a job that finishes at the same time as the last one is left for the next update
        remaining_times=clock.snap_to_unit(state.remaining_times - elapsed, message_seconds),
        busy_times=clock.snap_to_unit(jnp.maximum(state.busy_times - elapsed, 0.0), message_seconds),
    )
    new_state = _assign_jobs(key, advanced_state, slots, t + 1, message_seconds, rule=rule, clock=clock)
    next_reads = jnp.full(num_awaited, t + 1, jnp.int32)
    return new_state, by_worker(arrived, read_steps, slots, next_reads, elapsed)


def _assign_jobs(
    key: Array, state: Assigned, slots: Array, version: Array, message_seconds: float, *, rule: str, clock: Clock
) -> Assigned:
    """Assign a new job to each of `slots` in turn, at the x of step `version`."""

    def assign_one(state: Assigned, new_job: tuple[Array, Array]) -> tuple[Assigned, None]:
        index, slot = new_job
        key_worker, key_time = jax.random.split(jax.random.fold_in(key, index))
        worker, state = _next_worker(key_worker, state, slot, rule=rule)
        seconds = clock.draw(key_time, worker[None], state.numbers[worker][None])[0] + message_seconds
        # a worker does its jobs one after the other, so this one begins when all its earlier jobs are finished
        finish_time = clock.snap_to_unit(state.busy_times[worker] + seconds, message_seconds)
        new_state = state._replace(
            workers=state.workers.at[slot].set(worker),
            read_steps=state.read_steps.at[slot].set(version),
            remaining_times=state.remaining_times.at[slot].set(finish_time),
            busy_times=state.busy_times.at[worker].set(finish_time),
            numbers=state.numbers.at[worker].add(1),
        )
        return new_state, None

    indices = jnp.arange(slots.shape[0], dtype=jnp.int32)
    return lax.scan(assign_one, state, (indices, slots))[0]


def _next_worker(key: Array, state: Assigned, slot: Array, *, rule: str) -> tuple[Array, Assigned]:
    n = state.numbers.shape[0]
    if rule == "pure":
        return state.workers[slot], state
    if rule == "random":
        return jax.random.randint(key, (), 0, n, jnp.int32), state
    index = state.num_assigned % n
    order = state.order
    if rule == "shuffled":
        order = lax.cond(index == 0, lambda: jax.random.permutation(key, n).astype(jnp.int32), lambda: state.order)
    return order[index], state._replace(order=order, num_assigned=state.num_assigned + 1)
