"""The orthonormal discrete cosine transform (type 2) of each chunk of a leaf.

The transform is computed as two products with small matrices:

    DCT(X) = D_h X D_wᵀ,    (D_s)_kj = √((2 - [k = 0])/s) cos(π k (2 j + 1)/(2 s))      for a chunk X of h × w numbers

For sides of at most 64, the products run several times as fast as Fourier transforms,
and need far fewer kernels.
"""

from __future__ import annotations

from functools import partial

import jax
import numpy as np
from jax import Array

from elastic_jax import _engine, stacked
from elastic_jax._core import products
from elastic_jax.base import PyTree
from elastic_jax.compressors import chunks


def transform(rows: PyTree, divisor: int | None) -> PyTree:
    """Replace each chunk by its frequencies: [n, ...] -> [n, ...].

    `divisor` is passed to `chunks.apply`.
    """
    return _chunked_dct(rows, divisor, is_inverse=False)


def inverse(rows: PyTree, divisor: int | None) -> PyTree:
    """Undo `transform`: [n, ...] -> [n, ...]."""
    return _chunked_dct(rows, divisor, is_inverse=True)


def _chunked_dct(rows: PyTree, divisor: int | None, *, is_inverse: bool) -> PyTree:
    def transform_chunks(keys: None, blocks: Array) -> Array:
        del keys
        numbers = products.wide(blocks)
        for _ in range(2):  # along the rows, then along the columns
            if (side := numbers.shape[2]) > 1:
                matrix, numbers = products.prevent_merging(_matrix(side).astype(numbers.dtype), numbers)
                numbers = products.matmul(numbers, matrix if is_inverse else matrix.T)
            numbers = numbers.swapaxes(1, 2)
        return numbers.astype(blocks.dtype)

    def transform_leaf(leaf: Array) -> Array:
        return chunks.apply(transform_chunks, leaf, longest=chunks.SIDE, divisor=divisor) if leaf.size else leaf

    transform_row = partial(
        jax.tree.map, _engine.kernels.traced_by_shape(transform_leaf)
    )  # a stack would save no kernels
    return stacked.map_rows(transform_row, rows, in_turn=False, is_split=True)


def _matrix(side: int) -> np.ndarray:
    """Return the transform's matrix D, float64[s, s].

    The zeros of D are exact, because the sign of a rounding error would move a
    parameter.
    """
    frequencies, positions = np.ogrid[:side, :side]
    angles = frequencies * (2 * positions + 1) % (4 * side)  # in units of π/(2 s)
    cosines = np.where(angles % (2 * side) == side, 0.0, np.cos(np.pi * angles / (2 * side)))
    return np.sqrt(np.where(frequencies, 2, 1) / side) * cosines
