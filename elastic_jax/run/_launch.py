"""Start a run or a sweep: the code that `run.run` and `run.sweep` share.

`launch` checks the options, lays out the run, opens its folder, and trains.

A *lane* is one seed of a run, or one seed at one point of a sweep. The strategy "loop"
keeps each lane in its own `_loop.Lane` object. The strategy "vmap" batches all lanes in
a single such object.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import _engine, base, costs, devices, dry_run, keys, oracles, processes, stacked
from elastic_jax._core import (
    arguments,
    arrays,
    cpus,
    descriptions,
    frozen_weights,
    layouts,
    limits,
    platforms,
    pytrees,
    tied,
)
from elastic_jax._core.tracing import or_usual_keys, traced_once
from elastic_jax._engine import packing
from elastic_jax._engine.jaxprs import selects_between_key_types
from elastic_jax._io import files
from elastic_jax._methods import idle_training, master_weights
from elastic_jax._methods.start import INIT as INIT, init_key
from elastic_jax._metrics import weighting
from elastic_jax.base import Algorithm, Params, Problem, PyTree
from elastic_jax.data.feeding import Batches
from elastic_jax.metrics import Metric, Running
from elastic_jax.run import _dry_runs, _gathering, _outcome, _program, _reading, _seeds
from elastic_jax.run._execution import execute, resume
from elastic_jax.run._feed import Feed, frozen_to_carry
from elastic_jax.run._first_lanes import start_lane
from elastic_jax.run._footprint import bytes_per_device
from elastic_jax.run._loop import Loop
from elastic_jax.run._peers import together
from elastic_jax.run._program import (
    SMALL_STATE_BYTES,
    Program,
    Shapes,
    check_metrics,
    separately_evaluated,
)
from elastic_jax.run._results import Result, record_divergence, record_final
from elastic_jax.run._scratch import Scratch
from elastic_jax.run._start import is_function
from elastic_jax.run._storage import changes, loss_values, model, run_folder
from elastic_jax.run._storage.checkpointing import Checkpoints, check_renaming
from elastic_jax.run._storage.measurements import Binary, History, stored_labels
from elastic_jax.run._storage.run_records import Records

SETTINGS = {
    "x64": "jax_enable_x64",
    "matmul_precision": "jax_default_matmul_precision",
    "threefry_partitionable": "jax_threefry_partitionable",
}
"""JAX settings that affect results: {name in a record: name in `jax.config`}."""
LANE_BYTES = 1024
"""Bytes counted per lane for keys, measurements and Python objects, besides state."""
BATCH_SHARE = 0.8
"""Share of the memory that a batch of lanes may fill.

The rest is a margin: the estimate can be too low, and it omits cuDNN's workspace.
"""
MAX_STACKED_KEYS = 256
"""Largest number of seeds whose keys are made one by one.

Stacking thousands of arrays takes minutes to compile.
"""


class Options(NamedTuple):
    """The keyword arguments of `run.run`, which documents them."""

    num_steps: int
    key: Array
    seeds: int | None = None
    share_schedule: bool = False
    share_batches: bool = False
    seed_strategy: str = "auto"
    metrics: Mapping[str, Metric] = {}
    chunk: int | None = None
    check: str = "auto"
    on_divergence: str = "raise"
    mesh: Mesh | None = None
    run_dir: Path | None = None
    checkpoint_every: int | None = None
    on_change: str = "raise"
    config: Mapping[str, Any] = {}
    config_defaults: Mapping[str, Any] = {}
    progress: bool = True
    watch: Callable[[int, dict[str, PyTree]], None] | None = None
    donate_params: bool = False
    scratch: Scratch | None = None
    """The `run_dir` as it was given, if it is a scratch folder."""
    has_point_axis: bool = True
    """False for a single point without seeds.

    Adding a point axis to its result, and removing it again, would copy the state.
    """


class Layout(NamedTuple):
    """The decisions on how a run is computed."""

    program: Program
    """The program of one lane."""
    feed: Feed
    key: Array
    """The user's key, in the form that steps get."""
    state: PyTree
    """Shapes of the state of one lane."""
    shapes: Shapes
    """Shapes of the results of one step of one lane."""
    num_lanes: int | None
    """Number of lanes, or None for a run without seeds."""
    strategy: str | None
    """"vmap" or "loop"; None for a run without seeds."""
    folder: Path | None
    """The run folder, or None if this process does not save the run."""
    is_checked: bool
    """True if the engine would compute the losses of each step.

    This value is recorded even if the engine is off.
    """
    shared: _program.Shared | None = None
    """The values that are equal in all lanes, under "vmap"."""


