"""The order of the leaves of the parameters as layers of a network, for variants with the argument `leaf_order`.

"forward" is the order in which the loss uses them, where an oracle of `oracles.from_loss` shows it. "names" is the
order of the tree, in which dicts are sorted by key. Lists and tuples of arrays are in the user's order either way.
"""

from __future__ import annotations

import itertools
import warnings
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
GUESSED = "the order of the layers is guessed from their names"
MAX_NAMES_SHOWN = 8
"""Number of modules in a list of a warning."""


def ranks(oracle: Oracle | None, params: Params, data: PyTree = None) -> Sequence[int] | None:
    """Return a number for each leaf that grows along the forward pass, equal for those used at once; None if unknown.

    Args:
        oracle: any.
        params: [...]; only shapes and dtypes matter.
        data: of a step; without them, only an oracle of `supervised.build` knows the shapes of a batch.
    """
    if all(isinstance(key, SequenceKey) for path in paths(params) for key in path):
        return None
    leaf_ranks = oracles.leaf_ranks(base.unchecked(oracle), params, data)
    return leaf_ranks if leaf_ranks is not None and len(set(leaf_ranks)) > 1 else None


def order(oracle: Oracle | None, params: Params, data: PyTree, leaf_order: str) -> list[int]:
    """Return the numbers of the leaves from the first layer to the last; warn if the order of modules is a guess."""
    keys = paths(params)
    leaf_ranks = None if leaf_order == "names" else ranks(oracle, params, data)
    if leaf_ranks is not None:
        return np.argsort(leaf_ranks, kind="stable").tolist()

    if leaf_order != "names" and any(
        module(path) != module(next_path) and is_ordered_by_name(path, next_path)
        for path, next_path in itertools.pairwise(keys)
    ):
        modules = [module(path) for path in keys]
        warnings.warn(
            f"{GUESSED}, since the oracle does not show its forward pass: {format_names(modules)}. "
            "If that is right, pass "
            "leaf_order='names'; otherwise use oracles.from_loss, or a list of arrays as parameters",
            UserWarning,
            stacklevel=1,
        )
    return list(range(len(keys)))


def received(barrier: Barrier, key: Array, step: Array, updates: PyTree, numbers: Callable[[], list[int]]) -> Array:
    """Return `barrier.received`, bool[n, m]; if layers arrive from the last to the first, in the order `numbers()`."""
    if barrier.over != "layers" or getattr(barrier.received, "keywords", {}).get("order") != "reverse":
        return barrier.received(key, step, updates)
    layer_order = numbers()
    return by_leaf(barrier.received(key, step, arranged(updates, layer_order)), layer_order)


def arranged(tree: PyTree, numbers: Sequence[int]) -> list[Any]:
    """Return the leaves of a tree in this order."""
    leaves = jax.tree.leaves(tree)
    return [leaves[number] for number in numbers]


def by_leaf(columns: Array, numbers: Sequence[int]) -> Array:
    """Return [n, L], with a column for each layer, with the columns in the order of the tree."""
    return columns if list(numbers) == sorted(numbers) else columns[:, np.argsort(numbers)]


def paths(params: Params) -> list[tuple[Any, ...]]:
    """Return the keys that lead to each leaf, without the `.value` of nnx's variables."""
    full_paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(params)]
    return [path[:-1] if path[1:] and getattr(path[-1], "name", "") == "value" else path for path in full_paths]


def format_path(path: Sequence[Any]) -> str:
    """Return keys as in "block_0/dense/kernel"."""
    return jax.tree_util.keystr(tuple(path), simple=True, separator="/")


def module(path: Sequence[Any]) -> str:
    """Return the path of the node that holds a leaf."""
    return format_path(path[:-1])


def is_ordered_by_name(path: Sequence[Any], other: Sequence[Any]) -> bool:
    """Return whether only names, and not places in a list, tell which of two leaves is the first."""
    first_difference = next((key for key, other_key in zip(path, other, strict=False) if key != other_key), None)
    return not isinstance(first_difference, SequenceKey)


def format_names(names: Sequence[str]) -> str:
    """Return the names without repetitions; of many, the first and the last ones."""
    names = list(dict.fromkeys(names))
    half = MAX_NAMES_SHOWN // 2
    return ", ".join(names if len(names) <= MAX_NAMES_SHOWN else [*names[:half], "...", *names[-half:]])


def sum_if_sent(is_reached: Array, weights: Array, updates: Params) -> Params:
    """Return Σ_i weights[i] updates[i]. If no layer was reached it is 0, and devices of a mesh exchange nothing."""
    if layouts.mesh_of(updates) is None:
        return stacked.weighted_sum(weights, updates)
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape[1:], leaf.dtype), updates)
    return jax.lax.cond(jnp.any(is_reached), lambda: stacked.weighted_sum(weights, updates), lambda: zeros)
