"""Runs of SGD with a server that assigns jobs, recorded job by job for the statements of this package.

A job is one gradient computation. It is in flight from its assignment until the server
applies its gradient. Jobs are numbered in order of assignment.

The job in each slot is read from the states of the schedule, independently of the
algorithm. The algorithm's own record of a gradient can therefore be checked against the
schedule.
"""

import functools
from collections.abc import Mapping
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import scipy  # its parts are imported when they are first used
from jax import Array

from elastic_jax import algorithms, base, clocks, schedules
from elastic_jax.base import PyTree
from elastic_jax.clocks import Clock
from proofs_check import trajectory, watched
from proofs_check.claims import Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.watched import Watched

NUM_WORKERS = 5
DIM = 4
STEP_SIZE = 0.05
NUM_GRADS = 900
SPEEDS = (1.0, 3.0, 10.0, 30.0, 100.0)
"""Speeds of the workers."""

UNLIKE = clocks.per_worker(clocks.exponential(), SPEEDS)


class AssignmentSetting(NamedTuple):
    """An assignment rule with its job counts."""

    rule: str
    """Name of the function in `schedules` that builds the schedule."""
    num_awaited: int = 1
    """b, the number of jobs that the server waits for before each update."""
    num_jobs: int | None = None
    """c, the number of jobs in flight; None means one per worker."""


SETTINGS: Mapping[str, AssignmentSetting] = {
    "pure": AssignmentSetting("pure"),
    "pure, b = 3": AssignmentSetting("pure", 3),
    "random": AssignmentSetting("random"),
    "random, b = 3": AssignmentSetting("random", 3),
    "random, b = 3 of c = 8": AssignmentSetting("random", 3, 8),
    "shuffled": AssignmentSetting("shuffled"),
    "shuffled, b = 3": AssignmentSetting("shuffled", 3),
    "shuffled_once, b = 2 of c = 3": AssignmentSetting("shuffled_once", 2, 3),
}


ALONE: Mapping[str, AssignmentSetting] = {
    "shuffled, one out": AssignmentSetting("shuffled", 1, 1),
    "shuffled_once, one out": AssignmentSetting("shuffled_once", 1, 1),
}
"""Random reshuffling and shuffle-once, with one job at a time, so that no gradient is stale."""


class LogCoshData(NamedTuple):
    """Data of f_i(x) = (1/√d) Σ_c log cosh(x_c - target_ic), with gradients tanh(x - target)/√d, plus noise."""

    targets: Any
    """float64[n, d]. The target of each worker, which minimises its f_i."""
    noise: Any
    """float64[]. σ: norm of the noise, whose direction is random."""


