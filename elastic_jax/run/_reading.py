"""Give a run only the data that it reads.

A run gets shards without their padding, and from `data.batches` only the rows of the
active workers.

A batch from `data.batches` has a row for each of the n workers. Suppose that there are
more than 8 workers, and that a step and its metrics read at most half of the rows. Then
`run.run` works out which workers are active in the next steps, and sends only their
rows, for up to 64 steps at once. The results are the same as with whole batches.

- The host still generates 4 random bytes for each example of a whole batch, since a
  worker's draws follow the draws of the workers before it. That takes about a tenth of
  a millisecond for 1,000 workers with batches of 32.
- If the active workers depend on the data, rows are sent step by step.
- Whole batches are sent if any step may read all rows, as AdaSync does to measure the
  loss. They are also sent in runs with several processes, and from all other iterators.

Steps and metrics always see a whole batch [n, b, ...] from `data.batches`. If they read
few of its rows, the batch stays on the device as a table, and only the rows that are
read are renewed:

1. `_prefetch` predicts the rows that the next steps read. It takes these steps without
   the operations that depend on the data.
2. The host draws the predicted rows for a window of several steps.
3. `_advance` takes the steps of the window. Before each step, it writes the step's rows
   into the table.

The two programs may round differently, so a different worker may arrive first than was
predicted. `_advance` therefore computes the rows again from the true state, and stops
if they differ from the prediction. The host then starts again from that step.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, processes, stacked
from elastic_jax._engine import jax_internals, packing, xla
from elastic_jax.base import Algorithm, PyTree
from elastic_jax.metrics import Metric
from elastic_jax.run import _program
from elastic_jax.run._program import LoopCarry, Program

FEW_WORKERS = 8
"""Largest number of workers that always get whole batches.

Prefetching single rows takes time to compile.
"""
HORIZON = 256
"""Largest number of steps that are predicted at once."""
WINDOW_BYTES = 2**21
"""Size of the rows of a window, unless a single step needs more."""
LONGEST_WINDOW = 64
NUM_AHEAD = 2
"""Number of host-fed programs in flight: one is running, and the next one has its data."""

Draw = Callable[[int, list[np.ndarray], list[np.ndarray]], None]
"""`draw(first step, workers, out)`, as `rows` of `data.batches`."""
Memory = list[list[np.ndarray]]
"""Reusable arrays [steps, k, b, ...], for a few windows and each leaf of the data.

