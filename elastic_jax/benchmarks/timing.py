"""The loop of steps that is timed, and helpers that time functions alternately.

When functions are called alternately, other load on the machine slows them all equally.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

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
