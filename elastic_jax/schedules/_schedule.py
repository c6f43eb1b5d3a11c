"""The type of schedules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from jax import Array

from elastic_jax._core import arguments
from elastic_jax.base import PyTree
from elastic_jax.links import Link


class Round(NamedTuple):
    """The K gradients of one update, x_t -> x_{t+1}.

    The gradients are sorted by worker. Several gradients of one worker are in order of
    arrival.
    """

    workers: Array
    """int32[K]. The worker of each gradient.

    The workers are 0, 1, ..., n - 1 if K = n and no worker can appear twice.
    """
    read_steps: Array
    """int32[K], steps. s: each gradient was computed at x_s, s <= t."""
    slots: Array
    """int32[K]. The slot in which x_s is stored, if s < t."""
    kept_slots: Array
    """int32[m]. The slots that get new parameters after the update.

    If a slot appears twice, its last entry counts.
    """
    next_reads: Array
    """int32[m], steps. The step whose parameters each kept slot gets: t or t + 1."""
    repeats: Array
    """int32[K]. The number of earlier gradients of the same worker in this update."""
    elapsed: Array
    """float32[], simulated seconds since the previous update."""


class Schedule(NamedTuple):
    """The order in which workers compute, such as `schedules.k_async(8, 2)`."""

    init: Callable[[Array, float], PyTree]
    """`init(key, message_seconds) -> state`: the initial state of the schedule.

    Workers that start immediately have begun a gradient at x_0. Each gradient takes
    `message_seconds` in addition to its time on the clock.
    """
    next_round: Callable[[Array, PyTree, Array, float], tuple[PyTree, Round]]
    """`next_round(key, state, t int32[], message_seconds) -> (state, Round)`."""
    num_workers: int
    """The number of workers, n."""
    num_awaited: int
    """K: the number of gradients in an update."""
    num_slots: int
    """C: the number of jobs that can be in progress at once.

    It is 0 if all gradients are computed at x_t.
    """
    may_repeat: bool
    """True if a worker can have several gradients in one update."""
    state_bytes: int
    """The size of the schedule's state in bytes."""
    staleness_second_moment: float | None
    """E[s²], steps²: the second moment of the staleness s, or None if it is unknown.

    Among the gradients of an update, it refers to the gradient that is stalest on
    average.
    """
    num_recorded_rounds: int | None = None
    """The length of a replayed table, or None if the schedule does not end.

    A run cannot have more steps than this.
    """

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether bounds from E[s²] hold for each schedule, not just on average.

        Args:
            num_workers: the number of workers, n.
            staleness: the largest staleness in the schedule, in steps.
        """
        del num_workers
        second_moment = self.staleness_second_moment
        return second_moment is not None and (second_moment == 0 or second_moment >= staleness**2)

    def with_link(self, link: Link) -> Schedule:
        """Return the schedule with E[s²] set to unknown if messages take time.

        If no gradient is stale, E[s²] stays 0.

        Args:
            link: a model of the time per message from `links`.
        """
        is_known = not link.takes_time or self.staleness_second_moment == 0
        return self if is_known else self._replace(staleness_second_moment=None)


def check(schedule: Any, *, num_workers: int) -> Schedule:
    """Return `schedule` after checking that it is for `num_workers` workers.

    If `schedule` is a function of the number of workers, it is called first.

    Raises:
        TypeError, ValueError: `schedule` is not a schedule, or is for another number of
            workers.
    """
    resolved: Any = schedule(num_workers) if callable(schedule) and not isinstance(schedule, Schedule) else schedule
    if not isinstance(resolved, Schedule):
        arguments.instance("schedule", schedule, Schedule, "e.g. schedules.k_async(8, 2)")
    return arguments.check_num_workers("schedule", resolved, num_workers)
