"""Spread the gradient computations of k workers over the devices of a mesh.

Each group of devices evaluates its own workers. The devices of a group split the
examples of a batch, while views and gradients keep the sharding of the state.

This module only specifies shardings, and XLA inserts the communication between the
devices. A loss may therefore be any function of its batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

import jax
from jax import Array, lax
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

from elastic_jax import stacked
from elastic_jax._core import layouts
from elastic_jax._engine import packing
from elastic_jax.base import PyTree
from elastic_jax.oracles import batches
from elastic_jax.oracles.epochs import Places

Evaluate: TypeAlias = Callable[[tuple[PyTree, ...]], tuple[Array, PyTree]]
"""A function from stacked arguments to losses [k] and gradients [k, ...].

The arguments are (views, batches) or (views, batches, keys), all [k, ...].
"""


def spread(
    evaluate: Evaluate,
    draw: Callable[[Array, PyTree, Array | None, Places | None], tuple[PyTree, ...]],
    mesh: Mesh,
    keys: Array,
    views: PyTree,
    data: PyTree,
    workers: Array,
    places: Places | None,
) -> tuple[Array, PyTree]:
    """Draw the batches of k workers, and evaluate the workers on the mesh.

    If the number of device groups does not divide k, all devices evaluate each worker.
    """
    k = keys.shape[0]
    num_groups = layouts.num_groups(mesh)
    evaluate = partial(_evaluate_unconstrained, evaluate)
    if num_groups == 1 or k % num_groups:
        rows = (views, *draw(keys, data, workers, places))
        is_large = stacked.num_elements(views) >= k * layouts.SMALLEST_SPLIT  # else exchanging takes longer
        if layouts.devices_per_worker(mesh) > 1:
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):  # a loss may constrain its activations
                return _evaluate_data_parallel(evaluate, mesh, mesh.axis_names, rows)
        return (
            _evaluate_data_parallel(evaluate, mesh, mesh.axis_names, rows)
            if is_large and mesh.size > 1
            else evaluate(rows)
        )

    by_worker = PartitionSpec(layouts.AXIS)
    # without vma, because a scan in the user's loss that starts from a constant would be a type error
    map_over_groups = partial(
        jax.shard_map, mesh=mesh, in_specs=by_worker, out_specs=by_worker, axis_names={layouts.AXIS}, check_vma=False
    )
    if layouts.devices_per_worker(mesh) > 1:
        evaluate = partial(_evaluate_data_parallel, evaluate, mesh, (layouts.MODEL_AXIS,))
    if batches.count_workers(data) in (None, k) and not packing.has_packed_shards(data):
        # all workers are active: each group has the data of its own workers, and draws only from them
        of_group = map_over_groups(lambda keys, views, data, places: evaluate((views, *draw(keys, data, None, places))))
        return of_group(keys, views, data, places)

    # replicate these few numbers, because every leaf of the views needs them
    workers = lax.with_sharding_constraint(workers, NamedSharding(mesh, PartitionSpec()))
    return map_over_groups(evaluate)((views, *draw(keys, data, workers, places)))


def _evaluate_unconstrained(evaluate: Evaluate, rows: tuple[PyTree, ...]) -> tuple[Array, PyTree]:
    """Evaluate the workers without the sharding constraints of flax's boxes.

    The gradients get the same boxes as the views.
    """
    views, *rest = rows
    losses, grads = evaluate((layouts.drop_box_constraints(views), *rest))
    return losses, jax.tree.unflatten(jax.tree.structure(views), jax.tree.leaves(grads))


def measured(measure: Callable[[Any, PyTree], Any], mesh: AbstractMesh | None, params: Any, batch: PyTree) -> Any:
    """Return `measure(params, batch)`, sharded as in training.

    Devices that share a worker split the examples [b, ...] between them.
    """
    if mesh is None or layouts.devices_per_worker(mesh) == 1:
        return measure(params, batch)
    with jax.sharding.use_abstract_mesh(mesh):
        return measure(layouts.drop_box_constraints(params), jax.tree.map(by_example, batch))


def by_example(rows: Array) -> Array:
    """Keep an array [b, ...] inside a loss sharded by example, like the batch.

    Devices then exchange parameters, layer by layer. Without this constraint, XLA may
    exchange activations instead. The function does nothing unless the mesh has a second
    axis.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if layouts.MODEL_AXIS not in mesh.auto_axes:
        return rows
    axes = _dividing_axes(len(rows), mesh, mesh.auto_axes)
    return lax.with_sharding_constraint(rows, PartitionSpec(axes)) if axes else rows


def _dividing_axes(size: int, mesh: Mesh | AbstractMesh, axes: tuple[str, ...]) -> tuple[str, ...]:
    """Return the mesh axes over which an array axis of length `size` can be split.

    The result is all of `axes` if their number of devices divides `size`. Otherwise it
    is the last axis if its number of devices divides `size`, or else empty.
    """
    for candidate in (axes, axes[-1:]):
        if size % math.prod(mesh.shape[axis] for axis in candidate) == 0:
            return candidate
    return ()


def _evaluate_data_parallel(
    evaluate: Evaluate, mesh: Mesh, axes: tuple[str, ...], rows: tuple[PyTree, ...]
) -> tuple[Array, PyTree]:
    """Return `evaluate(rows)`, with the examples of each batch split over devices.

    The split uses as many of the mesh axes `axes` as divide the batch size.
    """
    views, batch, *rest = rows
    context_mesh = jax.sharding.get_abstract_mesh()  # in `shard_map`, the mesh whose first axis is manual

    def constrain(leaf: Array, spec: PartitionSpec) -> Array:
        return lax.with_sharding_constraint(leaf, NamedSharding(mesh if context_mesh.empty else context_mesh, spec))

    def shard_like_state(tree: PyTree) -> PyTree:
        return jax.tree.map(constrain, tree, layouts.specs(tree, mesh, (None,)))

    def shard_by_example(leaf: Array) -> Array:
        batch_axes = _dividing_axes(leaf.shape[1], mesh, axes) if leaf.ndim > 1 else ()
        return constrain(leaf, PartitionSpec(None, batch_axes)) if batch_axes else leaf

    losses, grads = evaluate((shard_like_state(views), jax.tree.map(shard_by_example, batch), *rest))
    return losses, shard_like_state(grads)
