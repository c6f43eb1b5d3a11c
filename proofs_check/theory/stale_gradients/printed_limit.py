"""SG:X1. The step-size limit that the paper on K-async SGD prints allows divergence; its proof gives a smaller one.

Setting
    K-sync and K-async SGD on f = L ‖x‖²/2 with σ = M_G = 0 and K = n: all gradients are computed at x_t, so γ = 0 and
    p₀ = 1. The source prints the limit α <= 1/(2 L (M_G/K + 1/K)) = K/(2 L). Its proof gives
    α <= 1/(2 L (M_G/K + 1)) = 1/(2 L). 2 c (f - f*) <= ‖∇f‖² holds for every c <= L.

Statement (SG:X1), for every t, in every run
    at the printed limit (equality):    f(x_t) - f* = (1 - K/2)^{2 t} (f(x_0) - f*): it grows for K > 4,
    as printed (lower), K > 4:          f(x_t) - f* >= (1 - α c γ')^t (f(x_0) - f*), the theorem's bound, with c =
                                        L/(4 K) and γ' <= 3/2. It decreases: for t >= 1 the theorem is false,
    at the corrected limit (tight):     f(x_t) - f* <= (1 - α c γ')^t (f(x_0) - f*), γ' = 3/2, c = L.
    With K = n = 8 and α = 4/L the value grows by a factor of 9 in each update.

Why
    x_{t+1} = (1 - α L) x_t. The mean of K equal gradients has the norm of one of them, so its ‖·‖² is bounded by
    1 · V_t and not by V_t/K. The source's inequality for this mean has the factor 1, but the step-size limit that the
    source derives from it does not. At α = 1/(2 L): (1 - 1/2)² = 1 - (1/2)(3/2).

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), the theorem
    on K-async SGD; the erratum is derived above.
"""

import itertools
from collections.abc import Iterator

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import runs
from proofs_check.theory.stale_gradients.runs import Levels
from proofs_check.theory.stale_gradients.settings import StaleSetting
from proofs_check.theory.stale_gradients.strongly_convex import after, unrolled

ID = "SG:X1"
NAME = "step size limit of K-async"

CORRECTED = 1 / 2
"""The value of α L at the corrected limit. At the printed limit, α L is K/2."""


def growth(levels: Levels) -> np.ndarray:
    """Return (f(x_t) - f*)/(f(x_0) - f*) divided by (1 - K/2)^{2 t}, since rounding errors grow with that factor."""
    powers = (1 - levels.setting.num_awaited / 2) ** (2 * np.arange(levels.values.shape[1]))
    return levels.values / levels.values[:, :1] / powers


def as_printed(levels: Levels) -> np.ndarray:
    """Return the upper bound of the theorem for c = L/(4 K) and γ' = 3/2."""
    return unrolled(levels, 3 / 2 / (4 * levels.setting.num_awaited))


def grows(levels: Levels) -> Hypothesis:
    """Check K > 4."""
    return Hypothesis("K > 4", levels.setting.num_awaited > 4, f"K = {levels.setting.num_awaited}")


CLAIMS = (
    Claim("at the printed limit", "equality", growth, lambda _: 1.0),
    Claim("as printed", "lower", after, as_printed, (grows,)),
    Claim("at the corrected limit", "tight", after, lambda levels: unrolled(levels, 3 / 2)),
)


def tried() -> Iterator[Recording]:
    """Yield two variants, each with three numbers of workers, at both limits. For K = 3, f does not grow."""
    for variant, n in itertools.product(("k_sync_sgd", "k_async_sgd"), (5, 8, 3)):
        yield _run_without_noise(variant, n, n / 2).claiming(*CLAIMS[:2])
        yield _run_without_noise(variant, n, CORRECTED).claiming(*CLAIMS[2:])


def bugs() -> Bugs:
    """Plant each step-size limit in the claims about the other limit, and a K for which f does not grow."""
    yield Bug(
        "the corrected limit instead of the printed", _run_without_noise("k_async_sgd", 8, CORRECTED, 8 / 2), CLAIMS[:2]
    )
    yield Bug(
        "the printed limit instead of the corrected", _run_without_noise("k_async_sgd", 8, 8 / 2, CORRECTED), CLAIMS[2:]
    )
    yield Bug("K = 4, where nothing grows", _run_without_noise("k_sync_sgd", 4, 4 / 2), CLAIMS[1:2], "skipped")


def _run_without_noise(variant: str, n: int, step_size: float, believed: float | None = None) -> Recording:
    """Run a variant with K = n without noise; the runs are all the same. `believed` replaces α in the claims."""
    setting = StaleSetting(variant, n, n, step_size, curvature=(1.0, 1.0), noise=0.0, growth=0.0)
    levels = runs.sampled(setting, num_seeds=2, num_steps=12)
    text = f"{variant}, K = n = {n}, α = {step_size:g}/L"
    claimed = levels._replace(setting=setting._replace(share=believed or step_size))
    return claimed.recorded()._replace(setting=text, is_exact=True)
