"""TI:M1. The expected time until K of n workers have finished is the one that each clock declares.

Setting
    n workers start together and their times are independent. X_{K:n} is the K-th smallest time. `clocks.mean_of_kth`
    returns its mean, in closed form or by quadrature. Each clock can also draw random times, and declares its survival
    function P(X > t).

Statement (TI:M1)
    survival (upper):   `mean_of_kth` differs from ∫ P(fewer than K are done by t) dt, with the P(X > t) that the clock
                        declares, by at most 1e-8 of it, for every K;
    minima (upper):     the same of Σ_{m = n - K + 1}^{n} (-1)^{m - n + K - 1} C(m - 1, n - K) Σ_{|A| = m} E min_{i ∈ A}
                        X_i, if the mean of minima has a closed form: exponential times of any speeds, mixtures of
                        exponential ones, gamma times of shape 2;
    draws (equality):   it is the mean of the K-th smallest of n draws of the clock, if that has a finite variance;
    infinite (lower):   Pareto times of shape a: where `mean_of_kth` is inf, (n - K + 1) a <= 1, each doubling of the
                        horizon adds at least log 2 times the scale to ∫ P(X_{K:n} > t) dt, without end.

Why
    E X = ∫ P(X > t) dt for X >= 0, and X_{K:n} > t if fewer than K of n workers have finished by t. Workers finish
    independently of each other. The K-th smallest time is the m-th largest, m = n - K + 1. Inclusion-exclusion over the
    sets A of workers that are all late at t gives the coefficients above. The min over A of exponential times is
    exponential, and the rates add. (Σ_j p_j e^{-t/μ_j})^m and (1 + t)^m e^{-m t} are sums of at least m + 1 terms that
    are integrated one by one. X_{K:n} > t if m = n - K + 1 given workers are late: P(X_{K:n} > t) >= (t/s)^{-a m}, with
    s the scale. Its integral from T to 2 T >= 2 s is at least s log 2 if a m <= 1.

Source
    Textbook results; Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113
    (read), use them for exponential, shifted exponential and Pareto times.
"""

import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import scipy  # its parts are imported when they are first used
from jax import Array

from elastic_jax import clocks
from elastic_jax.clocks import Clock
from proofs_check import cases, trajectory
from proofs_check.claims import Bug, Bugs, Claim, Recording

ID = "TI:M1"
NAME = "order statistics"

SIZES = (1, 2, 6)
"""Values of n."""
NUM_DRAWS = 40_000
PRECISION = 1e-8
"""Relative error that is allowed; the library's quadrature aims at 1e-9."""
NUM_NODES = 24
SPEEDS = (1.0, 2.0, 3.0, 5.0, 8.0)

CLOCKS: Mapping[str, Clock] = {
    "exponential": clocks.exponential(2.0),
    "shifted exponential": clocks.shifted_exponential(1.0, 0.5),
    "Pareto": clocks.pareto(2.5, 0.7),
    "Pareto, heavy": clocks.pareto(0.7),
    "uniform": clocks.uniform(0.5, 2.0),
    "Weibull, 0.7": clocks.weibull(0.7, 3.0),
    "Weibull, 2": clocks.weibull(2.0, 3.0),
    "gamma": clocks.gamma(2.0, 0.5),
    "gamma, 0.6": clocks.gamma(0.6, 2.0),
    "hyper-exponential": clocks.hyperexponential((0.2, 4.0), (0.8, 0.2)),
    "constant": clocks.constant(1.5),
    "unlike, exponential": clocks.per_worker(clocks.exponential(2.0), SPEEDS),
    "unlike, uniform": clocks.per_worker(clocks.uniform(0.5, 2.0), SPEEDS),
}

PLACES = ("place of (n, K)",)

SHAPES = {"Pareto": 2.5, "Pareto, heavy": 0.7}
"""{clock: Pareto shape a}. X_{K:n} has a finite variance if a (n - K + 1) > 2, and a finite mean if it is above 1."""


class Times(NamedTuple):
    """A clock under test, with its label."""

    name: str
    """Label in `CLOCKS`."""
    clock: Clock
    """The clock of this name, or one with a bug."""

    @property
    def sizes(self) -> tuple[int, ...]:
        """The numbers of workers n to test."""
        return SIZES if self.clock.num_workers is None else (self.clock.num_workers,)

    def places(self, moment: int = 0) -> list[tuple[int, int]]:
        """Return all (n, K) for which X_{K:n} has a finite moment of this order."""
        shape = SHAPES.get(self.name, math.inf)
        return [(n, k) for n in self.sizes for k in range(1, n + 1) if shape * (n - k + 1) > moment]


