"""Predict the memory and traffic of a run by compiling its loop from shapes alone.

`footprint` says how bytes are counted. Below, P is a device's share of one set of
parameters.

Random partners, dense mixing matrices and lost messages make the devices exchange
slices of their rows, so that each device combines some entries of all workers. This
costs less than 2 P for each worker on a device. `stacked.weighted_sum`, `take_rows`,
`put_rows` and the mixings use the same exchange in your own variant.

Fields annotated `Pooled` stay in the exchanged layout if an axis of the leaf is a
multiple of the number of devices. Other leaves cost more: up to 5.3 P among 8 devices,
and `lossy_sgd` gathers them.

With `members`, every step in which a worker is absent costs one average, which becomes
the absent worker's row.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled

from elastic_jax import _engine, base, devices, dry_run, keys, oracles, stacked
from elastic_jax._core import arguments, frozen_weights, layouts, platforms
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._engine import collectives, packing
from elastic_jax._engine.xla import large_array_options
from elastic_jax._io import units
from elastic_jax._methods import master_weights
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run import _program, _seeds
from elastic_jax.run._feed import frozen_to_carry, is_host_fed
from elastic_jax.run._program import SMALL_STATE_BYTES, check_metrics


class Footprint(NamedTuple):
    """The memory and traffic of a run, in bytes per device. It prints as a table."""

    state: int
    """The device's share of the algorithm's state."""
    memory: int
    """All buffers of the loop.

    They hold state, data, frozen weights, measurements, gradients, activations and
    other temporaries, and the arrays that the loss closes over.
    """
    between_workers: int
    """Bytes received from the devices of other workers in the busiest step.

    The busiest step is one in which all occasional work, such as averages and
    measurements, is due at once. If that never happens, the figure is an upper bound.
    """
    between_workers_always: int
    """The part of `between_workers` that is received in every step."""
    within_worker: int
    """Bytes received from the other devices of the same worker in the busiest step."""
    within_worker_always: int = 0
    """The part of `within_worker` that is received in every step."""

    def __str__(self) -> str:
        labels = (
            "state",
            "memory in all",
            "received from other workers, busiest step",
            "received from other workers, every step",
            "received within its worker, busiest step",
            "received within its worker, every step",
        )
        rows = [f"  {label:42}{units.as_bytes(size):>10}" for label, size in zip(labels, self, strict=True)]
        return "\n".join(["On each device:", *rows])


def footprint(
    algorithm: Algorithm,
    params: Params,
    data: PyTree = (),
    *,
    mesh: Mesh | None = None,
    metrics: Mapping[str, Metric] | None = None,
) -> Footprint:
    """Return the memory and traffic per device that `run` needs for these arguments.

    Nothing is allocated, and no step is taken. The figures come from the loop that
    `run` compiles for the devices of the mesh.

    Virtual CPU devices can model many accelerators, but an accelerator's compiler may
    choose different temporaries and collectives. Within `dry_run.recording`, the GPU's
    compiler is used if it is installed.

    An all-reduce of S bytes among g devices counts as 2 S (g - 1) / g bytes. An
    all-gather with a result of S bytes counts as S (g - 1) / g bytes.

    Args:
        algorithm: the algorithm that a variant's `build` returns.
        params: [...], the parameters as arrays or `jax.ShapeDtypeStruct`s, for example
            from `jax.eval_shape(problem.init, key)`.
        data: the data that every step gets, or one host batch for all workers. Their
            shapes are enough.
        mesh: a mesh from `devices.make_mesh`, the same as the oracle's.
        metrics: {name: metric}, with metrics from the module `metrics`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.
        NotImplementedError: the compiler does not report its memory, or prints
            collectives in an unknown form.
    """
    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    params = jax.eval_shape(partial(arguments.float_params, "params"), arguments.arrays("params", params))
    if is_host_fed(data):
        raise TypeError(f"data is a {type(data).__name__}; it must be arrays or their shapes: pass one of its batches")
    if mesh is not None:
        devices.check_divisible("num_workers", algorithm.num_workers, devices.check_mesh("mesh", mesh))
    data = arguments.arrays("data", data)
    metrics = arguments.mapping("metrics", metrics, "{name: metric}")
    oracles.check_data(base.oracle_of(algorithm), data, algorithm.num_workers)
    data = frozen_weights.attach(packing.shapes(data), frozen) if (frozen := frozen_to_carry(algorithm, data)) else data
    with platforms.tracing_for_mesh(mesh):
        algorithm = master_weights.kept(algorithm, params)
        return loop_footprint(algorithm, params, data, mesh=mesh, metrics=check_metrics(metrics))


def loop_footprint(
    algorithm: Algorithm, params: Params, data: PyTree, *, mesh: Mesh | None, **loop_options: Any
) -> Footprint:
    """Return `footprint` for arguments of `compile_loop` that are already checked.

    A dry run uses the GPU's compiler if it has one.
    """
    state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
    recorder = dry_run.recorder()
    compile_with = partial(compile_loop, algorithm, params, data, mesh=mesh, **loop_options)
    loop = None
    if recorder is not None and recorder.chip:
        try:
            loop = compile_with(chip=recorder.chip)
        except (RuntimeError, ValueError):  # such as a callback, which needs a device
            recorder.chip = None
    loop = loop or compile_with(options=large_array_options(max(leaf.size for leaf in jax.tree.leaves(state))))

    text = loop.as_text()
    buffers = loop.memory_analysis()
    if text is None or buffers is None:
        raise NotImplementedError(f"the compiler for {jax.default_backend()} does not describe its programs")
    between, within = collectives.traffic(text, 1 if mesh is None else mesh.size, layouts.devices_per_worker(mesh))
    output_bytes = buffers.output_size_in_bytes - buffers.alias_size_in_bytes  # the others overwrite donated arguments
    loop_bytes = buffers.argument_size_in_bytes + output_bytes + buffers.temp_size_in_bytes
    return Footprint(
        state=bytes_per_device([state], mesh),
        memory=loop_bytes + closed_over_bytes(algorithm, params, data),
        between_workers=between.most,
        between_workers_always=between.least,
        within_worker=within.most,
        within_worker_always=within.least,
    )


def closed_over_bytes(algorithm: Algorithm, params: Params, data: PyTree) -> int:
    """Return the bytes of the arrays that a user's loss closes over.

    Every device holds them as constants, which the compiler's figures leave out.
    """
    oracle = base.hyper_parameters(algorithm).get("oracle")
    loss = oracles._user_loss_jaxpr(oracle, params, data)
    not_carried = oracles._frozen_of(oracle) if frozen_weights.of(data) is None else None
    return stacked.num_bytes(not_carried) + (0 if loss is None else _engine.jaxprs.constant_bytes(loss))


@or_usual_keys
def compile_loop(
    algorithm: Algorithm,
    params: Params,
    data: PyTree,
    *,
    mesh: Mesh | None = None,
    metrics: Mapping[str, Metric] | None = None,
    options: Mapping[str, Any] | None = None,
    seeds: int | None = None,
    lanes_at_once: int | None = None,
    chip: str | None = None,
) -> Compiled:
    """Compile the loop of `run.run` with the XLA `options`.

    Only the shapes of `params` and `data` matter. With `seeds`, the result is the loop
    of the strategy "vmap", in groups of `lanes_at_once`. The strategy "loop" uses the
    loop without seeds.

    With a `chip` from `gpu_compiler`, the loop is compiled for that kind of GPU instead
    of the available devices.
    """
    key = keys.unrolled(jax.random.key(0))
    data = jax.eval_shape(lambda tree: tree, data)
    data = data if mesh is None else packing.shapes(data)
    state = jax.eval_shape(algorithm.init, key, params)
    is_small = stacked.num_bytes(state) <= SMALL_STATE_BYTES
    program = _program.Program(algorithm, tuple((metrics or {}).items()), False, not is_small, mesh)
    program = program._replace(apart=_program.separately_evaluated(program, key, state, data, is_small=is_small))
    if seeds is not None:
        program = program._replace(
            is_batched=True,
            lanes_at_once=lanes_at_once,
            shared=_seeds.plan(algorithm, key, params, data, seeds=seeds).shared,
        )
        key, state = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((seeds, *leaf.shape), leaf.dtype), (key, state))

    core, rows = jax.eval_shape(partial(_program.start, program, _program.shapes(program, key, state, data)), state)
    if mesh is not None:
        core = jax.tree.map(_with_sharding, core, devices.shardings(core, mesh))
        replicate = partial(_with_sharding, sharding=NamedSharding(mesh, PartitionSpec()))
        by_worker = partial(_with_sharding, sharding=NamedSharding(mesh, PartitionSpec(layouts.AXIS)))
        rows, key, frozen = jax.tree.map(replicate, (rows, key, frozen_weights.of(data)))
        data = frozen_weights.attach(jax.tree.map(by_worker, frozen_weights.detach(data)), frozen)

    not_donated = key, data, *[np.int32(0)] * 3, np.True_  # the last four are `begin`, `end`, `last` and `may_stop`
    options = dict(options or {})
    if chip is not None:
        loop = partial(_program.advance, program)
        return _engine.gpu_compiler.compile_for(chip, loop, (core, rows), not_donated, mesh, options)
    lowered = _program.compiled(program).lower(core, rows, *not_donated)
    return lowered.compile(options or None)


def _with_sharding(leaf: jax.ShapeDtypeStruct, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)


def bytes_per_device(trees: Sequence[PyTree], mesh: Mesh | None) -> int:
    """Return the number of bytes of these trees that one device holds."""
    if mesh is None:
        return stacked.num_bytes(trees)
    shardings = jax.tree.leaves([devices.shardings(tree, mesh) for tree in trees])
    pairs = zip(jax.tree.leaves(trees), shardings, strict=True)
    return stacked.num_bytes(
        [jax.ShapeDtypeStruct(sharding.shard_shape(leaf.shape), leaf.dtype) for leaf, sharding in pairs]
    )
