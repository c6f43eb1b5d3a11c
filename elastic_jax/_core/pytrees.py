"""Apply an operation to every leaf of any tree, such as examples, shapes or results.

The operations on workers' rows are in `stacked`.
"""

from collections.abc import Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np


def take(tree: Any, index: Any) -> Any:
    """Return `leaf[index]` of every leaf."""
    return jax.tree.map(lambda leaf: leaf[index], tree)


def batch_of_one(tree: Any) -> Any:
    """Return the tree with a new first axis: [...] -> [1, ...]."""
    return take(tree, np.newaxis)


def append(rows: Any, last: Any) -> Any:
    """Return `rows` [k, ...] followed by `last` [...], as [k + 1, ...]."""
    return jax.tree.map(lambda leaf, row: jnp.concatenate([leaf, row[None]]), rows, last)


def stack_on_host(trees: Iterable[Any], axis: int = 0) -> Any:
    """Join trees of one structure along a new axis, as NumPy arrays."""
    return jax.tree.map(lambda *leaves: np.stack(leaves, axis), *trees)


def concatenate_on_host(trees: Iterable[Any], axis: int = 0) -> Any:
    """Join trees of one structure along an axis that they have, as NumPy arrays."""
    return jax.tree.map(lambda *leaves: np.concatenate(leaves, axis), *trees)


def shapes(tree: Any) -> Any:
    """Return the shape and dtype of every leaf, without its values and devices."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)


def row_shapes(tree: Any) -> Any:
    """Return the shape and dtype of one row of every leaf: [k, ...] -> [...]."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), tree)


def as_hashable(tree: Any) -> tuple[Any, tuple[jax.ShapeDtypeStruct, ...]]:
    """Return a tree's structure and its leaves' shapes and dtypes, as a cache key."""
    leaves, treedef = jax.tree.flatten(tree)
    return treedef, tuple(jax.ShapeDtypeStruct(jnp.shape(leaf), jnp.result_type(leaf)) for leaf in leaves)


def zeros(tree: Any) -> Any:
    """Return zeros for a tree of arrays or shapes."""
    return jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), tree)
