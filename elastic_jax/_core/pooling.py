"""Combine the rows of workers on a mesh, without sending all rows to all devices.

Rows are split by worker, so XLA gathers them for a permutation or a product with an n x n matrix: n P for each device.
But such operations treat each entry of the parameters separately. If the rows are *pooled*, each of g devices holds
1/g of the entries of all rows, and combines them alone. An all-to-all converts between the two layouts, and a device
receives less than its own rows in each direction, whatever n.
"""

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax
from jax.sharding import AbstractMesh, Mesh, PartitionSpec

from elastic_jax._core import arrays, layouts, pytrees
from elastic_jax._core.layouts import AXIS

PyTree = Any


def specs(tree: PyTree, mesh: Mesh | AbstractMesh, leading: tuple[str | None, ...] = ()) -> PyTree:
    """Return `layouts.specs`, but with the last axis that the groups divide split over "workers", if there is one.

    Trees with few entries after their `leading` axes stay as they are.
    """
    usual = layouts.specs(tree, mesh, leading)
    size = layouts.num_groups(mesh)
    if size == 1 or not _is_large(tree, len(leading)):
        return usual
    return jax.tree.map(
        lambda leaf, spec: _pooled_spec(spec, _pooling_axis(leaf, spec, mesh, len(leading))), tree, usual
    )


def reduces_traffic(rows: PyTree, num_results: int, instead_of: float, *, num_axes: int = 1) -> bool:
    """Return whether rows are large, on a mesh, and `combine` makes a device receive fewer than `instead_of` rows."""
    size = layouts.num_groups(layouts.mesh_of(rows))
    if size == 1 or not _is_large(rows, num_axes):
        return False
    shape = jax.tree.leaves(rows)[0].shape[:num_axes]
    received = math.prod(shape) / size + (num_results if num_results % size else num_results / size)
    return shape[-1] % size == 0 and received < instead_of


def combine(
    function: Callable[..., Array], rows: PyTree, *operands: Array, num_axes: int = 1, is_pooled: bool = False
) -> PyTree:
    """Return `function(leaf, *operands)` for each leaf, computed on pooled rows; use it only if `reduces_traffic`.

    Args:
        function: [r, ...] -> [k, ...]; it treats all entries alike and separately, whatever their shape.
        rows: [r, ...], split by worker along the last of their first `num_axes` axes.
        *operands: small arrays, which all devices get.
        num_axes: number of axes that `function` replaces by one.
        is_pooled: True if the rows have the layout of `specs`, which their results then keep.

    Returns:
        leaves [k, ...], split by worker if the groups divide k, and otherwise replicated.
    """
    mesh = layouts.mesh_of(rows)
    assert mesh is not None
    size = layouts.num_groups(mesh)

    def combine_block(block: Array, *operands: Array) -> Array:
        shape = block.shape[num_axes:]
        result = function(_flatten_and_exchange(block, num_axes, size), *operands)
        if len(result) % size:
            result = lax.all_gather(result, AXIS, axis=1, tiled=True)
        else:
            result = lax.all_to_all(result, AXIS, 0, 1, tiled=True)
        return result[:, : math.prod(shape)].reshape(-1, *shape)

    def combine_leaf(leaf: Array, spec: PartitionSpec) -> Array:
        if math.prod(leaf.shape[num_axes:]) < size or not arrays.has_float_dtype(leaf):
            return function(leaf, *operands)
        if is_pooled and _pooling_axis(leaf, spec, mesh, num_axes) is not None:
            return function(leaf, *operands)
        num_results = len(jax.eval_shape(function, leaf, *operands))
        in_specs = (spec, *[PartitionSpec()] * len(operands))
        out_spec = PartitionSpec(None if num_results % size else AXIS, *spec[num_axes:])
        return layouts.map_over_devices(combine_block, mesh, in_specs, out_spec)(leaf, *operands)

    return _map_with_specs(combine_leaf, rows, mesh, num_axes)


