"""The loop of steps that is timed, and helpers that time functions alternately.

When functions are called alternately, other load on the machine slows them all equally.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from typing import Any, Self

import jax
import numpy as np
from jax import Array, lax
from jax.sharding import Mesh

from elastic_jax import base, devices, keys


def take_steps(algorithm: base.Algorithm, state: Any, data: Any, key: Array, num_steps: Any) -> Any:
    """Return the state after `num_steps` steps, in a loop like `run.run` uses."""
    return lax.fori_loop(0, num_steps, lambda t, state: algorithm.step(base.step_key(key, t), state, data)[0], state)


def begin(algorithm: base.Algorithm, params: Any, data: Any, mesh: Mesh | None) -> tuple[tuple[Any, Any, Array], Any]:
    """Return the first arguments of `take_steps`, and the shardings of the state.

    The arguments are placed on the devices as `run.run` places them.
    """
    state = algorithm.init(jax.random.key(1), params)
    key = keys.unrolled(jax.random.key(2))
    if mesh is None:
        return (state, data, key), None
    placed = devices.place(state, mesh), devices.place_data(data, mesh), devices.replicate(key, mesh)
    return placed, devices.shardings(state, mesh)


def medians(functions: Sequence[Callable[[], Any]], num_rounds: int, *, calls: int = 3) -> list[float]:
    """Return the median seconds of one call of each function.

    Each function is called once beforehand, to compile it.

    Args:
        functions: the functions to time. The timing waits for the arrays that they
            return.
        num_rounds: the number of rounds, >= 1.
        calls: the number of calls in a round, >= 1, over which the mean is taken.
    """

    def seconds(function: Callable[[], Any]) -> float:
        start = time.perf_counter()
        for _ in range(calls):
            jax.block_until_ready(function())
        return (time.perf_counter() - start) / calls

    for function in functions:
        jax.block_until_ready(function())
    return medians_in_turn([partial(seconds, function) for function in functions], num_rounds)


def medians_in_turn(sides: Sequence[Callable[[], float]], num_rounds: int) -> list[float]:
    """Call the sides in turn, `num_rounds` times, and return the median result of each."""
    return np.median([[side() for side in sides] for _ in range(num_rounds)], axis=0).tolist()


class _TimedError(Exception):
    """Ends a run whose speed is known."""


class Pace:
    """Times a run as its `watch`, see `run.run`, and then ends it.

    The first chunk is not timed, since it compiles. The later ones are joined into
    rounds, and the first round only warms up.
    """

    def __init__(
        self,
        num_rounds: int = 3,
        *,
        seconds: float = 0.2,
        min_steps: int = 4,
        alone: Callable[[], AbstractContextManager[Any]] = nullcontext,
    ) -> None:
        """Begin to count the time for compiling.

        Args:
            num_rounds: the number of timed rounds, >= 1.
            seconds: the least duration of a round.
            min_steps: the least number of steps in a round, such as the period of a method.
            alone: a function that returns the context of all rounds, in which no other
                program may use the device.
        """
        self.rounds: list[float] = []
        """The seconds of a step in each timed round."""
        self.compile_seconds = 0.0
        """Time up to the end of the first chunk."""
        self._num_rounds, self._seconds, self._min_steps, self._alone = num_rounds, seconds, min_steps, alone
        self._created = time.perf_counter()
        self._marks: list[tuple[float, int]] = []
        self._contexts = ExitStack()

    def __call__(self, num_steps: int, _seen: object = None) -> None:
        """Note the end of a chunk."""
        if not self._marks:
            self.compile_seconds = time.perf_counter() - self._created
            self._contexts.enter_context(self._alone())
            self._marks.append((time.perf_counter(), num_steps))
        now = time.perf_counter()
        start, first = self._marks[-1]
        if now - start < self._seconds or num_steps - first < self._min_steps:
            return
        if len(self._marks) > 1:
            self.rounds.append((now - start) / (num_steps - first))
        self._marks.append((now, num_steps))
        if len(self.rounds) == self._num_rounds:
            raise _TimedError

    def of(self, train: Callable[..., Any]) -> Self:
        """Time `train(watch=self)`, which reports the steps taken after each chunk."""
        with self._contexts, suppress(_TimedError):
            train(watch=self)
        return self

    def of_calls(self, step: Callable[[], Any], wait: Callable[[Any], Any] = jax.block_until_ready) -> Self:
        """Time a function that starts one step; `wait(result)` waits for the device."""

        def train(watch: Pace) -> None:
            done, length = 0, 1
            while True:
                start = time.perf_counter()
                for _ in range(length):
                    result = step()
                wait(result)
                is_short = time.perf_counter() - start < self._seconds / 2
                done += length
                length *= 2 if is_short else 1
                watch(done)

        return self.of(train)

    @property
    def seconds_per_step(self) -> float:
        """The median over the rounds.

        Raises:
            ValueError: the run ended before a round was timed.
        """
        if not self.rounds:
            raise ValueError("the run ended while it was warming up, which is not timed")
        return float(np.median(self.rounds))
