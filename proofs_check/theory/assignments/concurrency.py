"""AS:I2. With c jobs in flight and b gradients per update, the mean delay is (c - b)/b, however fast workers are.

Setting
    As in AS:I1. There are c jobs in flight, or "out". The server waits for b of them and replaces them with b new jobs
    at x_{t+1}. Job m is assigned at x_{a_m}, and its gradient enters update e_m. A worker processes its jobs one after
    another. X_m is the duration of job m, and S_t is the time of update t.

Statement (AS:I2)
    in flight (equality):   for b = 1, when job m is assigned, min(m, c - 1) of the jobs before it have not entered;
                            for any b, m for the first c jobs and c - b + (m - c) mod b for the others;
    delays (equality):      Σ_{t < T} (act_t - b) = Σ_{entered} (e_m - a_m) + Σ_{out} (T - a_m) = T (c - b), for every
                            T, act_t the number of jobs out while the model is x_t: (c - b)/b is the mean delay;
    queues (equality):      S_{t+1} = max C_m over the b jobs that enter update t, where
                            C_m = max(S_{a_m}, C of the same worker's job before) + X_m;
    heard at once (upper):  S_{e_m} <= C_m, e_m = T for jobs still out: a finished job waits for at most one update.

Why
    After the first c jobs, the server assigns b jobs at a time. When it assigns the p-th of these b, c - b older jobs
    and p - 1 new ones are in flight. A job counts in act_t for t = a_m, ..., e_m, or up to T - 1 if it is still in
    flight.

    A job starts once it is assigned and its worker is free. An update happens when the last of its b jobs arrives. A
    job that finished before update e_m - 1 would have entered that update. All times are whole numbers of ticks.

Source
    Koloskova, Stich, Jaggi, Sharper Convergence Guarantees for Asynchronous SGD, NeurIPS 2022, arXiv 2206.08307
    (read), for concurrency instead of delay; derived above.
"""

from collections.abc import Iterator

import numpy as np

from elastic_jax import clocks
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import AssignedRuns

ID = "AS:I2"
NAME = "mean delay from concurrency"

TICKS = 64
NUM_NUMBERS = 400


def times() -> np.ndarray:
    """Draw each worker's sequence of compute times in seconds, rounded up to whole ticks: float64[n, `NUM_NUMBERS`]."""
    durations = (
        np.random.default_rng(0).exponential(size=(runs.NUM_WORKERS, NUM_NUMBERS)) / np.array(runs.SPEEDS)[:, None]
    )
    return np.ceil(40 * TICKS * durations) / TICKS


def tried() -> Iterator[Recording]:
    """Yield a case for each assignment rule."""
    for label in cases.subset(runs.SETTINGS, number=2):
        yield _case(label)


def _case(label: str, plant: Plant | None = None) -> Recording:
    return runs.case(label, plant=plant, clock=clocks.recorded(times()))


def num_in_flight(run: AssignedRuns) -> np.ndarray:
    """Return, for each job m, the number of earlier jobs still in flight when m is assigned."""
    is_out = run.entered[:, None, :] >= run.read_steps[:, :, None]
    return np.tril(is_out, -1).sum(axis=2)


def declared_in_flight(run: AssignedRuns) -> np.ndarray:
    """Return m for the first c jobs and c - b + (m - c) mod b for the others."""
    numbers = np.arange(run.job_workers.shape[1])
    c = run.num_jobs
    b = run.num_awaited
    return np.where(numbers < c, numbers, c - b + (numbers - c) % b)


def sum_of_delays(run: AssignedRuns) -> np.ndarray:
    """Return Σ_{entered} (e_m - a_m) + Σ_{out} (T - a_m) + T for T = 1, 2, ....

    Both sides include the extra T so that the check is not vacuous.
    """
    ends = np.arange(1, run.elapsed.shape[1] + 1)
    ages = np.minimum(run.entered[:, None], ends[:, None]) - run.read_steps[:, None]
    return np.maximum(ages, 0).sum(axis=2) + ends


def sum_of_concurrency(run: AssignedRuns) -> np.ndarray:
    """Return T (c - b) + T."""
    return np.arange(1, run.elapsed.shape[1] + 1) * (run.num_jobs - run.num_awaited + 1)


def moments(run: AssignedRuns) -> np.ndarray:
    """Return the update times S_0, ..., S_T."""
    return np.pad(np.cumsum(run.elapsed, axis=1, dtype=np.float64), [(0, 0), (1, 0)])


def finished(run: AssignedRuns) -> np.ndarray:
    """Return C_m, the time at which each job finishes."""
    finish_times = np.zeros(run.job_workers.shape)
    assignment_times = np.take_along_axis(moments(run), run.read_steps, axis=1)
    for worker, seconds in enumerate(times()):
        for s, is_assigned in enumerate(run.job_workers == worker):
            free_at = 0.0
            for number, m in enumerate(np.flatnonzero(is_assigned)):
                free_at = finish_times[s, m] = max(free_at, assignment_times[s, m]) + seconds[number % len(seconds)]
    return finish_times


def last_finished(run: AssignedRuns) -> np.ndarray:
    """Return max C_m over the jobs that enter each update."""
    latest = np.zeros((len(run.elapsed), run.elapsed.shape[1] + 1))
    np.maximum.at(latest, (np.arange(len(latest))[:, None], run.entered), finished(run))
    return latest[:, :-1]


CLAIMS = (
    Claim("in flight", "equality", num_in_flight, declared_in_flight),
    Claim("delays", "equality", sum_of_delays, sum_of_concurrency),
    Claim("queues", "equality", lambda run: moments(run)[:, 1:], last_finished),
    Claim(
        "heard at once",
        "upper",
        lambda run: np.take_along_axis(moments(run), run.entered, axis=1),
        finished,
        in_every_run=True,
    ),
)


def bugs() -> Bugs:
    """Plant one job too many, and workers that do not start their queued jobs."""
    yield Bug("one job more is out, random", _case("random", planted.one_job_more), CLAIMS[:2])
    for label in ("random", "shuffled, b = 3"):
        case = _case(label, planted.not_restarted)
        yield Bug(f"who is done does not begin its next job, {label}", case, CLAIMS[2:])
