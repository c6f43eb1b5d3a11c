"""Order the leaves of the parameters as the layers of a network.

Variants with the argument `leaf_order` use this module. "forward" is the order in which
the loss uses the leaves, if an oracle from `oracles.from_loss` reveals that order.
"names" is the order of the tree, in which dicts are sorted by key. Lists and tuples of
arrays keep the user's order either way.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.tree_util import SequenceKey

from elastic_jax import base, oracles, stacked
from elastic_jax._core import layouts
from elastic_jax.barriers import Barrier
from elastic_jax.base import Oracle, Params, PyTree

ORDERS = ("forward", "names")
GUESSED = "the order of the layers could only be guessed from their names"
MAX_NAMES_SHOWN = 8
"""The largest number of module names that a warning lists."""


def ranks(oracle: Oracle | None, params: Params, data: PyTree = None) -> Sequence[int] | None:
    """Return a rank for each leaf that grows along the forward pass; None if unknown.

    Leaves that are used at the same time have the same rank.

    Args:
        oracle: any oracle.
        params: the parameters [...]. Only their shapes and dtypes matter.
        data: the data of a step. Without `data`, only an oracle from `supervised.build`
            knows the shapes of a batch.
    """
    if all(isinstance(key, SequenceKey) for path in paths(params) for key in path):
        return None
    leaf_ranks = oracles.leaf_ranks(base.unchecked(oracle), params, data)
    return leaf_ranks if leaf_ranks is not None and len(set(leaf_ranks)) > 1 else None


def order(oracle: Oracle | None, params: Params, data: PyTree, leaf_order: str) -> list[int]:
    """Return the indices of the leaves, from the first layer to the last.

    Raises:
        ValueError: the order of the modules would have to be guessed.
    """
    keys = paths(params)
    leaf_ranks = None if leaf_order == "names" else ranks(oracle, params, data)
    if leaf_ranks is not None:
        return np.argsort(leaf_ranks, kind="stable").tolist()

    if leaf_order != "names" and any(
        module(path) != module(next_path) and is_ordered_by_name(path, next_path)
        for path, next_path in itertools.pairwise(keys)
    ):
        modules = [module(path) for path in keys]
        raise ValueError(
            f"{GUESSED}, since the oracle does not show its forward pass: {format_names(modules)}. If that is right, "
            "pass leaf_order='names'; otherwise use oracles.from_loss, or a list of arrays as parameters"
        )
    return list(range(len(keys)))


def received(barrier: Barrier, key: Array, step: Array, updates: PyTree, numbers: Callable[[], list[int]]) -> Array:
    """Return `barrier.received`, bool[n, m].

    If layers arrive from the last to the first, `numbers()` gives the order of the
    layers.
    """
    if barrier.over != "layers" or getattr(barrier.received, "keywords", {}).get("order") != "reverse":
        return barrier.received(key, step, updates)
    layer_order = numbers()
    return by_leaf(barrier.received(key, step, arranged(updates, layer_order)), layer_order)


def arranged(tree: PyTree, numbers: Sequence[int]) -> list[Any]:
    """Return the leaves of a tree in the order `numbers`."""
    leaves = jax.tree.leaves(tree)
    return [leaves[number] for number in numbers]


def by_leaf(columns: Array, numbers: Sequence[int]) -> Array:
    """Reorder the columns of an array [n, L] from layer order to tree order."""
    return columns if list(numbers) == sorted(numbers) else columns[:, np.argsort(numbers)]


def paths(params: Params) -> list[tuple[Any, ...]]:
    """Return the keys that lead to each leaf, without the `.value` of nnx variables."""
    full_paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(params)]
    return [path[:-1] if path[1:] and getattr(path[-1], "name", "") == "value" else path for path in full_paths]


def format_path(path: Sequence[Any]) -> str:
    """Format the keys of a path as in "block_0/dense/kernel"."""
    return jax.tree_util.keystr(tuple(path), simple=True, separator="/")


def module(path: Sequence[Any]) -> str:
    """Return the path of the node that holds a leaf."""
    return format_path(path[:-1])


def is_ordered_by_name(path: Sequence[Any], other: Sequence[Any]) -> bool:
    """Return whether two leaves are ordered only by name, not by position in a list."""
    first_difference = next((key for key, other_key in zip(path, other, strict=False) if key != other_key), None)
    return not isinstance(first_difference, SequenceKey)


def format_names(names: Sequence[str]) -> str:
    """Join the distinct names. A long list shows only its first and last names."""
    names = list(dict.fromkeys(names))
    half = MAX_NAMES_SHOWN // 2
    return ", ".join(names if len(names) <= MAX_NAMES_SHOWN else [*names[:half], "...", *names[-half:]])


def sum_if_sent(is_reached: Array, weights: Array, updates: Params) -> Params:
    """Return Σ_i weights[i] updates[i].

    If no layer was reached, the sum is 0 and the devices of a mesh exchange nothing.
    """
    if layouts.mesh_of(updates) is None:
        return stacked.weighted_sum(weights, updates)
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape[1:], leaf.dtype), updates)
    return jax.lax.cond(jnp.any(is_reached), lambda: stacked.weighted_sum(weights, updates), lambda: zeros)
