"""Name the axes of a mesh, and choose how an array is split over a worker's devices.

The rules read only shapes, dtypes and flax's boxes. So parameters, gradients, moments
and memories are split in the same way, whichever tree holds them.
"""

import math
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec

PyTree = Any

AXIS = "workers"
"""Name of the mesh axis over which workers are split."""
MODEL_AXIS = "model"
"""Name of the second mesh axis, if there is one: the devices that share a worker."""
SMALLEST_SPLIT = 2**12
"""Fewest entries for which a leaf is split over the devices of a worker.

The model's own annotations take precedence.
"""

default_mesh: ContextVar[Mesh | None] = ContextVar("default_mesh", default=None)
"""The mesh of `processes.spreading`."""


def num_groups(mesh: Mesh | AbstractMesh | None) -> int:
    """Return the number of device groups that workers are split over; 1 for no mesh."""
    return 1 if mesh is None else mesh.shape[AXIS]


def devices_per_worker(mesh: Mesh | AbstractMesh | None) -> int:
    """Return the number of devices that share a worker; 1 without a mesh."""
    return 1 if mesh is None else mesh.shape.get(MODEL_AXIS, 1)


def mesh_of(tree: PyTree) -> AbstractMesh | None:
    """Return the mesh in the types of the leaves, or None.

    Only a mesh with several devices, over which XLA may split workers, is returned.
    """
    meshes = (jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(tree))
    return next((mesh for mesh in meshes if AXIS in mesh.auto_axes and mesh.size > 1), None)


def replicate_for_scatter(*vectors: Any) -> Any:
    """Replicate the indices [m] and values [m] of `.at[].add` or `.max` if necessary.

    On a mesh with two axes, XLA may split these vectors although the number of groups
    does not divide m. XLA then applies the padding to entry 0, without an error (JAX
    0.10.2). `.at[].set` is not affected.
    """
    mesh = mesh_of(vectors)
    if devices_per_worker(mesh) == 1 or len(vectors[0]) % num_groups(mesh) == 0:
        return vectors
    assert mesh is not None
    return jax.lax.with_sharding_constraint(vectors, NamedSharding(mesh, PartitionSpec()))


def map_over_devices(function: Callable[..., PyTree], mesh: Any, in_specs: Any, out_specs: Any) -> Callable[..., Any]:
    """Return a function that runs `function` on each device's share of the arguments."""
    # without vma, because a loop in `function` that starts from a constant would be a type error
    spread = jax.shard_map(function, mesh=mesh, in_specs=in_specs, out_specs=out_specs, check_vma=False)
    return jax.jit(spread, inline=True)


def flat_indices(shape: tuple[int, ...]) -> jax.Array:
    """Return 0, 1, 2, ... in the order of the entries, uint32[...].

    XLA can split this array, unlike a reshaped range.
    """
    indices = jnp.zeros(shape, jnp.uint32)
    for axis, length in enumerate(shape):
        indices = indices * np.uint32(length) + jax.lax.broadcasted_iota(jnp.uint32, shape, axis)
    return indices


def default_mesh_of(tree: PyTree) -> Mesh | None:
    """Return the mesh of `processes.spreading` if the traced `tree` is on it, or None."""
    mesh = default_mesh.get()
    return mesh if mesh is not None and mesh_of(tree) == mesh.abstract_mesh else None


def specs(tree: PyTree, mesh: Mesh | AbstractMesh, leading: tuple[str | None, ...] = ()) -> PyTree:
    """Return a `PartitionSpec` for each leaf.

    The first axes are split as `leading` says, and one further axis is split over
    "model". Only axes whose size is a multiple of the number of devices count.

    If the leaf has a flax box, the further axis is the one that the box names "model",
    or else the longest axis with any name. A box that names no axis prevents the split.
    Without a box, a large leaf is split along its longest axis, or the first of several
    equally long axes.
    """
    leaf_spec = partial(_leaf_spec, size=devices_per_worker(mesh), leading=leading)
    return jax.tree.map(
        lambda part: jax.tree.map(partial(leaf_spec, names=_declared_axes(part)), part), tree, is_leaf=_is_box
    )


def drop_box_constraints(tree: PyTree) -> PyTree:
    """Return the tree with flax linen boxes that do not constrain their values.

    Normally a box constrains its value when a module unboxes it. But `specs` has placed
    the values already, and JAX would refuse the names of axes that the mesh does not
    have.
    """
    linen = sys.modules.get("flax.linen")
    if linen is None:
        return tree

    def is_box(part: Any) -> bool:
        return isinstance(part, linen.Partitioned)

    def drop_constraint(part: Any) -> Any:
        return _unconstrained_box_type(part.__class__)(**vars(part)) if is_box(part) else part

    return jax.tree.map(drop_constraint, tree, is_leaf=is_box)


@cache
def _unconstrained_box_type(box: Any) -> Any:
    return type(box.__name__, (box,), {"unbox": lambda self, *_, **__: self.value})


def _leaf_spec(
    leaf: Any, *, size: int, leading: tuple[str | None, ...], names: tuple[Any, ...] | None
) -> PartitionSpec:
    shape = np.shape(leaf)[len(leading) :]
    axes = [axis for axis, length in enumerate(shape) if size > 1 and length and length % size == 0]
    if names is not None and len(names) <= len(shape):  # a factored moment has fewer axes than its box names
        named = dict(enumerate(names, len(shape) - len(names)))  # after slots of a ring
        declared = [axis for axis in axes if named.get(axis)]
        if declared or not any(names):
            axes = [axis for axis in declared if MODEL_AXIS in jax.tree.leaves(named[axis])] or declared
            return _split_longest_axis(leading, shape, axes)
    return _split_longest_axis(
        leading, shape, axes if math.prod(shape) >= SMALLEST_SPLIT and not _is_index(leaf.dtype) else []
    )


def _split_longest_axis(leading: tuple[str | None, ...], shape: tuple[int, ...], axes: list[int]) -> PartitionSpec:
    if not axes:
        return PartitionSpec(*leading)
    longest = max(axes, key=shape.__getitem__)
    return PartitionSpec(*leading, *[None] * longest, MODEL_AXIS)


def _is_index(dtype: Any) -> bool:
    """Return whether an array holds keys or indices, which all devices need.

    Narrow integers are taken for codes or masks.
    """
    return jnp.issubdtype(dtype, jax.dtypes.prng_key) or (jnp.issubdtype(dtype, jnp.integer) and dtype.itemsize >= 4)


def _is_box(part: Any) -> bool:
    return _declared_axes(part) is not None


def _declared_axes(part: Any) -> tuple[Any, ...] | None:
    """Return the mesh axes that a flax box declares, after its logical rules.

    The result is None for anything but a box.
    """
    # without an import: if there is a box, its module is loaded
    linen = sys.modules.get("flax.linen")
    nnx = sys.modules.get("flax.nnx")
    if linen is not None and isinstance(part, linen.Partitioned):
        names = part.names
        rules = getattr(part, "rules", None)
    elif nnx is not None and isinstance(part, nnx.Variable):
        metadata = part.get_metadata()
        names = metadata.get("out_sharding") or metadata.get("sharding_names")
        names = getattr(names, "spec", names)
        rules = metadata.get("sharding_rules")
    else:
        return None
    if names is None:
        return None
    mesh_axes = dict(reversed([*(rules or ()), *sys.modules["flax.core.spmd"].get_logical_axis_rules()]))
    return tuple(mesh_axes.get(name, name) for name in names)
