"""The jobs that time this library: rows, their floors, and the engine's candidates."""

import collections
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import oracles, run, stacked
from elastic_jax._engine import choices
from elastic_jax.benchmarks import rows, timing
from tools.accelerator import job
from tools.accelerator.findings import Finding
from tools.accelerator.samples import SAMPLE

STEP, COMPILING = "a step", "compiling"
NUM_SAMPLED = 8
"""Entries of each leaf by which the results of candidates are compared."""
NUM_SHOWN = 45
"""Lines of a profile."""
NUM_LOOPED = 8
"""Gradients of each worker in one call of `of_gradients`."""


def new_pace(size: str, alone: Callable[[], AbstractContextManager[Any]] = job.alone) -> timing.Pace:
    """Return the timer of all jobs."""
    return timing.Pace(alone=alone) if size == "full" else timing.Pace(1, seconds=0.0, min_steps=1, alone=alone)


def timed(size: str, measure: Callable[[timing.Pace], timing.Pace], **details: Any) -> Iterator[Finding]:
    """Yield the time of a step and of compiling, from `measure(pace)`."""
    paused = [job.paused_seconds()]

    def alone() -> AbstractContextManager[None]:
        paused.append(job.paused_seconds())
        return job.alone()

    pace = measure(new_pace(size, alone))
    rounds = [1e3 * seconds for seconds in pace.rounds]
    note = f"from {min(rounds):.4g} to {max(rounds):.4g}"
    yield Finding(STEP, 1e3 * pace.seconds_per_step, "ms", note=note, details=details)
    yield Finding(COMPILING, pace.compile_seconds - (paused[1] - paused[0]), "s")


def of_row(
    row: rows.Row, chosen: Mapping[str, Any], problem: Mapping[str, Any], options: Mapping[str, Any]
) -> Iterator[Finding]:
    """Time a row; then print its profile, and yield a sample of its result.

    Args:
        row: the work.
        chosen: changes to the engine's choices.
        problem: changes to the arguments of the problem.
        options: further arguments of `run.run`.
    """
    with choices.trying(**chosen):
        train = partial(rows.training(row, **problem), **options)
        yield from timed(row.size, lambda pace: pace.of(train))
        result = _profile(train)
    moved = [
        np.ravel(new - old)[:: max(1, new.size // NUM_SAMPLED)][:NUM_SAMPLED]
        for new, old in zip(*map(jax.tree.leaves, jax.device_get((result.params, train.args[1]))), strict=True)
    ]
    yield Finding(SAMPLE, details={"work": row.name, "moved": np.concatenate(moved).tolist()})


def _profile(train: Callable[..., run.Result]) -> run.Result:
    """Take two periods of steps, and print the device's longest kernels in the second."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as tracing, ExitStack() as alone:

        def watch(num_steps: int, _seen: object) -> None:
            if num_steps == rows.PERIOD:
                tracing.enter_context(jax.profiler.trace(folder))
                alone.enter_context(job.alone())
            else:
                alone.close()
                tracing.close()

        result = train(num_steps=2 * rows.PERIOD, chunk=rows.PERIOD, watch=watch)
        for file in Path(folder).rglob("*.xplane.pb"):
            _print_kernels(jax.profiler.ProfileData.from_file(str(file)))
    return result


def _print_kernels(profile: Any) -> None:
    microseconds = collections.defaultdict(list)
    lines = (line for plane in profile.planes if plane.name.startswith("/device:") for line in plane.lines)
    for event in (event for line in lines if line.name.startswith("Stream") for event in line.events):
        microseconds[event.name.rstrip("0123456789_")[:150]].append(event.duration_ns / 1e3)
    ranked = sorted(microseconds.items(), key=lambda item: -sum(item[1]))
    print("µs in a step, kernels in a step, µs of the longest")
    every = [time for times in microseconds.values() for time in times]
    for name, times in [("all", every or [0]), *ranked[:NUM_SHOWN]]:
        print(f"{sum(times) / rows.PERIOD:9.1f} {len(times) / rows.PERIOD:7.1f} {max(times):8.1f}  {name}")


def with_checks(row: rows.Row) -> Iterator[Finding]:
    """Time a row with the checks of `--prove`, and print its profile."""
    from proofs_check import live

    train = rows.training(row, live.check_run)
    yield from timed(row.size, lambda pace: pace.of(train))
    _profile(train)


def of_evaluation(row: rows.Row, chosen: Mapping[str, Any]) -> Iterator[Finding]:
    """Time the objective on the examples of a row, with changes to the engine's choices."""
    with choices.trying(**chosen):
        problem, _ = rows.build(row)
        objective = partial(problem.objective, problem.init(jax.random.key(0)), problem.data)
        yield from timed(row.size, lambda pace: pace.of_calls(objective))
        yield Finding(SAMPLE, details={"work": "evaluation", "moved": [float(objective())]})


def of_gradients(row: rows.Row) -> Iterator[Finding]:
    """Time one gradient for each worker of a row, each at a view of its own, in a compiled loop."""
    problem, _ = rows.build(row)
    key, workers = jax.random.key(0), np.arange(row.num_workers, dtype=np.int32)

    @jax.jit
    def loop(views: Any, data: Any) -> Any:
        def step(views: Any, keys: jax.Array) -> tuple[Any, None]:
            _, grads = problem.oracle(keys, views, data, jnp.asarray(workers))
            return jax.tree.map(lambda v, g: v - rows.STEP_SIZE * g, views, grads), None

        return jax.lax.scan(step, views, jax.random.split(key, (NUM_LOOPED, row.num_workers)))[0]

    call = partial(loop, stacked.broadcast(problem.init(key), row.num_workers), jax.device_put(problem.data))
    yield Finding(STEP, 1e3 * new_pace(row.size).of_calls(call).seconds_per_step / NUM_LOOPED, "ms")


def without_gradients(row: rows.Row) -> Iterator[Finding]:
    """Time a row in which each gradient is that of ½‖x‖², and so costs nothing."""
    method = rows.METHODS[row.method](oracles.from_grad(lambda params, _: params), num_workers=row.num_workers)
    train = rows.training(row)
    yield from timed(row.size, lambda pace: pace.of(partial(run.run, method, train.args[1], (), **train.keywords)))


def of_copy(size: str) -> Iterator[Finding]:
    """Measure the rate of a copy, and count the bytes of each row's state that its floor moves at that rate."""
    yield Finding("a copy", rows.copy_rate(size, new_pace(size)) / 1e9, "GB/s")
    for row in rows.ROWS:
        yield Finding(row.name, rows.state_bytes(row.at(size)), "bytes")
