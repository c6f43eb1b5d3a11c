"""The program that a run compiles: the algorithm's steps and their measurements.

A program computes either one run or a batch of all its seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, NamedTuple, TypeAlias, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Wrapped

from elastic_jax import _engine, base, devices, stacked
from elastic_jax._core import arguments, arrays, limits, pytrees, skips
from elastic_jax._core.tracing import traced_once
from elastic_jax._engine.jaxprs import prune_function
from elastic_jax._engine.xla import in_place_options, jit_fast_compile
from elastic_jax._methods import master_weights
from elastic_jax.base import Algorithm, Info, Params, PyTree
from elastic_jax.metrics import Metric, Moment, Running, Total, check_measure
from elastic_jax.run import _reference
from elastic_jax.run._start import is_carried as is_carried, moment_of, start_of as start_of

SMALL_STATE_BYTES = 2**16
"""Largest state of one run, in bytes, for which `check="auto"` means "chunks"."""
APART = 8
"""Metrics of cheap steps are evaluated separately if their `every` is at least this."""


class Shared(NamedTuple):
    """The values that are always equal in all seeds of a batch.

    They are computed once, so a condition on them still runs only one branch.
    """

    key: bool
    schedule: bool
    """True if only the first of two keys is equal."""
    state: tuple[bool, ...]
    """Whether each leaf of the state is equal."""
    info: tuple[bool, ...]
    """Whether each leaf of a step's `Info` is equal."""


class Program(NamedTuple):
    """The static description of a compiled program; all else is an argument."""

    algorithm: Algorithm
    metrics: tuple[tuple[str, Metric], ...]
    is_batched: bool
    """True if states and keys have a leading seed axis, [S, ...]."""
    is_checked: bool
    """True if each step computes its losses, to stop at the first non-finite one."""
    mesh: Mesh | None
    apart: tuple[str, ...] = ()
    """Names of the metrics that are measured separately, see `separately_evaluated`."""
    shared: Shared | None = None
    """The equal values of a batch, from `_seeds.plan`; None: nothing is known to be equal."""
    is_plain: bool = False
    """True if the engine is off, so that the loop takes `_reference.step`."""
    lanes_at_once: int | None = None
    """The number of a batch's seeds that take a step together; None: all."""


def check_metrics(metrics: Mapping[str, Metric]) -> Mapping[str, Metric]:
    """Return the metrics; raise a `TypeError` or `ValueError` that names a wrong one."""
    for name, metric in metrics.items():
        if not isinstance(name, str) or not name.isidentifier():
            raise ValueError(f"metrics has the name {name!r}; it must be a Python identifier")
        where = f"metrics[{name!r}]"
        arguments.instance(where, metric, Metric, "e.g. metrics.loss(100)")
        arguments.integer(f"{where}.every", metric.every, low=1, high=limits.LARGEST)
        check_measure(f"{where}.measure", metric.measure)
    return metrics


def step(program: Program, keys: Array, num_steps: Array, state: PyTree, data: PyTree) -> tuple[PyTree, Info]:
    """Take step number `num_steps` of one run, or of all seeds."""
    keys = _step_keys(program, keys, num_steps)
    one_step = traced_once(program.algorithm)
    if not program.is_batched:
        return one_step(keys, state, data)
    if (shared := program.shared) is None:
        return jax.vmap(one_step, (0, 0, None))(keys, state, data)

    key_arguments = [keys]
    is_shared = [shared.key]
    if shared.schedule:
        one_step = _engine.batching.with_separate_schedule_key(one_step)
        key_arguments = [keys, keys]
        is_shared = [True, False]
    batched_step = _engine.batching.vmap(
        lambda *inputs: one_step(*inputs, data), [*is_shared, *shared.state], program.lanes_at_once
    )
    return batched_step(*key_arguments, state)


