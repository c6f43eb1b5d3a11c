"""Clocks: how many simulated seconds a worker takes to compute one gradient.

A clock is a distribution of compute times. It determines the duration of a step, and
the order in which the gradients of an asynchronous method arrive.

X is the time of one gradient. The times of different workers and gradients are
independent. X_{K:P} is the K-th smallest of P such times.

A distribution is *new longer than used* if a gradient that has just started tends to
need longer than one that is already under way. *New shorter than used* is the reverse.
`Clock.is_new_longer` has the definition.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, arrays, descriptions, limits
from elastic_jax._io import csv_tables

# The type of clocks.


class Clock(NamedTuple):
    """A model of compute times, made by a call like `clocks.exponential()`."""

    draw: Callable[[Array, Array, Array], Array]
    """`draw(key, workers int32[k], numbers int32[k]) -> float32[k]`: compute times.

    It returns the simulated seconds, >= 0, of each worker's gradient with the given
    number. Each worker numbers its own gradients from 0.
    """
    means: Callable[[int], np.ndarray]
    """`means(num_workers) -> float64[n]`: each worker's E X in seconds; may be inf."""
    survival: Callable[[float, int], np.ndarray] | None
    """`survival(seconds, num_workers) -> float64[n]`: each worker's P(X > seconds).

    The field is None if times are recorded.
    """
    known_mean_of_kth: Callable[[int, int], float] | None
    """`known_mean_of_kth(K, P) -> E X_{K:P}` in seconds; None without a closed form."""
    order: str | None
    """The order in which workers finish their gradients.

    - "uniform": the next gradient comes from a uniformly random worker, whatever
      happened before.
    - "in turn": workers finish one after the other, always in the same order.
    - None: neither of these.
    """
    is_new_longer: bool | None
    """True if times are new longer than used; None if unknown.

    This means that P(X > u + t | X > t) <= P(X > u) for all u, t.
    """
    is_new_shorter: bool | None
    """True if times are new shorter than used.

    This is the inequality of `is_new_longer`, reversed. Only exponential times have
    both properties.
    """
    num_workers: int | None = None
    """The required number of workers; None if any number works."""
    known_slope: Callable[[float, int], float] | None = None
    """`known_slope(K, P)`: the slope d E X_{K:P}/dK, up to a factor; None if unknown.

    It takes a real K < P, and uses the asymptotic form for large P.
    """
    unit: float | None = None
    """A time in seconds, such as 0.1, of which all times are multiples, or None."""
    num_recorded: int = 0
    """Largest number of recorded times of a worker, after which the times repeat.

    It is 0 if times are not recorded.
    """

    def snap_to_unit(self, times: Array, message_seconds: float | Array = 0.0) -> Array:
        """Round `times` to multiples of `unit`, if the clock has a unit.

        This removes the rounding errors of earlier sums and differences. Such errors
        would otherwise decide the order of workers that finish at the same time.

        Args:
            times: the times in seconds, float32[...].
            message_seconds: the part of `times` that does not come from the clock. If
                it is not 0, nothing is rounded.
        """
        if self.unit is None or not isinstance(message_seconds, int | float) or message_seconds != 0:
            return times
        return jnp.round(times / self.unit) * self.unit

    def staleness_second_moment(
        self, num_workers: int, *, num_awaited: int = 1, rule: str = "k_batch_async"
    ) -> float | None:
        """Return E[s²] of the staleness s at a server that waits for K gradients.

        The result is in steps², or None if it is unknown.

        Args:
            num_workers: the number of workers P >= 1.
            num_awaited: the number of awaited gradients K, in [1, P].
            rule: the rule for which workers restart when: "k_sync", "k_batch_sync",
                "k_async" or "k_batch_async". See `schedules`.
        """
        return _second_moment(self.order, num_workers, num_awaited, rule)

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether bounds from E[s²] hold for a schedule, not only on average.

        The bounds in question are computed from E[s²] for K = 1.

        Args:
            num_workers: the number of workers P.
            staleness: the largest staleness in the schedule, in steps.
        """
        second_moment = self.staleness_second_moment(num_workers)
        return second_moment is not None and second_moment >= staleness**2


# Staleness of gradients at a server that waits for K of P workers.

FRESH = ("k_sync", "k_batch_sync", "k_batch_fresh")
RULES = (*FRESH, "k_async", "k_batch_async")


def _second_moment(order: str | None, num_workers: int, num_awaited: int, rule: str) -> float | None:
    """Return E[s²], in steps², for the stalest of the K gradients of an update.

    The value is the long-run limit, which is also the maximum.

        k_sync, k_batch_sync, k_batch_fresh     0
        k_async                 "uniform": each is fresh with p = K/P, P(s) = p (1 - p)^s: E[s²] = (1 - p)(2 - p)/p²;
                                "in turn": s = P/K - 1, if K divides P
        k_batch_async           "uniform": the worker of the k-th gradient last arrived A arrivals before, with
                                P(A > a) = r^a, r = 1 - 1/P, and s = ⌈(A - k)/K⌉ or 0: E[s²] = r^k (1 + r^K)/(1 - r^K)²,
                                largest for k = 1;
                                "in turn": A = P, s <= ⌈(P - 1)/K⌉

    For K = 1, the server applies each gradient as it arrives. The values are then
    (P - 1)(2 P - 1) for "uniform" and (P - 1)² for "in turn".

    Args:
        order: "uniform", "in turn" or None; see `Clock`.
        num_workers: the number of workers P >= 1.
        num_awaited: the number of awaited gradients K >= 1. It is at most P if a worker
            cannot arrive twice in an update.
        rule: the server's rule; see `schedules`.

    Returns:
        None if no closed form is known.
    """
    p = arguments.worker_count(num_workers)
    arguments.one_of("rule", rule, RULES)
    k = arguments.integer("num_awaited", num_awaited, low=1, high=None if "batch" in rule else p)
    if rule in FRESH or p == 1 or (rule == "k_async" and k == p):
        return 0.0

    if order == "uniform":
        if rule == "k_async":
            return (p - k) * (2 * p - k) / k**2
        prob_no_arrival = (1 - 1 / p) ** k
        return (1 - 1 / p) * (1 + prob_no_arrival) / (1 - prob_no_arrival) ** 2
    if order == "in turn" and rule == "k_batch_async":
        return float(-(-(p - 1) // k)) ** 2
    return float(p // k - 1) ** 2 if order == "in turn" and p % k == 0 else None


# Checks of clocks.


def check(clock: Clock | None, *, num_workers: int) -> Clock:
    """Check that `clock` fits the number of workers, and return it.

    For None, return exponential times with a mean of 1 second.

    Raises:
        TypeError, ValueError: if `clock` is not a clock, or is for another number of
            workers.
    """
    checked = exponential() if clock is None else arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    return arguments.check_num_workers("clock", checked, num_workers)


def finite_means(clock: Clock, *, num_workers: int) -> np.ndarray:
    """Return each worker's mean time E X in seconds: float64[n].

    Raises:
        TypeError, ValueError: if `clock` is not a clock, is for another number of
            workers, or has an infinite mean.
    """
    means = check(clock, num_workers=num_workers).means(num_workers)
    is_finite = np.isfinite(means)
    if not is_finite.all():
        worker = is_finite.argmin()
        raise ValueError(
            f"clock has an infinite mean, E X of worker {worker}; it must be finite here, e.g. clocks.pareto(shape) "
            "with shape > 1"
        )
    return means


# Clocks with a known distribution that is the same for all workers.
#
# Sources: the distributions are those of Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
# arXiv 1803.01113 (read), and others that are new longer or new shorter than used; means of order statistics are
# textbook results, derived independently.


@descriptions.part(name="clocks.exponential")
def exponential(mean: float = 1.0) -> Clock:
    """Memoryless times: P(X > t) = exp(-t/mean).

    The next gradient comes from a uniformly random worker. E X_{K:P} = mean
    (H_P - H_{P-K}), where H_n = Σ_{k <= n} 1/k.

    Args:
        mean: the mean time in seconds, > 0, which is 1/rate.
    """
    return _exponential_clock(0.0, mean)


@descriptions.part(name="clocks.shifted_exponential")
def shifted_exponential(shift: float = 1.0, mean: float = 1.0) -> Clock:
    """A fixed time of `shift` seconds, followed by an exponential time.

    P(X > t) = exp(-(t - shift)/mean) for t >= shift. The distribution is new longer
    than used.

    E X = shift + mean, and E X_{K:P} = shift + mean (H_P - H_{P-K}).

    Args:
        shift: the fixed part in seconds, >= 0.
        mean: the mean of the exponential part in seconds, > 0.
    """
    return _exponential_clock(arguments.non_negative_real("shift", shift), mean)


def _exponential_clock(shift: float, mean: float) -> Clock:
    mean = arguments.positive_real("mean", mean)
    return _iid_clock(
        partial(_exponential, shift=shift, mean=mean),
        shift + mean,
        _Distribution("expon", loc=shift, scale=mean),
        partial(_kth_exponential, shift=shift, mean=mean),
        is_new_longer=True,
        is_new_shorter=shift == 0,
        order="uniform" if shift == 0 else None,
        known_slope=_slope_exponential,
    )


@descriptions.part(name="clocks.constant")
def constant(seconds: float = 1.0) -> Clock:
    """Every gradient takes the same time, so workers take turns.

    The distribution is new longer than used.

    Args:
        seconds: the time of a gradient, > 0.
    """
    seconds = arguments.positive_real("seconds", seconds)
    return Clock(
        draw=partial(_constant, seconds=seconds),
        means=partial(_alike_means, mean=seconds),
        survival=partial(_survival_of_constant, end=seconds),
        known_mean_of_kth=partial(_kth_constant, seconds=seconds),
        order="in turn",
        is_new_longer=True,
        is_new_shorter=False,
    )


@descriptions.part(name="clocks.pareto")
def pareto(shape: float, scale: float = 1.0) -> Clock:
    """Heavy-tailed times: P(X > t) = (scale/t)^shape for t >= scale.

    The distribution is neither new longer nor new shorter than used.

    E X = scale shape/(shape - 1). This mean is infinite for shape <= 1.

    E X_{K:P} = scale Γ(P + 1) Γ(P - K + 1 - 1/shape) / (Γ(P - K + 1)
    Γ(P + 1 - 1/shape)). This mean is infinite for shape <= 1/(P - K + 1).

    Args:
        shape: the tail exponent a > 0.
        scale: the shortest time in seconds, > 0.
    """
    shape = arguments.positive_real("shape", shape)
    scale = arguments.positive_real("scale", scale)
    return _iid_clock(
        partial(_pareto, shape=shape, scale=scale),
        scale * (shape / (shape - 1)) if shape > 1 else math.inf,
        _Distribution("pareto", shape, scale=scale),
        partial(_kth_pareto, shape=shape, scale=scale),
        is_new_longer=False,
        is_new_shorter=False,
        known_slope=partial(_slope_pareto, shape=shape),
    )


@descriptions.part(name="clocks.uniform")
def uniform(low: float = 0.0, high: float = 1.0) -> Clock:
    """Times that are uniform on [low, high].

    The distribution is new longer than used, and E X_{K:P} = low + (high - low)
    K/(P + 1).

    Args:
        low: the shortest time in seconds, >= 0.
        high: the longest time in seconds, > low.
    """
    low = arguments.non_negative_real("low", low)
    high = arguments.real("high", high, above=low)
    return _iid_clock(
        partial(_uniform, low=low, high=high),
        low + (high - low) / 2,
        _Distribution("uniform", loc=low, scale=high - low),
        partial(_kth_uniform, low=low, high=high),
        is_new_longer=True,
        is_new_shorter=False,
    )


@descriptions.part(name="clocks.weibull")
def weibull(shape: float, scale: float = 1.0) -> Clock:
    """Weibull times: P(X > t) = exp(-(t/scale)^shape).

    The distribution is new longer than used for shape >= 1, and new shorter than used
    for shape <= 1.

    E X = scale Γ(1 + 1/shape). The mean of X_{K:P} is an alternating sum of K such
    means.

    Args:
        shape: the shape parameter c > 0.
        scale: the scale in seconds, > 0.
    """
    from scipy import special  # slow to import and rarely needed

    shape = arguments.positive_real("shape", shape)
    scale = arguments.positive_real("scale", scale)
    return _iid_clock(
        partial(_weibull, shape=shape, scale=scale),
        scale * float(special.gamma(1 + 1 / shape)),
        _Distribution("weibull_min", shape, scale=scale),
        partial(_kth_weibull, shape=shape, scale=scale),
        is_new_longer=shape >= 1,
        is_new_shorter=shape <= 1,
        order="uniform" if shape == 1 else None,
    )


@descriptions.part(name="clocks.gamma")
def gamma(shape: float, scale: float = 1.0) -> Clock:
    """Gamma times, with a density proportional to t^{shape - 1} exp(-t/scale).

    The distribution is new longer than used for shape >= 1, and new shorter than used
    for shape <= 1.

    E X = shape scale. For an integer `shape`, X is the sum of that many exponential
    times with mean `scale`.

    Args:
        shape: the shape parameter k > 0.
        scale: the scale in seconds, > 0, which is 1/rate.
    """
    shape = arguments.positive_real("shape", shape)
    scale = arguments.positive_real("scale", scale)
    return _iid_clock(
        partial(_gamma, shape=shape, scale=scale),
        shape * scale,
        _Distribution("gamma", shape, scale=scale),
        None,
        is_new_longer=shape >= 1,
        is_new_shorter=shape <= 1,
        order="uniform" if shape == 1 else None,
    )


@descriptions.part(name="clocks.half_normal")
def half_normal(scale: float = 1.0) -> Clock:
    """The absolute value of a normal variable: X = scale |Z|, Z ~ N(0, 1).

    The distribution is new longer than used. P(X > t) = erfc(t/(scale √2)), and E
    X = scale √(2/π).

    Args:
        scale: the square root of E X², in seconds, > 0.
    """
    scale = arguments.positive_real("scale", scale)
    return _iid_clock(
        partial(_half_normal, scale=scale),
        scale * math.sqrt(2 / math.pi),
        _Distribution("halfnorm", scale=scale),
        None,
        is_new_longer=True,
        is_new_shorter=False,
    )


@descriptions.part(name="clocks.hyperexponential")
def hyperexponential(means: tuple[float, ...], probabilities: tuple[float, ...]) -> Clock:
    """Exponential times whose mean is drawn at random for each gradient.

    This models gradients that are mostly fast and sometimes slow. The distribution is
    new shorter than used.

    P(X > t) = Σ_j p_j exp(-t/mean_j), and E X = Σ_j p_j mean_j.

    Args:
        means: the possible means in seconds, each > 0.
        probabilities: the probability p_j > 0 of each mean. They are normalised to sum
            to 1.
    """
    seconds = np.array(arguments.positive("means", means))
    positive = arguments.positive("probabilities", probabilities)
    weights = np.array(arguments.weights("probabilities", positive, number=len(seconds)))
    return Clock(
        draw=partial(_hyperexponential, means=seconds, weights=weights),
        means=partial(_alike_means, mean=float(weights @ seconds)),
        survival=partial(_survival_of_mixture, means=seconds, weights=weights),
        known_mean_of_kth=None,
        order="uniform" if len(set(seconds)) == 1 else None,
        is_new_longer=len(set(seconds)) == 1,
        is_new_shorter=True,
    )


class _Distribution:
    """P(X > t) of a named distribution with given parameters.

    The values equal the values of `scipy.stats`, but take a tenth of the time. The
    quadrature for the mean of the K-th of P workers needs more than ten thousand of
    them.
    """

    def __init__(self, name: str, *shapes: float, loc: float = 0.0, scale: float = 1.0) -> None:
        """Create the equivalent of `scipy.stats.<name>(*shapes, loc=loc, scale=scale)`."""
        self._standard = _SURVIVAL[name]
        self._shapes = shapes
        self._loc = loc
        self._scale = scale
        # the name of scipy's class: run folders record it, and it must be the same when a run is resumed
        self.__qualname__ = "rv_continuous_frozen"

    def survival(self, seconds: float) -> float:
        """Return P(X > seconds)."""
        # computed on an array, since powers of scalars can differ in the last bit from the values in stored runs
        t = np.array([(seconds - self._loc) / self._scale])
        with np.errstate(over="ignore", under="ignore"):
            return float(self._standard(t, *self._shapes)[0])


def _survival_of_gamma(t: np.ndarray, shape: float) -> Any:
    from scipy import special  # slow to import and rarely needed

    return special.gammaincc(shape, np.maximum(t, 0.0))


def _survival_of_half_normal(t: np.ndarray) -> Any:
    from scipy import special  # slow to import and rarely needed

    return 2 * special.ndtr(-np.maximum(t, 0.0))


_SURVIVAL: dict[str, Callable[..., np.ndarray]] = {
    "expon": lambda t: np.exp(-np.maximum(t, 0.0)),
    "gamma": _survival_of_gamma,
    "halfnorm": _survival_of_half_normal,
    "pareto": lambda t, shape: np.maximum(t, 1.0) ** -shape,
    "uniform": lambda t: 1.0 - np.clip(t, 0.0, 1.0),
    "weibull_min": lambda t, shape: np.exp(-(np.maximum(t, 0.0) ** shape)),
}
"""P(X > t) without a shift and with scale 1, by scipy's names."""