class AssignedRuns(Watched):
    """S runs of T updates. The server assigns c jobs at the start and b after each update, M jobs in all.

    Attributes in addition to those of `Watched`:

        targets, noise      the fields of `LogCoshData`, with σ as a Python float
        num_jobs            c, the declared number of jobs in flight
    """

    num_measured: int | None = None
    """m: the first m jobs are measured. None means `num_complete`."""

    @property
    def num_awaited(self) -> int:
        """b, the number of jobs that the server waits for before each update."""
        return int(self.schedule.num_awaited)

    @cached_property
    def arrived(self) -> np.ndarray:
        """int64[S, T, b]. Slots of the jobs of each update, in the order in which they finish and are replaced."""
        return np.argsort(self.schedule_state.remaining_times[:, :-1], axis=2, kind="stable")[..., : self.num_awaited]

    @cached_property
    def job_workers(self) -> np.ndarray:
        """int64[S, M]. k_m: the worker of each job."""
        return self._order_by_job(self.schedule_state.workers)

    @cached_property
    def read_steps(self) -> np.ndarray:
        """int64[S, M]. a_m: the index of the iterate x that each job reads."""
        return self._order_by_job(self.schedule_state.read_steps)

    def _order_by_job(self, slot_values: np.ndarray) -> np.ndarray:
        """Convert values per step and slot, [S, T + 1, c], to values per job, [S, M]."""
        assigned = np.take_along_axis(slot_values[:, 1:], self.arrived, axis=2)
        return np.concatenate([slot_values[:, 0], assigned.reshape(len(assigned), -1)], axis=1)

    @cached_property
    def places(self) -> np.ndarray:
        """int64[S, M]. Position of each job in the order of arrival; T b if it is still in flight at the end."""
        num_slots = self.schedule_state.workers.shape[2]
        slots = self._order_by_job(np.broadcast_to(np.arange(num_slots), self.schedule_state.workers.shape))
        # a job has arrived when the next one is assigned to its slot
        order = np.argsort(slots, axis=1, kind="stable")
        is_last = np.diff(np.take_along_axis(slots, order, axis=1), axis=1, append=-1) != 0
        places = np.empty_like(order)
        np.put_along_axis(places, order, np.where(is_last, slots.shape[1], np.roll(order, -1, axis=1)), axis=1)
        return places - num_slots

    @property
    def entered(self) -> np.ndarray:
        """int64[S, M]. Index of the update that applied each job's gradient; T if it is still in flight at the end."""
        return self.places // self.num_awaited

    @property
    def num_complete(self) -> int:
        """The largest m such that the gradients of the first m jobs have been applied in every run."""
        is_out = self.entered >= self.elapsed.shape[1]
        return int(np.where(is_out.any(axis=1), is_out.argmax(axis=1), is_out.shape[1]).min())

    @cached_property
    def first(self) -> slice:
        """The slice that selects the measured jobs, which are the first m."""
        return slice(self.num_complete if self.num_measured is None else self.num_measured)

    def of_jobs(self, values: np.ndarray) -> np.ndarray:
        """Reorder per-gradient values from update order, [S, T, b, d], to job order, [S, m, d]."""
        # the gradients of an update are sorted by worker
        workers = np.take_along_axis(self.schedule_state.workers[:, :-1], self.arrived, axis=2)
        order = np.argsort(np.argsort(workers, axis=2, kind="stable"), axis=2)
        by_arrival = np.take_along_axis(values, order[..., None], axis=2).reshape(len(values), -1, values.shape[3])
        return np.take_along_axis(by_arrival, self.places[:, self.first, None], axis=1)

    @cached_property
    def read(self) -> np.ndarray:
        """float64[S, m, d]. x_{a_m}: the iterate that each measured job reads."""
        return np.take_along_axis(self.params, self.read_steps[:, self.first, None], axis=1)

    @cached_property
    def virtual(self) -> np.ndarray:
        """float64[S, m + 1, d]. The virtual iterates y_0, y_1, ..., with y_{m+1} = y_m - (α/b) g_m."""
        moves = -self.step_size / self.num_awaited * self.of_jobs(self.grads)
        return np.cumsum(np.concatenate([self.params[:, :1], moves], axis=1), axis=1)

    def in_flight(self, values: np.ndarray) -> np.ndarray:
        """For each job, sum `values` over the earlier jobs in flight at its assignment: [S, m, d] -> [S, m, d]."""
        # these are all jobs before m, except those whose gradients entered the first a_m updates
        order = np.argsort(self.places[:, self.first], axis=1)
        assigned, arrived = (
            np.pad(np.cumsum(ordered_values, axis=1), [(0, 0), (1, 0), (0, 0)])
            for ordered_values in (values, np.take_along_axis(values, order[..., None], axis=1))
        )
        num_arrived = self.num_awaited * self.read_steps[:, self.first, None]
        return assigned[:, :-1] - np.take_along_axis(arrived, num_arrived, axis=1)


def case(
    label: str,
    *,
    clock: Clock = UNLIKE,
    plant: Plant | None = None,
    oracle: Any = None,
    targets: np.ndarray | None = None,
    noise: float = 0.0,
    step_size: float = STEP_SIZE,
    num_steps: int | None = None,
    num_seeds: int = 4,
    is_one_schedule: bool = False,
    start: float = 0.0,
    seed: int = 0,
    **known: Any,
) -> Recording:
    """Run `scheduled_sgd` in one setting, and return a `Recording` that holds the `AssignedRuns`.

    Args:
        label: key of `SETTINGS` or `ALONE`.
        clock: compute times.
        plant: plants a bug in the algorithm.
        oracle: gradient oracle; the default is `bounded_grads`.
        targets: float64[n, d], which determines the number of workers; default `drawn_targets()`.
        noise: σ, the norm of the gradient noise.
        step_size: α.
        num_steps: T; by default the updates use `NUM_GRADS` gradients.
        num_seeds: S.
        is_one_schedule: if True, all runs share one schedule and differ only in their samples.
        start: value of every entry of x_0.
        seed: random seed of the schedules and samples.
        **known: further values that statements read, such as `num_measured`.
    """
    setting = {**SETTINGS, **ALONE}[label]
    targets = drawn_targets() if targets is None else targets
    algorithm = _cached_algorithm(setting, clock, oracle or bounded_grads, len(targets), step_size)
    keys = trajectory.keys_of_runs(
        trajectory.run_key(seed, is_exact=True),
        num_seeds,
        num_steps or NUM_GRADS // setting.num_awaited,
        has_own_schedules=not is_one_schedule,
    )

    recorded = watched.record(
        f"scheduled_sgd ({label}), {num_seeds} seeds",
        algorithm if plant is None else plant(algorithm),
        np.full((num_seeds, DIM), start),
        keys,
        watched.repeated(LogCoshData(targets, np.float64(noise)), keys),
        targets=targets,
        noise=noise,
        num_jobs=setting.num_jobs or len(targets),
        **known,
    )
    return recorded._replace(runs=AssignedRuns(**vars(recorded.runs)))


