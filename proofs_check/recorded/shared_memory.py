"""Reconstruct the shared memory of a recorded lock-free (Hogwild) run, and explain each read by the writes.

Writes w_0, w_1, ... are numbered in the order in which they began. With s = `staleness` and o = `overlapped_writes` of
step t, all writes before t - s had ended when the read began, and none from t - s + o on had begun when it ended:

    v_t = x_{t-s} + Σ_{r=t-s}^{t-s+o-1} D_{t,r} w_r             D is diagonal, of 0 and 1

This is EC:I6 with τ = s, and it implies ‖x_t - v_t‖ <= Σ_{r=t-s}^{t-1} ‖w_r‖ <= α s M: EC:P5 and EC:E3.

Departure from arXiv 2001.05918 (recalled), which assumes that adding to a number is
atomic: if two processes add to it at once, one of the terms can be lost. So each entry
of a write with `write_collided` is either stored permanently or lost. The next read
with o = 0 shows which, and from then on x excludes the lost entries, as in
`shared_memory_sgd` with a compressor and no error feedback. Until that read the write
may be partly unseen, and counts in τ.

A collided write counts among the unseen ones until a read that overlaps no write shows
what is left of it. From then on, x is without the lost entries. If more than six writes
are in doubt, the view only has to lie between the smallest and the largest sum of them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from proofs_check.recorded.files import RecordedArrays
from proofs_check.trajectory import norm

MOST_TRIED = 6
"""Up to this many uncertain writes, all subsets are tried. With more, D may have any entries in [0, 1]."""


class Read(NamedTuple):
    """The read of one step. Vectors are [d], in parameter units."""

    step: int
    error: np.ndarray
    """v_t minus the nearest view that the writes explain."""
    rounding: np.ndarray
    """The largest error that rounding explains."""
    gap: np.ndarray
    """x_t - v_t."""
    num_unseen: int
    """τ: the number of writes that may be partly unseen."""
    window: float
    """The sum of the norms of these writes."""
    num_lost: int
    """The number of entries in which this read is the first to show that a write was lost."""


def follow(run: RecordedArrays, write: Callable[[int], np.ndarray], *, eps: float, allowance: int) -> Iterator[Read]:
    """Yield the reads of all steps, in the order in which they began.

    Args:
        run: a recording with `views`, `staleness` and `overlapped_writes`.
        write: `write(r)` is w_r, float64[d].
        eps: the precision of the shared memory.
        allowance: roundings per number to allow for, in addition to one for each write.
    """
    assert run.views is not None
    assert run.staleness is not None
    assert run.overlapped_writes is not None
    read_starts = np.arange(run.num_steps) - run.staleness[:, 0]
    overlaps = run.overlapped_writes
    memory = run.params[0].astype(np.float64)
    num_ended = 0
    drift = np.zeros_like(memory)
    collided = _UncertainWrites.empty(len(memory))
    for t in np.lexsort((overlaps, read_starts)).tolist():
        for r in range(num_ended, read_starts[t]):
            memory = memory + write(r)
            if run.write_collided is not None and run.write_collided[r]:
                collided = collided.plus(-write(r))
            drift = drift + eps * (np.abs(memory) + np.abs(write(r)) + collided.high - collided.low)
        num_ended = read_starts[t]
        view = run.views[t, 0].astype(np.float64)

        doubtful = collided
        unseen = [write(r) for r in range(num_ended, t)]
        for overlapped in unseen[: overlaps[t]]:
            doubtful = doubtful.plus(overlapped)
        seen = doubtful.nearest(view - memory)
        error = view - memory - seen
        rounding = drift + (allowance + overlaps[t]) * eps * (np.abs(memory) + doubtful.high - doubtful.low)

        num_lost = 0
        if not overlaps[t]:
            # the view is the memory, so take from it what loss and rounding explain, but no more
            num_lost = int(np.sum(np.abs(seen) > 2 * rounding))
            memory = memory + seen + np.clip(np.nan_to_num(error), -rounding, rounding)
            drift = np.zeros_like(memory)
            collided = _UncertainWrites.empty(len(memory))
        window = collided.length + sum(map(norm, unseen))
        yield Read(t, error, rounding, memory + sum(unseen) - view, collided.number + len(unseen), window, num_lost)


class _UncertainWrites(NamedTuple):
    """A set of terms, each of whose entries may or may not be part of a view."""

    terms: tuple[np.ndarray, ...]
    """The last `MOST_TRIED` terms."""
    number: int
    length: float
    """The sum of the norms of all terms."""
    low: np.ndarray
    """The smallest subset sum of the terms, in each entry."""
    high: np.ndarray

    @staticmethod
    def empty(size: int) -> _UncertainWrites:
        """Return an empty set of terms, for vectors of this size."""
        return _UncertainWrites((), 0, 0.0, np.zeros(size), np.zeros(size))

    def plus(self, term: np.ndarray) -> _UncertainWrites:
        """Return a copy with one more term."""
        low = self.low + np.minimum(term, 0)
        high = self.high + np.maximum(term, 0)
        length = self.length + norm(term)
        return _UncertainWrites((*self.terms, term)[-MOST_TRIED:], self.number + 1, length, low, high)

    def nearest(self, wanted: np.ndarray) -> np.ndarray:
        """Return the subset sum of the terms that is nearest to `wanted`, separately in each entry."""
        if self.number > MOST_TRIED:
            return np.clip(wanted, self.low, self.high)
        best = np.zeros_like(wanted)
        for is_chosen in itertools.product((False, True), repeat=self.number):
            total = sum(itertools.compress(self.terms, is_chosen))
            best = np.where(np.abs(total - wanted) < np.abs(best - wanted), total, best)
        return best
