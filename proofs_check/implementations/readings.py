"""Find the interpretation ("reading") of a recording under which the most steps agree.

The recorded gradients of a correct job leave three things open: whether it computes
schedules in float32 or in float64, whether its gradients include the proximal term, and
what it does in a step that overflows. Unlike a near miss, none of these choices is a
mistake.
"""

from collections.abc import Iterator
from functools import cache
from itertools import islice, pairwise, product
from typing import NamedTuple

import numpy as np

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check.implementations import adapters
from proofs_check.implementations.comparison import ComparedSteps, compare
from proofs_check.implementations.jobs import Job
from proofs_check.implementations.replay import Replay

ADVANCED, HELD, UNCOUNTED, ZEROED = WAYS = (
    "the schedule continues",
    "the schedule waits",
    "such a step does not count for the schedule or the period",
    "the optimiser gets zeros instead",
)
"""The ways in which a job may handle a step whose gradient overflows."""
LONGEST_LAST_SKIP = 2
"""Limit on the skipped steps at the end of a recording.

A worker that stands still until the end counts as stopped if it does so for more steps
than this, and for more than all its earlier skips together.
"""
LONGEST_FIRST_SKIP = 64
"""Number of initial steps that are searched for a step with step size 0."""


class AssumedComparison(NamedTuple):
    """A comparison, with the assumptions under which it was made."""

    comparison: ComparedSteps
    lacks_proximal: bool = False
    """True if the replay omits the proximal term, because the recorded gradients are assumed to include it."""
    skips: np.ndarray = np.zeros((0, 0), bool)
    """bool[T, k]. The steps that each worker has skipped."""
    unproven: np.ndarray = np.zeros((0, 0), bool)
    """bool[T, k]. The skipped steps in which the recorded gradient is finite."""
    way: str = ADVANCED

    @property
    def progress(self) -> int:
        """The number of the method's steps that agree."""
        t = self.comparison.num_agreeing
        return t - (int(self.skips[:t].all(1).sum()) if self.way == UNCOUNTED else 0)


def find_best(plain: ComparedSteps) -> AssumedComparison:
    """Return the first reading with which all steps agree, or else the one that gets furthest."""
    best = AssumedComparison(plain)
    for reading in _other_readings(plain) if plain.stop and plain.stop.t else ():
        if reading.comparison.stop is None:
            return reading
        best = max(best, reading, key=lambda each: each.progress)
    return best


def _other_readings(plain: ComparedSteps) -> Iterator[AssumedComparison]:
    job, algorithm = plain.job, plain.replay.algorithm
    precise = adapters.with_float64_schedules(algorithm, job.zeros())
    methods = [(each, False) for each in (algorithm, precise) if each is not None]
    if adapters.bound(algorithm).get("proximal"):
        methods += [(adapters.rebind(each, proximal=0.0), True) for each, _ in methods]

    @cache
    def replay_of(number: int, way: str) -> Replay:
        method = methods[number][0]
        if way == UNCOUNTED:
            return replay_of(number, HELD if precise else ADVANCED).without_void_steps()
        if way != ZEROED:
            optimizer = adapters.skipping(adapters.bound(method)["optimizer"], advances_schedule=way == ADVANCED)
            method = adapters.rebind(method, optimizer=optimizer)
        if method is algorithm:
            return plain.replay
        return Replay(method, job.zeros(), plain.replay.precision, jit_fast_compile)

    stops = {0: plain.num_agreeing}
    for number, (_, lacks_proximal) in list(enumerate(methods))[1:]:
        comparison = compare(job, replay_of(number, ZEROED))
        stops[number] = comparison.num_agreeing
        yield AssumedComparison(comparison, lacks_proximal)
    if "optimizer" not in adapters.optimizers(algorithm):
        return

    overflows, is_still = _find_signs(job)
    furthest = max(stops, key=stops.__getitem__)
    for skips in _likely_skips(overflows, is_still, stops[furthest]):
        for (number, (_, lacks_proximal)), way in product(enumerate(methods), WAYS):
            is_possible = {
                ADVANCED: skips.any() or number == furthest,
                HELD: skips.any() and precise is not None,
                UNCOUNTED: skips.all(1).any(),
                ZEROED: skips.any() and (skips == overflows).all(),
            }
            if not is_possible[way]:
                continue
            comparison, found = _compare_with_skips(job, replay_of(number, way), skips, way, is_still)
            reading = AssumedComparison(comparison, lacks_proximal, found, found & ~overflows, way)
            if _is_confirmed(reading):
                yield reading
                if not skips.any() and found.any() and precise:  # the other ways were not worth compiling before
                    other = compare(_with_skips(job, found, HELD), replay_of(number, HELD))
                    yield reading._replace(comparison=other, way=HELD)


