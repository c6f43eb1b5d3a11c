"""SG:T1. For strongly convex f, a server that waits for K of n workers converges linearly, up to an error of O(α σ²/K).

Setting
    As in SG:P2, with a fixed α, and 2 c (f - f*) <= ‖∇f‖², c > 0. γ is the largest γ_t of the run; the
    theorem assumes γ <= 1, and runs in which that fails are skipped. σ² and M_G describe one gradient: they are the
    paper's constants divided by its batch size m. χ = M_G/K + 1, and the error floor is Ω = α L σ²/(2 c γ' K).

Statement (SG:T1), for every t >= 1
    E f(x_t) - f* <= Ω + (1 - α c γ')^t (f(x_0) - f* - Ω)       with
    paper, corrected limit (upper), α <= 1/(2 L χ):     γ' = 1 for sync rules, else γ' = 1 - γ + 1/(2 n),
    average (tight), α <= 1/(2 L χ):                    γ' = 1 - γ + p₀/2, p₀ of SG:I1; 3/2 for sync rules,
    any step (tight), α <= 1/(L χ):                     γ' = 1 - γ + p₀ (1 - α L χ); 2 - α L χ for sync rules,
    step by step (tight), α <= 1/(2 L χ), for steps with γ_t <= 1:
        E f(x_{t+1}) - f* <= (1 - α c (1 - γ_t + p₀/2)) (E f(x_t) - f*) + α² L σ²/(2 K).
    Attained for sync rules if f is a multiple of ‖x‖² and α is the limit; "any step" even at every α.

Why
    Use G_t >= 2 c E(f(x_t) - f*) in SG:P2, which needs γ' >= 0, and unroll, since 1 - α c γ' >= 0. The lemma on K-sync
    SGD, γ' = 1, holds with twice the step size that the paper allows; within the paper's limit γ' is 3/2.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), its lemma on
    K-sync and its theorem on K-async and K-batch-async SGD with a fixed learning rate. Departure: the limit of the
    theorem is corrected, see SG:X1; the other forms are proved above.
"""

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import planted, runs
from proofs_check.theory.stale_gradients.runs import Levels
from proofs_check.theory.stale_gradients.settings import QUADRATICS

ID = "SG:T1"
NAME = "strongly convex rate, K of n"
tried = runs.tried


def after(levels: Levels) -> np.ndarray:
    """Return f(x_t) - f* for t >= 1."""
    return levels.values[:, 1:]


def unrolled(levels: Levels, rate: float) -> np.ndarray:
    """Return Ω + (1 - α c γ')^t (f(x_0) - f* - Ω) for t >= 1, with γ' = `rate`."""
    setting = levels.setting
    shrink = 1 - setting.step_size * setting.convexity * rate
    floor = setting.noise_floor / (1 - shrink)
    return floor + shrink ** np.arange(1, levels.values.shape[1]) * (levels.values[:, :1] - floor)


def after_near(levels: Levels) -> np.ndarray:
    """Return f(x_{t+1}) - f* for steps with γ_t <= 1."""
    return after(levels)[:, levels.gammas <= 1]


def step_by_step(levels: Levels) -> np.ndarray:
    """Return the one-step bound on f(x_{t+1}) - f* for the steps with γ_t <= 1."""
    setting = levels.setting
    shrink = 1 - setting.step_size * setting.convexity * (1 - levels.gammas + setting.sure_share / 2)
    return (shrink * levels.values[:, :-1] + setting.noise_floor)[:, levels.gammas <= 1]


def is_near_at_times(levels: Levels) -> Hypothesis:
    """Check that at least one step has γ_t <= 1."""
    return Hypothesis("γ_t <= 1 at times", bool((levels.gammas <= 1).any()))


CLAIMS = (
    *runs.with_rates(("upper", "tight", "tight"), after, unrolled),
    Claim("step by step", "tight", after_near, step_by_step, (is_near_at_times, runs.is_slow)),
)


def bugs() -> Bugs:
    """Plant a wrong divisor, sample, sign and view, an overstated c, γ > 1, and α above the limit."""
    for name, plant, label, claims in (
        ("the sum of K gradients over n", planted.divided_by_all, "K-sync", CLAIMS[1:]),
        ("one sample for the K gradients of an update", planted.one_sample, "K-sync", CLAIMS[1:]),
        ("steps of the wrong sign", planted.uphill, "K-async", CLAIMS),
        ("workers that never read again", planted.never_reading_again, "K-async", CLAIMS),
    ):
        yield Bug(name, runs.sampled(QUADRATICS[label], plant).recorded(), claims)
    flat, stale, fast = (
        runs.exact(QUADRATICS[label])
        for label in ("K-async, slow directions", "K-async, at the limit", "K-sync, twice as fast")
    )
    steep = flat._replace(setting=flat.setting._replace(curvature=(1.0, 1.0)))
    yield Bug("c overstated tenfold", steep.recorded())
    yield Bug("γ > 1", stale.recorded(), CLAIMS[:3], "skipped")
    yield Bug("α above the limit", fast.recorded(), [CLAIMS[0], CLAIMS[1], CLAIMS[3]], "skipped")
