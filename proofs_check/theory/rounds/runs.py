"""Record every update of runs with rounds of local steps. Workers have different objectives and noisy gradients."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax.base import Algorithm, PyTree
from proofs_check import watched
from proofs_check.claims import Recording
from proofs_check.watched import Watched

NUM_WORKERS = 4
DIM = 2
NUM_RUNS = 6
PERIOD = 3
NUM_ROUNDS = 10


class RoundData(NamedTuple):
    """Data of the oracle, whose gradients are v - c_i + noise."""

    centre: Any
    """float64[n, d], c_i."""
    noise: Any
    """float64[n, d]."""


def built(build: Callable[..., Algorithm], **given: Any) -> Algorithm:
    """Build a variant whose rounds end with an average."""
    defaults: Mapping[str, Any] = {"num_workers": NUM_WORKERS, "step_size": 0.25, "period": PERIOD}
    outer = {"outer_optimizer": optax.sgd(1.0)} if "outer_optimizer" in inspect.signature(build).parameters else {}
    return build(_oracle, **{**defaults, **outer, **given})


def run(setting: str, algorithm: Algorithm) -> Recording:
    """Run an algorithm with a different objective for each worker and with noisy gradients, and record every step."""
    random = np.random.default_rng(0)
    n = algorithm.num_workers
    num_steps = PERIOD * NUM_ROUNDS
    centre = random.standard_normal((NUM_WORKERS, DIM))[:n]
    noise = random.standard_normal((NUM_RUNS, num_steps, NUM_WORKERS, DIM))[:, :, :n]
    keys = watched.keys(num_runs=NUM_RUNS, num_steps=num_steps)
    data = RoundData(watched.repeated(centre, keys), noise)
    return watched.record(setting, algorithm, random.standard_normal((NUM_RUNS, DIM)), keys, data)


def _oracle(keys: Array, views: PyTree, data: RoundData, workers: Array) -> tuple[Array, PyTree]:
    del keys
    return jnp.zeros(workers.shape[0], views.dtype), views - data.centre[workers] + data.noise[workers]


def results(run: Watched) -> np.ndarray:
    """Return x at the end of each round."""
    return run.params[:, PERIOD::PERIOD]
