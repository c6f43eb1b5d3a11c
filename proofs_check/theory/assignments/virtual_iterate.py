"""AS:I1. The view of a job differs from the virtual iterate by exactly the gradients of the jobs in flight.

Setting
    A server assigns jobs by the pure, random or shuffled rule, and waits for b of them before each update. The workers
    have very different speeds. Jobs are numbered m = 0, 1, ... in order of assignment. Job m is assigned to worker k_m
    at x_{a_m}. Its gradient is called g_m, whichever update it enters. Until then, the job is in flight.

    The virtual iterate applies each gradient as soon as its job is assigned: y_0 = x_0, y_{m+1} = y_m - (α/b) g_m.

Statement (AS:I1)
    jobs in flight (equality):  x_{a_m} - y_m = (α/b) Σ_{j < m, j has not entered when m is given} g_j;
    view (equality):            g_m is computed at x_{a_m}, no matter when it enters;
    whose gradient (equality):  g_m = ∇f_{k_m}(x_{a_m}), f_i of the worker that the job is assigned to; no noise.

Why
    x_{a_m} = x_0 - (α/b) Σ g_j, summed over the jobs that have entered an update by then. All of them were assigned
    before job m. The virtual iterate y_m contains every job assigned before m. So the difference consists of the jobs
    that are still in flight. The third form checks that each gradient comes from the assigned worker.

Source
    Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read), Lemma 1; derived above.
"""

from collections.abc import Iterator

import numpy as np

from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import AssignedRuns
from proofs_check.theory.stale_gradients.planted import fresh_views

ID = "AS:I1"
NAME = "virtual iterate"


def tried() -> Iterator[Recording]:
    """Yield each assignment rule with and without noise. The noise-free runs compare gradients with ∇f_i."""
    for label in cases.subset(runs.SETTINGS, number=2):
        yield runs.case(label, noise=0.5)
        yield runs.case(label)


def is_noisy(run: AssignedRuns) -> bool:
    """Return whether gradients have noise."""
    return run.noise > 0


def distances(run: AssignedRuns) -> np.ndarray:
    """Return x_{a_m} - y_m."""
    return run.read - run.virtual[:, :-1]


def in_flight(run: AssignedRuns) -> np.ndarray:
    """Return (α/b) Σ g_j over the jobs in flight."""
    return run.step_size / run.num_awaited * run.in_flight(run.of_jobs(run.grads))


def largest_entry(run: AssignedRuns) -> float:
    """Return the largest entry of any x_t, as the scale of rounding errors."""
    return float(np.abs(run.params).max())


CLAIMS = (
    Claim("jobs in flight", "equality", distances, in_flight, scale=largest_entry, applies_to=is_noisy),
    Claim("view", "equality", lambda run: run.of_jobs(run.views), lambda run: run.read, applies_to=is_noisy),
    Claim(
        "whose gradient",
        "equality",
        lambda run: run.of_jobs(run.grads),
        lambda run: runs.slope(run.read, run.targets[run.job_workers[:, run.first]]),
        applies_to=lambda run: not is_noisy(run),
    ),
)


def bugs() -> Bugs:
    """Plant sums instead of means, another worker's data, and gradients at the newest x instead of the one read."""
    summed = runs.case("shuffled, b = 3", plant=planted.not_divided, noise=0.5)
    yield Bug("the sum of the b gradients enters, not the mean, shuffled, b = 3", summed, CLAIMS[:1])
    for label in ("random", "shuffled"):
        case = runs.case(label, plant=planted.wrong_data)
        yield Bug(f"a job is done on the data of who came before it, {label}", case, CLAIMS[2:])
    for noise in (0.5, 0.0):
        case = runs.case("pure", plant=fresh_views, noise=noise)
        yield Bug("gradients are taken at the newest parameters, pure", case, CLAIMS[1:])
