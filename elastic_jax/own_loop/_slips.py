"""Detect parameters that are not the views that the transformation expects.

This happens if the rows are unequal at the start, or if the parameters are changed
outside the transformation.
"""

from __future__ import annotations

import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import pytrees
from elastic_jax.base import PyTree

UNEQUAL_ROWS = (
    "the workers do not start from the same parameters, or not from those that `tx.init` got. Initialise or load one "
    "model, with the same key on all devices, and copy it by `tx.replicate(params)` before `tx.init`"
)
_CHANGED_OUTSIDE = (
    "params are not those that the last update of tx gave: they were changed outside it, or it was not applied. A "
    "transformation that is chained around tx, such as weight decay, belongs in `as_optax(..., optimizer=)`; and "
    "params and opt_state must be restored together"
)


def has_equal_rows(rows: PyTree) -> Array:
    """Return whether all rows [k, ...] are the same, bool[]."""
    return ~jnp.any(jnp.stack([jnp.any(jnp.abs(leaf - leaf[:1]) > 0) for leaf in jax.tree.leaves(rows)]))


def sample(rows: PyTree) -> Array:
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


def spoil_if(is_changed: Array, updates: PyTree, num_steps: Array, *, raises: bool) -> PyTree:
    """Return the updates, or NaN if `is_changed`.

    With `raises`, the compiled program also fails with an error message in that case.

    The result depends on the comparison, so XLA reads the parameters before it
    overwrites them, and needs no copy.
    """
    if raises:  # unlike other callbacks, a pure one does not slow down each call
        refuse = partial(jax.pure_callback, refuse_changed, jax.ShapeDtypeStruct((), bool), vmap_method="sequential")
        is_changed |= lax.cond(is_changed, lambda: refuse(is_changed, num_steps), lambda: False)
    return jax.tree.map(lambda leaf: jnp.where(is_changed, jnp.nan, leaf), updates)


def refuse_changed(is_changed: Array, num_steps: Array) -> Array:
    """Raise a `ValueError` if `is_changed`; otherwise return `is_changed`."""
    if is_changed:
        raise ValueError(f"in step {num_steps}, {_CHANGED_OUTSIDE}" if num_steps else UNEQUAL_ROWS)
    return is_changed


def differ(params: PyTree, samples: Array, axis_name: str | None) -> Array:
    """Return whether `params` differ from the views by more than rounding.

    The tolerance covers the rounding of p + (v - p), and of v itself. `samples`,
    float32[2, leaves, k, 64], holds the sampled entries of the current views and of the
    previous views.
    """
    if axis_name is None:
        found = sample(params)
    else:  # of all devices, since one that began with other parameters has a state that fits them
        found = lax.all_gather(sample(pytrees.batch_of_one(params)), axis_name, axis=1, tiled=True, to="invarying")
    types = [jnp.finfo(leaf.dtype) for leaf in jax.tree.leaves(params)]
    eps = np.array([float(each.eps) + 2**-19 for each in types], np.float32)
    tiny = np.array([max(float(each.tiny), 2**-126) for each in types], np.float32)  # less is flushed to 0
    allowed = eps * jnp.abs(samples).max(axis=(0, 2, 3)) + tiny
    return jnp.any(jnp.abs(found - samples[0]).max(axis=(1, 2)) > allowed)
