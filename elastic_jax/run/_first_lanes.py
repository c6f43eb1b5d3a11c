"""Create the lanes of a run before its first step, directly on their devices."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from elastic_jax import devices
from elastic_jax._core import pytrees
from elastic_jax._methods.start import first_state
from elastic_jax.base import Params, PyTree
from elastic_jax.run import _program
from elastic_jax.run._loop import Lane
from elastic_jax.run._program import LoopCarry, Program, Shapes


def start_lane(
    program: Program,
    given: Shapes,
    keys: Array,
    init_keys: Array,
    params: Params,
    *,
    axes: Any = None,
    is_small: bool = False,
    is_resumed: bool = False,
) -> Lane:
    """Return a lane before its first step.

    One compiled program creates the lane once, directly on its devices, because the
    whole state may not fit on any single device.

    Args:
        program: the program of the lane.
        given: the shapes of the results of one step.
        keys: the keys for the steps.
        init_keys: the keys for `init`.
        params: the argument of `init`, which is only read.
        axes: the seed axes of `params`, or None if all seeds have the same start.
        is_small: whether copying the state is faster than compiling the program that
            creates it. Ignored with a mesh.
        is_resumed: whether the run resumes. The core then has only shapes and
            shardings, until `resume` reads it from the checkpoint.
    """
    mesh = program.mesh
    if mesh is None and is_small and not is_resumed:
        state = _init_lane_state(program, axes, keys, init_keys, jax.device_put(params))
        return Lane(keys, *_program.start(program, given, state))

    leaves, treedef = jax.tree.flatten(given)
    first_core = _core_initializer(program, axes, treedef, tuple(leaves))
    if mesh is None:
        shardings = None
        buffers = _program.make(program.metrics, given.values)
    else:
        shardings = devices.shardings(jax.eval_shape(first_core, *pytrees.shapes((keys, init_keys, params))), mesh)
        replicated = NamedSharding(mesh, PartitionSpec())
        shapes = jax.eval_shape(partial(_program.make, program.metrics, given.values))
        buffers = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype, device=replicated), shapes)
        keys, init_keys = devices.replicate((keys, init_keys), mesh)

    def create() -> LoopCarry:
        core: LoopCarry = jax.jit(first_core, out_shardings=shardings)(keys, init_keys, _place_params(params, mesh))
        return jax.block_until_ready(core)  # so that the parameters are released before the next lane gets them

    if not is_resumed:
        return Lane(keys, create(), buffers)
    core = pytrees.shapes(jax.eval_shape(first_core, *pytrees.shapes((keys, init_keys, params))))
    if shardings is not None:
        core = jax.tree.map(lambda leaf, sharding: leaf.update(sharding=sharding), core, shardings)
    return Lane(keys, core, buffers, create)


def _init_lane_state(program: Program, axes: Any, keys: Array, init_keys: Array, params: Params) -> PyTree:
    create = partial(first_state, program.algorithm)
    return (jax.jit(jax.vmap(create, (0, 0, axes))) if program.is_batched else create)(keys, init_keys, params)


@lru_cache(maxsize=32)
def _core_initializer(
    program: Program, axes: Any, treedef: Any, shape_leaves: tuple[Any, ...]
) -> Callable[..., LoopCarry]:
    """Return the function `first_core(keys, init_keys, params)`.

    All lanes get the same function object, so that it is compiled once.
    """

    def first_core(keys: Array, init_keys: Array, params: Params) -> LoopCarry:
        state = _init_lane_state(program, axes, keys, init_keys, params)
        return _program.start(program, jax.tree.unflatten(treedef, shape_leaves), state, is_owned=True)[0]

    return first_core


def _place_params(params: Params, mesh: Mesh | None) -> Params:
    """Return the parameters on the mesh.

    Parameters that are already on the mesh are not copied, however they are split.
    """
    meshes = (getattr(getattr(leaf, "sharding", None), "mesh", None) for leaf in jax.tree.leaves(params))
    return params if mesh is None or all(leaf_mesh == mesh for leaf_mesh in meshes) else devices.place(params, mesh)
