"""Runs on least squares split over machines, to test the statements on finite sums.

    f(x) = 1/(n q) Σ_i Σ_j f_{i,j}(x),    f_{i,j}(x) = (⟨b_{i,j}, x⟩ - y_{i,j})²/2

As its loss, the oracle returns the number j of the function, so that a run records which functions were drawn. This
applies to every variant whose `build` takes `num_functions`.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, clocks, oracles
from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Shards
from proofs_check import settings, trajectory, watched
from proofs_check.claims import Plant, Recording
from proofs_check.watched import Watched

NUM_SEEDS = 5
NUM_STEPS = 60

CLOCKS: Mapping[str, clocks.Clock] = {
    "exponential times": clocks.exponential(),
    "equal times": clocks.constant(),
    "gamma times": clocks.gamma(2.0),
}


class LeastSquares(NamedTuple):
    """n machines with q functions each, in d coordinates."""

    features: np.ndarray
    """float64[n, q, d]. b_{i,j}."""
    targets: np.ndarray
    """float64[n, q]. y_{i,j}."""

    @property
    def optimum(self) -> np.ndarray:
        """float64[d]. x*, from the normal equations."""
        rows = self.features.reshape(-1, self.features.shape[-1])
        targets = self.targets.ravel()
        return np.linalg.solve(rows.T @ rows, rows.T @ targets)

    @property
    def smoothness(self) -> float:
        """L of the steepest function: max ‖b‖²."""
        return float(trajectory.norms_sq(self.features).max())

    def grads(self, params: np.ndarray) -> np.ndarray:
        """Return ∇f_{i,j}(x) of every function: [..., d] -> float64[..., n, q, d]."""
        return (np.einsum("nqd,...d->...nq", self.features, params) - self.targets)[..., None] * self.features

    @property
    def shards(self) -> Shards:
        """The functions as data of a step."""
        n, q = self.targets.shape
        numbers = np.broadcast_to(np.arange(q, dtype=float), (n, q))
        examples = tuple(map(jnp.asarray, (self.features, self.targets, numbers)))
        return Shards(examples, jnp.full(n, q, jnp.int32))


def least_squares(num_workers: int, num_functions: int, dim: int, *, seed: int = 0) -> LeastSquares:
    """Draw normal features of norm about 1, and targets from a different linear rule for each machine, with noise."""
    generator = np.random.default_rng(seed)
    features = generator.normal(size=(num_workers, num_functions, dim)) / np.sqrt(dim)
    rules = generator.normal(size=(num_workers, 1, dim))
    targets = np.sum(features * rules, axis=2) + generator.normal(size=(num_workers, num_functions))
    return LeastSquares(features, targets)


def variants() -> Iterator[tuple[str, Callable[..., Algorithm]]]:
    """Yield (variant, its `build`) of variants with gradient tables."""
    return settings.builds("num_functions")


def oracle() -> base.Oracle:
    """Return the oracle: ∇f_{i,j} of a random example, with the number of the function as its loss."""

    def numbered(params: Array, batch: tuple[Array, Array, Array]) -> tuple[Array, Array]:
        features, target, number = (part[0] for part in batch)
        return number, (jnp.vdot(features, params) - target) * features

    return oracles.from_value_and_grad(numbered, batch_size=1)


def run(
    setting: str,
    build: Callable[..., Algorithm],
    problem: LeastSquares,
    start: np.ndarray,
    *,
    num_steps: int = NUM_STEPS,
    num_seeds: int = NUM_SEEDS,
    plant: Plant = watched.unchanged,
    fields: Mapping[str, np.ndarray] | None = None,
    **given: Any,
) -> Recording:
    """Run a variant with a separate schedule and samples for each seed.

    Args:
        setting: description for the record.
        build: of the variant.
        problem: statements read it by this name.
        start: float[d]. x_0.
        num_steps: T.
        num_seeds: S.
        plant: plants a bug in the algorithm.
        fields: {name: value}: fields of the initial state to replace.
        **given: further arguments of `build`.
    """
    with float64_on_cpu():
        algorithm = plant(build(oracle(), num_workers=len(problem.targets), **given))
        keys = watched.keys(num_runs=num_seeds, num_steps=num_steps)
        data = watched.repeated(problem.shards, keys)
    starts, fields = pytrees.stack_on_host([(start, fields or {})] * num_seeds)
    return single(watched.record(setting, algorithm, starts, keys, data, fields=fields, problem=problem))


def single(case: Recording) -> Recording:
    """Drop the axis of gradients per step, of which there is one, and name the drawn functions j_t `functions`."""
    run = case.runs
    squeezed = {name: getattr(run, name)[:, :, 0] for name in ("views", "grads", "workers", "staleness")}
    functions = np.round(np.nan_to_num(run.losses[:, :, 0])).astype(np.int64)
    setting = f"{case.setting}, {case.num_runs} seeds"
    return watched.believing(case, functions=functions, **squeezed)._replace(setting=setting)


def scale(run: Watched) -> float:
    """Return the largest number in any step; rounding errors are relative to it."""
    return max(float(np.abs(array).max()) for array in (run.params, run.grads, run.tables))
