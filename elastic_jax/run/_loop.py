"""The host's side of a run: it feeds data, runs chunks of steps, saves checkpoints and handles errors.

Data stay on the device, or come as one batch for each step. If the iterator of the batches has `get_state` and
`set_state`, as those of `data.batches` and grain do, a resumed run restores its position from the checkpoint. For other
iterators it skips the batches that were already used. Of `data.batches`, only some rows may be needed: see `_reading`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
import warnings
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from jax.stages import Compiled

from elastic_jax import devices, processes, stacked
from elastic_jax._core import arguments, arrays, checksums, layouts
from elastic_jax._reports import console
from elastic_jax.base import Params, PyTree
from elastic_jax.data.feeding import Batches
from elastic_jax.metrics import Running
from elastic_jax.run import _program, _reading
from elastic_jax.run._program import Core, Program, Shapes
from elastic_jax.run._reading import NUM_AHEAD as NUM_AHEAD
from elastic_jax.run._results import Diverged, Divergence, Interrupted, Result
from elastic_jax.run._start import first_state
from elastic_jax.run._storage.checkpointing import Checkpoints, Deferred
from elastic_jax.run._storage.measurements import History


class Feed:
    """Source of the data for the next step, which are in `data`."""

    def __init__(self, data: Any, mesh: Mesh | None) -> None:
        """Accept a tree of arrays, or an iterator or other iterable (such as a data loader) that yields such trees.

        Raises:
            TypeError, ValueError: a leaf is not an array of numbers, or an iterator is empty.
        """
        self._mesh = mesh
        self.is_host_fed = is_host_fed(data)
        self.batches: Iterator[PyTree] = iter(data) if self.is_host_fed else iter(())
        self._num_given = 0
        has_state = all(callable(getattr(self.batches, name, None)) for name in ("get_state", "set_state"))
        self._stateful: Any = self.batches if has_state else None
        self.has_rows = type(self.batches) is Batches
        """True if single rows of any batch can be read."""
        self._state_before: Any = None
        """State of the iterator before it returned the batch in `data`."""
        self.data: PyTree = None
        self._shapes: PyTree = None
        if self.is_host_fed:
            self.proceed()
        else:
            data = arguments.arrays("data", data)
            self.data = jax.tree.map(jnp.asarray, data) if mesh is None else devices.place_data(data, mesh)

    def proceed(self, num_batches: int = 1) -> None:
        """Skip `num_batches` - 1 batches, and start the transfer of the next one to the device.

        Raises:
            TypeError: that batch differs from the first one in structure, shapes or dtypes.
            ValueError: there are no more batches.
        """
        for _ in range(num_batches):
            if self._stateful is not None:
                self._state_before = self._stateful.get_state()
            try:
                batch = next(self.batches)
            except StopIteration:
                raise ValueError(
                    f"data ended after {self._num_given} batches; it must have one for each step"
                ) from None
            self._num_given += 1
        name = f"data, batch {self._num_given - 1}"
        # copy it at once: a loader may reuse the memory while the transfer or the step is running
        batch = jax.tree.map(np.array, arguments.arrays(name, batch))
        if self._shapes is None:
            self._shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), batch)
        arguments.like(name, batch, self._shapes, "batch 0")
        if self._mesh is None:
            self.data = jax.device_put(batch)
        else:
            place = devices.place_data if processes.num_in(self._mesh) == 1 else devices.place_own
            self.data = place(batch, self._mesh)
            if self._num_given == 1 and layouts.devices_per_worker(self._mesh) > 1:
                _check_shared_rows(name, self.data)

    def rows(self, step: int, workers: list[np.ndarray], out: list[np.ndarray]) -> None:
        """Read `Batches.rows` of the batches from that of step `step` on; only if the feed `has_rows`."""
        batches: Batches = self._stateful
        batches.rows(batches.get_state()["next_index"] - self._num_given + step, workers, out)

    def pass_to(self, step: int) -> None:
        """Move the iterator as if it had given the batches up to that of `step`; only if the feed `has_rows`."""
        index = self._stateful.get_state()["next_index"] - self._num_given + step
        self._state_before, self._num_given = {"next_index": index}, step + 1
        self._stateful.set_state({"next_index": index + 1})

    def state_at(self, num_steps: int) -> Any:
        """Return the iterator state before the batch of step `num_steps`, which must be that in `data` or the next one.

        The state is plain data for a checkpoint; None if the iterator has no state, or one that cannot be recorded.
        """
        if self._stateful is None or processes.num_in(self._mesh) > 1:  # each process has its own, but only one writes
            return None
        state = self._state_before if self._num_given > num_steps else self._stateful.get_state()
        record = {"bytes": state.decode("latin-1")} if isinstance(state, bytes) else {"plain": state}
        try:
            return json.loads(json.dumps(record))
        except (TypeError, ValueError):
            return None

    def go_to(self, num_steps: int, state: Any = None) -> None:
        """Put the batch of step `num_steps` into `data`; call this before any batch but the first was requested.

        Args:
            num_steps: number of steps already taken.
            state: from `state_at`; None if the checkpoint has none.
        """
        if self._stateful is not None and state is not None and self._restore_state(state):
            self._num_given = num_steps
            self.proceed()
        elif isinstance(self._state_before, dict) and self._state_before.get("next_index") == num_steps:
            self._num_given = num_steps + 1  # the caller has already moved the iterator to this batch
        else:
            self.proceed(num_steps)

    def _restore_state(self, state: dict[str, Any]) -> bool:
        try:
            self._stateful.set_state(state["bytes"].encode("latin-1") if "bytes" in state else state["plain"])
        except Exception:  # libraries raise different errors for the state of another pipeline
            return False
        return True


def _check_shared_rows(name: str, batch: PyTree) -> None:
    """Raise a `ValueError` if processes that share a worker have passed different rows for it."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(batch):
        if leaf.is_fully_addressable:
            continue
        # if one group has all devices, the leaf is not split, and each process knows only its own checksum
        sums = [zlib.crc32(text.encode()) >> 1 for text in checksums.of_copies(leaf)]
        if len(np.unique(processes.exchange(leaf.sharding.mesh, sums))) > 1:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} differs between processes that share a worker; each must pass all "
                "rows of the workers in devices.own_workers(num_workers, mesh)"
            )


