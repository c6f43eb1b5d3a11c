"""Values of a user's loss and gradient, which tell a rewritten loss from another one.

They are taken for one batch of worker 0, near the starting point. The point is moved,
since a change can hide at the start: the gradient of a penalty vanishes at 0.
"""

from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Oracle, Params, PyTree

SHIFT = 0.02
"""The most that an entry of the starting point is moved."""
TIGHT = 1e-5
"""Relative rounding between two ways to write a loss in float32."""
LOOSE = 2e-2
"""Relative rounding between versions of JAX, whose layers may compute in half precision."""


def measure(oracle: Oracle, params: Params, data: PyTree) -> list[float] | None:
    """Return the loss, the norm of the gradient, and its products with two directions.

    The result is None if one of them is not finite, or if the oracle fails.
    """
    try:
        values = np.asarray(jit_fast_compile(partial(_measure, oracle))(params, data), float)
    except Exception:  # a wrapped step may give it other data
        return None
    return values.tolist() if np.isfinite(values).all() else None


def agree(old: Sequence[float], new: Sequence[float], tolerance: float) -> bool:
    """Return whether two results of `measure` differ by rounding only."""
    loss, norm = np.abs(old[:2])
    return bool(np.all(np.abs(np.subtract(old, new)) <= tolerance * np.array([max(loss, SHIFT * norm), *[norm] * 3])))


def _measure(oracle: Oracle, params: Params, data: PyTree) -> Array:
    def along(number: int) -> Array:
        pairs = zip(jax.tree.leaves(gradient), jax.tree.leaves(_direction(params, number)), strict=True)
        return sum((jnp.sum(leaf * direction) for leaf, direction in pairs), jnp.float32(0))

    moved = jax.tree.map(lambda leaf, shift: leaf + (SHIFT * shift).astype(leaf.dtype), params, _direction(params, 0))
    keys = jax.random.split(jax.random.key(0), 1)
    losses, grads = oracle(keys, stacked.broadcast(moved, 1), data, jnp.zeros(1, jnp.int32))
    gradient = jax.tree.map(lambda leaf: leaf[0].astype(jnp.float32), grads)
    return jnp.stack([losses[0].astype(jnp.float32), jnp.sqrt(stacked.norm_sq(gradient)), along(1), along(2)])


def _direction(params: Params, number: int) -> Params:
    """Return entries in [-1, 1) that look random. Integer arithmetic makes them the same in every version."""
    leaves, tree = jax.tree.flatten(params)

    def entries(place: int, leaf: Array) -> Array:
        counts = (jnp.arange(leaf.size, dtype=jnp.uint32) + np.uint32(1 + 3 * place + number)) * np.uint32(2654435761)
        bits = ((counts ^ (counts >> 15)) * np.uint32(2246822519 + 2 * (3 * place + number))) >> 8
        return (bits.astype(jnp.float32) / 2**23 - 1).reshape(leaf.shape)

    return jax.tree.unflatten(tree, map(entries, range(len(leaves)), leaves))
