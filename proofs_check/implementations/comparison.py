"""Compare a job with one replay, up to the first step that differs."""

from itertools import tee
from typing import NamedTuple

import numpy as np

from proofs_check.implementations.jobs import Job
from proofs_check.implementations.missing import Gaps
from proofs_check.implementations.replay import Compared, Replay


class Stop(NamedTuple):
    """The first step that differs, or that cannot be compared."""

    t: int
    step: Compared
    views: np.ndarray
    """[k, d], as recorded."""
    worst: tuple[int, int]
    """The row and the entry with the largest ratio of difference to tolerance."""


class ComparedSteps(NamedTuple):
    """The steps up to and including the one that stops the comparison."""

    job: Job
    replay: Replay
    curves: list[tuple[float, float]]
    resolutions: list[float]
    num_averaged: int
    """The number of agreeing steps in which all workers have the same gradient."""
    gaps: Gaps
    stop: Stop | None

    @property
    def num_agreeing(self) -> int:
        """The number of steps before the stop."""
        return self.job.num_steps if self.stop is None else self.stop.t


def compare(job: Job, replay: Replay, *, of_updates: bool = False) -> ComparedSteps:
    """Replay a job until a step differs.

    With `of_updates`, the recorded rows are updates instead of gradients, and none can
    be missing.
    """
    curves, resolutions = [], []
    num_averaged = 0
    gaps = Gaps(job, replay.precision.views, is_compressed=replay.is_compressed)
    stop = None
    rows, copies = tee(job.read())
    for t, ((views, grads), (_, whole)) in enumerate(zip(rows, replay.steps(copies), strict=True)):
        step = whole if of_updates else gaps.see(t, views, grads, whole)
        ratios = np.nan_to_num(np.abs(step.changes) / step.allowed, nan=np.inf)
        worst = divmod(int(np.argmax(ratios)), ratios.shape[1])
        curves.append((abs(step.changes[worst]), step.allowed[worst]))
        resolutions += [step.allowed.mean() / step.move] if step.move > 0 else []
        if ratios[worst] > 1 or not np.isfinite(step.expected).all() or gaps.is_set_aside.all():
            stop = Stop(t, step, views, worst)
            break
        is_equal = (grads == grads[0]) | ~np.isfinite(grads)
        num_averaged += not of_updates and job.num_rows > 1 and bool(is_equal.all())
    return ComparedSteps(job, replay, curves, resolutions, num_averaged, gaps, stop)
