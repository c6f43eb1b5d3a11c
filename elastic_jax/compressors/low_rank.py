"""Compressors that send low-rank approximations of matrices."""

from __future__ import annotations

import itertools
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import _engine, stacked
from elastic_jax._core import arguments, descriptions, limits, precision, products
from elastic_jax.base import PyTree
from elastic_jax.compressors import split
from elastic_jax.compressors.compressor import UNKNOWN, AllReduce, Compressor, decode_whole, map_with_keys, wide


@descriptions.part(name="compressors.power")
def power(rank: int, *, num_iterations: int = 2) -> Compressor:
    """Send each matrix as the product of two thin matrices, found by power iteration.

    C(M) = P Pᵀ M, where P has r orthonormal columns:

        Q = Gaussian, b × r;    P = orth(M Q),  Q = Mᵀ P    repeated; P and Q are sent

    A leaf with at least two axes is treated as an a × b matrix. Here b is the last
    axis, which holds the outputs of a flax layer. Vectors, and matrices with fewer
    numbers than their factors, are sent uncompressed.

    The compressor is biased, with δ = r/min(a, b) in expectation. This value is
    attained if all singular values are equal, because P then covers all singular
    vectors equally. Otherwise P covers more of the vectors with larger singular values.

    Bits: r (a + b) numbers.

    Source: Vogels, Karimireddy, Jaggi, PowerSGD, NeurIPS 2019,
    arXiv 1905.13727 (second hand), for one worker's message. With `power_sgd`, the
    complete method, all workers share P and continue from the last Q.

    Args:
        rank: the rank r >= 1.
        num_iterations: the number of power iterations, in [1, 10,000]. More iterations
            get closer to the best matrix of rank r, and cost 4 a b r operations each.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    rank = arguments.positive_integer("rank", rank)
    num_iterations = arguments.integer("num_iterations", num_iterations, low=1, high=limits.MOST_UNROLLED)
    return Compressor(
        encode=partial(
            _encode,
            rank=rank,
            num_iterations=num_iterations,
        ),
        decode=decode_whole,
        bits=partial(num_bits, rank=rank),
        contraction_factor=partial(_kept, rank=rank),
        variance_factor=UNKNOWN,
        is_pathwise=False,
        is_shrinking=True,
        gathers="nothing",
    )


@descriptions.part(name="compressors.power_sgd")
def power_sgd(rank: int = 1, *, min_compression_rate: float = 2.0) -> Compressor:
    """PowerSGD for `data_parallel_sgd`, like PyTorch's `powerSGD_hook`.

    Workers share the factors of each matrix:

        P = orth((1/n) Σ_i M^i Q),    Q = (1/n) Σ_i (M^i)ᵀ P        two all-reduces; Q is kept for the next step

    The mean is P Qᵀ, and worker i has sent P Pᵀ M^i. PyTorch instead subtracts the mean
    from every worker's memory, which gives the same parameters. The first Q is
    Gaussian.

    Leaves are treated as matrices as in `power`, with Q on the last axis. PyTorch's Q
    therefore fits a `Linear.weight`, but not a flax kernel, which is its transpose.

    Other variants compress messages one by one. There, this compressor is `power` with
    one iteration, and has the same δ.

    Bits: r (a + b) numbers for each compressed matrix.

    Source: Vogels, Karimireddy, Jaggi, PowerSGD, NeurIPS 2019,
    arXiv 1905.13727 (second hand); the defaults are PyTorch's.

    Args:
        rank: the rank r >= 1, PyTorch's `matrix_approximation_rank`.
        min_compression_rate: a threshold >= 1. A matrix is compressed only if it has
            more than this many times as many numbers as its factors.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    settings: dict[str, Any] = {
        "rank": arguments.positive_integer("rank", rank),
        "rate": arguments.real("min_compression_rate", min_compression_rate, low=1.0),
    }
    return power(rank)._replace(
        encode=partial(_encode, **settings, num_iterations=1),
        bits=partial(num_bits, **settings),
        contraction_factor=partial(_kept, **settings),
        all_reduce=AllReduce(partial(first_factors, **settings), partial(_mean, **settings), has_factors=True),
    )


def first_factors(key: Array, params: PyTree, *, rank: int, rate: float = 1.0) -> tuple[Array, ...]:
    """Return a Gaussian Q [b, r] for each matrix of `params` that is compressed."""

    def draw_factor(leaf: Array, key: Array) -> Array:
        return jax.random.normal(key, (leaf.shape[-1], rank), leaf.dtype)

    matrices = [leaf for leaf in jax.tree.leaves(params) if sides(leaf, rank, rate)]
    return tuple(map_with_keys(draw_factor, key, matrices))


