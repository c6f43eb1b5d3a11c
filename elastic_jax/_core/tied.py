"""Refuse an array that stands twice in the parameters, as tied weights do in PyTorch."""

from collections import defaultdict
from collections.abc import Hashable
from typing import Any

import jax
import numpy as np

from elastic_jax._engine.jax_internals import Tracer


def refuse_tied(params: Any) -> None:
    """Raise a `ValueError` if an array is in the tree `params` more than once.

    An array whose entries are all equal does not count, since biases often start from
    the same zeros.
    """
    places = defaultdict(list)
    for path, leaf in jax.tree.leaves_with_path(params):
        if isinstance(leaf, np.ndarray | jax.Array) and not isinstance(leaf, Tracer) and leaf.size > 1:
            places[_identity(leaf)].append((f"params{jax.tree_util.keystr(path)}", leaf))

    for (name, leaf), *others in places.values():
        if others and leaf.min() < leaf.max():
            names = [other for other, _ in others[:3]]
            raise ValueError(
                f"{name} is the same array as {' and '.join(names)}, but each would be trained and sent separately, so "
                "they would come apart. For tied weights, keep one in the parameters and use it twice in the loss; "
                "otherwise pass a copy"
            )


def _identity(leaf: Any) -> Hashable:
    """Return what an array shares with its aliases, such as `tensor.numpy()` twice."""
    if isinstance(leaf, np.ndarray):
        return leaf.ctypes.data, leaf.dtype, tuple(sorted(zip(leaf.shape, leaf.strides, strict=True)))
    return id(leaf)
