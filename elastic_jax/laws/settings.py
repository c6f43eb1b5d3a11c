"""The test problems of the laws, called settings.

There is one stacked oracle. Its data select the setting: a roll call, noisy quadratics,
or bounded gradients.

Because the setting is data, an algorithm is compiled once for all settings. For worker
i at view v, with z uniform on [-2, 2]^d:

    g = pull_i (v - target_i) + push_i + noise_i z + unit_i z / ‖z‖ + bounded_i tanh(v - target_i) / √d
"""

from __future__ import annotations

from typing import Any, NamedTuple

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import base, oracles
from elastic_jax._core import pytrees

NUM_WORKERS = 4
DIMENSION = 6
STEP_SIZE = 0.5
"""The step size α of the laws.

It is a power of two, so that integer laws are exact. It is not 1, so that a missing α
is noticed.
"""


class Setting(NamedTuple):
    """The oracle's data. Leaves have the worker axis first, and d entries per worker."""

    pull: Any
    target: Any
    push: Any
    noise: Any
    unit: Any
    bounded: Any


def params(dtype: Any = jnp.float64) -> dict[str, Array]:
    """Return a tree of six zeros, in a matrix [2, 2] and a vector [2]."""
    return {"bias": jnp.zeros(2, dtype), "weight": jnp.zeros((2, 2), dtype)}


def flatten_rows(rows: Any) -> Array:
    """Flatten [k, ...] to [k, d], in the order of `ravel_pytree`."""
    leaves = jax.tree.leaves(rows)
    return jnp.concatenate([leaf.reshape(leaf.shape[0], -1) for leaf in leaves], axis=1)


def flatten(tree: Any) -> Array:
    """Flatten [...] to [d]."""
    return ravel_pytree(tree)[0]


def oracle(keys: Array, views: Any, data: Setting, workers: Array) -> tuple[Array, Any]:
    """Return losses and the gradients of the module's equation."""
    unravel = ravel_pytree(pytrees.take(views, 0))[1]
    flat = flatten_rows(views)
    worker_data = jax.tree.map(lambda leaf: jnp.asarray(leaf)[workers].astype(flat.dtype), data)

    # 24 random bits are cheap to compile; none is exactly the middle, so no length is 0
    bits = jax.vmap(lambda key: jax.random.bits(key, flat.shape[1:], jnp.uint32))(keys) >> 8
    noise = (bits.astype(flat.dtype) - (2**23 - 0.5)) / 2**22
    lengths = jnp.sqrt(jnp.sum(noise**2, axis=1, keepdims=True))

    offset = flat - worker_data.target
    grads = (
        worker_data.pull[:, None] * offset
        + worker_data.push
        + worker_data.noise[:, None] * noise
        + worker_data.unit[:, None] * noise / lengths
        + worker_data.bounded[:, None] * jnp.tanh(offset) / np.sqrt(flat.shape[1]).astype(flat.dtype)
    )
    losses = 0.5 * worker_data.pull * jnp.sum(offset**2, axis=1)
    chex.assert_shape(losses, (len(workers),))
    return losses, jax.vmap(unravel)(grads)


def _setting(num_workers: int, **fields: Any) -> Setting:
    """Return a setting in which all fields that are not given are 0."""
    scalars = np.zeros(num_workers)
    vectors = np.zeros((num_workers, DIMENSION))
    blank = Setting(scalars, vectors, vectors, scalars, scalars, scalars)
    full = {
        name: np.broadcast_to(np.asarray(value, float), getattr(blank, name).shape) for name, value in fields.items()
    }
    return blank._replace(**full)


def roll_call(num_workers: int) -> Setting:
    """Return the setting in which worker i moves only coordinate i, by -1.

    The parameters then count the contributions of each worker.
    """
    return _setting(num_workers, push=np.eye(num_workers, DIMENSION) / STEP_SIZE)


def quadratics(num_workers: int) -> Setting:
    """Return a different noisy quadratic for each worker, so that every key matters."""
    target = np.random.default_rng(0).normal(size=(num_workers, DIMENSION))
    return _setting(num_workers, pull=np.linspace(0.1, 0.4, num_workers), target=target, noise=0.3)