Allocating new memory would take longer than filling it.
"""


def pad_shards_if_needed(
    algorithm: Algorithm, metrics: Mapping[str, Metric], key: Array, state: PyTree, data: PyTree
) -> PyTree:
    """Return the data, with all shards padded if the user's code needs the padding.

    That code may be an oracle, a step or a metric.
    """
    if not packing.has_packed_shards(data):
        return data
    program = Program(algorithm, tuple(metrics.items()), False, True, None)
    try:
        traced = jax.make_jaxpr(partial(_program.measured_step, program))(key, state, data)
    except Exception:  # such as `vmap` over the workers; any other error will come again
        return packing.pad_shards(data)
    return packing.pad_shards(data) if packing.pads_all_shards(traced.jaxpr, data) else data


class LoopInputs(NamedTuple):
    """The arguments of `_program.advance` after the program."""

    core: LoopCarry
    buffers: dict[str, PyTree]
    keys: Array
    data: PyTree
    begin: Any
    end: Any
    last: Any
    may_stop: Any


def allocate_windows(program: Program, inputs: LoopInputs) -> Memory | None:
    """Return memory for the rows of the windows in flight and of the next window.

    The result is None if the steps need whole batches.
    """
    n = program.algorithm.num_workers
    if n <= FEW_WORKERS or processes.num_in(program.mesh) > 1 or not _engine.is_available("prefetching of rows"):
        return None
    try:
        predicted = _prefetch.eval_shape(program, inputs)
    except _engine.rows_read.UnknownRowsError:
        return None
    if not 0 < max(workers.shape[1] for workers in predicted) <= n // 2:
        return None

    pairs = zip(predicted, jax.tree.leaves(inputs.data), strict=True)
    row_shapes = [jax.ShapeDtypeStruct((workers.shape[1], *leaf.shape[1:]), leaf.dtype) for workers, leaf in pairs]
    length = max(1, min(WINDOW_BYTES // max(1, stacked.num_bytes(row_shapes)), LONGEST_WINDOW, predicted[0].shape[0]))
    return [[_aligned_zeros((length, *rows.shape), rows.dtype) for rows in row_shapes] for _ in range(NUM_AHEAD + 1)]


def _aligned_zeros(shape: tuple[int, ...], dtype: np.dtype[Any]) -> np.ndarray:
    """Return zeros aligned to 64 bytes, which a CPU device reads without a copy."""
    size = math.prod(shape) * dtype.itemsize
    memory = np.zeros(size + 64, np.uint8)
    offset = -memory.ctypes.data % 64
    return memory[offset : offset + size].view(dtype).reshape(shape)


def advance(program: Program, inputs: LoopInputs, draw: Draw, memory: Memory) -> LoopInputs:
    """Take the steps of `_program.advance` window by window.

    The core, the buffers and the data are donated.
    """
    done = int(inputs.core.num_steps)
    end = int(inputs.end)
    length = len(memory[0][0])
    while True:
        predicted = jax.device_get(_prefetch(program, inputs))
        start = done
        stop = min(end, done + len(predicted[0]))
        in_flight: deque[tuple[Array, int]] = deque()
        # a window without steps compiles the program
        for first, rows in zip(range(start, max(stop, start + 1), length), itertools.cycle(memory)):
            until = min(stop, first + length)
            workers = [indices[first - start : until - start] for indices in predicted]
            draw(first, workers, rows)
            workers = [np.resize(indices, (length, indices.shape[1])) for indices in workers]
            window = _Window(np.int32(first), np.int32(start), workers, rows)
            core, buffers, table, reached = _jit_advance(program)(*inputs._replace(end=np.int32(until)), window)
            inputs = inputs._replace(core=core, buffers=buffers, data=table)
            in_flight.append((reached, until))
            # the memory of the oldest window is used next
            if len(in_flight) > NUM_AHEAD and np.less(*jax.block_until_ready(in_flight.popleft())):
                break
        done = int(jax.block_until_ready(reached))
        if done in (start, end):  # no step is taken after a non-finite loss
            return inputs


class _Window(NamedTuple):
    """The rows of several steps; the lists have an entry for each leaf of the data."""

    first: Any
    """int32[]: the first step."""
    certain: Any
    """int32[]: the step whose rows were found from its true state."""
    workers: list[Any]
    """int32[length, k]."""
    rows: list[Any]
    """[length, k, b, ...]."""


def _next_core(program: Program, inputs: LoopInputs) -> tuple[LoopCarry, dict[str, PyTree]]:
    """Take one step with all measurements, and no loop around it."""
    core, buffers, keys, data, begin, _, last, _ = inputs
    return _program._step(program._replace(apart=()), keys, data, begin, last, (core, buffers))


@partial(jax.jit, static_argnums=0, inline=True)
def _rows_read_next(program: Program, inputs: LoopInputs) -> list[Array]:
    """Return the rows that the next step and its metrics read, int32[k] per leaf."""
    traced = _engine.jaxprs.eliminate_dead_code(jax.make_jaxpr(partial(_next_core, program))(inputs))
    if traced.effects:  # they would happen twice
        raise _engine.rows_read.UnknownRowsError("effects")

    tables = [_engine.rows_read.Table([]) for _ in jax.tree.leaves(inputs.data)]
    before = jax.tree.leaves(inputs[:3])
    after = jax.tree.leaves(inputs[4:])
    results = _engine.rows_read.follow(traced, [*before, *tables, *after])
    if _engine.rows_read.has_table(results):
        raise _engine.rows_read.UnknownRowsError("the state keeps the batch")
    return [jnp.concatenate([np.zeros(0, np.int32), *map(jnp.ravel, table.rows)]) for table in tables]


@partial(jax.jit, static_argnums=0)
def _prefetch(program: Program, inputs: LoopInputs) -> list[Array]:
    """Return `_rows_read_next` for the steps up to `end`, as int32[`HORIZON`, k].

    The shape is [1, k] if the rows of later steps depend on the data.
    """
    first = inputs.core.num_steps
    next_workers = _rows_read_next(program, inputs)

    def take_step(predicted: list[Array], core: LoopCarry, data: PyTree) -> tuple[list[Array], LoopCarry]:
        step_inputs = inputs._replace(core=core, data=data)
        write = partial(lax.dynamic_update_index_in_dim, index=core.num_steps - first, axis=0)
        return jax.tree.map(write, predicted, _rows_read_next(program, step_inputs)), _next_core(program, step_inputs)[
            0
        ]

    carry = [jnp.zeros((HORIZON, len(workers)), jnp.int32) for workers in next_workers], inputs.core
    step, is_needed, is_read = _engine.jaxprs.prune_loop_body(
        jax.make_jaxpr(take_step)(*carry, inputs.data), len(next_workers)
    )
    if any(is_read):
        return [workers[None] for workers in next_workers]

    needed = list(itertools.compress(jax.tree.leaves(carry), is_needed))
    one_pass = partial(jax_internals.eval_jaxpr, step.jaxpr, step.consts)
    predicted: list[Array] = lax.fori_loop(
        0, jnp.minimum(inputs.end - first, HORIZON), lambda _, x: one_pass(*x), needed
    )
    return predicted[: len(next_workers)]


@lru_cache(maxsize=32)
def _jit_advance(program: Program) -> Callable[..., Any]:
    return jax.jit(partial(_advance, program), donate_argnums=(0, 1, 3), compiler_options=xla.in_place_options())


def _advance(program: Program, *arguments: Any) -> tuple[LoopCarry, dict[str, PyTree], PyTree, Array]:
    """Take the steps of a window as long as they read the predicted rows.

    The result is the core, the buffers, the table and the number of steps taken.
    """
    inputs = LoopInputs(*arguments[:-1])
    window = arguments[-1]

    def current_row(core: LoopCarry, tree: PyTree) -> PyTree:
        index = core.num_steps - window.first
        return jax.tree.map(lambda leaf: lax.dynamic_index_in_dim(leaf, index, keepdims=False), tree)

    def should_continue(carry: tuple[LoopCarry, PyTree, PyTree]) -> Array:
        core = carry[0]
        t = core.num_steps
        actual = _rows_read_next(program, inputs._replace(core=core))
        is_predicted = jnp.all(jnp.concatenate(actual) == jnp.concatenate(current_row(core, window.workers)))
        has_rows = (t >= window.first) & (is_predicted | (t == window.certain))
        return has_rows & _program._should_continue(program, inputs.end, inputs.may_stop, carry[:2])

    def take_step(carry: tuple[LoopCarry, PyTree, PyTree]) -> tuple[LoopCarry, PyTree, PyTree]:
        core, buffers, table = carry
        leaves, treedef = jax.tree.flatten(table)
        workers, rows = current_row(core, (window.workers, window.rows))
        written = jax.tree.map(lambda leaf, at, new: leaf.at[at].set(new, mode="clip"), leaves, workers, rows)
        table = jax.tree.unflatten(treedef, written)
        step_inputs = inputs._replace(core=core, buffers=buffers, data=table, end=core.num_steps + 1)
        return *_program.advance(program, *step_inputs)[:2], table

    start = inputs.core, inputs.buffers, inputs.data
    core, buffers, table = lax.while_loop(_engine.jaxprs.prune_function(should_continue), take_step, start)
    return core, buffers, table, jnp.copy(core.num_steps)
