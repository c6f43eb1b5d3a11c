"""The models that are timed.

Each model comes with the gradient function of one worker, for the hand-written loop.
Inputs are random numbers in the shape of the data sets, since the cost of a step does
not depend on their values.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import base, data
from elastic_jax.problems import cnn, mlp, quadratic, resnet, sequences, transformer

EXAMPLES_PER_WORKER = 64


class Workload(NamedTuple):
    """A problem, and its gradient for a single worker."""

    problem: base.Problem
    value_and_grad: Callable[..., tuple[Array, Any]]
    """`value_and_grad(params, batch)`, or `(params, batch, key)` if `takes_key`."""
    batch_size: int | None
    takes_key: bool


def quadratics(dim: int, noise: float, num_workers: int, mesh: Mesh | None) -> Workload:
    """Return the workload of a diagonal quadratic with Gaussian noise."""
    del mesh  # not needed: the oracle is elementwise over workers, so it is enough to place the data
    problem = quadratic.build(num_workers=num_workers, dim=dim, noise=noise)
    return Workload(problem, partial(_quadratic_value_and_grad, noise=noise), None, True)


def supervised(build: Callable[..., base.Problem], num_workers: int, mesh: Mesh | None) -> Workload:
    """Return the workload of a problem that is built from a loss.

    The hand-written loop differentiates the same loss.
    """
    problem = build(num_workers=num_workers, mesh=mesh)
    bound = getattr(problem.oracle, "keywords", {})
    return Workload(problem, bound["value_and_grad"], bound["batch_size"], bound["takes_key"])


def _image_workload(
    build: Callable[..., base.Problem], side: int, channels: int, num_workers: int, mesh: Mesh | None, /, **options: Any
) -> Workload:
    """A model of random images, built with these further arguments."""
    random = np.random.default_rng(0)
    count = EXAMPLES_PER_WORKER * num_workers
    pixels = random.integers(0, 256, (count, side, side, channels), dtype=np.uint8)
    labels = random.integers(0, 10, count).astype(np.int32)
    images = data.Dataset(f"random {side}x{side}", pixels, labels, pixels[:10], labels[:10], 10)
    return supervised(partial(build, dataset=images, **options), num_workers, mesh)


def _transformer(*, num_workers: int, mesh: Mesh | None) -> base.Problem:
    sentences = sequences.copying(num_words=253, max_length=64, num_train=EXAMPLES_PER_WORKER * num_workers)
    return transformer.build(
        dataset=sentences, width=64, num_layers=2, hidden_width=256, batch_size=4, num_workers=num_workers, mesh=mesh
    )


WORKLOADS: Mapping[str, Callable[[int, Mesh | None], Workload]] = {
    "quadratic d=100": partial(quadratics, 100, 1.0),
    "quadratic d=10000": partial(quadratics, 10_000, 1.0),
    "logistic 784x10": partial(_image_workload, mlp.build, 28, 1, widths=(), batch_size=32),
    "mlp 784-128-128-10": partial(_image_workload, mlp.build, 28, 1, widths=(128, 128), batch_size=32),
    "cnn 16-32-64": partial(_image_workload, cnn.build, 32, 3, channels=(16, 32, 64), batch_size=16),
    "resnet-20": partial(_image_workload, resnet.build, 32, 3, batch_size=8),
    "transformer 2x64": partial(supervised, _transformer),
}


def _quadratic_value_and_grad(
    params: Array, batch: Mapping[str, Array], key: Array, *, noise: float
) -> tuple[Array, Array]:
    offset = params - batch["centres"]
    slope = batch["curvatures"] * offset
    scale = noise / jnp.sqrt(jnp.asarray(params.size, params.dtype))
    return 0.5 * jnp.vdot(offset, slope), slope + scale * jax.random.normal(key, params.shape, params.dtype)
