"""TI:I1. Staleness is conserved: the ages of applied gradients and of jobs in flight have a fixed sum.

Setting
    There are n workers. The server either waits for K gradients, or assigns c jobs and waits for b of them. Its
    schedule is arbitrary. Gradient m is computed at x_{r_m} and enters update t = a_m with staleness a_m - r_m. A job
    that is out (in flight) after J updates has age J - r_m. Compute times are arbitrary, and may be recorded.

Statement (TI:I1)
    ages of jobs (equality):    Σ_{came} (a - r + 1) + Σ_{left out} (a - r) + Σ_{out} (J - r) = J A for every J, in
        integers. A = K if all workers start again after each update (K-sync and K-batch-sync SGD), A = n for K-async
        SGD, A = n - 1 + K for K-batch-async SGD, whether or not it leaves out late gradients, and A = c if the server
        assigns c jobs;
    ages of what is kept (equality):    the same, with the ages of the x that are kept for jobs that are out;
    recorded (equality):    the same for a recorded schedule that is replayed, and for one that was written to a file
        line by line and is read back;
    mean (upper):   the mean staleness of applied gradients is at most (A - K)/K for every J: (n - 1)/K for
                    K-batch-async SGD, (n - K)/K for K-async SGD, n - 1 for both if K = 1;
    long run (lower):   after 1500 updates it is at least 98 % of that, if times have a finite variance.

Why
    Job m is in flight, or enters an update, while the model is x_t for t = r_m, ..., a_m: for a - r + 1 updates, or
    J - r if it is still out. So the left side counts, over t < J, the jobs that enter update t and those that were
    started at x_t or before and are still out after it. In `k_async`, the n - K other workers are still out, and the K
    that arrived start again at x_{t+1}. In `k_batch_async`, after update t all n workers have a job, and only the
    worker that completed the update has one at x_{t+1}; so n - 1 are still out. In `k_sync` and `k_batch_sync`, no job
    is still out. With c assigned jobs, c - b are still out and b enter. `k_batch_fresh` is like `k_batch_async`, but
    gradients that arrive in round t and were started before x_t are left out: they were out for t = r, ..., a - 1. For
    the mean, drop the ages of jobs that are out or left out, subtract J K and divide by J K.

Source
    Derived above. The rules are those of Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
    arXiv 1803.01113 (read), of Tyurin, Richtárik, Optimal Time Complexities, 2023, arXiv 2305.12387 (second hand), and
    of Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read).
"""

import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np

from elastic_jax import schedules
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import _stash, cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.times import machine, planted
from proofs_check.theory.times.machine import NUM_WORKERS, ScheduleRun

ID = "TI:I1"
NAME = "conservation of staleness"

NUM_ROUNDS = 150
NUM_SEEDS = 2
TIMES = ("exponential", "Pareto", "hyper-exponential", "constant", "unlike")
"""Names of the distributions of compute times, passed to `machine.tables`."""

RULES: Mapping[str, tuple[str, int, Mapping[str, int]]] = {
    "k_sync, K = 3": ("k_sync", 3, {}),
    "k_batch_sync, K = 3": ("k_batch_sync", 3, {}),
    "k_batch_fresh, K = 3": ("k_batch_fresh", 3, {}),
    "k_async, K = 1": ("k_async", 1, {}),
    "k_async, K = 3": ("k_async", 3, {}),
    "k_batch_async, K = 1": ("k_batch_async", 1, {}),
    "k_batch_async, K = 3": ("k_batch_async", 3, {}),
    "k_batch_async, K = 8": ("k_batch_async", 8, {}),
    "pure": ("pure", 1, {}),
    "pure, b = 2 of c = 4": ("pure", 2, {"num_jobs": 4}),
    "random": ("random", 1, {}),
    "random, b = 3 of c = 7": ("random", 3, {"num_jobs": 7}),
    "shuffled": ("shuffled", 1, {}),
    "shuffled, b = 3": ("shuffled", 3, {}),
    "shuffled_once, b = 2": ("shuffled_once", 2, {}),
}
"""{label: (rule, K or b, further arguments)}. The further arguments set the number of jobs c if it is not n."""

