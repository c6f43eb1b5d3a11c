"""Line up the records of the workers, some of which may have skipped a step."""

import operator
from bisect import bisect
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from proofs_check.implementations.rank_files import RankRecord

Slot = list[RankRecord]
"""A worker's step: a record from each of its ranks."""


def line_up(workers: Sequence[Sequence[list[RankRecord]]]) -> tuple[list[list[Slot]], list[str]]:
    """Return the aligned records, [worker][step], with the same length for all workers, and a list of warnings.

    Workers that begin a step with equal parameters are in the same step. A worker that
    gets there in fewer steps than the others is padded with idle steps, whose notes
    have `is_idle`.

    Args:
        workers: [worker][its rank][record].
    """
    steps = [[list(slot) for slot in zip(*map(_without_extra_passes, ranks), strict=False)] for ranks in workers]
    lined_up: list[list[Slot]] = [[] for _ in steps]
    previous = [0] * len(steps)
    for meeting in _find_meetings(steps):
        longest = max(now - then for now, then in zip(meeting, previous, strict=True))
        for own, slots, then, now in zip(lined_up, steps, previous, meeting, strict=True):
            idle = [record._replace(notes={"is_idle": True, "row": int(now > 0)}) for record in slots[max(now - 1, 0)]]
            own += slots[then:now] + [idle] * (longest - (now - then))
        previous = meeting
    for own, slots, then in zip(lined_up, steps, previous, strict=True):
        own += slots[then:]

    lengths = [len(own) for own in lined_up]
    short, long = min(lengths), max(lengths)
    warning = (
        f"the lengths are unequal: worker {lengths.index(short)} has {short} steps, and worker {lengths.index(long)} "
        f"{long}. Only the steps that all have are described."
    )
    return [own[:short] for own in lined_up], [warning] * (short < long)


def _without_extra_passes(records: list[RankRecord]) -> list[RankRecord]:
    """Leave out backward passes that were not meant as steps.

    These are trial passes before the first step, and extra passes in every step, as in
    SAM or a GAN.
    """
    are_skipped = [bool(record.notes.get("is_skipped")) for record in records]
    num_followed = sum(first and not second for first, second in pairwise(are_skipped))
    if num_followed > max(2, 0.8 * are_skipped.count(False)):
        return [record for record, is_skipped in zip(records, are_skipped, strict=True) if not is_skipped]
    are_real = [
        not is_skipped or record.notes.get("has_overflowed")
        for record, is_skipped in zip(records, are_skipped, strict=True)
    ]
    return records[are_real.index(True) :] if True in are_real else records


def _find_meetings(steps: Sequence[Sequence[Slot]]) -> list[list[int]]:
    """Return each worker's step index at every point where all workers begin a step with the same parameters.

    Rounding can bring workers to the same parameters in different steps. They therefore
    count as out of step only if one of them reached these parameters through an
    exchange.
    """
    starts, ends = ([[_mark(slot, row) for slot in slots] for slots in steps] for row in (0, 1))
    places: list[dict[Any, list[int]]] = [defaultdict(list) for _ in steps]
    for own, marks in zip(places, starts, strict=True):
        for t, mark in enumerate(marks):
            own[mark].append(t)

    def go_on(num_steps: int, mark: tuple[str, ...]) -> list[int] | None:
        """Return each worker's step `num_steps` after the last meeting if all have the hash `mark` there, else None."""
        meeting = [then + num_steps for then in meetings[-1]]
        return meeting if all(own[now : now + 1] == [mark] for own, now in zip(starts, meeting, strict=True)) else None

    meetings = [[-1] * len(steps)]
    for t, mark in enumerate(starts[0]):
        if in_step := go_on(t - meetings[-1][0], mark):
            meetings.append(in_step)
            continue
        others = zip(places[1:], meetings[-1][1:], strict=True)
        meeting = [t, *(now for own, then in others for now in _find_next(own.get(mark, []), then))]
        if len(meeting) < len(steps) or go_on(max(map(operator.sub, meeting, meetings[-1])), mark):
            continue
        if any(now and own[now - 1] != mark for own, now in zip(ends, meeting, strict=True)):
            meetings.append(meeting)
    return meetings[1:]


def _find_next(steps: list[int], t: int) -> list[int]:
    """Return a list with the first of the ascending `steps` after t; empty if there is none."""
    place = bisect(steps, t)
    return steps[place : place + 1]


def _mark(slot: Slot, row: int) -> tuple[str, ...]:
    return tuple(record.notes["marks"][row] for record in slot)
