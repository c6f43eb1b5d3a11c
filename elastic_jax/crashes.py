"""Crash models: which workers die in a step, and who still gets their last message.

A worker that has died never acts again. Crashes are drawn from the schedule's key,
never from the samples' key, so the schedule is oblivious.

Every model declares its budget f, the largest number of workers that die in a run.
Bounds depend on f, since a worker withholds its gradient from others only in the step
in which it dies.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base
from elastic_jax._core import arguments, descriptions, limits


class CrashModel(NamedTuple):
    """A crash model, made by a call like `crashes.random(2, rate=0.01)`."""

    draw: Callable[[Array, Array, Array], tuple[Array, Array]]
    """`draw(key, step int32[], is_alive bool[n]) -> (is_dying, reaches)`.

    `is_dying` is bool[n], and marks the live workers that die in this step. The last
    live worker never dies.

    `reaches` is bool[n receiver, n sender], and marks the workers that each dying
    worker's last message reaches. The columns of other senders are ignored, since their
    messages reach all workers.
    """
    max_crashes: int
    """The budget f: the largest number of workers that die in a run."""
    is_adaptive: bool = False
    """True if crashes depend on the messages; the schedule is then not oblivious."""


@descriptions.part(name="crashes.none")
def none() -> CrashModel:
    """No worker dies."""
    return CrashModel(_none, 0)


@descriptions.part(name="crashes.random")
def random(max_crashes: int, *, rate: float, reach: float = 0.5) -> CrashModel:
    """Each worker dies in each step with probability `rate`, until f workers have died.

    Args:
        max_crashes: the budget f >= 0.
        rate: the probability that a worker dies in a step, in [0, 1]. If more workers
            would die than the budget allows, the workers that do die are chosen at
            random.
        reach: the probability that the last message of a dying worker reaches a given
            other worker, in [0, 1].
    """
    max_crashes = arguments.integer("max_crashes", max_crashes, low=0)
    rate = arguments.zero_to_one("rate", rate)
    reach = arguments.zero_to_one("reach", reach)
    return CrashModel(partial(_random, max_crashes=max_crashes, rate=rate, reach=reach), max_crashes)


@descriptions.part(name="crashes.worst")
def worst(max_crashes: int, *, at: int = 0) -> CrashModel:
    """The last f workers die together, and only worker 0 gets their messages.

    The other survivors never get these messages, so all survivors but one attain the
    bound f M / n. Attaining the bound requires two survivors, f <= n - 2.

    Args:
        max_crashes: the budget f >= 0.
        at: the step >= 0 in which the workers die. The first step is 0.
    """
    max_crashes = arguments.integer("max_crashes", max_crashes, low=0)
    at = arguments.integer("at", at, low=0)
    return CrashModel(partial(_worst, max_crashes=max_crashes, at=at), max_crashes)


@descriptions.part(name="crashes.trace")
def trace(recorded: Any) -> CrashModel:
    """Replay recorded crashes.

    Args:
        recorded: the deliveries, bool[num_steps, n receiver, n sender], True where a
            message arrives. A worker whose diagonal entry is False dies in that step.
            The rest of its column says which workers its last message reaches. The
            columns of other senders are ignored. No worker dies after the last row.
    """
    table = arguments.flags_of_pairs("recorded", recorded)
    max_crashes = int(np.any(~np.diagonal(table, axis1=1, axis2=2), axis=0).sum())
    if max_crashes == len(table[0]):
        raise ValueError(f"recorded has crashes of all {max_crashes} workers; it must leave at least one alive")
    return CrashModel(partial(_trace, recorded=table), max_crashes)


def record(model: CrashModel, key: Array, *, num_steps: int, num_workers: int) -> np.ndarray:
    """Record the crashes of a run with this key, for `trace` to replay.

    Args:
        model: any oblivious crash model.
        key: the run's key, as passed to `run.run` and `base.step_key`.
        num_steps: the number of steps T >= 1.
        num_workers: the number of workers n >= 1.

    Returns:
        bool[T, n receiver, n sender]. For a worker that dies in a step, the diagonal
        entry is False, and so are the entries of its column for the workers that its
        message does not reach. All other entries are True.
    """
    arguments.keys("key", key)
    num_workers = check_fits(model, num_workers=arguments.worker_count(num_workers))
    if model.is_adaptive:
        raise ValueError("model depends on what is sent; without a run only an oblivious one can be recorded")
    num_steps = arguments.positive_integer("num_steps", num_steps)
    limits.check_record(num_steps, num_workers**2, num_workers=num_workers)

    def one_step(is_alive: Array, step: Array) -> tuple[Array, Array]:
        key_schedule = base.split_key(base.step_key(key, step)).schedule
        is_dying, reaches = model.draw(key_schedule, step, is_alive)
        is_delivered = jnp.where(is_dying[None, :], reaches, True)
        return is_alive & ~is_dying, jnp.where(jnp.eye(num_workers, dtype=bool), ~is_dying[None, :], is_delivered)

    steps = jnp.arange(num_steps, dtype=jnp.int32)
    return np.asarray(lax.scan(one_step, jnp.ones(num_workers, bool), steps)[1])


def check_fits(crashes: CrashModel, *, num_workers: int) -> int:
    """Check that `crashes` fits `num_workers`, and return that number.

    An error is also raised unless the model leaves at least one worker alive.
    """
    arguments.instance("crashes", crashes, CrashModel, "e.g. crashes.random(1, rate=0.01)")
    arguments.check_trace_fits("crashes", crashes.draw, num_workers)
    arguments.integer("max_crashes", crashes.max_crashes, low=0, high=num_workers - 1)
    return num_workers


def _none(key: Array, step: Array, is_alive: Array) -> tuple[Array, Array]:
    del key, step
    return jnp.zeros_like(is_alive), jnp.ones((is_alive.shape[0],) * 2, bool)


def _random(
    key: Array, step: Array, is_alive: Array, *, max_crashes: int, rate: float, reach: float
) -> tuple[Array, Array]:
    """Hit each worker with probability `rate`; if too many are hit, some survive.

    The survivors are chosen at random.
    """
    del step
    n = is_alive.shape[0]
    coins, priorities = jax.random.uniform(jax.random.fold_in(key, 0), (2, n), jnp.float32)
    is_hit = is_alive & (coins < rate)

    num_alive = jnp.sum(is_alive, dtype=jnp.int32)
    num_allowed = jnp.minimum(max_crashes - (n - num_alive), num_alive - 1)
    rank = jnp.sum(is_hit[None, :] & (priorities[None, :] < priorities[:, None]), axis=1, dtype=jnp.int32)
    reaches = jax.random.uniform(jax.random.fold_in(key, 1), (n, n), jnp.float32) < reach
    return is_hit & (rank < num_allowed), reaches


def _worst(key: Array, step: Array, is_alive: Array, *, max_crashes: int, at: int) -> tuple[Array, Array]:
    del key
    n = is_alive.shape[0]
    workers = jnp.arange(n)
    return is_alive & (workers >= n - max_crashes) & (step == at), jnp.broadcast_to(workers[:, None] == 0, (n, n))


def _trace(key: Array, step: Array, is_alive: Array, *, recorded: np.ndarray) -> tuple[Array, Array]:
    del key
    reaches = jnp.asarray(recorded)[jnp.minimum(step, recorded.shape[0] - 1)]
    return is_alive & ~jnp.diagonal(reaches), reaches
