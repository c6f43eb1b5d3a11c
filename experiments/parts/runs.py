"""Run an algorithm for one or all seeds of a configuration."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from elastic_jax import base, run
from elastic_jax._core import pytrees
from experiments.parts import jobs, sweeps

CHEAP = {"check": "every_step"}
"""An option for runs with very cheap steps, which avoids compiling a second program."""
Runs = Callable[[float, int, int], run.Result]
"""`runs(step size, key, number of seeds)`. All calls share one compiled program."""


def train(algorithm: base.Algorithm, params: base.Params, data: base.PyTree, **options: Any) -> run.Result:
    """Call `run.run`. Inside a piece, the run gets a checkpoint folder from which it can resume."""
    return run.run(algorithm, params, data, **jobs.run_options() | options)


def of_seeds(algorithm: base.Algorithm, problem: base.Problem, config: Any, **others: Any) -> run.Result:
    """Run `config.num_seeds` seeds from one starting point; arguments of `run.run` in `others` take precedence."""
    defaults = {
        "params": start(problem, config.seed),
        "key": jax.random.key(config.seed + 1),
        "seeds": config.num_seeds,
    }
    return train(algorithm, data=problem.data, **defaults | others)


def of_one(algorithm: base.Algorithm, problem: base.Problem, number: int, *, seed: int, **others: Any) -> run.Result:
    """Run seed `number` from its own starting point."""
    return train(algorithm, problem.init(key_of(seed, number)), problem.data, key=key_of(seed + 1, number), **others)


def at_step_sizes(algorithm: base.Algorithm, problem: base.Problem, config: Any, **others: Any) -> Runs:
    """Return the `Runs` of an algorithm built for `sweeps.sweepable(problem)`. Runs that diverge are not stopped."""

    def runs(step_size: float, key: int, num_seeds: int) -> run.Result:
        swept = problem._replace(data=sweeps.with_step_size(problem, step_size))
        options = {"key": jax.random.key(key), "seeds": num_seeds, "on_divergence": "continue", **others}
        return of_seeds(algorithm, swept, config, **options)

    return runs


def evaluated(problem: base.Problem, params: base.Params) -> dict[str, np.ndarray]:
    """Return {held-out metric: float64[S]} for the parameters [S, ...] of all seeds."""
    seeds = range(len(jax.tree.leaves(params)[0]))
    scores = [problem.evaluate(pytrees.take(params, seed)) for seed in seeds]
    return {name: np.array([float(seed_scores[name]) for seed_scores in scores]) for name in scores[0]}


def start(problem: base.Problem, seed: int = 0) -> base.Params:
    """Return the starting point of a seed."""
    return problem.init(jax.random.key(seed))


def key_of(seed: int, number: int) -> jax.Array:
    """Return the PRNG key of run `number`, derived from `seed`."""
    return run.seed_key(jax.random.key(seed), number)
