"""CM:P2. In a round of Ringleader ASGD, x moves once for each worker, and no gradient is older than the round before.

Setting
    There are n workers with arbitrary compute times of at most t_max. Messages take no time, and gradients have a norm
    of at most M. The statement covers variants in which a worker reads x once per round. In the test, the gradient is
    -1 everywhere and α = 1. So x_t counts the steps of x, and a view shows how many of these steps its worker has seen.

Statement (CM:P2)
    each once (equality):   the n steps of x in a round are due to n different workers,
    one point (equality):   a worker computes all gradients from one of its steps to its next one at the same x,
    in time (upper):        a round takes at most 2 t_max,
    entries (tight):        a gradient that is part of a step was computed at most 2 n - 2 steps of x before,
    distance (tight):       ‖x_t - v_t‖ <= (2 n - 2) α M                            for all t, in every run.

Why
    A worker that has read x does not move x again until the next round, whose first step needs a gradient from it. So a
    round ends after n steps, one per worker. Within t_max of the end of the previous round, every worker has finished a
    gradient. Within another t_max, it has finished a second gradient and has read x.

    The oldest gradients belong to the worker that came first in the previous round. In that round n - 1 steps followed,
    and n - 1 more come before the last step of the current round. Each step uses a mean of the workers' mean gradients,
    so its length is at most α M.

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
"""2 n - 2, the largest staleness of a view, counted in updates of x."""
NUM_STEPS = 1000
LONGEST = 1.0
"""t_max, the longest compute time, in simulated seconds."""


def tried(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run the variants that track which workers have read x in a round, with random times and with a slow worker."""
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
    """Return the indices of the arrivals that moved x, int64[S, R, n], for the R rounds that every run completes."""
    all_moves = [np.flatnonzero(weights) for weights in run.weights[:, :, 0]]
    num_rounds = min(map(len, all_moves)) // NUM_WORKERS
    return np.stack([run_moves[: num_rounds * NUM_WORKERS].reshape(-1, NUM_WORKERS) for run_moves in all_moves])


def at_moves(run: Watched, values: np.ndarray) -> np.ndarray:
    """Gather `values` [S, T] at the arrivals that moved x: [S, R, n]."""
    arrivals = moves(run)
    return np.take_along_axis(values, arrivals.reshape(len(arrivals), -1), axis=1).reshape(arrivals.shape)


def readers(run: Watched) -> np.ndarray:
    """Return the sorted indices of the workers that moved x in each round."""
    return np.sort(at_moves(run, run.workers[:, :, 0]), axis=2)


def held(run: Watched) -> np.ndarray:
    """Return the expected view of each arrival, [S, T]: x just after the arriving worker last moved it."""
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
    """Return the number of updates of x that a worker has not seen when its gradients are last used: [S, R, n]."""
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
    """Give a worker the newest x after every gradient, so that it averages gradients from different points."""
    worker = step.info.workers[0]
    new_state = step.new_state
    return new_state._replace(snapshots=new_state.snapshots.at[worker].set(new_state.params))


@bug
def forgets_who_has_read(step: Taken) -> Any:
    """Let a worker move x again in the same round."""
    return step.ending_with(has_read=jnp.zeros_like(step.new_state.has_read))


@bug
def stops_all(step: Taken) -> Any:
    """Restart the jobs of all workers whenever x moves."""
    jobs = step.new_state.jobs
    times = jnp.where(step.info.weights[0] > 0, LONGEST, jobs.remaining_times)
    return step.ending_with(jobs=jobs._replace(remaining_times=times))


def bugs() -> Bugs:
    """Plant workers that read too often, move x twice in a round or are restarted, and bounds that are too small."""
    for name, plant, claim in (
        ("workers read after every gradient", reads_always, POINT),
        ("a worker moves x twice in a round", forgets_who_has_read, ONCE),
        ("all workers start again when x moves", stops_all, TIME),
    ):
        yield Bug(name, next(tried(plant=plant)), [claim])
    for claim in (ENTRIES, DISTANCE):
        yield Bug(f"{claim.name}: 2 n - 3 steps", next(tried()), [claim.times(1 - 1 / OLDEST)])