def _map_over_seeds(program: Program, measure: Callable[..., PyTree], carried: PyTree = ()) -> Callable[..., PyTree]:
    """Return `measure([carried,] key, state, new_state, info)` for one or all seeds."""
    shared = program.shared
    if not program.is_batched or shared is None:
        return jax.vmap(measure) if program.is_batched else measure
    is_carry_shared = [False] * len(jax.tree.leaves(carried))
    is_shared = [*is_carry_shared, shared.key, *shared.state, *shared.state, *shared.info]
    return _engine.batching.vmap(measure, is_shared, program.lanes_at_once)


class Shapes(NamedTuple):
    """Shapes of the results of one step, as trees of `jax.ShapeDtypeStruct`s."""

    losses: Any
    workers: Any
    values: dict[str, PyTree]
    """{metric: one measurement}.

    A `Total` has what one step adds, and a `Running` metric has its carried value.
    """


def shapes(program: Program, keys: Array, state: PyTree, data: PyTree) -> Shapes:
    """Return the shapes of a step's results without computing the step.

    `state` may itself consist of shapes.
    """
    return jax.eval_shape(partial(measured_step, program), keys, state, data)


def separately_evaluated(
    program: Program, keys: Array, state: PyTree, data: PyTree, *, is_small: bool
) -> tuple[str, ...]:
    """Return the names of the metrics to measure outside the step.

    When such a metric is due, the step is evaluated once more just for these metrics.
    By default, a metric is computed inside the step, under a condition. There are two
    reasons not to do so:

    - If steps are so cheap that even their losses are not computed, the condition costs
      more than the step itself. It is cheaper to evaluate the few measured steps a
      second time: by a factor of 3.6, for 8 workers, a quadratic in 100 dimensions and
      a metric every 100 steps.
    - If the state is large, a condition that reads the state keeps XLA from updating it
      in place.

    Args:
        program: the program of one run. Its own `apart` is ignored.
        keys: the key of the run, key[] or key[2].
        state: the state, or its shapes.
        data: the data that each step gets.
        is_small: whether copying the state costs next to nothing.
    """
    t = arrays.zeros((), jnp.int32)
    new_state, info = jax.eval_shape(partial(step, program), keys, t, state, data)
    names = []
    key = base.step_key(keys, t)
    for name, metric in program.metrics:
        if isinstance(metric.measure, Total | Running):
            continue
        value = partial(_measure_one_seed, program.algorithm, metric, t)
        is_condition_costly = metric.every >= APART and not program.is_checked
        would_copy_state = (
            metric.every > 1 and not is_small and _reads_states(value, (data, key), state, new_state, info)
        )
        if is_condition_costly or would_copy_state:
            names.append(name)
    return tuple(names)


def _reads_states(
    value: Callable[..., PyTree], data_and_key: tuple[PyTree, Array], state: PyTree, new_state: PyTree, info: Info
) -> bool:
    """Return whether a measurement reads the old or new state, not only `info`."""
    marked = [(data_and_key, False), ((state, new_state), True), (info, False)]
    is_marked = [is_state for tree, is_state in marked for _ in jax.tree.leaves(tree)]
    return _engine.jaxprs.depends(jax.make_jaxpr(value)(*data_and_key, state, new_state, info), is_marked)


def is_due(metric: Metric, num_steps: Array, last: Array) -> Array:
    """Return whether a metric is due at step `num_steps` of a run ending at `last`."""
    return (_remainder(num_steps, metric.every) == 0) | (num_steps == last)


def value_if_due(
    program: Program,
    metric: Metric,
    num_steps: Array,
    last: Array,
    keys: Array,
    state: PyTree,
    new_state: PyTree,
    info: Info,
    data: PyTree,
) -> PyTree:
    """Return the measurement of one step, or zeros if none is due.

    For a `Total`, the result is what the step adds.
    """
    measure = partial(_measure, program, metric, num_steps, keys, state, new_state, info, data)
    if metric.every == 1 or isinstance(metric.measure, Total):
        return measure()
    return lax.cond(is_due(metric, num_steps, last), measure, partial(zeros_like, jax.eval_shape(measure)))


