"""SG:T3. With steps that shrink with the distance of the view, K-async SGD needs no bound on staleness.

Setting
    K-async and K-batch-async SGD with `staleness_compensation` = C: x_{t+1} = x_t - (1/K) Σ_k α_t^k g(v_t^k). The noise
    is as in SG:P2, and compute times are exponential. χ = M_G/K + 1, p₀ is as in SG:I1, and 2 c (f - f*) <= ‖∇f‖². γ is
    arbitrary. ᾱ_t is the mean of the α_t^k over k.

Statement (SG:T3)
    rule (equality):        α_t^k = min(C/‖x_t - v_t^k‖², α), and α if v_t^k = x_t       in every run,
    never larger (tight):   α_t^k <= α                                                      in every run,
    never far (tight):      α_t^k ‖x_t - v_t^k‖² <= C                                       in every run,
    norms kept (upper), any α:
        E f(x_{t+1}) <= E f(x_t) - ½ E ᾱ_t ‖∇f(x_t)‖² - ½ E (1/K) Σ_k α_t^k (1 - α_t^k L χ) ‖∇f(v_t^k)‖²
                        + ½ E (1/K) Σ_k α_t^k ‖∇f(x_t) - ∇f(v_t^k)‖² + E (1/K) Σ_k (α_t^k)² L σ²/(2 K),
    recursion (upper), α <= 1/(2 L χ):
        E f(x_{t+1}) - f* <= E (1 - c (ᾱ_t + p₀ α/2)) (f(x_t) - f*) + E (1/K) Σ_k (α_t^k)² L σ²/(2 K) + C L²/2,
    paper (upper), α <= 1/(2 L χ):
        E f(x_{t+1}) - f* <= E (1 - ρ_t) (f(x_t) - f*) + the same, ρ_t = ᾱ_t (1 + p₀/2) c,
    unrolled (upper), α <= 1/(2 L χ):
        E f(x_t) - f* <= (1 - r)^t (f(x_0) - f*) + (α² L σ²/(2 K) + C L²/2)/r, r = (3/2) c p₀ α.

Why
    Apply SG:P2 term by term: α_t^k is known before the sample is drawn. ‖∇f(x) - ∇f(v)‖² <= L² ‖x - v‖², so its term is
    at most C L²/2. A fresh gradient gets the full α, so E (1/K) Σ_k α_t^k ‖∇f(v_t^k)‖² >= p₀ α E‖∇f(x_t)‖². This is
    stronger than the paper's bound with α_t. Also E[ᾱ_t | past] >= p₀ α.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), the variable
    learning rate (11)-(13) and its theorem. Departures: there K = 1, and α_t is a number with α_t E‖x_t - v_t‖² <= C,
    so ρ_t is outside the expectation. A rule that depends on the run makes α_t random, so here it is inside. This form
    is proved above.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax.schedules import Compensation
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import planted, runs
from proofs_check.theory.stale_gradients.settings import StaleSetting
from proofs_check.trajectory import Trajectory, norms_sq

ID = "SG:T3"
NAME = "variable step size"

SETTINGS: Mapping[str, tuple[StaleSetting, float]] = {
    "asynchronous": (StaleSetting("k_async_sgd", 8, 1, 0.5), 0.02),
    "asynchronous, hardly ever cut": (StaleSetting("k_batch_async_sgd", 4, 1, 0.2), 0.5),
    "asynchronous, without noise": (StaleSetting("k_batch_async_sgd", 8, 1, 0.5, noise=0.0, growth=0.0), 0.002),
    "K-async": (StaleSetting("k_async_sgd", 6, 3, 0.5, curvature=(1.0, 0.1)), 0.02),
    "K-batch-async": (StaleSetting("k_batch_async_sgd", 6, 2, 0.5), 0.01),
    "K-batch-async, not convex": (
        StaleSetting("k_batch_async_sgd", 4, 2, 0.5, curvature=(0.0, 0.0), rational=1.0),
        0.02,
    ),
}
"""{label: (setting, C)}. The compensation reduces the step size often in some settings and rarely in others."""


class Compensated(NamedTuple):
    """A setting, its compensation constant C (`limit`), and its runs (`found`)."""

    setting: StaleSetting
    limit: float
    found: Trajectory

    @property
    def step_sizes(self) -> np.ndarray:
        """float64[S, T, K]. α_t^k, recovered from the weights α_t^k/(α K)."""
        return self.found.weights * self.setting.num_awaited * self.setting.step_size

    @property
    def errors(self) -> np.ndarray:
        """float64[S, T]. (1/K) Σ_k (α_t^k)² L σ²/(2 K) + C L²/2."""
        return self.noise + self.limit * self.setting.smoothness**2 / 2

    @property
    def noise(self) -> np.ndarray:
        """float64[S, T]. (1/K) Σ_k (α_t^k)² L σ²/(2 K)."""
        return self.setting.noise_floor / self.setting.step_size**2 * (self.step_sizes**2).mean(axis=2)

    def recorded(self) -> Recording:
        """Return these runs as a `Recording` to test claims on."""
        num_runs = self.found.num_runs
        return Recording(f"{self.setting}, C = {self.limit:g}, {num_runs} runs", self, num_runs, self.found.num_steps)


def tried() -> Iterator[Recording]:
    """Yield runs with one gradient per update and with several."""
    for label in cases.subset(SETTINGS):
        yield _run(label).recorded()


def _run(label: str, plant: Plant | None = None) -> Compensated:
    setting, limit = SETTINGS[label]
    return Compensated(setting, limit, runs.run(setting, plant, num_seeds=1000, staleness_compensation=limit))


def rule(seen: Compensated) -> np.ndarray:
    """Return min(C/‖x_t - v_t^k‖², α)."""
    alpha = seen.setting.step_size
    distances_sq = seen.found.distances_sq
    return np.divide(
        seen.limit, distances_sq, out=np.full_like(distances_sq, alpha), where=distances_sq > seen.limit / alpha
    )


def after(seen: Compensated) -> np.ndarray:
    """Return f(x_{t+1}) - f*."""
    return seen.found.values[:, 1:]


def norms_kept(seen: Compensated) -> np.ndarray:
    """Return the right side of "norms kept", which uses the measured gradient norms at the views."""
    run = seen.found
    setting = seen.setting
    alphas = seen.step_sizes
    gaps = norms_sq(run.slopes[:, :-1, None] - run.view_slopes)
    factor = 1 - alphas * setting.smoothness * setting.mean_growth
    descent = alphas * (norms_sq(run.slopes)[:, :-1, None] + factor * norms_sq(run.view_slopes) - gaps)
    return run.values[:, :-1] - descent.mean(axis=2) / 2 + seen.noise


def recursion(seen: Compensated) -> np.ndarray:
    """Return the right side of "recursion", which contracts by c (ᾱ_t + p₀ α/2)."""
    means = seen.step_sizes.mean(axis=2)
    setting = seen.setting
    return _contraction_bound(seen, means + setting.fresh_share * setting.step_size / 2)


def paper(seen: Compensated) -> np.ndarray:
    """Return the right side of "paper", which contracts by ᾱ_t (1 + p₀/2) c."""
    return _contraction_bound(seen, seen.step_sizes.mean(axis=2) * (1 + seen.setting.fresh_share / 2))


def _contraction_bound(seen: Compensated, rate: np.ndarray) -> np.ndarray:
    return (1 - seen.setting.convexity * rate) * seen.found.values[:, :-1] + seen.errors


def unrolled(seen: Compensated) -> np.ndarray:
    """Return (1 - r)^t (f(x_0) - f*) + (α² L σ²/(2 K) + C L²/2)/r for t >= 1."""
    setting = seen.setting
    rate = 1.5 * setting.convexity * setting.fresh_share * setting.step_size
    floor = (setting.noise_floor + seen.limit * setting.smoothness**2 / 2) / rate
    return (1 - rate) ** np.arange(1, seen.found.num_steps + 1) * seen.found.values[:, :1] + floor


def is_convex(seen: Compensated) -> Hypothesis:
    """Check 2 c (f - f*) <= ‖∇f‖² for some c > 0."""
    convexity = seen.setting.convexity
    return Hypothesis("2 c (f - f*) <= ‖∇f‖², c > 0", convexity > 0, f"c = {convexity:g}")


CLAIMS = (
    Claim("rule", "equality", lambda seen: seen.step_sizes, rule),
    Claim(
        "never larger", "tight", lambda seen: seen.step_sizes, lambda seen: seen.setting.step_size, in_every_run=True
    ),
    Claim(
        "never far",
        "tight",
        lambda seen: seen.step_sizes * seen.found.distances_sq,
        lambda seen: seen.limit,
        in_every_run=True,
    ),
    Claim("norms kept", "upper", after, norms_kept),
    Claim("recursion", "upper", after, recursion, (runs.is_slow, is_convex)),
    Claim("paper", "upper", after, paper, (runs.is_slow, is_convex)),
    Claim("unrolled", "upper", after, unrolled, (runs.is_slow, is_convex)),
)


class NotSquared(Compensation):
    """A buggy compensation that uses ‖x - v‖ instead of its square."""

    def shares(self, distances_sq: Array) -> Array:
        """Return min(C/‖x - v‖, α)/α."""
        return super().shares(jnp.sqrt(distances_sq))


class Inverted(Compensation):
    """A bug: fresh gradients are treated as infinitely distant."""

    def shares(self, distances_sq: Array) -> Array:
        """Return the correct step-size factors, except for 0 where the distance is 0."""
        return jnp.where(distances_sq == 0, 0.0, super().shares(distances_sq))


@bug
def compensating(step: Taken, make: Callable[[float, float], Compensation | None]) -> Any:
    """Replace the compensation by another rule, or by none."""
    correct = step.bound["compensation"]
    return step.again(compensation=make(correct.limit, correct.step_size))


def bugs() -> Bugs:
    """Plant wrong or missing compensation, a shared sample, a wrong sign, an overstated c, and a missing C."""
    plants: tuple[tuple[str, str, Plant, tuple[int, ...]], ...] = (
        ("the distance is not squared", "asynchronous", partial(compensating, make=NotSquared), (0, 2)),
        ("no compensation", "asynchronous", partial(compensating, make=lambda *_: None), (0, 2)),
        ("fresh gradients at a step size of 0", "asynchronous", partial(compensating, make=Inverted), (0,)),
        ("steps of the wrong sign", "K-async", planted.uphill, (3, 4, 5, 6)),
        ("one sample for the K gradients of an update", "K-batch-async", planted.one_sample, (3,)),
    )
    for name, label, plant, forms in plants:
        yield Bug(name, _run(label, plant).recorded(), [CLAIMS[form] for form in forms])

    noiseless = _run("asynchronous, without noise")
    flat = _run("K-async")
    nonconvex = _run("K-batch-async, not convex")
    steep = flat.setting._replace(curvature=(1.0, 1.0))
    fast = flat.setting._replace(share=0.6)
    yield Bug("α halved", noiseless.recorded(), [CLAIMS[1].times(0.5)])
    yield Bug("C left out", noiseless._replace(limit=0.0).recorded(), CLAIMS[4:6])
    yield Bug("c overstated tenfold", flat._replace(setting=steep).recorded(), CLAIMS[4:6])
    yield Bug("α above the limit", flat._replace(setting=fast).recorded(), CLAIMS[4:], "skipped")
    yield Bug("not convex", nonconvex.recorded(), CLAIMS[4:], "skipped")
