"""SG:X2. The lower the loss F, the more gradients to wait for: K grows like 1/√F if an update takes time linear in K.

Setting
    Consider a window of t seconds that starts at the loss F. An update with K gradients takes T(K) seconds. By SG:T2
    with T = t/T(K) updates, γ' = 1 and f* = 0, u(K) = 2 F T(K)/(α t) + α L σ²/K bounds the mean squared gradient norm
    in the window. K is real, in [1, n]. The constants are such that K₀ is optimal at F₀. d is the derivative of T.
    H_n = 1 + 1/2 + ... + 1/n, and the gamma and digamma functions extend E X_{K:n} and H to real K.

Statement (SG:X2)
    linear (upper):         K = K₀ √(F₀/F)                                          if T(K) = s K + s₀,
    logarithm (upper):      K = (-c + √(c² + 4 c n))/2, c = K₀²/(n - K₀) · F₀/F     if T(K) = log(n/(n - K)) + s₀,
    power (upper):          K² (n - K)^-(1 + 1/a) = that at K₀, times F₀/F          if T(K) = (n/(n - K))^(1/a),
    harmonic (upper):       K² d(K) = K₀² d(K₀) F₀/F                                if T(K) = H_n - H_{n-K},
    Pareto (upper):         the same                                                if T(K) = E X_{K:n},
    In each of these cases, u(K) <= u at every other number in [1, n];
    real K (equality):      T of "harmonic", "Pareto" and of uniform times is E X_{K:n} of the clock, K = 1, ..., n - 1,
    library (equality):     `schedules.growth` has the K of "linear", "logarithm" and "power", rounded, for whole K₀,
    whole K (equality):     the best whole K < n is one of the two neighbours of the best real one,
    too few (upper):        the K of "logarithm" is at most that of "harmonic",
    not by much (upper):    and that is at most the K of "logarithm" with n + 1 for n in the root and c unchanged.

Why
    du/dK = 0 means K² d(K) = const/F. u is the sum of the convex function T and of 1/K: it has one minimum, and K² d(K)
    is increasing. T is linear for K-batch-sync with exponential times, for K-batch-async with any times, and for K-sync
    with uniform times. The constant s₀, which does not depend on K, has no effect. H_n - H_{n-K} is E X_{K:n} for
    exponential times; log(n/(n - K)) and the power are the limits for many workers of exponential and Pareto times.
    With y = n - K, d is ψ'(y + 1) in "harmonic" and 1/y in "logarithm". Their quotient is y ψ'(y + 1) = ∫ exp(-s)
    h(s/y) ds with h(t) = t/(exp(t) - 1). This quotient lies between y/(y + 1) and 1, and decreases in K because h
    decreases. Both rules start at K₀. So the root of "harmonic" satisfies K²/y >= c and K²/(y + 1) <= c.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients II, arXiv 2003.10579 (second hand), AdaSync, for the
    principle; the rules are derived above.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import scipy  # its parts are imported when they are first used
from jax import Array

from elastic_jax import clocks, schedules
from proofs_check.claims import Bug, Bugs, Claim, Recording

ID = "SG:X2"
NAME = "choice of K"

Times = Callable[[Any, int], Any]
"""`times(K, n)` returns T(K), the duration of an update in seconds."""
Growth = Callable[[float, float, int], float]
"""`growth(K₀, F₀/F, n)` returns K."""

NUMBERS = (8, 40)
SETTINGS = tuple(itertools.product((1.0, 2.0, 3.5), (1.0, 1.5, 4.0, 30.0), NUMBERS))
"""The tested triples (K₀, F₀/F, n)."""
SHAPE = 2.0
"""The shape parameter a of the Pareto distribution of compute times."""


TIMES: Mapping[str, Times] = {
    "linear": lambda k, n: 0.3 + 0.7 * k / n,
    "logarithm": lambda k, n: 0.5 - np.log1p(-k / n),
    "power": lambda k, n: (1 - k / n) ** (-1 / SHAPE),
    "harmonic": lambda k, n: scipy.special.digamma(n + 1) - scipy.special.digamma(n - k + 1),
    "Pareto": lambda k, n: np.exp(
        scipy.special.gammaln(n + 1)
        - scipy.special.gammaln(n + 1 - 1 / SHAPE)
        + scipy.special.gammaln(n - k + 1 - 1 / SHAPE)
        - scipy.special.gammaln(n - k + 1)
    ),
    "uniform": lambda k, n: k / (n + 1),
}


def _linear_growth(start: float, fallen: float, num_workers: int) -> float:
    return min(start * float(np.sqrt(fallen)), float(num_workers))


def _logarithm_growth(start: float, fallen: float, num_workers: int, *, more: int = 0) -> float:
    """Return K for logarithmic T(K). The square root uses n + `more` workers, while c uses n."""
    c = start**2 / (num_workers - start) * fallen
    return float((-c + np.sqrt(c**2 + 4 * c * (num_workers + more))) / 2)


def _solve_for_k(start: float, fallen: float, num_workers: int, *, slope: Callable[[float, int], float]) -> float:
    """Solve K² d(K) = K₀² d(K₀) F₀/F numerically; return n if the solution is larger."""

    def excess(k: float) -> float:
        return float(k**2 * slope(k, num_workers) - start**2 * slope(start, num_workers) * fallen)

    upper = num_workers * (1 - 1e-12)
    return float(
        num_workers if excess(upper) <= 0 else scipy.optimize.brentq(excess, start * (1 - 1e-9), upper, xtol=1e-12)
    )


def _pareto_slope(k: float, num_workers: int) -> float:
    remaining = num_workers - k + 1
    rate = scipy.special.digamma(remaining) - scipy.special.digamma(remaining - 1 / SHAPE)
    return float(TIMES["Pareto"](k, num_workers) * rate)


_power_growth = partial(_solve_for_k, slope=lambda k, n: (n - k) ** -(1 + 1 / SHAPE))
_harmonic_growth = partial(_solve_for_k, slope=lambda k, n: scipy.special.polygamma(1, n - k + 1))
_pareto_growth = partial(_solve_for_k, slope=_pareto_slope)


class Rule(NamedTuple):
    """A rule for increasing K as the loss falls, and the update time T(K) for which the rule is optimal."""

    name: str
    """Name of the form."""
    times: Times
    grown: Any = None
    """A `Growth`, or None."""
    clock: Any = None
    """The clock whose E X_{K:n} equals T(K), or None."""
    library: Any = None
    """The (clock, server rule) for which `schedules.growth` uses this rule, or None."""


RULES = (
    Rule("linear", TIMES["linear"], _linear_growth, library=(clocks.gamma(3.0), "k_batch_async")),
    Rule("logarithm", TIMES["logarithm"], _logarithm_growth, library=(clocks.exponential(2.0), "k_sync")),
    Rule("power", TIMES["power"], _power_growth, library=(clocks.pareto(SHAPE), "k_async")),
    Rule("harmonic", TIMES["harmonic"], _harmonic_growth, clocks.exponential()),
    Rule("Pareto", TIMES["Pareto"], _pareto_growth, clocks.pareto(SHAPE)),
    Rule("uniform", TIMES["uniform"], clock=clocks.uniform()),
)


def tried() -> Iterator[Recording]:
    """Yield all rules; each is tested for two numbers of workers, three K₀ and four losses."""
    for rule in RULES:
        yield Recording(rule.name, rule, is_exact=True)
    yield _harmonic_between(_logarithm_growth, partial(_logarithm_growth, more=1))


def bound(times: Times, k: Any, start: float, fallen: float, num_workers: int) -> np.ndarray:
    """Return u(K) up to a factor, with constants such that K₀ is optimal for F₀/F = 1: F T(K)/(K₀² d(K₀)) + 1/K.

    Args:
        times: T.
        k: K, any shape.
        start: K₀.
        fallen: F₀/F.
        num_workers: n.
    """
    slope = (times(start + 1e-5, num_workers) - times(start - 1e-5, num_workers)) / 2e-5
    return np.asarray(times(k, num_workers) / (fallen * start**2 * slope) + 1 / k)


def _map_over_settings(measure: Callable[..., Any]) -> np.ndarray:
    """Return `measure(K₀, F₀/F, n)` for all settings, float64[1, N, ...]."""
    return np.array([[measure(*setting) for setting in SETTINGS]], np.float64)


def at_best(rule: Rule) -> np.ndarray:
    """Return u(K) at the K that the rule chooses."""
    return _map_over_settings(
        lambda start, fallen, n: [
            bound(rule.times, min(rule.grown(start, fallen, n), n * (1 - 1e-9)), start, fallen, n)
        ]
    )


def at_others(rule: Rule) -> np.ndarray:
    """Return u at each K of a grid."""
    return _map_over_settings(
        lambda start, fallen, n: bound(rule.times, np.linspace(1.0, n * (1 - 1e-9), 20_001), start, fallen, n)
    )


def at_neighbours(rule: Rule) -> np.ndarray:
    """Return the smaller u(K) of the two integers next to the rule's real-valued K."""

    def measure(start: float, fallen: float, n: int) -> np.ndarray:
        below = np.floor(rule.grown(start, fallen, n))
        return bound(rule.times, np.clip([below, below + 1], 1, n - 1), start, fallen, n).min()

    return _map_over_settings(measure)


