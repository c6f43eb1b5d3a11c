"""Deadlines: how many layers each worker has back-propagated when a round ends.

Back-propagation computes a gradient layer by layer, beginning with the last layer.
Layers are the leaves of the parameters, in `leaf_order`. A worker that has not reached
the first layer at the deadline has only the gradients of the last layers.

A worker's depth is the number of layers that it has reached. Depths are drawn from the
schedule's key, and are independent of each other and of the samples.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import clocks, stacked
from elastic_jax._core import arguments, descriptions


class Deadline(NamedTuple):
    """A deadline, made by a call like `deadlines.uniform()`."""

    draw: Callable[[Array, Array, int, int], tuple[Array, Array]]
    """`draw(key, step int32[], num_workers, num_layers) -> (depths, seconds)`.

    `depths` is int32[n], in [0, L]: the number of layers that each worker has reached,
    counted from the last layer. `seconds` is float32[]: the duration of the round in
    simulated seconds.
    """
    chances: Callable[[int, int], np.ndarray] | None
    """`chances(num_workers, num_layers) -> float64[n, L]`; None if it is unknown.

    It returns the probability that a worker reaches a layer, which grows from the first
    layer to the last.
    """
    num_workers: int | None = None
    """The required number of workers; None if any number works."""
    has_clock: bool = False
    """True if rounds take time."""


@descriptions.part(name="deadlines.none")
def none() -> Deadline:
    """No deadline: every worker reaches every layer."""
    return Deadline(_none, _certain)


@descriptions.part(name="deadlines.uniform")
def uniform(rate: float = 1.0) -> Deadline:
    """Draw each straggler's depth uniformly from 1, ..., L. Rounds take no time.

    A straggler reaches layer l with probability l/L. The probability that no worker
    reaches layer l is (rate (1 - l/L))^n.

    Args:
        rate: the probability that a worker is a straggler in a round, in [0, 1]. The
            other workers reach all layers.
    """
    rate = arguments.zero_to_one("rate", rate)
    return Deadline(partial(_uniform, rate=rate), partial(_uniform_chances, rate=rate))


@descriptions.part(name="deadlines.after")
def after(seconds: float, clock: clocks.Clock | None = None) -> Deadline:
    """End each round after a fixed number of simulated seconds.

    The clock gives the time X of a whole gradient, and each of the L layers takes X/L.
    Layer l is therefore reached if X (L - l + 1)/L <= seconds. A round lasts until the
    deadline, or until all workers have finished.

    Args:
        seconds: the deadline in simulated seconds, > 0.
        clock: the distribution of X, a clock from `clocks`. The default is exponential
            with a mean of 1 second.
    """
    seconds = arguments.positive_real("seconds", seconds)
    if clock is None:
        clock = clocks.exponential()
    arguments.instance("clock", clock, clocks.Clock, "e.g. clocks.exponential()")
    return Deadline(
        draw=partial(_after, seconds=seconds, clock=clock),
        chances=None if clock.survival is None else partial(_after_chances, seconds=seconds, clock=clock),
        num_workers=clock.num_workers,
        has_clock=True,
    )


def check(deadline: Deadline | None, *, num_workers: int, is_corrected: bool) -> Deadline:
    """Check that `deadline` fits the other arguments, and return it.

    For None, return `uniform()`.

    Raises:
        TypeError, ValueError: if `deadline` is not a deadline, or is for another number
            of workers. Also if a correction is requested although the deadline's
            chances are unknown, as with recorded times.
    """
    checked = uniform() if deadline is None else deadline
    arguments.instance("deadline", checked, Deadline, "e.g. deadlines.uniform()")
    arguments.check_num_workers("deadline", checked, num_workers)
    if is_corrected and checked.chances is None:
        raise ValueError(
            "deadline has a clock of recorded times, whose probability of reaching a layer is unknown; give a clock "
            "with a distribution, or is_corrected = False"
        )
    return checked


def prob_any_reaches(deadline: Deadline, num_workers: int, num_layers: int) -> np.ndarray:
    """Return the probability 1 - p_l that any worker reaches layer l: float64[L].

    The result is accurate even where it is tiny.

    Args:
        deadline: a deadline with known chances.
        num_workers: the number of workers n >= 1.
        num_layers: the number of layers L >= 1.

    Raises:
        ValueError: if there is a layer that no worker can ever reach.
    """
    assert deadline.chances is not None
    with np.errstate(divide="ignore"):  # log(0) for workers that are sure to reach a layer
        log_none_reaches = np.log1p(-deadline.chances(num_workers, num_layers)).T.sum(axis=1)
    any_reaches: np.ndarray = -np.expm1(log_none_reaches)
    if not np.all(any_reaches > 0):
        layer = int(np.flatnonzero(any_reaches <= 0)[-1])
        raise ValueError(
            f"deadline is too early: no worker can reach layer {layer} of {num_layers} (the last is "
            f"{num_layers - 1}); give a later one, or is_corrected = False"
        )
    return any_reaches


def reached(depths: Array, num_layers: int) -> Array:
    """Return which layers each worker has reached: bool[n, L], first layer first.

    `depths` is int32[n], and counts the reached layers from the last layer.
    """
    return jnp.arange(num_layers, dtype=jnp.int32)[None] >= num_layers - depths[:, None]


def factors(deadline: Deadline, is_reached: Array, *, is_corrected: bool) -> Array:
    """Return the factor for each worker's gradient of each layer: float[n, L].

    The factors are applied before the mean over all n workers. A layer that was not
    reached has the factor 0. A reached layer has the factor 1 without correction, and
    n/(|U_l| (1 - p_l)) with correction. Here U_l is the set of workers that reached
    layer l, and p_l is the probability that no worker reaches it.

    The correction takes the mean over U_l. If all workers are alike, the expectation of
    the corrected mean is the mean over all workers.

    Args:
        deadline: the deadline from which `is_reached` was drawn.
        is_reached: the layers that each worker has reached, bool[n, L].
        is_corrected: whether to apply the correction.
    """
    n, num_layers = is_reached.shape
    mask = jnp.where(is_reached, 1.0, 0.0)
    if not is_corrected:
        return mask
    num_reached = jnp.maximum(stacked.weighted_sum(jnp.ones(n), mask), 1.0)
    return mask * (n / num_reached / jnp.asarray(prob_any_reaches(deadline, n, num_layers), mask.dtype))[None]


def _none(key: Array, step: Array, num_workers: int, num_layers: int) -> tuple[Array, Array]:
    del key, step
    return jnp.full(num_workers, num_layers, jnp.int32), jnp.zeros((), jnp.float32)


def _certain(num_workers: int, num_layers: int) -> np.ndarray:
    return np.ones((num_workers, num_layers))


def _uniform(key: Array, step: Array, num_workers: int, num_layers: int, *, rate: float) -> tuple[Array, Array]:
    del step
    key_depth, key_straggler = jax.random.split(key)
    depths = jax.random.randint(key_depth, (num_workers,), 1, num_layers + 1, jnp.int32)
    is_straggler = jax.random.uniform(key_straggler, (num_workers,), jnp.float32) < rate
    return jnp.where(is_straggler, depths, num_layers), jnp.zeros((), jnp.float32)


def _uniform_chances(num_workers: int, num_layers: int, *, rate: float) -> np.ndarray:
    probabilities = 1.0 - rate * (1.0 - np.arange(1, num_layers + 1) / num_layers)
    return np.broadcast_to(probabilities, (num_workers, num_layers))


def _layer_time_limits(seconds: float, num_layers: int) -> np.ndarray:
    """Return the longest gradient times that reach the last 1, 2, ..., L layers.

    The result is float64[L]. The times are for a whole gradient.
    """
    return seconds * num_layers / np.arange(1, num_layers + 1)


def _after(
    key: Array, step: Array, num_workers: int, num_layers: int, *, seconds: float, clock: clocks.Clock
) -> tuple[Array, Array]:
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    times = clock.draw(key, workers, jnp.broadcast_to(step.astype(jnp.int32), workers.shape))
    limits = jnp.asarray(_layer_time_limits(seconds, num_layers), times.dtype)
    depths = jnp.sum(times[:, None] <= limits[None], axis=1, dtype=jnp.int32)
    return depths, jnp.minimum(jnp.max(times), seconds).astype(jnp.float32)


def _after_chances(num_workers: int, num_layers: int, *, seconds: float, clock: clocks.Clock) -> np.ndarray:
    assert clock.survival is not None
    prob_too_slow = [clock.survival(limit, num_workers) for limit in _layer_time_limits(seconds, num_layers)[::-1]]
    return 1.0 - np.stack(prob_too_slow, axis=1)