def update_running(
    program: Program,
    metric: Metric,
    num_steps: Array,
    carried: PyTree,
    keys: Array,
    state: PyTree,
    new_state: PyTree,
    info: Info,
    data: PyTree,
    is_last: Array | None = None,
) -> PyTree:
    """Return what a metric carries after one step; for a `Total`, also what the step adds."""

    def update_one(carried: PyTree, key: Array, state: PyTree, new_state: PyTree, info: Info) -> PyTree:
        moment = moment_of(program.algorithm, num_steps, data, key, state, new_state, info)._replace(is_last=is_last)
        with master_weights.of_model(program.algorithm):
            if isinstance(metric.measure, Total):
                return _update_total(metric.measure, carried, moment)
            new = cast(Running, metric.measure).update(carried, moment)
        return arguments.like("update(carried, moment)", new, carried, "start()")

    keys = _step_keys(program, keys, num_steps)
    return _map_over_seeds(program, update_one, carried)(carried, keys, state, new_state, info)


def _update_total(total: Total, carried: PyTree, moment: Moment) -> tuple[PyTree, Array]:
    """Return the new carry of a `Total` with a `start`, and what the step adds."""
    call = "measure.per_step(carried, moment)"
    new, added = arguments.pair(call, total.per_step(carried, moment), "(carried, what the step adds)")
    return arguments.like(call, new, carried, "start(algorithm)"), jnp.sum(arguments.one_array(call, added))


def read(program: Program, metric: Metric, carried: PyTree) -> PyTree:
    """Return what a `Running` metric records of its carry, for one or all seeds."""
    function = cast(Running, metric.measure).read
    if function is None:
        return carried

    def read_one(carried: PyTree) -> PyTree:
        return jax.tree.map(jnp.asarray, arguments.arrays("read(carried)", function(carried)))

    return (jax.vmap(read_one) if program.is_batched else read_one)(carried)


def _shapes_of_params(program: Program, state: PyTree) -> Params:
    """Return the shapes of x_t for one seed, even if `state` is a batch of seeds."""
    if not program.is_batched:
        return jax.eval_shape(program.algorithm.global_params, state)
    params = jax.eval_shape(jax.vmap(program.algorithm.global_params), state)
    return pytrees.row_shapes(params)


def _step_keys(program: Program, keys: Array, num_steps: Array) -> Array:
    if program.is_batched:
        return jax.vmap(base.step_key, (0, None))(keys, num_steps)
    return base.step_key(keys, num_steps)


def zeros_like(shapes: PyTree) -> PyTree:
    """Return zeros of these shapes."""
    return pytrees.zeros(shapes)


def measured_step(program: Program, keys: Array, state: PyTree, data: PyTree) -> Shapes:
    """Take the first step and compute every metric."""
    t = jnp.int32(0)
    new_state, info = step(program, keys, t, state, data)
    params = _shapes_of_params(program, state)
    values = {
        name: read(program._replace(is_batched=False), metric, start_of(metric, program.algorithm, params))
        if isinstance(metric.measure, Running)
        else _measure(program, metric, t, keys, state, new_state, info, data)
        for name, metric in program.metrics
    }
    return Shapes(info.losses, info.workers, values)


def trace_metric(program: Program, metric: Metric, keys: Array, state: PyTree, data: PyTree) -> Any:
    """Return the jaxpr of a metric's value or carry after the first step of one run."""
    t = jax.ShapeDtypeStruct((), jnp.int32)
    new_state, info = jax.eval_shape(traced_once(program.algorithm), keys, state, data)
    return jax.make_jaxpr(partial(_measure_one_seed, program.algorithm, metric))(t, data, keys, state, new_state, info)


def _measure(
    program: Program,
    metric: Metric,
    num_steps: Array,
    keys: Array,
    state: PyTree,
    new_state: PyTree,
    info: Info,
    data: PyTree,
) -> PyTree:
    """Return what a metric measures at one step, of one run or of all seeds."""
    measure_one = partial(_measure_one_seed, program.algorithm, metric, num_steps, data)
    keys = _step_keys(program, keys, num_steps)
    return _map_over_seeds(program, measure_one)(keys, state, new_state, info)


