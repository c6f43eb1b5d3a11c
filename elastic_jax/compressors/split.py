"""Operations on leaves that are split over a mesh, without gathering the leaves.

XLA splits sums and entrywise operations by itself, in any layout. But it gathers a leaf
that is flattened, sorted or cut into chunks, and a cumulative sum along a split axis
takes quadratic time. This module does such work in a `shard_map`: on `Bands` of a large
leaf, and on the `whole` of a small leaf.

The mesh is read from the type of a leaf. The leaf's layout is not known during tracing,
so everything here works for any layout.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from elastic_jax._core import layouts
from elastic_jax._core.layouts import AXIS, MODEL_AXIS

PyTree = Any

MOST_ENTRIES = 2**32 - 1
"""Maximum number of entries that can be counted and numbered."""


def shared_mesh(tree: PyTree) -> AbstractMesh | None:
    """Return the mesh of the leaves if several devices share a worker, else None."""
    mesh = layouts.mesh_of(tree)
    return mesh if layouts.devices_per_worker(mesh) > 1 else None


def is_split(leaf: Array) -> bool:
    """Return whether a leaf [...] is of a kind that a worker's devices split."""
    mesh = shared_mesh(leaf)
    return mesh is not None and MODEL_AXIS in layouts.specs(leaf, mesh)


def whole(function: Callable[..., PyTree], *trees: PyTree) -> Any:
    """Return `function(*trees)`, computed on whole arguments.

    Devices that share a worker gather the arguments, and each device computes the whole
    result.
    """
    if (mesh := shared_mesh(trees)) is None:
        return function(*trees)
    return layouts.map_over_devices(function, mesh, PartitionSpec(), PartitionSpec())(*trees)


def after(before: Array | None, function: Callable[[Array, Array], Array], key: Array, leaf: Array) -> Array:
    """Return `whole(function, key, leaf)`, split again, once `before` is computed.

    Without waiting for `before`, XLA gathers all leaves first.
    """
    mesh = jax.typeof(leaf).sharding.mesh
    spec = layouts.specs(leaf, mesh)
    axis = spec.index(MODEL_AXIS)

    def gather_and_apply(before: Array | None, key: Array, shard: Array) -> Array:
        if before is not None:  # always true, but XLA must wait for it; on a CPU it does not wait at a barrier
            entry = before.reshape(-1)[0]
            shard = jnp.where(jnp.isnan(entry) | (entry < 0) | (entry >= 0), shard, 0)
        result = function(key, lax.all_gather(shard, MODEL_AXIS, axis=axis, tiled=True))
        return lax.dynamic_slice_in_dim(result, lax.axis_index(MODEL_AXIS) * shard.shape[axis], shard.shape[axis], axis)

    specs = (None if before is None else layouts.specs(before, mesh), PartitionSpec(), spec)
    return layouts.map_over_devices(gather_and_apply, mesh, specs, spec)(before, key, leaf)


def numbers(shape: tuple[int, ...], start: int = 0) -> Array:
    """Return `start` plus each entry's index in the flattened leaf: uint32[...].

    The leaf is not flattened to compute the indices.
    """
    if start + math.prod(shape) > MOST_ENTRIES:
        raise ValueError(
            f"a leaf of shape {shape} ends at entry {start + math.prod(shape):,}, but this compressor can number "
            f"at most {MOST_ENTRIES:,}; use one that works by chunks"
        )
    return layouts.flat_indices(shape) + np.uint32(start)


