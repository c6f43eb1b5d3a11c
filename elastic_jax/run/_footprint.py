"""The memory and traffic of a run, read from its loop, which is compiled from shapes alone.

docs/devices.md says how bytes are counted. P is a device's share of one set of parameters.

For random partners, dense mixing matrices and lost messages, devices exchange parts of their rows, so that each
combines some entries of all workers: less than 2 P for each worker of a device. `stacked.weighted_sum`, `take_rows`,
`put_rows` and the mixings do so in your own variant, too. Fields annotated `Pooled` stay in that layout, if an axis of
the leaf is a multiple of the number of devices. Other leaves cost more: among 8 devices up to 5.3 P, and `lossy_sgd`
gathers them. With `members`, every step in which a worker is absent costs one average, which becomes that worker's row.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled

from elastic_jax import _engine, base, devices, dry_run, keys, oracles, stacked
from elastic_jax._core import arguments, layouts, platforms
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._engine import collectives, packing
from elastic_jax._engine.xla import large_array_options
from elastic_jax._io import units
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run import _program, _seeds
from elastic_jax.run._feed import is_host_fed
from elastic_jax.run._program import SMALL_STATE_BYTES, check_metrics


class Footprint(NamedTuple):
    """The memory and traffic of a run, all in bytes of one device. Printing it shows a table."""

    state: int
    """Its share of the algorithm's state."""
    memory: int
    """All buffers of the loop: state, data, measurements, gradients, activations and other temporaries."""
    between_workers: int
    """Received from the devices of other workers, in a step in which everything is due that is not due in every step:
    averages, measurements. If these never meet in one step, it is an upper bound."""
    between_workers_always: int
    """The part of this that is received in every step."""
    within_worker: int
    """Received from the devices with which it shares a worker, in the same step as `between_workers`."""
    within_worker_always: int = 0
    """The part of this that is received in every step."""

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
    """Return the memory and traffic of one device in `run` with these arguments, without allocating or taking a step.

    The figures are those of the loop that `run` compiles for the devices of the mesh. Virtual CPU devices can model
    many accelerators, whose compilers may choose other temporaries and collectives; within `dry_run.recording`, the
    GPU's compiler is asked if it is installed. An all-reduce of S bytes among g devices counts 2 S (g - 1) / g, an
    all-gather with a result of S bytes S (g - 1) / g.

    Args:
        algorithm: of a variant's `build`.
        params: [...], arrays or `jax.ShapeDtypeStruct`s, as from `jax.eval_shape(problem.init, key)`.
        data: the data that every step gets, or one batch from the host, for all workers; arrays or their shapes.
        mesh: of `devices.make_mesh`, the same as the oracle's.
        metrics: {name: metric}, of `metrics`.

    Raises:
        TypeError, ValueError: naming the argument, its value and its range.
        NotImplementedError: the compiler does not report its memory, or prints collectives in an unknown form.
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
    with platforms.tracing_for_mesh(mesh):
        return loop_footprint(algorithm, params, data, mesh=mesh, metrics=check_metrics(metrics))


def loop_footprint(
    algorithm: Algorithm, params: Params, data: PyTree, *, mesh: Mesh | None, **loop_options: Any
) -> Footprint:
    """Return `footprint` for checked arguments of `compile_loop`; in a dry run, by the GPU's compiler if it has one."""
    state = jax.eval_shape(algorithm.init, jax.random.key(0), params)
    recorder = dry_run.recorder()
    compile_with = partial(compile_loop, algorithm, params, data, mesh=mesh, **loop_options)
    loop = None
    if recorder is not None and recorder.chip:
        try:
            loop = compile_with(chip=recorder.chip)
        except (RuntimeError, ValueError) as error:  # such as a callback, which needs a device
            recorder.chip = None
            reason = str(error).partition("\n")[0]
            warnings.warn(f"the dry run continues without the GPU's compiler: {reason}", RuntimeWarning, stacklevel=1)
    loop = loop or compile_with(options=large_array_options(max(leaf.size for leaf in jax.tree.leaves(state))))

    text = loop.as_text()
    buffers = loop.memory_analysis()
    if text is None or buffers is None:
        raise NotImplementedError(f"the compiler for {jax.default_backend()} does not describe its programs")
    between, within = collectives.traffic(text, 1 if mesh is None else mesh.size, layouts.devices_per_worker(mesh))
    output_bytes = buffers.output_size_in_bytes - buffers.alias_size_in_bytes  # the others overwrite donated arguments
    return Footprint(
        state=bytes_per_device([state], mesh),
        memory=buffers.argument_size_in_bytes + output_bytes + buffers.temp_size_in_bytes,
        between_workers=between.most,
        between_workers_always=between.least,
        within_worker=within.most,
        within_worker_always=within.least,
    )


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
    chip: str | None = None,
) -> Compiled:
    """Compile the loop of `run.run`, with `options` of XLA; only the shapes of `params` and `data` matter.

    With `seeds`, it is the loop of the strategy "vmap"; that of "loop" is the one without seeds. With a `chip` of
    `gpu_compiler`, it is for such GPUs in place of the available devices.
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
            is_batched=True, shared=_seeds.plan(algorithm, key, params, data, seeds=seeds).shared
        )
        key, state = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((seeds, *leaf.shape), leaf.dtype), (key, state))

    core, rows = jax.eval_shape(partial(_program.start, program, _program.shapes(program, key, state, data)), state)
    if mesh is not None:
        core = jax.tree.map(_with_sharding, core, devices.shardings(core, mesh))
        rows, key = jax.tree.map(partial(_with_sharding, sharding=NamedSharding(mesh, PartitionSpec())), (rows, key))
        data = jax.tree.map(partial(_with_sharding, sharding=NamedSharding(mesh, PartitionSpec(layouts.AXIS))), data)

    not_donated = key, data, *[np.int32(0)] * 3, np.True_  # the last four are `begin`, `end`, `last` and `may_stop`
    if chip is not None:
        loop = partial(_program.advance, program)
        return _engine.gpu_compiler.compile_for(chip, loop, (core, rows), not_donated, mesh, options or {})
    lowered = _program.compiled(program).lower(core, rows, *not_donated)
    return lowered.compile(dict(options) if options else None)


def _with_sharding(leaf: jax.ShapeDtypeStruct, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=sharding)


def bytes_per_device(trees: Sequence[PyTree], mesh: Mesh | None) -> int:
    """Return the bytes that one device holds of these trees."""
    if mesh is None:
        return stacked.num_bytes(trees)
    shardings = jax.tree.leaves([devices.shardings(tree, mesh) for tree in trees])
    pairs = zip(jax.tree.leaves(trees), shardings, strict=True)
    return stacked.num_bytes(
        [jax.ShapeDtypeStruct(sharding.shard_shape(leaf.shape), leaf.dtype) for leaf, sharding in pairs]
    )
