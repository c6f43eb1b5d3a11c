"""Arrange the entries that the checks compare, so that their cost stays small.

Arithmetic that is repeated for each leaf takes long to compile. So the entries of all
small leaves of one dtype are packed into one array, a *block* [..., chunks, `CHUNK`].
Each leaf is padded with zeros to whole chunks. A large leaf is a block of its own, in its
own shape. If entries may be split over devices, so is every leaf, since packing would
gather them.

To compare all entries, a step must keep both its old and its new state. A large model
is therefore compared on a sample of each large leaf: every s-th entry, where s is coprime
to the leaf's size. The sample moves on by one entry in each step, so that s steps cover
the leaf. The samples are packed like small leaves.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import layouts
from elastic_jax._methods import roles, stored
from elastic_jax.base import PyTree

Shape = tuple[int, ...]

CHUNK = 32
"""The length of the last axis of a packed block. All of a chunk belongs to one leaf."""
LARGE_MODEL = 2**20
"""A model with more entries is compared on a sample, unless the user asks for all."""
LARGE_LEAF = 2**14
"""A leaf with more entries is not packed as a whole."""
SAMPLE_SIZE = 2**13
"""The most entries in the sample of a leaf."""


def is_sampled(params: PyTree) -> bool:
    """Return whether a model is compared on a sample by default."""
    has_large_leaf = any(leaf.size > LARGE_LEAF for leaf in jax.tree.leaves(params))
    return has_large_leaf and stacked.num_elements(params) > LARGE_MODEL


def stride_of(shape: Shape, *, is_sampled: bool) -> int:
    """Return the distance between the compared entries of a flattened leaf."""
    size = math.prod(shape)
    if not is_sampled or size <= LARGE_LEAF:
        return 1
    # with a common divisor, the sample would miss whole columns
    return next(stride for stride in itertools.count(-(-size // SAMPLE_SIZE)) if math.gcd(stride, size) == 1)


def num_compared(shape: Shape, stride: int) -> int:
    """Return how many entries of a leaf are compared."""
    return -(-math.prod(shape) // stride)


def num_covered(shape: Shape, stride: int, num_turns: int) -> int:
    """Return how many entries of a leaf have been compared after so many turns of its sample."""
    size = math.prod(shape)
    return min(size, size // stride * num_turns + min(num_turns, size % stride))


def num_chunks(shape: Shape, stride: int) -> int:
    """Return how many chunks a leaf takes in a packed block."""
    return -(-num_compared(shape, stride) // CHUNK)


def leading_shape(array: Any, shape: Shape) -> Shape:
    """Return the axes that an array has before the axes of its leaf."""
    return tuple(array.shape[: max(0, array.ndim - len(shape))])


@dataclass(frozen=True)
class Block:
    """The leaves whose entries are compared in one array."""

    indices: tuple[int, ...]
    """The positions of the leaves in the flattened tree."""
    shapes: tuple[Shape, ...]
    strides: tuple[int, ...]
    is_packed: bool
    is_split: bool
    """True if the entries of a leaf may be split over devices."""
    turn: Any = field(default=0, compare=False)
    """int32[]. How often the samples have moved."""

    @property
    def axes(self) -> Shape:
        """The axes along which the block has its entries, as negative numbers."""
        return tuple(range(-2 if self.is_packed else -len(self.shapes[0]), 0))

    @property
    def size(self) -> int:
        """The number of compared entries, without the padding."""
        return sum(map(num_compared, self.shapes, self.strides))

    @property
    def leaf_of_chunk(self) -> np.ndarray:
        """int32[chunks]. The position in `indices` of each chunk's leaf."""
        counts = list(map(num_chunks, self.shapes, self.strides))
        return np.repeat(np.arange(len(counts), dtype=np.int32), counts)

    @property
    def leaf_of_entry(self) -> np.ndarray:
        """The index of each entry's leaf, in an array that broadcasts to the block."""
        return np.array(self.indices)[self.leaf_of_chunk, None] if self.is_packed else np.array(self.indices[0])

    def split(self) -> tuple[Block | None, list[int]]:
        """Return the block of the leaves that are packed in full, and the other leaves' indices."""
        leaves = zip(self.indices, self.shapes, self.strides, strict=True)
        small = [(index, shape, stride) for index, shape, stride in leaves if self.is_packed and stride == 1]
        if not small:
            return None, list(self.indices)
        indices, shapes, strides = zip(*small, strict=True)
        return Block(indices, shapes, strides, True, False), sorted({*self.indices} - {*indices})

    def fits(self, leaves: Sequence[Any]) -> bool:
        """Return whether `gather` can take these leaves of a whole tree."""
        pairs = [(leaves[index], shape) for index, shape in zip(self.indices, self.shapes, strict=True)]
        kinds = {(leading_shape(leaf, shape), leaf.dtype) for leaf, shape in pairs}
        return len(kinds) == 1 and all(leaf.shape == leading_shape(leaf, shape) + shape for leaf, shape in pairs)

    def gather(self, leaves: Sequence[Array]) -> Array:
        """Return the block of a tree's leaves, which may have equal leading axes."""
        own = [leaves[index] for index in self.indices]
        return pack_entries(self.shapes, self.strides, self.is_split, self.turn, *own) if self.is_packed else own[0]

    def without_padding(self, block: Array) -> Array:
        """Return a block with zeros in its padding."""
        return zero_padding(block, self.shapes, self.strides) if self.is_packed else block

    def spread(self, numbers: Sequence[Array]) -> Array:
        """Return an array that broadcasts to the block, from one number per leaf."""
        own = [numbers[index] for index in self.indices]
        return jnp.stack(own)[self.leaf_of_chunk, None] if len(own) > 1 else own[0]

    def largest_of_leaf(self, magnitudes: Array) -> Array:
        """Return each leaf's maximum of a block without leading axes, like `spread`."""
        if len(self.indices) == 1:
            return jnp.max(magnitudes)
        leaves, chunks = layouts.replicate_for_scatter(self.leaf_of_chunk, jnp.max(magnitudes, axis=-1))
        largest = jax.ops.segment_max(chunks, leaves, len(self.indices), indices_are_sorted=True)
        return largest[self.leaf_of_chunk, None]


