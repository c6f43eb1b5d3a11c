"""Multiply matrices in the full precision of their factors, on every device.

Half precision is first converted to float32. By default, recent GPUs round float32
factors to TF32 and TPUs round them to bfloat16, which leaves three digits. That is fine
for the layers of networks, which do not use these functions.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import layouts, platforms, pooling, sparse_matrices

PyTree = Any

matmul = partial(jnp.matmul, precision=lax.Precision.HIGHEST)
tensordot = partial(jnp.tensordot, precision=lax.Precision.HIGHEST)
einsum = partial(jnp.einsum, precision=lax.Precision.HIGHEST)
vdot = partial(jnp.vdot, precision=lax.Precision.HIGHEST)


def wide(vector: Array) -> Array:
    """Upcast `vector` to float32 if it is narrower.

    Half precision is too coarse for sums and probabilities.
    """
    return vector.astype(wide_dtype(vector.dtype))


def wide_dtype(dtype: Any) -> Any:
    """Return float32 for narrower floats, otherwise `dtype`."""
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and jnp.dtype(dtype).itemsize < 4
    return jnp.float32 if is_narrow else dtype


def prevent_merging(weights: Any, leaf: Array) -> tuple[Array, Array]:
    """Return both factors of a product, behind an optimisation barrier on a GPU.

    Otherwise a GPU concatenates all leaves that are multiplied by the same matrix.
    """
    return lax.optimization_barrier((weights, leaf)) if platforms.is_gpu() and weights.ndim > 1 else (weights, leaf)


def like(tree: PyTree, other: PyTree) -> PyTree:
    """Cast `tree` to the dtypes of `other`."""
    return jax.tree.map(lambda leaf, one: leaf.astype(one.dtype), tree, other)


# Mixing of stacked parameters, W X.

FEW = 5
"""Most neighbours, including the worker itself, for which rows are always rolled.

This is enough for a torus.
"""
_AT_ONCE = 32
"""Number of neighbours whose rows are added in one pass; more compile more slowly."""


def product_or_rolls(
    matrix: np.ndarray, grid: tuple[int, ...] | None, rows: PyTree, *, is_relative: bool = False
) -> PyTree:
    """Implement `topologies.mix` for any matrix [n, n].

    With `is_relative`, return Σ_j W_ij (x^j - x^i) instead. The rows of the matrix must
    then sum to 1.
    """
    matrix, grid = np.asarray(matrix), grid or (len(matrix),)
    weights = sparse_matrices.entries(matrix)
    shifts = _shifts(matrix, weights, grid)
    if shifts is not None:
        return jax.tree.map(
            lambda leaf: _multiply_by_rolls(leaf, matrix[0], shifts, grid, is_relative=is_relative), rows
        )
    n = len(matrix)
    is_new = np.append(True, np.any(matrix[1:] != matrix[:-1], axis=1))  # a group that averages has equal rows
    if is_grouped := n > 2 * sparse_matrices.SPARSE and 2 * is_new.sum() <= n:
        weights = sparse_matrices.entries(matrix[is_new])
    is_sparse = is_grouped or sparse_matrices.is_sparse(len(weights.rows), n * n)

    def multiply(leaf: Array) -> Array:
        if not is_sparse:
            return _by_product(leaf, matrix)
        if not is_grouped:
            return _multiply_sparse(leaf, weights, n)
        # in a real loop, or XLA would compute the sum of a group again for each of its workers
        return _rows(_multiply_sparse(leaf, weights, int(is_new.sum()), unroll=1), np.cumsum(is_new) - 1)

    def mix_leaf(leaf: Array) -> Array:
        if not is_relative:
            return multiply(leaf)
        differences = leaf - leaf[:1]
        return multiply(differences) - differences

    return _mix_leaves(mix_leaf, rows, n, is_sparse=is_sparse)


def entries_in_turn(key: Array, number: Array, *, matrices: np.ndarray) -> sparse_matrices.Entries | None:
    """List the entries of the current one of the matrices [c, n, n].

    The matrices are used in turn. See `sparse_matrices`.
    """
    del key
    entries = sparse_matrices.union_entries(matrices)
    return entries and entries._replace(values=jnp.asarray(entries.values)[number % len(matrices)])


def product(matrix: Array, rows: PyTree) -> PyTree:
    """Return W X for a matrix [n, n] that may be traced, and rows [n, ...]."""
    return _mix_leaves(_by_product, rows, len(matrix), matrix)


def sparse_product(weights: sparse_matrices.Entries, rows: PyTree) -> PyTree:
    """Return W X for rows [n, ...] and the non-zeros, possibly traced, of W [n, n]."""
    n = len(jax.tree.leaves(rows)[0])

    def mix_leaf(leaf: Array, values: Array) -> Array:
        return _multiply_sparse(leaf, weights._replace(values=values), n)

    return _mix_leaves(mix_leaf, rows, n, jnp.asarray(weights.values), is_sparse=True)


def permute_rows(rows: PyTree, sources: Array) -> PyTree:
    """Return rows[sources] for a permutation int32[n], and rows [n, ...]."""
    return _mix_leaves(partial(jnp.take, axis=0, mode="fill"), rows, len(sources), sources)


def average_pairs(rows: PyTree, partners: Array) -> PyTree:
    """Return the mean of each row [n, ...] and its partner's row; `partners` int32[n]."""

    def mix_leaf(leaf: Array, partners: Array) -> Array:
        numbers = wide(leaf)
        return (numbers / 2 + _rows(numbers, partners) / 2).astype(leaf.dtype)

    return _mix_leaves(mix_leaf, rows, len(partners), partners, is_sparse=True)