def at_whole(rule: Rule) -> np.ndarray:
    """Return the minimum of u(K) over all integers K < n."""
    return _map_over_settings(lambda start, fallen, n: bound(rule.times, np.arange(1.0, n), start, fallen, n).min())


def at_whole_by_formula(rule: Rule) -> np.ndarray:
    """Return T(K) for K = 1, ..., n - 1."""
    return np.array([[rule.times(float(k), n) for n in NUMBERS for k in range(1, n)]])


def mean_of_kth(rule: Rule) -> np.ndarray:
    """Return the clock's E X_{K:n} for K = 1, ..., n - 1."""
    return np.array([[clocks.mean_of_kth(rule.clock, k, n) for n in NUMBERS for k in range(1, n)]])


def of_library(rule: Rule) -> np.ndarray:
    """Return the K that `schedules.growth` chooses, with K₀ truncated to an integer."""
    clock, server_rule = rule.library

    def measure(start: float, fallen: float, n: int) -> Array:
        growth = schedules.growth(clock, n, int(start), rule=server_rule)
        return growth.awaited(jnp.float32(fallen), jnp.float32(1.0), jnp.int32(int(start)))

    return _map_over_settings(measure)


def rounded(rule: Rule, *, up_from: float = 0.5) -> np.ndarray:
    """Return the rule's K, with K₀ truncated to an integer. K is rounded up if its fractional part is >= `up_from`."""
    return _map_over_settings(
        lambda start, fallen, n: np.clip(np.floor(rule.grown(int(start), fallen, n) + 1 - up_from), int(start), n)
    )