def launch(
    algorithm: Algorithm,
    params: Params,
    data: PyTree | Iterable[PyTree],
    *,
    points: Sequence[PyTree] = (),
    described: Algorithm | None = None,
    **keywords: Any,
) -> Result:
    """Execute `run.run` with its `keywords`; with `points`, run each seed at each.

    With points, `algorithm.init` gets (point, params) instead of `params`. The lanes
    are ordered by point: all seeds of the first point, then all seeds of the second,
    and so on.

    If `described` is given, it is recorded instead of `algorithm`.
    """
    # 1. check
    options = _check_options(keywords, described or algorithm)
    donated = [leaf for leaf in jax.tree.leaves(params) if options.donate_params and isinstance(leaf, Array)]
    starts = starting_points(params, options.key, options.seeds, options.share_schedule)
    param_shapes = pytrees.shapes(starts[0])
    variant = described or algorithm
    idle_training.refuse_lost_accumulation(variant, param_shapes)

    # 2. lay out
    if master_weights.are_needed(variant, param_shapes):
        algorithm = master_weights.kept(algorithm, param_shapes)
    layout = _lay_out(algorithm, variant, param_shapes, data, points, options)

    # 3. warn
    _gathering.warn_if_compressors_gather(variant, starts[0], layout.program.mesh)
    is_too_short = _warn_first(idle_training.short_run_warnings(variant, param_shapes, options.num_steps))
    if recorder := dry_run.recorder():
        return _record_dry_run(recorder, layout, variant, starts[0], points, options)
    if options.progress and _leaves_cores_idle(layout):
        _advise_more_devices(cpus.num_useful_devices(layout.shapes.workers.size))

    # 4. open the folder, 5. create the loop, 6. train
    with _open_run_folder(layout, variant, starts, points, options) as checkpoints:
        loop = _create_loop(layout, starts, points, options, is_resumed=bool(checkpoints and checkpoints.steps()))
        if checkpoints:
            _restore_checkpoint(loop, checkpoints, options)
        if donated:
            _delete_donated(loop, donated)
        result = _train_and_save(loop, checkpoints, layout, data, points, options)

    compared_starts = [] if donated or is_too_short else starts
    _warn_first(
        _outcome.final_params_warnings(
            variant, compared_starts, result, may_diverge=options.on_divergence == "continue"
        )
    )
    _warn_first(idle_training.schedule_warnings(variant, result.state, result.num_steps))
    return result


def _leaves_cores_idle(layout: Layout) -> bool:
    """Return whether a single run takes large multi-worker steps on one CPU device."""
    program = layout.program
    is_alone = program.mesh is None and layout.num_lanes is None and platforms.is_default_cpu()
    if not is_alone or program.is_plain or cpus.num_useful_devices(layout.shapes.workers.size) == 1:
        return False
    cost = costs.of(traced_once(program.algorithm).trace(layout.key, layout.state, layout.feed.data).jaxpr)
    has_room = limits.has_room_for_devices(cost.memory * cpus.num_useful_devices(layout.shapes.workers.size))
    return has_room and cost.flops + cost.flops_bfloat16 >= cpus.LARGE_STEP_FLOPS


@cache  # once in a process
def _advise_more_devices(number: int) -> None:
    advice = f"This model may train faster on {number} CPU devices; see 'Speed on a CPU' in docs/devices.md"
    print(advice, file=sys.stderr)


# 1. Check the options, and find the starting points.