LONG = (("k_async", 1), ("k_async", 3), ("k_batch_async", 1), ("k_batch_async", 3))


def num_each(run: ScheduleRun) -> int:
    """Return A, the amount by which the total age grows in each update."""
    if run.rule in ("k_sync", "k_batch_sync"):
        return run.num_awaited
    if run.rule in ("k_batch_async", "k_batch_fresh"):
        return NUM_WORKERS - 1 + run.num_awaited
    return num_jobs(run)


def num_jobs(run: ScheduleRun) -> int:
    """Return the number of jobs c. For a replayed schedule this is the number of slots."""
    return run.out.shape[2] or 1 + int(run.kept_slots.max())


def updates(run: ScheduleRun) -> np.ndarray:
    """Return J = 1, 2, ..."""
    return np.arange(1, run.elapsed.shape[1] + 1)


def all_ages(run: ScheduleRun) -> np.ndarray:
    """Return J A, the claimed total age after each update J."""
    return num_each(run) * updates(run)


def came(run: ScheduleRun) -> np.ndarray:
    """Return Σ (a - r + 1) over all gradients applied up to each update: int64[S, J]."""
    return np.cumsum((run.staleness + 1).sum(axis=2), axis=1)


def with_jobs(run: ScheduleRun) -> np.ndarray:
    """Return the total age of the gradients that were applied or discarded, and of the jobs in flight."""
    in_flight_ages = (updates(run)[:, None] - run.out[:, 1:]).sum(axis=2)
    if run.rule != "k_batch_fresh":
        return came(run) + in_flight_ages
    # a worker that started a job in round t had delivered its previous one: started in round t, or before x_t
    has_delivered = run.numbers[:, 1:] > run.numbers[:, :-1]
    ages = updates(run)[:, None] - 1 - run.out[:, :-1]
    return came(run) + in_flight_ages + np.cumsum(np.where(has_delivered, ages, 0).sum(axis=2), axis=1)


def with_slots(run: ScheduleRun) -> np.ndarray:
    """Return the total age of the applied gradients and of the parameters that are stored in the slots."""
    num_runs, num_rounds = run.elapsed.shape
    slot_steps = np.zeros((num_runs, num_jobs(run)), np.int64)
    slot_ages = np.zeros((num_runs, num_rounds), np.int64)
    for t in range(num_rounds):
        # if a slot appears twice, NumPy keeps the last value, too
        np.put_along_axis(slot_steps, run.kept_slots[:, t], run.next_reads[:, t], axis=1)
        slot_ages[:, t] = (t + 1 - slot_steps).sum(axis=1)
    return came(run) + slot_ages


def means(run: ScheduleRun) -> np.ndarray:
    """Return the mean staleness up to each J, [S, J]."""
    return np.cumsum(run.staleness.mean(axis=2), axis=1) / updates(run)


def limit(run: ScheduleRun) -> float:
    """Return (A - K)/K."""
    return (num_each(run) - run.num_awaited) / run.num_awaited


def has_slots(run: ScheduleRun) -> bool:
    """Return whether the rule stores the parameters that jobs in flight have read."""
    return run.rule in ("k_async", "k_batch_async", "pure", "random", "shuffled", "shuffled_once")


def has_limit(run: ScheduleRun) -> bool:
    """Return whether the statement limits the mean staleness of the rule."""
    return run.rule.endswith("async")


JOBS = Claim("ages of jobs", "equality", with_jobs, all_ages, axes=("J - 1",))
SLOTS = Claim("ages of what is kept", "equality", with_slots, all_ages, applies_to=has_slots, axes=("J - 1",))
MEAN = Claim("mean", "upper", means, limit, in_every_run=True, applies_to=has_limit, axes=("J - 1",))
LONG_RUN = Claim("long run", "lower", lambda run: means(run)[:, -1:], lambda run: 0.98 * limit(run))
CLAIMS = (JOBS, SLOTS, MEAN)


