"""The verdict of a plan: the fastest method, its time, and what limits it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from elastic_jax._core import arguments
from elastic_jax._io import units
from elastic_jax.planning._curves import ToLoss
from elastic_jax.planning._rows import Row

STEPS_OF_WORK = 100_000
"""Default number of gradients per worker for which methods are compared.

It applies unless a number or a loss is given.
"""
MOST_STEPS_OF_WORK = 10**15
"""Largest number of gradients per worker for which methods can be compared."""
TIE = 0.001
"""Relative difference up to which two times count as equal.

Twice the standard error of the difference is allowed in addition.
"""
LIMITING = 0.2
"""Fraction of the time that a cause must cost to be named as the limit.

If no cause costs that much, computing is named instead.
"""
_MOST_NAMED = 3
"""Largest number of methods that a sentence lists."""


class Decision(NamedTuple):
    """The fastest method of a plan. `str` gives the verdict as a sentence."""

    fastest: str | None
    """Name of the fastest method; None if no method reaches the loss."""
    ties: tuple[str, ...]
    """Names of the methods that are not known to be slower."""
    seconds: float | None
    """Simulated seconds to the loss, or for `num_steps`."""
    num_steps: int | None
    """Number of gradients per worker in the comparison; None if it was by a loss."""
    is_rough: bool
    """True if the loss was reached between two measurements that are far apart."""
    limit: str | None
    """The bottleneck of the fastest method.

    If the largest cause of lost time costs at least `LIMITING`, the bottleneck is that
    cause: "link" for the bandwidth, "latency" or "stragglers". Otherwise it is
    "computing", or "waiting" if workers compute for less than half of the time.
    """
    worker: int | None
    """The straggler, if `limit` is "stragglers" and one worker is the main cause."""
    sentence: str
    """The whole decision in words."""

    def __str__(self) -> str:
        return self.sentence


def decide(
    rows: Sequence[Row],
    to_loss: Sequence[ToLoss] | None = None,
    *,
    num_steps: int | None = None,
    names: Sequence[str] | None = None,
) -> Decision:
    """Return the fastest method, to a loss or for the same number of gradients.

    Without a loss, methods are compared by `Row.seconds_per_round`, since a step of an
    asynchronous method is only one gradient. Such a comparison does not show whether
    the gradients lead to the same loss.

    Args:
        rows: at least one row from `plan` or `plan_run`.
        to_loss: the result of the function `to_loss`, with one entry for each row.
        num_steps: the number >= 1 of gradients per worker to compare for, instead of
            `to_loss`. The default is `STEPS_OF_WORK`.
        names: a name for each row, such as the name of its run. The default is
            `Row.label`.

    Raises:
        TypeError, ValueError: `rows` is empty, the lengths differ, or both `to_loss`
            and `num_steps` are given.
    """
    if not rows or (to_loss is not None and len(to_loss) != len(rows)):
        raise ValueError(f"rows has {len(rows)} rows; it must have at least one, and as many as to_loss")
    if to_loss is not None and num_steps is not None:
        raise ValueError("to_loss and num_steps are both given; give one of them")

    labels = unique_names(rows, names)
    if to_loss is None:
        num_steps = STEPS_OF_WORK if num_steps is None else num_steps
        num_steps = arguments.integer("num_steps", num_steps, low=1, high=MOST_STEPS_OF_WORK)
        times = [_time_with_error(row, num_steps * row.seconds_per_round) for row in rows]
        work = f"for {num_steps:,} gradient{'s' if num_steps > 1 else ''} of each worker"
    else:
        times = [
            _time_with_error(row, estimate.seconds, estimate.range_of_seconds())
            for row, estimate in zip(rows, to_loss, strict=True)
        ]
        work = f"to a loss of {to_loss[0].loss:.4g}"
        if reason := _explain_no_winner(to_loss, labels):
            return Decision(None, (), None, None, False, None, None, reason)

    best, *others = sorted(range(len(rows)), key=lambda index: times[index].seconds)
    ties = tuple(labels[index] for index in others if times[best].is_tied_with(times[index]))
    is_rough = to_loss is not None and to_loss[best].between is not None
    limit, cause = _find_bottleneck(rows[best])

    name = labels[best]
    if rows[best].algorithm not in name:
        name += f" ({rows[best].label or rows[best].algorithm})"
    duration = f"{times[best].as_text(is_rough=is_rough)} {work}"
    verdict = f"The fastest is {name}, with {duration}" if others else f"{name} takes {duration}"
    is_equal = all(times[labels.index(tie)].seconds <= times[best].seconds * (1 + TIE) for tie in ties)
    tied = f", tied{'' if is_equal else ' within the uncertainty'} with {_join_truncated(ties)}" if ties else ""
    worker = rows[best].slowest_worker if limit == "stragglers" else None
    sentence = f"{verdict}{tied}; it is limited by {cause}."
    return Decision(labels[best], ties, times[best].seconds, num_steps, is_rough, limit, worker, sentence)


def unique_names(rows: Sequence[Row], names: Sequence[str] | None = None) -> list[str]:
    """Return a distinct name for each row, from `names` or else from its label.

    Repeated names get a number.
    """
    labels = [row.label or row.algorithm for row in rows] if names is None else list(names)
    if len(labels) != len(rows):
        raise ValueError(f"names has {len(labels)} names; it must have one for each of the {len(rows)} rows")
    return [
        name if labels.count(name) == 1 else f"{name} ({labels[: index + 1].count(name)})"
        for index, name in enumerate(labels)
    ]


class _Time(NamedTuple):
    """Seconds, with the simulation's standard error and the loss curve's range."""

    seconds: float
    error: float
    low: float
    high: float

    def is_tied_with(self, slower: _Time) -> bool:
        return slower.low <= self.high * (1 + TIE) + 2 * math.hypot(self.error, slower.error)

    def as_text(self, *, is_rough: bool) -> str:
        """Return the time in days or hours, and a short one also in minutes or seconds."""
        scale, unit = (86400, "day") if self.seconds >= 2 * 86400 else (3600, "hour")
        error = max(self.error, 0.0 if is_rough else (self.high - self.low) / 4)
        max_digits = 2 if is_rough else 3

        def format_in_unit(scale: int, unit: str) -> str:
            number = units.format_rounded(self.seconds / scale, error / scale, most=max_digits)
            return f"{number} {unit}{'' if number == '1' else 's'}"

        text = format_in_unit(scale, unit)
        if self.seconds < 3.6:  # it would be written with an exponent
            text = "less than 0.001 hours"
        elif is_rough:
            text = f"≈{text}"

        notes = []
        if self.seconds < 3600:
            scale, unit = (60, "minute") if self.seconds >= 120 else (1, "second")
            notes.append(format_in_unit(scale, unit))
        if is_rough:
            low, high = (units.format_rounded(end / scale, most=2) for end in (self.low, self.high))
            notes.append(f"rough: between {low} and {high} {unit}s")
        return f"{text} ({'; '.join(notes)})" if notes else text


def _time_with_error(row: Row, seconds: float | None, ends: tuple[float, float] | None = None) -> _Time:
    if seconds is None:
        return _Time(math.inf, 0.0, math.inf, math.inf)
    return _Time(seconds, seconds * row.standard_error / row.seconds_per_step, *(ends or (seconds, seconds)))


def _explain_no_winner(to_loss: Sequence[ToLoss], names: Sequence[str]) -> str | None:
    """Return a sentence on why no method is the fastest to the loss; None if one is."""
    goal = f"a loss of {to_loss[0].loss:.4g}"
    if all(estimate.seconds is None for estimate in to_loss):
        reasons = [
            f"{name} {estimate.reason or 'does not reach it'}" for name, estimate in zip(names, to_loss, strict=True)
        ]
        return f"None of the methods reaches {goal}: {_join_truncated(reasons)}."
    if all(estimate.steps == 0 for estimate in to_loss):
        return f"None of the methods is the fastest, since all start at {goal} or below; choose a lower one."
    return None


def _find_bottleneck(row: Row) -> tuple[str, str]:
    """Return `Decision.limit`, and the same in words."""
    slow = "stragglers" if row.slowest_worker is None else f"rank {row.slowest_worker}"
    share, limit, cause, remedy = max(
        (row.bandwidth_share, "link", "the link", "unlimited bandwidth"),
        (row.latency_share, "latency", "the latency", "messages without it"),
        (row.straggler_share, "stragglers", slow, "equal step times"),
    )
    if share >= LIMITING:
        return limit, f"{cause} ({remedy} would save {share:.0%} of the time)"
    if row.compute_share < 0.5:
        return "waiting", f"waiting (workers compute for {row.compute_share:.0%} of the time)"
    then = f", and then by {cause} ({share:.0%})" if share >= LIMITING / 4 else ""
    return "computing", f"computing ({row.compute_share:.0%} of the time){then}"


def _join_truncated(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MOST_NAMED} more" if len(names) > _MOST_NAMED else ""
    return "; ".join(names[:_MOST_NAMED]) + more