def is_host_fed(data: Any) -> bool:
    """Return whether `data` come batch by batch: they are iterable, and neither an array nor a tree."""
    if isinstance(data, Iterator):
        return True
    return hasattr(data, "__iter__") and not hasattr(data, "shape") and jax.tree_util.all_leaves([data])


# The chunks of a run, and the work between them.
#
# A *lane* is one `Core` of the compiled loop: a run without seeds, all seeds in one batch, or one of several seeds. All
# lanes share one program, and after each chunk they are at the same step.

CHUNK_SECONDS = 0.3
"""Target duration of a chunk: short enough to interrupt the run, long enough to make the host's overhead negligible."""
LANE_SECONDS = 0.01
"""Target duration of a chunk for each lane, if that is longer; the host needs about a millisecond to handle one."""
MAX_GROWTH = 16
"""Largest ratio between the lengths of two consecutive chunks."""
SIDE_BY_SIDE_BYTES = 2**30
"""Memory for intermediate results that all concurrently running lanes may use together."""
GATHERED_BYTES = 2**20
"""Size up to which every process gets the final parameters whole, although the devices of a worker share them."""


@dataclass
class Lane:
    """A core with its keys and buffers. Each chunk donates core and buffers, and replaces them."""

    keys: Array
    core: Core
    buffers: dict[str, PyTree]
    create: Callable[[], Core] | None = None
    """Returns the core before the first step, if `core` has only shapes."""