def _measure_one_seed(
    algorithm: Algorithm,
    metric: Metric,
    num_steps: Array,
    data: PyTree,
    key: Array,
    state: PyTree,
    new_state: PyTree,
    info: Info,
) -> PyTree:
    moment = moment_of(algorithm, num_steps, data, key, state, new_state, info)
    measure = metric.measure
    with master_weights.of_model(algorithm):
        if isinstance(measure, Running):  # this function is only called for the shapes of the result
            return measure.update(start_of(metric, algorithm, moment.params), moment)
        if isinstance(measure, Total) and measure.start is not None:
            return _update_total(measure, start_of(metric, algorithm), moment)[1]
        if isinstance(measure, Total):
            return jnp.sum(arguments.one_array("measure.per_step(moment)", measure.per_step(moment)))
        return jax.tree.map(jnp.asarray, arguments.arrays("measure(moment)", measure(moment)))


# Device buffers of fixed size for measurements; the host empties them between chunks.
#
# A buffer has one row for each measurement due since it was last emptied, and a spare one. Every step writes to the row
# of the next due measurement, which later steps overwrite until the measurement is due. So writing needs no condition,
# and XLA updates the buffers in place.

MAX_BYTES = 2**22
MAX_ROWS = 2**16


def make(metrics: tuple[tuple[str, Metric], ...], values: Mapping[str, PyTree]) -> dict[str, PyTree]:
    """Return the buffers for measurements, {metric: zeros [rows + 1, ...]}.

    Their sizes do not depend on the run, so that runs can share a program.

    Args:
        metrics: pairs of a name and a metric.
        values: {metric: shapes of one measurement}. A `Total` gets two buffers of that
            shape, for the sum and its compensation.
    """
    buffers = {}
    for name, metric in metrics:
        value = (values[name], values[name]) if isinstance(metric.measure, Total) else values[name]
        rows = min(MAX_ROWS, max(2, MAX_BYTES // max(1, stacked.num_bytes(value))))
        buffers[name] = jax.tree.map(partial(_zero_rows, rows + 1), value)
    return buffers


def num_rows(every: int, begin: Any, end: Any) -> Any:
    """Return how many multiples of `every` are in [begin, end), for begin >= 0."""
    return _num_multiples_below(every, end) - _num_multiples_below(every, begin)


def _num_multiples_below(every: int, end: Any) -> Any:
    """Return ⌈end / every⌉, written so that it cannot overflow."""
    if not isinstance(end, Array):
        return -(-end // every)
    return lax.div(end, np.int32(every)) + lax.sign(_remainder(end, every))


def _remainder(num_steps: Array, every: int) -> Array:
    """Return `num_steps % every` for a non-negative `num_steps`.

    `%` and `//` also handle negative numbers, which takes several more kernels.
    """
    return lax.rem(num_steps, np.int32(every))


def furthest(metrics: tuple[tuple[str, Metric], ...], made: Mapping[str, PyTree], begin: int) -> int:
    """Return the step up to which buffers that were emptied at `begin` have room."""
    ends = [2**31 - 1]
    for name, metric in metrics:
        if not jax.tree.leaves(made[name]):  # the metric returns an empty tree
            continue
        rows = stacked.num_rows(made[name]) - 1
        # one row is reserved for the last step of the run, which need not be a multiple of the cadence
        ends.append((num_rows(metric.every, 0, begin) + rows - 1) * metric.every)
    return min(ends)


def _zero_rows(num: int, shape: Any) -> Array:
    return arrays.zeros((num, *shape.shape), shape.dtype)


# The compiled loop, which takes any number of steps of an algorithm and measures them.
#
# The number of steps is an argument of the program, so one compilation serves any chunk length. Each step runs the
# same instructions whatever the chunk, so the length of chunks does not change a bit of the result. XLA updates the
# carried state in place.


class LoopCarry(NamedTuple):
    """The values that the loop carries.

    With a batch of seeds, all leaves but the first and the last are [S, ...].
    """

    num_steps: Array
    """int32[]. Steps taken."""
    state: PyTree
    """The algorithm's state."""
    totals: dict[str, PyTree]
    """The values that metrics carry.

    A `Total` carries what was added since its last measurement, as a sum and its
    compensation. A `Running` metric carries its own value.
    """
    losses: Array
    """float[k]: the losses of the last step; zeros if they are not checked."""
    workers: Array
    """int32[k]: the workers with these losses."""
    num_failures: Array
    """int32[]: number of messages decoded wrongly so far, summed over seeds."""


Carry: TypeAlias = tuple[LoopCarry, dict[str, PyTree]]


def start(
    program: Program, given: Shapes, state: PyTree, *, is_owned: bool = False
) -> tuple[LoopCarry, dict[str, PyTree]]:
    """Return the core and the buffers before the first step.

    The state is copied to newly allocated memory, unless it `is_owned`.
    """
    seeds = given.losses.shape[:1] if program.is_batched else ()
    totals: dict[str, PyTree] = {}
    for name, metric in program.metrics:
        if isinstance(metric.measure, Total):
            totals[name] = (_zeros_like(given.values[name]), _zeros_like(given.values[name]))
        if is_carried(metric):
            value = start_of(metric, program.algorithm, _shapes_of_params(program, state))
            carried = jax.tree.map(partial(_repeat_for_seeds, seeds=seeds), value)
            if begun := getattr(metric, "begun", None):  # the live checks note what the first state holds
                carried = (jax.vmap(begun) if program.is_batched else begun)(carried, state)
            totals[name] = (*totals[name], carried) if isinstance(metric.measure, Total) else carried

    core = LoopCarry(
        num_steps=arrays.zeros((), jnp.int32),
        state=state if is_owned else jax.tree.map(arrays.fresh_copy, state),
        totals=totals,
        losses=_zeros_like(given.losses),
        workers=_zeros_like(given.workers),
        num_failures=arrays.zeros((), jnp.int32),
    )
    return core, make(program.metrics, given.values)


@lru_cache(maxsize=32)
def compiled(program: Program) -> Wrapped:
    """Return `advance` under `jit`, with core and buffers donated.

    Runs of the same program share the result.
    """
    return jax.jit(
        partial(advance, program),
        donate_argnums=(0, 1),
        compiler_options={} if program.is_plain else in_place_options(),
    )


@lru_cache(maxsize=32)
def compiled_probe(program: Program) -> Callable[..., tuple[Array, Array]]:
    """Return `probe` under `jit`, without donating its arguments.

    The probe runs only once per chunk, so compiling it takes longer than running it.
    """
    return jit_fast_compile(partial(probe, program))


def probe(program: Program, keys: Array, core: LoopCarry, data: PyTree) -> tuple[Array, Array]:
    """Return the losses and workers of the next step, without changing the state."""
    info = step(program, keys, core.num_steps, core.state, data)[1]
    losses = _checked_losses(info, core.state)
    if program.mesh is None:
        return losses, info.workers
    replicated = NamedSharding(program.mesh, PartitionSpec())  # because every process reads them
    return lax.with_sharding_constraint((losses, info.workers), replicated)


def _checked_losses(info: Info, state: PyTree) -> Array:
    """Return the losses, with 0 in the slots that say nothing about divergence.

    These are empty slots, and those whose overflow an optimiser may have skipped: their
    views and updates are finite.
    """
    is_checked = info.workers >= 0
    if skips.can_skip(state):
        leaves = jax.tree.leaves((info.views, info.updates))
        are_finite = [jnp.all(jnp.isfinite(leaf), axis=range(is_checked.ndim, leaf.ndim)) for leaf in leaves]
        is_checked &= ~jnp.all(jnp.stack(are_finite), axis=0)
    return jnp.where(is_checked, info.losses, jnp.zeros_like(info.losses))


def advance(
    program: Program,
    core: LoopCarry,
    rows: dict[str, PyTree],
    keys: Array,
    data: PyTree,
    begin: Array,
    end: Array,
    last: Array,
    may_stop: Array,
) -> tuple[LoopCarry, dict[str, PyTree], Array]:
    """Take the steps `core.num_steps`, ..., `end` - 1.

    The loop may stop early, after the first step with a non-finite loss.

    Args:
        program: the static description.
        core: the values that the loop carries, donated.
        rows: the buffers, donated. Row 0 is for the first measurement that is due at or
            after step `begin`.
        keys: the key of the run, key[] or key[2]; with seeds key[S] or key[S, 2].
        data: the data that each step gets.
        begin: int32[]. The step at which the buffers were last emptied.
        end: int32[]. The step to stop before.
        last: int32[]. The last step of the whole run, at which everything is measured.
        may_stop: bool[]. Whether a non-finite loss stops the loop.

    Returns:
        The new core and buffers, and a copy of the number of steps taken, which the
        host can wait for.
    """
    carry = lax.while_loop(
        partial(_should_continue, program, end, may_stop),
        partial(_measure_and_step, program, keys, data, begin, end, last, may_stop),
        (core, rows),
    )
    core, rows = _constrain_shardings(program, *carry)
    return core, rows, jnp.copy(core.num_steps)


def _should_continue(program: Program, end: Array, may_stop: Array, carry: Carry) -> Array:
    core = carry[0]
    if not program.is_checked:
        return core.num_steps < end
    return (core.num_steps < end) & (jnp.all(jnp.isfinite(core.losses)) | ~may_stop)


def _measure_and_step(
    program: Program,
    keys: Array,
    data: PyTree,
    begin: Array,
    end: Array,
    last: Array,
    may_stop: Array,
    carry: Carry,
) -> Carry:
    """Measure the separate metrics if any is due, then step until one is due again.

    A program without separate metrics takes a single step.
    """
    core, rows = carry
    separate_metrics = [(name, metric) for name, metric in program.metrics if name in program.apart]
    one_step: Callable[..., Any] = partial(_step, program, keys, data, begin, last)
    measure: Callable[..., Any] = partial(_measure_separately, program, keys, data, begin, last)
    if program.mesh is not None and not program.is_plain and _engine.is_available("pruning"):
        # an unused field of `Info` could cost an all-reduce
        one_step = prune_function(one_step)
        measure = prune_function(measure)
    if not separate_metrics:
        return one_step(carry)

    t = core.num_steps
    is_any_due = jnp.any(jnp.stack([is_due(metric, t, last) for _, metric in separate_metrics]))
    # a loop of at most one pass, because XLA would copy the state for a condition
    _, core, rows = lax.while_loop(lambda pending: pending[0], measure, (is_any_due, core, rows))

    next_due = jnp.minimum(end, jnp.where(t < last, last, end))
    for _, metric in separate_metrics:
        # the step at which this metric is next due, written so that it cannot overflow
        next_due = t + jnp.minimum(next_due - t, metric.every - _remainder(t, metric.every))
    goes_on = partial(_should_continue, program, next_due, may_stop)
    return lax.while_loop(goes_on, one_step, (core, rows))


def _measure_separately(
    program: Program, keys: Array, data: PyTree, begin: Array, last: Array, carry: tuple[Array, LoopCarry, PyTree]
) -> tuple[Array, LoopCarry, PyTree]:
    """Evaluate the step once, and write all separate metrics that are due."""
    _, core, rows = carry
    t = core.num_steps
    new_state, info = step(program, keys, t, core.state, data)
    new_rows = {}
    for name, metric in program.metrics:
        if name in program.apart:
            value = value_if_due(program, metric, t, last, keys, core.state, new_state, info, data)
            new_rows[name] = _write_row(program, rows[name], num_rows(metric.every, begin, t), value)
    # Without the barrier XLA sees the core as a constant of the loop, and copies it twice.
    return jnp.zeros((), bool), lax.optimization_barrier(core), {**rows, **new_rows}


def _step(program: Program, keys: Array, data: PyTree, begin: Array, last: Array, carry: Carry) -> Carry:
    """Take one step, and write the metrics that are measured within it."""
    core, rows = carry
    t = core.num_steps
    metrics = {name: metric for name, metric in program.metrics if name not in program.apart}
    carried = {
        name: core.totals[name] if isinstance(metric.measure, Running) else core.totals[name][2]
        for name, metric in metrics.items()
        if is_carried(metric)
    }

    take_step = partial(_step_with_metrics, program, metrics, t, last)
    if program.is_plain:
        plain = partial(_reference.step, program.algorithm, metrics, t, last)
        take_step = partial(jax.vmap(plain, (0, 0, None)) if program.is_batched else plain)
    (new_state, carried), values, info = take_step(keys, (core.state, carried), data)

    totals = dict(carried)
    new_rows = {}
    for name, metric in metrics.items():
        value = values[name]
        if isinstance(metric.measure, Total):
            value = _compensated_add(core.totals[name][:2], value)
            high, low = (jnp.where(_remainder(t, metric.every) == 0, jnp.zeros_like(part), part) for part in value)
            totals[name] = (high, low, carried[name]) if name in carried else (high, low)
        # written at every step: a condition would keep XLA from updating the buffer in place
        new_rows[name] = _write_row(program, rows[name], num_rows(metric.every, begin, t), value)

    new_core = LoopCarry(
        num_steps=t + 1,
        state=new_state,
        totals=totals,
        losses=_checked_losses(info, core.state) if program.is_checked else core.losses,
        workers=info.workers if program.is_checked else core.workers,
        num_failures=core.num_failures + jnp.sum(info.num_failures, dtype=jnp.int32),
    )
    return _constrain_shardings(program, new_core, {**rows, **new_rows})


def _step_with_metrics(
    program: Program,
    metrics: Mapping[str, Metric],
    t: Array,
    last: Array,
    keys: Array,
    carry: _reference.Carry,
    data: PyTree,
) -> tuple[_reference.Carry, dict[str, PyTree], Info]:
    """Return `_reference.step` for one or all seeds, computing shared values once."""
    state, carried = carry
    values = {}
    new_state, info = step(program, keys, t, state, data)
    carried = dict(carried)
    transition = (keys, state, new_state, info, data)
    for name, metric in metrics.items():
        if isinstance(metric.measure, Running):
            carried[name] = update_running(program, metric, t, carried[name], *transition, t == last)
            values[name] = read(program, metric, carried[name])
        elif name in carried:
            carried[name], values[name] = update_running(program, metric, t, carried[name], *transition, t == last)
        else:
            values[name] = value_if_due(program, metric, t, last, *transition)
    return (new_state, carried), values, info


def _write_row(program: Program, buffer: PyTree, row: Array, value: PyTree) -> PyTree:
    """Write a row of a buffer.

    On a mesh, the value is replicated first. Otherwise XLA would split the buffer, and
    gather it at every step.
    """
    if program.mesh is None:
        return stacked.put_row(buffer, row, value)
    replicate = partial(lax.with_sharding_constraint, shardings=NamedSharding(program.mesh, PartitionSpec()))
    return replicate(stacked.put_row(replicate(buffer), row, replicate(value)))


def _zeros_like(shapes: PyTree) -> PyTree:
    return jax.tree.map(lambda shape: arrays.zeros(shape.shape, shape.dtype), shapes)


def _repeat_for_seeds(value: Array, seeds: tuple[int, ...]) -> Array:
    """Return the value for every seed, if there are any: [...] -> [...] or [S, ...]."""
    return jnp.array(jnp.broadcast_to(value, (*seeds, *value.shape)), copy=True)


def _constrain_shardings(program: Program, core: LoopCarry, rows: dict[str, PyTree]) -> Carry:
    """Keep core and buffers sharded as `devices.place` shards them.

    The next chunk can then use the same program.
    """
    if program.mesh is None:
        return core, rows
    shardings = devices.shardings(core, program.mesh), NamedSharding(program.mesh, PartitionSpec())
    return lax.with_sharding_constraint((core, rows), shardings)


def _compensated_add(total: tuple[Array, Array], value: Array) -> tuple[Array, Array]:
    """Add a value to a compensated sum.

    Knuth's two-sum gives the rounding error, which is added to the compensation.
    """
    old, compensation = total
    new = old + value
    virtual = new - old
    return new, compensation + ((old - (new - virtual)) + (value - virtual))