def _iid_clock(
    draw: Callable[..., Array],
    mean: float,
    distribution: _Distribution,
    known_mean_of_kth: Callable[[int, int], float] | None,
    order: str | None = None,
    **fields: Any,
) -> Clock:
    """Return a clock with the same mean, in seconds, and distribution for all workers.

    `fields` are passed to `Clock`.
    """
    means = partial(_alike_means, mean=mean)
    survival = partial(_alike_survival, distribution=distribution)
    return Clock(draw, means, survival, known_mean_of_kth, order, **fields)


def _alike_means(num_workers: int, *, mean: float) -> np.ndarray:
    return np.full(num_workers, mean)


def _alike_survival(seconds: float, num_workers: int, *, distribution: _Distribution) -> np.ndarray:
    return np.full(num_workers, distribution.survival(seconds))


def _survival_of_constant(seconds: float, num_workers: int, *, end: float) -> np.ndarray:
    return np.full(num_workers, float(seconds < end))


def _survival_of_mixture(seconds: float, num_workers: int, *, means: np.ndarray, weights: np.ndarray) -> np.ndarray:
    return np.full(num_workers, weights @ np.exp(-max(seconds, 0.0) / means))


# Draws from the distributions.


def _exponential(key: Array, workers: Array, numbers: Array, *, shift: float, mean: float) -> Array:
    del numbers
    return shift + mean * jax.random.exponential(key, workers.shape, jnp.float32)


