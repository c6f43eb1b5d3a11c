"""Matrix products in the full precision of their factors on every device; half precision is first made float32.

By default, recent GPUs round float32 factors to TF32 and TPUs round them to bfloat16, which leaves three digits. That
is fine for the layers of networks, which do not use these functions.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import nonzeros, pooling

PyTree = Any

matmul = partial(jnp.matmul, precision=lax.Precision.HIGHEST)
tensordot = partial(jnp.tensordot, precision=lax.Precision.HIGHEST)
einsum = partial(jnp.einsum, precision=lax.Precision.HIGHEST)
vdot = partial(jnp.vdot, precision=lax.Precision.HIGHEST)


def wide(vector: Array) -> Array:
    """Convert `vector` to float32 if it is narrower: half precision is too coarse for sums and probabilities."""
    return vector.astype(wide_dtype(vector.dtype))


def wide_dtype(dtype: Any) -> Any:
    """Return float32 for narrower floats, otherwise `dtype`."""
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and jnp.dtype(dtype).itemsize < 4
    return jnp.float32 if is_narrow else dtype


def like(tree: PyTree, other: PyTree) -> PyTree:
    """Round `tree` to the dtypes of `other`."""
    return jax.tree.map(lambda leaf, one: leaf.astype(one.dtype), tree, other)


# Mixing of stacked parameters, W X.

FEW = 5
"""Number of neighbours, including the worker itself, up to which rows are always rolled; enough for a torus."""
_MANY, _MOST_NEIGHBOURS = 2048, 128
"""With more workers than the first and at most so many neighbours as the second, only neighbours are read; otherwise W
is a constant of the program."""


def product_or_rolls(
    matrix: np.ndarray, grid: tuple[int, ...] | None, rows: PyTree, *, is_relative: bool = False
) -> PyTree:
    """Implement `topologies.mix` for any matrix [n, n]; or return Σ_j W_ij (x^j - x^i), if its rows sum to 1."""
    matrix, grid = np.asarray(matrix), grid or (len(matrix),)
    weights = nonzeros.entries(matrix)
    shifts = _shifts(matrix, weights, grid)
    if shifts is not None:
        return jax.tree.map(lambda leaf: _by_rolls(leaf, matrix[0], shifts, grid, is_relative=is_relative), rows)
    max_neighbours = int(np.bincount(weights.rows).max(initial=0))
    if len(matrix) > _MANY and max_neighbours <= _MOST_NEIGHBOURS:
        return _by_neighbours(rows, weights, max_neighbours, is_relative=is_relative)

    def of_leaf(leaf: Array) -> Array:
        if not is_relative:
            return _by_product(leaf, matrix)
        apart = leaf - leaf[:1]
        return _by_product(apart, matrix) - apart

    return _mixed(of_leaf, rows, len(matrix))


def product(matrix: Array, rows: PyTree) -> PyTree:
    """Return W X for a matrix [n, n] that may be traced, and rows [n, ...]."""
    return _mixed(_by_product, rows, len(matrix), matrix)


def permuted(rows: PyTree, sources: Array) -> PyTree:
    """Return rows[sources] for a permutation int32[n], and rows [n, ...]."""
    return _mixed(partial(jnp.take, axis=0, mode="fill"), rows, len(sources), sources)


def _mixed(of_leaf: Callable[..., Array], rows: PyTree, num_rows: int, *given: Array) -> PyTree:
    """Return `of_leaf(leaf, *given)` for every leaf, each row of which may depend on all rows."""
    if pooling.pays(rows, num_rows, instead_of=2 * num_rows):
        return pooling.combine(of_leaf, rows, *given)
    return jax.tree.map(lambda leaf: of_leaf(leaf, *given), rows)


def _by_product(leaf: Array, matrix: np.ndarray | Array) -> Array:
    """Mix one leaf [n, ...] by any matrix [n, n], in float32 or wider, with a single rounding."""
    rows = wide(leaf)
    return tensordot(jnp.asarray(matrix, rows.dtype), rows, 1).astype(leaf.dtype)


def _shifts(matrix: np.ndarray, weights: nonzeros.Entries, grid: tuple[int, ...]) -> list[int] | None:
    """Return the columns of row 0's non-zeros, if they are few and all rows are shifted copies of it on the grid."""
    shifts = np.flatnonzero(matrix[0]).tolist()
    n = len(matrix)
    if math.prod(grid) != n or len(shifts) > max(FEW, n // 16) or len(weights.rows) != n * len(shifts):
        return None
    here, there = (np.stack(np.unravel_index(place, grid)) for place in (weights.rows, weights.columns))
    offsets = np.ravel_multi_index(tuple((there - here) % np.array(grid)[:, None]), grid)
    return shifts if np.array_equal(matrix[0][offsets], weights.values) else None


def _by_neighbours(rows: PyTree, nonzero: nonzeros.Entries, most: int, *, is_relative: bool) -> PyTree:
    """Return Σ_j W_ij x^j, or Σ_j W_ij (x^j - x^i), one neighbour at a time; no worker has more than `most`."""
    n = 1 + int(nonzero.rows.max())
    places = np.arange(len(nonzero.rows)) - np.searchsorted(nonzero.rows, nonzero.rows)
    neighbours, weights = np.zeros((most, n), np.int32), np.zeros((most, n))
    neighbours[places, nonzero.rows], weights[places, nonzero.rows] = nonzero.columns, nonzero.values

    def of_leaf(leaf: Array) -> Array:
        numbers = wide(jnp.asarray(leaf))
        by_place = jnp.asarray(weights, numbers.dtype).reshape(most, n, *[1] * (leaf.ndim - 1))

        def add(place: Array, total: Array) -> Array:
            others = numbers[jnp.asarray(neighbours)[place]]
            return total + by_place[place] * (others - numbers if is_relative else others)

        return lax.fori_loop(0, most, add, jnp.zeros_like(numbers)).astype(leaf.dtype)

    return _mixed(of_leaf, rows, n)


def _by_rolls(
    leaf: Array, first_row: np.ndarray, shifts: list[int], grid: tuple[int, ...], *, is_relative: bool
) -> Array:
    """Return Σ_j W_ij x^j, or Σ_j W_ij (x^j - x^i)."""
    on_grid = wide(leaf).reshape(*grid, *leaf.shape[1:])
    axes = tuple(range(len(grid)))
    total = None
    for shift in shifts:
        offsets = tuple(-int(step) for step in np.unravel_index(shift, grid))
        other = jnp.roll(on_grid, offsets, axes)
        term = jnp.asarray(first_row[shift], on_grid.dtype) * (other - on_grid if is_relative else other)
        total = term if total is None else total + term
    assert total is not None
    return total.reshape(leaf.shape).astype(leaf.dtype)
