"""Runs that start together: their programs are compiled as one, so that XLA compiles only once what they share."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeVar

import jax
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, arrays
from elastic_jax._core.jax_internals import in_place
from elastic_jax._reports import console
from elastic_jax.run import _program
from elastic_jax.run._program import Carry, Core, Program

Item = TypeVar("Item")
Value = TypeVar("Value")
Given = tuple[Any, ...]
"""Arguments of `_program.advance` after the program: core, buffers, keys, data, begin, end, last and may_stop."""
END = 5
"""Position of `end` in it."""

MAX_RUNS = 8
"""Runs whose programs are compiled as one; with more, the first one would begin late."""
NUM_COMPUTING = 2
"""Runs that compute at the same time, so that cores are busy while the host handles the measurements of one."""
MAX_BYTES = 2**27
"""Largest size of all states and buffers in one program, since each run and thread needs memory for all of them."""


def side_by_side(function: Callable[[Item], Value], items: Iterable[Item], *, progress: bool = True) -> list[Value]:
    """Return `[function(item) for item in items]`, with the runs that the calls start compiled as one program.

    On a CPU, a short run often takes longer to compile than to compute. What several runs have in common, such as the
    gradients of one model, is compiled only once if they start here. The results are those of separate runs. Runs on an
    accelerator or a mesh, and those whose states and measurements need more than 128 MiB together, have programs of
    their own.

    Up to eight calls are made at a time, each in a thread, and each `run` in them waits until all other calls start one
    or end. So calls must not wait for each other in other ways, and settings of JAX that a `with` block around
    `side_by_side` makes do not reach them.

    Args:
        function: calls `run` any number of times, with `progress=False`, because a terminal shows one bar at a time.
        items: its arguments.
        progress: on a terminal, say that the runs are compiled.

    Raises:
        Exception: the first one of any call. If this is the main thread, the other calls end after a chunk of steps.
    """
    arguments.function("function", function, "of one item")
    arguments.flag("progress", progress)
    items, values = list(items), []
    for begin in range(0, len(items), MAX_RUNS):
        values += _Group(items[begin : begin + MAX_RUNS], progress).call(function)
    return values


class _Request(NamedTuple):
    """A run that waits for its program."""

    program: Program
    given: Given
    answer: Future[OneOfSeveral | None]


class _Group:
    """Calls that are made together."""

    def __init__(self, items: Sequence[Any], progress: bool) -> None:
        self._items = items
        self._progress = progress
        self._num_active = len(items)
        self._requests: dict[int, _Request] = {}
        self._lock = threading.Lock()
        self._interruption = console.Interrupts()
        self._error: BaseException | None = None
        self.turns = threading.Semaphore(NUM_COMPUTING)

    def call(self, function: Callable[[Any], Value]) -> list[Value]:
        """Call the function with each item, and return the results."""
        with console.interrupts() as interruption, ThreadPoolExecutor(len(self._items)) as threads:
            if threading.current_thread() is threading.main_thread():  # in others, all runs of the process share it
                self._interruption = interruption
            # each in a copy of this context, in which a dry run records programs instead of running them
            calls = [
                threads.submit(contextvars.copy_context().run, self._call_one, function, number)
                for number in range(len(self._items))
            ]
            wait(calls, return_when=FIRST_EXCEPTION)
            if self._error is not None:  # the first one, which interrupts the others
                raise self._error
            return [call.result() for call in calls]

    def _call_one(self, function: Callable[[Any], Value], number: int) -> Value:
        _member.set((self, number))
        try:
            return function(self._items[number])
        except BaseException as error:
            self._error = self._error or error
            self._interruption.name = self._interruption.name or type(error).__name__
            raise
        finally:
            with self._lock:
                self._num_active -= 1
                self._answer_if_all_wait()

    def compile(
        self, number: int, program: Program, given: Given, meanwhile: Callable[[], object]
    ) -> OneOfSeveral | None:
        """Wait until every other call starts a run or has ended, and return the compiled program of this one."""
        request = _Request(program, given, Future())
        with self._lock:
            self._requests[number] = request
            self._answer_if_all_wait()
        if not request.answer.done():
            meanwhile()
        return request.answer.result()

    def _answer_if_all_wait(self) -> None:
        if len(self._requests) < max(1, self._num_active):
            return
        requests = [self._requests.pop(number) for number in sorted(self._requests)]
        try:
            if self._interruption.name is not None:
                raise KeyboardInterrupt(self._interruption.name)
            text = f"compiling {len(requests)} runs"
            with console.counting_seconds(text, is_shown=self._progress):
                programs = _compiled(requests)
        except BaseException as error:
            for request in requests:
                request.answer.set_exception(error)
        else:
            for request, program in zip(requests, programs, strict=True):
                request.answer.set_result(program)


_member: contextvars.ContextVar[tuple[_Group, int] | None] = contextvars.ContextVar("member", default=None)
"""The group of the current call, and its number in it."""


def compiled(program: Program, given: Given, *, meanwhile: Callable[[], object]) -> OneOfSeveral | None:
    """Return `advance` of this program, compiled with those of the other calls; None if it is to be compiled alone.

    Most calls wait here for the others, and can do something meanwhile.
    """
    member = _member.get()
    return None if member is None else member[0].compile(member[1], program, given, meanwhile)


@contextmanager
def turn() -> Iterator[None]:
    """Within this context the run computes; only `NUM_COMPUTING` of those that were started together do.

    Runs that it starts meanwhile, e.g. in `watch`, are compiled alone, and do not wait for runs that wait for a turn.
    """
    member = _member.get()
    if member is None:
        yield
        return
    with member[0].turns:
        outside = _member.set(None)
        try:
            yield
        finally:
            _member.reset(outside)


def _compiled(requests: Sequence[_Request]) -> Sequence[OneOfSeveral | None]:
    num_bytes = sum(stacked.num_bytes(request.given[:2]) for request in requests)
    is_spread = any(request.program.mesh is not None for request in requests)
    if len(requests) == 1 or is_spread or num_bytes > MAX_BYTES or jax.default_backend() != "cpu":
        return [None] * len(requests)
    loops = _Loops(requests)
    return [OneOfSeveral(loops, number) for number in range(len(requests))]


class OneOfSeveral(NamedTuple):
    """One of the loops in a program; it can be used like `_program.advance` after compilation."""

    loops: _Loops
    number: int

    def __call__(self, *given: Any) -> tuple[Core, dict[str, Any], Array]:
        """Take steps, and wait for them."""
        return self.loops.advance(self.number, given)

    def memory_analysis(self) -> Any:
        """Return what XLA says of the program's memory."""
        return self.loops.compiled.memory_analysis()