def _constant(key: Array, workers: Array, numbers: Array, *, seconds: float) -> Array:
    del key, numbers
    return jnp.full(workers.shape, seconds, jnp.float32)


def _pareto(key: Array, workers: Array, numbers: Array, *, shape: float, scale: float) -> Array:
    del numbers
    return scale * jnp.exp(jax.random.exponential(key, workers.shape, jnp.float32) / shape)


def _uniform(key: Array, workers: Array, numbers: Array, *, low: float, high: float) -> Array:
    del numbers
    return jax.random.uniform(key, workers.shape, jnp.float32, low, high)


def _weibull(key: Array, workers: Array, numbers: Array, *, shape: float, scale: float) -> Array:
    del numbers
    return scale * jax.random.exponential(key, workers.shape, jnp.float32) ** (1 / shape)


def _gamma(key: Array, workers: Array, numbers: Array, *, shape: float, scale: float) -> Array:
    del numbers
    return scale * jax.random.gamma(key, shape, workers.shape, jnp.float32)


def _half_normal(key: Array, workers: Array, numbers: Array, *, scale: float) -> Array:
    del numbers
    return scale * jnp.abs(jax.random.normal(key, workers.shape, jnp.float32))


def _hyperexponential(key: Array, workers: Array, numbers: Array, *, means: np.ndarray, weights: np.ndarray) -> Array:
    del numbers
    key_kind, key_time = jax.random.split(key)
    kinds = jax.random.choice(key_kind, len(means), workers.shape, p=jnp.asarray(weights, jnp.float32))
    return jnp.asarray(means, jnp.float32)[kinds] * jax.random.exponential(key_time, workers.shape, jnp.float32)


