"""CM:P2. In a round of Ringleader ASGD, x moves once for each worker, and no gradient is older than the round before.

Setting
    n workers with any compute times of at most t_max, and no time for messages; gradients of norm at most M. Variants
    in which a worker reads x once in a round. The gradient is -1 everywhere and α = 1, so that x_t counts the steps of
    x, and a view shows how many of them its worker has seen.

Statement (CM:P2)
    each once (equality):   the n steps of x in a round are due to n different workers,
    one point (equality):   a worker computes all gradients from one of its steps to its next one at the same x,
    in time (upper):        a round takes at most 2 t_max,
    entries (tight):        a gradient that is part of a step was computed at most 2 n - 2 steps of x before,
    distance (tight):       ‖x_t - v_t‖ <= (2 n - 2) α M                            for all t, in every run.

Why
    A worker that has read x waits for the next round, in which it is needed for the first step. So a round ends after n
    steps, one for each. t_max after the last round every worker has finished a gradient, and t_max later another one,
    with which it reads. The oldest gradients are those of the worker that was first in the round before: n - 1 steps
    followed in that round, and n - 1 more come before the last step of this one. Each step is a mean of means of
    gradients, and at most α M long.

Source
    Maranjyan, Richtárik, Ringleader ASGD, 2025, arXiv 2509.22860 (second hand), for the method; proved above.
"""

from collections.abc import Iterator
from typing import Any

import jax.numpy as jnp
import numpy as np

from elastic_jax import clocks
from proofs_check import settings, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.planted import Taken, bug
from proofs_check.watched import Watched

ID = "CM:P2"
NAME = "rounds of Ringleader"
NUM_WORKERS = 4
OLDEST = 2.0 * NUM_WORKERS - 2.0
"""2 n - 2, the largest age of a view, in moves of x."""
NUM_STEPS = 1000
LONGEST = 1.0
"""t_max, simulated seconds."""


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run variants that count who has read in a round, with times that differ between workers and gradients."""
    times = np.random.default_rng(0).uniform(0.1, LONGEST, (NUM_WORKERS, 97))
    for name, build in settings.builds_with_field("has_read").items():
        for label, clock in {
            "random times": clocks.recorded(times),
            "a slow worker": clocks.per_worker(clocks.constant(), (7.0, 5.0, 3.0, 1.0)),
        }.items():
            algorithm = plant(build(watched.counting_grads, num_workers=NUM_WORKERS, step_size=1.0, clock=clock))
            keys = watched.keys(num_runs=1, num_steps=NUM_STEPS)
            yield watched.record(f"{name} ({label})", algorithm, np.zeros((1, 1)), keys)


def moves(run: Watched) -> np.ndarray:
    """Return the arrivals with which x moved, int64[S, R, n], for as many full rounds as all runs have."""
    all_moves = [np.flatnonzero(weights) for weights in run.weights[:, :, 0]]
    num_rounds = min(map(len, all_moves)) // NUM_WORKERS
    return np.stack([run_moves[: num_rounds * NUM_WORKERS].reshape(-1, NUM_WORKERS) for run_moves in all_moves])


def at_moves(run: Watched, values: np.ndarray) -> np.ndarray:
    """Return the values [S, T] of those arrivals: [S, R, n]."""
    arrivals = moves(run)
    return np.take_along_axis(values, arrivals.reshape(len(arrivals), -1), axis=1).reshape(arrivals.shape)


def readers(run: Watched) -> np.ndarray:
    """Return the workers of each round, sorted."""
    return np.sort(at_moves(run, run.workers[:, :, 0]), axis=2)


def held(run: Watched) -> np.ndarray:
    """Return x after the last step of x by the same worker, for each arrival: [S, T]."""
    views = np.zeros(run.elapsed.shape)
    snapshots = np.zeros((len(run.elapsed), NUM_WORKERS))
    all_runs = np.arange(len(snapshots))
    for t in range(views.shape[1]):
        worker = run.workers[:, t, 0]
        views[:, t] = snapshots[all_runs, worker]
        snapshots[all_runs, worker] = np.where(run.weights[:, t, 0] > 0, run.params[:, t + 1, 0], views[:, t])
    return views


def seconds(run: Watched) -> np.ndarray:
    """Return the duration of each round, [S, R]."""
    ends = at_moves(run, np.cumsum(run.elapsed, axis=1))[:, :, -1]
    return np.diff(ends, axis=1, prepend=0.0)


def ages(run: Watched) -> np.ndarray:
    """Return how many steps of x a worker has not seen when its gradients are last used: [S, R, n]."""
    seen = at_moves(run, run.views[:, :, 0, 0])
    last = NUM_WORKERS * np.arange(1, seen.shape[1] + 1) - 1
    return last[:, None] - seen


def distance(run: Watched) -> np.ndarray:
    """Return ‖x_t - v_t‖."""
    return np.abs(run.params[:, :-1, 0] - run.views[:, :, 0, 0])


ONCE = Claim("each once", "equality", readers, lambda _: np.arange(NUM_WORKERS), axes=("round", "i"))
POINT = Claim("one point", "equality", lambda run: run.views[:, :, 0, 0], held, axes=("t",))
TIME = Claim("in time", "upper", seconds, lambda _: 2 * LONGEST, axes=("round",), in_every_run=True)
ENTRIES = Claim("entries", "tight", ages, lambda _: OLDEST, axes=("round", "i"), in_every_run=True)
DISTANCE = Claim("distance", "tight", distance, lambda _: OLDEST, axes=("t",), in_every_run=True)
CLAIMS = (ONCE, POINT, TIME, ENTRIES, DISTANCE)


@bug
def reads_always(step: Taken) -> Any:
    """Give a worker the newest x after every gradient, so that its mean mixes points."""
    worker = step.info.workers[0]
    new_state = step.new_state
    return new_state._replace(snapshots=new_state.snapshots.at[worker].set(new_state.params))


@bug
def forgets_who_has_read(step: Taken) -> Any:
    """Let a worker move x again in the same round."""
    return step.ending_with(has_read=jnp.zeros_like(step.new_state.has_read))


@bug
def stops_all(step: Taken) -> Any:
    """Let all workers start again whenever x moves."""
    jobs = step.new_state.jobs
    times = jnp.where(step.info.weights[0] > 0, LONGEST, jobs.remaining_times)
    return step.ending_with(jobs=jobs._replace(remaining_times=times))


def bugs() -> Bugs:
    """Plant workers that read too often, move x twice in a round or are stopped, and bounds that are too small."""
    for name, plant, claim in (
        ("workers read after every gradient", reads_always, POINT),
        ("a worker moves x twice in a round", forgets_who_has_read, ONCE),
        ("all workers start again when x moves", stops_all, TIME),
    ):
        yield Bug(name, next(tried(plant=plant)), [claim])
    for claim in (ENTRIES, DISTANCE):
        yield Bug(f"{claim.name}: 2 n - 3 steps", next(tried()), [claim.times(1 - 1 / OLDEST)])
