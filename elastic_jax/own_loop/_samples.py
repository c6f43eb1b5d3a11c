"""Sampled entries of the views, which show whether parameters have changed.

`State.samples` is float32[2, leaves, k, 64]. Its first half has entries of the next
views. Saved states must restore, so the shape is fixed, and the second half serves two
purposes:

    [..., :62]      the same entries of the first views
    [..., 62:]      m and -m, for the largest magnitude m in the sample of the previous views

A state of version 0.5 has the whole sample of the previous views there instead, and keeps
it that way. The opposite signs tell the two apart.
"""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax.base import Params, PyTree

_NUM_FIRST = 62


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
    sample = take(views)
    return jnp.stack([sample, _with_magnitude(sample, sample)])


def advance(samples: Array, views: PyTree) -> Array:
    """Return `State.samples` for the next views [k, ...]."""
    previous, kept = samples
    return jnp.stack([take(views), jnp.where(has_start(samples), _with_magnitude(kept, previous), previous)])


def has_start(samples: Array) -> Array:
    """Return whether the samples include the first views, bool[]."""
    return jnp.all(samples[1, ..., -1] == -samples[1, ..., -2])


def magnitudes(samples: Array) -> Array:
    """Return each leaf's largest sampled magnitude in the next and the previous views."""
    current, kept = jnp.abs(samples)
    previous = jnp.where(has_start(samples), kept[..., -1:], kept)
    return jnp.maximum(current, previous).max(axis=(1, 2))


def fractions_moved(samples: Array, params: Params) -> Array:
    """Estimate for each leaf of `params` [...] the share of entries that differ from the start.

    The result is float32[leaves]. It is 1 if the start is not known.
    """
    has_moved = take(pytrees.batch_of_one(params))[:, 0, :_NUM_FIRST] != samples[1, :, 0, :_NUM_FIRST]
    return jnp.where(has_start(samples), jnp.mean(has_moved, axis=1, dtype=jnp.float32), 1)


def _with_magnitude(kept: Array, previous: Array) -> Array:
    largest = jnp.abs(previous).max(axis=-1, keepdims=True)
    return jnp.concatenate([kept[..., :_NUM_FIRST], largest, -largest], axis=-1)
