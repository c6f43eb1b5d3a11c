"""Deadlines: how many layers each worker's back-propagation has reached when a round ends.

Back-propagation computes a gradient layer by layer, beginning with the last layer. Layers are the leaves of the
parameters, in `leaf_order`. A worker that has not reached the first layer at the deadline has only the gradient of the
last ones. Workers are independent of each other and of the samples: depths are drawn from the key of the schedule.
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
    """A deadline, made by `deadlines.uniform()` and the like."""

    draw: Callable[[Array, Array, int, int], tuple[Array, Array]]
    """`draw(key, step int32[], num_workers, num_layers) -> (depths int32[n], seconds float32[])`: the number of layers
    that each worker has reached, counted from the last one, in [0, L]; and the duration of the round, simulated
    seconds."""
    chances: Callable[[int, int], np.ndarray] | None
    """`chances(num_workers, num_layers) -> float64[n, L]`: the probability that a worker reaches a layer, which grows
    from the first layer to the last; None if it is unknown."""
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
    """Draw depths uniformly from 1, ..., L: a straggler reaches layer l with probability l/L. Rounds take no time.

    The probability that no worker reaches layer l is (rate (1 - l/L))^n.

    Args:
        rate: in [0, 1], the probability that a worker is a straggler in a round; the others reach all layers.
    """
    rate = arguments.zero_to_one("rate", rate)
    return Deadline(partial(_uniform, rate=rate), partial(_uniform_chances, rate=rate))


@descriptions.part(name="deadlines.after")
def after(seconds: float, clock: clocks.Clock | None = None) -> Deadline:
    """End a round after `seconds` of a clock, which gives the time X of a whole gradient; each of L layers takes X/L.

    Layer l is reached if X (L - l + 1)/L <= seconds. A round lasts until the deadline, or until all workers have
    finished.

    Args:
        seconds: simulated seconds, > 0.
        clock: distribution of X, from `clocks`; default exponential with mean 1 second.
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
    """Return `deadline`, or `uniform()` for None, after checking that it can be used with these arguments.

    Raises:
        TypeError, ValueError: it is not a deadline, is for another number of workers, or is to be corrected although
            its chances are unknown, as with recorded times.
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
    """Return 1 - p_l, float64[L]: the probability that any worker reaches layer l, accurate even where it is tiny.

    Args:
        deadline: one with known chances.
        num_workers: n >= 1.
        num_layers: L >= 1.

    Raises:
        ValueError: there is a layer that no worker can ever reach.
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


somebody = prob_any_reaches
"""Alias for programs of earlier versions."""


def reached(depths: Array, num_layers: int) -> Array:
    """Return bool[n, L]: whether a layer, from the first to the last, is among the last `depths` int32[n] ones."""
    return jnp.arange(num_layers, dtype=jnp.int32)[None] >= num_layers - depths[:, None]


def factors(deadline: Deadline, is_reached: Array, *, is_corrected: bool) -> Array:
    """Return float[n, L], the factors for workers' gradients of each layer before the mean over all n workers.

    The factor is 0 for a layer that was not reached, and otherwise 1, or with correction n/(|U_l| (1 - p_l)). U_l are
    the workers that reached layer l, and p_l is the probability that none does. The correction takes the mean over U_l,
    whose expectation is then the mean over all workers, if they are alike.

    Args:
        deadline: the one that `is_reached` was drawn from.
        is_reached: bool[n, L].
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
    """Return float64[L]: the longest time of a whole gradient with which the last 1, 2, ..., L layers are reached."""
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
