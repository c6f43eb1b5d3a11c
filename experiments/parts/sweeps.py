"""Sweep step sizes with one compiled program, and find the best one by a line search.

The step size is an argument of the program instead of a constant, so that one compiled program serves all step sizes:
the oracle returns α g, and the algorithm is built with a step size of 1.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Constants, Info, Problem, PyTree, step_key
from elastic_jax.data import for_validation as for_validation
from experiments.parts import arrangements, record

Cost = Callable[[Array, Info], Array]
"""`cost(total, info)` adds the cost of a step to a running total, float32[]."""


Tracer = Callable[[PyTree, Array, int], tuple[Array, ...]]
"""A compiled function of (data, step sizes [A], run number)."""


class PowersOfTwo:
    """A grid of step sizes: a base class for a `Config` with the field `exponents`."""

    exponents: tuple[int, ...]

    @property
    def step_sizes(self) -> np.ndarray:
        """Return 2^-k for each exponent k: float[A]."""
        return 2.0 ** -np.array(self.exponents, float)


def sweepable(problem: Problem) -> Problem:
    """Return `problem` with gradients α g. It takes its data from `with_step_size`, and its constants are unknown."""

    def oracle(keys: Array, views: PyTree, data: PyTree, workers: Array, /) -> tuple[Array, PyTree]:
        inner_data, step_sizes = data
        losses, grads = problem.oracle(keys, views, inner_data, workers)
        return losses, stacked.scale_rows(step_sizes[workers], grads)

    return problem._replace(
        oracle=oracle,
        data=with_step_size(problem, 1.0),
        objective=lambda params, data: problem.objective(params, data[0]),
        constants=Constants(),
    )


def with_step_size(problem: Problem, step_size: float) -> PyTree:
    """Return the data of `sweepable(problem)`: (data, α for each worker, float[n])."""
    return problem.data, jnp.full(problem.num_workers, step_size, jnp.float32)


def tracer(
    build: Callable[..., Algorithm],
    problem: Problem,
    costs: Sequence[Cost],
    values: Callable[..., Any],
    grid: range,
    seed: int,
) -> Tracer:
    """Return one program for all runs and step sizes of a variant's `build`, on a linear model that starts at 0.

    The program returns an [A, m] array for each result of `values(model, data)`, and
    then one for the running total of each of `costs`. They are measured after each of m
    blocks of steps, whose first steps are in `grid`.
    """
    algorithm = build(sweepable(problem).oracle, num_workers=problem.num_workers, step_size=1.0)
    params = jnp.zeros(arrangements.param_shapes(problem).shape, jnp.float32)

    def run_seed(data: PyTree, step_size: Array, number: Any) -> tuple[Array, ...]:
        key = jax.random.fold_in(jax.random.key(seed), number)
        swept_data = data, jnp.full(algorithm.num_workers, step_size, jnp.float32)

        def step(t: Array, carry: Any) -> Any:
            state, info = algorithm.step(step_key(key, t), carry[0], swept_data)
            return state, [add(total, info) for add, total in zip(costs, carry[1], strict=True)]

        def run_block(carry: Any, first: Array) -> tuple[Any, tuple[Array, ...]]:
            state, totals = carry = lax.fori_loop(first, first + grid.step, step, carry)
            return carry, (*values(stored.model(state, algorithm.global_params(state)), data), *totals)

        start = algorithm.init(key, params), [jnp.zeros((), jnp.float32)] * len(costs)
        return lax.scan(run_block, start, jnp.asarray(grid, jnp.int32))[1]

    return jax.jit(jax.vmap(run_seed, (None, 0, None)))


def search(cost: Callable[[float], float], start: float) -> dict[float, float]:
    """Double or halve the step size until the lowest cost lies between two higher ones. Return {step size: cost}.

    Args:
        cost: function of the step size; not finite if the run diverges.
        start: the first step size, > 0. The cost must be finite at `start` or at half of it.
    """
    costs = {start: _finite_or_inf(cost(start))}
    best = start
    for factor in (2.0, 0.5):
        while best * factor not in costs:
            new_cost = costs[best * factor] = _finite_or_inf(cost(best * factor))
            # The smaller step size wins a tie, so it needs a neighbour too; a plateau ends the search.
            wins_tie = factor < 1 and new_cost == costs[best] and list(costs.values()).count(new_cost) == 2
            if new_cost >= costs[best] and not wins_tie:
                break
            best *= factor
    return dict(sorted(costs.items()))


def kept_search(run_dir: Path, name: str, cost: Callable[[float], float], start: float) -> dict[float, float]:
    """Run `search`, or read its result from the run folder. Each trial is also stored as a piece."""

    def run_search() -> record.Arrays:
        costs = search(partial(kept_trial, run_dir, name, cost), start)
        return {"step_sizes": np.array(list(costs)), "losses": np.array(list(costs.values()))}

    sizes, costs = record.kept(run_dir, name, run_search, is_lasting=True).values()
    return dict(zip(sizes.tolist(), costs.tolist(), strict=True))


def kept_trial(run_dir: Path, name: str, cost: Callable[[Any], float], value: float) -> float:
    """Return `cost(value)`, or read it from the run folder."""
    return float(record.kept(run_dir, f"{name}_at_{value:g}", lambda: {"cost": cost(value)}, is_lasting=True)["cost"])


def best(costs: Mapping[float, float]) -> float:
    """Return the step size with the lowest cost."""
    return min(costs, key=costs.__getitem__)


def _finite_or_inf(cost: float) -> float:
    return cost if math.isfinite(cost) else math.inf
