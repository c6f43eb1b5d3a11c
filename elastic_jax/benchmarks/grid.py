"""Time the step of an algorithm on a workload against the ideal loop.

Each measurement is one row of the benchmark table. The ideal loop consists of n
hand-written, jitted, donated optax steps, called from one or two threads.
"""

import operator
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import jax
import optax
from jax import Array

from elastic_jax import algorithms, base, devices, metrics, stacked
from elastic_jax._core import pytrees
from elastic_jax.benchmarks import timing
from elastic_jax.benchmarks.workloads import WORKLOADS, Workload

ROUND_SECONDS = 0.3
"""Target duration of a timed round.

It is long enough for the clock, and short enough to compare both sides under equal
load.
"""
BUSY = 1.3
"""Factor by which the ideal loop may be slower than before on an idle machine."""


@dataclass(frozen=True)
class Row:
    """One row of the benchmark table.

    Times are medians over rounds, for one step of all workers. `limit` is the promised
    ratio, if there is one.
    """

    algorithm: str
    problem: str
    num_workers: int
    device: str
    num_devices: int
    step_ms: float
    ideal_ms: float
    ratio: float
    num_active: int
    compile_s: float
    state_bytes: int
    formula_bytes: int
    limit: float | None
    devices_per_worker: int = 1


def measure(
    algorithm: str,
    workload: str,
    num_workers: int,
    num_devices: int,
    *,
    num_rounds: int,
    parts: Mapping[str, Any] | None = None,
    devices_per_worker: int = 1,
) -> Row:
    """Time `num_rounds` rounds of the step and of the ideal loop, alternately.

    Args:
        algorithm: the name of a variant.
        workload: a name in `WORKLOADS`.
        num_workers: the number of workers n.
        num_devices: the number of devices to spread the workers over.
        num_rounds: the number of rounds, >= 1.
        parts: further arguments of the variant's `build`, or None for its defaults.
        devices_per_worker: the number of devices that share a worker, see
            `devices.make_mesh`. No ratio is promised for more than one.
    """
    mesh = devices.make_mesh(num_devices, devices_per_worker=devices_per_worker) if num_devices > 1 else None
    work = WORKLOADS[workload](num_workers, mesh)
    build = algorithms.variant(algorithm).build
    built = build(work.problem.oracle, num_workers=num_workers, step_size=1e-3, **(parts or {}))
    params = work.problem.init(jax.random.key(0))
    (state, data, key), shardings = timing.begin(built, params, work.problem.data, mesh)
    state_bytes = stacked.num_bytes(state)
    formula_bytes = metrics.promised_state_bytes(built, params)

    start = time.perf_counter()
    jitted = jax.jit(timing.take_steps, static_argnums=0, donate_argnums=1, out_shardings=shardings)
    loop = jitted.lower(built, state, data, key, 1).compile()
    compile_s = time.perf_counter() - start

    hand_loop = HandLoop(work, optax.sgd(1e-3), num_workers)
    hand_loop.seconds(1, 1)

    def time_library_loop(num_steps: int) -> float:
        nonlocal state
        start = time.perf_counter()
        state = jax.block_until_ready(loop(state, data, key, num_steps))
        return time.perf_counter() - start

    sides = [time_library_loop, lambda steps: hand_loop.seconds(steps, 1), lambda steps: hand_loop.seconds(steps, 2)]
    lengths = [_calibrate_round_length(side) for side in sides]
    seconds = timing.medians_in_turn(list(map(partial, sides, lengths)), num_rounds)
    step, *hand_seconds = map(operator.truediv, seconds, lengths)

    # an algorithm that uses k of its n workers in a step is compared with k hand-written steps, on at most k threads
    num_active = base.num_active(built, params, data)
    ideal = min(hand_seconds[:num_active]) * num_active / num_workers
    return Row(
        algorithm=algorithm,
        problem=workload,
        num_workers=num_workers,
        device=jax.devices()[0].device_kind,
        num_devices=num_devices,
        step_ms=step * 1e3,
        ideal_ms=ideal * 1e3,
        ratio=step / ideal,
        num_active=num_active,
        compile_s=compile_s,
        state_bytes=state_bytes,
        formula_bytes=formula_bytes,
        limit=_promised_ratio(workload, num_devices) if devices_per_worker == 1 else None,
        devices_per_worker=devices_per_worker,
    )


def is_disturbed(row: Row, others: Iterable[Row]) -> bool:
    """Return whether the ideal loop was much slower than in a row with the same work.

    If so, the machine was busy. The ratio is then too high as well, because a program
    on one device waits for its threads.
    """
    work = operator.attrgetter("problem", "num_workers", "num_active")
    return any(row.ideal_ms > BUSY * other.ideal_ms for other in others if work(other) == work(row))


def _calibrate_round_length(side: Any) -> int:
    """Return the number of steps in a round; the first call is for warming up."""
    side(1)
    length = 1
    while (seconds := side(length)) < ROUND_SECONDS / 4:
        length *= 4
    return max(1, round(length * ROUND_SECONDS / seconds))


def _promised_ratio(workload: str, num_devices: int) -> float | None:
    if jax.default_backend() != "cpu":
        return None
    if num_devices > 1:
        return 1.1
    return 1.6 if workload.startswith(("resnet", "transformer")) else 1.15


class HandLoop:
    """n independent workers, each with its own parameters, optimiser state, key and data."""

    def __init__(self, workload: Workload, optimizer: optax.GradientTransformation, num_workers: int) -> None:
        """Give every worker a copy of the parameters and its own part of the data."""
        self._step = jax.jit(partial(_step, workload, optimizer), donate_argnums=(0, 1, 2))
        params = workload.problem.init(jax.random.key(0))
        self._workers = [
            [jax.tree.map(lambda leaf: leaf.copy(), params), optimizer.init(params), jax.random.key(worker)]
            for worker in range(num_workers)
        ]
        self._data = [pytrees.take(workload.problem.data, worker) for worker in range(num_workers)]

    def seconds(self, num_steps: int, num_threads: int) -> float:
        """Return the wall-clock seconds of `num_steps` steps of all workers.

        The workers are split over `num_threads` threads.
        """
        threads = [
            threading.Thread(target=self._run, args=(range(first, len(self._workers), num_threads), num_steps))
            for first in range(num_threads)
        ]
        start = time.perf_counter()
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return time.perf_counter() - start

    def _run(self, workers: range, num_steps: int) -> None:
        for _ in range(num_steps):
            for worker in workers:
                self._workers[worker] = self._step(*self._workers[worker], self._data[worker])
        jax.block_until_ready([self._workers[worker] for worker in workers])


def _step(
    workload: Workload, optimizer: optax.GradientTransformation, params: Any, opt_state: Any, key: Array, data: Any
) -> list[Any]:
    size = workload.batch_size
    takes_key = workload.takes_key
    key, key_batch, key_loss = jax.random.split(key, 3) if takes_key and size else (*jax.random.split(key), key)
    if isinstance(data, base.Shards) and size is not None:
        rows = jax.random.randint(key_batch, (size,), 0, data.sizes)
        batch = pytrees.take(data.examples, rows)
    else:
        batch = data
        key_loss = key_batch
    inputs = (batch, key_loss) if takes_key else (batch,)
    _, grad = workload.value_and_grad(params, *inputs)
    updates, opt_state = optimizer.update(grad, opt_state, params)
    return [optax.apply_updates(params, updates), opt_state, key]
