"""SG:P2. An update from K stale gradients lowers f by (α/2) (1 - γ + p₀/2) ‖∇f(x_t)‖² on average, up to noise.

Setting
    x_{t+1} = x_t - (α/K) Σ_k g(v_t^k), with independent gradients that are unbiased given the past and have a variance
    of at most σ² + M_G ‖∇f(v)‖²; f has L-Lipschitz gradients; χ = M_G/K + 1. G_t = E‖∇f(x_t)‖², V_t = (1/K) Σ_k
    E‖∇f(v_t^k)‖², γ_t = (1/K) Σ_k E‖∇f(x_t) - ∇f(v_t^k)‖²/G_t. For exponential compute times, γ_t is known exactly. p₀
    is the share of fresh gradients, as in SG:P1. Compute times need not be bounded or exponential. With shifted
    exponential and Pareto times, γ_t is the upper end of a confidence interval estimated from other seeds, and async
    rules use p₀ = 0. This 0 also replaces the 1/n in SG:T1 and SG:T2.

Statement (SG:P2), for every t
    norms kept (tight), any α:
        E f(x_{t+1}) <= E f(x_t) - (α/2)(1 - γ_t) G_t - (α/2)(1 - α L χ) V_t + α² L σ²/(2 K),
    any step (tight), α <= 1/(L χ):
        E f(x_{t+1}) <= E f(x_t) - (α/2)(1 - γ_t + p₀ (1 - α L χ)) G_t + α² L σ²/(2 K),
    paper, corrected limit (tight), α <= 1/(2 L χ):
        E f(x_{t+1}) <= E f(x_t) - (α/2)(1 - γ_t + p₀/2) G_t + α² L σ²/(2 K).
    The first is attained if f is a multiple of ‖x‖² and all views of an update are equal. The others are attained if
    these views are also x_t; the last one needs α at its limit.

Why
    Start from the descent lemma, and use 2 ⟨∇f(x), ∇f(v)⟩ = ‖∇f(x)‖² + ‖∇f(v)‖² - ‖∇f(x) - ∇f(v)‖². The mean of K
    gradients has an expected squared norm of at most σ²/K + (M_G/K + 1) V_t, since noises are independent and ‖·‖² of a
    mean is at most the mean of ‖·‖². If 1 - α L χ >= 0, apply V_t >= p₀ G_t.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), the proof of
    its theorem on K-async SGD. Departure: there the limit is 1/(2 L (M_G/K + 1/K)), which does not follow from its own
    inequality for the mean of K gradients: the 1 in χ is not 1/K, see SG:X1. "Any step" is proved above.
"""

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.theory.stale_gradients import planted, runs
from proofs_check.theory.stale_gradients.runs import Levels
from proofs_check.theory.stale_gradients.settings import QUADRATICS
from proofs_check.theory.stale_gradients.strongly_convex import after

ID = "SG:P2"
NAME = "descent with stale gradients"
tried = runs.tried


def norms_kept(levels: Levels) -> np.ndarray:
    """Return the right side of "norms kept", which uses the measured gradient norms at the views."""
    setting = levels.setting
    gain = levels.slopes_sq[:, :-1] - levels.differences_sq + (1 - setting.share) * levels.view_slopes_sq
    return levels.values[:, :-1] - setting.step_size / 2 * gain + setting.noise_floor


def any_step(levels: Levels) -> np.ndarray:
    """Return the right side of "any step", which has the term p₀ (1 - α L χ)."""
    return _descent_bound(levels, levels.setting.sure_share * (1 - levels.setting.share))


def paper(levels: Levels) -> np.ndarray:
    """Return the right side of "paper, corrected limit", which has the term p₀/2."""
    return _descent_bound(levels, levels.setting.sure_share / 2)


def _descent_bound(levels: Levels, gain: float) -> np.ndarray:
    setting = levels.setting
    descent = (1 - levels.gammas + gain) * levels.slopes_sq[:, :-1]
    return levels.values[:, :-1] - setting.step_size / 2 * descent + setting.noise_floor


CLAIMS = (
    Claim("norms kept", "tight", after, norms_kept),
    Claim("any step", "tight", after, any_step, (runs.is_twice_as_fast,)),
    Claim("paper, corrected limit", "tight", after, paper, (runs.is_slow,)),
)


def bugs() -> Bugs:
    """Plant a shared sample, ascent, old views, χ = (M_G + 1)/K as printed, and α above the limit."""
    for name, plant, label, claims in (
        ("one sample for the K gradients of an update", planted.one_sample, "K-batch-sync", CLAIMS[:1]),
        ("steps of the wrong sign", planted.uphill, "K-async", CLAIMS[2:]),
        ("workers that never read again", planted.never_reading_again, "K-batch-async", CLAIMS[2:]),
    ):
        yield Bug(name, runs.sampled(QUADRATICS[label], plant).recorded(), claims)
    printed = CLAIMS[0].without(_term_missing_in_paper)
    yield Bug("χ = (M_G + 1)/K", runs.exact(QUADRATICS["K-sync"]).recorded(), [printed])
    fast = runs.exact(QUADRATICS["K-sync, twice as fast"]).recorded()
    yield Bug("α above the limit", fast, CLAIMS[2:], "skipped")


def _term_missing_in_paper(levels: Levels) -> np.ndarray:
    """Return (α²/2) L (1 - 1/K) V_t, the amount by which χ = (M_G + 1)/K lowers the bound."""
    setting = levels.setting
    return setting.step_size**2 / 2 * setting.smoothness * (1 - 1 / setting.num_awaited) * levels.view_slopes_sq
