"""The dtypes of a half-precision model whose state is kept in float32.

The model computes, and its messages are counted, in its own dtypes. Within `model(...)`,
the functions here find them. Outside it they return their argument.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp

from elastic_jax._core import products

PyTree: TypeAlias = Any

model: Any = jax.make_user_context(None)
"""The `Model` of the step or the metric that is being traced, or None."""


class Model(NamedTuple):
    """The structure, shapes and dtypes of the parameters that the user gave."""

    treedef: Any
    leaves: tuple[jax.ShapeDtypeStruct, ...]


def is_half(leaf: Any) -> bool:
    """Return whether a leaf holds floats of fewer than 32 bits."""
    return hasattr(leaf, "dtype") and products.wide_dtype(leaf.dtype) != leaf.dtype


def widened(tree: PyTree) -> PyTree:
    """Return arrays, or their shapes, with float32 in place of half precision."""
    return jax.tree.map(lambda leaf: _cast(leaf, jnp.float32) if is_half(leaf) else leaf, tree)


def rounded(params: PyTree) -> PyTree:
    """Return parameters [...] or rows [k, ...] in the dtypes of the model."""
    if model.value is None or jax.tree.structure(params) != model.value.treedef:
        return params
    return _map_leaves(_cast, params)


def as_sent(message: PyTree) -> PyTree:
    """Return the shapes of a message, in the dtypes of the leaves that it is about.

    A part of a model is matched by its shapes, and gets the widest dtype that fits.
    """
    if model.value is None:
        return message

    def is_model(node: PyTree) -> bool:
        return bool(jax.tree.structure(node) == model.value.treedef)

    def of_node(node: PyTree) -> PyTree:
        if is_model(node):
            return _map_leaves(_shape_in, node)
        fitting = [leaf.dtype for leaf in model.value.leaves if node.shape[node.ndim - leaf.ndim :] == leaf.shape]
        dtypes = fitting or [leaf.dtype for leaf in model.value.leaves]
        return _shape_in(node, max(dtypes, key=lambda dtype: dtype.itemsize))

    return jax.tree.map(of_node, message, is_leaf=is_model)


def _map_leaves(convert: Callable[[Any, Any], Any], tree: PyTree) -> PyTree:
    pairs = zip(jax.tree.leaves(tree), model.value.leaves, strict=True)
    return jax.tree.unflatten(
        model.value.treedef, [convert(leaf, own.dtype) if is_half(own) else leaf for leaf, own in pairs]
    )


def _cast(leaf: Any, dtype: Any) -> Any:
    return leaf.update(dtype=dtype) if isinstance(leaf, jax.ShapeDtypeStruct) else leaf.astype(dtype)


def _shape_in(leaf: Any, dtype: Any) -> Any:
    return jax.ShapeDtypeStruct(leaf.shape, dtype) if leaf.dtype == jnp.float32 else leaf
