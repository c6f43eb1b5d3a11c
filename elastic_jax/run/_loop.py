"""The chunks of a run, and the host's work between them.

A *lane* is one seed of a run, or one seed at one point of a sweep. The class `Lane`
holds what one call of the compiled loop advances. That is a single lane, except under
the strategy "vmap", where one `Lane` holds all lanes as a batch. A run without seeds
has one `Lane`.

The `core` of a `Lane` is its `LoopCarry`. All `Lane`s share one program, and are at the
same step after each chunk.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array
from jax.stages import Compiled

from elastic_jax import devices, processes
from elastic_jax._core import arrays, cpus, platforms, pytrees
from elastic_jax.base import PyTree
from elastic_jax.metrics import Running
from elastic_jax.run import _outcome, _program, _reading
from elastic_jax.run._feed import Feed
from elastic_jax.run._program import LoopCarry, Program
from elastic_jax.run._reading import NUM_AHEAD
from elastic_jax.run._results import Divergence
from elastic_jax.run._storage.measurements import History

CHUNK_SECONDS = 0.3
"""Target duration of a chunk.

It is short enough to interrupt the run, and long enough to make the host's overhead
negligible.
"""
LONG_CHUNK_SECONDS = 3.0
"""Duration up to which chunks grow, to ten steps or a hundredth of the run so far.

On a CPU, each chunk gets fresh pages from the system for its temporary arrays. That can
take a fifth of the time of one large step.
"""
LANE_SECONDS = 0.01
"""Target duration of a chunk per `Lane`, used if it gives a longer chunk.

The host needs about a millisecond to handle one `Lane`.
"""
MAX_GROWTH = 16
"""Largest ratio between the lengths of two consecutive chunks."""
SIDE_BY_SIDE_BYTES = 2**30
"""Memory for intermediate results that all concurrently running lanes may use together."""
while_compiling: ContextVar[Callable[[], object] | None] = ContextVar("while_compiling", default=None)
"""A caller's work for another core while XLA compiles the run, which mostly takes one.

