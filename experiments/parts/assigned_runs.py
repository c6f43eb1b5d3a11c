"""Run SGD with schedules that assign gradient jobs to workers, for many step sizes and seeds in one program.

Examples are sorted by label and cut into chunks of equal size, one per worker, so most
workers see only one label. A seed determines the order of the examples within each
label, the schedule and the samples. All step sizes and rules share the seed, so
comparisons between rules are paired.
"""

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax
from scipy import optimize

from elastic_jax import base, clocks, data, keys, oracles, schedules, stacked
from elastic_jax._core import platforms
from elastic_jax.algorithms import scheduled_sgd
from elastic_jax.problems import nonconvex_logistic
from experiments.parts import sweeps

LAWS: dict[str, Callable[[], clocks.Clock]] = {
    "constant": partial(clocks.constant, 1.0),
    "uniform": partial(clocks.uniform, 0.0, 2.0),
    "exponential": partial(clocks.exponential, 1.0),
    "Pareto": partial(clocks.pareto, 1.5, 1 / 3),
}
"""Distributions of the compute time of a gradient, each with mean 1. The last has infinite variance."""
RULES: dict[str, Callable[..., schedules.Schedule]] = {
    "pure": schedules.pure,
    "random": schedules.random,
    "shuffled": schedules.shuffled,
    "shuffled once": schedules.shuffled_once,
}
ALL = 0
"""The batch size that stands for all examples of a worker."""


class Chunks(NamedTuple):
    """A problem with S orderings of its examples."""

    problem: base.Problem
    """The problem, with the data of the first ordering."""
    data: base.PyTree
    """The data of the problem for each ordering: [S, ...]."""


class Traced(NamedTuple):
    """The measurements of S seeds and A step sizes at m points."""

    norms_sq: np.ndarray
    """[S, A, m], gradient units squared: ‖∇f(x_t)‖²."""
    seconds: np.ndarray
    """[S, m], simulated seconds: the time at which x_t is computed."""
    delays: np.ndarray
    """int[S, 3], in updates: the total and largest delay of received gradients, and the total of those in flight."""


def speeds(num_workers: int) -> tuple[float, ...]:
    """Return the speed of each worker: 1/i for worker i, counted from 1."""
    return tuple(1 / worker for worker in range(1, num_workers + 1))


def schedule(rule: str, law: str, *, num_workers: int, num_awaited: int) -> schedules.Schedule:
    """Build the schedule of one of `RULES`, with compute times from `LAWS`."""
    clock = clocks.per_worker(LAWS[law](), speeds(num_workers))
    return RULES[rule](num_workers, num_awaited=num_awaited, clock=clock)


@lru_cache(maxsize=1)  # rules, clocks and numbers awaited share them, and all of them may not fit into memory
def chunks(dataset: str, *, num_workers: int, batch_size: int, reg: float, num_seeds: int, seed: int) -> Chunks:
    """Build non-convex logistic regression on a data set. With more than two classes, labels are taken modulo 2."""
    loaded = data.load(dataset)
    num_examples = len(loaded.train_targets) // num_workers * num_workers
    examples = (loaded.train_inputs[:num_examples], loaded.train_targets[:num_examples] % 2)
    build = partial(
        nonconvex_logistic.build,
        num_workers=num_workers,
        dataset=examples,
        reg=reg,
        batch_size=max(batch_size, 1),
        split="by_label",
    )
    problems = [build(seed=seed + number) for number in range(num_seeds)]

    problem = problems[0]
    if batch_size == ALL:
        full_batch = oracles.from_loss(partial(nonconvex_logistic.nonconvex_loss, reg=reg))
        problem = problem._replace(
            oracle=lambda keys, views, shards, workers: full_batch(keys, views, shards.examples, workers)
        )
    return Chunks(problem, jax.tree.map(lambda *leaves: jnp.stack(leaves), *(reordered.data for reordered in problems)))


