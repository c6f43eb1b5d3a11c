"""Train one network on many splits of its examples with a single compiled program.

Runs on different splits differ only in their data. Each seed has its own split and its
own random numbers. The measurements at x are defined independently of the split: they
are the loss on all training examples, equally weighted, and the loss on held-out
examples.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import base, data, metrics, stacked
from elastic_jax._engine import convolutions
from elastic_jax.problems import cnn
from experiments.parts import images, jobs, record, runs, splits

PARAMS = "params"
"""Name of the final x in the measurements, float[d]."""


class Network(NamedTuple):
    """A small convolutional network and its data set."""

    problem: base.Problem
    """The problem, with all examples split into i.i.d. shards."""
    dataset: data.Dataset
    batch_size: int


def build(loaded: images.Images, *, num_workers: int, batch_size: int) -> Network:
    """Build the network on these images."""
    dataset = loaded.load()
    problem = cnn.build(num_workers=num_workers, dataset=dataset, batch_size=batch_size, channels=loaded.channels)
    return Network(problem, dataset, batch_size)


def split(network: Network, alphas: Sequence[float], *, num_seeds: int, seed: int) -> dict[float, splits.Splits]:
    """Return {α: the shards of each seed}, all of the same shape."""
    targets = np.asarray(network.dataset.train_targets, np.int32)
    return splits.build(
        (network.dataset.train_inputs, targets),
        targets,
        alphas,
        num_workers=network.problem.num_workers,
        num_seeds=num_seeds,
        seed=seed,
    )


def train(
    network: Network,
    algorithm: base.Algorithm,
    shards: base.Shards,
    measured: Mapping[str, metrics.Metric],
    *,
    num_steps: int,
    seed: int,
    number: int,
) -> record.Arrays:
    """Train seed `number` on its shards, and return {metric: float64[m, ...]} plus `PARAMS`.

    A metric that is a dict gets one entry per key. The program is compiled once per
    `algorithm` and `measured`, so pass the same objects again.
    """
    result = runs.train(
        algorithm,
        runs.start(network.problem, seed),
        shards,
        num_steps=num_steps,
        key=runs.key_of(seed + 1, number),
        metrics=measured,
        progress=False,
    )
    measurements: record.Arrays = {}
    for name, (_, values) in result.history.items():
        leaves = values.items() if isinstance(values, dict) else [(name, values)]
        measurements |= {leaf: np.asarray(value, np.float64) for leaf, value in leaves}
    return {**measurements, PARAMS: np.asarray(ravel_pytree(result.model_params)[0])}


def train_on_splits(
    network: Network,
    algorithm: base.Algorithm,
    shards: Mapping[float, splits.Splits],
    measured: Mapping[str, metrics.Metric],
    run_dir: Path,
    name: str,
    *,
    num_steps: int,
    seed: int,
) -> dict[float, record.Arrays]:
    """Train and evaluate all seeds on all splits: {α: {metric: float64[S, ...]}}, including the metrics of `judged`.

    `measured` must include `views`, which are not returned. Each seed is stored as NAME_α_NUMBER in the run folder.
    """

    def train_seed(seed_shards: splits.Splits, number: int) -> record.Arrays:
        measurements = train(
            network, algorithm, seed_shards[number], measured, num_steps=num_steps, seed=seed, number=number
        )
        measurements |= judged(network, measurements)
        del measurements["views"]
        return measurements

    def train_split(alpha: float) -> tuple[float, record.Arrays]:
        return alpha, record.kept_seeds(
            run_dir, f"{name}_{alpha:g}", len(shards[alpha]), partial(train_seed, shards[alpha])
        )

    return dict(jobs.each(train_split, shards))


def copies_sent(every: int) -> metrics.Metric:
    """Return a metric for the bits that all workers sent in steps 0, ..., t, in copies of the parameters: float[]."""
    return metrics.metric(metrics.Total(_copies_sent), every)


def sent_by_each(every: int, *, num_workers: int) -> metrics.Metric:
    """Return a metric like `copies_sent`, but per worker: float32[n]. It is exact if whole copies are sent."""
    return metrics.metric(metrics.Running(partial(jnp.zeros, num_workers, jnp.float32), _sent_by_each), every)


def _copies_sent(moment: metrics.Moment) -> Array:
    return moment.info.bits_sent / (8.0 * stacked.num_bytes(moment.params))


def _sent_by_each(carried: Array, moment: metrics.Moment) -> Array:
    return carried.at[moment.info.workers].add(_copies_sent(moment), mode="drop")


def views(every: int) -> metrics.Metric:
    """Return a metric for the parameters of each active worker, flattened: float[k, d]."""
    return metrics.metric(_views, every)


def _views(moment: metrics.Moment) -> Array:
    return jax.vmap(_as_vector)(moment.info.views)


def _as_vector(params: base.Params) -> Array:
    return ravel_pytree(params)[0]


def judged(network: Network, found: record.Arrays) -> record.Arrays:
    """Evaluate a trained network at x and at the last views.

    The result has train_loss, test_loss and test_accuracy at x, float[] each, and
    of_workers, the accuracies at the last views, float[k]. The training loss weights
    all examples equally. All runs share the compiled program.
    """
    problem = network.problem
    params = _unravel_params(network, found[PARAMS])
    held_out = {name: np.asarray(value, np.float64) for name, value in problem.evaluate(params).items()}
    worker_accuracies = [
        float(problem.evaluate(_unravel_params(network, row))["test_accuracy"]) for row in found["views"][-1]
    ]
    train_loss = np.asarray(problem.objective(params, problem.data), np.float64)
    return {"train_loss": train_loss, **held_out, "of_workers": np.array(worker_accuracies)}


def _unravel_params(network: Network, vector: np.ndarray) -> base.Params:
    example, unravel = ravel_pytree(runs.start(network.problem))
    return unravel(jnp.asarray(vector, example.dtype))


def dissimilarity(network: Network, vector: np.ndarray, shards: base.Shards) -> np.ndarray:
    """Return (1/n) Σ_i ‖∇f_i - ∇f‖² and ‖∇f‖² at the flat parameters `vector`: float64[2], gradient units squared."""
    params = _unravel_params(network, vector)
    objective = network.problem.objective
    grads = np.stack(
        [
            _gradient(params, jax.tree.map(itemgetter(slice(worker, worker + 1)), shards), objective=objective)
            for worker in range(network.problem.num_workers)
        ]
    )
    mean = grads.mean(axis=0, dtype=np.float64)
    return np.array([((grads - mean) ** 2).sum(axis=1).mean(), (mean**2).sum()])


@partial(jax.jit, static_argnames="objective")
def _gradient(params: base.Params, shards: base.Shards, *, objective: Callable[..., Array]) -> Array:
    return _as_vector(convolutions.canonicalize(jax.grad(objective))(params, shards))
