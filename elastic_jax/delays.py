"""Delay models: how stale each worker's view is, or how long a message is in flight.

Delays are counted in steps. A delay of 0 means a gradient at the current parameters.
Every model declares its mean delay and its largest delay, which determines the size of
buffers.

Delays are drawn from the schedule's key, never from the samples' key, so the schedule
is oblivious. The exception is the adversary `largest_late`, which declares that it is
not oblivious.

Among all models with a largest delay τ, `constant(τ)` allows the largest ‖x - v‖ for
gradients of bounded norm. But other delays can be worse for the loss. Take gradient
descent with α = 0.6/L on convex L-smooth functions. With the delays 0, 1, 2, 0, 1, 2,
the gap f(x_6) - f* can reach 0.205 L ‖x_0 - x*‖². With a constant delay of 2, it is at
most 0.193 L ‖x_0 - x*‖².
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, stacked
from elastic_jax._core import arguments, descriptions, limits
from elastic_jax._io import csv_tables

LONGEST = limits.LARGEST - 1
"""The longest delay, in steps, that fits into int32."""


class DelayModel(NamedTuple):
    """A delay model, made by a call like `delays.uniform(4)`."""

    draw: Callable[[Array, Array, Array], Array]
    """`draw(key, step int32[], workers int32[k]) -> int32[k]`: the workers' delays.

    The delays are in steps, in [0, max_delay].
    """
    draw_pairs: Callable[[Array, Array, Array], Array]
    """`draw_pairs(key, step int32[], sizes float[n]) -> int32[n receiver, n sender]`.

    It returns a delay for each receiver and sender, in steps, in [0, max_delay]. The
    delay from a worker to itself is 0. `sizes` are the norms of the messages, which
    only an adversary uses.
    """
    max_delay: int
    """The largest delay τ, in steps."""
    mean: float
    """The mean delay over workers and draws, in steps."""
    is_paired: bool = False
    """True if each pair of sender and receiver has its own delay.

    `draw` then raises an error.
    """
    is_adaptive: bool = False
    """True if delays depend on the messages, so that the schedule is not oblivious."""


@descriptions.part(name="delays.constant")
def constant(delay: int) -> DelayModel:
    """Every worker is always exactly `delay` >= 0 steps late."""
    delay = arguments.integer("delay", delay, low=0, high=LONGEST)
    return _oblivious_model(partial(_constant, delay=delay), delay, float(delay))


@descriptions.part(name="delays.uniform")
def uniform(max_delay: int, *, min_delay: int = 0) -> DelayModel:
    """Each worker's delay is uniform on {min_delay, ..., max_delay}.

    The limits must satisfy 0 <= min_delay <= max_delay.
    """
    max_delay = _check_max_delay(max_delay)
    min_delay = arguments.integer("min_delay", min_delay, low=0, high=max_delay)
    draw = partial(_uniform, min_delay=min_delay, max_delay=max_delay)
    return _oblivious_model(draw, max_delay, (min_delay + max_delay) / 2)


@descriptions.part(name="delays.geometric")
def geometric(mean: float, *, max_delay: int) -> DelayModel:
    """Geometric delays, truncated at `max_delay`.

    P(delay = s) ∝ (1 - q) q^s for s <= max_delay, with q = mean/(1 + mean). This is the
    memoryless delay at a server with 1 + mean equal workers, conditioned on not
    exceeding `max_delay`.

    Args:
        mean: the mean delay before truncation, in steps, > 0. `DelayModel.mean` is the
            mean after truncation.
        max_delay: the largest delay, in steps, >= 0.
    """
    mean = arguments.positive_real("mean", mean)
    max_delay = _check_max_delay(max_delay)
    ratio = mean / (1 + mean)
    return _categorical_model(ratio ** _possible_delays(max_delay))


@descriptions.part(name="delays.heavy_tailed")
def heavy_tailed(shape: float, *, max_delay: int) -> DelayModel:
    """Heavy-tailed delays: most gradients are fresh, and a few are very late.

    P(delay = s) ∝ (1 + s)^-(1 + shape) for s <= max_delay.

    Args:
        shape: the tail exponent a > 0 in P(delay >= s) ~ s^-a. A smaller exponent gives
            a heavier tail.
        max_delay: the largest delay, in steps, >= 0.
    """
    shape = arguments.positive_real("shape", shape)
    max_delay = _check_max_delay(max_delay)
    return _categorical_model((1.0 + _possible_delays(max_delay)) ** -(1.0 + shape))


@descriptions.part(name="delays.alternating")
def alternating(max_delay: int) -> DelayModel:
    """Delays that alternate between 0 and `max_delay` >= 0 steps.

    Worker i is late in the steps t for which t + i is odd. Messages without a delay
    overtake earlier messages, unless channels preserve the order.
    """
    max_delay = _check_max_delay(max_delay)
    return _oblivious_model(partial(_alternating, max_delay=max_delay), max_delay, max_delay / 2)


@descriptions.part(name="delays.largest_late")
def largest_late(max_delay: int) -> DelayModel:
    """An adversary that delays the largest messages.

    In each step, the larger half of the messages are `max_delay` >= 0 steps late, and
    the others are on time.

    The delays depend on the messages, so the schedule is not oblivious. Bounds that
    hold for every run still hold, but bounds that require independent noise do not.
    """
    max_delay = _check_max_delay(max_delay)
    draw_pairs = partial(_largest_late, max_delay=max_delay)
    return DelayModel(_undrawn, draw_pairs, max_delay, max_delay / 2, is_paired=True, is_adaptive=True)


@descriptions.part(name="delays.trace")
def trace(recorded: Any) -> DelayModel:
    """Replay recorded delays, starting again from the first row after the last.

    Args:
        recorded: the delays, in steps, in [0, 2^31). An array
            int[num_steps, num_workers] has a delay for each worker. An array
            int[num_steps, num_workers, num_workers] has a delay for each receiver and
            sender, with 0 from a worker to itself. A path names a text file with a
            two-dimensional table: one line for each step, with or without headings.
    """
    if isinstance(recorded, str | os.PathLike):
        column = csv_tables.Column((), np.int32, 0, 2**31 - 1, "a whole number of steps, in [0, 2^31)")
        table = csv_tables.read_worker_columns(csv_tables.Table(recorded, "a line for each step"), column)
        model = _oblivious_model(partial(_trace, recorded=table), int(table.max()), float(table.mean()))
        call_arguments = {"recorded": descriptions.Deferred(table.astype, np.int64)}  # as run folders record it
        return descriptions.remember(model, "delays.trace", call_arguments)

    try:
        table = np.asarray(recorded)
    except ValueError as error:
        raise ValueError(f"recorded = {arguments.describe(recorded)}; it must be integers in a table") from error
    is_integer = np.issubdtype(table.dtype, np.integer)
    if table.ndim not in (2, 3) or not table.size or not is_integer or table.min() < 0 or table.max() >= 2**31:
        raise ValueError(
            f"recorded has shape {table.shape} and dtype {table.dtype}; it must be integers in [0, 2^31) of shape "
            "[num_steps, num_workers] or [num_steps, num_workers, num_workers]"
        )

    longest = int(table.max())
    mean = float(table.mean())
    table = table.astype(np.int32)
    if table.ndim == 2:
        return _oblivious_model(partial(_trace, recorded=table), longest, mean)
    if table.shape[1] != table.shape[2] or np.any(np.diagonal(table, axis1=1, axis2=2)):
        raise ValueError(
            f"recorded has shape {table.shape}; it must be [num_steps, num_workers, num_workers], with 0 from a worker "
            "to itself"
        )
    return DelayModel(_undrawn, partial(_pair_trace, recorded=table), longest, mean, is_paired=True)


def record(model: DelayModel, key: Array, *, num_steps: int, num_workers: int) -> np.ndarray:
    """Return the delays that a run with this key draws, for `trace` to replay.

    Args:
        model: any oblivious delay model.
        key: the run's key, as passed to `run.run` and `base.step_key`.
        num_steps: the number of steps T >= 1.
        num_workers: the number of workers n >= 1.

    Returns:
        The delays in steps, int32[T, n receiver, n sender].
    """
    arguments.keys("key", key)
    arguments.instance("model", model, DelayModel, "e.g. delays.uniform(4)")
    if model.is_adaptive:
        raise ValueError("model depends on what is sent; without a run only an oblivious one can be recorded")
    num_steps = arguments.positive_integer("num_steps", num_steps)
    num_workers = arguments.worker_count(num_workers)
    limits.check_record(num_steps, 4 * num_workers**2, num_workers=num_workers)

    def draw(step: Array) -> Array:
        return model.draw_pairs(base.split_key(base.step_key(key, step)).schedule, step, jnp.zeros(num_workers))

    return np.asarray(jax.jit(jax.vmap(draw))(jnp.arange(num_steps, dtype=jnp.int32)))


def check_fits(delays: DelayModel, *, max_delay: int | None, num_workers: int, takes_pairs: bool = False) -> int:
    """Check that `delays` fits a variant, and return how many past steps to buffer.

    That number is `max_delay`, or the model's largest delay if `max_delay` is None.
    """
    arguments.instance("delays", delays, DelayModel, "e.g. delays.uniform(4)")
    if delays.is_paired and not takes_pairs:
        raise ValueError(
            "delays has a delay for each sender and receiver; here it must have one for each worker, e.g. "
            "delays.uniform(4)"
        )
    arguments.check_trace_fits("delays", delays.draw_pairs if delays.is_paired else delays.draw, num_workers)
    if max_delay is None:
        return delays.max_delay
    max_delay = _check_max_delay(max_delay)
    if delays.max_delay > max_delay:
        raise ValueError(f"delays draws up to {delays.max_delay} steps; it must draw at most max_delay = {max_delay}")
    return max_delay


def _check_max_delay(max_delay: int) -> int:
    return arguments.integer("max_delay", max_delay, low=0, high=LONGEST)


def _oblivious_model(draw: Callable[[Array, Array, Array], Array], max_delay: int, mean: float) -> DelayModel:
    return DelayModel(draw, partial(_pairs, draw=draw), max_delay, mean)


def _possible_delays(max_delay: int) -> np.ndarray:
    """Return 0, ..., max_delay, for a table of probabilities.

    A draw compares its random number with every entry of the table.
    """
    return np.arange(arguments.integer("max_delay", max_delay, low=0, high=limits.MOST_IN_STEP) + 1)


def _categorical_model(weights: np.ndarray) -> DelayModel:
    probabilities = weights / weights.sum()
    mean = float(probabilities @ np.arange(len(weights)))
    thresholds = np.cumsum(probabilities)[:-1].astype(np.float32)
    return _oblivious_model(partial(_inverse, thresholds=thresholds), len(weights) - 1, mean)


def _pairs(key: Array, step: Array, sizes: Array, *, draw: Callable[[Array, Array, Array], Array]) -> Array:
    """Draw the delays of all senders separately for each receiver."""
    workers = jnp.arange(sizes.shape[0], dtype=jnp.int32)
    delays = jax.vmap(draw, (0, None, None))(stacked.worker_keys(key, workers), step, workers)
    return _zero_diagonal(delays)


def _zero_diagonal(delays: Array) -> Array:
    return jnp.where(jnp.eye(delays.shape[0], dtype=bool), 0, delays)


def _undrawn(key: Array, step: Array, workers: Array) -> Array:
    del key, step, workers
    raise ValueError("delays has a delay for each sender and receiver, not for each worker")


def _constant(key: Array, step: Array, workers: Array, *, delay: int) -> Array:
    del key, step
    return jnp.full(workers.shape, delay, jnp.int32)


def _uniform(key: Array, step: Array, workers: Array, *, min_delay: int, max_delay: int) -> Array:
    del step
    return jax.random.randint(key, workers.shape, min_delay, max_delay + 1, dtype=jnp.int32)


def _inverse(key: Array, step: Array, workers: Array, *, thresholds: np.ndarray) -> Array:
    """Draw delays by inverse transform sampling, from one uniform number per worker."""
    del step
    coins = jax.random.uniform(key, workers.shape, jnp.float32)
    return jnp.sum(coins[:, None] >= thresholds[None, :], axis=1, dtype=jnp.int32)


def _alternating(key: Array, step: Array, workers: Array, *, max_delay: int) -> Array:
    del key
    return jnp.where((step + workers) % 2 == 1, max_delay, 0).astype(jnp.int32)


def _largest_late(key: Array, step: Array, sizes: Array, *, max_delay: int) -> Array:
    del key, step
    n = len(sizes)
    ranks = jnp.sum(sizes[:, None] > sizes[None, :], axis=1)
    late = jnp.where(ranks >= n // 2, max_delay, 0).astype(jnp.int32)
    return _zero_diagonal(jnp.broadcast_to(late, (n, n)))


def _trace(key: Array, step: Array, workers: Array, *, recorded: np.ndarray) -> Array:
    del key
    return jnp.asarray(recorded)[step % recorded.shape[0], workers]


def _pair_trace(key: Array, step: Array, sizes: Array, *, recorded: np.ndarray) -> Array:
    del key, sizes
    return jnp.asarray(recorded)[step % recorded.shape[0]]