def largest(magnitudes: PyTree, k: int) -> PyTree:
    """Return masks of exactly the k largest entries of a tree [...].

    The entries must be >= 0 and of one dtype. Ties go to the lowest index.

    One bisection finds the k-th largest bit pattern, and a second finds the last index
    at which that pattern is kept. Each step of a bisection is one count.
    """
    leaves, treedef = jax.tree.flatten(magnitudes)
    word = np.dtype(f"uint{8 * leaves[0].dtype.itemsize}")
    starts = np.cumsum([0, *(leaf.size for leaf in leaves)])
    patterns = [lax.bitcast_convert_type(leaf, word) for leaf in leaves]

    def count(masks: list[Array]) -> Any:
        return sum(jnp.sum(mask, dtype=jnp.uint32) for mask in masks)

    def select(end: Array) -> list[Array]:
        indices = (numbers(bits.shape, int(start)) for bits, start in zip(patterns, starts, strict=False))
        return [
            (bits > threshold) | ((bits == threshold) & (index < end))
            for bits, index in zip(patterns, indices, strict=True)
        ]

    threshold = _bisect_bits(
        lambda value: count([bits >= value for bits in patterns]) >= np.uint32(k), word, 8 * word.itemsize
    )
    end = _bisect_bits(lambda end: count(select(end)) <= np.uint32(k), np.dtype("uint32"), int(starts[-1]).bit_length())

    # In a loop of one pass, so that XLA reads the numbers that were counted. Otherwise it may compute them again for
    # each use of a mask, with other rounding, and the k-th largest is sent by one use and not by another.
    empty_masks = [jnp.zeros(leaf.shape, bool) for leaf in leaves]
    _, masks = lax.while_loop(
        lambda carry: carry[0], lambda _: (jnp.zeros((), bool), select(end)), (end > 0, empty_masks)
    )
    return jax.tree.unflatten(treedef, masks)


def _bisect_bits(holds: Callable[[Array], Array], dtype: np.dtype, num_bits: int) -> Array:
    """Return the highest unsigned integer of `num_bits` bits that satisfies `holds`.

    If the condition holds for an integer, it must hold for all smaller integers.
    """

    def try_bit(prefix: Array, bit: Array) -> tuple[Array, None]:
        return jnp.where(holds(prefix | bit), prefix | bit, prefix), None

    bits = np.array([1 << position for position in reversed(range(min(num_bits, 8 * dtype.itemsize)))], dtype)
    return lax.scan(try_bit, jnp.zeros((), dtype), jnp.asarray(bits))[0]


def as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    """Return the numbers of rows and columns of a leaf that is treated as a matrix.

    The columns are the last axis. A vector is one row.
    """
    return (math.prod(shape[:-1]), shape[-1]) if len(shape) > 1 else (1, math.prod(shape))


def by_columns(array: Array) -> Array:
    """Return the array, split along its last axis if devices share a worker."""
    if (mesh := shared_mesh(array)) is None:
        return array
    spec = PartitionSpec(*[PartitionSpec.UNCONSTRAINED] * (array.ndim - 1), MODEL_AXIS)
    return lax.with_sharding_constraint(array, NamedSharding(mesh, spec))


def reshaped(array: Array, shape: tuple[int, ...]) -> Array:
    """Merge or divide the axes before the last axis.

    The array is split along its last axis meanwhile, since XLA would gather any other
    split axis.
    """
    return by_columns(by_columns(array).reshape(shape))


def nonzeros(leaf: Array, number: int) -> tuple[Array, Callable[[Array], Array]]:
    """Return a leaf's non-zero entries, and a function that replaces them.

    The entries are in order, and padded with zeros to the shape [number]. The function
    puts other values at the positions of these entries.
    """
    if is_split(leaf):
        return bands(leaf).nonzeros(leaf, number)
    indices, values = whole(partial(_take_nonzeros, number=number), leaf)
    return values, partial(whole, partial(_scatter, leaf.shape), indices)


def _take_nonzeros(leaf: Array, number: int) -> tuple[Array, Array]:
    """Return the indices and values of the first `number` non-zero entries.

    If there are fewer such entries, the remaining indices are d.
    """
    vector = leaf.reshape(-1)
    indices = jnp.searchsorted(jnp.cumsum(vector != 0, dtype=jnp.int32), jnp.arange(1, number + 1, dtype=jnp.int32))
    return indices, vector.at[indices].get(mode="fill", fill_value=0)


