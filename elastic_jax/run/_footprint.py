"""The loop of a run, compiled from shapes alone."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled

from elastic_jax import devices, keys, stacked
from elastic_jax._core import layouts
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run import _program
from elastic_jax.run._launch import SMALL_STATE_BYTES


def compile_loop(
    algorithm: Algorithm,
    params: Params,
    data: PyTree,
    *,
    mesh: Mesh | None = None,
    metrics: Mapping[str, Metric] | None = None,
) -> Compiled:
    """Compile the loop of `run.run` with `check="every_step"`; only the shapes of `params` and `data` matter."""
    key, data = keys.unrolled(jax.random.key(0)), jax.eval_shape(lambda tree: tree, data)
    state = jax.eval_shape(algorithm.init, key, params)
    program = _program.Program(algorithm, tuple((metrics or {}).items()), False, True, mesh)
    is_small = stacked.num_bytes(state) <= SMALL_STATE_BYTES
    program = program._replace(apart=_program.separately_evaluated(program, key, state, data, is_small=is_small))
    core, rows = jax.eval_shape(partial(_program.start, program, _program.shapes(program, key, state, data)), state)
    if mesh is not None:
        core = jax.tree.map(_on, core, devices.shardings(core, mesh))
        rows, key = jax.tree.map(partial(_on, sharding=NamedSharding(mesh, PartitionSpec())), (rows, key))
        data = jax.tree.map(partial(_on, sharding=NamedSharding(mesh, PartitionSpec(layouts.AXIS))), data)
    return _program.compiled(program).lower(core, rows, key, data, *[np.int32(0)] * 3, np.True_).compile()


def _on(leaf: jax.ShapeDtypeStruct, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)
