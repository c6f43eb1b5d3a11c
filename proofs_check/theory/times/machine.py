"""Run schedules round by round, without any model parameters, to test the statements on time and staleness.

A run records the jobs that are out (in flight) before each round and after the last. A bug is planted in the schedule
itself; the rule and the clock that the `ScheduleRun` declares do not change.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import clocks, schedules
from elastic_jax._core import pytrees
from elastic_jax.clocks import Clock
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.schedules import Schedule
from proofs_check import _stash, trajectory
from proofs_check.claims import Claim, Recording, Side

NUM_WORKERS = 5
"""The number of workers n."""
NUM_AWAITED = 3
"""The number of gradients K that the server waits for."""
NUM_SEEDS = 48
NUM_ROUNDS = 1500
TICKS = 64
"""Ticks per second. Times are rounded to whole ticks wherever their sums must be exact."""
MOST_TICKS = 1 << 16

CLOCKS: Mapping[str, Clock] = {
    "exponential": clocks.exponential(2.0),
    "shifted exponential": clocks.shifted_exponential(1.0, 1.0),
    "gamma": clocks.gamma(2.0, 0.5),
    "uniform": clocks.uniform(0.5, 2.0),
    "Pareto": clocks.pareto(3.5),
    "hyper-exponential": clocks.hyperexponential((0.2, 4.0), (0.8, 0.2)),
    "Weibull, new shorter": clocks.weibull(0.7),
}
"""Clocks with the same distribution for all workers."""

Plant = Callable[[Schedule], Schedule]


class ScheduleRun(NamedTuple):
    """S runs of a schedule, each with J rounds of K gradients and with c jobs in flight.

    The fields from `workers` to `elapsed` are those of `schedules.Round`, stacked over
    runs and rounds.
    """

    workers: np.ndarray
    """int64[S, J, K]."""
    read_steps: np.ndarray
    """int64[S, J, K]."""
    slots: np.ndarray
    """int64[S, J, K]."""
    kept_slots: np.ndarray
    """int64[S, J, m]."""
    next_reads: np.ndarray
    """int64[S, J, m]."""
    repeats: np.ndarray
    """int64[S, J, K]."""
    elapsed: np.ndarray
    """float64[S, J], seconds."""
    out: np.ndarray
    """int64[S, J + 1, c]. For each job in flight, the step s of the parameters x_s that the job started from."""
    numbers: np.ndarray
    """int64[S, J + 1, n]. Number of gradients that each worker has started."""
    remaining: np.ndarray
    """float64[S, J + 1, c], seconds. The remaining compute time of each job in flight."""
    rule: str = ""
    """Name of the declared rule in `schedules`."""
    clock: Clock = CLOCKS["exponential"]
    """The declared clock."""

    @property
    def num_awaited(self) -> int:
        """K."""
        return self.workers.shape[2]

    @property
    def staleness(self) -> np.ndarray:
        """int64[S, J, K]. The staleness t - s of a gradient that was computed at x_s and enters update t."""
        return np.arange(self.workers.shape[1])[:, None] - self.read_steps


def right(schedule: Schedule) -> Schedule:
    """Return the schedule unchanged. This is the `plant` that plants no bug."""
    return schedule


@_stash.cache
def case(rule: str, num_awaited: int, clock: str, plant: Plant = right) -> Recording:
    """Run a rule of `schedules` for `NUM_WORKERS` workers on one of `CLOCKS`, with independent draws in each run.

    Args:
        rule: name of the rule.
        num_awaited: K.
        clock: label of the clock.
        plant: plants a bug in the schedule.
    """
    schedule = plant(make(rule, num_awaited, CLOCKS[clock]))
    run = roll(schedule, NUM_ROUNDS, NUM_SEEDS)._replace(rule=rule, clock=CLOCKS[clock])
    return recording(f"{rule}, K = {num_awaited} of {NUM_WORKERS}, {clock}", run)


def recording(setting: str, run: ScheduleRun) -> Recording:
    """Wrap a `ScheduleRun` in a `Recording` to test claims on."""
    return Recording(setting, run, *run.elapsed.shape)


def by_clock(names: tuple[str, str, str], left: Side, right: Side) -> tuple[Claim, ...]:
    """Return three claims on K-async: for exponential, new-longer-than-used and new-shorter-than-used times.

    Args:
        names: the names of the equality, the upper bound and the lower bound.
        left: the quantity whose expectation is bounded.
        right: the bound, which exponential times attain.
    """

    def has_kind(run: ScheduleRun, kind: str) -> bool:
        if run.rule != "k_async":
            return False
        if run.clock.order == "uniform":
            return kind == "equality"
        return kind == ("upper" if run.clock.is_new_longer else "lower")

    return tuple(
        Claim(name, kind, left, right, of_means=kind == "equality", applies_to=partial(has_kind, kind=kind))
        for name, kind in zip(names, ("equality", "upper", "lower"), strict=True)
    )


def make(rule: str, num_awaited: int, clock: Clock, **given: int) -> Schedule:
    """Return the schedule of this name for `NUM_WORKERS` workers."""
    return getattr(schedules, rule)(NUM_WORKERS, num_awaited=num_awaited, clock=clock, **given)


def roll(schedule: Schedule, num_rounds: int, num_seeds: int = 1) -> ScheduleRun:
    """Run a schedule several times, each time with its own key."""
    return _run_schedules(lambda _: schedule, jnp.zeros(num_seeds), num_rounds)


def on_tables(
    rule: str, num_awaited: int, times: np.ndarray, num_rounds: int, plant: Plant = right, **given: int
) -> ScheduleRun:
    """Run a rule once for each table of compute times in `times` (see `tables`), with the bug of `plant`."""

    def schedule(table: Array) -> Schedule:
        return plant(make(rule, num_awaited, by_number(table), **given))

    return _run_schedules(schedule, jnp.asarray(times), num_rounds)._replace(rule=rule)


def _run_schedules(make_schedule: Callable[[Array], Schedule], inputs: Array, num_rounds: int) -> ScheduleRun:
    """Run `make_schedule(row)` for each row of `inputs`, each with its own key."""

    def scan_rounds(key: Array, row: Array) -> Any:
        init, next_round = make_schedule(row)[:2]

        def advance(state: Any, t: Array) -> tuple[Any, Any]:
            new_state, this_round = next_round(jax.random.fold_in(key, t + 1), state, t, 0.0)
            return new_state, (this_round, seen(state))

        start = init(jax.random.fold_in(key, 0), 0.0)
        state, (rounds, jobs) = lax.scan(advance, start, jnp.arange(num_rounds, dtype=jnp.int32))
        return rounds, pytrees.append(jobs, seen(state))

    rounds, jobs = trajectory.for_each_key(scan_rounds, len(inputs), rows=[inputs])
    return ScheduleRun(*(leaf.astype(float if leaf.dtype.kind == "f" else int) for leaf in (*rounds, *jobs)))


def seen(state: Any) -> tuple[Array, Array, Array]:
    """Return the read steps of the jobs in flight, the number of gradients started, and the remaining times."""
    if isinstance(state, schedules.Waiting):
        return state.read_steps, state.jobs.numbers, state.jobs.remaining_times
    if isinstance(state, schedules.Assigned):
        return state.read_steps, state.numbers, state.remaining_times
    empty = jnp.zeros(0, jnp.int32)  # a replayed schedule has no state
    return empty, empty, empty


def by_number(times: Array) -> Clock:
    """Return a clock that looks up times [n, m] by worker and gradient number, and wraps around after the last.

    `clocks.recorded` does the same for numbers that are known at compile time. Here they may be traced, so that runs on
    many tables share one program.
    """

    def draw(key: Array, workers: Array, numbers: Array) -> Array:
        del key
        return times[workers, numbers % times.shape[1]].astype(jnp.float32)

    return clocks.exponential()._replace(draw=draw, order=None, survival=None, known_mean_of_kth=None)


def tables(names: tuple[str, ...], *, num_numbers: int, num_seeds: int) -> np.ndarray:
    """Draw tables of times from clocks, in whole ticks: float64[names x S, n, m], seconds.

    Their sums are exact in float32, so ties between times do not depend on rounding.

    Args:
        names: labels of `CLOCKS`, "constant", or "unlike": exponential times of workers with speeds from 1 to 16.
        num_numbers: m, the number of times per worker.
        num_seeds: S.
    """
    speeds = tuple(2.0**worker for worker in range(NUM_WORKERS))
    all_clocks = {**CLOCKS, "constant": clocks.constant(), "unlike": clocks.per_worker(clocks.exponential(4.0), speeds)}
    workers = jnp.repeat(jnp.arange(NUM_WORKERS, dtype=jnp.int32), num_numbers)
    by_clock = []
    for index, name in enumerate(names):
        clock = all_clocks[name]
        keys = trajectory.split_key(jax.random.fold_in(quick_key(0), index), number=num_seeds)
        drawn = jax.vmap(lambda key, clock=clock: clock.draw(key, workers, workers))(keys)
        by_clock.append(np.asarray(drawn, np.float64).reshape(num_seeds, NUM_WORKERS, num_numbers))
    return np.clip(np.ceil(TICKS * np.concatenate(by_clock)), 1, MOST_TICKS) / TICKS