def _scatter(shape: tuple[int, ...], indices: Array, values: Array) -> Array:
    return jnp.zeros(math.prod(shape), values.dtype).at[indices].set(values, mode="drop").reshape(shape)


class Bands(NamedTuple):
    """A leaf as a matrix, divided into one band for each device of a worker.

    A band consists of consecutive rows, or of consecutive columns. The last band is
    padded with zeros.

    All-to-alls move the entries into the bands and back. If the leaf is already split
    like this, the entries stay where they are.
    """

    mesh: AbstractMesh
    shape: tuple[int, ...]
    """The shape of the leaf."""
    axis: int
    """0 for bands of rows, 1 for bands of columns."""
    length: int
    """Number of rows or columns of a band."""

    def replace(self, function: Callable[..., Array], leaf: Array, *shared: PyTree) -> Array:
        """Return the leaf with every band replaced by `function(band, *shared)`."""
        specs = (self._spec(self.axis), *[PartitionSpec()] * len(shared))
        return self._to_leaf(
            layouts.map_over_devices(function, self.mesh, specs, specs[0])(self._to_bands(leaf), *shared)
        )

    def nonzeros(self, leaf: Array, number: int) -> tuple[Array, Callable[[Array], Array]]:
        """Compute `nonzeros` on bands; the devices exchange only those entries."""
        num_devices = self.mesh.shape[MODEL_AXIS]
        band_shape = tuple(
            self.length if axis == self.axis else side for axis, side in enumerate(as_matrix(self.shape))
        )

        def gather_nonzeros(band: Array) -> tuple[Array, tuple[Array, Array]]:
            indices, local_values = _take_nonzeros(band, min(number, band.size))
            runs = band if self.axis else band.reshape(1, -1)  # entries that are consecutive in the leaf
            counts = lax.all_gather(jnp.sum(runs != 0, axis=1, dtype=jnp.int32), MODEL_AXIS, axis=1)
            ends = jnp.cumsum(counts.reshape(-1), dtype=jnp.int32).reshape(-1, num_devices)
            device = lax.axis_index(MODEL_AXIS)
            num_on_other_devices = ends[:, device] - jnp.cumsum(counts[:, device], dtype=jnp.int32)  # before each run
            ranks = jnp.arange(len(local_values), dtype=jnp.int32) + num_on_other_devices[indices // runs.shape[1]]
            ranks = jnp.where(indices < band.size, ranks, number)
            return lax.psum(_scatter((number,), ranks, local_values), MODEL_AXIS), (indices, ranks)

        def scatter_values(positions: tuple[Array, Array], values: Array) -> Array:
            indices, ranks = positions
            return _scatter(band_shape, indices, values[ranks])

        spec = self._spec(self.axis)
        per_device = self._spec(0)
        shared = PartitionSpec()
        entries, positions = layouts.map_over_devices(gather_nonzeros, self.mesh, spec, (shared, per_device))(
            self._to_bands(leaf)
        )
        return entries, lambda values: self._to_leaf(
            layouts.map_over_devices(scatter_values, self.mesh, (per_device, shared), spec)(positions, values)
        )

    def _to_bands(self, leaf: Array) -> Array:
        sides = as_matrix(self.shape)
        return self._resize(reshaped(leaf, sides) if leaf.ndim > 2 else leaf.reshape(sides), None)

    def _to_leaf(self, matrix: Array) -> Array:
        matrix = self._resize(matrix, as_matrix(self.shape)[self.axis])
        return reshaped(matrix, self.shape) if len(self.shape) > 2 else matrix.reshape(self.shape)

    def _resize(self, matrix: Array, side: int | None) -> Array:
        """Pad or trim the matrix to `side`; None pads to the end of the last band."""
        num_devices = self.mesh.shape[MODEL_AXIS]
        padding = (side or num_devices * self.length) - matrix.shape[self.axis]
        if not padding:
            return matrix
        # while the other axis is split, no entry has to move for this
        split_axis = 1 - self.axis if matrix.shape[1 - self.axis] >= num_devices else self.axis
        edges = [(0, padding if axis == self.axis else 0, 0) for axis in range(2)]
        padded = lax.pad(self._shard_along(matrix, split_axis), jnp.zeros((), matrix.dtype), edges)
        return self._shard_along(padded, split_axis)

    def _shard_along(self, array: Array, axis: int) -> Array:
        return lax.with_sharding_constraint(array, NamedSharding(self.mesh, self._spec(axis)))

    def _spec(self, axis: int) -> PartitionSpec:
        return PartitionSpec(*[None] * axis, MODEL_AXIS)


def bands(leaf: Array, chunk: tuple[int, int] = (1, 1)) -> Bands:
    """Return the smallest bands of a split leaf that consist of whole chunks.

    `chunk` is the height and width of a chunk.
    """
    mesh = jax.typeof(leaf).sharding.mesh
    sides = as_matrix(leaf.shape)
    lengths = [part * -(-side // (part * mesh.shape[MODEL_AXIS])) for side, part in zip(sides, chunk, strict=True)]
    axes = (0, 1) if leaf.ndim == 2 and sides[0] >= sides[1] else (1, 0)  # first the one that is likely to be split
    axis = min(axes, key=lambda axis: lengths[axis] * sides[1 - axis])
    return Bands(mesh, leaf.shape, axis, lengths[axis])


# Means over workers that are not sums. Like a ring all-reduce, each device gets all workers' values of a part of the
# entries, and passes on their means.


def over_workers(function: Callable[..., Array], rows: PyTree, *others: PyTree) -> PyTree:
    """Reduce `rows` [n, ...] on a mesh to [...], leaf by leaf.

    Args:
        function: `function(own [r, s], *others [s]) -> [⌈s/g⌉]`. It runs on each of g
            devices, and gets the device's r rows with the device's s entries of each
            row. It returns the result for the entries that `parts` gives to the device.
        rows: the workers' rows. n must be a multiple of g.
        *others: trees [...] with the shape of one row.
    """
    mesh = layouts.mesh_of(rows)
    assert mesh is not None

    def reduce_shard(shard: Array, *extras: Array) -> Array:
        part = function(shard.reshape(len(shard), -1), *(extra.reshape(-1) for extra in extras))
        gathered: Array = lax.all_gather(part, AXIS, tiled=True)
        return gathered[: shard[0].size].reshape(shard.shape[1:])

    def reduce_leaf(leaf: Array, spec: PartitionSpec, *extras: Array) -> Any:
        if not leaf.size:
            return leaf[0]
        row_spec = PartitionSpec(*spec[1:])
        return layouts.map_over_devices(reduce_shard, mesh, (spec, *[row_spec] * len(extras)), row_spec)(leaf, *extras)

    return jax.tree.map(reduce_leaf, rows, layouts.specs(rows, mesh, (AXIS,)), *others)


def parts(own: Array) -> Array:
    """Exchange a device's rows for its part of all rows: [r, s] -> [g r, ⌈s/g⌉].

    Call this inside `over_workers`.
    """
    return lax.all_to_all(_pad_to_mesh_axis(own), AXIS, 1, 0, tiled=True)


def own_part(vector: Array) -> Array:
    """Return this device's part of a vector that all devices hold: [s] -> [⌈s/g⌉].

    Call this inside `over_workers`.
    """
    return _pad_to_mesh_axis(vector[None]).reshape(lax.axis_size(AXIS), -1)[lax.axis_index(AXIS)]


def has_groups(rows: PyTree) -> bool:
    """Return whether `rows` [n, ...] are on a mesh that can split them evenly."""
    mesh = layouts.mesh_of(rows)
    return mesh is not None and len(jax.tree.leaves(rows)[0]) % layouts.num_groups(mesh) == 0


def _pad_to_mesh_axis(rows: Array) -> Array:
    return jnp.pad(rows, ((0, 0), (0, -rows.shape[1] % lax.axis_size(AXIS))))