# Means of the K-th of P times in closed form, E X_{K:P}, seconds, and their growth with K.

STABLE = 20
"""Largest K for which an alternating binomial sum is accurate to 10 digits."""


def _kth_exponential(k: int, num_workers: int, *, shift: float, mean: float) -> float:
    """Return shift + mean (H_P - H_{P-K})."""
    return shift + mean * math.fsum(1 / j for j in range(num_workers - k + 1, num_workers + 1))


def _kth_constant(k: int, num_workers: int, *, seconds: float) -> float:
    """Return the time that all workers take."""
    del k, num_workers
    return seconds


def _kth_pareto(k: int, num_workers: int, *, shape: float, scale: float) -> float:
    """Return scale Γ(P + 1) Γ(P - K + 1 - 1/a) / (Γ(P - K + 1) Γ(P + 1 - 1/a)).

    The result is inf if a (P - K + 1) <= 1.
    """
    num_remaining = num_workers - k + 1
    if shape * num_remaining <= 1:
        return math.inf
    from scipy import special  # slow to import and rarely needed

    logs = special.gammaln([num_workers + 1, num_remaining - 1 / shape, num_remaining, num_workers + 1 - 1 / shape])
    return scale * math.exp(logs[0] + logs[1] - logs[2] - logs[3])


def _kth_uniform(k: int, num_workers: int, *, low: float, high: float) -> float:
    """Return low + (high - low) K / (P + 1): the means are evenly spaced."""
    return low + (high - low) * k / (num_workers + 1)