def _find_signs(job: Job) -> tuple[np.ndarray, np.ndarray]:
    """Return two masks, bool[T, k]: where a worker survived a non-finite gradient, and where it seems not to step.

    A sample may miss the entries that overflow. Clipping by an infinite norm turns the
    other entries into zeros.
    """
    overflows, is_still = np.zeros((2, job.num_steps, job.num_rows), bool)
    for t, ((views, grads), (later, _)) in enumerate(pairwise(job.read())):
        overflows[t] = ~np.isfinite(grads).all(1) & np.isfinite(later).all(1)
        is_still[t] = (views == later).all(1) | (grads == 0).all(1)
    has_stopped = np.logical_and.accumulate(is_still[-2::-1])[::-1]
    longest = np.maximum(is_still.sum(0) - has_stopped.sum(0), LONGEST_LAST_SKIP)
    is_still[:-1] &= ~(has_stopped & ((has_stopped.sum(0) > longest) | has_stopped[0]))
    return overflows, is_still


def _likely_skips(overflows: np.ndarray, is_still: np.ndarray, t: int) -> list[np.ndarray]:
    """Return the skips that may explain a difference in step t.

    A worker also stands still if its step size is 0. In that case its optimiser does
    process the gradient.
    """
    steps, workers = np.arange(len(overflows))[:, None], np.arange(overflows.shape[1])
    found = [overflows, overflows | (is_still & (steps >= t - 1))]
    if (overflows | is_still)[max(t - 2, 0) : t].any():
        found += [overflows | is_still, *(found[1] | (is_still & (workers == each)) for each in workers)]
        # A warm-up that waits for the skips has its step size of 0 somewhere among them.
        first_move = min(int(np.argmin((overflows | is_still).all(1))), LONGEST_FIRST_SKIP)
        found += [overflows | (is_still & (steps != each)) for each in range(first_move)]
    return list({skips.tobytes(): skips for skips in found}.values())


def _compare_with_skips(
    job: Job, replay: Replay, skips: np.ndarray, way: str, is_still: np.ndarray
) -> tuple[ComparedSteps, np.ndarray]:
    """Return the comparison and its skips, adding a few skips that an exchange in the same step has hidden."""
    first = compare(_with_skips(job, skips, way), replay)
    comparison, more = first, skips.copy()
    for _ in range(2 + job.num_steps // 100):
        if way == ZEROED or (workers := _find_hidden_skip(comparison, is_still)) is None:
            return comparison, more
        more[comparison.num_agreeing - 1] |= workers
        comparison = compare(_with_skips(job, more, way), replay)
    # Overflows are rare, so a step that is lost in every round is a mistake.
    return (comparison, more) if _find_hidden_skip(comparison, is_still) is None else (first, skips)


def _find_hidden_skip(comparison: ComparedSteps, is_still: np.ndarray) -> np.ndarray | None:
    """Return a mask, bool[k], of one worker or all workers whose skipping of the previous step explains the stop."""
    job, replay, t = comparison.job, comparison.replay, comparison.num_agreeing
    if comparison.stop is None or t == 0 or is_still[t - 1].any():
        return None
    carry = None
    for carry, _ in replay.steps(islice(job.read(), t - 1)):  # noqa: B007
        pass
    (views, grads), after = islice(job.read(), t - 1, t + 1)
    for workers in (*np.eye(job.num_rows, dtype=bool), np.ones(job.num_rows, bool)):
        _, (_, step) = replay.steps([(views, np.where(workers[:, None], np.nan, grads)), after], carry=carry)
        if not np.any(step.is_off & ~comparison.gaps.is_set_aside):
            return np.asarray(workers)
    return None


def _is_confirmed(reading: AssumedComparison) -> bool:
    """Return whether the skips that no overflow explains are confirmed by an ordinary step that agrees.

    That step must come after the first such skip, unless the whole recording agrees.
    """
    t = reading.comparison.num_agreeing
    if not reading.unproven[:t].any():
        return True
    is_ordinary = ~np.any(reading.skips[: t - 1], axis=1)
    first = 0 if reading.comparison.stop is None else int(np.argmax(reading.unproven.any(1)))
    return bool(is_ordinary[first:].any())


def _with_skips(job: Job, skips: np.ndarray, way: str) -> Job:
    """Return the job with NaN as the gradient of each skipped step, which `adapters.skipping` looks for."""

    def read() -> Iterator[tuple[np.ndarray, ...]]:
        for (views, grads), workers in zip(job.read(), skips, strict=True):
            yield views, np.where(workers[:, None], 0.0 if way == ZEROED else np.nan, grads) if workers.any() else grads

    return job._replace(read=read)