def bounded(num_workers: int) -> list[tuple[str, Setting, base.Constants]]:
    """Return three settings with bounded gradients and their constants.

    The settings are pure noise, a drift in one direction, and heterogeneous workers.
    """
    draws = np.random.default_rng(1).normal(size=(num_workers, DIMENSION))
    directions = draws / np.linalg.norm(draws, axis=1, keepdims=True)
    different = _setting(num_workers, push=directions, target=draws, bounded=1.0, unit=1.0)
    return [
        (
            "noise",
            _setting(num_workers, unit=2.0),
            base.Constants(smoothness=0.0, grad_variance=4.0, grad_second_moment=4.0, heterogeneity=0.0),
        ),
        (
            "drift",
            _setting(num_workers, push=2.0 * directions[:1]),
            base.Constants(smoothness=0.0, grad_variance=0.0, grad_second_moment=4.0, heterogeneity=0.0),
        ),
        # push and tanh together have a norm of at most 2; independent noise of norm 1 adds 1 to its square
        (
            "heterogeneous",
            different,
            base.Constants(smoothness=DIMENSION**-0.5, grad_variance=1.0, grad_second_moment=5.0, heterogeneity=4.0),
        ),
    ]


def uneven_gradients(num_workers: int, dimension: int) -> dict[str, np.ndarray]:
    """Return {description: gradients [n, d]} with some workers or entries 0 or tiny.

    All norms are at most 1.

    Random gradients are all of a similar size, which hides the worst case of a method
    that divides by their size.
    """
    worker, entry = np.indices((num_workers, dimension))
    parts = {
        "the first worker": worker == 0,
        "all workers but the first": worker > 0,
        "entry i of each worker i": entry == worker,
        "all entries but the first": entry > 0,
    }
    return {
        f"constant gradients, times {factor:g} for {name}": np.where(is_scaled, factor, 1) / np.sqrt(dimension)
        for factor in (0, 1e-3, 1e-6)
        for name, is_scaled in parts.items()
    }


def uneven(num_workers: int) -> dict[str, Setting]:
    """Return {description: setting} for `uneven_gradients`."""
    return {name: _setting(num_workers, push=push) for name, push in uneven_gradients(num_workers, DIMENSION).items()}


UNEVEN_CONSTANTS = base.Constants(smoothness=0.0, grad_variance=0.0, grad_second_moment=1.0, heterogeneity=1.0)

STRATEGIES: dict[str, dict[str, Any]] = {
    "vmap": {"strategy": "vmap"},
    "unrolled": {"strategy": "unrolled"},
    "map": {"strategy": "map"},
    "groups of 3": {"strategy": "vmap", "chunk": 3},
}
"""Strategies for evaluating a stack on one device.

With groups of 3, one of the 4 workers is left over.
"""


class Sampling(NamedTuple):
    """Data of `sampling_oracle`."""

    strategy: Any
    """int32[], an index into `STRATEGIES`."""
    shards: base.Shards


def noisy_loss(params: dict[str, Array], batch: tuple[Array, Array], key: Array) -> Array:
    """Return the loss of one layer on a mini-batch, with noise on its inputs."""
    inputs, targets = batch
    noise = jax.random.uniform(key, inputs.shape, inputs.dtype)
    return jnp.mean((jnp.tanh((inputs + noise) @ params["weight"] + params["bias"][None]) - targets) ** 2)


def sampling_oracle(keys: Array, views: Any, data: Sampling, workers: Array) -> tuple[Array, Any]:
    """Evaluate mini-batches with the strategy that the data select.

    One program therefore contains all strategies.
    """
    branches = [
        oracles.from_loss(noisy_loss, batch_size=2, takes_key=True, **options) for options in STRATEGIES.values()
    ]
    return jax.lax.switch(data.strategy, branches, keys, views, data.shards, workers)


def sampling(num_workers: int, strategy: str, dtype: Any) -> Sampling:
    """Return shards of 3 to 5 different examples.

    The padding is NaN, so that any read of it is detected.
    """
    draws = np.random.default_rng(2).normal(size=(2, num_workers, 5, 2))
    sizes = 3 + np.arange(num_workers, dtype=np.int32) % 3
    draws[:, np.arange(5) >= sizes[:, None]] = np.nan
    inputs, targets = draws.astype(dtype)
    shards: Any = base.Shards((inputs, targets), sizes)  # type: ignore[arg-type]  # NumPy until a program takes it
    return Sampling(np.int32(list(STRATEGIES).index(strategy)), shards)
