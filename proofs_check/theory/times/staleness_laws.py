"""TI:S1. Staleness has a geometric distribution for exponential compute times; it is periodic if all times are equal.

Setting
    A server waits for K gradients from n workers. s is the staleness of a gradient in update t. Compute times are
    exponential, or all equal.

Statement (TI:S1)
    one by one (equality):      K = 1, exponential: s = min(N, t) with P(N = j) = (1/n)(1 - 1/n)^j, j = 0, 1, ...;
    K workers (equality):       K-async, exponential: the same with K/n instead of 1/n, for each of the K gradients;
    K gradients (equality):     K-batch-async, exponential, the k-th arrival of update t >= m:
                                P(s >= m) = (1 - 1/n)^{k + (m - 1) K}, m >= 1; it is fresh with chance 1 - (1 - 1/n)^k;
    in turn (equality):         K-batch-async, equal times: arrival number a = t K + k - 1 has
                                s = t - ⌊(a - n + 1)/K⌋ for a >= n, and s = t before that; for K = 1 this is n - 1.

Why
    With exponential times the next worker to finish is uniformly random, independently of the past. K = 1: a worker
    that arrives at t read x right after its previous gradient. That was j updates ago with probability
    (1/n)(1 - 1/n)^j; a worker that has not arrived before read x_0. K-async: the K workers of an update are a uniformly
    random set, which contains each worker with probability K/n. K-batch-async: the earliest worker that can read x_t is
    the last one of update t - 1. So the k-th arrival is fresh if its worker is one of the k that arrived just before
    it, and s >= m if its worker is none of the k + (m - 1) K before. Equal times: workers arrive in turn, and a worker
    that arrived n arrivals ago read x after ⌊(a - n + 1)/K⌋ updates.

Source
    Derived above; Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113
    (read), need the probability of s = 0.
"""

from collections.abc import Iterator

import numpy as np

from elastic_jax import clocks
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.times import machine, planted
from proofs_check.theory.times.machine import NUM_AWAITED, NUM_ROUNDS, NUM_SEEDS, NUM_WORKERS, Plant, ScheduleRun

ID = "TI:S1"
NAME = "distribution of staleness"

RAREST = 0.002
"""Ages with a lower probability are not counted, because their counts are too small for a normal approximation."""
GEOMETRIC = (("k_async", 1), ("k_batch_async", 1), ("pure", 1), ("k_async", 3))
"""The pairs (rule, K) whose staleness has a geometric distribution."""
AGES = np.arange(1, 5)
"""Values of m."""


def ages(run: ScheduleRun) -> np.ndarray:
    """Return the ages whose probability is at least `RAREST` for this run's K."""
    chance = run.num_awaited / NUM_WORKERS
    return np.arange(1 + int(np.log(RAREST / chance) / np.log(1 - chance)))


def shares(run: ScheduleRun) -> np.ndarray:
    """Return the frequency of each age."""
    return np.stack([(run.staleness == age).mean(axis=(1, 2)) for age in ages(run)], axis=1)


def geometric(run: ScheduleRun) -> np.ndarray:
    """Return the probability of each age, averaged over t."""
    chance = run.num_awaited / NUM_WORKERS
    steps = np.arange(NUM_ROUNDS)[:, None]
    survival = (1 - chance) ** ages(run)
    return np.where(ages(run) < steps, chance * survival, np.where(ages(run) == steps, survival, 0.0)).mean(axis=0)


def in_order(run: ScheduleRun, alone: ScheduleRun) -> np.ndarray:
    """Return the staleness of each update's gradients in order of arrival: int64[S, J, K].

    `alone` is a run with K = 1 on the same compute times, which gives the order.
    """
    num_runs, num_rounds, k = run.workers.shape
    arrived = alone.workers[:, : num_rounds * k, 0].reshape(num_runs, num_rounds, k)
    order = np.argsort(arrived, axis=2, kind="stable")  # a round lists its gradients sorted by worker
    if not np.array_equal(np.take_along_axis(arrived, order, axis=2), run.workers):
        raise ValueError("alone is a run on other times: its workers come in another order")
    ordered = np.empty_like(run.staleness)
    np.put_along_axis(ordered, order, run.staleness, axis=2)
    return ordered


def shares_of_older(runs: tuple[ScheduleRun, ScheduleRun]) -> np.ndarray:
    """Return how often the k-th gradient has staleness >= m, [S, k, m]. The first max(m) updates are skipped."""
    staleness = in_order(*runs)[:, AGES[-1] :]
    return np.stack([(staleness >= age).mean(axis=1) for age in AGES], axis=2)


