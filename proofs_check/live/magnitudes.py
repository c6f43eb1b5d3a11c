"""Find the largest magnitudes in leaves and blocks."""

from collections import defaultdict
from collections.abc import Sequence
from functools import reduce

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax.base import PyTree
from proofs_check.live import places
from proofs_check.live.entries import Block, Shape, leading_shape


def maximum(numbers: Sequence[Array]) -> Array:
    """Return the elementwise maximum of arrays; float32 zero if there are none."""
    return reduce(jnp.maximum, numbers) if numbers else jnp.zeros((), jnp.float32)


@jax.jit
def max_abs(*arrays: Array) -> Array:
    """Return the largest magnitude in any of the arrays, float32[].

    On a CPU, XLA's maximum of some thousand numbers or more skips NaN (JAX 0.10.2).
    """
    return maximum([jnp.max(jnp.abs(array)).astype(jnp.float32) for array in arrays if array.size])


def largest_error(errors: Array) -> Array:
    """Return the largest magnitude in an array, or NaN if it has one, as float32[]."""
    return places.first_violation(errors.astype(jnp.float32), places.NO_LEAF, ())[0]


def of_leaves(trees: Sequence[PyTree]) -> list[Array]:
    """Return the largest magnitude in any of the trees, for each leaf of the parameters."""
    return [max_abs(*leaves) for leaves in zip(*map(jax.tree.leaves, trees), strict=True)]


def of_entries(block: Block, trees: Sequence[PyTree]) -> Array:
    """Return the largest magnitude of each entry of a block, in any row of the trees."""

    def gather(tree: PyTree) -> Array:
        leaves = jax.tree.leaves(tree)
        if not block.fits(leaves):
            for index, shape in zip(block.indices, block.shapes, strict=True):
                leaves[index] = _over_rows_of_leaf(leaves[index], shape)
        return block.gather(leaves)

    return over_rows(block, list(map(gather, trees)))


def over_rows(block: Block, arrays: Sequence[Array]) -> Array:
    """Return the largest magnitudes over the leading axes of a block's arrays, as float32."""
    by_rows = defaultdict(list)  # on a mesh, each reduction over workers is an all-reduce
    for array in arrays:
        by_rows[array.shape[: array.ndim - len(block.axes)]].append(places.as_ordered_bits(array))
    largest = [lax.reduce(maximum(alike), np.int32(0), lax.max, range(len(rows))) for rows, alike in by_rows.items()]
    return lax.bitcast_convert_type(maximum(largest), jnp.float32)


def larger(first: Array, second: Array) -> Array:
    """Return the elementwise maximum of float32 magnitudes, or NaN where one is NaN."""
    return lax.bitcast_convert_type(jnp.maximum(*map(places.as_ordered_bits, (first, second))), jnp.float32)


def _over_rows_of_leaf(leaf: Array, shape: Shape) -> Array:
    """Return the largest magnitudes over a leaf's rows, or over all of it for another shape."""
    leading = leading_shape(leaf, shape)
    if leaf.shape != leading + shape:
        return jnp.broadcast_to(max_abs(leaf), shape)
    return jnp.max(jnp.abs(leaf).astype(jnp.float32), axis=range(len(leading)), initial=0)


def zero_sum(array: Array, axes: Sequence[int] | None = None) -> Array:
    """Return float32 zeros where all entries along `axes` are finite, and otherwise NaN.

    Unlike flags or a factor of 0, this needs no second array as large as `array`.
    """
    return jnp.sum(array - array, axis=axes).astype(jnp.float32)


def zero_sums(block: Block, leaves: Sequence[Array]) -> tuple[Array, np.ndarray]:
    """Return `zero_sum`s over all entries of a block's leaves, sampled or not.

    The results are the sums, float32[..., m], and the index of each sum's leaf, int32[m].
    """
    small, large = block.split()
    ranks = dict(zip(block.indices, map(len, block.shapes), strict=True))
    sums = [zero_sum(leaves[index], range(-ranks[index], 0))[..., None] for index in large]
    indices = np.array(large, np.int32)
    if small:
        sums.append(zero_sum(small.gather(leaves), [-1]))
        indices = np.append(indices, np.array(small.indices, np.int32)[small.leaf_of_chunk])
    return jnp.concatenate(sums, axis=-1), indices
