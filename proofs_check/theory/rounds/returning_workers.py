"""RO:I1. A round ends at the mean of the workers that were present from its start to its end.

Setting
    Variants whose workers may leave and return (`members`), with rounds of H local steps that end with an average.
    Workers have different objectives and noisy gradients. A_r is the set of workers that are present in every step of
    round r.

Statement (RO:I1, equality), in every run
    the result:  x_{(r+1) H} = x_{r H} + (1/|A_r|) Σ_{i in A_r} Σ_{t in round r} u_t^i, or x_{r H} if |A_r| < m;
    the others:  if a worker is never present, the others take the steps of a run without it.

Why
    All workers of A_r start from z = x_{r H}, and only their own steps move them, so their mean is the right side. A
    worker that returns starts from z, too, but has taken fewer steps, so including it would shorten the mean step. If
    too few workers remain, all start again from z.

Source
    Proved above.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np

from elastic_jax import members
from proofs_check import settings, watched
from proofs_check.claims import Bugs, Claim, Plant, Recording
from proofs_check.planted import Taken, bug, with_arguments
from proofs_check.theory.rounds import runs
from proofs_check.watched import Watched

ID = "RO:I1"
NAME = "returning workers"
MIN_MEMBERS = 2
WITHOUT_ONE = [[True] * (runs.NUM_WORKERS - 1) + [False]]


def tried() -> Iterator[Recording]:
    """Yield runs with random members, and pairs of runs with and without a worker that is never present."""
    yield from leaving()
    yield from beside_others()


def leaving(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run every variant with workers that leave after 6 steps on average, and return after 2."""
    for name, build in settings.builds("members", "min_members"):
        algorithm = plant(runs.built(build, members=members.random(6, 2), min_members=MIN_MEMBERS))
        yield runs.run(f"{name}, {runs.NUM_RUNS} runs", algorithm).claiming("the result")


def beside_others(*, plant: Plant = watched.unchanged) -> Iterator[Recording]:
    """Run every variant twice: once with its last worker always absent, and once built with one worker fewer."""
    for name, build in settings.builds("members", "min_members"):
        views = runs.run("", plant(runs.built(build, members=members.trace(WITHOUT_ONE)))).runs.views[:, :, :-1]
        expected = runs.run("", runs.built(build, num_workers=runs.NUM_WORKERS - 1)).runs.views
        setting = f"{name}, one of {runs.NUM_WORKERS} workers absent"
        yield Recording(
            setting,
            (views, expected),
            runs.NUM_RUNS,
            runs.PERIOD * runs.NUM_ROUNDS,
            claims=["the others"],
        )


def means_of_present(run: Watched) -> np.ndarray:
    """Return x_0 plus the cumulative mean displacement of the workers in A_r, from the recorded updates and workers."""
    shape = len(run.params), runs.NUM_ROUNDS, runs.PERIOD, run.num_workers
    are_present = np.all(run.workers.reshape(shape) >= 0, axis=2)
    moves = run.updates.reshape(*shape, -1).sum(axis=2)
    num_present = are_present.sum(axis=2)
    means = (moves * are_present[..., None]).sum(axis=2) / np.maximum(num_present, 1)[..., None]
    return run.params[:, :1] + np.cumsum(np.where(num_present[..., None] >= MIN_MEMBERS, means, 0.0), axis=1)


CLAIMS = (
    Claim("the result", "equality", runs.results, means_of_present, axes=("round",)),
    Claim("the others", "equality", lambda both: both[0], lambda both: both[1]),
)


@bug
def _count_returning_workers(step: Taken) -> Any:
    """Count workers in the round in which they return."""
    membership = step.state.membership._replace(is_counted=jnp.ones(runs.NUM_WORKERS, bool))
    return step.again(step.state._replace(membership=membership))


_keep_every_round = partial(with_arguments, min_members=1)


_include_absent_workers = partial(with_arguments, members=members.trace([[True] * runs.NUM_WORKERS]))


def bugs() -> Bugs:
    """Plant workers counted as soon as they return, a round kept with too few workers, and absent workers included."""
    yield from watched.in_all(
        leaving,
        {
            "a worker counts when it returns ({setting})": _count_returning_workers,
            "a lost round is kept ({setting})": _keep_every_round,
        },
    )
    yield from watched.in_all(beside_others, {"absent workers take part ({setting})": _include_absent_workers})
