"""TI:I2. The views of an algorithm are as old as its schedule says, and total staleness is conserved.

Setting
    Every variant that has a schedule, run with n workers and plain SGD. All gradients are -1 and α = 1, so that
    x_t = t: the value of a view is the number of updates before it was read.

Statement (TI:I2)
    views (equality):       x_t - v_t^k is the declared staleness of gradient k of update t, and its staleness in the
                            schedule, run separately with the same keys;
    seconds (equality):     the same for the duration of update t;
    conserved (equality):   Σ_{came} (x_t - v + 1) + Σ_{out} (x_J - s) = J A for every J, s the views kept for jobs in
                            flight, A as in TI:I1.

Why
    The schedule decides when each worker reads, and the variant keeps each view in a slot until its gradient enters. If
    a slot is written too late, too early, or by another job, the value of the view differs from the recorded step. The
    rest is TI:I1.

Source
    Derived above, as TI:I1. The laws of this library use the same constant gradient.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, schedules
from elastic_jax.base import Algorithm
from elastic_jax.schedules import Schedule
from proofs_check import cases, settings, trajectory, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.settings import Parts
from proofs_check.theory.times import machine
from proofs_check.theory.times.machine import NUM_WORKERS

ID = "TI:I2"
NAME = "staleness of views"

NUM_SEEDS = 4
NUM_STEPS = 120
CLOCK = machine.CLOCKS["hyper-exponential"]

PARTS: Parts = {
    "K = 4": {"num_awaited": 4, "clock": CLOCK},
    "B = 4": {"batch_size": 4, "clock": CLOCK},
    "pure": {"schedule": partial(schedules.pure, clock=CLOCK)},
    "random, b = 3 of c = 7": {"schedule": partial(schedules.random, num_awaited=3, num_jobs=7, clock=CLOCK)},
    "shuffled, b = 2": {"schedule": partial(schedules.shuffled, num_awaited=2, clock=CLOCK)},
}
"""{label: arguments for each `build` that takes them}; 1/K is exact in float32 for K = 4 and 8."""

FULL_WEIGHT = {"threshold": 10 * NUM_STEPS, "staleness_exponent": 0.0}
"""Arguments with which old gradients keep their full weight, for the algorithms that declare them."""

KEPT = ("snapshots", "downloaded_params")
"""Names of the state fields that hold the views of jobs in flight."""


class SeenUpdates(NamedTuple):
    """S runs of T updates."""

    params: Array
    """float64[S, T + 1]."""
    views: Array
    """float64[S, T, K]."""
    staleness: Array
    """int32[S, T, K]. Declared by the algorithm."""
    elapsed: Array
    """float32[S, T]. Declared by the algorithm."""
    kept: Array
    """float64[S, T, c]. The views kept for jobs after each update."""
    read_steps: Array
    """int32[S, T, K]. From the schedule, run separately."""
    seconds: Array
    """float32[S, T]. From the schedule, run separately."""
    num_each: int = 0
    """A: the amount by which the total age grows in each update, see TI:I1."""

    @property
    def ages(self) -> np.ndarray:
        """float64[S, T, K]. x_t - v_t^k + 1, which is not zero for fresh gradients."""
        return np.asarray(self.params[:, :-1, None] - self.views + 1)


def declared_ages(seen: SeenUpdates) -> np.ndarray:
    """Return staleness + 1 as the algorithm declares it and as the schedule gives it, stacked to [S, 2, T, K]."""
    return np.stack([seen.staleness + 1, np.arange(NUM_STEPS)[:, None] - seen.read_steps + 1], axis=1)


def all_ages(seen: SeenUpdates) -> np.ndarray:
    """Return the total age of applied gradients and jobs in flight, Σ_{came} (x_t - v + 1) + Σ_{out} (x_J - s)."""
    return np.cumsum(seen.ages.sum(axis=2), axis=1) + (seen.params[:, 1:, None] - seen.kept).sum(axis=2)


CLAIMS = (
    Claim("views", "equality", lambda seen: seen.ages[:, None], declared_ages, axes=("by", "t", "k")),
    Claim("seconds", "equality", lambda seen: seen.elapsed, lambda seen: seen.seconds),
    Claim("conserved", "equality", all_ages, lambda seen: seen.num_each * np.arange(1, NUM_STEPS + 1), axes=("J - 1",)),
)


def algorithms() -> dict[str, Algorithm]:
    """Return {setting: algorithm} of all variants that declare a schedule."""
    by_label = {}
    for label, part in PARTS.items():
        for name, build in settings.builds(*part):
            make = partial(build, watched.counting_grads, num_workers=NUM_WORKERS, step_size=1.0)
            declared = cases.declared(make())
            if not isinstance(declared.get("schedule"), Schedule):
                continue
            arguments = {**part, **{key: value for key, value in FULL_WEIGHT.items() if key in declared}}
            algorithm = make(**arguments)
            by_label[f"{name} ({label})"] = algorithm
            # if workers can have several gradients in one update, K can be larger than n
            if "num_awaited" in part and cases.declared(algorithm)["schedule"].may_repeat:
                by_label[f"{name} (K = 8)"] = make(**{**arguments, "num_awaited": 8})
    return by_label


def run(label: str, algorithm: Algorithm, plant: Plant = watched.unchanged) -> Recording:
    """Run an algorithm, with the bug of `plant` if any, and run its schedule separately with the same keys."""
    schedule = cases.declared(algorithm)["schedule"]
    seen = trajectory.for_each_key(
        partial(_scan_with_schedule, algorithm=plant(algorithm), schedule=schedule), NUM_SEEDS
    )
    return Recording(
        f"{label}, hyper-exponential", seen._replace(num_each=_total_age_per_update(schedule)), NUM_SEEDS, NUM_STEPS
    )


def tried() -> Iterator[Recording]:
    """Yield every variant that has a schedule."""
    for label, algorithm in cases.subset(algorithms().items(), number=2):
        yield run(label, algorithm)


def bugs() -> Bugs:
    """Plant slots that are written too late, too early, or for another job, and updates that take too long."""
    by_label = algorithms()
    for label, plant, description in (
        ("k_batch_async_sgd (K = 4)", _give_last_worker_old_params, "whose push completes the update reads the old x"),
        ("k_async_sgd (K = 4)", _refresh_all_snapshots, "a worker that continues is given the new x"),
        ("scheduled_sgd (shuffled, b = 2)", _rotate_snapshots, "what was read is kept for another job"),
    ):
        case = run(label, by_label[label], plant)
        yield from (Bug(f"{description}, {label}, {name}", case, [name]) for name in ("views", "conserved"))
    label = "k_sync_sgd (K = 4)"
    yield Bug("messages are counted twice", run(label, by_label[label], _double_elapsed_time), ["seconds"])


def _scan_with_schedule(key: Array, *, algorithm: Algorithm, schedule: Schedule) -> SeenUpdates:
    keys = jax.vmap(partial(base.step_key, key))(jnp.arange(NUM_STEPS + 1, dtype=jnp.int32))

    def advance(carry: Any, key: Array) -> tuple[Any, SeenUpdates]:
        state, schedule_state = carry
        new_state, info = algorithm.step(key, state, ())
        new_schedule_state, this_round = schedule.next_round(
            base.split_key(key).schedule, schedule_state, state.num_steps, 0.0
        )
        slots = [getattr(new_state, field) for field in KEPT if hasattr(new_state, field)]
        in_flight_views = slots[0][:, 0] if schedule.num_slots else jnp.zeros(0, state.params.dtype)
        seen = SeenUpdates(
            state.params[0],
            info.views[:, 0],
            info.staleness,
            info.elapsed,
            in_flight_views,
            this_round.read_steps,
            this_round.elapsed,
        )
        return (new_state, new_schedule_state), seen

    start = algorithm.init(keys[-1], jnp.zeros(1, jnp.float64))
    (state, _), seen = lax.scan(advance, (start, schedule.init(keys[-1], 0.0)), keys[:-1])
    return seen._replace(params=jnp.concatenate([seen.params, state.params]))


def _total_age_per_update(schedule: Schedule) -> int:
    """Return A, the amount by which the total age grows in each update.

    If a worker can arrive twice in one update and the server does not assign jobs, only
    the K-th arrival reads x_{t+1}.
    """
    if not schedule.num_slots:
        return schedule.num_awaited
    is_assigned = "num_jobs" in schedule.init.keywords  # type: ignore[attr-defined]
    if schedule.may_repeat and not is_assigned:
        return schedule.num_slots - 1 + schedule.num_awaited
    return schedule.num_slots


@bug
def _give_last_worker_old_params(step: Taken) -> Any:
    return step.ending_with(snapshots=jnp.minimum(step.new_state.snapshots, step.state.params[None]))


@bug
def _refresh_all_snapshots(step: Taken) -> Any:
    return step.ending_with(snapshots=jnp.full_like(step.new_state.snapshots, step.new_state.params))


@bug
def _rotate_snapshots(step: Taken) -> Any:
    return step.ending_with(snapshots=jnp.roll(step.new_state.snapshots, 1, axis=0))


@bug
def _double_elapsed_time(step: Taken) -> Any:
    return step.new_state, step.info._replace(elapsed=2 * step.info.elapsed)
