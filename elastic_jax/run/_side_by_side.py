"""Execute several runs at a time, each in a thread."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from elastic_jax import _engine
from elastic_jax._core import arguments
from elastic_jax._reports import console

Item = TypeVar("Item")
Value = TypeVar("Value")

NUM_THREADS = 2
"""Calls that are made at a time, so that one can compile while the other computes."""


def side_by_side(function: Callable[[Item], Value], items: Iterable[Item], *, progress: bool = True) -> list[Value]:
    """Return `[function(item) for item in items]`, making two calls at a time.

    One run can then compile while another computes. The results are the same as if the
    runs were made one after the other. JAX settings from a `with` block around
    `side_by_side` do not reach the calls.

    Args:
        function: a function that calls `run` any number of times. It should pass
            `progress=False`, because a terminal shows one bar at a time.
        items: the arguments of `function`, one for each call.
        progress: has no effect.

    Raises:
        Exception: the first exception of any call. If `side_by_side` runs in the main
            thread, the other calls end after a chunk of steps.
    """
    arguments.function("function", function, "of one item")
    arguments.flag("progress", progress)
    errors: list[BaseException] = []
    is_engine_on = _engine.is_on()
    with console.interrupts() as shared, ThreadPoolExecutor(NUM_THREADS) as threads:
        # outside the main thread, all runs of the process share the request to stop
        interruption = shared if threading.current_thread() is threading.main_thread() else console.Interrupts()

        def call(item: Item) -> Value:
            try:
                if interruption.name is not None:
                    raise KeyboardInterrupt(interruption.name)
                with _engine.switched(is_engine_on):
                    return function(item)
            except BaseException as error:
                errors.append(error)
                interruption.name = interruption.name or type(error).__name__
                raise

        # each in a copy of this context, in which a dry run records programs instead of running them
        futures = [threads.submit(contextvars.copy_context().run, call, item) for item in items]
    if errors:
        raise errors[0]
    return [future.result() for future in futures]
