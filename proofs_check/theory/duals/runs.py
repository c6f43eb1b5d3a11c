"""Runs of inexact ADMM on heterogeneous workers, recorded with the dual variables at every step.

The runs cover every variant whose `build` takes a penalty and a preconditioner ρ. The
gradient of worker i is h_i ∘ (v - c_i) + tanh(v - c_i). Quadratic objectives omit the
second term. The noise is passed in as data, so the gradient at any point can also be
computed in NumPy.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax.base import Algorithm, PyTree
from proofs_check import cases, settings, watched
from proofs_check.claims import Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.watched import Watched

NUM_WORKERS = 4
DIM = 3
NUM_RUNS = 6
NUM_STEPS = 30
STEP_SIZE = 0.125
WEIGHTS = (1.0, 2.0, 3.0, 4.0)

PARTS: Parts = {
    "plain": {"rho": 0.0},
    "weighted": {"rho": 0.0, "worker_weights": WEIGHTS},
    "with λ": {"rho": 0.0, "weight_decay": 0.25},
    "second moments": {"rho": 1.0, "decay": 0.9},
}
"""{label: additional arguments of `build`}."""
SIMPLE = {label: PARTS[label] for label in ("plain", "weighted")}
"""The entries of `PARTS` that use neither second moments nor weight decay λ."""


class DualData(NamedTuple):
    """The data that the oracle reads. Recorded runs have attributes with the same names."""

    curvature: Any
    """float64[n, d], h_i."""
    centre: Any
    """float64[n, d], c_i."""
    bend: Any
    """float64[], coefficient of the tanh term in the gradient."""
    noise: Any
    """float64[n, d], noise added to the gradients of one step. Recorded runs hold all steps, [S, T, n, d]."""


def every(
    parts: Parts = PARTS,
    *,
    plant: Plant = watched.unchanged,
    note: str = f", {NUM_RUNS} runs",
    **sizes: Any,
) -> Iterator[Recording]:
    """Yield runs of every ADMM variant with each set of arguments in `parts`.

    Args:
        parts: {label: arguments of `build`}.
        plant: plants a bug in each algorithm.
        note: suffix for the label of each case.
        **sizes: arguments of `run`; by default, gradients are non-linear and have noise.
    """
    for name, build in settings.builds("penalty", "rho"):
        for label, arguments in cases.subset(parts.items(), number=2):
            yield run(f"{name} ({label}){note}", build, plant=plant, **sizes, **arguments)


def run(
    setting: str,
    build: Callable[..., Algorithm],
    *,
    plant: Plant = watched.unchanged,
    step_size: float = STEP_SIZE,
    num_steps: int = NUM_STEPS,
    num_runs: int = NUM_RUNS,
    noise: float = 0.5,
    bend: float = 1.0,
    is_alike: bool = False,
    fields: Mapping[str, np.ndarray] | None = None,
    **given: Any,
) -> Recording:
    """Run a variant from a different starting point in each run.

    Args:
        setting: label of the case in reports.
        build: the variant's `build` function.
        plant: plants a bug in the algorithm.
        step_size: α.
        num_steps: T.
        num_runs: S.
        noise: standard deviation of the noise.
        bend: coefficient of the tanh term in the gradients; 0 for quadratics.
        is_alike: whether all curvatures are 1, so that workers differ only in their c_i.
        fields: {name: [S, ...]}: fields of the initial state to replace.
        **given: further arguments of `build`.
    """
    algorithm = plant(build(oracle, num_workers=NUM_WORKERS, step_size=step_size, **given))
    data, starts = draw(num_steps=num_steps, num_runs=num_runs, noise=noise, bend=bend)
    if is_alike:
        data = data._replace(curvature=np.ones_like(data.curvature))
    keys = watched.keys(num_runs=num_runs, num_steps=num_steps)
    step_data = watched.repeated(data._replace(noise=()), keys)._replace(noise=data.noise)
    return watched.record(setting, algorithm, starts, keys, step_data, fields=fields, **data._asdict())


def draw(*, num_steps: int, num_runs: int, noise: float, bend: float) -> tuple[DualData, np.ndarray]:
    """Draw the workers' objectives, the noise of all steps, [S, T, n, d], and starting points, [S, d]; see `run`."""
    generator = np.random.default_rng(0)
    shape = (NUM_WORKERS, DIM)
    curvature = generator.uniform(0.5, 1.5, shape)
    centre = generator.standard_normal(shape)
    data = DualData(
        curvature, centre, np.float64(bend), noise * generator.standard_normal((num_runs, num_steps, *shape))
    )
    return data, generator.standard_normal((num_runs, DIM))


def oracle(keys: Array, views: PyTree, data: DualData, workers: Array) -> tuple[Array, PyTree]:
    """Return zero losses and the stacked gradients of `workers`. The noise comes from `data`, so `keys` is unused."""
    del keys
    offsets = views - data.centre[workers]
    grads = data.curvature[workers] * offsets + data.bend * jnp.tanh(offsets) + data.noise[workers]
    return jnp.zeros(workers.shape[0], views.dtype), grads


def gradients(run: Watched, points: np.ndarray, t: int) -> np.ndarray:
    """Compute the gradients of `oracle` in NumPy, [S, n, d], at `points` [S, d] with the noise of step t."""
    offsets = points[:, None] - run.centre
    return run.curvature * offsets + run.bend * np.tanh(offsets) + run.noise[:, t]


def optimum(run: Watched) -> np.ndarray:
    """Return the x with Σ_i a_i h_i ∘ (x - c_i) + λ x = 0, float64[d]."""
    weighted = np.reshape(getattr(run, "worker_weights", [1 / NUM_WORKERS] * NUM_WORKERS), (-1, 1)) * run.curvature
    return (weighted * run.centre).sum(axis=0) / (weighted.sum(axis=0) + getattr(run, "weight_decay", 0.0))


def has_no_second_moments(run: Watched) -> Hypothesis:
    """Check ρ = 0."""
    return Hypothesis("ρ = 0", run.rho == 0, f"ρ = {run.rho}")


def has_no_decay(run: Watched) -> Hypothesis:
    """Check λ = 0."""
    return Hypothesis("λ = 0", run.weight_decay == 0, f"λ = {run.weight_decay}")
