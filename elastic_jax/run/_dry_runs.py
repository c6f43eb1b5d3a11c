"""Record the cost of a run instead of taking its steps, see `elastic_jax.dry_run`."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh

from elastic_jax import base, costs, dry_run, stacked
from elastic_jax._core import layouts, pytrees
from elastic_jax.base import Algorithm, Params, PyTree
from elastic_jax.costs import Cost
from elastic_jax.run import _footprint, _outcome, _program
from elastic_jax.run._program import Program, Shapes, measured_step
from elastic_jax.run._results import Result


def shapes(program: Program, keys: Array, state: PyTree, data: PyTree) -> Shapes:
    """Return `_program.shapes`; a dry run traces the step only once for all seeds."""
    if (recorder := dry_run.recorder()) is None:
        return _program.shapes(program, keys, state, data)
    cache_key = "shapes", program, pytrees.as_hashable((keys, state, data))
    if cache_key not in recorder.known:
        recorder.known[cache_key] = _program.shapes(program, keys, state, data)
    return recorder.known[cache_key]


def plan(
    recorder: dry_run.Recorder,
    program: Program,
    given: Shapes,
    keys: Array,
    state: PyTree,
    params: Params,
    data: PyTree,
    *,
    num_steps: int,
    num_lanes: int | None,
    strategy: str | None,
    described: Algorithm | None = None,
    point: PyTree = None,
    keeps_params: bool = True,
) -> Result:
    """Record the cost of all lanes, and return a result whose measurements are all 1.

    Args:
        recorder: the recorder that receives the cost.
        program: the program of one lane.
        given: the shapes of the results of one step.
        keys: the keys of one lane.
        state: the shapes of the state of one lane.
        params: the starting point.
        data: the data that every step gets.
        num_steps: the number of steps T.
        num_lanes: the number of lanes S, or None for a run without seeds.
        strategy: "vmap" or "loop", or None for a run without seeds.
        described: the algorithm whose name is recorded; by default the program's own.
        point: the point of a sweep's first lane, or None for a run.
        keeps_params: False if `params` are donated.
    """
    measured_steps = {
        name: np.append(np.arange(0, num_steps - 1, metric.every), num_steps - 1) for name, metric in program.metrics
    }
    inputs = pytrees.shapes((keys, state, data))
    leaves, treedef = jax.tree.flatten((given, inputs))
    cache_key = program, treedef, tuple(leaves)
    if cache_key not in recorder.known:
        recorder.known[cache_key] = _step_and_metric_costs(*cache_key, recorder)
    step_cost, metric_costs = recorder.known[cache_key]

    lane_cost = step_cost.times(num_steps)
    for name, steps in measured_steps.items():
        lane_cost = lane_cost.then(metric_costs[name].times(len(steps)))
    lanes = num_lanes or 1
    total_cost = lane_cost.times(lanes)
    if strategy == "vmap":
        at_once = program.lanes_at_once or lanes
        num_operations = lane_cost.num_operations * -(-lanes // at_once)
        total_cost = total_cost._replace(num_operations=num_operations, memory=at_once * lane_cost.memory)

    # memory: an estimate, unless the loop is compiled for a mesh or a GPU
    memory_bytes = stacked.num_bytes(state) * lanes + stacked.num_bytes(data) + total_cost.memory
    memory_bytes += _footprint.closed_over_bytes(described or program.algorithm, params, data)
    name = (described or program.algorithm).name
    on_mesh = None
    mesh = program.mesh
    num_batched = lanes if strategy == "vmap" else None
    # without the program, so that runs that differ only in a step size share a compilation
    loop_key = name, mesh, num_batched, program.lanes_at_once, step_cost, tuple(metric_costs.items()), tuple(leaves)
    if (mesh is not None or recorder.chip) and loop_key not in recorder.known:
        start = params if point is None else (point, params)
        recorder.known[loop_key] = _footprint.loop_footprint(
            program.algorithm,
            start,
            data,
            mesh=mesh,
            metrics=dict(program.metrics),
            seeds=num_batched,
            lanes_at_once=program.lanes_at_once,
        )
    if mesh is None and recorder.chip:
        memory_bytes = recorder.known[loop_key].memory + (0 if num_batched else lanes - 1) * stacked.num_bytes(state)
    elif mesh is not None:
        on_mesh = _device_requirements(recorder.known[loop_key], params if keeps_params else (), mesh, lanes)
        memory_bytes = on_mesh.state_bytes + on_mesh.loop_bytes
        recorder.devices_per_worker = on_mesh.devices_per_worker
    recorder.programs.append(dry_run.Planned(name, num_steps, total_cost, memory_bytes, on_mesh))

    seed_axis = () if num_lanes is None else (num_lanes,)

    def placeholders(shapes: Any, *step_axis: int) -> Any:
        return dry_run.ones(jax.tree.map(lambda leaf: leaf.update(shape=(*seed_axis, *step_axis, *leaf.shape)), shapes))

    def repeat_for_lanes(leaf: Any) -> Any:
        return (np if dry_run.is_unallocated(leaf) else jnp).broadcast_to(leaf, (*seed_axis, *leaf.shape))

    return Result(
        state=placeholders(state),
        params=jax.tree.map(repeat_for_lanes, params),
        history={name: (steps, placeholders(given.values[name], len(steps))) for name, steps in measured_steps.items()},
        num_steps=num_steps,
        seconds=0.0,
        compile_seconds=0.0,
        divergence=None,
        seed_strategy=strategy,
        num_failures=0,
        final={name: placeholders(given.values[name]) for name in _outcome.final_metrics(program)},
    )


def _device_requirements(footprint: _footprint.Footprint, params: Params, mesh: Mesh, num_lanes: int) -> dry_run.OnMesh:
    """Return the memory and traffic of a device, given the footprint of one lane.

    A device holds the states of all lanes, which step in turn.
    """
    return dry_run.OnMesh(
        num_devices=mesh.size,
        devices_per_worker=layouts.devices_per_worker(mesh),
        state_bytes=num_lanes * footprint.state,
        loop_bytes=footprint.memory - footprint.state,
        start_bytes=_footprint.bytes_per_device([params], mesh),
        between_workers_bytes=footprint.between_workers,
        between_workers_always_bytes=footprint.between_workers_always,
        within_worker_bytes=footprint.within_worker,
        within_worker_always_bytes=footprint.within_worker_always,
    )


def _step_and_metric_costs(
    program: Program, treedef: Any, leaves: tuple[Any, ...], recorder: dry_run.Recorder
) -> tuple[Cost, dict[str, Cost]]:
    """Return the cost of a step and of each metric, and lower the whole program."""
    step_shapes, (keys, state, data) = jax.tree.unflatten(treedef, leaves)

    def cost_with(metrics: tuple[Any, ...]) -> Cost:
        """Return the cost of a step with these metrics."""
        take_step = partial(measured_step, program._replace(metrics=metrics))
        return costs.of(jax.make_jaxpr(take_step)(keys, state, data))

    step_cost = cost_with(())
    metric_costs = {metric[0]: cost_with((metric,)).then(step_cost.times(-1)) for metric in program.metrics}

    def trace_loop() -> Any:
        core, rows = jax.eval_shape(partial(_program.start, program, step_shapes), state)
        number = jax.ShapeDtypeStruct((), jnp.int32)
        flag = jax.ShapeDtypeStruct((), jnp.bool_)
        advance = partial(_program.advance, program)
        return jax.make_jaxpr(advance)(core, rows, keys, data, number, number, number, flag)

    recorder.lower((base.module_of(program.algorithm), step_cost, tuple(metric_costs.items()), leaves), trace_loop)
    return step_cost, metric_costs
