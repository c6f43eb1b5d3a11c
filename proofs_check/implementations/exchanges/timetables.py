"""Find the steps in which each tensor is exchanged.

A tensor that changes between two steps was exchanged. A tensor that differs between
workers and keeps its values was not. If the workers are equal anyway, the step gives no
evidence.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from proofs_check.implementations.exchanges.recordings import Rounds, WorkerSteps

SEVERAL = 4
"""This many entries do not become equal on all workers by chance."""
RESTORED = 2.0**-19
"""Error of a float32 value that was changed and then restored, relative to the largest value in its tensor."""

Progress = Callable[[int, int], None]
"""A progress callback: `progress(steps done, total steps)`."""


class Evidence(NamedTuple):
    """The evidence that each of T steps gives about each of K tensors. All fields are bool[T, K]."""

    moved: np.ndarray
    kept: np.ndarray
    equal: np.ndarray
    """True if the workers have the same values after the step."""
    inside: np.ndarray
    """True if the workers became equal inside the optimiser's step."""
    alike: np.ndarray
    """True if the workers have identical values both before and after, so that a change needs no communication."""


class Course(NamedTuple):
    """Statistics of the parameters over T steps."""

    distances_sq: np.ndarray
    """float[T]. (1/n) Σ_i ‖v^i - v̄‖², estimated from the sample."""
    updates_sq: np.ndarray
    """float[T]. (1/n) Σ_i ‖y^i - v^i‖², estimated from the sample."""
    is_constant: np.ndarray
    """bool[K]. True if the tensor has the same value in all workers and steps."""
    is_shared: np.ndarray
    """bool[K]. True if all workers have identical values in every step."""
    starts_equal: bool


class Period(NamedTuple):
    """Exchanges after the steps `first`, `first` + `length`, ..."""

    first: int
    length: int


def scan_parameters(steps: WorkerSteps, progress: Progress) -> tuple[Evidence, Course]:
    """Compare y_t with v_{t+1} in every step, until the parameters are not finite. The last step shows no exchange."""
    tensors, num_steps = steps.tensors, len(steps.notes)
    evidence = _no_evidence(num_steps - 1, len(tensors))
    scales = _scale_up(steps)
    is_trained = ~tensors.have_role("buffer")
    course: list[tuple[float, float]] = []
    before, after = steps.params(0)
    first = before[0]
    is_constant, is_shared = np.ones((2, len(tensors)), bool)
    spread = np.ptp(before, axis=0)
    starts_equal = bool(np.all((tensors.max(spread / tensors.rounding(np.abs(first), 0)) <= 1)[is_trained]))
    for t in range(num_steps):
        progress(t, num_steps)
        highest, lowest = after.max(0), after.min(0)
        new_spread, sizes = highest - lowest, np.maximum(highest, -lowest)
        if not np.isfinite(new_spread + spread).all():
            break
        course.append((_mean_square(before - before.mean(0), scales), _mean_square(after - before, scales)))
        is_shared &= ~tensors.max((new_spread != 0) | (spread != 0))
        is_constant &= is_shared & ~tensors.max((highest != first) | (before[0] != first))
        if t + 1 == num_steps:
            break

        rounding = tensors.rounding(sizes, len(after))
        following, next_after = steps.params(t + 1)
        next_spread = np.ptp(following, axis=0)
        changes = np.abs(following - after).max(0)
        change = tensors.max(changes / rounding)
        distance, num_unequal = tensors.max(new_spread / rounding), tensors.sum(new_spread != 0)
        has_joined = (num_unequal >= SEVERAL) & ~tensors.max(next_spread != 0)
        # Adam's first steps have one size, so they can cancel the differences of a few entries.
        inside = (tensors.sum(spread > rounding) >= 4 * SEVERAL) & (num_unequal == 0)
        evidence.inside[t] = (tensors.sum(spread > rounding) > 0) & (num_unequal == 0) & inside.any()
        evidence.alike[t] = (num_unequal == 0) & ~tensors.max(next_spread != 0)
        is_changed = change > 1
        if is_changed.any():  # SAM and schedule-free optimisers add a term and take it away again
            largest = tensors.max(np.stack([changes, sizes, new_spread]))
            is_changed &= (largest[0] > RESTORED * largest[1]) | ((largest[0] > 1e-3 * largest[2]) & ~evidence.alike[t])
        evidence.moved[t] = is_changed | has_joined | evidence.inside[t]
        is_clear = ((change == 0) & (distance > (0 if has_joined.any() else 2))) | (distance > 1000)
        evidence.kept[t] = is_clear & ~evidence.moved[t]
        evidence.equal[t] = tensors.max(next_spread / tensors.rounding(np.abs(following[0]), len(after))) <= 1
        before, after, spread = following, next_after, next_spread

    distances_sq, updates_sq = np.reshape(course, (-1, 2)).T
    evidence = Evidence(*(flags[: max(len(course) - 1, 0)] for flags in evidence))
    return evidence, Course(distances_sq, updates_sq, is_constant, is_shared, starts_equal)


