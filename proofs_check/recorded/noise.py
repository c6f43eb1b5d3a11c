"""Estimate σ² and ζ² of a recorded run from its gradients, as `metrics.grad_variance` does during a run.

With d_t^i = g_t^i - (1/n) Σ_j g_t^j, and s the step before t in which all workers had the same view,

    ζ² = mean over t of (1/n) Σ_i ⟨d_s^i, d_t^i⟩,    σ² = mean over t of 1/(n - 1) Σ_i ‖d_t^i‖² - ζ² n/(n - 1)

See `elastic_jax._metrics.noise` for the proof and for what biases the estimates.
"""

from typing import NamedTuple

import numpy as np

from elastic_jax import bands
from elastic_jax.bands import Band
from proofs_check.recorded.files import row_of
from proofs_check.recorded.steps import Steps
from proofs_check.trajectory import max_norm

NUM_BLOCKS = 10
"""Number of equal blocks of the run whose means give the confidence intervals."""
EQUAL = "all workers have the same gradient in every step"
"""The reason reported for unknown σ² and ζ² if gradients were recorded after averaging."""


class Noise(NamedTuple):
    """Result of `measure_noise`, with 95 % confidence intervals."""

    grad_variance: Band
    """σ², gradient units squared."""
    heterogeneity: Band
    """ζ², gradient units squared."""
    num_pairs: int
    """Number of pairs of steps that were compared."""


def measure_noise(steps: Steps) -> Noise | str:
    """Estimate σ² and ζ². If the arrays of the run do not allow this, return the reason as a string."""
    run = steps.run
    if run.grads is None:
        return "the run does not have the array 'grads'"
    n = steps.num_active
    if n < 2 or n < steps.num_workers:
        return f"they need the gradients of all workers, at least two, in a step; this run has {n} in each"
    if num_equal_steps(steps) == run.num_steps:
        return EQUAL

    products = []
    spreads = []
    previous = None
    for t in range(run.num_steps):
        if not _has_common_view(steps, t):
            continue
        grads = row_of(run.grads, t)[np.argsort(run.workers[t])]
        if not np.isfinite(grads).all():
            return f"a gradient is not finite at t = {t}"
        deviations = grads - grads.mean(axis=0)
        if previous is not None:
            products.append(np.vdot(previous, deviations) / n)
            spreads.append(np.vdot(deviations, deviations) / (n - 1))
        previous = deviations

    if len(products) < NUM_BLOCKS:
        num_usable = len(products) + (previous is not None)
        return f"they need {NUM_BLOCKS + 1} steps in which all workers have the same view; this run has {num_usable}"
    heterogeneity = np.asarray(products)
    variance = np.asarray(spreads) - heterogeneity * n / (n - 1)
    return Noise(_batch_means_band(variance), _batch_means_band(heterogeneity), len(products))


def num_equal_steps(steps: Steps) -> int:
    """Return the number of steps in which several workers all have exactly the same gradient, as after an all-reduce.

    The result is 0 if the file gives σ² = 0, since workers with the same data then have
    equal gradients anyway.
    """
    grads = steps.run.grads
    if grads is None or steps.num_active < 2 or steps.run.grad_variance == 0:
        return 0
    return sum(bool(np.all(rows == rows[0])) for rows in grads)


def _has_common_view(steps: Steps, t: int) -> bool:
    """Return whether every worker computed one gradient in step t, all at the same parameters, up to rounding."""
    if len(np.unique(steps.run.workers[t])) < steps.num_active:
        return False
    views = steps.views(t)
    with np.errstate(invalid="ignore"):
        return views is None or bool(max_norm(views - views[0]) <= 8 * steps.eps * max_norm(views))


def _batch_means_band(values: np.ndarray) -> Band:
    """Return the mean of all values, with a confidence interval from the means of `NUM_BLOCKS` blocks."""
    band = bands.of_mean(np.array([block.mean() for block in np.array_split(values, NUM_BLOCKS)]))
    offset = values.mean() - band.middle  # blocks may differ by one value in length
    return Band(*(end + offset for end in band))


def has_exact_gradients(steps: Steps) -> bool:
    """Return whether the file states σ² = 0, or the mean gradient equals ∇f(x_t) in every step.

    An estimate of σ² near 0 is not enough, since workers may have the same noise.
    """
    run = steps.run
    if run.grad_variance is not None or run.grads is None or run.slopes is None:
        return run.grad_variance == 0

    def is_exact(t: int) -> bool:
        rows = row_of(run.grads, t)
        slope = row_of(run.slopes, t)
        allowed = steps.rounding(grads=max_norm(rows), slopes=max_norm(slope))
        return not np.any(np.abs(rows.mean(axis=0) - slope) > allowed)

    return bool(steps.over(is_exact).all())
