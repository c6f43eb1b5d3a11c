"""Drop models: which messages between workers are not delivered in a step.

Drops are drawn from the schedule's key, never from the samples' key, so the schedule is
oblivious. A worker's message to itself always arrives.

Every model declares the quantity that bounds need. This is either the rate of
independent drops, or the largest number of consecutive messages from one sender that a
receiver can miss.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base
from elastic_jax._core import arguments, descriptions, limits


class DropModel(NamedTuple):
    """A drop model, made by a call like `drops.random(0.1)`."""

    draw: Callable[[Array, Array, int], Array]
    """`draw(key, step int32[], num_workers) -> bool[n receiver, n sender]`.

    An entry is True if the message is delivered. The diagonal is always True.
    """
    rate: float | None
    """The probability q in [0, 1) of a drop, independent over pairs and steps.

    It is None if drops depend on each other.
    """
    max_consecutive: int | None
    """Most consecutive steps with a drop between two workers; None if unlimited.

    Drops are counted for one sender and one receiver.
    """
    is_adaptive: bool = False
    """True if drops depend on the messages; the schedule is then not oblivious."""

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether this model's bounds hold for a schedule, not only on average.

        Args:
            num_workers: the number of workers n.
            staleness: the largest staleness in the schedule, in steps.
        """
        del num_workers
        return staleness == 0 or self.max_consecutive is not None


@descriptions.part(name="drops.none")
def none() -> DropModel:
    """Deliver every message."""
    return DropModel(_none, 0.0, 0)


@descriptions.part(name="drops.random")
def random(rate: float) -> DropModel:
    """Drop each message with probability `rate` in [0, 1), independently of all others."""
    rate = arguments.non_negative_real("rate", rate)
    if rate >= 1:
        raise ValueError(f"rate = {rate!r} is out of range; it must be a finite number >= 0.0 and < 1.0")
    return DropModel(partial(_random, rate=rate), rate, None if rate else 0)


@descriptions.part(name="drops.alternating")
def alternating() -> DropModel:
    """Drop all messages in steps 0, 2, 4, ..., and none in the other steps.

    This is the worst case with at most one consecutive drop.
    """
    return DropModel(_alternating, None, 1)


@descriptions.part(name="drops.trace")
def trace(recorded: Any) -> DropModel:
    """Replay recorded deliveries, starting again from the first row after the last.

    Args:
        recorded: the deliveries, bool[num_steps, n receiver, n sender], True where a
            message is delivered. The diagonal must be True.
    """
    table = arguments.flags_of_pairs("recorded", recorded)
    if not np.diagonal(table, axis1=1, axis2=2).all():
        raise ValueError(
            "recorded is False on the diagonal; it must be True: a worker always receives its own messages"
        )
    return DropModel(partial(_trace, recorded=table), None, _longest_run(~table))


def record(model: DropModel, key: Array, *, num_steps: int, num_workers: int) -> np.ndarray:
    """Return the deliveries of a run with this key, for `trace` to replay.

    Args:
        model: any oblivious drop model.
        key: the run's key, as passed to `run.run` and `base.step_key`.
        num_steps: the number of steps T >= 1.
        num_workers: the number of workers n >= 1.

    Returns:
        bool[T, n receiver, n sender], True where a message is delivered.
    """
    arguments.keys("key", key)
    num_workers = check_fits(model, num_workers=arguments.worker_count(num_workers))
    if model.is_adaptive:
        raise ValueError("model depends on what is sent; without a run only an oblivious one can be recorded")
    num_steps = arguments.positive_integer("num_steps", num_steps)
    limits.check_record(num_steps, num_workers**2, num_workers=num_workers)

    def draw(step: Array) -> Array:
        return model.draw(base.split_key(base.step_key(key, step)).schedule, step, num_workers)

    return np.asarray(jax.jit(jax.vmap(draw))(jnp.arange(num_steps, dtype=jnp.int32)))


def check_fits(drops: DropModel, *, num_workers: int) -> int:
    """Check that a trace in `drops` fits `num_workers`, and return that number."""
    arguments.instance("drops", drops, DropModel, "e.g. drops.random(0.1)")
    arguments.check_trace_fits("drops", drops.draw, num_workers)
    return num_workers


def _longest_run(is_dropped: np.ndarray) -> int | None:
    """Return the most consecutive drops of a pair when the trace [T, n, n] repeats.

    The result is None if some pair's messages are always dropped.
    """
    if is_dropped.all(axis=0).any():
        return None
    streaks = np.zeros(is_dropped.shape[1:], int)
    longest = 0
    for row in [*is_dropped, *is_dropped]:
        streaks = np.where(row, streaks + 1, 0)
        longest = max(longest, int(streaks.max()))
    return longest


def _none(key: Array, step: Array, num_workers: int) -> Array:
    del key, step
    return jnp.ones((num_workers, num_workers), bool)


def _random(key: Array, step: Array, num_workers: int, *, rate: float) -> Array:
    del step
    coins = jax.random.uniform(key, (num_workers, num_workers), jnp.float32)
    return (coins >= rate) | jnp.eye(num_workers, dtype=bool)


def _alternating(key: Array, step: Array, num_workers: int) -> Array:
    del key
    return (step % 2 == 1) | jnp.eye(num_workers, dtype=bool)


def _trace(key: Array, step: Array, num_workers: int, *, recorded: np.ndarray) -> Array:
    del key, num_workers
    return jnp.asarray(recorded)[step % recorded.shape[0]]
