"""Runs on least squares split over machines, to test the statements on finite sums.

    f(x) = 1/(n q) Σ_i Σ_j f_{i,j}(x),    f_{i,j}(x) = (⟨b_{i,j}, x⟩ - y_{i,j})²/2

The oracle returns the index j of the drawn function instead of a loss, so that a run
records which functions were drawn. The runs cover every variant whose `build` takes
`num_functions`.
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
    """A least-squares problem in d dimensions, split over n machines with q functions each."""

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
        """L = max ‖b‖², the largest smoothness constant of a single function."""
        return float(trajectory.norms_sq(self.features).max())

    def grads(self, params: np.ndarray) -> np.ndarray:
        """Return ∇f_{i,j}(x) of every function: [..., d] -> float64[..., n, q, d]."""
        return (np.einsum("nqd,...d->...nq", self.features, params) - self.targets)[..., None] * self.features

    @property
    def shards(self) -> Shards:
        """The features, targets and indices of the functions, as the `Shards` that a step takes as data."""
        n, q = self.targets.shape
        numbers = np.broadcast_to(np.arange(q, dtype=float), (n, q))
        examples = tuple(map(jnp.asarray, (self.features, self.targets, numbers)))
        return Shards(examples, jnp.full(n, q, jnp.int32))


def least_squares(num_workers: int, num_functions: int, dim: int, *, seed: int = 0) -> LeastSquares:
    """Draw Gaussian features of norm about 1, and noisy targets from a different linear model for each machine."""
    generator = np.random.default_rng(seed)
    features = generator.normal(size=(num_workers, num_functions, dim)) / np.sqrt(dim)
    rules = generator.normal(size=(num_workers, 1, dim))
    targets = np.sum(features * rules, axis=2) + generator.normal(size=(num_workers, num_functions))
    return LeastSquares(features, targets)


def variants() -> Iterator[tuple[str, Callable[..., Algorithm]]]:
    """Yield (name, `build`) for each variant that stores a table of gradients."""
    return settings.builds("num_functions")


def oracle() -> base.Oracle:
    """Return an oracle that computes ∇f_{i,j} for a random function, and reports the index j as its loss."""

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
        setting: label of the case in reports.
        build: the variant's `build` function.
        problem: the problem to solve; the recorded runs store it as `problem`.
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
    """Squeeze out the length-1 axis of gradients per step, and store the drawn indices j_t as `functions`."""
    run = case.runs
    squeezed = {name: getattr(run, name)[:, :, 0] for name in ("views", "grads", "workers", "staleness")}
    functions = np.round(np.nan_to_num(run.losses[:, :, 0])).astype(np.int64)
    setting = f"{case.setting}, {case.num_runs} seeds"
    return watched.believing(case, functions=functions, **squeezed)._replace(setting=setting)


def scale(run: Watched) -> float:
    """Return the largest magnitude in the parameters, gradients and tables. Rounding errors are relative to it."""
    return max(float(np.abs(array).max()) for array in (run.params, run.grads, run.tables))