class _Loops:
    """The loops of several runs in one program. A call takes steps of one run; the others take none."""

    def __init__(self, requests: Sequence[_Request]) -> None:
        self._carried = [jax.tree.map(arrays.copied, request.given[:2]) for request in requests]
        self._inputs = [(*request.given[2:END], np.int32(0), *request.given[END + 1 :]) for request in requests]
        self._unused: list[list[Carry]] = []
        """States and buffers for the runs that are idle in a call; several threads call at the same time."""
        programs = [request.program for request in requests]
        advance = jax.jit(partial(_advance_all, programs), donate_argnums=0, compiler_options=in_place())
        self.compiled = advance.lower(self._carried, self._inputs).compile()

    def advance(self, number: int, given: Given) -> tuple[Core, dict[str, Any], Array]:
        """Take steps of one run, as `_program.advance` does, and wait for them."""
        try:
            carried = self._unused.pop()
        except IndexError:
            carried = jax.tree.map(arrays.copied, self._carried)
        inputs = list(self._inputs)
        own, carried[number], inputs[number] = carried[number], given[:2], given[2:]
        results = self.compiled(carried, inputs)
        core, rows, num_steps = results[number]
        jax.block_until_ready(num_steps)  # before another thread gets the states of the idle runs
        carried = [result[:2] for result in results]
        carried[number] = own
        self._unused.append(carried)
        return core, rows, num_steps


def _advance_all(programs: Sequence[Program], carried: Sequence[Carry], inputs: Sequence[Given]) -> list[Any]:
    """Advance each run up to its own `end`; a run with `end` = 0 takes no step."""
    return [
        _program.advance(program, *carry, *given)
        for program, carry, given in zip(programs, carried, inputs, strict=True)
    ]
