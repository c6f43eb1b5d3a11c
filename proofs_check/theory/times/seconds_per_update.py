"""TI:R1. In the long run, an update takes E X_{K:n} seconds for K-sync SGD, and K E X/n for K-batch-async SGD.

Setting
    n workers have i.i.d. compute times distributed like X, and the server waits for K gradients. T_j is the number of
    seconds between updates j - 1 and j, and S_J = T_1 + ... + T_J. X is "new longer than used" if
    P(X > u + t | X > t) <= P(X > u), and "new shorter than used" if the same holds with >=.

Statement (TI:R1)
    K-sync (equality):          E T_j = E X_{K:n};
    K-batch-sync (equality):    E T_j = K E X/n, exponential times;
    K-async (equality):         E T_j = E X_{K:n}, exponential times;
    K-async, new longer (upper):    E T_j <= E X_{K:n};
    K-async, new shorter (lower):   E T_j >= E X_{K:n};
    K-batch-async (equality):   E[S_J + (1/n) Σ_i R_i] = (1 + J K/n) E X, with R_i the time that worker i
                                still needs after update J;
    long run (upper):           for K-batch-async the mean of T_j is within 2 % of K E X/n, for any distribution;
    within 2 % (upper):         it is also within 2 % of each closed form above;
    all against one (equality): E T of all n together = n H_n times E T of one at a time, exponential times,
                                with H_n = 1 + 1/2 + ... + 1/n.

Why
    K-sync: all workers start together. K-batch-sync: the next arrival among n exponential times is exponential with
    mean E X/n, whenever the workers started. K-async: K workers start again. The residual times of the n - K others are
    independent of the times of these K workers, and stochastically smaller than X if new is longer than used, larger if
    it is shorter. The K-th smallest time is increasing in each of the times. K-batch-async: n workers are busy for S_J
    seconds, and the work that they have started is the work done plus the work left: n S_J + Σ R_i = the sum of n + J K
    times. Each time is drawn when its gradient starts, independently of the past, and the number of times is fixed, so
    the mean of the sum is (n + J K) E X. R has a bounded mean if X has a finite variance. For the last form, set K = n
    in the first form and K = 1 in the others, and use E X_{n:n} = H_n E X.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), lemmas 3, 4
    and 5 and theorem 1; the form of K-batch-async for every J is derived above.
"""

import math
from collections.abc import Callable, Iterator

import numpy as np

from elastic_jax import clocks
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.times import machine, planted
from proofs_check.theory.times.machine import NUM_WORKERS, Plant, ScheduleRun

ID = "TI:R1"
NAME = "time per update"

CLOCKS = {
    "k_sync": ("exponential", "shifted exponential", "hyper-exponential", "Pareto"),
    "k_batch_sync": ("exponential",),
    "k_async": ("exponential", "shifted exponential", "gamma", "uniform", "hyper-exponential", "Weibull, new shorter"),
    "k_batch_async": ("exponential", "shifted exponential", "hyper-exponential", "Pareto"),
}
"""{rule: clocks for K = 3}."""


def seconds(run: ScheduleRun) -> np.ndarray:
    """Return the mean of T_j in each run, [S, 1]."""
    return run.elapsed.mean(axis=1, keepdims=True)


def closed_form(run: ScheduleRun) -> float:
    """Return E X_{K:n}, or K E X/n for the rules that wait for the first K gradients."""
    if run.rule in ("k_batch_sync", "k_batch_async"):
        return run.num_awaited * mean_time(run) / NUM_WORKERS
    return clocks.mean_of_kth(run.clock, run.num_awaited, NUM_WORKERS)


def mean_time(run: ScheduleRun) -> float:
    """Return E X."""
    return float(run.clock.means(NUM_WORKERS)[0])


def relative_error(run: ScheduleRun) -> np.ndarray:
    """Return the relative difference between the mean over all runs and the closed form, [1, 1]."""
    return np.abs(seconds(run).mean(keepdims=True) / closed_form(run) - 1)


