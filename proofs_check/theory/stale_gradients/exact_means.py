"""SG:I1. With exponential compute times, the means over all runs on a quadratic follow a linear recursion.

Setting
    K-sync, K-batch-sync, K-async and K-batch-async SGD with n workers on a quadratic. Gradients have the variance
    σ² + M_G ‖∇f‖², and compute times are exponential. The claimed values come from a linear recursion for the (n + 1)²
    second moments of x and of the n workers' views. The recursion is written in NumPy and averages over all possible
    rounds.

Statement (SG:I1, equality), over schedules and samples
    parameters:     E(f(x_t) - f*) and E‖∇f(x_t)‖² are those of the recursion       for every t,
    views:          so are the means over t of (1/K) Σ_k E‖∇f(v_t^k)‖²
                    and of (1/K) Σ_k E‖∇f(x_t) - ∇f(v_t^k)‖²,
    fresh share:    (1/K) Σ_k P(v_t^k is x_t itself) = p₀                           for every t >= 1,
                    1 for the sync rules; K-async K/n; K-batch-async 1 - (1/K) Σ_k (1 - 1/n)^k.

Why
    Times are memoryless: the next worker to arrive is uniformly random, independently of the past, and the first K of n
    are a uniformly random set of K. The rest is linear, and noises are independent. K-async: K of the n workers have
    read x_t, and each worker is equally likely to arrive. K-batch-async: the k-th arrival is fresh if its worker made
    the last push of the previous update or has already arrived in this one. k uniform draws from n workers all miss a
    given worker with probability (1 - 1/n)^k.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), for the
    methods and 1/n, K = 1; proved above.
"""

from collections.abc import Callable, Iterator

import numpy as np

from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.stale_gradients import planted, runs, settings
from proofs_check.theory.stale_gradients.runs import Levels
from proofs_check.theory.stale_gradients.settings import QUADRATICS

ID = "SG:I1"
NAME = "exact means on a quadratic"


def tried() -> Iterator[Recording]:
    """Yield runs of all four variants, with step sizes within and beyond the limits of the theorems."""
    for setting in cases.subset(QUADRATICS.values(), number=2):
        yield runs.sampled(setting).recorded()


def parameters(levels: Levels) -> np.ndarray:
    """Return f(x_t) - f* and ‖∇f(x_t)‖²."""
    return np.stack([levels.values, levels.slopes_sq], axis=2)


def views(levels: Levels) -> np.ndarray:
    """Return the means over t of (1/K) Σ_k ‖∇f(v_t^k)‖² and of (1/K) Σ_k ‖∇f(x_t) - ∇f(v_t^k)‖²."""
    return np.stack([levels.view_slopes_sq.mean(axis=1), levels.differences_sq.mean(axis=1)], axis=1)


def fresh_share(levels: Levels) -> np.ndarray:
    """Return the share of fresh gradients for t >= 1."""
    return levels.fresh_shares[:, 1:]


def _exact_mean_claim(name: str, measure: Callable[[Levels], np.ndarray], *axes: str) -> Claim:
    """Return the claim that a quantity has the mean that follows from the recursion."""
    return Claim(
        name, "equality", measure, lambda levels: measure(runs.exact(levels.setting)), of_means=True, axes=axes
    )


CLAIMS = (
    _exact_mean_claim("parameters", parameters, "t", "which"),
    _exact_mean_claim("views", views, "which"),
    _exact_mean_claim("fresh share", fresh_share, "t"),
)


def bugs() -> Bugs:
    """Plant a wrong divisor, a shared sample, fresh views, views that never change, and reads of old parameters."""
    for name, plant, labels, claims in (
        ("the sum of K gradients over n", planted.divided_by_all, ("K-sync", "K-async"), CLAIMS[:1]),
        ("one sample for the K gradients of an update", planted.one_sample, ("K-sync", "K-batch-async"), CLAIMS[:1]),
        ("fresh views of an old age", planted.fresh_views, ("K-async", "K-batch-async"), CLAIMS[:2]),
        ("workers that never read again", planted.never_reading_again, ("K-async",), CLAIMS[:2]),
        ("who has come reads what was there before the update", planted.reading_before, ("K-async",), CLAIMS[:2]),
    ):
        for label in labels:
            yield Bug(name, runs.sampled(QUADRATICS[label], plant).recorded(), claims)
    shifted = QUADRATICS["K-async"]._replace(clock=settings.SHIFTED)
    yield Bug("times that are not memoryless", runs.sampled(shifted).recorded(), CLAIMS[2:])