def _growth_as_side(growth: Growth) -> Callable[[Any], np.ndarray]:
    return lambda _: _map_over_settings(growth)


def _harmonic_between(low: Growth, high: Growth) -> Recording:
    """Return a case that claims that the K for harmonic times lies between the K of `low` and the K of `high`."""
    too_few = Claim("too few", "upper", _growth_as_side(low), _growth_as_side(_harmonic_growth))
    not_by_much = Claim("not by much", "upper", _growth_as_side(_harmonic_growth), _growth_as_side(high))
    return Recording("harmonic", None, is_exact=True, claims=(too_few, not_by_much))


CLAIMS = (
    Claim(lambda rule: rule.name, "upper", at_best, at_others, applies_to=lambda rule: rule.grown),
    Claim("real K", "equality", at_whole_by_formula, mean_of_kth, applies_to=lambda rule: rule.clock),
    Claim("library", "equality", of_library, rounded, applies_to=lambda rule: rule.library),
    Claim("whole K", "equality", at_neighbours, at_whole, applies_to=lambda rule: rule.grown),
)


def bugs() -> Bugs:
    """Plant a missing square root, swapped F and F₀, a wrong T(K), n + 1 for n, the exponent 1/a, and a wrong K."""
    slower = partial(_solve_for_k, slope=lambda k, n: (n - k) ** (-1 / SHAPE))
    for name, times, growth in (
        ("no root is taken", "linear", lambda k, fallen, n: min(k * fallen, float(n))),
        ("F/F₀ for F₀/F", "linear", lambda k, fallen, _: max(k / np.sqrt(fallen), 1.0)),
        ("the linear rule where times grow as logarithms", "logarithm", _linear_growth),
        ("n + 1 for n in the root", "logarithm", partial(_logarithm_growth, more=1)),
        ("the rule for logarithms where times are harmonic", "harmonic", _logarithm_growth),
        ("the exponent 1/a for 1 + 1/a", "power", slower),
        ("the rule for powers where times are Pareto's", "Pareto", _power_growth),
    ):
        yield Bug(name, Recording(name, Rule("minimal", TIMES[times], growth), is_exact=True), CLAIMS[:1])

    for name, formula, clock in (
        ("logarithms for harmonic numbers", TIMES["logarithm"], clocks.exponential()),
        ("powers for the function Γ", TIMES["power"], clocks.pareto(SHAPE)),
        ("K/n for K/(n + 1)", lambda k, n: k / n, clocks.uniform()),
    ):
        yield Bug(name, Recording(name, Rule("", formula, clock=clock)), CLAIMS[1:2])

    rounded_down = replace(CLAIMS[2], right=partial(rounded, up_from=1.0))
    for rule in RULES[:3]:
        yield Bug("K rounded down", Recording(rule.name, rule), [rounded_down])

    too_large = Rule("", TIMES["harmonic"], lambda k, fallen, n: min(_harmonic_growth(k, fallen, n) + 1.5, float(n)))
    yield Bug("K off by 1.5", Recording("one more", too_large), CLAIMS[3:4])
    yield Bug("the two exchanged", _harmonic_between(partial(_logarithm_growth, more=1), _logarithm_growth))
