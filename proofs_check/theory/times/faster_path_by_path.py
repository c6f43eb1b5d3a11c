"""TI:R2. Waiting for the first K gradients is never slower than waiting for K distinct workers, on every path.

Setting
    A server waits for K gradients from n workers. Compute times are arbitrary. Two rules are compared on the same
    times.

Statement (TI:R2)
    one update, sync (upper):   T of K-batch-sync <= T of K-sync, if both start the update with the same times;
    one update, async (upper):  T of K-batch-async <= T of K-async, from the same jobs with the same remaining times;
    all updates (upper):        S_J of K-batch-async <= S_J of K-async for every J, if each time belongs to a worker and
                                the number of its gradient;
    arrivals (equality):        then S_J of K-batch-async with K is S_{J K} of the same rule with K = 1: arrivals do not
                                depend on K.

Why
    One update: the K workers that the slower rule waits for deliver a gradient under the other rule too, at the same
    moments. Further gradients, from workers that start again at once, can only make the K-th arrival earlier. All
    updates: in K-batch-async no worker is ever idle, so worker i delivers its k-th gradient after the sum of its first
    k times. In K-async the worker is idle between gradients, and delivers at that moment or later. So at any moment
    K-batch-async has received at least as many gradients. If times do not depend on when they are drawn, they also do
    not depend on when the server updates or with which gradients. With cancelled jobs (K-sync) this holds for single
    updates only: the gradient numbers of the two rules diverge.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), state it for
    expectations; derived above.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws.quick_keys import quick_key
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.times import machine, planted
from proofs_check.theory.times.machine import NUM_AWAITED, NUM_WORKERS, Plant

ID = "TI:R2"
NAME = "batch variants are faster"

NUM_ROUNDS = 200
NUM_SEEDS = 4
TIMES = ("exponential", "shifted exponential", "uniform", "Pareto", "hyper-exponential", "constant", "unlike")
"""Names of distributions for `machine.tables`. Its times are whole numbers of ticks, so their sums are exact."""


@functools.cache
def times() -> np.ndarray:
    """Return the compute times of all runs, indexed by run, worker and gradient number."""
    return machine.tables(TIMES, num_numbers=60, num_seeds=NUM_SEEDS)


@functools.cache
def side_by_side(plant: Plant, kind: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the seconds per update, [S, J], of K-batch-(a)sync and of K-(a)sync.

    Both rules start each update from the state of K-(a)sync. `kind` is "sync" or
    "async".
    """

    def run_table(rows: Array) -> tuple[Array, Array]:
        clock = machine.by_number(rows)
        key = quick_key(0)
        schedule = machine.make(f"k_{kind}", NUM_AWAITED, clock)
        batch_schedule = plant(machine.make(f"k_batch_{kind}", NUM_AWAITED, clock))

        def advance(state: Any, t: Array) -> tuple[Any, tuple[Array, Array]]:
            new_state, this_round = schedule.next_round(key, state, t, 0.0)
            return new_state, (batch_schedule.next_round(key, state, t, 0.0)[1].elapsed, this_round.elapsed)

        return lax.scan(advance, schedule.init(key, 0.0), jnp.arange(NUM_ROUNDS, dtype=jnp.int32))[1]

    with float64_on_cpu():
        return jax.device_get(jit_fast_compile(jax.vmap(run_table))(jnp.asarray(times())))


@functools.cache
def moments(rule: str, num_awaited: int, plant: Plant = machine.right) -> np.ndarray:
    """Return S_J, the time at which update J completes, [S, J]."""
    return np.cumsum(machine.on_tables(rule, num_awaited, times(), NUM_ROUNDS, plant).elapsed, axis=1)


def form(name: str, kind: str) -> Claim:
    """Return a claim that compares the two arrays in `sides[name]` in every run."""
    return Claim(
        name, kind, lambda sides: sides[name][0], lambda sides: sides[name][1], in_every_run=True, axes=("J - 1",)
    )


CLAIMS = (
    form("one update, sync", "upper"),
    form("one update, async", "upper"),
    form("all updates", "upper"),
    form("arrivals", "equality"),
)


def case(plant: Plant) -> Recording:
    """Return both sides of all claims on all distributions of times, with `plant` applied to K-batch-(a)sync."""
    setting = f"K = {NUM_AWAITED} of {NUM_WORKERS}, times: {', '.join(TIMES)}, {NUM_SEEDS} of each"
    update_times = moments("k_batch_async", NUM_AWAITED, plant)
    arrival_times = moments("k_batch_async", 1)
    sides = {
        "one update, sync": side_by_side(plant, "sync"),
        "one update, async": side_by_side(plant, "async"),
        "all updates": (update_times, moments("k_async", NUM_AWAITED)),
        "arrivals": (update_times[:, : NUM_ROUNDS // NUM_AWAITED], arrival_times[:, NUM_AWAITED - 1 :: NUM_AWAITED]),
    }
    return Recording(setting, sides, num_steps=NUM_ROUNDS, is_exact=True)


def tried() -> list[Recording]:
    """Return the case without a bug."""
    return [case(machine.right)]


def bugs() -> Bugs:
    """Plant a server that waits for K + 1 gradients, idle workers, and workers that are slower than the table says."""
    yield Bug("K + 1 are awaited", case(planted.one_more))
    yield Bug("who is done rests until the update", case(planted.as_k_async), ["arrivals"])
    yield Bug("gradients take longer than the table says", case(planted.slowed), ["all updates", "arrivals"])