def _kth_weibull(k: int, num_workers: int, *, shape: float, scale: float) -> float:
    """Return the alternating sum; NaN if it would not be accurate enough."""
    if k > STABLE or num_workers > 2 * STABLE:
        return math.nan
    terms = ((-1) ** j * math.comb(k - 1, j) * (num_workers - k + 1 + j) ** -(1 + 1 / shape) for j in range(k))
    coefficient = num_workers * math.comb(num_workers - 1, k - 1) * math.gamma(1 + 1 / shape)
    return scale * coefficient * math.fsum(terms)


def _slope_exponential(k: float, num_workers: int) -> float:
    """Return the derivative of log(P/(P - K)), the limit of H_P - H_{P-K} at large P."""
    return 1 / (num_workers - k)


def _slope_pareto(k: float, num_workers: int, *, shape: float) -> float:
    """Return the slope for large z = P - K, where Γ(z - 1/a)/Γ(z) approaches z^{-1/a}."""
    return float((num_workers - k) ** -(1 + 1 / shape))


# The mean time until K of P workers have one gradient each, an order statistic.

PRECISION = 1e-9
"""Relative tolerance of a quadrature, and of the neglected part of a tail."""

FAR = 60
"""Number of doublings beyond the median after which a mean can count as infinite.

This many doublings are a factor of 1e18.
"""


def mean_of_kth(clock: Clock, k: int, num_workers: int) -> float:
    """Return E X_{K:P}, the mean time until K of P workers have finished a gradient.

    All P workers begin at the same time. The result is a closed form if the clock has
    one. Otherwise it is the integral

        E X_{K:P} = ∫ P(fewer than K of the P have finished by t) dt,

    where the number of finished workers is binomial, or Poisson-binomial if workers
    differ.

    Args:
        clock: a clock from `clocks`.
        k: the number of awaited workers K, in [1, P].
        num_workers: the number of workers P >= 1.

    Returns:
        The mean time in seconds, which may be inf.

    Raises:
        TypeError, ValueError: if the clock's times are recorded, or an argument is
            invalid. The message then names the argument, its value and its range.
    """
    arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    num_workers = arguments.worker_count(num_workers)
    k = arguments.integer("k", k, low=1, high=num_workers)
    arguments.check_num_workers("clock", clock, num_workers)

    if clock.known_mean_of_kth is not None:
        closed_form = clock.known_mean_of_kth(k, num_workers)
        if not math.isnan(closed_form):
            return closed_form
    if clock.survival is None:
        raise ValueError("clock has recorded times, or several in a row; it must be one known distribution")
    return _integrate_survival(partial(_survival_of_kth, clock=clock, k=k, num_workers=num_workers))


def _survival_of_kth(seconds: float, *, clock: Clock, k: int, num_workers: int) -> float:
    """Return P(X_{K:P} > t)."""
    assert clock.survival is not None
    survival = clock.survival(seconds, num_workers)
    if np.all(survival == survival[0]):
        from scipy import special  # slow to import and rarely needed

        return float(special.betainc(num_workers - k + 1, k, survival[0]))

    probabilities = np.zeros(num_workers + 1)
    probabilities[0] = 1.0  # P(j of the workers considered so far have finished)
    for prob_unfinished in survival:
        probabilities[1:] = probabilities[1:] * prob_unfinished + probabilities[:-1] * (1 - prob_unfinished)
        probabilities[0] *= prob_unfinished
    return float(probabilities[:k].sum())


def _integrate_survival(survives: partial[float]) -> float:
    """Integrate a function that falls from 1 to 0; return inf if the integral diverges.

    The integral is split into intervals that double in length. For a tail t^{-b}, each
    interval contributes 2^{1-b} times as much as the previous interval. If the
    contributions still do not shrink `FAR` intervals beyond the median, the mean is
    infinite.
    """
    from scipy import integrate  # slow to import and rarely needed

    end = 1.0
    while survives(end) < 0.5 and end > 1e-300:
        end /= 2

    total = 0.0
    start = 0.0
    previous_piece = 0.0
    num_tail_pieces = 0
    while math.isfinite(end):
        piece = integrate.quad(survives, start, end, limit=200, epsabs=0.0, epsrel=PRECISION)[0]
        total += piece
        start = end
        end *= 2
        is_beyond_median = survives(start) < 0.5
        if is_beyond_median and piece <= PRECISION * total:
            return total
        num_tail_pieces += int(is_beyond_median)
        if num_tail_pieces > FAR and piece >= previous_piece * (1 - PRECISION):
            return math.inf
        previous_piece = piece
    return math.inf


# Workers of different speeds.


