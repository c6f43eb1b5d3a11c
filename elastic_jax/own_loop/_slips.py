"""Detect parameters that are not the views that the transformation expects.

This happens if the rows are unequal at the start, or if the parameters are changed
outside the transformation.
"""

from __future__ import annotations

import logging
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import pytrees, shardings
from elastic_jax._engine.jax_internals import only_on_one_device
from elastic_jax.base import PyTree
from elastic_jax.own_loop import _samples

UNEQUAL_ROWS = (
    "the workers do not start from the same parameters, or not from those that `tx.init` got. Initialise or load one "
    "model, with the same key on all devices, and copy it by `tx.replicate(params)` before `tx.init`"
)
_CHANGED_OUTSIDE = (
    "params are not those that the last update of tx gave: they were changed outside it, or it was not applied. A "
    "transformation that is chained around tx, such as weight decay, or a wrapper that moves the parameters, such as "
    "lookahead, belongs in `as_optax(..., optimizer=)`; and params and opt_state must be restored together"
)


def has_equal_rows(rows: PyTree) -> Array:
    """Return whether all rows [k, ...] are the same, bool[]."""
    return ~jnp.any(jnp.stack([jnp.any(jnp.abs(leaf - leaf[:1]) > 0) for leaf in jax.tree.leaves(rows)]))


def spoil_if(is_changed: Array, updates: PyTree, num_steps: Array, *, reports: bool) -> PyTree:
    """Return the updates, or NaN if `is_changed`.

    With `reports`, the compiled program also says why. It fails with an error if it runs
    on one device. On several it logs the message, since the others would wait for the
    one that has failed, until XLA aborts the process.

    The result depends on the comparison, so XLA reads the parameters before it
    overwrites them, and needs no copy.
    """

    def report(is_changed: Array, num_steps: Array) -> Array:
        # unlike other callbacks, a pure one does not slow down each call
        call = partial(jax.pure_callback, _raise_or_log, jax.ShapeDtypeStruct((), bool), vmap_method="sequential")
        return lax.cond(is_changed, lambda: call(is_changed, only_on_one_device(is_changed), num_steps), lambda: False)

    if reports:
        is_changed |= shardings.for_callbacks(report)(is_changed, num_steps)
    return jax.tree.map(lambda leaf: jnp.where(is_changed, jnp.nan, leaf), updates)


def _raise_or_log(is_changed: Array, raises: Array, num_steps: Array) -> Array:
    try:
        return refuse_changed(is_changed, num_steps)
    except ValueError as error:
        if raises:
            raise
        logging.getLogger("elastic_jax").error("as_optax returns NaN updates, since %s", error)
        return is_changed


def refuse_changed(is_changed: Array, num_steps: Array) -> Array:
    """Raise a `ValueError` if `is_changed`; otherwise return `is_changed`."""
    if is_changed:
        raise ValueError(f"in step {num_steps}, {_CHANGED_OUTSIDE}" if num_steps else UNEQUAL_ROWS)
    return is_changed


def differ(params: PyTree, samples: Array, axis_name: str | None) -> Array:
    """Return whether `params` differ from the views by more than rounding.

    The tolerance covers the rounding of p + (v - p), and of v itself. `samples` is the
    field of the state.
    """
    if axis_name is None:
        found = _samples.take(params)
    else:  # of all devices, since one that began with other parameters has a state that fits them
        own = _samples.take(pytrees.batch_of_one(params))
        found = lax.all_gather(own, axis_name, axis=1, tiled=True, to="invarying")
    types = [jnp.finfo(leaf.dtype) for leaf in jax.tree.leaves(params)]
    eps = np.array([float(each.eps) + 2**-19 for each in types], np.float32)
    tiny = np.array([max(float(each.tiny), 2**-126) for each in types], np.float32)  # less is flushed to 0
    allowed = eps * _samples.magnitudes(samples) + tiny
    return jnp.any(jnp.abs(found - samples[0]).max(axis=(1, 2)) > allowed)
