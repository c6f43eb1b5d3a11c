"""Member models: which workers are present in each step, if machines leave and return.

Presence is drawn from the schedule's key, never from the samples' key, so the schedule
is oblivious. At least one worker is always present. The algorithm decides what an
absent worker misses, and how that worker joins again.

`from_csv` reads a log of sessions like the following. Times such as
`2025-01-31 12:00:00` work, too, also in the form that spreadsheets write
(`1/31/2025 12:00`). An empty `end` means that the worker was still present when the log
was written:

    worker,start,end
    0,0,3600
    1,600,1500
    1,2400,

A record is repeated after its last step. It must have at least one worker present in
every step.

A step of `fedbuff_sgd` is an update of the server, and its duration depends on the
clock. To replay a log in seconds, first measure `metrics.total_seconds` in a run with
all workers. Then pass the mean seconds per step as `step_seconds`. The result is
approximate, because updates take longer while workers are absent.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base
from elastic_jax._core import arguments, descriptions, limits
from elastic_jax._io import csv_tables


class MemberModel(NamedTuple):
    """A member model, made by a call like `members.random(100, 20)`."""

    draw: Callable[[Array, Array, Array], Array]
    """`draw(key, step int32[], was_present bool[n]) -> bool[n]`: the present workers.

    At least one worker is present. `was_present` is the result for the previous step,
    and is True for all workers at the start.
    """
    is_changing: bool = True
    """False if all workers are always present; algorithms then do not track them."""


@descriptions.part(name="members.always")
def always() -> MemberModel:
    """All workers are present in every step."""
    return MemberModel(_always, is_changing=False)


@descriptions.part(name="members.random")
def random(mean_present: float, mean_absent: float) -> MemberModel:
    """Workers leave and return at random, independently of each other.

    Before each step, a present worker leaves with probability 1/mean_present, and an
    absent worker returns with probability 1/mean_absent. On average, a fraction
    mean_present/(mean_present + mean_absent) of the workers is therefore present. If
    all workers would be absent, one of them stays.

    Args:
        mean_present: the mean number of steps until a worker leaves, >= 1.
        mean_absent: the mean number of steps until a worker returns, >= 1.
    """
    mean_present = arguments.real("mean_present", mean_present, low=1.0)
    mean_absent = arguments.real("mean_absent", mean_absent, low=1.0)
    return MemberModel(partial(_random, leaving=1 / mean_present, returning=1 / mean_absent))


@descriptions.part(name="members.trace")
def trace(recorded: Any) -> MemberModel:
    """Replay recorded presence, starting again from the first row after the last.

    Args:
        recorded: the present workers, as bool[num_steps, num_workers] or as zeros and
            ones. At least one worker must be present in each step. A path names a text
            file with such a table: one line for each step, with or without headings.
    """
    if isinstance(recorded, str | os.PathLike):
        file = csv_tables.Table(recorded, "a line for each step")
        table = csv_tables.read_worker_columns(
            file, csv_tables.Column((), np.bool_, 0, 1, "0 or 1, or True or False", word=_parse_flag)
        )
        step = _first_empty_step(table)
        if step is not None:
            raise file.error(step, "all workers are absent; one must be present in each step")
        call_arguments = {"recorded": descriptions.Deferred(table.astype, np.int64)}  # as run folders record it
        model = MemberModel(partial(_trace, recorded=table))
        return descriptions.remember(model, "members.trace", call_arguments)

    table = np.asarray(recorded)
    is_integer = np.issubdtype(table.dtype, np.integer)
    are_flags = table.dtype == np.bool_ or (is_integer and bool(np.all((table == 0) | (table == 1))))
    if table.ndim != 2 or not table.size or not are_flags:
        raise ValueError(
            f"recorded has shape {table.shape} and dtype {table.dtype}; it must be booleans, or zeros and ones, of "
            "shape [num_steps, num_workers]"
        )
    table = table.astype(bool)
    step = _first_empty_step(table)
    if step is not None:
        raise ValueError(f"recorded is False for all workers in step {step}; one must be present in each step")
    return MemberModel(partial(_trace, recorded=table))


COLUMNS = ("worker", "start", "end")
LONGEST = 2**30
"""Largest number of entries in a record's table. Each entry takes a byte."""
DATES = ("%Y/%m/%d", "%m/%d/%Y", "%d/%m/%Y", "%m/%d/%y", "%d/%m/%y", "%d.%m.%Y", "%d.%m.%y")
"""Formats in which spreadsheets write dates in different countries."""
TIMES_OF_DAY = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")
DAYS = (36_526, 73_050)
"""The years 2000 to 2099 as day numbers, which spreadsheets write for dates.

Spreadsheets use day numbers in cells without a format.
"""


