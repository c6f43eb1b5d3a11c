"""Recognise a recording that starts in the middle of a job, from a state that was not recorded."""

from itertools import islice, pairwise

import numpy as np

from proofs_check.implementations import adapters
from proofs_check.implementations.comparison import ComparedSteps

UPHILL = 0.03
"""Fraction of entries that must move uphill. A fresh optimiser moves none uphill, so this is only a margin."""


def find_sign(comparison: ComparedSteps, first_exchange: int) -> str | None:
    """Return evidence that the first difference comes from an earlier state, as text; None if there is none.

    Args:
        comparison: a comparison that has stopped at a difference.
        first_exchange: the first step whose views depend on another worker.
    """
    job, t = comparison.job, comparison.num_agreeing
    remembering = adapters.name_optimizers_with_moments(comparison.replay.algorithm, job.zeros())
    if t == 0 and _starts_within_a_round(comparison, first_exchange):
        return "the workers start a few steps apart, as they are between two exchanges"
    if t == 1 and "optimizer" in remembering and _moves_uphill(comparison):
        return "the first step moves entries against all recorded gradients, as only an earlier momentum can"
    is_first_use = (t == 1 and "optimizer" in remembering) or (t == first_exchange and remembering - {"optimizer"})
    if is_first_use and _fades(comparison):
        return f"the difference in step {t} fades by a constant factor, as an earlier momentum does"
    return None


def _starts_within_a_round(comparison: ComparedSteps, first_exchange: int) -> bool:
    """Return whether the workers start only a few local steps apart. Different seeds would put them far apart."""
    job = comparison.job
    recorded = list(islice(job.read(), 8))
    views = [rows.astype(float) for rows, _ in recorded]
    *_, (_, step) = steps = list(comparison.replay.steps(recorded))
    if not any(np.any(np.abs(each.expected - each.expected[0]) > step.allowed) for _, each in steps):
        return False  # the method's workers are always equal
    move = max((np.linalg.norm(new - old) for old, new in pairwise(views)), default=0.0)
    spread = np.linalg.norm(views[0] - views[0].mean(0))
    return bool(spread <= min(max(first_exchange, 10) * move, 0.25 * np.linalg.norm(views[0])))


def _moves_uphill(comparison: ComparedSteps) -> bool:
    """Return whether some entries, but not all, move in the direction that every gradient and weight decay oppose.

    A fresh optimiser cannot do that, whatever the step size, decay or mixing. Muon and
    low-rank messages can, but only in matrices.
    """
    job, stop = comparison.job, comparison.stop
    assert stop is not None
    views, grads = (rows.astype(float) for rows in next(job.read()))
    signs = np.sign(grads[0])
    is_clear = np.all((np.sign(grads) == signs) & (views * signs >= 0), axis=0) & (signs != 0)
    is_clear &= ~comparison.gaps.is_set_aside
    is_vector = np.concatenate([np.full(leaf.size, leaf.ndim < 2) for leaf in job.zeros().values()])
    is_clear &= is_vector if is_vector.any() else True
    is_uphill = ((stop.views - views) * signs > stop.step.allowed)[:, is_clear]
    return bool(is_uphill.size and UPHILL < is_uphill.mean() < 1 - UPHILL)


def _fades(comparison: ComparedSteps) -> bool:
    """Return whether the first three differences of the workers' mean are a geometric sequence, within rounding."""
    is_checked = ~comparison.gaps.is_set_aside
    steps = (step for _, step in comparison.replay.steps(comparison.job.read()) if step.is_off[:, is_checked].any())
    found = [(step.changes.mean(0)[is_checked], step.allowed.mean(0)[is_checked]) for step in islice(steps, 3)]
    if len(found) < 3:
        return False
    changes, allowed = map(np.array, zip(*found, strict=True))
    factor = np.vdot(changes[1:], changes[:-1]) / np.vdot(changes[:-1], changes[:-1])
    slack = allowed[1:] + allowed[:-1]
    is_visible = np.any(min(factor, 1 - factor) * np.abs(changes[:-1]) > 4 * slack)
    return bool(is_visible and np.all(np.abs(changes[1:] - factor * changes[:-1]) <= slack))
