"""Compute on a user's own mesh, whose axes can have any names and types."""

from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import NamedSharding, PartitionSpec

PyTree = Any


def in_types(tree: PyTree) -> PyTree:
    """Return the shardings in the types of the leaves.

    The result is None unless a leaf is on a mesh with explicit axes.
    """
    meshes = (jax.typeof(leaf).sharding.mesh for leaf in jax.tree.leaves(tree))
    mesh = next((mesh for mesh in meshes if mesh.explicit_axes), None)
    return (
        None if mesh is None else jax.tree.map(lambda leaf: NamedSharding(mesh, jax.typeof(leaf).sharding.spec), tree)
    )


def call(function: Callable[..., PyTree], *args: PyTree, out: PyTree = None) -> PyTree:
    """Call a function under `jit`, with explicit mesh axes treated as automatic.

    Steps need this, because they leave sharding to the compiler. `out` has the
    shardings of the result. Without `out`, the result is replicated over explicit axes.
    """
    if explicit := jax.tree.leaves(in_types(args)):
        out = NamedSharding(explicit[0].mesh, PartitionSpec()) if out is None else out
        return jax.sharding.auto_axes(function, axes=explicit[0].mesh.explicit_axes, out_sharding=out)(*args)
    return function(*args) if out is None else jax.lax.with_sharding_constraint(function(*args), out)


def for_callbacks(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Return a function of replicated values in a form in which it may call the host.

    JAX refuses callbacks in a `shard_map` that leaves some axes to the compiler. There,
    the function runs in a second `shard_map` over those axes.
    """
    mesh = jax.sharding.get_abstract_mesh()
    others = {*mesh.axis_names} - {*mesh.manual_axes}
    if not (mesh.manual_axes and others):
        return function
    return jax.shard_map(function, axis_names=others, in_specs=PartitionSpec(), out_specs=PartitionSpec())


def like_rows(tree: PyTree, rows: PyTree) -> PyTree:
    """Return shardings for a tree of shapes, or None without a mesh.

    Subtrees that have the structure of `rows` [k, ...] are split in the same way as
    `rows`.
    """
    structure: Any = jax.tree.structure(rows)
    leaves = jax.tree.leaves(rows)
    of_rows = jax.tree.leaves(in_types(rows)) or [getattr(leaf, "sharding", None) for leaf in leaves]
    if not all(isinstance(sharding, NamedSharding) for sharding in of_rows):
        return None
    replicated = NamedSharding(of_rows[0].mesh, PartitionSpec())

    def of_leaf(leaf: Any, row: Any, sharding: Any) -> NamedSharding:
        spec = (*sharding.spec, *[None] * (row.ndim - len(sharding.spec)))
        for first in (0, 1):  # with the worker axis, or without it
            num_more = leaf.ndim - row.ndim + first
            if num_more >= 0 and leaf.shape[num_more:] == row.shape[first:]:
                return NamedSharding(sharding.mesh, PartitionSpec(*[None] * num_more, *spec[first:]))
        return replicated

    def of_part(part: Any) -> PyTree:
        if structure != jax.tree.structure(part):
            return replicated
        return structure.unflatten(map(of_leaf, jax.tree.leaves(part), leaves, of_rows))

    return jax.tree.map(of_part, tree, is_leaf=lambda part: structure == jax.tree.structure(part))