Any earlier, it would only wait for Python, which is busy tracing. Its errors are ignored.
"""


@dataclass
class Lane:
    """One lane, or under "vmap" the batch of all lanes: its keys, core and buffers.

    Each chunk donates the core and the buffers, and replaces them.
    """

    keys: Array
    core: LoopCarry
    buffers: dict[str, PyTree]
    create: Callable[[], LoopCarry] | None = None
    """Function that returns the first core; set if `core` has only shapes."""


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
    """Memory for the rows of several steps, if steps read only some rows of a batch."""

    def __post_init__(self) -> None:
        self.drained = self.done

    def _prepare_windows(self) -> None:
        """Find out whether steps read only some rows of the host's batches."""
        if self.feed.has_rows and self.feed.frozen is None and not self.program.is_plain:
            inputs = _reading.LoopInputs(*self._arguments(self.lanes[0], self.done))
            self._windows = _reading.allocate_windows(self.program, inputs)
        if self._windows is not None:
            self.feed.data = jax.tree.map(
                arrays.fresh_copy, self.feed.data
            )  # NumPy's memory cannot be written in place

    def compile(self, meanwhile: Callable[[], None] | None = None) -> float:
        """Compile by running a chunk of zero steps; return the seconds it took.

        Args:
            meanwhile: a function that starts a thread. It is called once the program is
                lowered, because Python is busy until then.
        """
        start = time.perf_counter()
        self._prepare_windows()
        if meanwhile is not None:
            if self._run is None and self._windows is None:  # JAX caches the result
                _program.compiled(self.program).lower(*self._arguments(self.lanes[0], self.done))
            meanwhile()

        with ThreadPoolExecutor(1) as thread:
            if self.program.mesh is None and _outcome.final_metrics(self.program):  # JAX caches this result, too
                final = _outcome.final_values.lower(self.program, self.lanes[0].core.state, self.feed.data)
                thread.submit(final.compile)
            if work := while_compiling.get():
                thread.submit(work)
            for lane in self.lanes:
                jax.block_until_ready(self._advance(lane, self.done))

        is_on_cpu = self.program.mesh is None and platforms.is_default_cpu()
        if len(self.lanes) > 1 and is_on_cpu and not self.feed.is_host_fed and not self.program.is_plain:
            self._start_threads_if_small()
        if self.may_stop and not self.program.is_checked:
            self._next_non_finite(self.lanes[0])
        return time.perf_counter() - start

    def cores(self) -> list[LoopCarry]:
        """Return everything that the next step needs, for a checkpoint.

        Call `drain` first, because the cores do not include the measurements.
        """
        return [lane.core for lane in self.lanes]

    def go_to(self, done: int, cores: list[LoopCarry], feed_state: Any = None) -> None:
        """Continue from the cores that were saved after `done` steps.

        `feed_state` is the result of `Feed.state_at`.
        """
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
        begin = self.done
        self.last_length = end - begin

        if self._windows is not None:
            self._advance_all(end)
            self.feed.skip_to(min(end, self.num_steps - 1))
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
        begin = self.drained
        end = self.done
        for name, metric in self.program.metrics:
            first = _program.num_rows(metric.every, 0, begin) * metric.every
            steps = np.arange(first, end, metric.every, dtype=np.int64)
            last = self.num_steps - 1
            if begin <= last < end and last % metric.every:
                steps = np.append(steps, last)
            rows = [jax.tree.map(partial(_copy_first_rows, num=len(steps)), lane.buffers[name]) for lane in self.lanes]
            self.history.append(name, steps, self._stack_lanes(rows, axis=1))
        self.drained = end

    def carried(self) -> dict[str, PyTree]:
        """Return {metric: current value} for the `Running` metrics.

        With seeds, the values are [S, ...].
        """
        values = {}
        for name, metric in self.program.metrics:
            if isinstance(metric.measure, Running):
                read = partial(_program.read, self.program, metric)
                lanes = [devices.gather(read(lane.core.totals[name])) for lane in self.lanes]
                values[name] = self._stack_lanes(lanes)
        return values

    def final_values(self) -> dict[str, PyTree]:
        """Return `Result.final`."""
        if self.done < self.num_steps or self.divergence is not None or not _outcome.final_metrics(self.program):
            return {}
        measure = partial(_outcome.final_values, self.program)
        lanes = [devices.gather(measure(core.state, self.feed.data)) for core in self.cores()]
        return self._stack_lanes(lanes)

    def _stack_lanes(self, lanes: list[PyTree], axis: int = 0) -> PyTree:
        """Merge the values of all `Lane`s; looped seeds are stacked along `axis`."""
        is_looped = self.history.num_seeds is not None and not self.program.is_batched
        return pytrees.stack_on_host(lanes, axis) if is_looped else lanes[0]

    def _next_length(self) -> int:
        """Return the number of steps in the next chunk.

        The length starts at 1, and grows according to the speed of the last chunk.
        """
        if self.chunk is not None:
            return self.chunk
        if not self.last_length:
            return 1
        grown_seconds = min(LONG_CHUNK_SECONDS, max(10, self.done / 100) * self.seconds_per_step)
        seconds = max(CHUNK_SECONDS, LANE_SECONDS * len(self.lanes), grown_seconds)
        affordable = int(seconds / max(self.seconds_per_step, 1e-9))
        return max(1, min(affordable, MAX_GROWTH * self.last_length))

    def _last_step_with_room(self) -> int:
        return _program.furthest(self.program.metrics, self.lanes[0].buffers, self.drained)

    def _start_threads_if_small(self) -> None:
        """Run lanes in parallel CPU threads, as a small program leaves cores idle."""
        # JAX has cached this compilation; sharing the object makes threads independent of their own JAX settings
        if self._run is None:
            arguments = self._arguments(self.lanes[0], self.done)
            self._run = _program.compiled(self.program).lower(*arguments).compile()
        memory = self._run.memory_analysis()
        if memory is not None:
            max_threads = SIDE_BY_SIDE_BYTES // max(1, memory.temp_size_in_bytes)
            self._num_threads = max(1, min(len(self.lanes), cpus.num_cores(), max_threads))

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
            inputs = _reading.LoopInputs(*self._arguments(lane, end))
            lane.core, lane.buffers, _, self.feed.data, *_ = _reading.advance(
                self.program, inputs, self.feed.rows, self._windows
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
            in_flight.append([])
            for seed, lane in enumerate(self.lanes):
                if self.feed.is_by_seed:
                    self.feed.data = self.feed.seed_batches[seed]
                in_flight[-1].append(self._advance(lane, step + 1))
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
        for lane_index, lane in enumerate(self.lanes):
            seed_and_worker = _first_non_finite(lane.core.losses, lane.core.workers)
            if seed_and_worker is not None:
                self._record_divergence(int(lane.core.num_steps) - 1, seed_and_worker, lane_index)

    def _advance_and_check(self, end: int) -> None:
        """Run a chunk without computing losses, then check the next step's losses.

        If one of them is not finite, bisection finds the step of the divergence. For 8
        workers and a quadratic in 100 dimensions, this is 4 times as fast as a check in
        every step.
        """
        starts = [_copy_core(lane.core) for lane in self.lanes]
        self._advance_all(end)
        for lane_index, (lane, start) in enumerate(zip(self.lanes, starts, strict=True)):
            if self._next_non_finite(lane) is not None:
                self._bisect(lane_index, start, end)
        if self.divergence is not None:
            for lane, start in zip(self.lanes, starts, strict=True):
                lane.core = start
                jax.block_until_ready(self._advance(lane, self.divergence.step + 1))

    def _bisect(self, lane_index: int, start: LoopCarry, end: int) -> None:
        """Find the first step with a non-finite loss, from `start` to `end`."""
        lane = Lane(self.lanes[lane_index].keys, _copy_core(start), self.lanes[lane_index].buffers)
        last_finite = start
        low = self.done
        high = end
        if self._next_non_finite(lane) is not None:
            high = low

        while high - low > 1:
            middle = (low + high) // 2
            lane.core = _copy_core(last_finite)
            self._advance(lane, middle)
            if self._next_non_finite(lane) is None:
                last_finite = lane.core
                low = middle
            else:
                high = middle

        lane.core = _copy_core(last_finite)
        self._advance(lane, high)
        seed_and_worker = self._next_non_finite(lane)
        self.lanes[lane_index].buffers = lane.buffers
        if seed_and_worker is not None and high < self.num_steps:
            self._record_divergence(high, seed_and_worker, lane_index)

    def _next_non_finite(self, lane: Lane) -> tuple[int, int] | None:
        return _first_non_finite(*_program.compiled_probe(self.program)(lane.keys, lane.core, self.feed.data))

    def _record_divergence(self, step: int, seed_and_worker: tuple[int, int], lane: int) -> None:
        seed_in_batch, worker = seed_and_worker
        seed = seed_in_batch if self.program.is_batched else lane
        if self.divergence is None or step < self.divergence.step:
            self.divergence = Divergence(step, worker, None if self.history.num_seeds is None else seed)


@jax.jit
def _copy_core(core: LoopCarry) -> LoopCarry:
    return jax.tree.map(jnp.copy, core)


def _first_non_finite(losses: Any, workers: Any) -> tuple[int, int] | None:
    """Return (seed, worker) of the first non-finite loss; None if all are finite."""
    is_bad = ~np.isfinite(np.asarray(losses))
    if not is_bad.any():
        return None
    index = np.argwhere(is_bad)[0]
    return int(index[0]), int(np.asarray(workers)[tuple(index)])


def _copy_first_rows(buffer: Array, num: int) -> np.ndarray:
    """Copy the first rows out of a buffer, which will be donated."""
    return np.array(np.asarray(buffer)[:num])