def places(run: ScheduleRun) -> np.ndarray:
    """Return the three values of J to test: a tenth, half and all of the updates."""
    return run.elapsed.shape[1] // np.array([10, 2, 1])


def seconds_and_rest(run: ScheduleRun) -> np.ndarray:
    """Return S_J + (1/n) Σ_i R_i."""
    return np.cumsum(run.elapsed, axis=1)[:, places(run) - 1] + run.remaining[:, places(run)].mean(axis=2)


def started(run: ScheduleRun) -> np.ndarray:
    """Return (1 + J K/n) E X."""
    return (1 + places(run) * run.num_awaited / NUM_WORKERS) * mean_time(run)


def of(rule: str) -> Callable[[ScheduleRun], bool]:
    """Return a predicate that accepts the runs of this rule."""
    return lambda run: run.rule == rule


def is_close(run: ScheduleRun) -> bool:
    """Return whether the closed form holds for this run's rule and clock, at least in the long run."""
    return run.rule != "k_async" or run.clock.order == "uniform"


CLAIMS = (
    Claim("K-sync", "equality", seconds, closed_form, of_means=True, applies_to=of("k_sync")),
    Claim("K-batch-sync", "equality", seconds, closed_form, of_means=True, applies_to=of("k_batch_sync")),
    *machine.by_clock(("K-async", "K-async, new longer", "K-async, new shorter"), seconds, closed_form),
    Claim("K-batch-async", "equality", seconds_and_rest, started, of_means=True, applies_to=of("k_batch_async")),
    Claim(
        lambda run: "long run" if run.rule == "k_batch_async" else "within 2 %",
        "upper",
        relative_error,
        lambda _: 0.02,
        in_every_run=True,
        applies_to=is_close,
    ),
)
AGAINST_ONE = Claim(
    "all against one",
    "equality",
    lambda runs: seconds(runs[0]),
    lambda runs: NUM_WORKERS * math.fsum(1 / k for k in range(1, NUM_WORKERS + 1)) * seconds(runs[1]),
    of_means=True,
)


def against_one(rule: str, plant: Plant = machine.right) -> Recording:
    """Return the runs of K-sync with K = n, and those of a rule with K = 1."""
    one_at_a_time = machine.case(rule, 1, "exponential", plant)
    runs = machine.case("k_sync", NUM_WORKERS, "exponential").runs, one_at_a_time.runs
    return one_at_a_time._replace(runs=runs, claims=[AGAINST_ONE])


def tried() -> Iterator[Recording]:
    """Yield every rule with its `CLOCKS`, and the comparisons of K = n with K = 1."""
    settings = [(rule, 3, clock) for rule, clocks in CLOCKS.items() for clock in clocks]
    settings.append(("k_batch_async", 1, "exponential"))
    yield from (machine.case(*setting) for setting in cases.subset(settings, number=3))
    yield from map(against_one, cases.subset(("k_async", "k_batch_async")))


def bugs() -> Bugs:
    """Plant uncancelled stragglers, workers that wrongly wait or do not wait for the update, and wrong speeds."""
    for rule, clock, plant, noticed_by, bug in (
        ("k_sync", "shifted exponential", planted.not_stopped, CLAIMS[:-1], "late workers are not stopped"),
        ("k_async", "exponential", planted.resting_begins, CLAIMS[:-1], "who is done does not rest"),
        ("k_async", "hyper-exponential", planted.hurried, CLAIMS, "all are faster than the clock"),
        ("k_async", "gamma", planted.slowed, CLAIMS, "all are slower than the clock"),
        ("k_batch_sync", "exponential", planted.as_k_sync, CLAIMS, "who is done rests"),
        ("k_batch_async", "Pareto", planted.as_k_async, CLAIMS, "who is done rests"),
    ):
        yield Bug(f"{bug}, {rule}", machine.case(rule, 3, clock, plant), noticed_by)
    yield Bug("all are slower than the clock", against_one("k_async", planted.slowed))
