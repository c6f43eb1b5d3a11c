"""Combine the workers' rows on a mesh, without sending all rows to all devices.

Rows are split by worker. For a permutation, or a product with an n x n matrix, XLA
therefore gathers all rows: each device receives n P, where P is the size of a row.

But such operations treat each entry of the parameters separately. If the rows are
*pooled*, each of g devices holds 1/g of the entries of all rows, and combines them on
its own. An all-to-all converts between the two layouts. In each direction, a device
receives less than the size of its own rows, whatever n is.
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
    """Return the `PartitionSpec`s of the pooled layout.

    They are like `layouts.specs`, but "workers" splits the last axis that the number of
    groups divides, if there is such an axis. Trees with few entries after their
    `leading` axes are not pooled.
    """
    usual = layouts.specs(tree, mesh, leading)
    size = layouts.num_groups(mesh)
    if size == 1 or not _is_large(tree, len(leading)):
        return usual
    return jax.tree.map(
        lambda leaf, spec: _pooled_spec(spec, _pooling_axis(leaf, spec, mesh, len(leading))), tree, usual
    )


def reduces_traffic(rows: PyTree, num_results: int, instead_of: float, *, num_axes: int = 1) -> bool:
    """Return whether `combine` makes a device receive fewer than `instead_of` rows.

    The result is False unless the rows are large and on a mesh.
    """
    size = layouts.num_groups(layouts.mesh_of(rows))
    if size == 1 or not _is_large(rows, num_axes):
        return False
    shape = jax.tree.leaves(rows)[0].shape[:num_axes]
    received = math.prod(shape) / size + (num_results if num_results % size else num_results / size)
    return shape[-1] % size == 0 and received < instead_of


def combine(
    function: Callable[..., Array], rows: PyTree, *operands: Array, num_axes: int = 1, is_pooled: bool = False
) -> PyTree:
    """Return `function(leaf, *operands)` for each leaf, computed on pooled rows.

    Call this function only if `reduces_traffic` is true.

    Args:
        function: [r, ...] -> [k, ...]. It must treat all entries alike and separately,
            whatever their shape.
        rows: [r, ...], split by worker along the last of their first `num_axes` axes.
        *operands: small arrays, which all devices get.
        num_axes: the number of axes that `function` replaces by one axis.
        is_pooled: True if the rows have the layout of `specs`. The results then keep
            that layout.

    Returns:
        Leaves [k, ...], split by worker if the number of groups divides k, and
        otherwise replicated.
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
    """Move rows [n, ...] from their workers to the pooled layout of `specs`, or back.

    Without a mesh, the rows are returned unchanged. With `may_flatten`, leaves that
    have no axis to split are pooled too, as [n, d], in any order and padded with 0.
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
    """Return one of the rows [n, ...], which must all be equal.

    Each device takes a row of its own, and receives nothing.
    """
    mesh = layouts.mesh_of(rows)

    first = operator.itemgetter(0)

    def first_local_row(leaf: Array, spec: PartitionSpec) -> Array:
        return layouts.map_over_devices(first, mesh, spec, PartitionSpec(*spec[1:]))(leaf)

    if reduces_traffic(rows, 0, instead_of=math.inf):
        return _map_with_specs(first_local_row, rows, mesh, 1)
    return jax.tree.map(first, rows)


def common_row(rows: PyTree) -> PyTree:
    """Return the first of rows that are all equal: [n, ...] -> [...].

    On a mesh, each device reads its own first row.
    """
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
    """Return whether a row's bytes matter more than the number of exchanges."""
    return sum(math.prod(leaf.shape[num_axes:]) for leaf in jax.tree.leaves(tree)) >= layouts.SMALLEST_SPLIT


def _pooling_axis(leaf: Array, spec: PartitionSpec, mesh: Mesh | AbstractMesh, num_axes: int) -> int | None:
    """Return the last axis of a float leaf that can be split over all devices, or None.

    The first `num_axes` axes are not considered.
    """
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
    """Exchange a device's own rows for a slice of all rows.

    The rows are first flattened after `num_axes` axes, and padded with 0.
    """
    length = math.prod(block.shape[num_axes:])
    flat = jnp.pad(block.reshape(*block.shape[:num_axes], length), [(0, 0)] * num_axes + [(0, -length % size)])
    return lax.all_to_all(flat, AXIS, num_axes, num_axes - 1, tiled=True)