def _check_options(keywords: dict[str, Any], algorithm: Algorithm) -> Options:
    """Return the options as plain integers, paths and mappings.

    An invalid option raises an error that names it.
    """
    run_dir = keywords.get("run_dir")
    if isinstance(run_dir, Scratch):
        keywords |= {"run_dir": run_dir.folder, "scratch": run_dir}
    raw = Options(**keywords)

    arguments.instance("algorithm", algorithm, Algorithm, "made by a variant's build")
    every = raw.checkpoint_every
    options = raw._replace(
        num_steps=arguments.integer("num_steps", raw.num_steps, low=1, high=INIT - 1),
        seeds=None if raw.seeds is None else arguments.integer("seeds", raw.seeds, low=1, high=INIT),
        chunk=None if raw.chunk is None else arguments.positive_integer("chunk", raw.chunk),
        run_dir=None if raw.run_dir is None else arguments.folder("run_dir", raw.run_dir),
        checkpoint_every=None if every is None else arguments.positive_integer("checkpoint_every", every),
        metrics=check_metrics(arguments.mapping("metrics", raw.metrics, "{name: metric}")),
        config=arguments.mapping("config", raw.config, "of plain data"),
        config_defaults=arguments.mapping("config_defaults", raw.config_defaults, "of plain data"),
    )

    for name, part in base.hyper_parameters(algorithm).items():
        if isinstance(part, tuple):
            arguments.check_within_record(
                "num_steps", options.num_steps, name, getattr(part, "num_recorded_rounds", None)
            )
    if every is not None and options.run_dir is None:
        raise ValueError(f"checkpoint_every = {every} needs a run_dir to save into")
    arguments.flag("share_schedule", options.share_schedule)
    arguments.flag("share_batches", options.share_batches)
    arguments.flag("progress", options.progress)
    arguments.flag("donate_params", options.donate_params)
    if options.watch is not None:
        arguments.function("watch", options.watch, "of the steps taken and {metric: what was measured}")
    arguments.one_of("seed_strategy", options.seed_strategy, ("auto", "vmap", "loop"))
    arguments.one_of("check", options.check, ("auto", "every_step", "chunks"))
    arguments.one_of("on_divergence", options.on_divergence, ("raise", "stop", "continue"))
    arguments.one_of("on_change", options.on_change, ("raise", "continue"))
    arguments.keys("key", options.key)

    if options.mesh is not None:
        devices.check_mesh("mesh", options.mesh)
        devices.check_divisible("num_workers", algorithm.num_workers, options.mesh)
        processes.check_all_in(options.mesh)
        if options.seeds is not None and options.seed_strategy == "vmap":
            raise ValueError("seed_strategy = 'vmap' does not work with a mesh; it must be 'loop'")
    return options


def starting_points(params: Params, key: Array, seeds: int | None = None, share_schedule: bool = False) -> list[Params]:
    """Return a list with the starting point [...] that all seeds share.

    If `params` is a function `init(key)`, the list has one starting point per seed.
    """
    starts = [params]
    if is_function(params) and dry_run.recorder():
        starts = [dry_run.ones(jax.eval_shape(partial(params), jax.random.key(0)))]
    elif is_function(params):
        seed_keys = [seed_key(key, seed, share_schedule) for seed in range(seeds or 0)] or [key]
        starts = [params(base.step_key(init_key(lane_key.ravel()[-1]), INIT)) for lane_key in seed_keys]
    checked = [arguments.float_params("params", dry_run.for_shapes(start), is_copied=False) for start in starts]
    if not dry_run.recorder():
        tied.refuse_tied(starts[0])
    return checked


def seed_key(key: Array, seed: int, share_schedule: bool = False) -> Array:
    """Return the key that one seed of a run uses.

    To reproduce that seed alone, pass this key to a run without seeds.

    Args:
        key: the key of the whole run, key[] or key[2], as in `run`.
        seed: the number s of the seed, in [0, 2^31 - 1].
        share_schedule: whether all seeds share the key of the schedule.

    Returns:
        `fold_in(key, s)`. With a shared schedule, the result is key[2]: the schedule's
        key unchanged, and the samples' key with s folded in.
    """
    arguments.keys("key", key)
    seed = arguments.integer("seed", seed, low=0, high=INIT)
    return _seed_key(key, seed, arguments.flag("share_schedule", share_schedule))


def _seed_key(key: Array, seed: int | Array, share_schedule: bool) -> Array:
    if not share_schedule:
        return base.step_key(key, seed)
    schedule, samples = key if key.ndim else jax.random.split(key)
    return jnp.stack([schedule, jax.random.fold_in(samples, seed)])


# 2. Lay out the run: devices, data, program and memory.