def chance_of_older(runs: tuple[ScheduleRun, ScheduleRun]) -> np.ndarray:
    """Return (1 - 1/n)^{k + (m - 1) K}, [k, m]."""
    num_awaited = runs[0].num_awaited
    return (1 - 1 / NUM_WORKERS) ** (np.arange(1, num_awaited + 1)[:, None] + (AGES - 1) * num_awaited)


def in_turn(run: ScheduleRun) -> np.ndarray:
    """Return t - ⌊(a - n + 1)/K⌋ for a >= n, and t before that, [1, J, K], with each round sorted by worker."""
    num_rounds, k = run.workers.shape[1:]
    arrivals = np.arange(num_rounds * k).reshape(num_rounds, k)
    updates = np.arange(num_rounds)[:, None]
    law = np.where(arrivals >= NUM_WORKERS, updates - (arrivals - NUM_WORKERS + 1) // k, updates)
    return np.take_along_axis(law, np.argsort(arrivals % NUM_WORKERS, axis=1, kind="stable"), axis=1)[None]


def form(run: ScheduleRun) -> str:
    """Return the name of the form of the geometric law."""
    return "one by one" if run.num_awaited == 1 else "K workers"


CLAIMS = (
    Claim(form, "equality", shares, geometric, of_means=True, axes=("age",)),
    Claim("K gradients", "equality", shares_of_older, chance_of_older, of_means=True, axes=("k - 1", "m - 1")),
    Claim("in turn", "equality", lambda run: run.staleness + 1, lambda run: in_turn(run) + 1, axes=("t", "k")),
)


def exponential(rule: str, num_awaited: int, plant: Plant = machine.right) -> Recording:
    """Return the runs of a rule with exponential times, so that workers arrive in random order."""
    return machine.case(rule, num_awaited, "exponential", plant).claiming(*CLAIMS[:1])


def of_kth(plant: Plant = machine.right) -> Recording:
    """Return the runs of K-batch-async with K gradients per update and with one, on the same compute times.

    Arrivals do not depend on K (TI:R2), and the run with K = 1 lists them in order.
    """
    drawn = np.random.default_rng(0).exponential(size=(NUM_SEEDS, NUM_WORKERS, 2000))
    times = np.ceil(machine.TICKS**2 * drawn)
    batch_run = machine.on_tables("k_batch_async", NUM_AWAITED, times, NUM_ROUNDS, plant)
    runs = batch_run, machine.on_tables("k_batch_async", 1, times, NUM_AWAITED * NUM_ROUNDS)
    setting = f"k_batch_async, K = {NUM_AWAITED} of {NUM_WORKERS}, exponential"
    return Recording(setting, runs, NUM_SEEDS, NUM_ROUNDS, claims=["K gradients"])


def equal_times(num_awaited: int, plant: Plant = machine.right) -> Recording:
    """Return a run of K-batch-async in which workers take turns."""
    schedule = plant(machine.make("k_batch_async", num_awaited, clocks.constant()))
    setting = f"k_batch_async, K = {num_awaited} of {NUM_WORKERS}, equal times"
    return machine.recording(setting, machine.roll(schedule, 60)).claiming("in turn")


def tried() -> Iterator[Recording]:
    """Yield runs with exponential times and with equal times. The equal times include some K > n."""
    yield from (exponential(*setting) for setting in cases.subset(GEOMETRIC))
    yield of_kth()
    yield from map(equal_times, cases.subset(range(1, 9), number=2))


def bugs() -> Bugs:
    """Plant ages that are off by one, workers that do not wait, an old read by the last worker, and a faster worker."""
    for (rule, num_awaited), plant, bug in (
        (GEOMETRIC[0], planted.one_older, "ages are one too large"),
        (GEOMETRIC[2], planted.read_late, "ages are one too small"),
        (GEOMETRIC[3], planted.resting_begins, "who is done does not rest"),
        (GEOMETRIC[1], planted.one_hurried, "one worker is faster than the others"),
    ):
        yield Bug(f"{bug}, {rule}", exponential(rule, num_awaited, plant))
    for plant, bug in (
        (planted.old_for_the_last, "whose push completes the update reads the old x"),
        (planted.one_older, "ages are one too large"),
    ):
        yield from (Bug(bug, case) for case in (of_kth(plant), equal_times(3, plant)))
