"""The rule of AdaSync, by which a server waits for more gradients as the loss falls.

    u(K)  = 2 F T(K)/(s α) + α L σ²/K       a bound on the mean of E‖∇f‖² over the next s seconds; an update takes T(K)
    u'(K) = 0   <=>   K² T'(K) = const/F
    K     : K² T'(K) = K_0² T'(K_0) F_0/F   if K_0 is right for the loss F_0, and f* is about 0

                            T(K)                                T'(K)
    k_batch_sync, _async    K E X/P                             constant: K = K_0 √(F_0/F)
    k_sync, k_async         E X_{K:P}: exponential, shifted     1/(P - K): K²/(P - K) = K_0²/(P - K_0) F_0/F
                            Pareto of shape a                   (P - K)^{-(1 + 1/a)}
                            any other                           differences of the exact means

K is rounded to an integer in [K_0, P], and never falls.

The rounding is done in advance. With g(K) = K² T'(K), K is the number of integers k
that satisfy g(k - 1/2) <= g(K_0) F_0/F. The whole rule is therefore a table of P
numbers.

Source: Dutta, Wang, Joshi, 2020, arXiv 2003.10579 (second hand), AdaSync; the rules are
derived above.

Departures: T' does not include the time of messages. T(K) = K E X/P is exact for
k_batch_async, and for k_batch_sync with exponential times. E X_{K:P} is exact for
k_sync, and for k_async with exponential times. Otherwise it is the mean for workers
that begin together, as in the source.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import clocks
from elastic_jax._core import arguments, descriptions
from elastic_jax.clocks import Clock

RULES = tuple(rule for rule in clocks.RULES if rule != "k_batch_fresh")


class Growth(NamedTuple):
    """A rule by which K grows, made by `schedules.growth`."""

    num_awaited: int
    """K_0: the initial number of gradients that an update waits for."""
    thresholds: tuple[float, ...]
    """float[P]. The values of F_0/F from which K is at least 1, ..., P.

    They are in ascending order.
    """
    is_adaptive: bool = True
    """Always True: the order of arrivals depends on computed values."""

    def awaited(self, first_loss: Array, loss: Array, num_awaited: Array) -> Array:
        """Return the next K, int32[].

        Args:
            first_loss: float32[]. F_0, the loss for which K_0 is right.
            loss: float32[]. F, the current loss. If it is NaN, K does not change. If it
                is <= 0 and F_0 is not, K becomes P.
            num_awaited: int32[]. The current K.
        """
        ratio = jnp.where(loss > 0, first_loss / loss, jnp.where(first_loss > 0, jnp.inf, 0.0))
        ratio = jnp.where(jnp.isnan(loss), 0.0, ratio)
        reached = jnp.searchsorted(jnp.asarray(self.thresholds, jnp.float32), ratio.astype(jnp.float32), side="right")
        return jnp.maximum(num_awaited, reached.astype(jnp.int32))


@descriptions.part(name="schedules.growth")
def growth(clock: Clock, num_workers: int, num_awaited: int = 1, *, rule: str = "k_async") -> Growth:
    """Make the rule by which K grows, for a given clock and waiting rule.

    Args:
        clock: a model of compute times from `clocks`.
        num_workers: the number of workers, P >= 1.
        num_awaited: the initial K, K_0 in [1, P].
        rule: how the server waits: "k_sync", "k_batch_sync", "k_async" or
            "k_batch_async".

    Raises:
        TypeError, ValueError: an argument is invalid, or E X_{K:P} is unknown or
            infinite at K_0. For an invalid argument, the message gives its name, value
            and range.
    """
    arguments.instance("clock", clock, Clock, "e.g. clocks.exponential()")
    p = arguments.worker_count(num_workers)
    k0 = arguments.integer("num_awaited", num_awaited, low=1, high=p)
    arguments.one_of("rule", rule, RULES)
    if k0 == p:
        return Growth(k0, (0.0,) * p)

    slopes, initial_slope = (np.ones(p), 1.0) if "batch" in rule else _slopes(clock, k0, p)
    costs = (np.arange(1, p + 1) - 0.5) ** 2 * slopes  # g at k - 1/2
    # K never falls below K_0, so the first K_0 thresholds are 0
    costs[:k0] = 0.0
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = np.where(costs > 0, costs / (k0**2 * initial_slope), 0.0)
    # if waiting for more gradients costs less than for fewer, K skips the smaller numbers
    return Growth(k0, tuple(np.maximum.accumulate(ratios).tolist()))


def _slopes(clock: Clock, k0: int, p: int) -> tuple[np.ndarray, float]:
    """Return T' at 1/2, 3/2, ..., P - 1/2, and at K_0 < P."""
    if clock.known_slope is not None:
        return np.array([clock.known_slope(k - 0.5, p) for k in range(1, p + 1)]), clock.known_slope(k0, p)
    means = np.array([0.0, *(clocks.mean_of_kth(clock, k, p) for k in range(1, p + 1))])
    if not math.isfinite(means[k0 + 1]):
        raise ValueError(
            f"clock has an infinite E X_{{K:P}} for K = {k0 + 1}, P = {p}; it must be finite for all K > num_awaited "
            f"= {k0}"
        )
    with np.errstate(invalid="ignore"):
        slopes = np.where(np.isfinite(means[1:]), np.diff(means), np.inf)
    return slopes, float(means[k0 + 1] - means[k0 - 1]) / 2