def from_csv(path: str | os.PathLike[str], *, num_workers: int, step_seconds: float = 1.0) -> MemberModel:
    """Read the workers' sessions from a CSV file, and replay them.

    The file has one line for each session, with the columns `worker` (0, 1, ...),
    `start` and `end`. Other columns are ignored. `start` and `end` are numbers, or
    times such as 2025-01-31 12:00:00 or 1/31/2025 12:00. Sessions may overlap and be in
    any order. A session that had not ended has an empty `end`.

    A worker is present in a step if one of its sessions covers the beginning of the
    step. The record begins with the first session, and is repeated after its last step.

    Args:
        path: the file, which has a line of headings.
        num_workers: the number of workers n >= 1.
        step_seconds: the duration of a step, > 0. Use 1 if `start` and `end` count
            steps.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if a line is wrong (its number is given), all dates could have
            either the day or the month first, or there is a step without any worker.
    """
    n = arguments.worker_count(num_workers)
    seconds = arguments.positive_real("step_seconds", step_seconds)
    workers, starts, ends = _read_sessions(path, n)
    if starts.min() >= DAYS[0] and starts.max() <= DAYS[1] and np.any(starts % 1):
        raise ValueError(
            f"{path}: start = {starts[starts % 1 > 0][0]:.10g} could be seconds, or a spreadsheet's number for a date. "
            "Give dates a format such as 2025-01-31 12:00:00, or count seconds from the first start"
        )

    # Convert seconds to steps in place, since a log may be large.
    origin = starts.min()
    for times in (starts, ends):
        times -= origin
        times /= seconds
        np.ceil(times, out=times)
    num_steps = int(max(1, np.max(ends, where=np.isfinite(ends), initial=starts.max() + 1)))
    if num_steps * n > LONGEST:
        raise ValueError(
            f"{path} covers {num_steps} steps for step_seconds = {step_seconds!r}; it must cover at most {LONGEST // n}"
        )

    table = np.zeros((num_steps, n), bool)
    for worker, first, last in zip(workers, starts, np.minimum(ends, num_steps, out=ends), strict=True):
        table[int(first) : int(last), worker] = True
    gap = _first_empty_step(table)
    if gap is not None:
        raise ValueError(
            f"{path} does not cover {origin + gap * seconds:.10g}, step {gap}; each step must have a worker"
        )
    return trace(table)


def record(model: MemberModel, key: Array, *, num_steps: int, num_workers: int) -> np.ndarray:
    """Return the workers present in a run with this key, for `trace` to replay.

    Args:
        model: any member model.
        key: the run's key, as passed to `run.run` and `base.step_key`.
        num_steps: the number of steps T >= 1.
        num_workers: the number of workers n >= 1.

    Returns:
        bool[T, n], True where a worker is present.
    """
    arguments.keys("key", key)
    num_workers = check_fits(model, num_workers=arguments.worker_count(num_workers))
    num_steps = arguments.positive_integer("num_steps", num_steps)
    limits.check_record(num_steps, num_workers, num_workers=num_workers)

    def one_step(was_present: Array, step: Array) -> tuple[Array, Array]:
        is_present = model.draw(base.split_key(base.step_key(key, step)).schedule, step, was_present)
        return is_present, is_present

    steps = jnp.arange(num_steps, dtype=jnp.int32)
    return np.asarray(lax.scan(one_step, jnp.ones(num_workers, bool), steps)[1])