def trace(
    found: Chunks, own: schedules.Schedule, step_sizes: np.ndarray, *, num_steps: int, every: int, seed: int
) -> Traced:
    """Run SGD on a schedule, for all seeds of `found` and all step sizes.

    Args:
        found: the problem, with S orderings of its examples.
        own: the schedule.
        step_sizes: [A], the step sizes of an update, which averages the awaited gradients.
        num_steps: the number of updates, a multiple of `every`.
        every: the number of updates between two measurements.
        seed: the seed of the schedules and samples.
    """
    problem = sweeps.sweepable(found.problem)
    n = problem.num_workers
    algorithm = scheduled_sgd.build(problem.oracle, num_workers=n, step_size=1.0, schedule=own)
    grad_fn = jax.grad(problem.objective)

    def run_seed(key: Array, shards: base.PyTree, step_size: Array) -> tuple[Array, Array, Array]:
        key_start, key_steps = jax.random.split(key)
        swept_data = (shards, jnp.full(n, step_size))

        def step(carry: Any, t: Array) -> tuple[Any, None]:
            state, seconds, delays = carry
            state, info = algorithm.step(base.step_key(key_steps, t), state, swept_data)
            staleness = info.staleness
            total = delays[0] + jnp.sum(staleness, dtype=jnp.int32)
            delays = jnp.stack([total, jnp.maximum(delays[1], jnp.max(staleness))])
            return (state, seconds + info.elapsed, delays), None

        def run_block(carry: Any, block: Array) -> tuple[Any, tuple[Array, Array]]:
            carry = lax.scan(step, carry, block * every + jnp.arange(every, dtype=jnp.int32))[0]
            grad = grad_fn(algorithm.global_params(carry[0]), swept_data)
            return carry, (stacked.norm_sq(grad), carry[1])

        start = algorithm.init(key_start, problem.init(key_start))
        blocks = jnp.arange(num_steps // every, dtype=jnp.int32)
        (state, _, delays), (norms_sq, seconds) = lax.scan(
            run_block, (start, jnp.zeros((), jnp.float32), jnp.zeros(2, jnp.int32)), blocks
        )
        in_flight_delays = jnp.sum(num_steps - state.schedule_state.read_steps, dtype=jnp.int32)
        return norms_sq, seconds, jnp.append(delays, in_flight_delays)

    # values shared by all step sizes are computed once
    run_step_sizes = jax.vmap(run_seed, (None, None, 0), (0, None, None))
    seed_keys = jax.random.split(keys.unrolled(jax.random.key(seed)), stacked.num_rows(found.data))
    norms_sq, seconds, delays = jax.jit(jax.vmap(run_step_sizes, (0, 0, None)))(
        seed_keys, found.data, jnp.asarray(step_sizes, jnp.float32)
    )
    return Traced(np.asarray(norms_sq, np.float64), np.asarray(seconds, np.float64), np.asarray(delays))


def tail(traced: Traced, share: float) -> np.ndarray:
    """Average ‖∇f‖² over the last `share` of the points: float[S, A]."""
    start = round((1 - share) * traced.norms_sq.shape[2])
    return traced.norms_sq[:, :, start:].mean(axis=2)


def tail_until(traced: Traced, span: float, share: float, num_moments: int) -> np.ndarray:
    """Average ‖∇f‖² at `num_moments` times in the last `share` of the first `span` seconds: float[S, A].

    Each time uses the last measurement before it, or the first measurement if there is
    no earlier one.
    """
    moments = np.linspace((1 - share) * span, span, num_moments)
    return np.stack(
        [
            norms_sq[:, np.maximum(np.searchsorted(seconds, moments, side="right") - 1, 0)].mean(axis=1)
            for norms_sq, seconds in zip(traced.norms_sq, traced.seconds, strict=True)
        ]
    )


def biased(found: Chunks, weights: np.ndarray) -> np.ndarray:
    """Return ‖∇f‖² at the point with Σ w_i ∇f_i = 0 that descent reaches: float[S], gradient units squared.

    Args:
        found: the problem, with S orderings. Its gradients must use all examples of a worker.
        weights: [n], the weights w_i, which sum to 1.
    """
    problem = found.problem
    n = problem.num_workers
    start = np.asarray(problem.init(jax.random.key(0)), np.float64)

    @jax.jit
    def weighted_and_uniform_means(params: Array, shards: base.PyTree) -> tuple[Array, Array, Array]:
        unused_keys = jax.random.split(jax.random.key(0), n)
        views = stacked.broadcast(params, n)
        losses, grads = problem.oracle(unused_keys, views, shards, jnp.arange(n, dtype=jnp.int32))
        worker_weights = jnp.asarray(weights)
        return worker_weights @ losses, stacked.weighted_sum(worker_weights, grads), stacked.worker_mean(grads)

    def value_and_grad(params: np.ndarray, shards: base.PyTree) -> tuple[float, np.ndarray]:
        value, grad, _ = weighted_and_uniform_means(params, shards)
        return float(value), np.asarray(grad, np.float64)

    norms_sq = []
    for number in range(stacked.num_rows(found.data)):
        with platforms.float64_on_cpu():
            shards = jax.tree.map(lambda leaf, index=number: platforms.in_float64(leaf[index]), found.data)
            solution = optimize.minimize(value_and_grad, start, args=(shards,), jac=True, method="L-BFGS-B", tol=1e-10)
            norms_sq.append(float(stacked.norm_sq(weighted_and_uniform_means(solution.x, shards)[2])))
    return np.array(norms_sq)
