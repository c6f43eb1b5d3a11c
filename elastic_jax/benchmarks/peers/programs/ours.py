"""This library's side of the comparisons with its peers.

Run it as `python ours.py federated WORK`. The arguments can also be `sampled`,
`gossip NUM_WORKERS`, or a key of `WORK`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import work
from jax import Array

from elastic_jax import base, data, devices, oracles, presets, stacked
from elastic_jax._core import huge_pages
from elastic_jax.algorithms import gossip_sgd, local_sgd
from elastic_jax.benchmarks import timing
from elastic_jax.problems import cnn, language_model, resnet


def federated(name: str) -> Callable[[int], Any]:
    """Return a function that computes rounds of `LOCAL_STEPS` steps and an average."""
    setting = work.FEDERATED[name]
    n = setting.num_workers
    oracle = oracles.from_loss(work.loss, batch_size=work.BATCH_SIZE)
    algorithm = local_sgd.build(oracle, num_workers=n, step_size=work.STEP_SIZE, period=work.LOCAL_STEPS)
    shards = base.Shards(setting.data(), jnp.full(n, work.NUM_EXAMPLES, jnp.int32))
    steps = _steps(algorithm, setting.params(), shards)
    return lambda length: steps(length * work.LOCAL_STEPS)


def sampled() -> Callable[[int], Any]:
    """Return a function that computes rounds in which a few of many clients take part."""
    work.check_rounds(_two_rounds)
    return _sampled_rounds(work.unequal_shards())


def _two_rounds(shards: list[work.Shard]) -> tuple[Any, Any]:
    first, second, after = map(_sampled_rounds(shards), range(3))
    return (first.participants, second.participants), stacked.first(after.local_params)


def _sampled_rounds(shards: list[work.Shard]) -> Callable[[int], Any]:
    sizes = [len(labels) for _, labels in shards]
    padded = jax.tree.map(lambda *arrays: np.stack([np.resize(x, (max(sizes), *x.shape[1:])) for x in arrays]), *shards)
    algorithm = presets.fedavg(
        oracles.from_loss(work.loss_of_pixels, batch_size=work.BATCH_SIZE),
        num_workers=len(shards),
        num_sampled=work.NUM_SAMPLED,
        worker_weights=sizes,
        step_size=work.STEP_SIZE,
        period=work.LOCAL_STEPS,
    )
    steps = _steps(algorithm, work.SAMPLED.params(), base.Shards(padded, jnp.array(sizes, jnp.int32)))
    return lambda length: steps(length * work.LOCAL_STEPS)


def gossip(num_workers: str) -> Callable[[int], Any]:
    """Return a function that computes steps of gossip on a ring."""
    n = int(num_workers)

    def grad(params: Array, batch: tuple[Array, Array]) -> Array:
        matrix, vector = batch
        return matrix @ params + vector

    algorithm = gossip_sgd.build(oracles.from_grad(grad), num_workers=n, step_size=work.STEP_SIZE)
    matrices, vectors = (array.astype(np.float32) for array in work.quadratics(n))
    return _steps(algorithm, np.zeros(work.DIMENSION, np.float32), (matrices, vectors))


def network() -> Callable[[int], Any]:
    """Return a function that trains a separate network for each worker, on two devices."""
    n = work.CNN_WORKERS
    problem, mesh = _build_on_two_devices(cnn.build, n, channels=work.CHANNELS, batch_size=work.CNN_BATCH)
    algorithm = local_sgd.build(problem.oracle, num_workers=n, step_size=work.STEP_SIZE, period=10**6)
    return _steps(algorithm, problem.init(jax.random.key(0)), problem.data, mesh)


def residual_network() -> Callable[[int], Any]:
    """Return a function that trains ResNet-20 by DDP on two devices (usual recipe)."""
    n = work.RESNET_WORKERS
    problem, mesh = _build_on_two_devices(
        resnet.build, n, batch_size=work.BATCH_SIZE, norm="batch", is_augmented=True, weight_decay=work.WEIGHT_DECAY
    )
    algorithm = presets.ddp(problem.oracle, num_workers=n, optimizer=optax.sgd(work.STEP_SIZE, work.MOMENTUM))
    return _steps(algorithm, problem.init(jax.random.key(0)), problem.data, mesh)


def diloco() -> Callable[[int], Any]:
    """Return a function that trains the language model by DiLoCo on two devices.

    The workers use AdamW.
    """
    n = work.DILOCO_WORKERS
    windows = work.random_windows()
    examples = windows[:, :-1], windows[:, 1:]
    text = data.Dataset("random text", *examples, *examples, work.NUM_TOKENS)
    problem, mesh = _build_on_two_devices(language_model.build, n, dataset=text, **work.LANGUAGE_MODEL)
    algorithm = presets.diloco(problem.oracle, num_workers=n, period=work.DILOCO_PERIOD)
    return _steps(algorithm, problem.init(jax.random.key(0)), problem.data, mesh)


def _build_on_two_devices(build: Callable[..., base.Problem], n: int, **options: Any) -> tuple[base.Problem, Any]:
    """Return a problem of n workers, by default on random images, and its mesh."""
    devices.request_cpu_devices(2)
    mesh = devices.make_mesh()
    pixels, labels = work.random_images(n)
    options.setdefault("dataset", data.Dataset("random images", pixels, labels, pixels[:10], labels[:10], 10))
    return build(num_workers=n, mesh=mesh, **options), mesh


def _steps(algorithm: base.Algorithm, params: Any, examples: Any, mesh: Any = None) -> Callable[[int], Any]:
    """Return a function that takes steps with the loop and the keys of `run.run`."""
    params, examples = jax.tree.map(jnp.asarray, (params, examples))
    start, shardings = timing.begin(algorithm, params, examples, mesh)
    loop = jax.jit(partial(timing.take_steps, algorithm), out_shardings=shardings)
    return lambda length: jax.block_until_ready(loop(*start, length))


WORK: dict[str, Callable[..., Callable[[int], Any]]] = {
    "federated": federated,
    "sampled": sampled,
    "gossip": gossip,
    "cnn": network,
    "resnet": residual_network,
    "diloco": diloco,
}

if __name__ == "__main__":
    huge_pages.restart()  # as `train` does
    work.serve(WORK[sys.argv[1]](*sys.argv[2:]))