def check_fits(members: MemberModel, *, num_workers: int) -> int:
    """Check that a trace in `members` fits `num_workers`, and return that number."""
    arguments.instance("members", members, MemberModel, "e.g. members.random(100, 20)")
    arguments.check_trace_fits("members", members.draw, num_workers)
    return num_workers


def _first_empty_step(table: np.ndarray) -> int | None:
    """Return the first step of bool[T, n] in which all workers are absent, or None."""
    has_workers = table.any(axis=1)
    return None if has_workers.all() else int(has_workers.argmin())


def _parse_flag(cell: str) -> float:
    return {"true": 1.0, "false": 0.0}.get(cell.casefold(), math.nan)


def _read_sessions(path: str | os.PathLike[str], num_workers: int) -> list[np.ndarray]:
    """Return each session's worker, start and end. An empty end becomes infinite."""
    table = csv_tables.Table(path, f"the columns {COLUMNS}")
    valid = "a number, or a time such as 2025-01-31 12:00:00"
    start, end = (csv_tables.Column((name,), valid=valid, aliases=f"{name}[_ ]?time") for name in COLUMNS[1:])
    worker, start, end = table.find(csv_tables.worker_column(num_workers), start, end._replace(high=math.inf))

    # Dates with slashes are ambiguous, so they are read twice: with the month first, and with the day first.
    readings = []
    errors = []
    slashed = set[str]()
    for excluded_prefix in ("%d/", "%m/"):
        parse_time = partial(
            _parse_timestamp, dates=[date for date in DATES if not date.startswith(excluded_prefix)], slashed=slashed
        )
        try:
            readings.append(table.read([worker, start._replace(word=parse_time), end._replace(word=parse_time)]))
        except ValueError as error:
            errors.append(error)
        if not slashed:
            break
    if not readings:  # report the attempt that got furthest
        raise max(errors, key=lambda error: [int(line) for line in re.findall(r", line (\d+):", str(error))])

    workers, starts, ends = readings[0]
    _, other_starts, other_ends = readings[-1]
    differs = (starts != other_starts) | (ends != other_ends)
    if differs.any():
        raise table.error(differs.argmax(), "a date could have the day or the month first; write it as 2025-01-31")
    if (ends < starts).any():
        raise table.error(np.argmax(ends < starts), "the end is before the start; it must not be")
    return [workers, starts, ends]


def _parse_timestamp(cell: str, *, dates: list[str], slashed: set[str]) -> float:
    """Return a time as seconds since 1970, or NaN if it cannot be parsed.

    The time is in ISO 8601, or has one of the formats in `dates`. The default time zone
    is UTC. `slashed` gets an entry if the order of day and month may matter.
    """
    if "/" in cell:
        slashed.add("/")
    matching_dates = [date for date in dates if date[2] in cell]  # by their separator
    forms = [date + time for date in matching_dates for time in TIMES_OF_DAY if time.count(":") == cell.count(":")]
    for form in (None, *forms):
        with contextlib.suppress(ValueError):
            time = datetime.strptime(cell, form) if form else datetime.fromisoformat(cell)
            return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()
    return math.nan if cell else math.inf


def _always(key: Array, step: Array, was_present: Array) -> Array:
    del key, step
    return jnp.ones_like(was_present)


_KEY = 0x6D656D
"""Folded into the key of a step's schedule, from which other parts draw, too."""


def _random(key: Array, step: Array, was_present: Array, *, leaving: float, returning: float) -> Array:
    """Draw one uniform number per worker to decide which workers are present.

    If all workers would leave, the worker with the largest number stays.
    """
    del step
    coins = jax.random.uniform(jax.random.fold_in(key, _KEY), was_present.shape, jnp.float32)
    is_present = jnp.where(was_present, coins >= leaving, coins < returning)
    last = jnp.argmax(jnp.where(was_present, coins, -1.0))
    is_last = jnp.arange(was_present.shape[0]) == last
    return is_present | (is_last & ~jnp.any(is_present))


def _trace(key: Array, step: Array, was_present: Array, *, recorded: np.ndarray) -> Array:
    del key, was_present
    return jnp.asarray(recorded)[step % recorded.shape[0]]
