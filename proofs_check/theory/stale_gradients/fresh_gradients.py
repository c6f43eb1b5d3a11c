"""SG:P1. The mean ‖∇f‖² at the views is at least p₀ times that at x_t, with p₀ the share of fresh gradients.

Setting
    A server waits for K gradients from n workers. ∇f is evaluated at the views v_t^k, and a gradient is fresh if its
    view is x_t itself. The check uses exact means on quadratics with exponential compute times, and sampled runs of the
    variants.

Statement (SG:P1)
    average (tight):    p₀ E‖∇f(x_t)‖² <= (1/K) Σ_k E‖∇f(v_t^k)‖²  for exponential times, p₀ as in SG:I1,
    paper (upper):      the same with p₀ = 1/n, for K = 1 if new times are shorter than used ones, and for any K
                        with exponential times.
    Attained one step after x_0 = x*.

Why
    Given the past, the next gradient is fresh with probability at least p₀, and is then computed at x_t, which is
    known. The other gradients are dropped from the sum. The probability must be conditional: otherwise x_t could carry
    information about which worker arrives. For K > 1 the bound holds on average over the K gradients: slots are sorted
    by worker, and a single slot may be fresh less often. If new times are shorter than used ones, the worker that read
    last has a remaining time that is stochastically no longer than that of any other worker, so it arrives next with
    probability at least 1/n.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), the lemma on
    p₀, with 1/n; the average over K is proved above.
"""

from collections.abc import Iterator

import numpy as np

from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import runs, settings
from proofs_check.theory.stale_gradients.runs import Levels

ID = "SG:P1"
NAME = "gradient norms at stale views"

SETTING = settings.QUADRATICS["asynchronous, from the optimum"]
"""A setting that starts at the optimum, so that gradients at old views are small."""


def tried() -> Iterator[Recording]:
    """Yield all quadratics, both as exact means and as sampled runs, and two non-exponential clocks with K = 1."""
    yield from runs.with_exponential_times()
    for clock in (settings.HYPEREXPONENTIAL, settings.SHIFTED):
        yield runs.sampled(SETTING._replace(clock=clock)).recorded()


def average(levels: Levels) -> np.ndarray:
    """Return p₀ ‖∇f(x_t)‖²."""
    return levels.setting.fresh_share * levels.slopes_sq[:, :-1]


def paper(levels: Levels) -> np.ndarray:
    """Return ‖∇f(x_t)‖²/n."""
    return levels.slopes_sq[:, :-1] / levels.setting.num_workers


def at_views(levels: Levels) -> np.ndarray:
    """Return (1/K) Σ_k ‖∇f(v_t^k)‖²."""
    return levels.view_slopes_sq


def is_exponential(levels: Levels) -> Hypothesis:
    """Check that times are exponential."""
    return Hypothesis("exponential times", levels.setting.clock == settings.EXPONENTIAL, "others")


def is_shorter(levels: Levels) -> Hypothesis:
    """Check that times are exponential, or that K = 1 and the time distribution is new-shorter-than-used."""
    clock = levels.setting.clock
    num_awaited = levels.setting.num_awaited
    holds = clock == settings.EXPONENTIAL or (num_awaited == 1 and bool(clock.is_new_shorter))
    return Hypothesis("new shorter than used", holds, f"K = {num_awaited}")


CLAIMS = (
    Claim("average", "tight", average, at_views, (is_exponential,)),
    Claim("paper", "upper", paper, at_views, (is_shorter,)),
)


def bugs() -> Bugs:
    """Plant K-async's p₀ in K-batch-async, and p₀ = 1/n for new-longer-than-used times and for constant times."""
    batch = SETTING._replace(num_awaited=3)
    for levels in (runs.exact(batch), runs.sampled(batch)):
        believed = levels._replace(setting=batch._replace(variant="k_async_sgd"))
        yield Bug("p₀ of K-async for K-batch-async", believed.recorded(), CLAIMS[:1])
    for clock, description in (
        (settings.SHIFTED, "times new longer than used"),
        (settings.CONSTANT, "workers who take turns"),
    ):
        levels = runs.sampled(SETTING._replace(clock=clock))
        yield Bug(f"p₀ = 1/n, with {description}", levels._replace(setting=SETTING).recorded(), CLAIMS[1:])
        yield Bug("times new longer than used", levels.recorded(), CLAIMS[1:], "skipped")