def convert(rows: PyTree, *, to_pooled: bool, may_flatten: bool = False) -> PyTree:
    """Move rows [n, ...] from their workers to the layout of `specs`, or back; without a mesh, return them.

    With `may_flatten`, leaves without an axis to split are pooled, too: as [n, d], in any order and padded with 0.
    """
    mesh = layouts.mesh_of(rows)
    if mesh is None or not reduces_traffic(rows, 0, instead_of=math.inf):
        return rows

    def convert_leaf(leaf: Array, spec: PartitionSpec) -> Array:
        if (axis := _pooling_axis(leaf, spec, mesh, 1)) is not None:
            pooled = _pooled_spec(spec, axis)
            split, joined = (axis, 0) if to_pooled else (0, axis)
            in_spec, out_spec = (spec, pooled) if to_pooled else (pooled, spec)
            exchange = partial(lax.all_to_all, axis_name=AXIS, split_axis=split, concat_axis=joined, tiled=True)
        elif may_flatten:
            in_spec = spec
            out_spec = PartitionSpec(None, (*filter(None, spec[1:]), AXIS))
            exchange = partial(_flatten_and_exchange, num_axes=1, size=layouts.num_groups(mesh))
        else:
            return leaf
        return layouts.map_over_devices(exchange, mesh, in_spec, out_spec)(leaf)

    return _map_with_specs(convert_leaf, rows, mesh, 1)


def one_of_equal(rows: PyTree) -> PyTree:
    """Return one of the rows [n, ...], which must all be equal; each device takes its own, and receives nothing."""
    mesh = layouts.mesh_of(rows)

    first = operator.itemgetter(0)

    def first_local_row(leaf: Array, spec: PartitionSpec) -> Array:
        return layouts.map_over_devices(first, mesh, spec, PartitionSpec(*spec[1:]))(leaf)

    if reduces_traffic(rows, 0, instead_of=math.inf):
        return _map_with_specs(first_local_row, rows, mesh, 1)
    return jax.tree.map(first, rows)


def common_row(rows: PyTree) -> PyTree:
    """Return the first of rows that are all equal: [n, ...] -> [...]. On a mesh, each device reads its own."""
    first = partial(pytrees.take, index=0)
    mesh = layouts.mesh_of(rows)
    if mesh is None or len(jax.tree.leaves(rows)[0]) % layouts.num_groups(mesh):
        return first(rows)
    in_specs = layouts.specs(rows, mesh, (AXIS,))
    out_specs = jax.tree.map(lambda spec: PartitionSpec(*spec[1:]), in_specs)
    return layouts.map_over_devices(first, mesh, (in_specs,), out_specs)(rows)


def _map_with_specs(
    function: Callable[[Array, PartitionSpec], Array], rows: PyTree, mesh: Any, num_axes: int
) -> PyTree:
    return jax.tree.map(function, rows, layouts.specs(rows, mesh, (*[None] * (num_axes - 1), AXIS)))


def _is_large(tree: PyTree, num_axes: int) -> bool:
    """Return whether a row is so large that its bytes matter more than the number of exchanges."""
    return sum(math.prod(leaf.shape[num_axes:]) for leaf in jax.tree.leaves(tree)) >= layouts.SMALLEST_SPLIT


def _pooling_axis(leaf: Array, spec: PartitionSpec, mesh: Mesh | AbstractMesh, num_axes: int) -> int | None:
    """Return the last axis of a leaf of floats, after the first `num_axes`, of which each device can take a part."""
    if not arrays.has_float_dtype(leaf):
        return None
    for axis in reversed(range(num_axes, leaf.ndim)):
        is_shared = axis < len(spec) and spec[axis] is not None
        if leaf.size and leaf.shape[axis] % (mesh.size if is_shared else layouts.num_groups(mesh)) == 0:
            return axis
    return None


def _pooled_spec(spec: PartitionSpec, axis: int | None) -> PartitionSpec:
    """Move "workers" to `axis`, if there is one."""
    if axis is None:
        return spec
    names = [None if name == AXIS else name for name in (*spec, *[None] * (axis + 1 - len(spec)))]
    names[axis] = AXIS if names[axis] is None else (names[axis], AXIS)
    return PartitionSpec(*names)


def _flatten_and_exchange(block: Array, num_axes: int, size: int) -> Array:
    """Flatten a device's rows after `num_axes` axes, pad them with 0, and exchange them for a part of all rows."""
    length = math.prod(block.shape[num_axes:])
    flat = jnp.pad(block.reshape(*block.shape[:num_axes], length), [(0, 0)] * num_axes + [(0, -length % size)])
    return lax.all_to_all(flat, AXIS, num_axes, num_axes - 1, tiled=True)