def scan_gradients(steps: WorkerSteps, num_steps: int, progress: Progress) -> tuple[Evidence, np.ndarray, np.ndarray]:
    """Compare each worker's local gradient with the applied one. A mere rescaling does not count as an exchange.

    Besides the evidence, return two masks, bool[T]: the steps in which all workers have
    finite gradients, and the steps in which their local gradients are equal.
    """
    tensors = steps.tensors
    evidence = _no_evidence(num_steps, len(tensors))
    is_seen, are_own_equal = np.zeros((2, num_steps), bool)
    for t in range(num_steps):
        progress(t, num_steps)
        if (rows := steps.grads(t)) is None:
            continue
        applied, own = rows
        sizes = tensors.max(np.abs(rows))
        if not np.isfinite(sizes).all() or not sizes[1].any():
            continue
        is_seen[t] = True
        eps, tiny = tensors.eps[tensors.starts], tensors.tiny[tensors.starts]
        norms_sq = tensors.sum(own * own)
        factors = np.divide(tensors.sum(applied * own), norms_sq, out=np.zeros_like(norms_sq), where=norms_sq > 0)
        errors = tensors.max(np.abs(applied - tensors.per_column(factors) * own))
        is_multiple = np.all(errors <= 6 * (eps * sizes[0] + tiny), axis=0)
        evidence.equal[t], are_equal = tensors.max(np.ptp(rows, axis=1)) <= 6 * (eps * sizes.max(1) + tiny)
        evidence.moved[t] = ~is_multiple & sizes[1].any(0)  # without an own gradient, the job has set `.grad` itself
        has_direction = tensors.sum(own.any(0)) >= SEVERAL
        evidence.kept[t] = is_multiple & has_direction & ~evidence.equal[t] & ~are_equal
        are_own_equal[t] = len(own) > 1 and are_equal.all()
    return evidence, is_seen, are_own_equal


def scan_rounds(rounds: Rounds, progress: Progress) -> tuple[Evidence, Course]:
    """Compare the server's result with its start in every round, until the models are not finite."""
    tensors, num_rounds = rounds.tensors, len(rounds.sizes)
    evidence = _no_evidence(num_rounds, len(tensors))
    scales = _scale_up(rounds)
    course: list[tuple[float, float]] = []
    is_constant = np.ones(len(tensors), bool)
    for r in range(num_rounds):
        progress(r, num_rounds)
        rows = rounds.rows(r)
        if not np.isfinite(rows).all():
            break
        start, result, models = rows[0], rows[1], rows[2:]
        course.append((_mean_square(models - models.mean(0), scales), _mean_square(models - start, scales)))
        rounding = tensors.rounding(np.abs(rows).max(0), len(models))
        distance = tensors.max(np.abs(models - start).max(0) / rounding)
        is_constant &= (distance <= 1) & (tensors.max(np.abs(result - start) / rounding) <= 1)
        evidence.moved[r] = tensors.max(result != start) & ~is_constant
        evidence.kept[r] = ~evidence.moved[r] & (distance > 100)
        evidence.equal[r] = True
    if rounds.lacks_starts:
        evidence.moved[0], evidence.kept[0] = evidence.moved[1], evidence.kept[1]
    distances_sq, updates_sq = np.reshape(course, (-1, 2)).T
    evidence = Evidence(*(flags[: len(course)] for flags in evidence))
    return evidence, Course(distances_sq, updates_sq, is_constant, is_constant, starts_equal=True)


def split(evidence: Evidence, numbers: np.ndarray, is_trained: np.ndarray) -> list[np.ndarray]:
    """Group tensors so that none is exchanged in a step in which another of its group is kept.

    Parameters that are equal anyway fit the timetable of any buffers, so they join those only if they share it.
    """
    moved, kept = evidence.moved.T[numbers], evidence.kept.T[numbers]
    groups: list[tuple[list[int], np.ndarray, np.ndarray]] = []
    for place in np.argsort(-(moved.sum(1) + kept.sum(1)), kind="stable"):
        for members, any_moved, any_kept in groups:
            if not (moved[place] & any_kept).any() and not (kept[place] & any_moved).any():
                members.append(numbers[place])
                any_moved |= moved[place]
                any_kept |= kept[place]
                break
        else:
            groups.append(([numbers[place]], moved[place].copy(), kept[place].copy()))
    found = []
    for members, any_moved, _ in groups:
        listed = np.sort(members)
        trained, others = listed[is_trained[listed]], listed[~is_trained[listed]]
        is_borrowed = len(trained) and np.any(any_moved & ~evidence.moved[:, trained].any(1))
        found += [trained, others] if is_borrowed else [listed]
    return found


def find_period(steps: list[int], is_blind: np.ndarray) -> Period | None:
    """Return the period of the exchanges in `steps`, or None if they are not periodic.

    An exchange that is due may be absent from `steps` only where `is_blind` is True.
    """
    if not steps:
        return None
    length = math.gcd(*np.diff(steps).tolist()) or steps[0] + 1
    if not is_blind[np.setdiff1d(np.arange(steps[0], len(is_blind), length), steps)].all():
        return None
    is_regular = (steps[0] + 1) % length == 0 and is_blind[length - 1 : steps[0] : length].all()
    return Period(length - 1 if is_regular else steps[0], length)


def _no_evidence(num_steps: int, num_tensors: int) -> Evidence:
    return Evidence(*np.zeros((5, num_steps, num_tensors), bool))


def _scale_up(job: WorkerSteps | Rounds) -> np.ndarray:
    """Return the number of parameters that each sampled entry stands for, [d]."""
    tensors = job.tensors
    sizes = np.array([tensor.size for tensor in tensors.listed]) * ~tensors.have_role("buffer")
    return tensors.per_column(sizes / tensors.counts)


def _mean_square(rows: np.ndarray, scales: np.ndarray) -> float:
    return float(np.einsum("id,id->d", rows, rows) @ scales / len(rows))