def _lay_out(
    algorithm: Algorithm, variant: Algorithm, params: Params, data: Any, points: Sequence[PyTree], options: Options
) -> Layout:
    """Choose the devices, the strategy for the lanes, and when losses are checked.

    A run that is too large for the memory is refused.
    """
    start = (points[0], params) if points else params
    key, state = _trace_init(algorithm, options.key, start)
    is_small = stacked.num_bytes(state) <= SMALL_STATE_BYTES

    # devices
    mesh = options.mesh
    if mesh is None and options.seed_strategy != "vmap" and not is_small:  # small steps cost less than communication
        mesh = processes.get_default_mesh(algorithm.num_workers)
        if mesh is not None and platforms.is_cpu() and mesh.devices.flat[0].platform != "cpu":
            mesh = None  # the caller has chosen the CPU, for example for float64
    folder = options.run_dir
    if mesh is None and not processes.writes(processes.get_default_mesh()):
        folder = None  # every process computes the whole run, and only the first one saves it

    # data
    is_plain = not _engine.is_on()
    if is_plain:
        data = packing.pad_shards(data)
    elif mesh is None:
        data = _reading.pad_shards_if_needed(algorithm, options.metrics, key, state, data)
    feed = _open_feed(data, frozen_to_carry(variant, data), mesh, options, is_saved=folder is not None)
    oracles.check_data(base.oracle_of(algorithm), feed.data, algorithm.num_workers)
    oracles.check_loss(base.oracle_of(algorithm), params, feed.data)

    # memory for the state, checked before the step is traced, which takes long for many workers
    check_memory = partial(_check_memory, variant, params, options.seeds, len(points))
    lanes = (len(points) or 1) * (options.seeds or 1)
    num_lanes = lanes if options.seeds or (points and options.has_point_axis) else None
    state_bytes = lanes * (
        bytes_per_device((state, _metric_carry_shapes(algorithm, options.metrics, params)), mesh) + LANE_BYTES
    )
    check_memory(state_bytes, "the state")

    # the program of one lane
    checks_per_chunk = options.check == "chunks" or (options.check == "auto" and is_small and not feed.is_host_fed)
    metrics = tuple((name, _match_stored_metric(name, metric, folder)) for name, metric in options.metrics.items())
    may_stop = options.on_divergence != "continue"
    computes_losses = may_stop and (is_plain or not checks_per_chunk)
    program = Program(algorithm, metrics, False, computes_losses, mesh, is_plain=is_plain)
    key, state, step_shapes = _trace_step(program, options.key, start, feed.data)

    # lanes in one batch, or in a loop
    strategy = None if num_lanes is None else options.seed_strategy
    shared = None
    if strategy == "auto" and (mesh is not None or feed.is_by_seed):
        strategy = "loop"
    elif strategy == "auto":  # a stored run keeps its strategy, since the checkpoints of the two differ
        strategy = _stored_strategy(folder) or ("loop" if is_plain else "auto")
    if strategy in ("auto", "vmap") and not is_plain:
        fastest, shared = _seeds.plan(
            algorithm,
            key,
            start,
            feed.data,
            num_points=len(points),
            seeds=options.seeds,
            share_schedule=options.share_schedule,
        )
        if strategy == "auto" and fastest == "loop":
            strategy = "loop"
        elif strategy == "auto" or _engine.choices.current().groups_lanes:
            at_once = _lanes_at_once(program, key, state, feed.data, lanes, state_bytes)
            strategy = "loop" if strategy == "auto" and not at_once else "vmap"
            program = program._replace(lanes_at_once=at_once if 0 < at_once < lanes else None)

    # memory for a step
    gradient_bytes = (lanes if strategy == "vmap" else 1) * step_shapes.workers.size * stacked.num_bytes(params)
    num_devices = 1 if mesh is None else mesh.size
    check_memory(state_bytes + gradient_bytes // num_devices, "the state and the gradients of a step")
    if strategy == "loop":  # each lane has buffers of the size that a batch has for all
        buffers = jax.eval_shape(partial(_program.make, program.metrics, step_shapes.values))
        check_memory(state_bytes + lanes * stacked.num_bytes(buffers), "the state and the measurements")

    shared = shared if strategy == "vmap" else None
    is_checked = may_stop and not checks_per_chunk
    return Layout(program, feed, key, state, step_shapes, num_lanes, strategy, folder, is_checked, shared)


@or_usual_keys
def _trace_init(algorithm: Algorithm, key: Array, start: PyTree) -> tuple[Array, PyTree]:
    """Return the key in the fastest form that `init` takes, and the shapes of the state."""
    key = keys.unrolled(key)
    return key, jax.eval_shape(algorithm.init, init_key(key), start)


def _open_feed(
    data: Any, frozen: frozen_weights.Frozen | None, mesh: Mesh | None, options: Options, *, is_saved: bool
) -> Feed:
    """Return the source of the steps' data, after checking that it suits the options."""
    num_seeds = options.seeds or 1
    if isinstance(data, Batches) and num_seeds > 1 and not options.share_batches:
        data = data.of_seed
    # a dry run needs no copy on each device
    feed = Feed(data, None if dry_run.recorder() else mesh, is_saved=is_saved, num_seeds=num_seeds, frozen=frozen)
    if feed.is_by_seed and options.seed_strategy == "vmap":
        raise ValueError(
            "seed_strategy = 'vmap' does not work with a loader for each seed; it must be 'loop', unless all seeds "
            "read one loader with share_batches=True"
        )
    if feed.is_host_fed and not feed.is_by_seed and num_seeds > 1 and not options.share_batches:
        raise ValueError(
            "all seeds would get the same batches, so intervals over them would be too narrow; pass a function "
            "loader(seed) that makes a loader for each, or share_batches=True if that is meant"
        )
    if options.check == "chunks" and feed.is_host_fed:
        raise ValueError(
            "check = 'chunks' reads the data twice, which batches from the host do not allow; it must be 'every_step'"
        )
    return feed


def _metric_carry_shapes(algorithm: Algorithm, metrics: Mapping[str, Metric], params: Params) -> list[PyTree]:
    """Return the shapes of what the metrics of one lane carry from step to step."""
    start = partial(_program.start_of, algorithm=algorithm, params=params)
    return [jax.eval_shape(partial(start, metric)) for metric in metrics.values() if _program.is_carried(metric)]


def _check_memory(
    described: Algorithm, params: Params, seeds: int | None, num_points: int, per_device: int, what: str
) -> None:
    """Raise a `ValueError` with the run's sizes if `per_device` bytes do not fit."""
    if per_device < limits.ALWAYS_FITS or dry_run.recorder() is not None:  # a dry run plans for another machine
        return
    sizes = {"seeds": seeds, "number of points": num_points, "number of parameters": stacked.num_elements(params)}
    reported_sizes = _large_arguments(described) | {name: size for name, size in sizes.items() if size}
    limits.check_memory(per_device, what, reported_sizes, limits.device_memory)


def _large_arguments(algorithm: Algorithm) -> dict[str, int]:
    """Return the number of workers, and the integer arguments that exceed it.

    The arguments of `build`, of its parts and of the problem are searched.
    """
    build_arguments = {**algorithm.asked, **base.hyper_parameters(algorithm)}
    build_arguments.pop("oracle", None)
    problem_arguments: dict[str, Any] = getattr(base.oracle_of(algorithm), "made_by", ("", {}))[1]
    build_arguments |= {
        name: value for name, value in problem_arguments.items() if name not in (*build_arguments, "seed")
    }

    names: dict[int, str] = {}  # a value is passed on under several names, of which the first is the user's
    for name, value in build_arguments.items():
        for path, leaf in jax.tree_util.tree_leaves_with_path({name: descriptions.as_record(value)}):
            if type(leaf) is int and leaf > algorithm.num_workers:
                names.setdefault(leaf, jax.tree_util.keystr(path, simple=True, separator="."))
    return {names[value]: value for value in sorted(names, reverse=True)[:3]} | {"num_workers": algorithm.num_workers}


def check_state_fits(algorithm: Algorithm, init: Callable[[Array], Params], mesh: Mesh | None = None) -> None:
    """Raise a `ValueError` if the state cannot fit into memory.

    The check uses only shapes, because `init(key)` can take long to draw parameters.
    """
    key = jax.random.key(0)
    params = jax.eval_shape(partial(init), key)
    if stacked.num_bytes(params) >= limits.ALWAYS_FITS:
        algorithm = master_weights.kept(algorithm, params)
        num_bytes = bytes_per_device((params, jax.eval_shape(algorithm.init, key, params)), mesh)
        _check_memory(algorithm, params, None, 0, num_bytes, "the parameters and the state")


def _match_stored_metric(name: str, metric: Metric, folder: Path | None) -> Metric:
    """Return the metric with the entries that the stored run has.

    This matters for metrics whose entries may differ between versions, such as checks.
    """
    resumed = getattr(metric, "resumed", None)
    if not (resumed and folder):
        return metric
    record = run_folder.read_run_record(folder) or {}
    recorded = record.get("measures", {}).get(name)
    return resumed(stored_labels(folder / run_folder.METRICS, name), recorded) or metric


@or_usual_keys
def _trace_step(program: Program, key: Array, start: PyTree, data: PyTree) -> tuple[Array, PyTree, Shapes]:
    """Return the key to use, the shapes of the state, and the shapes of the results.

    The key has the fastest form that `init`, the step and all metrics accept.
    """
    key = keys.unrolled(key)
    state = jax.eval_shape(program.algorithm.init, init_key(key), start)
    step_shapes = _dry_runs.shapes(program, key, state, data)
    if selects_between_key_types(traced_once(program.algorithm).trace(key, state, data).jaxpr.jaxpr):
        raise TypeError("the step selects between keys of different generators; they must be of one")
    for _, metric in program.metrics:
        if isinstance(metric.measure, Running) and not descriptions.is_plain_call(metric):
            _program.trace_metric(program, metric, key, state, data)
    return key, state, step_shapes


def _stored_strategy(folder: Path | None) -> str | None:
    """Return the seed strategy of a stored run; None if there is no run with seeds."""
    record = run_folder.read_run_record(folder) or {}
    strategy = record.get("seed_strategy")
    return strategy if strategy in ("vmap", "loop") else None


def _lanes_at_once(program: Program, key: Array, state: PyTree, data: PyTree, num_lanes: int, state_bytes: int) -> int:
    """Return how many lanes of a batch have room for a step at once; 0 if a batch does not fit.

    In a dry run, the device is the accelerator that the run is planned for.
    """
    step = costs.of(jax.make_jaxpr(partial(_program.measured_step, program))(key, state, data))
    recorder = dry_run.recorder()
    limit = recorder.accelerator.usable_memory if recorder else limits.device_memory().num_bytes
    room = BATCH_SHARE * limit - state_bytes - stacked.num_bytes(data)
    if num_lanes * step.memory <= room:
        return num_lanes
    if not _engine.choices.current().groups_lanes:
        return 0
    # groups collect the results of their steps in addition to the old states
    room -= num_lanes * stacked.num_bytes(jax.eval_shape(traced_once(program.algorithm), key, state, data))
    largest = int(room // max(1, step.memory))
    return math.ceil(num_lanes / math.ceil(num_lanes / largest)) if largest > 1 else 0


# 3. Warn before the first step. A dry run ends here.


def _warn_first(reasons: Iterable[str]) -> bool:
    """Warn of the first reason; return whether there is one."""
    if reason := next(iter(reasons), None):
        warnings.warn(reason, UserWarning, stacklevel=4)
    return bool(reason)


def _record_dry_run(
    recorder: dry_run.Recorder,
    layout: Layout,
    variant: Algorithm,
    params: Params,
    points: Sequence[PyTree],
    options: Options,
) -> Result:
    """Record what the run would cost, and return a placeholder for its result."""
    return _dry_runs.plan(
        recorder,
        layout.program,
        layout.shapes,
        layout.key,
        layout.state,
        params,
        layout.feed.data,
        num_steps=options.num_steps,
        num_lanes=layout.num_lanes,
        strategy=layout.strategy,
        described=variant,
        point=points[0] if points else None,
        keeps_params=not options.donate_params,
    )


# 4. Open the run folder.


@contextmanager
def _open_run_folder(
    layout: Layout,
    described: Algorithm,
    starts: Sequence[Params],
    points: Sequence[PyTree],
    options: Options,
) -> Iterator[Checkpoints | None]:
    """Lock the run folder, and yield its checkpoints.

    A new run is recorded. A resumed run is checked against the stored record.
    """
    folder = layout.folder
    program = layout.program
    feed = layout.feed
    mesh = program.mesh
    if folder is None:
        with together(mesh, None):
            yield None
        return

    params = starts[0]
    oracle: Any = base.hyper_parameters(described).get("oracle")
    examples = frozen_weights.detach(feed.data)
    settings = {
        "params": run_folder.fingerprint(params),
        "data": "host-fed" if feed.is_host_fed else run_folder.fingerprint(examples),
        "key": f"{options.key.dtype} {jax.random.key_data(options.key).tolist()}",
        "seeds": layout.num_lanes,
        "share_schedule": options.share_schedule,
        "seed_strategy": layout.strategy,
        "is_checked": layout.is_checked,
        "num_devices": None if mesh is None else mesh.size,
        "devices_per_worker": None if mesh is None else layouts.devices_per_worker(mesh),
        **{name: getattr(jax.config, setting) for name, setting in SETTINGS.items()},
        "backend": jax.default_backend(),
        "num_steps": options.num_steps,
        "per_gradient": feed.per_gradient(oracle),
        **({"own_starts": True} if starts[1:] else {}),
        **({"own_loaders": True} if feed.is_by_seed else {}),
        **({"master_weights": True} if master_weights.are_needed(described, params) else {}),
    }
    if (weights := weighting.weights_of(described)) is not None:
        settings["objective_weights"] = weights.tolist()
    if frozen := feed.frozen or oracles._frozen_of(oracle):
        settings["frozen"] = run_folder.fingerprint(frozen.tree)

    checksums = changes.loader_checksums(feed.batches, examples, mesh) if feed.is_host_fed else {}
    if processes.writes(mesh) and not options.scratch:
        start = (points[0], params) if points else params
        try:
            with _engine.switched(True):  # the checksums must not depend on the switch
                checksums |= changes.function_checksums(program, described, options.key, start, params, feed.data)
        except Exception as error:
            if not program.is_plain:  # else this failure may be why the user has turned the engine off
                raise
            warnings.warn(
                f"the engine cannot trace this run ({error}), so resuming {folder} does not notice a change inside "
                "the loss, the step or a metric",
                stacklevel=1,
            )

    records = Records(
        described,
        program.metrics,
        params,
        options.config,
        options.config_defaults,
        settings,
        checksums,
        feed.data,
        on_change=options.on_change,
    )
    # a model that several devices or processes share may not fit on one
    if changes.LOSS in checksums and processes.num_in(mesh) == 1 and layouts.devices_per_worker(mesh) == 1:
        records = records._replace(measure_loss=partial(loss_values.measure, oracle, params, feed.data))
    # describing the functions can take longer than a short run, and the owner of a scratch folder knows them
    short_record = {"config": options.config, "variant": described.name, **settings}
    with (
        together(mesh, folder),
        run_folder.opened(folder, short_record if options.scratch else records, mesh),
        Checkpoints(folder / run_folder.CHECKPOINTS, mesh=mesh) as checkpoints,
    ):
        if processes.writes(mesh):
            check_renaming(checkpoints.folder, None if options.scratch else options.num_steps)
            if not options.scratch:  # an experiment warns once for all its runs
                files.warn_of_local_locks(folder)
        yield checkpoints


# 5. Create the loop, from scratch or from a checkpoint.


def _create_loop(
    layout: Layout, seed_params: list[Params], points: Sequence[PyTree], options: Options, *, is_resumed: bool
) -> Loop:
    """Return the loop before its first step.

    Each lane gets a key and an initial state, or only the shapes of that state.
    """
    program = layout.program
    key = layout.key
    feed = layout.feed
    is_batched = layout.strategy == "vmap"
    is_small = stacked.num_bytes(layout.state) <= SMALL_STATE_BYTES
    apart = () if program.is_plain else separately_evaluated(program, key, layout.state, feed.data, is_small=is_small)
    program = program._replace(is_batched=is_batched, apart=apart, shared=layout.shared)

    # keys of the lanes; a batch counts as one lane
    num_seeds = options.seeds or 1
    if is_batched and num_seeds > MAX_STACKED_KEYS:
        seed_indices = np.tile(np.arange(num_seeds, dtype=np.int32), len(points) or 1)
        lane_keys, init_keys = ([batch] for batch in _batched_seed_keys(key, seed_indices, options.share_schedule))
    else:
        seed_keys = [seed_key(key, seed, options.share_schedule) for seed in range(options.seeds or 0)] or [key]
        lane_keys = seed_keys * (len(points) or 1)
        init_keys = [init_key(lane_key) for lane_key in lane_keys]
        if is_batched:
            lane_keys = [jnp.stack(lane_keys)]
            init_keys = [jnp.stack(init_keys)]

    # arguments of `init`
    lane_shapes = layout.shapes
    params = seed_params[0]
    params_axis = 0 if seed_params[1:] else None
    seed_params = seed_params * (num_seeds // len(seed_params))
    starts = [(point, start) for point in points for start in seed_params] or seed_params
    if is_batched:
        batch_params = params if params_axis is None else _stack_for_lanes(seed_params * (len(points) or 1), 1)
        starts = [(_stack_for_lanes(points, num_seeds), batch_params)] if points else [batch_params]
        lane_shapes = jax.tree.map(lambda leaf: leaf.update(shape=(layout.num_lanes, *leaf.shape)), lane_shapes)

    # first states
    lane_bytes = stacked.num_bytes((layout.state, _metric_carry_shapes(program.algorithm, options.metrics, params)))
    is_cheap_to_copy = lane_bytes * ((layout.num_lanes or 1) if is_batched else 1) <= arrays.SMALL_BYTES
    if points and not is_batched:  # `init` must see traced numbers, like the step: a known 0 can give another state
        is_cheap_to_copy = False
    start = partial(
        start_lane, axes=(0, params_axis) if points else params_axis, is_small=is_cheap_to_copy, is_resumed=is_resumed
    )
    lanes = [start(program, lane_shapes, *lane) for lane in zip(lane_keys, init_keys, starts, strict=True)]

    binary = [name for name, metric in program.metrics if options.scratch or isinstance(metric, Binary)]
    history = History(
        program.metrics,
        layout.shapes.values,
        num_seeds=layout.num_lanes,
        path=layout.folder and layout.folder / run_folder.METRICS,
        writes=processes.writes(program.mesh),
        binary=binary,
    )
    may_stop = options.on_divergence != "continue"
    return Loop(program, lanes, feed, history, options.num_steps, 0, options.chunk, may_stop=may_stop)


@partial(jax.jit, static_argnums=2)
def _batched_seed_keys(key: Array, seeds: Array, share_schedule: bool) -> tuple[Array, Array]:
    """Return the keys for the steps and for `init`, given seeds int32[S].

    The keys are made in a loop, because `vmap` changes some kinds of keys.
    """
    seed_keys = jax.lax.map(lambda seed: _seed_key(key, seed, share_schedule), seeds)
    return seed_keys, jax.lax.map(init_key, seed_keys)


def _stack_for_lanes(points: Sequence[PyTree], num_seeds: int) -> PyTree:
    """Stack trees along a new first axis, with each repeated for its seeds."""
    return jax.tree.map(lambda *leaves: jax.device_put(np.repeat(np.stack(leaves), num_seeds, axis=0)), *points)


def _restore_checkpoint(loop: Loop, checkpoints: Checkpoints, options: Options) -> None:
    """Move the loop to the newest checkpoint, if there is one."""
    resume(loop, checkpoints, progress=options.progress, on_change=options.on_change)
    shared = loop.program.shared
    if shared is not None and loop.done and not _seeds.shared_leaves_agree(shared, loop.cores()[0].state):
        loop.program = loop.program._replace(shared=None)  # the stored seeds differ where they were expected to agree


def _delete_donated(loop: Loop, donated: Sequence[Array]) -> None:
    """Delete the user's parameters, once the first states have been computed from them."""
    jax.block_until_ready(loop.cores())
    for leaf in donated:
        leaf.delete()


# 6. Train, and save the results.


def _train_and_save(
    loop: Loop, checkpoints: Checkpoints | None, layout: Layout, data: Any, points: Sequence[PyTree], options: Options
) -> Result:
    """Take the remaining steps; then save the divergence, or final values and model."""
    output_folder = layout.folder if processes.writes(layout.program.mesh) else None
    record_divergence(output_folder, None)  # clear that of an earlier start, which may have had more steps
    if output_folder and loop.done < loop.num_steps:
        (output_folder / model.FILE).unlink(missing_ok=True)

    try:
        result = execute(
            loop,
            checkpoints,
            options.checkpoint_every,
            options.on_divergence,
            options.progress,
            layout.strategy,
            options.watch,
            options.scratch,
        )
    finally:
        record_divergence(output_folder, loop.divergence)

    if output_folder and result.final:
        record_final(output_folder, result, _optimal_value(options.metrics, data))
    if layout.folder and not (points or options.scratch) and result.divergence is None:
        model.save(output_folder, result.model_params)  # in all processes, since they gather the leaves together
    return result


def _optimal_value(metrics: Mapping[str, Any], data: Any) -> float | None:
    """Return the optimal value f* if it is known, and None otherwise.

    The run has to measure the objective of one problem, on that problem's own data.
    """
    problems = [getattr(metric.measure, "keywords", {}).get("problem") for metric in metrics.values()]
    values = {
        known_optimal_value(problem) if problem.data is data else None
        for problem in problems
        if isinstance(problem, Problem)
    }
    return values.pop() if len(values) == 1 else None


def known_optimal_value(problem: Problem) -> float | None:
    """Return f*; None if the problem has only a lower bound for it, or not even that."""
    value = problem.constants.optimal_value
    return None if value is None or problem.constants.optimum is None else float(value)