@dataclass
class Loop:
    """A run in progress."""

    program: Program
    lanes: list[Lane]
    feed: Feed
    history: History
    num_steps: int
    """T, the total number of steps."""
    done: int
    """Number of steps taken."""
    chunk: int | None
    may_stop: bool = True
    """True if a non-finite loss stops the run; if not, losses are not checked."""
    divergence: Divergence | None = None
    seconds_per_step: float = field(default=0.0, init=False)
    last_length: int = field(default=0, init=False)
    drained: int = field(init=False)
    _run: Compiled | None = field(default=None, init=False)
    """The compiled program, if several threads share it."""
    _num_threads: int = field(default=1, init=False)
    _windows: _reading.Memory | None = field(default=None, init=False)
    """Memory for the rows of several steps, if only some rows of the host's batches are read."""

    def __post_init__(self) -> None:
        self.drained = self.done

    def _prepare_windows(self) -> None:
        """Find out whether steps read only some rows of the host's batches."""
        if self.feed.has_rows and not self.program.is_plain:
            given = _reading.Given(*self._arguments(self.lanes[0], self.done))
            self._windows = _reading.window_memory(self.program, given)
        if self._windows is not None:
            self.feed.data = jax.tree.map(arrays.copied, self.feed.data)  # NumPy's memory cannot be written in place

    def compile(self, meanwhile: Callable[[], None] | None = None) -> float:
        """Compile by running a chunk of zero steps; return the seconds it took.

        Args:
            meanwhile: starts a thread. It is called when the program is lowered: until then, Python is busy.
        """
        start = time.perf_counter()
        self._prepare_windows()
        if meanwhile is not None:
            if self._run is None and self._windows is None:  # JAX caches the result
                _program.compiled(self.program).lower(*self._arguments(self.lanes[0], self.done))
            meanwhile()
        for lane in self.lanes:
            jax.block_until_ready(self._advance(lane, self.done))
        is_on_cpu = self.program.mesh is None and jax.default_backend() == "cpu"
        if len(self.lanes) > 1 and is_on_cpu and not self.feed.is_host_fed and not self.program.is_plain:
            self._start_threads_if_small()
        if self.may_stop and not self.program.is_checked:
            self._next_non_finite(self.lanes[0])
        return time.perf_counter() - start

    def cores(self) -> list[Core]:
        """Return all that the next step needs, to be saved; call `drain` first, as measurements are not included."""
        return [lane.core for lane in self.lanes]

    def go_to(self, done: int, cores: list[Core], feed_state: Any = None) -> None:
        """Continue from what was saved after `done` steps; `feed_state` is from `Feed.state_at`."""
        for lane, core in zip(self.lanes, cores, strict=True):
            lane.core = core
        self.done = self.drained = done
        if self.feed.is_host_fed and done < self.num_steps:
            self.feed.go_to(done, feed_state)

    def proceed(self, limit: int) -> None:
        """Run one chunk, at most up to step `limit`, and update `done` and `divergence`."""
        end = min(limit, self.num_steps, self.done + self._next_length(), self._last_step_with_room())
        end = int(processes.exchange(self.program.mesh, (end,))[0, 0])  # timings, and so lengths, differ by process
        start = time.perf_counter()
        begin, self.last_length = self.done, end - self.done
        if self._windows is not None:
            self._advance_all(end)
            self.feed.pass_to(min(end, self.num_steps - 1))
        elif self.feed.is_host_fed:
            self._feed_to(end)
        elif self.program.is_checked or not self.may_stop:
            self._advance_all(end)
        else:
            self._advance_and_check(end)
        if self.program.is_checked and self.may_stop:
            self._find_divergence()
        self.done = end if self.divergence is None else self.divergence.step + 1
        self.seconds_per_step = (time.perf_counter() - start) / max(1, self.done - begin)

    def drain(self) -> None:
        """Move the measurements since the last call from the buffers to the history."""
        begin, end = self.drained, self.done
        for name, metric in self.program.metrics:
            first = _program.num_rows(metric.every, 0, begin) * metric.every
            steps = np.arange(first, end, metric.every, dtype=np.int64)
            last = self.num_steps - 1
            if begin <= last < end and last % metric.every:
                steps = np.append(steps, last)
            rows = [jax.tree.map(partial(_rows, num=len(steps)), lane.buffers[name]) for lane in self.lanes]
            stack = rows[0] if len(rows) == 1 and not self._is_looped() else jax.tree.map(_stack_seeds, *rows)
            self.history.append(name, steps, stack)
        self.drained = end

    def carried(self) -> dict[str, PyTree]:
        """Return {metric: what it would record now} for the `Running` metrics; with seeds [S, ...]."""
        values = {}
        for name, metric in self.program.metrics:
            if isinstance(metric.measure, Running):
                read = partial(_program.read, self.program, metric)
                lanes = [devices.gather(read(lane.core.totals[name])) for lane in self.lanes]
                values[name] = jax.tree.map(_stack_lanes, *lanes) if self._is_looped() else lanes[0]
        return values

    def _is_looped(self) -> bool:
        return self.history.num_seeds is not None and not self.program.is_batched

    def _next_length(self) -> int:
        """Return the number of steps in the next chunk, from the speed of the last one; it starts at 1 and grows."""
        if self.chunk is not None:
            return self.chunk
        if not self.last_length:
            return 1
        affordable = int(max(CHUNK_SECONDS, LANE_SECONDS * len(self.lanes)) / max(self.seconds_per_step, 1e-9))
        return max(1, min(affordable, MAX_GROWTH * self.last_length))

    def _last_step_with_room(self) -> int:
        return _program.furthest(self.program.metrics, self.lanes[0].buffers, self.drained)

    def _start_threads_if_small(self) -> None:
        """Run lanes in parallel threads on the CPU, since a small program leaves most cores idle."""
        # JAX has cached this compilation; sharing the object makes threads independent of their own JAX settings
        if self._run is None:
            arguments = self._arguments(self.lanes[0], self.done)
            self._run = _program.compiled(self.program).lower(*arguments).compile()
        memory = self._run.memory_analysis()
        if memory is not None:
            max_threads = SIDE_BY_SIDE_BYTES // max(1, memory.temp_size_in_bytes)
            self._num_threads = max(1, min(len(self.lanes), _num_cores(), max_threads))

    def _advance_all(self, end: int) -> None:
        """Take the steps of all lanes up to `end`."""
        if self._num_threads == 1:
            jax.block_until_ready([self._advance(lane, end) for lane in self.lanes])
            return
        # Three lanes on two cores: split each lane into two pieces, so that both cores get three of the six pieces.
        pieces = 1 if len(self.lanes) % self._num_threads == 0 else self._num_threads
        ends = np.linspace(self.done, end, pieces + 1).astype(int)[1:]
        waiting = deque((lane, 0) for lane in self.lanes)

        def take_turns() -> None:
            while True:
                try:
                    lane, piece = waiting.popleft()
                except IndexError:
                    return
                # JAX runs the programs that one thread starts in order; only those of several threads run in parallel
                jax.block_until_ready(self._advance(lane, ends[piece]))
                if piece + 1 < pieces:
                    waiting.append((lane, piece + 1))

        with ThreadPoolExecutor(self._num_threads) as threads:
            for thread in [threads.submit(take_turns) for _ in range(self._num_threads)]:
                thread.result()

    def _advance(self, lane: Lane, end: int) -> Array:
        """Start the steps of one lane up to `end`; return an array to wait for."""
        if self._windows is not None:
            given = _reading.Given(*self._arguments(lane, end))
            lane.core, lane.buffers, _, self.feed.data, *_ = _reading.advance(
                self.program, given, self.feed.rows, self._windows
            )
            return lane.core.num_steps
        run = self._run or _program.compiled(self.program)
        lane.core, lane.buffers, num_steps = run(*self._arguments(lane, end))
        return num_steps

    def _arguments(self, lane: Lane, end: int) -> tuple[Any, ...]:
        """Return what `_program.advance` takes after the program."""
        return (
            lane.core,
            lane.buffers,
            lane.keys,
            self.feed.data,
            np.int32(self.drained),
            np.int32(end),
            np.int32(self.num_steps - 1),
            np.bool_(self.may_stop),
        )

    def _feed_to(self, end: int) -> None:
        """Take one step for each batch, and fetch the next batch while the step runs."""
        in_flight: deque[list[Array]] = deque()
        for step in range(self.done, end):
            in_flight.append([self._advance(lane, step + 1) for lane in self.lanes])
            if step + 1 < self.num_steps:
                try:
                    self.feed.proceed()
                except BaseException:
                    self.done = step + 1  # so that the steps taken can be saved
                    raise
            if len(in_flight) > NUM_AHEAD:
                jax.block_until_ready(in_flight.popleft())
        jax.block_until_ready(list(in_flight))

    def _find_divergence(self) -> None:
        """Find the lane that stopped first at a non-finite loss."""
        for number, lane in enumerate(self.lanes):
            bad = _first_non_finite(lane.core.losses, lane.core.workers)
            if bad is not None:
                self._record_divergence(int(lane.core.num_steps) - 1, bad, number)

    def _advance_and_check(self, end: int) -> None:
        """Run a chunk without computing losses, then check those of the next step, and bisect if one is not finite."""
        starts = [_copy(lane.core) for lane in self.lanes]
        self._advance_all(end)
        for number, (lane, start) in enumerate(zip(self.lanes, starts, strict=True)):
            if self._next_non_finite(lane) is not None:
                self._bisect(number, start, end)
        if self.divergence is not None:
            for lane, start in zip(self.lanes, starts, strict=True):
                lane.core = start
                jax.block_until_ready(self._advance(lane, self.divergence.step + 1))

    def _bisect(self, number: int, start: Core, end: int) -> None:
        """Find the first step with a non-finite loss, from `start` to `end`."""
        lane = Lane(self.lanes[number].keys, _copy(start), self.lanes[number].buffers)
        good, low, high = start, self.done, end
        bad = self._next_non_finite(lane)
        if bad is not None:
            high = low
        while high - low > 1:
            middle = (low + high) // 2
            lane.core = _copy(good)
            self._advance(lane, middle)
            if self._next_non_finite(lane) is None:
                good, low = lane.core, middle
            else:
                high = middle
        lane.core = _copy(good)
        self._advance(lane, high)
        bad = self._next_non_finite(lane)
        self.lanes[number].buffers = lane.buffers
        if bad is not None and high < self.num_steps:
            self._record_divergence(high, bad, number)

    def _next_non_finite(self, lane: Lane) -> tuple[int, int] | None:
        return _first_non_finite(*_program.compiled_probe(self.program)(lane.keys, lane.core, self.feed.data))

    def _record_divergence(self, step: int, bad: tuple[int, int], lane: int) -> None:
        seed = None if self.history.num_seeds is None else bad[0] if self.program.is_batched else lane
        if self.divergence is None or step < self.divergence.step:
            self.divergence = Divergence(step, bad[1], seed)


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

    One program creates it, once and where it belongs, since no device need have room for all of it.

    Args:
        program: of the lane.
        given: shapes of the results of one of its steps.
        keys: of its steps.
        init_keys: of `init`.
        params: what `init` gets; it is only read.
        axes: the seed axes of `params`; None if all seeds start the same.
        is_small: whether copying the state takes less time than compiling that program; it counts without a mesh.
        is_resumed: if so, the core has only shapes and shardings, until `resume` reads it.
    """
    mesh = program.mesh
    if mesh is None and is_small and not is_resumed:
        state = _first_state(program, axes, keys, init_keys, jax.device_put(params))
        return Lane(keys, *_program.start(program, given, state))
    leaves, treedef = jax.tree.flatten(given)
    first_core = _first_core(program, axes, treedef, tuple(leaves))
    if mesh is None:
        placed, buffers = None, _program.make(program.metrics, given.values)
    else:
        placed = devices.shardings(jax.eval_shape(first_core, *shapes_of((keys, init_keys, params))), mesh)
        buffers = _zeros_on(mesh, jax.eval_shape(partial(_program.make, program.metrics, given.values)))
        keys, init_keys = devices.replicate((keys, init_keys), mesh)

    def create() -> Core:
        core: Core = jax.jit(first_core, out_shardings=placed)(keys, init_keys, _placed(params, mesh))
        return jax.block_until_ready(core)  # so that the parameters are released before the next lane gets them

    if not is_resumed:
        return Lane(keys, create(), buffers)
    core = shapes_of(jax.eval_shape(first_core, *shapes_of((keys, init_keys, params))))
    if placed is not None:
        core = jax.tree.map(lambda leaf, sharding: leaf.update(sharding=sharding), core, placed)
    return Lane(keys, core, buffers, create)


def shapes_of(tree: PyTree) -> PyTree:
    """Return the shapes and dtypes of the leaves, without the devices that they are on."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), tree)


