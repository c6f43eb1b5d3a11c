"""Settings for the theorems on stale gradients: a variant, an objective with known constants, and a clock.

    f(x) = Σ_c [½ λ_c x_c² + q x_c²/(1 + x_c²)],        f* = 0, L = max λ + 2 q
    g(v) = (1 + √M_G ξ) ∇f(v) + σ z/√d,                 ξ = ±1 for each coordinate, z gaussian

so that E g = ∇f(v) and E‖g - ∇f(v)‖² = σ² + M_G ‖∇f(v)‖², exactly.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from elastic_jax import clocks
from elastic_jax.clocks import Clock

EXPONENTIAL = clocks.exponential()
SHIFTED = clocks.shifted_exponential(1.0, 1.0)
HYPEREXPONENTIAL = clocks.hyperexponential((0.25, 4.0), (0.7, 0.3))
CONSTANT = clocks.constant()
"""Clocks that are memoryless, new longer than used, new shorter than used, and constant (workers take turns)."""
OTHER_CLOCKS = {"shifted exponential": SHIFTED, "Pareto": clocks.pareto(2.0)}
"""Clocks with unbounded, non-exponential times. The Pareto times have infinite variance."""


class StaleSetting(NamedTuple):
    """A variant with its objective and clock."""

    variant: str
    """One of the paper's four variants, which differ in what the server waits for and in what it cancels."""
    num_workers: int
    num_awaited: int
    share: float
    """α L χ: the step size as a fraction of 1/(L χ). The theorem's step-size limit is a share of 1/2."""
    curvature: tuple[float, ...] = (1.0, 0.8)
    """λ: the curvature of the quadratic term in each coordinate."""
    rational: float = 0.0
    """q: the weight of the non-convex term."""
    noise: float = 1.0
    """σ: the size of the additive gradient noise."""
    growth: float = 0.5
    """M_G: the factor by which the gradient variance grows with ‖∇f‖²."""
    start: tuple[float, ...] = (1.0, -2.0)
    """x_0."""
    clock: Clock = EXPONENTIAL

    @property
    def is_synchronous(self) -> bool:
        """Return whether all workers read x_t before every step, so that no gradient is stale."""
        return self.variant.endswith("_sync_sgd")

    @property
    def smoothness(self) -> float:
        """L."""
        return max(self.curvature) + 2 * self.rational

    @property
    def convexity(self) -> float:
        """The constant c in 2 c (f - f*) <= ‖∇f‖²."""
        return min(self.curvature)

    @property
    def mean_growth(self) -> float:
        """χ = M_G/K + 1."""
        return self.growth / self.num_awaited + 1

    @property
    def step_size(self) -> float:
        """α."""
        return self.share / (self.smoothness * self.mean_growth)

    @property
    def fresh_share(self) -> float:
        """p₀: probability that a gradient is fresh given any past, averaged over the K gradients of an update."""
        if self.is_synchronous:
            return 1.0
        if self.variant == "k_async_sgd":
            return self.num_awaited / self.num_workers
        return 1 - float(np.mean((1 - 1 / self.num_workers) ** np.arange(1, self.num_awaited + 1)))

    @property
    def sure_share(self) -> float:
        """The p₀ that the theorems use. For async rules with non-exponential times it is 0, which is always valid."""
        return self.fresh_share if self.is_synchronous or self.clock is EXPONENTIAL else 0.0

    @property
    def noise_floor(self) -> float:
        """α² L σ²/(2 K): the contribution of one update's noise."""
        return self.step_size**2 * self.smoothness * self.noise**2 / (2 * self.num_awaited)

    def __str__(self) -> str:
        """Return the description for the record."""
        return (
            f"{self.variant}, n = {self.num_workers}, K = {self.num_awaited}, α = {self.share:g}/(L (M_G/K + 1)), "
            f"σ = {self.noise:g}, M_G = {self.growth:g}"
        )


QUADRATICS: Mapping[str, StaleSetting] = {
    "K-sync": StaleSetting("k_sync_sgd", 8, 4, 0.5),
    "K-sync, twice as fast": StaleSetting("k_sync_sgd", 8, 4, 1.0),
    "K-sync, one curvature": StaleSetting("k_sync_sgd", 4, 2, 0.5, curvature=(1.0, 1.0)),
    "K-sync, one curvature, twice as fast": StaleSetting("k_sync_sgd", 4, 2, 1.0, curvature=(1.0, 1.0)),
    "K-batch-sync": StaleSetting("k_batch_sync_sgd", 4, 3, 0.4),
    "asynchronous": StaleSetting("k_async_sgd", 4, 1, 0.125),
    "asynchronous, without noise": StaleSetting("k_async_sgd", 4, 1, 0.06, noise=0.0, growth=0.0),
    "asynchronous, one direction": StaleSetting("k_async_sgd", 2, 1, 0.25, curvature=(1.0, 1.0)),
    "K-async": StaleSetting("k_async_sgd", 4, 2, 0.25),
    "K-async, all": StaleSetting("k_async_sgd", 3, 3, 0.5),
    "K-async, slow directions": StaleSetting("k_async_sgd", 6, 3, 0.2, curvature=(1.0, 0.1)),
    "K-async, at the limit": StaleSetting("k_async_sgd", 8, 2, 0.5),
    "K-batch-async": StaleSetting("k_batch_async_sgd", 4, 3, 0.25),
    "K-batch-async, more than there are": StaleSetting("k_batch_async_sgd", 2, 4, 0.3),
    "K-batch-async, at the limit": StaleSetting("k_batch_async_sgd", 6, 2, 0.5),
    "asynchronous, from the optimum": StaleSetting("k_batch_async_sgd", 4, 1, 0.25, start=(0.0, 0.0), growth=0.0),
}
"""{label: setting} of quadratics, q = 0, with exponential times."""
