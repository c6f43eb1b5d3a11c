"""Measure the cost of single mechanisms.

The mechanisms are the loop, random numbers, ring buffers, worker means, convolutions in
loops, and events. An event is the arrival of a gradient. Schedules of events are
simulated with and without training.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import _engine, algorithms, base, compressors, delays, keys, oracles, run, schedules, stacked
from elastic_jax.algorithms import asynchronous_sgd, delayed_sgd, gossip_sgd, local_sgd, swarm_sgd
from elastic_jax.benchmarks import relaxed, timing, workloads
from elastic_jax.problems import quadratic
from proofs_check import live

NUM_WORKERS = 64
DIM = 20

_PULL = oracles.from_grad(lambda params, batch: params - batch)
"""The oracle of ½ ‖x - b‖²."""

TRAINED: Mapping[str, tuple[str, Mapping[str, Any], int]] = {
    "K-async SGD, K = 1": ("k_async_sgd", {}, 1),
    "K-async SGD, K = 8": ("k_async_sgd", {"num_awaited": 8}, 8),
    "K-batch-async SGD, K = 8": ("k_batch_async_sgd", {"num_awaited": 8}, 8),
    "Ringmaster": ("ringmaster_sgd", {}, 1),
}
"""{name: (variant, its arguments, events in a step)}."""

ALONE: Mapping[str, Callable[[int], schedules.Schedule]] = {
    "K-async, K = 1": lambda num_workers: schedules.k_async(num_workers, 1),
    "K-batch-async, K = 100": lambda num_workers: schedules.k_batch_async(num_workers, 100),
    "shuffled, b = 1": schedules.shuffled,
}
"""{name: function that makes the schedule for a number of workers}."""


@dataclass(frozen=True)
class Rate:
    """A measured value with its limit; `is_met` says whether it is within the limit."""

    name: str
    value: float
    unit: str
    limit: str
    is_met: bool


def all_rates(num_rounds: int) -> list[Rate]:
    """Measure every mechanism over `num_rounds` rounds."""
    return [
        _rate_with_minimum(
            "noiseless quadratic d=100, n=8", _steps_per_second(0.0, None, 400_000, num_rounds), "steps/s", 2e6
        ),
        _rate_with_minimum(
            "the same with gaussian noise", _steps_per_second(1.0, None, 100_000, num_rounds), "steps/s", 9e4
        ),
        _rate_with_minimum(
            "the same, 64 seeds vmapped", _steps_per_second(1.0, 64, 3000, num_rounds), "seed-steps/s", 1.5e5
        ),
        _rate_with_maximum("convolution gradient in a loop / outside", _convolution_ratio(num_rounds), "ratio", 1.5),
        _rate_with_maximum("worker mean / matrix-vector product, n=8, d=10⁶", _mean_ratio(num_rounds), "ratio", 1.2),
        _rate_with_maximum(
            "delayed SGD at d=10⁶, ring of τ=64 / of τ=16", _ring_buffer_ratio(num_rounds), "ratio", 1.3
        ),
        _rate_with_maximum(
            "gossip on a ring, logistic 784x10, a worker's step at n=1024 / at n=128",
            _gossip_scaling_ratio(num_rounds),
            "ratio",
            1.3,
        ),
        _rate_with_minimum(
            "meetings of a swarm, quadratic d=100, n=64", _meetings_per_second(num_rounds), "meetings/s", 1e4
        ),
        _rate_with_maximum("a meeting of two of n=64 / of n=8, d=10⁶", _meeting_ratio(num_rounds), "ratio", 1.3),
        _rate_with_maximum(
            "8-bit lattice, d=10⁶, in one program / a pass over memory", _lattice_ratio(num_rounds), "passes", 3
        ),
        _rate_with_maximum(
            "8-bit lattice, d=10⁶, encoded in one program and decoded in another / a pass",
            _lattice_ratio(num_rounds, is_split=True),
            "passes",
            3,
        ),
        *(_training_event_rate(name, seeds, num_rounds) for seeds in (None, 1000) for name in TRAINED),
        *(
            _rate_with_minimum(
                f"events of a schedule alone, {name}, n=10⁴", per_second_alone(name, num_rounds), "events/s", 1e4
            )
            for name in ALONE
        ),
        *(
            _rate_with_maximum(
                f"top {fraction:.1%} of 8 x 10⁶ / the best bare selection",
                relaxed.selection_ratio(fraction, num_rounds),
                "ratio",
                1.3,
            )
            for fraction in (0.001, 0.01, 0.1)
        ),
        _rate_with_maximum(
            "checks at every step, 200 seeds, 1000 steps, d=50, n=8", _seconds_of_checks(num_rounds), "s", 20
        ),
        _rate_with_maximum(
            "local AdamW on a CNN, n=8, checked at every step / unchecked", _checks_ratio(num_rounds), "ratio", 2
        ),
    ]


def _training_event_rate(name: str, seeds: int | None, num_rounds: int) -> Rate:
    title = f"events of {name}, quadratic d=20, n=64{'' if seeds is None else f', {seeds} seeds vmapped'}"
    num_steps = 8000 if seeds is None else 100
    return _rate_with_minimum(title, per_second(name, num_rounds, seeds=seeds, num_steps=num_steps), "events/s", 1e5)


def _rate_with_minimum(name: str, value: float, unit: str, limit: float) -> Rate:
    return Rate(name, value, unit, f">= {limit:g}", value >= limit)


def _rate_with_maximum(name: str, value: float, unit: str, limit: float) -> Rate:
    return Rate(name, value, unit, f"<= {limit:g}", value <= limit)


def _steps_per_second(noise: float, seeds: int | None, num_steps: int, num_rounds: int) -> float:
    """Return steps per second of whole runs, summed over seeds."""
    problem = quadratic.build(num_workers=8, dim=100, noise=noise)
    algorithm = local_sgd.build(problem.oracle, num_workers=8)
    return num_steps * (seeds or 1) / _run_seconds(algorithm, problem, num_steps, num_rounds, seeds=seeds)


def _meetings_per_second(num_rounds: int) -> float:
    """Return the meetings per second of whole runs.

    Each worker takes one step before it meets.
    """
    problem = quadratic.build(num_workers=64, dim=100, noise=1.0)
    algorithm = swarm_sgd.build(problem.oracle, num_workers=64, local_steps=1)
    return 50_000 / _run_seconds(algorithm, problem, 50_000, num_rounds)


def _run_seconds(
    algorithm: base.Algorithm, problem: base.Problem, num_steps: int, num_rounds: int, **options: Any
) -> float:
    """Return the median seconds of whole runs, without compilation.

    `options` are passed to `run.run`.
    """
    params = problem.init(jax.random.key(0))

    def seconds(seed: int) -> float:
        key = jax.random.key(seed)
        return run.run(algorithm, params, problem.data, num_steps=num_steps, key=key, progress=False, **options).seconds

    return median(seconds(seed) for seed in range(num_rounds))


def _meeting_ratio(num_rounds: int) -> float:
    """Compare meetings among many workers with meetings among few.

    The ratio should be 1, since a meeting accesses only two rows.
    """

    def meetings(num_workers: int) -> Callable[[], Any]:
        algorithm = swarm_sgd.build(_PULL, num_workers=num_workers, local_steps=1)
        return _step_runner(algorithm, jnp.ones(1_000_000), jnp.zeros((num_workers, 1)), 50)

    return _time_ratio(meetings(64), meetings(8), num_rounds)


def _step_runner(algorithm: base.Algorithm, params: Any, data: Any, num_steps: int) -> Callable[[], Any]:
    """Return a function that takes `num_steps` steps.

    Each call continues in the memory of the previous call.
    """
    (state, data, key), _ = timing.begin(algorithm, params, data, None)
    steps = jax.jit(partial(timing.take_steps, algorithm), donate_argnums=0)

    def call() -> Any:
        nonlocal state
        state = steps(state, data, key, num_steps)
        return state

    return call


def _lattice_ratio(num_rounds: int, *, is_split: bool = False) -> float:
    """Compare encoding and decoding with a program that only moves as many numbers.

    Args:
        num_rounds: the number of rounds, >= 1.
        is_split: whether encoding and decoding are two programs, with the code in
            memory between them. Otherwise they are one program, as in a step of a
            method.
    """
    lattice = compressors.lattice(256, distance=1.0)
    message = jax.random.uniform(jax.random.key(0), (1_000_000,))
    reference = message + 0.5
    key = keys.unrolled(jax.random.key(1))
    encode = jax.jit(lattice.encode)
    decode = jax.jit(lattice.decode)
    fused = jax.jit(lambda message, reference: lattice.decode(key, lattice.encode(key, message), reference))
    one_pass = jax.jit(lambda numbers: numbers + 1.0)

    def round_trip() -> Any:
        return decode(key, encode(key, message), reference) if is_split else fused(message, reference)

    return _time_ratio(round_trip, lambda: one_pass(message), num_rounds, calls=100)


def _convolution_ratio(num_rounds: int) -> float:
    kernel = jax.random.normal(jax.random.key(0), (3, 3, 16, 32))
    images = jax.random.normal(jax.random.key(1), (16, 32, 32, 16))

    def loss(kernel: Array, images: Array) -> Array:
        out = lax.conv_general_dilated(images, kernel, (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))
        return jnp.sum(jnp.square(out))

    grads = _engine.convolutions.canonicalize(jax.grad(loss, (0, 1)))

    def once(kernel: Array, images: Array) -> tuple[Array, Array]:
        kernel_grad, image_grad = grads(kernel, images)
        return kernel - 1e-9 * kernel_grad, images - 1e-9 * image_grad

    outside = jax.jit(once)
    inside = jax.jit(lambda *start: lax.fori_loop(0, 8, lambda _, carry: once(*carry), start))
    return _time_ratio(lambda: inside(kernel, images), lambda: outside(kernel, images), num_rounds) / 8


def _mean_ratio(num_rounds: int) -> float:
    rows = jax.random.normal(jax.random.key(0), (8, 1_000_000))
    weights = jnp.full(8, 1 / 8)
    product = jax.jit(lambda rows, weights: jnp.dot(weights, rows, precision=lax.Precision.HIGHEST))
    mean = jax.jit(stacked.worker_mean)
    return _time_ratio(lambda: mean(rows), lambda: product(rows, weights), num_rounds, calls=100)


def _ring_buffer_ratio(num_rounds: int) -> float:
    """Compare a long ring buffer with a short one, both larger than the caches.

    The ratio should be 1, since only one row is written.
    """

    def steps(max_delay: int) -> Callable[[], Any]:
        algorithm = delayed_sgd.build(_PULL, num_workers=1, delays=delays.constant(max_delay))
        return _step_runner(algorithm, jnp.ones(1_000_000), jnp.zeros((1, 1)), 100)

    return _time_ratio(steps(64), steps(16), num_rounds)


def _gossip_scaling_ratio(num_rounds: int) -> float:
    """Compare the time per worker of a gossip step for many and for few workers.

    The ratio is 1 if the time is linear in n.
    """

    def step(num_workers: int) -> Callable[[], Any]:
        problem = workloads.WORKLOADS["logistic 784x10"](num_workers, None).problem
        algorithm = gossip_sgd.build(problem.oracle, num_workers=num_workers)
        return _step_runner(algorithm, problem.init(jax.random.key(0)), problem.data, 1)

    return _time_ratio(step(1024), step(128), num_rounds) * 128 / 1024


def _time_ratio(first: Callable[[], Any], second: Callable[[], Any], num_rounds: int, calls: int = 3) -> float:
    """Call `first` and `second` alternately, and return their ratio of median times."""
    ours, other = timing.medians([first, second], num_rounds, calls=calls)
    return ours / other


def _seconds_of_checks(num_rounds: int) -> float:
    """Return the seconds of 200 runs of asynchronous SGD, checked at every step.

    Each run has 1,000 steps, with d = 50 and n = 8.
    """
    problem = quadratic.build(num_workers=8, dim=50, noise=1.0)
    algorithm = asynchronous_sgd.build(problem.oracle, num_workers=8, step_size=0.05, delays=delays.uniform(4))
    checks = live.checks(algorithm, problem.init(jax.random.key(0)), problem)
    return _run_seconds(algorithm, problem, 1000, num_rounds, seeds=200, metrics={live.NAME: live.metric(checks, 1000)})


def _checks_ratio(num_rounds: int) -> float:
    """Return the time of a checked run divided by the time of an unchecked run.

    Below 2, the checks cost less than one more gradient.
    """
    problem = workloads.WORKLOADS["cnn 16-32-64"](8, None).problem
    key = jax.random.key(0)
    params = problem.init(key)
    algorithm = local_sgd.build(problem.oracle, num_workers=8, optimizer=optax.adamw(1e-3))
    bare = partial(run.run, algorithm, params, problem.data, num_steps=40, key=key, progress=False)
    checked = partial(bare, metrics={live.NAME: live.metric(live.checks(algorithm, params), 10)})
    return _time_ratio(lambda: checked().state, lambda: bare().state, num_rounds, calls=1)


def per_second(name: str, num_rounds: int, *, seeds: int | None = None, num_steps: int = 8000) -> float:
    """Return the events per second while training on a quadratic with noise.

    Events are summed over seeds.

    Args:
        name: a key of `TRAINED`.
        num_rounds: the number of rounds, >= 1. The median round counts.
        seeds: the number of seeds under `vmap`, or None for a single run without a seed
            axis.
        num_steps: the number of steps in a round, which run in one loop.
    """
    variant, parts, events_per_step = TRAINED[name]
    problem = quadratic.build(num_workers=NUM_WORKERS, dim=DIM, noise=1.0)
    build = algorithms.variant(variant).build
    algorithm = build(problem.oracle, num_workers=NUM_WORKERS, step_size=0.01, **parts)
    params = problem.init(jax.random.key(0))

    def run(key: Array) -> base.PyTree:
        return timing.take_steps(algorithm, algorithm.init(key, params), problem.data, key, num_steps)

    key = keys.unrolled(jax.random.key(1))  # as `run.run` makes them
    run_keys = key if seeds is None else jax.random.split(key, seeds)
    compiled = jax.jit(run if seeds is None else jax.vmap(run))
    seconds = timing.medians([lambda: compiled(run_keys)], num_rounds, calls=1)[0]
    return num_steps * events_per_step * (seeds or 1) / seconds


def per_second_alone(name: str, num_rounds: int, *, num_workers: int = 10_000, num_events: int = 2000) -> float:
    """Return the events per second of a schedule, without parameters and gradients.

    Args:
        name: a key of `ALONE`.
        num_rounds: the number of rounds, >= 1. The median round counts.
        num_workers: the number of workers n.
        num_events: the number of events in a round, a multiple of the number of
            gradients in an update.
    """
    schedule = ALONE[name](num_workers)
    num_updates = num_events // schedule.num_awaited

    def run(key: Array) -> base.PyTree:
        def body(state: Any, t: Array) -> tuple[Any, Any]:
            return schedule.next_round(jax.random.fold_in(key, t), state, t, 0.0)

        return lax.scan(body, schedule.init(key, 0.0), jnp.arange(num_updates, dtype=jnp.int32))[1]

    key = keys.unrolled(jax.random.key(1))
    compiled = jax.jit(run)
    return num_events / timing.medians([lambda: compiled(key)], num_rounds, calls=1)[0]