def _first_state(program: Program, axes: Any, keys: Array, init_keys: Array, params: Params) -> PyTree:
    create = partial(first_state, program.algorithm)
    return (jax.jit(jax.vmap(create, (0, 0, axes))) if program.is_batched else create)(keys, init_keys, params)


@lru_cache(maxsize=32)
def _first_core(program: Program, axes: Any, treedef: Any, given: tuple[Any, ...]) -> Callable[..., Core]:
    """Return `first_core(keys, init_keys, params)`: the same object for all lanes, so that it is compiled once."""

    def first_core(keys: Array, init_keys: Array, params: Params) -> Core:
        state = _first_state(program, axes, keys, init_keys, params)
        return _program.start(program, jax.tree.unflatten(treedef, given), state, is_owned=True)[0]

    return first_core


def _placed(params: Params, mesh: Mesh | None) -> Params:
    """Return the parameters on the mesh; without a copy if they are there already, however they are split."""
    meshes = (getattr(getattr(leaf, "sharding", None), "mesh", None) for leaf in jax.tree.leaves(params))
    return params if mesh is None or all(each == mesh for each in meshes) else devices.place(params, mesh)


def _zeros_on(mesh: Mesh, shapes: PyTree) -> PyTree:
    everywhere = NamedSharding(mesh, PartitionSpec())
    return jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype, device=everywhere), shapes)


