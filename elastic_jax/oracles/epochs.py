"""Batches of workers that pass over their shards, in a new random order in each epoch.

An epoch of a shard with m examples has ⌈m/b⌉ batches of b examples. The last batch is filled
up from the beginning of the epoch, since all batches of a compiled step have one size.

No order is stored or sorted. The example at a position is computed by the swap-or-not
shuffle, so a batch costs the same for a shard of any size.

Source: Hoang, Morris, Rogaway, An Enciphering Scheme Based on a Card Shuffle, CRYPTO 2012,
arXiv 1208.1176 (recalled).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import platforms
from elastic_jax.base import PyTree

NUM_ROUNDS = 24
"""Each round halves the chance that two neighbours are still next to each other."""


class Places(NamedTuple):
    """Where k workers are in their epochs."""

    shuffles: Array
    """uint32[k]. The seed of a worker's orders."""
    numbers: Array
    """int32[k]. The number of batches that it has had with this seed."""
    is_active: Array
    """bool[k]. False if its gradient is not needed."""


class InEpochs(NamedTuple):
    """The `data` with which a step asks an oracle of the library for the next batches of the epochs."""

    shards: PyTree
    places: Places


def split(data: PyTree) -> tuple[PyTree, Places | None]:
    """Return the data that the step has got, and the places that it has added, if any."""
    return data if isinstance(data, InEpochs) else (data, None)


def num_batches(size: Any, batch_size: int) -> Any:
    """Return ⌈m/b⌉."""
    return (size + batch_size - 1) // batch_size


def indices(places: Places, sizes: Array, batch_size: int) -> Array:
    """Return the examples of each worker's batch, int32[k, b], for shards of `sizes` int[k]."""
    sizes = sizes.astype(jnp.int32)
    epochs, batches = jnp.divmod(places.numbers, num_batches(sizes, batch_size))
    positions = (batch_size * batches[:, None] + jnp.arange(batch_size, dtype=jnp.int32)[None]) % sizes[:, None]
    return jax.vmap(_shuffled)(_hash(places.shuffles + _hash(epochs.astype(jnp.uint32))), positions, sizes)


def _shuffled(seed: Array, positions: Array, size: Array) -> Array:
    """Apply a random permutation of 0, ..., size - 1 to `positions` int32[b]."""

    def swap_or_not(positions: Array, number: Array) -> tuple[Array, None]:
        key = _hash(seed ^ _hash(number))
        partners = lax.rem(key, size.astype(jnp.uint32)).astype(jnp.int32) - positions
        partners = jnp.where(partners < 0, partners + size, partners)
        coins = _hash(_hash(key) + jnp.maximum(positions, partners).astype(jnp.uint32))  # both of a pair toss the same
        return jnp.where(coins >> 31 == 1, partners, positions), None

    numbers = jnp.arange(1, NUM_ROUNDS + 1, dtype=jnp.uint32)
    return lax.scan(swap_or_not, positions, numbers, unroll=not platforms.is_cpu())[0]


def _hash(number: Array) -> Array:
    """Mix the bits of uint32, as the last step of MurmurHash3 does."""
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        number = (number ^ (number >> shift)) * np.uint32(factor)
    return number ^ (number >> 16)


def if_active(function: Callable[..., Any], *row: Any, **shared: Any) -> Any:
    """Return `function(*row[:-1], **shared)` if the last entry of `row` is True, and zeros otherwise."""
    *given, is_active = row

    def compute() -> Any:
        return function(*given, **shared)

    shapes = jax.eval_shape(compute)
    return lax.cond(is_active, compute, lambda: jax.tree.map(jnp.zeros_like, shapes))
