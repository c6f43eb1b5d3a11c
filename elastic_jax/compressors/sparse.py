"""Sparse messages whose values are compressed, too."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import stacked
from elastic_jax._core import precision
from elastic_jax.base import PyTree
from elastic_jax.compressors import split
from elastic_jax.compressors.compressor import UNKNOWN, Compressor, decode_whole


def with_values(
    selection: Compressor, values: Compressor, *, num_kept: Callable[[PyTree], int], whole: bool
) -> Compressor:
    """Return a compressor that selects entries and then compresses their values.

    The two errors are in different entries, so
    ‖w - C(w)‖² = ‖w - S(w)‖² + ‖S(w) - V(S(w))‖². Hence δ is the product of both
    contraction factors.

    A selected entry that is 0 stays 0, because its slot in the message can repeat
    another entry.

    Args:
        selection: the sparsifier S, which must send entries unchanged.
        values: the compressor V. It gets the selected numbers of each leaf, or of the
            whole model as one vector.
        num_kept: `num_kept(message) -> int`, the number of entries that are sent.
        whole: whether S selects from the whole model.
    """
    settings: dict[str, Any] = {"selection": selection, "values": values, "num_kept": num_kept, "whole": whole}
    return Compressor(
        encode=partial(_encode_values, **settings),
        decode=decode_whole,
        bits=partial(_bits, **settings),
        contraction_factor=partial(_contraction, **settings),
        variance_factor=UNKNOWN,
        is_pathwise=selection.is_pathwise and values.is_pathwise,
        is_shrinking=selection.is_shrinking and values.is_shrinking,
        is_sparse=True,
        gathers=selection.gathers,
    )


def _encode_values(
    key: Array,
    message: PyTree,
    *,
    selection: Compressor,
    values: Compressor,
    num_kept: Callable[[PyTree], int],
    whole: bool,
) -> PyTree:
    selected = selection.encode(key, message)
    if whole:
        with jax.numpy_dtype_promotion("standard"):  # as for the selection
            flat, unravel = ravel_pytree(selected)
        return unravel(_encode_leaves(key, [flat], [num_kept(message)], values)[0])
    leaves, treedef = jax.tree.flatten(selected)
    return jax.tree.unflatten(treedef, _encode_leaves(key, leaves, list(map(num_kept, leaves)), values))


def _encode_leaves(key: Array, leaves: list[Array], numbers_kept: list[int], values: Compressor) -> list[Array]:
    """Compress the non-zero entries of sparse leaves.

    `numbers_kept` gives the maximum number of non-zero entries of each leaf.
    """

    def compress(key: Array, nonzeros: list[Array]) -> Any:
        return values.decode(key, values.encode(key, nonzeros), nonzeros)

    nonzeros, scatters = zip(*map(split.nonzeros, leaves, numbers_kept), strict=True) if leaves else ((), ())
    return [
        scatter(numbers) for scatter, numbers in zip(scatters, split.whole(compress, key, list(nonzeros)), strict=True)
    ]


def _bits(
    message: PyTree, *, selection: Compressor, values: Compressor, num_kept: Callable[[PyTree], int], whole: bool
) -> int:
    """Return the bits of the indices and of the compressed values.

    The indices cost the selection's bits minus the bits of its uncompressed numbers.
    """
    message = precision.as_sent(message)
    value_shapes = _value_shapes(message, num_kept, whole=whole)
    with precision.model(None):  # the values have their dtypes already
        return selection.bits(message) - 8 * stacked.num_bytes(value_shapes) + values.bits(value_shapes)


def _contraction(
    message: PyTree, *, selection: Compressor, values: Compressor, num_kept: Callable[[PyTree], int], whole: bool
) -> float | None:
    selection_factor = selection.contraction_factor(message)
    values_factor = values.contraction_factor(_value_shapes(message, num_kept, whole=whole))
    return None if selection_factor is None or values_factor is None else selection_factor * values_factor


def _value_shapes(message: PyTree, num_kept: Callable[[PyTree], int], *, whole: bool) -> list[jax.ShapeDtypeStruct]:
    """Return the shapes of the values sent: a vector per leaf, or one for the model."""
    leaves = [leaf for leaf in jax.tree.leaves(message) if leaf.size]
    if whole and leaves:
        widest = max((leaf.dtype for leaf in leaves), key=lambda dtype: dtype.itemsize)
        return [jax.ShapeDtypeStruct((num_kept(message),), widest)]
    return [jax.ShapeDtypeStruct((num_kept(leaf),), leaf.dtype) for leaf in leaves]
