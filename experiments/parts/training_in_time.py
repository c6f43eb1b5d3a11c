"""Measure training against simulated seconds, for all seeds of one algorithm at once.

Updates take different times in different algorithms. Each algorithm is therefore
measured after its own numbers of updates, evenly spaced on a log scale, and every seed
has its own measurement times.
"""

from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import algorithms, base, clocks, data, keys
from elastic_jax.base import Algorithm, Oracle, Params, Problem, PyTree
from elastic_jax.problems import logistic
from experiments.parts import averaging_time, curves
from experiments.parts.experiment import Result

INIT = 2**31 - 1
"""Step number whose key is passed to `init`; no step uses it."""


class Path(NamedTuple):
    """The measurements of all seeds of one algorithm."""

    steps: np.ndarray
    """int[m]: updates before each measurement; the first is 0."""
    seconds: np.ndarray
    """float64[S, m], simulated seconds of each measurement."""
    losses: np.ndarray
    """float64[S, m]: f(x) on all training data, with its l2 term."""
    errors: np.ndarray
    """float64[S, m]: share of the test examples that are classified wrongly."""
    shares: np.ndarray
    """float64[S, m]: the mean α_k/α of the updates since the previous measurement; 1 at the start."""
    test_losses: np.ndarray
    """float64[S, m]: the same as `losses` on the test examples."""

    def as_result(self) -> Result:
        """Return the measurements as a `Result`."""
        names = ("seconds", "loss", "test_error", "step_share", "test_loss")
        return {"updates": self.steps[None], **dict(zip(names, self[1:], strict=True))}


@dataclass(frozen=True)
class Softmax:
    """Softmax regression of arXiv 1803.01113 (read): a base class for the `Config` of an experiment."""

    dataset: str = "mnist"
    """Name of a data set in `data`; "digits" does not need a download."""
    num_workers: int = 8
    """P."""
    batch_size: int = 1
    reg: float = 0.02
    """The coefficient of ‖W‖²/2."""
    init_scale: float = 0.01
    """Standard deviation of the entries of x_0."""
    num_seeds: int = 5
    seed: int = 0

    def problem(self, dataset: data.Dataset) -> Problem:
        """Build the problem, with an intercept. Its test loss includes the l2 penalty, like its objective."""
        problem = logistic.build(
            num_workers=self.num_workers,
            dataset=dataset,
            reg=self.reg,
            batch_size=self.batch_size,
            seed=self.seed,
            intercept=True,
            init_scale=self.init_scale,
        )

        def evaluate(params: Params) -> dict[str, Array]:
            scores = problem.evaluate(params)
            return scores | {"test_loss": scores["test_loss"] + self.reg / 2 * (params[:-1] ** 2).sum()}

        return problem._replace(evaluate=evaluate)

    def server(self, variant: str, oracle: Oracle, *, seconds: float, **others: Any) -> Algorithm:
        """Build a variant whose workers have exponential compute times with a mean of `seconds` per gradient."""
        arguments = {"num_workers": self.num_workers, "clock": clocks.exponential(seconds), **others}
        return algorithms.variant(variant).build(oracle, **arguments)

    def train(self, algorithm: Algorithm, problem: Problem, steps: np.ndarray) -> dict[str, np.ndarray]:
        """Run all seeds, each from its own starting point; return the fields of a `Path`."""
        starts = jax.vmap(problem.init)(jax.random.split(jax.random.key(self.seed), self.num_seeds))
        seed_keys = jax.random.split(jax.random.key(self.seed + 1), self.num_seeds)
        return follow(algorithm, problem, starts, problem.data, steps=steps, seed_keys=seed_keys)._asdict()


class _Carried(NamedTuple):
    """The state of one seed, between two measurements."""

    state: PyTree
    seconds: Array
    shares: Array


def steps_of(num_steps: int, num_points: int, *, first: int = 1) -> np.ndarray:
    """Return 0 and about `num_points` numbers of updates from `first` to `num_steps`, evenly spaced in log scale."""
    return np.unique([0, *np.geomspace(first, num_steps, num_points).round().astype(int)])


