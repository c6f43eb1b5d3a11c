"""Measure training at given simulated times, for algorithms whose step is an update or the arrival of a gradient.

Seeds run sequentially, so that a conditional within a step executes only the branch
that is taken. `follow` has its own loop, for steps that take microseconds. `trainer`
uses the library's loop, which saves checkpoints.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, dry_run, keys, metrics
from elastic_jax.base import Algorithm, Params, Problem, PyTree
from elastic_jax.run._scratch import Finished
from experiments.parts import runs
from experiments.parts.experiment import Result
from experiments.parts.training_in_time import INIT


class Course(NamedTuple):
    """The measurements of all seeds of one algorithm."""

    losses: np.ndarray
    """float64[S, m]: f(x) on all training data, at each of the times."""
    accuracies: np.ndarray
    """float64[S, m]: the accuracy on the test examples."""
    grads: np.ndarray
    """float64[S, m]: gradients that were computed and used so far."""
    awaited: np.ndarray
    """float64[S, m]: mean number of gradients per update since the previous measurement; 0 at the start."""

    def as_result(self, times: np.ndarray) -> Result:
        """Return the measurements as a `Result`."""
        return {
            "seconds": times[None],
            "loss": self.losses,
            "accuracy": self.accuracies,
            "gradients": self.grads,
            "awaited": self.awaited,
        }


class _Carried(NamedTuple):
    """The state of one seed."""

    state: PyTree
    step: Array
    seconds: Array
    """Seconds since the previous measurement. A sum over the whole run would lose precision."""
    counts: Array
    """int32[2]: gradients and updates so far."""
    before: tuple[Params, Array]
    """x and `counts` before the latest step, which is still running at the time of a measurement."""


def follow(
    algorithm: Algorithm, problem: Problem, params: Params, data: PyTree, *, times: np.ndarray, seed_keys: Array
) -> Course:
    """Run all seeds from `params` [...], each with its key [S].

    For each of `times` [m], x is measured after the last step that has ended by then.
    The times ascend from 0.
    """
    start = _start(keys.unrolled(seed_keys), params, algorithm=algorithm)
    intervals = jnp.asarray(np.diff(times), jnp.float32)
    _, measurements = _run(
        keys.unrolled(seed_keys),
        start,
        data,
        intervals,
        algorithm=algorithm,
        objective=problem.objective,
        evaluate=problem.evaluate,
    )
    return _as_course(measurements)


def trainer(
    algorithm: Algorithm, problem: Problem, times: np.ndarray, expected_steps: int
) -> Callable[[Params, Array], Course]:
    """Return `train(params, key)`, which is like `follow` for one seed and has no seed axis.

    A dry run assumes that training takes `expected_steps` steps.
    """
    # the start is due in the first step, and nothing after the last time
    stretches = jnp.asarray([0, *np.diff(times), np.inf], jnp.float32)

    def start() -> tuple[Array, ...]:
        return jnp.float32(0), jnp.int32(0), jnp.zeros((4, len(times)), jnp.float32), jnp.zeros(2, jnp.float32)

    def update(carried: tuple[Array, ...], moment: metrics.Moment) -> tuple[Array, ...]:
        seconds, num_measured, table, counts = carried

        def is_due(due: PyTree) -> Array:
            return due[0] > stretches[due[1]]

        def measure(due: PyTree) -> PyTree:
            values = problem.objective(moment.params, moment.data), problem.evaluate(moment.params)["test_accuracy"]
            # a step may span several of the times
            return lax.while_loop(is_due, partial(write, jnp.float32([*values, *counts])), due)

        def write(values: Array, due: PyTree) -> PyTree:
            seconds, num_measured, table = due
            return seconds - stretches[num_measured], num_measured + 1, table.at[:, num_measured].set(values)

        info = moment.info
        due = seconds + info.elapsed, num_measured, table
        # without the condition, XLA would move the evaluation out of the loop, and so into every step
        due = lax.cond(is_due(due), measure, lambda due: due, due)
        return *due, counts + jnp.float32([info.workers.shape[0], jnp.any(info.weights > 0)])

    num_steps = expected_steps if dry_run.recorder() else INIT - 1
    measured = {"course": metrics.metric(metrics.Running(start, update), num_steps)}

    def train(params: Params, key: Array) -> Course:
        table = np.ones((4, len(times)))

        def watch(_: int, latest: PyTree) -> None:
            _, num_measured, table[:], _ = latest["course"]  # fills `table` in place
            if num_measured == len(times):
                raise Finished

        runs.train(
            algorithm,
            params,
            problem.data,
            num_steps=num_steps,
            key=key,
            metrics=measured,
            watch=watch,
            on_divergence="continue",
            progress=False,
        )
        return _as_course(table)

    return train


def _as_course(measurements: Any) -> Course:
    losses, accuracies, grads, updates = (np.asarray(column, np.float64) for column in measurements)
    return Course(losses, accuracies, grads, np.diff(grads, prepend=0) / np.maximum(np.diff(updates, prepend=0), 1))


@partial(jax.jit, static_argnames="algorithm")
def _start(keys: Array, params: Params, *, algorithm: Algorithm) -> _Carried:
    def init_seed(key: Array) -> _Carried:
        state = algorithm.init(base.step_key(key, INIT), params)
        counts = jnp.zeros(2, jnp.int32)
        return _Carried(state, jnp.int32(0), jnp.float32(0), counts, (algorithm.global_params(state), counts))

    return lax.map(init_seed, keys)


@partial(jax.jit, static_argnames=("algorithm", "objective", "evaluate"))
def _run(
    keys: Array, start: _Carried, data: PyTree, intervals: Array, *, algorithm: Algorithm, objective: Any, evaluate: Any
) -> Any:
    def run_seed(key_and_start: tuple[Array, _Carried]) -> Any:
        key, carried = key_and_start
        first = measure(carried)
        carried, others = lax.scan(partial(advance, key), carried, intervals)
        return carried.step, jax.tree.map(lambda a, b: jnp.concatenate([a[None], b]), first, others)

    def advance(key: Array, carried: _Carried, interval: Array) -> tuple[_Carried, Any]:
        done = lax.while_loop(lambda current: current.seconds <= interval, partial(update, key), carried)
        return done._replace(seconds=done.seconds - interval), measure(done)

    def update(key: Array, carried: _Carried) -> _Carried:
        state, info = algorithm.step(base.step_key(key, carried.step), carried.state, data)
        counts = carried.counts + jnp.array([info.workers.shape[0], jnp.any(info.weights > 0)], jnp.int32)
        before = algorithm.global_params(carried.state), carried.counts
        return _Carried(state, carried.step + 1, carried.seconds + info.elapsed, counts, before)

    def measure(carried: _Carried) -> Any:
        params, counts = carried.before
        return objective(params, data), evaluate(params)["test_accuracy"], *counts

    return lax.map(run_seed, (keys, start))
