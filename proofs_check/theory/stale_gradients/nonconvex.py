"""SG:T2. For non-convex f, a server that waits for K of n workers reaches a mean ‖∇f(x_t)‖² of O(1/(α T) + α σ²/K).

Setting
    As in SG:P2, with a fixed α and f >= f*. γ is the largest γ_t. It is exact for quadratics with exponential compute
    times. For the non-convex f = Σ x_c²/(1 + x_c²), it is the upper end of a confidence band estimated from other
    seeds. γ <= 1 is assumed, and runs in which it fails are skipped. χ = M_G/K + 1.

Statement (SG:T2, upper), for every T >= 1
    (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - f*)/(α γ' T) + α L σ²/(K γ')       with
    paper, corrected limit, α <= 1/(2 L χ):     γ' = 1 for sync rules, else γ' = 1 - γ + 1/(2 n),
    average, α <= 1/(2 L χ):                    γ' = 1 - γ + p₀/2,
    any step, α <= 1/(L χ):                     γ' = 1 - γ + p₀ (1 - α L χ).

Why
    Sum SG:P2 over t, and use f(x_T) >= f*.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), its theorem
    for non-convex objectives, whose J is T - 1 here; the limit is corrected as in SG:T1. The other forms are proved
    above.
"""

from collections.abc import Iterator

import numpy as np

from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Recording
from proofs_check.theory.stale_gradients import planted, runs
from proofs_check.theory.stale_gradients.runs import Levels
from proofs_check.theory.stale_gradients.settings import QUADRATICS, StaleSetting

ID = "SG:T2"
NAME = "non-convex rate, K of n"

LABELS = ("K-sync, twice as fast", "asynchronous", "K-async", "K-batch-async", "asynchronous, from the optimum")
NONCONVEX = tuple(
    StaleSetting(*arguments, curvature=(0.0, 0.0), rational=1.0)
    for arguments in (
        ("k_sync_sgd", 8, 4, 0.5),
        ("k_async_sgd", 4, 1, 0.1),
        ("k_async_sgd", 4, 2, 0.2),
        ("k_batch_async_sgd", 4, 3, 0.2),
        ("k_batch_async_sgd", 6, 2, 0.5),
    )
)


def tried() -> Iterator[Recording]:
    """Yield exact means for quadratics, and sampled runs for non-convex objectives."""
    for setting in cases.subset([*(QUADRATICS[label] for label in LABELS), *NONCONVEX], number=2):
        yield (runs.with_other_seeds(setting) if setting.rational else runs.exact(setting)).recorded()
    yield from runs.with_other_clocks([NONCONVEX[2], NONCONVEX[0], NONCONVEX[3]])


def mean_slope_sq(levels: Levels) -> np.ndarray:
    """Return (1/T) Σ_{t<T} ‖∇f(x_t)‖² for every T >= 1."""
    slopes_sq = levels.slopes_sq[:, :-1]
    return np.cumsum(slopes_sq, axis=1) / np.arange(1, slopes_sq.shape[1] + 1)


def bound(levels: Levels, rate: float) -> np.ndarray:
    """Return 2 (f(x_0) - f*)/(α γ' T) + α L σ²/(K γ') for every T >= 1."""
    setting = levels.setting
    horizons = np.arange(1, levels.values.shape[1])
    return 2 * (levels.values[:, :1] / horizons + setting.noise_floor) / (setting.step_size * rate)


CLAIMS = runs.with_rates(("upper", "upper", "upper"), mean_slope_sq, bound)


def bugs() -> Bugs:
    """Plant a shared sample, steps of the wrong sign, views that never change, half of σ, and γ > 1."""
    noisy = QUADRATICS["K-sync"]._replace(start=(0.0, 0.0), growth=0.0)
    for name, plant, setting in (
        ("one sample for the K gradients of an update", planted.one_sample, noisy),
        ("steps of the wrong sign", planted.uphill, QUADRATICS["K-async"]),
        ("workers that never read again", planted.never_reading_again, QUADRATICS["K-async"]),
    ):
        yield Bug(name, runs.sampled(setting, plant).recorded())

    quiet = runs.exact(QUADRATICS["asynchronous, from the optimum"])
    believed = quiet._replace(setting=quiet.setting._replace(noise=0.5, share=0.25))
    yield Bug("half of σ", believed.recorded())
    yield Bug("γ > 1", runs.with_other_seeds(NONCONVEX[-1]._replace(num_workers=8)).recorded(), expected="skipped")
