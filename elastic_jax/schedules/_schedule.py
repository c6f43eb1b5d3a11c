"""The type of schedules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from jax import Array

from elastic_jax._core import arguments
from elastic_jax.base import PyTree
from elastic_jax.links import Link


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
    num_recorded_rounds: int | None = None
    """Length of a replayed table, and so the largest number of steps of a run; None if the schedule does not end."""

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether bounds computed from E[s²] hold for every single schedule, not only on average.

        Args:
            num_workers: n.
            staleness: the largest staleness in the schedule, steps.
        """
        del num_workers
        second_moment = self.staleness_second_moment
        return second_moment is not None and (second_moment == 0 or second_moment >= staleness**2)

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
    resolved: Any = schedule(num_workers) if callable(schedule) and not isinstance(schedule, Schedule) else schedule
    if not isinstance(resolved, Schedule):
        arguments.instance("schedule", schedule, Schedule, "e.g. schedules.k_async(8, 2)")
    return arguments.check_num_workers("schedule", resolved, num_workers)