def push_shares(rows: PyTree, receivers: Array, share: float) -> PyTree:
    """Return what each worker receives if worker j sends a `share` of its row.

    `rows` is [n, ...], and `receivers`, int32[n], has the receiver of each worker.
    """

    def mix_leaf(leaf: Array, receivers: Array) -> Array:
        return jax.ops.segment_sum(share * wide(leaf), receivers, len(leaf)).astype(leaf.dtype)

    return _mix_leaves(mix_leaf, rows, len(receivers), receivers, is_sparse=True)


def group_sums(weights: np.ndarray, leaf: Array) -> Array:
    """Return the weighted sum of each group of s consecutive rows.

    Shapes: float[G, s] and [G s, ...] -> [G, ...].
    """
    numbers = wide(leaf).reshape(*weights.shape, *leaf.shape[1:])
    return einsum("gs,gs...->g...", jnp.asarray(weights, numbers.dtype), numbers).astype(leaf.dtype)


def _mix_leaves(
    mix_leaf: Callable[..., Array], rows: PyTree, num_rows: int, *operands: Array, is_sparse: bool = False
) -> PyTree:
    """Return `mix_leaf(leaf, *operands)` for every leaf.

    Each row of a result may depend on all rows. With `is_sparse`, small rows are pooled
    too, because XLA would otherwise send all rows again for each neighbour.
    """
    num_groups = layouts.num_groups(layouts.mesh_of(rows))
    if pooling.reduces_traffic(rows, num_rows, 2 * num_rows) or (
        is_sparse and num_groups > 1 and num_rows % num_groups == 0
    ):
        return pooling.combine(mix_leaf, rows, *operands)
    return jax.tree.map(lambda leaf: mix_leaf(leaf, *operands), rows)


def _by_product(leaf: Array, matrix: np.ndarray | Array) -> Array:
    """Mix one leaf [n, ...] by any matrix [n, n], in float32 or wider, rounding once."""
    rows = wide(leaf)
    return tensordot(*prevent_merging(jnp.asarray(matrix, rows.dtype), rows), 1).astype(leaf.dtype)


def _shifts(matrix: np.ndarray, weights: sparse_matrices.Entries, grid: tuple[int, ...]) -> list[int] | None:
    """Return the columns of the non-zeros in row 0, or None.

    The result is None unless these columns are few, and all rows are shifted copies of
    row 0 on the grid.
    """
    shifts = np.flatnonzero(matrix[0]).tolist()
    n = len(matrix)
    if (
        math.prod(grid) != n
        or len(shifts) > max(FEW, n // sparse_matrices.SPARSE)
        or len(weights.rows) != n * len(shifts)
    ):
        return None
    here, there = (np.stack(np.unravel_index(place, grid)) for place in (weights.rows, weights.columns))
    offsets = np.ravel_multi_index(tuple((there - here) % np.array(grid)[:, None]), grid)
    return shifts if np.array_equal(matrix[0][offsets], weights.values) else None


def _multiply_sparse(
    leaf: Array, weights: sparse_matrices.Entries, num_results: int, *, unroll: int = _AT_ONCE
) -> Array:
    """Return W X for one leaf [n, ...] and the m non-zeros of W [k, n].

    The non-zeros are given row by row, and the cost is O(m) rows. All rows add their
    first neighbour, then their second, and so on, up to twice the mean degree. The
    remaining entries belong to the hubs, which are fewer than half of the rows. They
    are handled as a separate matrix.
    """
    rows, columns, values = weights
    numbers, m = wide(jnp.asarray(leaf)), len(rows)
    padded = (np if isinstance(values, np.ndarray) else jnp).append(values, np.zeros(1, values.dtype))
    if not sparse_matrices.is_sparse(m, num_results * len(leaf)):
        chosen = np.full((num_results, len(leaf)), m, np.int32)
        chosen[rows, columns] = np.arange(m)
        return _by_product(leaf, padded[chosen])

    degrees = np.bincount(rows, minlength=num_results)
    width = int(degrees[degrees * num_results <= 2 * m].max())
    places = np.arange(m) - np.searchsorted(rows, rows)
    is_left = places >= width
    chosen = np.full((width, num_results), m, np.int32)
    chosen[places[~is_left], rows[~is_left]] = np.flatnonzero(~is_left)
    # a row with fewer neighbours reads its first one again, with the weight 0, so that it gets no NaN of a stranger
    first = np.arange(num_results)
    first[rows[places == 0]] = columns[places == 0]
    sources = np.where(chosen < m, np.append(columns, 0)[chosen], first).astype(np.int32)
    factors = jnp.asarray(padded[chosen], numbers.dtype).reshape(*chosen.shape, *[1] * (leaf.ndim - 1))

    def add(total: Array, neighbour: tuple[Array, Any]) -> tuple[Array, None]:
        return total + neighbour[0] * _rows(numbers, neighbour[1]), None

    total = jnp.zeros_like(numbers, shape=(num_results, *leaf.shape[1:]))
    total = lax.scan(add, total, (factors, sources), unroll=unroll)[0]
    if is_left.any():
        hubs, own = np.unique(rows[is_left], return_inverse=True)
        more = _multiply_sparse(numbers, sparse_matrices.Entries(own, columns[is_left], values[is_left]), len(hubs))
        # not `add`: see `layouts.replicate_for_scatter`
        total = total.at[hubs].set(total[hubs] + more, indices_are_sorted=True, unique_indices=True)
    return total.astype(leaf.dtype)


def _rows(leaf: Array, indices: np.ndarray | Array) -> Array:
    """Return leaf[indices] for indices that are known to be in range."""
    return leaf.at[indices].get(mode="promise_in_bounds", wrap_negative_indices=False)


def _multiply_by_rolls(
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