def shared_step(
    rows: PyTree, factors: tuple[Array, ...], *, rank: int, rate: float = 1.0
) -> tuple[PyTree, PyTree, tuple[Array, ...]]:
    """Take one step of PowerSGD on the messages `rows` [n, ...].

    Return the mean P Qᵀ [...], each worker's P Pᵀ M [n, ...] and the new Q.
    """
    leaves, treedef = jax.tree.flatten(rows)
    is_factored = [sides(jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), rank, rate) for leaf in leaves]
    matrices = list(itertools.compress(leaves, is_factored))
    factored = iter(
        _engine.kernels.map_leaves(lambda _, leaf, factor: _shared_power_iteration(leaf, factor), matrices, factors)
    )

    results = [
        next(factored) if is_matrix else (stacked.worker_mean(leaf), leaf, None)
        for leaf, is_matrix in zip(leaves, is_factored, strict=True)
    ]
    means, sent, leaf_factors = zip(*results, strict=True)
    new_factors = tuple(factor for factor in leaf_factors if factor is not None)
    return jax.tree.unflatten(treedef, means), jax.tree.unflatten(treedef, sent), new_factors


def _mean(rows: PyTree, factors: tuple[Array, ...], num_steps: Array, **settings: Any) -> tuple[PyTree, PyTree, Any]:
    del num_steps
    return shared_step(rows, factors, **settings)


def _shared_power_iteration(rows: Array, factor: Array) -> tuple[Array, Array, Array]:
    """Return P Qᵀ, each worker's P Pᵀ M and the new Q, for one leaf [n, ..., b]."""
    matrices = split.reshaped(rows, (rows.shape[0], -1, rows.shape[-1]))
    mean = stacked.worker_mean(matrices)
    left = orthonormal(products.matmul(mean, factor.astype(mean.dtype)))
    new_factor = _right_factor(mean, left)
    sent = products.einsum("ar,nrb->nab", left, split.by_columns(products.einsum("ar,nab->nrb", left, matrices)))
    product = products.matmul(left, new_factor.T)
    return split.reshaped(product, rows.shape[1:]), split.reshaped(sent, rows.shape), new_factor.astype(factor.dtype)


def sides(leaf: Any, rank: int, rate: float = 1.0) -> tuple[int, int] | None:
    """Return a leaf's sides (a, b) if it is sent as factors of this rank, else None."""
    if len(leaf.shape) < 2 or not leaf.size:
        return None
    rows, columns = split.as_matrix(leaf.shape)
    return (rows, columns) if rate * rank * (rows + columns) < rows * columns else None


def orthonormal(matrix: Array) -> Array:
    """Return an orthonormal basis [a, r] of the columns, even if some are 0."""
    return jnp.asarray(split.whole(lambda thin: jnp.linalg.qr(thin)[0], wide(matrix)), matrix.dtype)


def _right_factor(matrix: Array, left: Array) -> Array:
    """Return Mᵀ P [b, r].

    If M is split, the product is split too. Otherwise XLA may gather M instead of this
    thin matrix.
    """
    right = products.matmul(matrix.T, left)
    return split.by_columns(right.T).T if split.shared_mesh(matrix) else right


def _encode(key: Array, message: PyTree, *, rank: int, num_iterations: int, rate: float = 1.0) -> PyTree:
    def compress_leaf(index: Any, leaf: Array) -> Array | None:
        return _low_rank_approximation(key_of(index), leaf, rank, num_iterations) if sides(leaf, rank, rate) else None

    leaves, treedef = jax.tree.flatten(message)
    key_of = _engine.kernels.leaf_keys(key, len(leaves))
    pairs = zip(leaves, _engine.kernels.map_leaves(compress_leaf, leaves), strict=True)
    return jax.tree.unflatten(treedef, [leaf if sent is None else sent for leaf, sent in pairs])


def _low_rank_approximation(key: Array, leaf: Array, rank: int, num_iterations: int) -> Array:
    matrix = split.reshaped(wide(leaf), (-1, leaf.shape[-1]))
    right = jax.random.normal(key, (matrix.shape[1], rank), matrix.dtype)
    for _ in range(num_iterations):
        left = orthonormal(products.matmul(matrix, right))
        right = _right_factor(matrix, left)
    return split.reshaped(products.matmul(left, right.T), leaf.shape).astype(leaf.dtype)


def num_bits(message: PyTree, *, rank: int, rate: float = 1.0) -> int:
    """Return the bits of all matrices' factors and of the uncompressed leaves."""
    total = 0
    for leaf in jax.tree.leaves(precision.as_sent(message)):
        shape = sides(leaf, rank, rate)
        total += 8 * leaf.dtype.itemsize * (rank * sum(shape) if shape else leaf.size)
    return total


def _kept(message: PyTree, *, rank: int, rate: float = 1.0) -> float:
    """Return δ, the smallest r/min(a, b) over the compressed matrices."""
    factored_sides = [sides(leaf, rank, rate) for leaf in jax.tree.leaves(message)]
    return min((rank / min(shape) for shape in factored_sides if shape), default=1.0)
