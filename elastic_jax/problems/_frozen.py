"""Check the argument `frozen` of `supervised.build`, and the functions that get it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax import Array

from elastic_jax._core import arguments
from elastic_jax._core.frozen_weights import Frozen
from elastic_jax.base import PyTree


def on_device(tree: PyTree) -> Frozen:
    """Return the weights as JAX arrays; raise a `TypeError` that names a wrong leaf."""

    def place(path: Any, leaf: Any) -> Array:
        if isinstance(leaf, jax.Ref | jax.ShapeDtypeStruct):
            raise TypeError(
                f"frozen{jax.tree_util.keystr(path)} is a {type(leaf).__name__}; it must be a NumPy or JAX array"
            )
        leaf = arguments.arrays(f"frozen{jax.tree_util.keystr(path)}", leaf)
        if isinstance(leaf, Array):
            return leaf
        # a copy, since the given array may change; a number of Python keeps its weak type
        return jax.device_put(np.array(leaf) if hasattr(leaf, "shape") else leaf)

    return Frozen(jax.tree.map_with_path(place, tree))


def check_taken(name: str, function: Callable[..., Any] | None, *positional: str) -> None:
    """Raise a `TypeError` unless `function(*positional, frozen=...)` is a valid call."""
    if function is None:
        return
    try:
        # a decorator may change the arguments, so the signature of what it wraps does not count
        signature = inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):  # its signature is unknown; the first call reports a fault
        return
    try:
        signature.bind(*positional, frozen=None)
    except TypeError:
        raise TypeError(
            f"{name} takes ({', '.join(signature.parameters)}); with frozen=, it must take "
            f"({', '.join(positional)}, frozen), the last one by that name"
        ) from None
