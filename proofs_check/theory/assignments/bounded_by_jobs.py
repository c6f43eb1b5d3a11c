"""AS:E1. A view is within α (c - 1) M/b of the virtual iterate, with c jobs in flight, and within α τ M of x_t.

Setting
    As in AS:I1, with ‖g‖ <= M for every gradient. There are c jobs in flight, and the server waits for b of them. τ is
    the largest staleness in the run. The workers' speeds range from 1 to 100.

Statement (AS:E1)
    by jobs (tight):    ‖x_{a_m} - y_m‖ <= α (c - 1) M/b for every job of every run: B = (n - 1) M for c = n, b = 1;
    by delays (tight):  ‖x_t - v_t‖ <= α τ M for every gradient, v_t its view. Equal gradients attain both bounds, and τ
                        is many times (c - 1)/b.

Why
    By AS:I1, the first difference is α/b times the sum of the gradients in flight when job m is assigned. By AS:I2,
    there are at most c - 1 of them. The second difference is α times the sum of s means of b gradients each, with
    s <= τ. A theorem about y_m needs the first bound, and a theorem about x_t needs the second.

Source
    Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read), and Koloskova, Stich, Jaggi, Sharper
    Convergence Guarantees for Asynchronous SGD, NeurIPS 2022, arXiv 2206.08307 (read), whose rates depend on the
    number of jobs out instead of the largest delay; derived above.
"""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import AssignedRuns
from proofs_check.trajectory import norms

ID = "AS:E1"
NAME = "bound by jobs in flight"


def tried() -> Iterator[Recording]:
    """Yield two cases for each assignment rule: one with equal gradients and one with noisy gradients."""
    for label in cases.subset(runs.SETTINGS, number=2):
        yield _equal_grads(label)
        yield runs.case(label, noise=0.5)


def _equal_grads(label: str, plant: Plant | None = None) -> Recording:
    case = runs.case(label, plant=plant, oracle=runs.equal_grads)
    return case._replace(setting=f"{case.setting}, gradients all the same")


def distances_by_jobs(run: AssignedRuns) -> np.ndarray:
    """Return ‖x_{a_m} - y_m‖."""
    return norms(run.read - run.virtual[:, :-1])


def bound_by_jobs(run: AssignedRuns) -> float:
    """Return α (c - 1) M/b."""
    return run.step_size * (run.num_jobs - 1) * largest_grad(run) / run.num_awaited


def distances_by_arrival(run: AssignedRuns) -> np.ndarray:
    """Return ‖x_t - v_t‖."""
    return norms(run.params[:, :-1, None] - run.views)


def bound_by_delays(run: AssignedRuns) -> float:
    """Return α τ M."""
    delays = np.where(run.entered < run.elapsed.shape[1], run.entered - run.read_steps, 0)
    return run.step_size * float(delays.max()) * largest_grad(run)


def largest_grad(run: AssignedRuns) -> float:
    """Return M, the bound on the norm of every gradient."""
    return runs.LARGEST_SLOPE + run.noise


CLAIMS = (
    Claim("by jobs", "tight", distances_by_jobs, bound_by_jobs, in_every_run=True),
    Claim("by delays", "tight", distances_by_arrival, bound_by_delays, in_every_run=True),
)


def bugs() -> Bugs:
    """Plant views compared with x in order of arrival, one job too many, and sums instead of means."""
    arrivals = replace(CLAIMS[0], left=distances_by_arrival)
    for label in ("pure", "random", "shuffled, b = 3"):
        yield Bug(f"views are compared with x in the order of arrival, {label}", _equal_grads(label), [arrivals])
    yield Bug("one job more is out, random", _equal_grads("random", planted.one_job_more), CLAIMS[:1])
    summed = _equal_grads("shuffled, b = 3", planted.not_divided)
    yield Bug("the sum of the b gradients enters, not the mean, shuffled, b = 3", summed, CLAIMS[1:])
