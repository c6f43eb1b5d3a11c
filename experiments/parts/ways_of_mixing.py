"""A common interface to local SGD, gossip and elastic averaging, at the same effective step size.

The mean of n workers and v auxiliary rows moves by α n / (n + v) times the mean
gradient. Methods are comparable if this effective step size is the same, so workers
with an anchor use a step size that is (n + 1) / n times as large.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from elastic_jax import algorithms, mixings, topologies
from elastic_jax._core import arguments
from elastic_jax.base import Algorithm, Oracle


@dataclass(frozen=True)
class Way:
    """One method of mixing."""

    family: str
    """One of local, gossip and elastic."""
    period: int
    """H >= 1, steps."""
    topology: str = ""
    """A name that `topology` takes, for gossip."""
    pull: float = 1.0
    """For elastic averaging: the pull a, in units of 2 / (n + 2)."""
    zeta: float | None = None
    """For gossip, instead of a topology: ζ of `ring_with`."""

    @property
    def title(self) -> str:
        """The name to show in tables."""
        graph = self.topology or f"ζ = {self.zeta}"
        part = {"local": "", "gossip": f", {graph}", "elastic": f", a = {self.pull:g} a*"}[self.family]
        return f"{self.family}{part}, τ = {self.period}"

    @property
    def name(self) -> str:
        """The name to use in file names."""
        part = {"local": "", "gossip": f"_{self.topology or self.zeta}", "elastic": f"_{self.pull:g}"}[self.family]
        return f"{self.family}{part}_{self.period}"

    def elasticity(self, num_workers: int) -> float:
        """Return the pull a between workers and anchor."""
        return self.pull * 2 / (num_workers + 2)

    def graph(self, num_workers: int) -> topologies.Topology:
        """Return the topology of gossip."""
        return topology(self.topology, num_workers) if self.zeta is None else ring_with(self.zeta, num_workers)

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W: float64[r, r]."""
        if self.family == "local":
            return np.full((num_workers, num_workers), 1 / num_workers)
        if self.family == "gossip":
            return self.graph(num_workers).mixing_matrix
        matrix = mixings.elastic(num_workers, self.elasticity(num_workers)).constant_matrix
        assert matrix is not None
        return matrix

    def step_size(self, effective: float, num_workers: int) -> float:
        """Return α of a worker, such that the mean of all rows moves by `effective` times the mean gradient."""
        return effective * (num_workers + 1) / num_workers if self.family == "elastic" else effective

    def build(self, oracle: Oracle, *, num_workers: int, effective: float) -> Algorithm:
        """Build the algorithm."""
        return self.build_with(oracle, num_workers, step_size=self.step_size(effective, num_workers))

    def build_with(self, oracle: Oracle, num_workers: int, **others: Any) -> Algorithm:
        """Build the algorithm with this `step_size` or `optimizer` for each worker, even if there is an anchor."""
        if self.family == "gossip":
            others["mixing"] = mixings.constant(self.graph(num_workers))
        if self.family == "elastic":
            others["elasticity"] = self.elasticity(num_workers)
        variant = algorithms.variant("elastic_averaging_sgd" if self.family == "elastic" else f"{self.family}_sgd")
        return variant.build(oracle, num_workers=num_workers, period=self.period, **others)


def topology(name: str, num_workers: int) -> topologies.Topology:
    """Build the graph "ring", "torus", "exponential" or "star"; a torus is as square as `num_workers` allows."""
    if name == "torus":
        rows = next(rows for rows in range(math.isqrt(num_workers), 0, -1) if num_workers % rows == 0)
        return topologies.torus(rows, num_workers // rows)
    makers = {"ring": topologies.ring, "exponential": topologies.exponential, "star": topologies.star}
    return makers[name](num_workers)


def ring_with(zeta: float, num_workers: int) -> topologies.Topology:
    """Build a ring with this ζ in (0, 1): its matrix is blended with J to mix faster, or with I to mix more slowly."""
    zeta = arguments.real("zeta", zeta, above=0.0, below=1.0)
    ring = topologies.ring(num_workers)
    ring_zeta = topologies.zeta(ring)
    if zeta >= ring_zeta:
        return topologies.lazy(ring, (1 - zeta) / (1 - ring_zeta))
    return topologies.from_matrix(zeta / ring_zeta * ring.mixing_matrix + (1 - zeta / ring_zeta) / num_workers)