def means(times: Times, moment: int) -> np.ndarray:
    """Return `mean_of_kth` for every (n, K) at which X_{K:n} has a finite moment of order `moment`."""
    return np.array([_cached_mean_of_kth(times.clock, k, n) for n, k in times.places(moment)])


_cached_mean_of_kth = functools.cache(clocks.mean_of_kth)


def by_survival(times: Times, num_workers: int, k: int) -> float:
    """Return ∫ P(fewer than K are done by t) dt."""
    _, late, weights = _survival_quadrature(times.clock, num_workers)
    return math.fsum((fewer(late, k) * weights).ravel())


@functools.cache
def _survival_quadrature(clock: Clock, num_workers: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the start of each piece, each worker's P(X > t) at Gauss nodes [pieces, nodes, n], and the node weights.

    Pieces end at powers of 2 from 2^-60 to 2^150 and wherever P(X > t) of one of `CLOCKS` has a kink or a jump.
    """
    assert clock.survival is not None
    edges = {0.0, 0.5, 0.7, 1.0, 1.5, 2.0, *(0.5 / speed for speed in SPEEDS), *(2.0 / speed for speed in SPEEDS)}
    ends = np.array(sorted(edges | {2.0**power for power in range(-60, 151)}))
    nodes, weights = np.polynomial.legendre.leggauss(NUM_NODES)
    widths = np.diff(ends)[:, None]
    times = ends[:-1, None] + widths * (1 + nodes) / 2
    late = np.array([clock.survival(float(t), num_workers) for t in times.ravel()])
    return ends[:-1], late.reshape(*times.shape, num_workers), widths * weights / 2


def fewer(late: np.ndarray, k: int) -> np.ndarray:
    """Return P(fewer than K workers are done) if each is late with probability `late`: [..., n] -> [...]."""
    done = np.zeros((late.shape[-1] + 1, *late.shape[:-1]))
    done[0] = 1.0
    for prob_late in np.moveaxis(late, -1, 0):
        done[1:] = done[1:] * prob_late + done[:-1] * (1 - prob_late)
        done[0] *= prob_late
    return done[:k].sum(axis=0)


def by_minima(times: Times, num_workers: int, k: int) -> float:
    """Return E X_{K:n} by inclusion-exclusion: a signed sum of mean minima over sets of at least n - K + 1 workers."""
    minima = MINIMA[times.name]
    least = num_workers - k + 1
    return math.fsum(
        (-1) ** (m - least) * math.comb(m - 1, least - 1) * minima(workers)
        for m in range(least, num_workers + 1)
        for workers in itertools.combinations(range(num_workers), m)
    )


def _min_hyperexponential(workers: tuple[int, ...]) -> float:
    m = len(workers)
    return math.fsum(math.comb(m, j) * 0.8**j * 0.2 ** (m - j) / (j / 0.2 + (m - j) / 4.0) for j in range(m + 1))


def _min_gamma(workers: tuple[int, ...]) -> float:
    m = len(workers)  # P(X > t) = (1 + 2 t) e^{-2 t}
    return 0.5 * math.fsum(math.comb(m, j) * math.factorial(j) / m ** (j + 1) for j in range(m + 1))


MINIMA: Mapping[str, Callable[[tuple[int, ...]], float]] = {
    "exponential": lambda workers: 2.0 / len(workers),
    "hyper-exponential": _min_hyperexponential,
    "gamma": _min_gamma,
    "unlike, exponential": lambda workers: 2.0 / math.fsum(SPEEDS[worker] for worker in workers),
}
"""{clock: function that returns the expected minimum time of a given set of workers}."""


def draws(times: Times) -> np.ndarray:
    """Return N samples of the K-th smallest of n times, for every (n, K) with a finite variance: [N, places]."""

    def sorted_draws(key: Array, workers: Array) -> Array:
        return jnp.sort(times.clock.draw(key, workers, jnp.zeros_like(workers)))

    drawn = {
        n: trajectory.for_each_key(sorted_draws, NUM_DRAWS, np.arange(n, dtype=np.int32), seed=n) for n in times.sizes
    }
    return np.stack([drawn[n][:, k - 1] for n, k in times.places(2)], axis=1, dtype=float)


def largest(times: Times) -> np.ndarray:
    """Return the scale of the draws' rounding errors: 1e4 times their mean."""
    return 1e4 * means(times, 2)


def is_endless(times: Times) -> bool:
    """Return whether E X_{K:n} is infinite for some (n, K)."""
    return len(times.places(1)) < len(times.places())


def doublings(times: Times) -> np.ndarray:
    """Return how much each doubling of the horizon, from 2 to 2^30 seconds, adds to ∫ P(X_{K:n} > t) dt.

    The shape is [1, places, 29], with one place for each (n, K) whose mean is infinite.
    Entries are 0 where the library reports a finite mean.
    """
    added = []
    for n, k in sorted({*times.places()} - {*times.places(1)}):
        starts, late, weights = _survival_quadrature(times.clock, n)
        integrals = (fewer(late, k) * weights).sum(axis=1)[(starts >= 2) & (starts < 2**30)]
        added.append(integrals * math.isinf(_cached_mean_of_kth(times.clock, k, n)))
    return np.array([added])


def is_off_by(integral: Callable[[Times, int, int], float], name: str, **given: Any) -> Claim:
    """Return the claim that `mean_of_kth` matches `integral(times, n, K)` with a relative error of at most 1e-8."""

    def error(times: Times) -> np.ndarray:
        return np.abs(means(times, 1) / [integral(times, n, k) for n, k in times.places(1)] - 1)[None]

    return Claim(name, "upper", error, lambda _: PRECISION, scale=lambda _: 1e-3, axes=PLACES, **given)


CLAIMS = (
    is_off_by(by_survival, "survival"),
    is_off_by(by_minima, "minima", applies_to=lambda times: times.name in MINIMA),
    Claim("infinite", "lower", doublings, lambda _: math.log(2), applies_to=is_endless, axes=(*PLACES, "doubling")),
    Claim("draws", "equality", draws, lambda times: means(times, 2), of_means=True, scale=largest, axes=PLACES),
)


def both(name: str, clock: Clock) -> tuple[Recording, Recording]:
    """Return two cases for a clock: one for the exact claims, and one for the claim about its random draws."""
    times = Times(name, clock)
    setting = f"{name}, n = {', '.join(map(str, times.sizes))}"
    exact = Recording(setting, times, is_exact=True, claims=["survival", "minima", "infinite"])
    return exact, Recording(setting, times, NUM_DRAWS, claims=["draws"])


def tried() -> Iterator[Recording]:
    """Yield every distribution, for every K and several n."""
    for name in cases.subset(CLOCKS, number=3):
        yield from both(name, CLOCKS[name])


def bugs() -> Bugs:
    """Plant K counted from the slow end, logarithms for harmonic numbers, a rate for a mean, and wrong tails."""
    exponential, pareto, weibull = (CLOCKS[name] for name in ("exponential", "Pareto", "Weibull, 2"))

    def logarithm(k: int, n: int) -> float:
        return 2 * math.log(n / (n - k)) if k < n else _cached_mean_of_kth(exponential, k, n)

    for name, mean, description in (
        ("exponential", lambda k, n: _cached_mean_of_kth(exponential, n - k + 1, n), "K counts from the slow end"),
        ("Pareto", lambda k, n: _cached_mean_of_kth(pareto, n - k + 1, n), "K counts from the slow end"),
        ("exponential", logarithm, "log(n/(n - K)) for H_n - H_{n-K}"),
        (
            "Weibull, 2",
            lambda k, n: _cached_mean_of_kth(weibull, k, n) / scipy.special.gamma(1.5),
            "the scale is taken for the mean",
        ),
    ):
        exact, drawn = both(name, CLOCKS[name]._replace(known_mean_of_kth=mean))
        yield Bug(f"{description}, {name}", exact, ["survival"])
        yield Bug(f"{description}, {name}", drawn)

    tail = "the tail of exponential times of the same mean"
    for name, wrong, description in (
        ("gamma", {"draw": clocks.gamma(2.0, 2.0).draw}, "draws take a rate"),
        ("unlike, exponential", {"draw": exponential.draw}, "draws of workers that are alike"),
        ("hyper-exponential", {"survival": clocks.exponential(0.96).survival}, tail),
    ):
        exact, drawn = both(name, CLOCKS[name]._replace(**wrong))
        yield Bug(f"{description}, {name}", drawn)
    yield Bug(f"{tail}, hyper-exponential", exact, ["minima"])
    yield Bug("a shape with a mean, Pareto, heavy", both("Pareto, heavy", pareto)[0], ["infinite"])
