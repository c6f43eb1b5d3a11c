"""Measure B in a recorded run, the distance of views from the global parameters divided by α, and its growth.

x_t is defined as in the theory: the stored parameters plus the mean of the error-feedback memories. Elastic
consistency, arXiv 2001.05918 (recalled), bounds E‖x_t - v_t^i‖² by B² α²; from a single run we get the largest distance
that occurred.
"""

from typing import NamedTuple

import numpy as np

from proofs_check.recorded.steps import Steps
from proofs_check.trajectory import norm, norms


class MeasuredConstant(NamedTuple):
    """Result of `measure`."""

    largest: float
    """max_t max_i ‖x_t - v_t^i‖ / α_t, gradient units. If α is unknown, max ‖x_t - v_t^i‖, parameter units."""
    where: int
    """The step with this maximum."""
    growth: float | None
    """Ratio of the maximum in the last quarter of the run to the maximum in the second quarter.

    None if the latter is 0, or T < 8.
    """
    by_step: tuple[float, ...]
    """The maximum over workers in every step, to four digits."""
    has_step_size: bool
    """True if distances are divided by α."""


def measure(steps: Steps) -> MeasuredConstant | None:
    """Measure B and its growth. Return None if the run has none of views, staleness and memories.

    Non-finite distances are ignored. The growth is measured on the steps before the
    first non-finite distance.
    """
    run = steps.run
    if run.views is None and run.staleness is None and run.memories is None:
        return None
    sizes = np.ones(run.num_steps) if run.step_size is None else np.asarray(run.step_size, np.float64)
    by_step = steps.over(lambda t: distances(steps, t).max() / (sizes[t] if sizes[t] > 0 else np.inf))

    finite_prefix = by_step[: int(np.argmin(np.append(np.isfinite(by_step), False)))]
    quarter = len(finite_prefix) // 4
    early, late = (
        (finite_prefix[quarter : 2 * quarter].max(), finite_prefix[-quarter:].max()) if quarter >= 2 else (0.0, 0.0)
    )
    worst_step = int(np.argmax(np.where(np.isfinite(by_step), by_step, -1.0)))
    return MeasuredConstant(
        largest=float(by_step[worst_step]),
        where=worst_step,
        growth=float(late / early) if early > 0 else None,
        by_step=tuple(float(f"{value:.4g}") for value in by_step),
        has_step_size=run.step_size is not None,
    )


def distances(steps: Steps, t: int) -> np.ndarray:
    """Return ‖x_t - v_t^i‖ for each active worker: [k]."""
    if steps.shared_reads:
        return np.array([steps.shared_reads[t].distance])
    views = steps.views(t)
    params = steps.params(t)
    differences = params - (params if views is None else views)
    return np.atleast_1d(norms(differences + held_back(steps, t)))


def held_back(steps: Steps, t: int) -> np.ndarray:
    """Return the sum of all memories before step t, times the weight of an update: [d]; 0 without memories."""
    memories = steps.run.memories
    if memories is None:
        return np.zeros(steps.run.params.shape[1])
    return steps.weights(t).max() * memories[t].astype(np.float64).sum(axis=0)


def spread(rows: np.ndarray) -> float:
    """Return ‖(I - J) X‖_F, the distance of the rows X [n, d] from their mean."""
    return norm(rows - rows.mean(axis=0))