@descriptions.part(name="clocks.per_worker")
def per_worker(clock: Clock, speeds: tuple[float, ...]) -> Clock:
    """Give workers different speeds, by dividing the times of `clock` by each speed.

    Args:
        clock: a clock that is the same for all workers, or is for as many workers as
            there are speeds.
        speeds: one speed > 0 for each worker. A speed of 2 is twice as fast.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    worker_speeds = np.array(arguments.positive("speeds", speeds))
    if clock.num_workers not in (None, len(worker_speeds)):
        raise ValueError(f"speeds = {speeds!r}; it must be {clock.num_workers} numbers, one for each worker of clock")
    is_same_speed = bool(np.all(worker_speeds == worker_speeds[0]))
    return clock._replace(
        draw=partial(_draw_at_speeds, clock=clock, speeds=worker_speeds),
        means=partial(_means_at_speeds, clock=clock, speeds=worker_speeds),
        survival=None if clock.survival is None else partial(_survival_at_speeds, clock=clock, speeds=worker_speeds),
        known_mean_of_kth=None,
        order=clock.order if is_same_speed else None,
        num_workers=len(worker_speeds),
        known_slope=clock.known_slope if is_same_speed else None,
        unit=None,
    )


def _draw_at_speeds(key: Array, workers: Array, numbers: Array, *, clock: Clock, speeds: np.ndarray) -> Array:
    return clock.draw(key, workers, numbers) / jnp.asarray(speeds, jnp.float32).at[workers].get(mode="fill")


def _means_at_speeds(num_workers: int, *, clock: Clock, speeds: np.ndarray) -> np.ndarray:
    return clock.means(num_workers) / speeds


def _survival_at_speeds(seconds: float, num_workers: int, *, clock: Clock, speeds: np.ndarray) -> np.ndarray:
    assert clock.survival is not None
    # the integral of a heavy tail extends to the largest float, which scaling must not exceed
    scaled_seconds = [min(seconds * float(speed), sys.float_info.max) for speed in speeds]
    return np.array([clock.survival(scaled, num_workers)[worker] for worker, scaled in enumerate(scaled_seconds)])


# Several gradients of a worker, one after the other.


@descriptions.part(name="clocks.in_a_row")
def in_a_row(clock: Clock, number: int | Sequence[int]) -> Clock:
    """Return the clock of H consecutive gradients of a worker: X_1 + ... + X_H.

    A sum of times that are new longer than used is new longer than used, too. The same
    need not hold for new shorter than used.

    Args:
        clock: the clock of one gradient.
        number: the number of gradients H >= 1, or one number for each worker. With 1,
            the result is `clock`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    number = arguments.one_or_each("number", number, num_workers=clock.num_workers, high=limits.MOST_IN_STEP)
    if not isinstance(number, int) and len(set(number)) == 1:
        number = number[0]
    if number == 1:
        return clock

    summed = clock._replace(
        draw=partial(_draw_in_a_row, clock=clock, number=number),
        means=partial(_means_in_a_row, clock=clock, number=number),
        survival=None,
        known_mean_of_kth=None,
        order=None,
        is_new_longer=clock.is_new_longer or None,
        is_new_shorter=None,
        num_workers=clock.num_workers if isinstance(number, int) else len(number),
        known_slope=None,
    )
    if clock.order != "in turn" or not isinstance(number, int):
        return summed
    summed = summed._replace(order=clock.order, is_new_shorter=False)
    if clock.known_mean_of_kth is None:
        return summed
    return summed._replace(
        survival=partial(_survival_of_constants, clock=clock, number=number),
        known_mean_of_kth=partial(_kth_constant_in_a_row, clock=clock, number=number),
    )


def steps_by_speed(clock: Clock, *, num_workers: int, most: int) -> tuple[int, ...]:
    """Return how many gradients each worker finishes while the fastest finishes H.

    Worker i gets H_i = max(1, ⌊H t_min/t_i⌋), where t_i is its mean time per gradient.

    Args:
        clock: a clock whose mean times t_i are finite.
        num_workers: the number of workers n >= 1.
        most: the fastest worker's number of gradients H >= 1.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Source: Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024,
    arXiv 2401.09135 (second hand).

    Example:
        >>> from elastic_jax import clocks
        >>> clocks.steps_by_speed(clocks.per_worker(clocks.constant(), (1.0, 0.5, 0.4)), num_workers=3, most=10)
        (10, 5, 4)
    """
    arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    num_workers = arguments.worker_count(num_workers)
    most = arguments.positive_integer("most", most)
    means = finite_means(clock, num_workers=num_workers)
    shares = means.min() / means
    return tuple(max(1, int(np.floor(most * share + ROUNDING))) for share in shares)


ROUNDING = 1e-9
"""Tolerance for a quotient of two times, so that e.g. 10 · 0.4 counts as 4, not 3."""
_MOST_UNROLLED = 64
"""Largest number of draws in a row that are compiled one by one."""


def _draw_in_a_row(key: Array, workers: Array, numbers: Array, *, clock: Clock, number: int | tuple[int, ...]) -> Array:
    """Draw the sum of H times for each job, or of H_i."""
    is_same = isinstance(number, int)
    num_draws: Any = (
        number if is_same else arrays.of_numbers(number, jnp.int32).at[workers].get(mode="fill", fill_value=1)
    )
    keys = jax.random.split(key, int(np.max(number)))

    def add_draw(index: int | Array, total: Array) -> Array:
        seconds = clock.draw(keys[index], workers, numbers * num_draws + index)
        return total + (seconds if is_same else jnp.where(index < num_draws, seconds, 0.0))

    total = jnp.zeros(workers.shape, jnp.float32)
    if len(keys) > _MOST_UNROLLED:
        return jax.lax.fori_loop(jnp.int32(0), jnp.int32(len(keys)), add_draw, total)
    for index in range(len(keys)):
        total = add_draw(index, total)
    return total


def _means_in_a_row(num_workers: int, *, clock: Clock, number: int | tuple[int, ...]) -> np.ndarray:
    return np.asarray(number) * clock.means(num_workers)


def _survival_of_constants(seconds: float, num_workers: int, *, clock: Clock, number: int) -> np.ndarray:
    assert clock.survival is not None
    return clock.survival(seconds / number, num_workers)


def _kth_constant_in_a_row(k: int, num_workers: int, *, clock: Clock, number: int) -> float:
    assert clock.known_mean_of_kth is not None
    return number * clock.known_mean_of_kth(k, num_workers)


# Recorded times, replayed in order for each worker.