def blocks_of(
    leaves: Sequence[Any], *, is_sampled: bool = False, is_split: bool = False, turn: Any = 0
) -> tuple[Block, ...]:
    """Divide the leaves of the parameters among blocks. Empty leaves are left out."""
    strides = [stride_of(leaf.shape, is_sampled=is_sampled) for leaf in leaves]
    packed = defaultdict(list)
    groups = []
    for index, (leaf, stride) in enumerate(zip(leaves, strides, strict=True)):
        if stride > 1 or (0 < leaf.size <= LARGE_LEAF and not is_split):
            packed[leaf.dtype].append(index)
        elif leaf.size:
            groups.append([index])
    groups += packed.values()

    def block(indices: list[int]) -> Block:
        shapes = tuple(tuple(leaves[index].shape) for index in indices)
        is_packed = len(indices) > 1 or strides[indices[0]] > 1
        return Block(tuple(indices), shapes, tuple(strides[index] for index in indices), is_packed, is_split, turn)

    return tuple(map(block, groups))


def is_like(params: PyTree, node: PyTree) -> bool:
    """Return whether a node of a tree has the structure of the parameters."""
    structure: Any = jax.tree.structure(params)
    return bool(jax.tree.structure(node) == structure)


def is_split(params: PyTree, state: PyTree = ()) -> bool:
    """Return whether the entries of a leaf may be split over devices.

    The mesh axis of the workers splits only rows, except in the pooled fields of a state.
    """
    meshes = {jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(params)}
    axes = {axis for mesh in meshes for axis, size in mesh.shape.items() if size > 1 and axis not in mesh.manual_axes}
    state = stored.unwrap_sweep_state(state)
    is_pooled = any(roles.has_arrays(state, name) for name in roles.marked(state, base.Pooled))
    return bool(axes if is_pooled else axes - {layouts.AXIS})


@partial(jax.jit, static_argnums=(0, 1, 2))
def pack_entries(
    shapes: tuple[Shape, ...], strides: tuple[int, ...], is_split: bool, turn: Any, *leaves: Array
) -> Array:
    """Pack the compared entries of leaves [..., *shape] into [..., chunks, `CHUNK`].

    `lockstep` finds the calls of this function by its name.
    """
    leading = leading_shape(leaves[0], shapes[0])
    pieces = []
    for leaf, shape, stride in zip(leaves, shapes, strides, strict=True):
        size = math.prod(shape)
        if is_split:  # flattening would gather a split leaf
            piece = leaf[(..., *jnp.unravel_index(_sample(size, stride, turn), shape))]
        elif stride > 1:
            piece = leaf.reshape(*leading, size).at[..., _sample(size, stride, turn)].get(mode="promise_in_bounds")
        else:
            piece = leaf.reshape(*leading, size)
        pieces.append(piece)
        if padding := -piece.shape[-1] % CHUNK:
            pieces.append(jnp.zeros((*leading, padding), leaf.dtype))
    packed = jnp.concatenate(pieces, axis=-1)
    return packed.reshape(*leading, packed.shape[-1] // CHUNK, CHUNK)


def _sample(size: int, stride: int, turn: Any) -> Array:
    """Return the indices of a leaf's sample in this turn."""
    # each pass starts one further, so that an entry does not always meet the same step of a round
    first = jnp.int32(turn % stride + turn // stride) % stride
    return jnp.minimum(first + jnp.arange(0, size, stride, dtype=jnp.int32), size - 1)


def zero_padding(block: Array, shapes: Sequence[Shape], strides: Sequence[int]) -> Array:
    """Return a packed block of these leaves with zeros in its padding."""
    counts = list(map(num_compared, shapes, strides))
    if not any(count % CHUNK for count in counts):
        return block
    left = np.concatenate([np.arange(count, 0, -CHUNK, dtype=np.int32) for count in counts])
    is_entry = jnp.arange(CHUNK, dtype=jnp.int32)[None] < jnp.asarray(left)[:, None]
    return lax.select(jnp.broadcast_to(is_entry, block.shape), block, jnp.zeros_like(block))
