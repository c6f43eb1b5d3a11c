"""The parameters that a machine stores, found by the marks of a state; x_t may be a virtual iterate."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, stacked
from elastic_jax.base import Params

_OF_WORKERS = frozenset(map(base.mark, (base.Unmixed, base.Undelivered, base.Pushed)))


def is_present(state: Any) -> Array | None:
    """Return which workers have neither left nor crashed, bool[n]; None if the variant's workers never do."""
    return getattr(getattr(state, "membership", None), "is_present", getattr(state, "is_alive", None))


def params(state: Any, global_params: Params, *, axis: int) -> Params:
    """Return the parameters [...] of the first worker that is present if each has its own, else the shared ones.

    Args:
        state: of any variant.
        global_params: [...], its x_t.
        axis: that of the workers; 1 if all leaves have a seed axis first, which the result then has too.
    """
    for name in getattr(state, "_fields", ()):
        marks, rows = base.marks(type(state), name), getattr(state, name)
        if marks & _OF_WORKERS and jax.tree.leaves(rows):
            if (is_there := is_present(state)) is not None:
                take = jax.vmap(stacked.take_row) if axis else stacked.take_row
                return take(rows, jnp.argmax(is_there, axis))
            first = jax.tree.map(lambda leaf: jnp.take(leaf, 0, axis), rows)
            if base.mark(base.Pushed) not in marks:
                return first
            scale = jax.vmap(stacked.scale) if axis else stacked.scale
            return scale(1 / jnp.take(state.push_weights, 0, axis), first)
    return getattr(state, "params", global_params)