COLUMNS = ("worker", "seconds")
_TIME = r"((step|iter|iteration|batch)[_ ]?)?(time|duration)"
MIN_STEPS = 5
"""Fewest steps per worker at which `from_csv` checks a log for wrong measurements."""
SAME = 0.02
"""Workers whose step times differ by at most this fraction probably wait for each other."""
FAR_LONGER = 5.0
"""Threshold for a first step that probably includes compilation.

It is the ratio of the first step's time to the median of the later steps.
"""
NUM_JUDGED = 2**20
"""Approximate number of a worker's steps that suffice to detect wrong measurements."""
LARGEST_MULTIPLE = 2**20
"""Largest multiple of a unit that float32 resolves after some sums and differences."""


@descriptions.part(name="clocks.recorded")
def recorded(times: Any) -> Clock:
    """Replay recorded times. After its last time, each worker starts from its first.

    Args:
        times: the seconds, > 0, of each worker's gradients, as float[n, m] or as lists
            of different lengths.
    """
    return _replay_clock(_check_times(times))


def _replay_clock(rows: list[np.ndarray]) -> Clock:
    lengths = np.array([len(row) for row in rows], np.int32)
    max_length = int(lengths.max())
    sizes = {"num_workers": len(rows), "most times of a worker": max_length}
    limits.check_memory(4 * math.prod(sizes.values()), "the table of recorded times", sizes)

    table = np.zeros((len(rows), max_length), np.float32)
    for row, times in zip(table, rows, strict=True):
        row[: len(times)] = times
    return Clock(
        draw=partial(_recorded, table=table, lengths=lengths),
        means=partial(_means_of_recorded, rows=tuple(rows)),
        survival=None,
        known_mean_of_kth=None,
        order=None,
        is_new_longer=None,
        is_new_shorter=None,
        num_workers=len(rows),
        num_recorded=max_length,
        unit=_find_time_unit(rows),
    )


def from_csv(path: str | os.PathLike[str], *, num_workers: int | None = None) -> Clock:
    """Read recorded compute times from a CSV file, and replay them.

    The file has one line for each gradient, with the columns `worker` (0, 1, ...) and
    `seconds` (the gradient's duration). Other columns are ignored.

    The headings of training logs are accepted, too. The worker can be `rank` or
    `global_rank`. The duration can be e.g. `step_time_ms`, `iter_time_s` or
    `duration (us)`, where the end of the heading gives the unit. If the column
    `seconds` counts from the start of the run, such a duration column is read instead.

    The lines of one worker must be in the order of its gradients. The order is checked
    if there is a column `step`. Lines of different workers may be interleaved.

    The times must not include communication, because links and methods add it. A
    `UserWarning` is issued if the times seem to include communication, or if the first
    steps are far longer than the others.

    Args:
        path: the file, which has a line of headings.
        num_workers: the number of workers n. None means as many as the file has.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if a line is wrong (its number is given), a worker is missing, the
            times do not have a unit or keep rising like seconds since the start, the
            table can be read in two ways, or the table is larger than 1 GiB.
    """
    if num_workers is not None:
        num_workers = arguments.worker_count(num_workers)
    rows = _read(path, num_workers)
    if _count_from_the_start(rows):
        raise ValueError(
            f"{path}: the times of each worker keep rising, like seconds since the start. If they are, give their "
            "differences, or replay them with schedules.from_csv. If they are durations, pass them to clocks.recorded"
        )
    for problem in _diagnose_times(rows):
        warnings.warn(f"{path}: {problem}", UserWarning, stacklevel=2)
    lists = [descriptions.Deferred(times.tolist) for times in rows]  # run folders record them in this form
    return descriptions.remember(_replay_clock(rows), "clocks.recorded", {"times": lists})


def _count_from_the_start(rows: list[np.ndarray]) -> bool:
    """Return whether times rise like those of a clock.

    A few durations may rise by chance. Then they must also double, or be as large as dates.
    """
    changes = np.concatenate([np.diff(times[:1000]) for times in rows])
    are_far = all(times[-1] >= 2 * times[0] or times[0] > 1e8 for times in rows)
    return max(map(len, rows)) > 2 and _is_rising(changes, (MIN_STEPS - 1) * (1 if are_far else 2))