def follow(
    algorithm: Algorithm, problem: Problem, starts: Params, data: PyTree, *, steps: np.ndarray, seed_keys: Array
) -> Path:
    """Run all seeds, each from its start [S, ...] with its key [S], and measure at `steps`, which ascend from 0."""
    run_keys = keys.unrolled(seed_keys)
    measure = partial(_measure, data=data, algorithm=algorithm, objective=problem.objective, evaluate=problem.evaluate)
    state = _start(run_keys, starts, algorithm=algorithm)

    rows = [(np.zeros(len(run_keys)), np.ones(len(run_keys)), *measure(state))]
    for before, after in pairwise(steps):
        # since the measurement before: a sum over the whole run would lose digits
        state, elapsed, total = _advance(run_keys, state, data, np.int32(before), np.int32(after), algorithm=algorithm)
        rows.append((elapsed, np.asarray(total, np.float64) / (after - before), *measure(state)))
    seconds, shares, losses, errors, test_losses = (
        np.asarray(column, np.float64).T for column in zip(*rows, strict=True)
    )
    return Path(np.asarray(steps), np.cumsum(seconds, axis=1), losses, errors, shares, test_losses)


@partial(jax.jit, static_argnames="algorithm")
def _start(keys: Array, starts: Params, *, algorithm: Algorithm) -> PyTree:
    return jax.vmap(lambda key, params: algorithm.init(base.step_key(key, INIT), params))(keys, starts)


@partial(jax.jit, static_argnames="algorithm")
def _advance(
    keys: Array, states: PyTree, data: PyTree, before: Array, after: Array, *, algorithm: Algorithm
) -> _Carried:
    def advance_seed(key: Array, state: PyTree) -> _Carried:
        zero = jnp.zeros((), jnp.float32)
        return lax.fori_loop(before, after, partial(update, key), _Carried(state, zero, zero))

    def update(key: Array, step: Array, carried: _Carried) -> _Carried:
        state, info = algorithm.step(base.step_key(key, step), carried.state, data)
        share = jnp.sum(info.weights).astype(jnp.float32)
        return _Carried(state, carried.seconds + info.elapsed, carried.shares + share)

    return jax.vmap(advance_seed)(keys, states)


@partial(jax.jit, static_argnames=("algorithm", "objective", "evaluate"))
def _measure(state: PyTree, *, data: PyTree, algorithm: Algorithm, objective: Any, evaluate: Any) -> Any:
    def measure_seed(state: PyTree) -> tuple[Array, Array, Array]:
        params = algorithm.global_params(state)
        held_out = evaluate(params)
        return objective(params, data), 1 - held_out["test_accuracy"], held_out["test_loss"]

    return jax.vmap(measure_seed)(state)


def at(seconds: np.ndarray, values: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Interpolate values [S, m], measured at seconds [S, m], at `times` [k] > 0, linearly in log seconds: [S, k].

    Before the first measurement after the start, the result is the initial value.
    Beyond a run's end it is NaN.
    """
    between = curves.at(np.log(seconds[:, 1:]), values[:, 1:], np.log(times))
    return np.where(times < seconds[:, 1:2], values[:, :1], between)


def overtaking(means: np.ndarray, *, times: np.ndarray) -> float:
    """Return when the second of two curves [2, k] > 0 becomes and stays the lower one; ∞ if never, 0 if always.

    Their `times` are [k] or [2, k].
    """
    return averaging_time.crossing(*np.stack(np.broadcast_arrays(times, means), axis=1))


def reaching(means: np.ndarray, *, times: np.ndarray, goals: np.ndarray) -> float:
    """Return the mean over `goals` of the time that the first of two curves [2, k] needs, divided by the second's.

    The mean is geometric. It is ∞ if one of the curves does not reach one of the goals.
    """
    seconds = np.array([[averaging_time.time_to(np.stack([times, curve]), goal) for curve in means] for goal in goals])
    return float(np.exp(np.mean(np.log(seconds[:, 0] / seconds[:, 1])))) if np.all(np.isfinite(seconds)) else np.inf
