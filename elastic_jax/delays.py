"""Delay models: how many steps old each worker's view is, or how many steps each message is in flight.

A delay of 0 is a gradient at the current parameters. Delays are drawn from the key of the schedule, never from that
of the samples: the schedule is oblivious. The exception is `largest_late`, an adversary, which declares it. Every model
declares its largest delay, which determines the size of buffers, and its mean delay.

Of all models with a largest delay τ, `constant(τ)` allows the largest ‖x - v‖ for gradients of limited norm. Other
delays can be worse for the loss: gradient descent with α = 0.6/L on convex L-smooth functions has f(x_6) - f* up to
0.205 L ‖x_0 - x*‖² with the delays 0, 1, 2, 0, 1, 2, but at most 0.193 L ‖x_0 - x*‖² with a constant delay of 2.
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
"""The longest delay, steps, that fits into int32."""


class DelayModel(NamedTuple):
    """A delay model, made by `delays.uniform(4)` and the like."""

    draw: Callable[[Array, Array, Array], Array]
    """`draw(key, step int32[], workers int32[k]) -> int32[k]`, steps, in [0, max_delay]."""
    draw_pairs: Callable[[Array, Array, Array], Array]
    """`draw_pairs(key, step int32[], sizes float[n]) -> int32[n receiver, n sender]`, steps, in [0, max_delay], 0 from
    a worker to itself; `sizes` are the norms of the messages, which only an adversary uses."""
    max_delay: int
    """τ: the largest delay, steps."""
    mean: float
    """The mean delay over workers and draws, steps."""
    is_paired: bool = False
    """True if each pair of sender and receiver has its own delay; `draw` then raises an error."""
    is_adaptive: bool = False
    """True if delays depend on the messages; the schedule is then not oblivious."""


@descriptions.part(name="delays.constant")
def constant(delay: int) -> DelayModel:
    """Every worker is always exactly `delay` >= 0 steps late."""
    delay = arguments.integer("delay", delay, low=0, high=LONGEST)
    return _oblivious_model(partial(_constant, delay=delay), delay, float(delay))


@descriptions.part(name="delays.uniform")
def uniform(max_delay: int, *, min_delay: int = 0) -> DelayModel:
    """Each worker's delay is uniform on {min_delay, ..., max_delay}, 0 <= min_delay <= max_delay."""
    max_delay = _check_max_delay(max_delay)
    min_delay = arguments.integer("min_delay", min_delay, low=0, high=max_delay)
    draw = partial(_uniform, min_delay=min_delay, max_delay=max_delay)
    return _oblivious_model(draw, max_delay, (min_delay + max_delay) / 2)


@descriptions.part(name="delays.geometric")
def geometric(mean: float, *, max_delay: int) -> DelayModel:
    """P(delay = s) ∝ (1 - q) q^s with q = mean/(1 + mean), for s <= max_delay.

    This is the memoryless delay of a server with 1 + mean equal workers, conditioned on not exceeding `max_delay`.

    Args:
        mean: > 0, steps; the mean without the condition. `DelayModel.mean` is the mean with it.
        max_delay: >= 0, steps.
    """
    mean = arguments.positive_real("mean", mean)
    max_delay = _check_max_delay(max_delay)
    ratio = mean / (1 + mean)
    return _categorical_model(ratio ** _possible_delays(max_delay))


@descriptions.part(name="delays.heavy_tailed")
def heavy_tailed(shape: float, *, max_delay: int) -> DelayModel:
    """P(delay = s) ∝ (1 + s)^-(1 + shape) for s <= max_delay: most gradients are fresh, a few are very late.

    Args:
        shape: > 0, the tail exponent a of P(delay >= s) ~ s^-a; the smaller the heavier.
        max_delay: >= 0, steps.
    """
    shape = arguments.positive_real("shape", shape)
    max_delay = _check_max_delay(max_delay)
    return _categorical_model((1.0 + _possible_delays(max_delay)) ** -(1.0 + shape))


@descriptions.part(name="delays.alternating")
def alternating(max_delay: int) -> DelayModel:
    """Alternate between 0 and `max_delay` >= 0 steps: worker i is late in steps t with t + i odd.

    Messages without a delay overtake earlier ones, unless channels preserve the order.
    """
    max_delay = _check_max_delay(max_delay)
    return _oblivious_model(partial(_alternating, max_delay=max_delay), max_delay, max_delay / 2)


@descriptions.part(name="delays.largest_late")
def largest_late(max_delay: int) -> DelayModel:
    """An adversary: the larger half of the messages of a step are `max_delay` >= 0 steps late, the others on time.

    Delays depend on the messages, so the schedule is not oblivious: bounds that hold for every run still hold, but
    those that require independent noise do not.
    """
    max_delay = _check_max_delay(max_delay)
    draw_pairs = partial(_largest_late, max_delay=max_delay)
    return DelayModel(_undrawn, draw_pairs, max_delay, max_delay / 2, is_paired=True, is_adaptive=True)


@descriptions.part(name="delays.trace")
def trace(recorded: Any) -> DelayModel:
    """Replay recorded delays, starting again from the first row after the last.

    Args:
        recorded: int[num_steps, num_workers], steps, in [0, 2^31); or int[num_steps, num_workers, num_workers], a delay
            for each receiver and sender, 0 from a worker to itself. Or the path of a text file with a two-dimensional
            table: a line for each step, with or without headings.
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
        model: any oblivious model.
        key: of the run, as `run.run` and `base.step_key` take it.
        num_steps: T >= 1.
        num_workers: n >= 1.

    Returns:
        int32[T, n receiver, n sender], steps.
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
    """Return the number of past steps to buffer for `delays`: `max_delay`, or if None what the model needs."""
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
    """Return 0, ..., max_delay, for a table of probabilities; a draw compares its coin with all of them."""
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
    """Draw delays by inverse transform sampling, from one uniform number for each worker."""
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