def _diagnose_times(rows: list[np.ndarray]) -> Iterator[str]:
    """Yield reasons why the times probably measure more than the gradients alone."""
    min_length = min(map(len, rows))
    if min_length < MIN_STEPS:
        return

    for worker, times in enumerate(rows):
        median = float(np.median(times[1 :: 1 + len(times) // NUM_JUDGED]))
        num_warmup_steps = int(np.argmax(times <= FAR_LONGER * median))
        if num_warmup_steps and times[0] > times[num_warmup_steps:].max():
            yield (
                f"the first step of worker {worker} took {times[0]:.3g} s, and its later ones {median:.3g} s (median). "
                "Leave out first steps that include compilation or other preparations, since they distort all means"
            )
            break

    stride = 1 + min_length * len(rows) // (4 * NUM_JUDGED)
    steps = np.stack([times[-min_length::stride] for times in rows])
    if len(rows) > 1 and np.median(np.ptp(steps, axis=0) / steps.max(axis=0)) <= SAME:
        yield (
            "all workers took nearly the same time in each step, as if they had waited for each other. If the times "
            "include the all-reduce, communication is counted twice: measure gradients without it, in PyTorch inside "
            "model.no_sync()"
        )


def _is_rising(changes: np.ndarray, fewest: int) -> bool:
    """Return whether times rise at least `fewest` times, and rarely fall.

    They may fall as rarely as a clock that a restart resets.
    """
    return bool(np.sum(changes > 0) >= fewest + 5 * np.sum(changes < 0))


def _choose_duration_column(
    table: csv_tables.Table, ranks: csv_tables.Column, times: csv_tables.Column
) -> csv_tables.Column:
    """Return the column of durations whose running total is in another column, or else `times`.

    Only the first four matching headings are compared, since each pair reads the table.
    """
    table.find(ranks, times, is_trial=True)
    for names in itertools.permutations(times.matching_headings(table.headings)[:4], 2):
        total, duration = (times._replace(names=(name,)) for name in names)
        with contextlib.suppress(ValueError):  # a column that is not read may hold anything
            block = next(table.blocks(table.find(ranks, total._replace(low=0), duration)))
            workers, totals, steps = np.stack(block)[:, np.argsort(block[0], kind="stable")]
            changes, steps = np.stack([np.diff(totals), steps[1:]])[:, np.diff(workers) == 0]
            if _is_rising(changes, 1) and changes.clip(0).sum() >= 0.8 * steps.sum():  # totals may be rounded
                return duration
    return times


def _read(path: str | os.PathLike[str], num_workers: int | None) -> list[np.ndarray]:
    """Return the seconds of each worker."""
    table = csv_tables.Table(path, f"the columns {COLUMNS}")
    native_columns, log_columns = (
        [csv_tables.Column((name,)) for name in names] for names in (COLUMNS, ("rank", "step_time_ms"))
    )
    # the order of preference, if a table has both kinds of headings
    order = -1 if table.locate(*log_columns) and not table.locate(*native_columns) else 1
    ranks = csv_tables.worker_column(num_workers, ("worker", "rank")[::order])
    times = csv_tables.positive_column(*("seconds", "step_time_ms")[::order], aliases=_TIME, units=csv_tables.SECONDS)
    columns = table.find(ranks, _choose_duration_column(table, ranks, times))
    counters = [index for index, name in enumerate(table.headings) if csv_tables.STEP.fullmatch(name)]
    if len(counters) == 1:
        _, first_row = next(table.rows())
        if counters[0] < len(first_row) and first_row[counters[0]].isdecimal():
            columns.append(csv_tables.Column(("step",), word=lambda _: -1, is_count=True, places=counters))

    buffers: dict[int, list[bytearray]] = {}  # for each worker and column; unlike arrays, they grow without a copy
    for workers, *values in table.blocks(columns):
        rows = np.argsort(workers.astype(np.min_scalar_type(workers.max())), kind="stable")  # small ones sort faster
        for worker_rows in np.split(rows, 1 + np.flatnonzero(np.diff(workers[rows]))):
            worker_buffers = buffers.setdefault(int(workers[worker_rows[0]]), [bytearray() for _ in values])
            for index, buffer in enumerate(worker_buffers):
                buffer += values[index][worker_rows].tobytes()

    n = max(buffers) + 1 if num_workers is None else num_workers
    for worker in range(n):
        if worker not in buffers:
            raise ValueError(
                f"worker {worker} is missing in {path}; it must have at least one line for each of {n} workers, "
                "which are numbered from 0"
            )
        steps = np.frombuffer(buffers[worker].pop() if len(columns) > 2 else b"")
        decreases = np.flatnonzero(steps[1:] < steps[:-1])
        # if steps repeat, they count within epochs or attempts
        if len(decreases) and len(np.unique(steps)) == len(steps):
            last = decreases[0]
            row = np.flatnonzero(table.read(columns[:1])[0] == worker)[last + 1]
            raise table.error(
                row,
                f"step {steps[last + 1]:.0f} of worker {worker} follows step {steps[last]:.0f}; sort the lines "
                "by step, or remove that column if they are in the order of the gradients",
            )
    return [np.frombuffer(buffers[worker][0]) for worker in range(n)]


def _check_times(times: Any) -> list[np.ndarray]:
    """Return a float64 vector for each worker."""
    if not isinstance(times, (list, tuple, np.ndarray)) or not len(times):
        raise ValueError(f"times = {arguments.describe(times)}; it must be the times of at least one worker")
    rows = [arguments.array(f"times[{worker}]", row) for worker, row in enumerate(times)]
    for worker, row in enumerate(rows):
        fits_float32 = row.dtype.kind in "iuf" and np.all((row >= csv_tables.SMALLEST) & (row <= csv_tables.LARGEST))
        if row.ndim != 1 or not row.size or not fits_float32:
            raise ValueError(
                f"times[{worker}] = {arguments.describe(row)}; it must be at least one number, all finite, "
                "> 0 and within the range of float32"
            )
    return [row.astype(np.float64) for row in rows]


def _find_time_unit(rows: list[np.ndarray]) -> float | None:
    """Return the largest of 1, 0.1, 0.01, ... that divides all times, or None.

    Divisibility is judged at the precision of float32.
    """
    longest = max(row.max() for row in rows)
    for digits in range(10):
        if longest * 10.0**digits > LARGEST_MULTIPLE:
            return None
        parts = (row[start : start + 2**16] * 10.0**digits for row in rows for start in range(0, len(row), 2**16))
        if all(np.all(np.abs(part - np.round(part)) <= part * np.finfo(np.float32).eps) for part in parts):
            return 10.0**-digits
    return None


def _recorded(key: Array, workers: Array, numbers: Array, *, table: np.ndarray, lengths: np.ndarray) -> Array:
    del key
    indices = numbers % jnp.asarray(lengths).at[workers].get(mode="clip")
    return jnp.asarray(table).at[workers, indices].get(mode="fill")


def _means_of_recorded(num_workers: int, *, rows: tuple[np.ndarray, ...]) -> np.ndarray:
    del num_workers
    return np.array([row.mean() for row in rows])