@_stash.cache
def ruled(label: str, plant: machine.Plant = machine.right) -> Recording:
    """Return the runs of one of `RULES` on all distributions of times."""
    rule, k, arguments = RULES[label]
    times = machine.tables(TIMES, num_numbers=40, num_seeds=NUM_SEEDS)
    run = machine.on_tables(rule, k, times, NUM_ROUNDS, plant, **arguments)
    return machine.recording(f"{label}, times: {', '.join(TIMES)}, {NUM_SEEDS} of each", run)


def recorded(plant: machine.Plant = machine.right) -> Iterator[Recording]:
    """Yield schedules that are replayed and one that is read from a file, all with the bug of `plant`."""
    for rule, k in (("k_async", 3), ("k_batch_async", 3), ("random", 1)):
        table = schedules.record(machine.make(rule, k, machine.CLOCKS["exponential"]), quick_key(0), NUM_ROUNDS)
        run = machine.roll(plant(schedules.replay(table, num_workers=NUM_WORKERS)), NUM_ROUNDS)._replace(rule=rule)
        yield machine.recording(f"{rule}, K = {k}, replayed", run).claiming(replace(SLOTS, name="recorded"))
    case = machine.recording("k_batch_async, K = 3, from a file", from_file(plant))
    yield case.claiming(replace(JOBS, name="recorded"))


def from_file(plant: machine.Plant) -> ScheduleRun:
    """Write arrivals to a file line by line, and derive the jobs in flight and their ages from the lines alone."""
    times = machine.tables(("exponential",), num_numbers=200, num_seeds=1)
    single_arrivals = machine.on_tables("k_batch_async", 1, times, 3 * NUM_ROUNDS)
    arrival_times = np.cumsum(single_arrivals.elapsed[0])
    arrived = single_arrivals.workers[0, :, 0]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "trace.csv"
        lines = [f"{moment:.9f},{worker}" for moment, worker in zip(arrival_times, arrived, strict=True)]
        path.write_text("\n".join(["seconds,worker", *lines]), encoding="utf-8")
        schedule = plant(schedules.from_csv(path, num_workers=NUM_WORKERS, num_awaited=3))

    reads = np.zeros(NUM_WORKERS, np.int64)
    in_flight_reads = [reads.copy()]
    for line, worker in enumerate(arrived):
        reads[worker] = (line + 1) // 3
        if line % 3 == 2:
            in_flight_reads.append(reads.copy())
    return machine.roll(schedule, NUM_ROUNDS)._replace(rule="k_batch_async", out=np.stack(in_flight_reads)[None])


def tried() -> Iterator[Recording]:
    """Yield every rule on every distribution of times, recorded schedules, and the long run."""
    yield from map(ruled, cases.subset(RULES, number=3))
    yield from recorded()
    for rule, k in cases.subset(LONG):
        for clock in ("exponential", "shifted exponential", "hyper-exponential"):
            yield machine.case(rule, k, clock).claiming(LONG_RUN)


def bugs() -> Bugs:
    """Plant workers that do not wait, an old read by the last worker, uncancelled stragglers, and ages off by one."""
    for case in recorded(planted.one_older):
        yield Bug(f"ages are one too large, {case.setting}", case)
    for label, plant, bug in (
        ("k_async, K = 3", planted.resting_begins, "workers that finish start again at once, and do not rest"),
        ("k_batch_async, K = 3", planted.old_for_the_last, "whose push completes the update reads the old x"),
        ("k_sync, K = 3", planted.as_k_async, "late workers are not stopped"),
        ("k_batch_async, K = 3", planted.one_older, "ages are one too large"),
        ("shuffled", planted.one_older, "ages are one too large"),
        ("random, b = 3 of c = 7", planted.read_late, "ages are one too small"),
    ):
        yield Bug(f"{bug}, {label}", ruled(label, plant))
    resting = ruled("k_batch_async, K = 3", planted.as_k_async)
    yield Bug("who has come rests, k_batch_async, K = 3", resting, [JOBS, SLOTS])
