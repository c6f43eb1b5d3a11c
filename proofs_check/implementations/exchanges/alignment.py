"""Line up the records of the workers, some of which may have skipped a step."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from proofs_check.implementations.rank_files import Record

Slot = list[Record]
"""A worker's step: a record from each of its ranks."""


def line_up(workers: Sequence[Sequence[list[Record]]]) -> tuple[list[list[Slot]], list[str]]:
    """Return [worker][step], equally long, and warnings.

    Workers that begin a step with equal parameters are in the same step. A worker that gets there in fewer steps than
    the others is given idle steps, whose notes have `is_idle`.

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


def _without_extra_passes(records: list[Record]) -> list[Record]:
    """Leave out backward passes that were not meant as steps.

    Those are a trial before the first step, and passes that come with every step, as in SAM or a GAN.
    """
    are_skipped = [bool(record.notes.get("is_skipped")) for record in records]
    num_followed = sum(first and not second for first, second in pairwise(are_skipped))
    if num_followed > max(2, 0.8 * are_skipped.count(False)):
        return [record for record, is_skipped in zip(records, are_skipped, strict=True) if not is_skipped]
    first_step = are_skipped.index(False) if False in are_skipped else 0
    return [record for record in records[:first_step] if not record.notes["is_finite"]] + records[first_step:]


def _find_meetings(steps: Sequence[Sequence[Slot]]) -> list[list[int]]:
    """Return the step of each worker, whenever all begin a step with the same new parameters."""
    firsts: list[dict[Any, int]] = [{} for _ in steps]
    for first, slots in zip(firsts, steps, strict=True):
        for t, slot in enumerate(slots):
            first.setdefault(tuple(record.notes["marks"][0] for record in slot), t)
    meetings = [[-1] * len(steps)]
    for mark in firsts[0]:
        meeting = [first.get(mark, -1) for first in firsts]
        if all(now > then for now, then in zip(meeting, meetings[-1], strict=True)):
            meetings.append(meeting)
    return meetings[1:]