@functools.cache
def _cached_algorithm(
    setting: AssignmentSetting, clock: Clock, oracle: Any, num_workers: int, step_size: float
) -> base.Algorithm:
    """Build and cache an algorithm, so that cases with other seeds, data or x_0 reuse its compiled program."""
    make_schedule = getattr(schedules, setting.rule)
    schedule = make_schedule(num_workers, num_awaited=setting.num_awaited, num_jobs=setting.num_jobs, clock=clock)
    build = algorithms.variants()["scheduled_sgd"].build
    return build(oracle, num_workers=num_workers, step_size=step_size, schedule=schedule)


def drawn_targets(num_workers: int = NUM_WORKERS, *, seed: int = 0, size: float = 1.0) -> np.ndarray:
    """Draw the target of each worker, float64[n, d]."""
    return size * np.random.default_rng(seed).standard_normal((num_workers, DIM))


def slope(points: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return ∇f_i at each point for the target with the same index: [..., d] and [..., d] -> [..., d]."""
    return np.tanh(points - targets) / np.sqrt(targets.shape[-1])


def mean_slope(points: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return ∇F at each point: [..., d] and [n, d] -> [..., d]."""
    return slope(points[..., None, :], targets).mean(axis=-2)


SMOOTHNESS = 1 / np.sqrt(DIM)
"""L, the smoothness constant of every f_i. It follows from tanh' <= 1."""
LARGEST_SLOPE = 1.0
"""Bound on ‖∇f_i‖. The gradient has d entries, each of magnitude at most 1/√d."""


def heterogeneity(targets: np.ndarray) -> float:
    """Return a heterogeneity bound ζ² that holds at every x.

    ζ² is half the mean, over all pairs of workers, of a bound on ‖∇f_i - ∇f_j‖².

    |tanh(x - a) - tanh(x - b)| is largest half way between a and b, where it is 2 tanh(|a - b|/2).
    """
    distances = np.abs(targets[:, None] - targets[None])
    return float((4 * np.tanh(distances / 2) ** 2).sum(axis=2).mean() / 2 / targets.shape[1])


def fallen(run: AssignedRuns) -> float:
    """Return the initial suboptimality Δ = F(x_0) - F*, plus a margin of 1e-9."""

    def objective(point: np.ndarray) -> float:
        offsets = point - run.targets
        log_cosh = np.logaddexp(offsets, -offsets) - np.log(2)
        return float(log_cosh.sum(axis=1).mean() / np.sqrt(len(point)))

    return (
        objective(run.params[0, 0]) - scipy.optimize.minimize(objective, run.targets.mean(axis=0), tol=1e-12).fun + 1e-9
    )


def is_complete(run: AssignedRuns) -> Hypothesis:
    """Check that the gradients of all measured jobs have been applied."""
    return Hypothesis("the jobs have entered", run.num_complete >= run.first.stop, f"{run.num_complete} have")


def bounded_grads(keys: Array, views: PyTree, data: LogCoshData, workers: Array) -> tuple[Array, PyTree]:
    """Return the gradients tanh(v - target)/√d + σ z/‖z‖, whose norm is at most 1 + σ. The noise has mean zero."""
    z = watched.normal_rows(keys, views)
    noise = data.noise * z / jnp.linalg.norm(z, axis=1, keepdims=True)
    slopes = jnp.tanh(views - data.targets[workers]) / np.sqrt(views.shape[1])
    return jnp.zeros(workers.shape[0], views.dtype), slopes + noise


equal_grads = partial(watched.constant_grads, DIM**-0.5)
"""An oracle whose gradients are all the same, of norm 1."""


def linear_grads(keys: Array, views: PyTree, data: LogCoshData, workers: Array) -> tuple[Array, PyTree]:
    """Return v - target, the gradient of ½ ‖x - target‖²."""
    del keys
    return jnp.zeros(workers.shape[0], views.dtype), views - data.targets[workers]
