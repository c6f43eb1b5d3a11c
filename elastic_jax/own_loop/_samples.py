"""Sampled entries of the views, which show whether parameters have changed.

`State.samples` is float32[2, leaves, k, 64]: entries of the next views, and of the previous ones.
"""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax.base import PyTree


def take(rows: PyTree) -> Array:
    """Return 64 entries of each row of each leaf, float32[leaves, k, 64].

    Comparing all entries would need a copy of the views.
    """

    def of_leaf(leaf: Array) -> Array:
        size = math.prod(leaf.shape[1:])
        if size <= 1:
            return jnp.zeros((len(leaf), 64), leaf.dtype) + leaf.reshape(len(leaf), size).sum(axis=1, keepdims=True)
        # multiples of the golden ratio, unlike a stride, do not stay in one column
        places = np.arange(64) % size if size <= 64 else (np.arange(64) * 0.618034 % 1 * size).astype(int)
        return leaf[:, *np.unravel_index(places, leaf.shape[1:])]

    return jnp.stack([of_leaf(leaf).astype(jnp.float32) for leaf in jax.tree.leaves(rows)])


def start(views: PyTree) -> Array:
    """Return `State.samples` for the first views [k, ...]."""
    return jnp.stack([take(views)] * 2)


def advance(samples: Array, views: PyTree) -> Array:
    """Return `State.samples` for the next views [k, ...]."""
    return jnp.stack([take(views), samples[0]])


def magnitudes(samples: Array) -> Array:
    """Return each leaf's largest sampled magnitude in the next and the previous views."""
    return jnp.abs(samples).max(axis=(0, 2, 3))