def _num_cores() -> int:
    """Return how many cores this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _is_small(tree: PyTree) -> bool:
    return stacked.num_bytes(tree) <= arrays.SMALL_BYTES


@jax.jit
def _copy(core: Core) -> Core:
    return jax.tree.map(jnp.copy, core)


def _first_non_finite(losses: Any, workers: Any) -> tuple[int, int] | None:
    """Return (seed, worker) of the first non-finite loss; None if all are finite."""
    is_bad = ~np.isfinite(np.asarray(losses))
    if not is_bad.any():
        return None
    index = np.argwhere(is_bad)[0]
    return int(index[0]), int(np.asarray(workers)[tuple(index)])


def _rows(buffer: Array, num: int) -> np.ndarray:
    """Copy the first rows out of a buffer, which will be donated."""
    return np.array(np.asarray(buffer)[:num])


def _stack_lanes(*values: np.ndarray) -> np.ndarray:
    return np.stack(values)


def _stack_seeds(*rows: np.ndarray) -> np.ndarray:
    return np.stack(rows, axis=1)


# Executing a run from its start or newest checkpoint: when it is saved, and how it ends early.


def execute(
    loop: Loop,
    checkpoints: Checkpoints | None,
    checkpoint_every: int | None,
    on_divergence: str,
    progress: bool,
    strategy: str | None,
    watch: Callable[[int, dict[str, PyTree]], None] | None = None,
) -> Result:
    """Run chunks until the end, a divergence or an interruption; then save."""
    every, mesh = checkpoint_every or loop.num_steps, loop.program.mesh
    is_shown = progress and processes.writes(mesh)
    with console.interrupts() as interruption, contextlib.ExitStack() as shown:
        bar = shown.enter_context(console.Bar(loop.num_steps, loop.done, is_shown=is_shown))
        compile_seconds = 0.0
        if loop.done < loop.num_steps:  # a finished run needs no program
            with console.counting_seconds("compiling", is_shown=is_shown):
                compile_seconds = loop.compile(None if checkpoints is None else checkpoints.prepare)
        start, is_stopped = time.perf_counter(), False
        while loop.done < loop.num_steps and loop.divergence is None:
            is_stopped = bool(processes.exchange(mesh, (interruption.name is not None,)).any())
            if is_stopped:
                break
            try:
                loop.proceed(limit=(loop.done // every + 1) * every)
                loop.drain()
                measured = {} if watch is None else loop.history.news() | loop.carried()
                loop.history.flush()
                bar.update(loop.done)
                if watch is not None:
                    watch(loop.done, measured)
            except BaseException:
                if processes.num_in(mesh) == 1:  # saving needs all processes
                    _save_partial(loop, checkpoints)
                raise
            if checkpoints is not None and loop.divergence is None and loop.done % every == 0:
                _save(loop, checkpoints)
        # a diverged run is not saved: it would only diverge again
        if checkpoints is not None and loop.divergence is None and loop.done:
            _save(loop, checkpoints)
        seconds = time.perf_counter() - start
        shown.close()
        if checkpoints is not None:
            with console.counting_seconds("saving the last checkpoint", is_shown=is_shown):
                checkpoints.wait()
    result = _result(loop, seconds, compile_seconds, strategy)
    if result.num_failures:
        warnings.warn(
            f"{result.num_failures} messages were decoded wrongly, since sender and receiver were farther apart than "
            "the quantiser allows; use a larger distance or margin, more levels or a smaller step size",
            RuntimeWarning,
            stacklevel=4,
        )
    if loop.divergence is not None and on_divergence == "raise":
        raise Diverged(loop.divergence, result)
    if is_stopped:
        saved = "nothing is saved, since there is no run_dir; the run so far is in .result"
        if checkpoints is not None:
            saved = f"saved in {checkpoints.folder}; start it again with the same run_dir to resume"
        cause = interruption.name or "another process was stopped"
        raise Interrupted(f"{cause} after {loop.done} of {loop.num_steps} steps: {saved}", result)
    return result


def _save(loop: Loop, checkpoints: Checkpoints) -> None:
    checkpoints.save(loop.done, loop.cores(), {"feed": loop.feed.state_at(loop.done)})
    loop.history.mark(loop.done)


def _save_partial(loop: Loop, checkpoints: Checkpoints | None) -> None:
    """Save before an error ends the run; if this fails, too, only the first error is reported."""
    if checkpoints is None or not loop.done or loop.divergence is not None:
        return
    with contextlib.suppress(Exception):
        if any(int(core.num_steps) != loop.done for core in loop.cores()):
            return  # the error came within a chunk, maybe between two seeds
        loop.drain()
        loop.history.flush()
        _save(loop, checkpoints)
        checkpoints.wait()


def resume(loop: Loop, checkpoints: Checkpoints, *, progress: bool = False) -> None:
    """Restore the newest checkpoint, if there is one, and drop later measurements.

    Args:
        loop: before its first step.
        checkpoints: of its folder.
        progress: whether to report slow operations on the terminal.
    """
    is_shown = progress and processes.writes(loop.program.mesh)
    with console.counting_seconds("reading the last checkpoint", is_shown=is_shown):
        _restore_newest(loop, checkpoints)


def _restore_newest(loop: Loop, checkpoints: Checkpoints) -> None:
    def create() -> list[Core]:
        return [lane.core if lane.create is None else lane.create() for lane in loop.lanes]

    checkpoint = checkpoints.restore(Deferred(loop.cores(), create))
    done = 0 if checkpoint is None else checkpoint[0]
    if done > loop.num_steps:
        raise ValueError(
            f"num_steps = {loop.num_steps}, but the run in {checkpoints.folder} has already taken {done} steps; it "
            "must be at least that"
        )
    loop.history.load(done, loop.num_steps - 1)
    if checkpoint is not None:
        loop.go_to(*checkpoint, checkpoints.notes(done).get("feed"))


def _stack_states(*states: PyTree) -> PyTree:
    """Return the states of the seeds as one, [S, ...]; large ones are deleted leaf by leaf, to make room for it."""
    if not _is_small(states):
        return jax.tree.map(_stack_and_delete, *states)
    if (numbers := arrays.in_memory(states)) is None:
        return _stack_on_device(*states)
    return jax.tree.map(lambda *leaves: jax.device_put(np.stack(leaves)), *numbers)


def _stack_and_delete(*leaves: Array) -> Array:
    whole: Array = jax.block_until_ready(_stack_on_device(*leaves))
    for leaf in leaves:
        leaf.delete()
    return whole


@jax.jit  # one program for all leaves
def _stack_on_device(*states: PyTree) -> PyTree:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *states)


def _final(loop: Loop, strategy: str | None) -> tuple[PyTree, Params]:
    """Return the current state and parameters, of one run or of all seeds."""
    states = [core.state for core in loop.cores()]
    state = _stack_states(*states) if strategy == "loop" else states[0]
    read = loop.program.algorithm.global_params
    return state, read(state) if strategy is None else jax.vmap(read)(state)


def _result(loop: Loop, seconds: float, compile_seconds: float, strategy: str | None) -> Result:
    state, params = _final(loop, strategy)
    mesh = loop.program.mesh
    # if no devices share a worker, each has held a whole set of parameters anyway
    has_room = layouts.devices_per_worker(mesh) == 1 or stacked.num_bytes(params) <= GATHERED_BYTES
    if processes.num_in(mesh) > 1 and has_room:  # so that they can be combined with local arrays
        params = jax.tree.map(lambda leaf: jnp.asarray(devices.gather(leaf)), params)
    return Result(
        state=state,
        params=params,
        history=loop.history.read(),
        num_steps=loop.done,
        seconds=seconds,
        compile_seconds=compile_seconds,
        divergence=loop.divergence,
        seed_strategy=strategy,
        num_failures=sum(int(core.num_failures) for core in loop.cores()),
    )


# Errors in runs of several processes: if one process fails, all end, with a message that says how to resume.

NO_ANSWER = re.compile(r"gloo|nccl|barrier|coordination.service|connection (closed|reset)", re.IGNORECASE)
"""Matches messages of JAX, XLA and orbax that mean that another process does not respond."""


@contextmanager
def together(mesh: Mesh | None, folder: Path | None) -> Iterator[None]:
    """If an error occurs in this process, end it without waiting for the others, and make them end, too.

    Divergence and interruption are noticed by all processes alike, and end the run in the normal way.

    Raises:
        processes.PeerLostError: in the remaining processes.
    """
    if processes.num_in(mesh) == 1:
        yield
        return
    try:
        yield
    except (Diverged, Interrupted):
        raise
    except BaseException as error:
        processes.abort_at_exit()
        if not NO_ANSWER.search(str(error)):
            raise
        advice = "Nothing was saved, since there is no run_dir"
        if folder is not None:
            advice = f"Start all of them again with run_dir = {folder} to resume from the last checkpoint"
        reason = str(error).partition("\n")[0][:200]
        raise processes.PeerLostError(
            f"process {jax.process_index()} is aborting, since another process has ended. {advice} ({reason})"
        ) from error
