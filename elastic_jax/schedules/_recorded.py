"""Schedules that replay a table of arrivals bit for bit.

The table is recorded from another schedule, or read from a log.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import keys
from elastic_jax._core import arguments, descriptions, limits
from elastic_jax._core.arrays import to_native_byte_order
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._io import csv_tables
from elastic_jax.base import PyTree
from elastic_jax.schedules._schedule import Round, Schedule

COLUMNS = ("seconds", "worker")
READ = "read"


@or_usual_keys
def record(schedule: Schedule, key: Array, num_rounds: int, *, message_seconds: float = 0.0) -> Round:
    """Record the rounds of a schedule as a table.

    The table is a `Round` whose leaves are NumPy arrays [T, ...]. Recording does not
    need model parameters.

    Args:
        schedule: the schedule to record.
        key: the random key of the schedule.
        num_rounds: the number of rounds to record, T >= 1.
        message_seconds: the time that each gradient takes in addition to computing it.
    """
    arguments.instance("schedule", schedule, Schedule, "e.g. schedules.k_async(8, 2)")
    num_rounds = arguments.positive_integer("num_rounds", num_rounds)
    arguments.check_within_record("num_rounds", num_rounds, "schedule", schedule.num_recorded_rounds)
    sizes = {"num_rounds": num_rounds, "num_awaited": schedule.num_awaited}
    limits.check_memory(num_rounds * (4 + 24 * schedule.num_awaited), "the record", sizes, limits.device_memory)
    seconds = arguments.non_negative_real("message_seconds", message_seconds)

    def advance(state: PyTree, t: Array) -> tuple[PyTree, Round]:
        return schedule.next_round(jax.random.fold_in(key, t + 1), state, t, seconds)

    def run(key: Array) -> Round:
        start = schedule.init(jax.random.fold_in(key, 0), seconds)
        return lax.scan(advance, start, jnp.arange(num_rounds, dtype=jnp.int32))[1]

    return jax.tree.map(np.asarray, jax.jit(run)(keys.unrolled(key)))


@descriptions.part(name="schedules.replay")
def replay(table: Round, *, num_workers: int) -> Schedule:
    """Replay a table as a schedule.

    `run.run` refuses to take more steps than the table has rounds. In your own loop,
    steps beyond the end give NaN.

    Args:
        table: a `Round` with leaves [T, ...], such as the result of `record`.
        num_workers: the number of workers, n.

    Raises:
        TypeError, ValueError: the table has an unknown worker, a gradient at future
            parameters, or seconds < 0.
    """
    arguments.instance("table", table, Round, "e.g. schedules.record(schedule, key, 100)")
    n = arguments.worker_count(num_workers)
    leaves: list[Any] = [to_native_byte_order(np.asarray(leaf)) for leaf in table]
    table = Round(*leaves)
    staleness = np.arange(len(table.workers), dtype=np.int32)[:, None] - table.read_steps
    _check(table, staleness, n)
    num_slots = 1 + int(max(table.slots.max(), table.kept_slots.max())) if staleness.any() else 0
    return Schedule(
        init=_nothing,
        next_round=partial(_next_recorded, table=table),
        num_workers=n,
        num_awaited=table.workers.shape[1],
        num_slots=num_slots,
        may_repeat=bool(table.repeats.any()),
        state_bytes=0,
        staleness_second_moment=float(staleness.max()) ** 2,
        num_recorded_rounds=len(table.workers),
    )


def from_csv(path: str | os.PathLike[str], *, num_workers: int, num_awaited: int = 1) -> Schedule:
    """Read a schedule from a log with one line per gradient, in order of arrival.

    The file has the columns `seconds`, counted from the start, and `worker` (0, 1,
    ...). An optional column `read` gives the number of updates that had been applied to
    the parameters at which the gradient was computed.

    Without `read`, a worker is assumed to read the parameters when its previous
    gradient arrives. If that gradient completes an update, the worker reads after the
    update.

    Other columns are ignored, and so are lines at the end that do not complete an
    update.

    Args:
        path: the CSV file, which must have a header line.
        num_workers: the number of workers, n.
        num_awaited: K, the number of gradients in an update.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is wrong, for example because its time is earlier than the
            previous time, or its worker is unknown. The message gives the line number.
    """
    n = arguments.worker_count(num_workers)
    k = arguments.positive_integer("num_awaited", num_awaited)
    workers, reads, times = _read(path, n, k)
    num_rounds = len(workers) // k
    if not num_rounds:
        raise ValueError(f"{path} has {len(workers)} lines; it must have at least num_awaited = {k}")

    workers, reads, times = (values[: num_rounds * k].reshape(num_rounds, k) for values in (workers, reads, times))
    elapsed = np.empty(num_rounds, np.float32)  # few and small arrays, since a log may be large
    elapsed[0] = times[0, -1]
    np.subtract(times[1:, -1], times[:-1, -1], out=elapsed[1:])
    del times

    repeats = np.zeros(workers.shape, np.int32)
    if k > 1:
        reads = np.take_along_axis(reads, np.argsort(workers, axis=1, kind="stable"), axis=1)
        workers.sort(axis=1)
        for column in range(1, k):
            repeats[:, column] = (repeats[:, column - 1] + 1) * (workers[:, column] == workers[:, column - 1])

    updates = np.arange(1, num_rounds + 1, dtype=np.int32)[:, None]
    depth = int((updates - reads).max())  # x_s is stored in slot s mod depth
    leaves: list[Any] = [workers, reads, reads % depth, updates % depth, updates, repeats, elapsed]
    return replay(Round(*leaves), num_workers=n)


def _read(path: str | os.PathLike[str], num_workers: int, num_awaited: int) -> tuple[np.ndarray, ...]:
    """Return the worker, the step that it has read, and the seconds of each line."""
    table = csv_tables.Table(path, f"the columns {COLUMNS}")
    seconds = csv_tables.Column(
        ("seconds",),
        low=0,
        valid="a finite number >= 0",
        aliases="(arrival[_ ]?)?time|elapsed",
        units=csv_tables.SECONDS,
    )
    read = csv_tables.Column((READ,), np.int32, 0, 2**31 - 1, is_optional=True)
    times, workers, *reads = table.read(table.find(seconds, csv_tables.worker_column(num_workers), read))

    hint = "they count from the start, and clocks.from_csv reads durations of steps"
    for row in 1 + np.flatnonzero(times[1:] < times[:-1])[:1]:
        problem = f"seconds = {times[row]:g} is less than {times[row - 1]:g} in the line before"
        raise table.error(row, f"{problem}; times must not decrease: {hint}")
    if times[0] == times[-1] > 0 and len(set(workers)) < len(workers):
        raise ValueError(f"{path}: workers arrive repeatedly at {times[0]:g} seconds, and at no other time; {hint}")

    if not reads:
        return workers, _infer_read_steps(workers, num_awaited), times
    for row in np.flatnonzero(reads[0] > np.arange(len(times), dtype=np.int32) // num_awaited)[:1]:
        raise table.error(row, f"read = {reads[0][row]}; it must be an integer in [0, {row // num_awaited}]")
    return workers, reads[0], times


def _infer_read_steps(workers: np.ndarray, num_awaited: int) -> np.ndarray:
    """Return the number of updates that the worker of each line has read.

    A worker is assumed to read when its previous gradient arrives.
    """
    order = np.argsort(workers, kind="stable").astype(np.int32)
    is_same = np.diff(workers[order]) == 0
    reads = np.zeros(len(workers), np.int32)
    reads[order[1:]] = (order[:-1] + 1) // num_awaited * is_same
    return reads


def _check(table: Round, staleness: np.ndarray, num_workers: int) -> None:
    shape = table.workers.shape
    if len(shape) != 2 or not table.workers.size or table.read_steps.shape != shape or len(table.elapsed) != shape[0]:
        raise ValueError(f"table has workers {list(shape)}; it must be int32[T, K], as `record` makes it")
    if table.workers.min() < 0 or table.workers.max() >= num_workers:
        unknown_worker = table.workers[(table.workers < 0) | (table.workers >= num_workers)][0]
        raise ValueError(f"table has the worker {unknown_worker}; it must be in [0, {num_workers - 1}]")
    if staleness.min() < 0 or table.read_steps.min() < 0:
        t, column = np.argwhere((staleness < 0) | (table.read_steps < 0))[0]
        raise ValueError(
            f"table has a gradient of update {t} at x_{table.read_steps[t, column]}; it must be one of x_0, ..., x_{t}"
        )
    for row in np.flatnonzero(~(np.isfinite(table.elapsed) & (table.elapsed >= 0)))[:1]:
        raise ValueError(f"table has elapsed = {table.elapsed[row]} in round {row}; it must be >= 0")


def _nothing(key: Array, message_seconds: float) -> tuple[()]:
    del key, message_seconds
    return ()


def _next_recorded(
    key: Array, state: tuple[()], t: Array, message_seconds: float, *, table: Round
) -> tuple[Any, Round]:
    del key, message_seconds
    return state, jax.tree.map(lambda leaf: jnp.asarray(leaf).at[t].get(mode="fill"), table)
