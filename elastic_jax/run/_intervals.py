"""Choose how often `train` and `run.tune` measure the objective.

Each measurement needs a pass over all training data. If a run of `train` is too short
to afford any between its start and its end, it measures a sample, see `_final_pass`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax

from elastic_jax import _engine, costs
from elastic_jax._core import arguments, limits
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.run._storage import run_folder

DEFAULT = 10
MAX_SHARE = 0.1
"""Share of a run's floating-point operations that the objective may take by default."""
FEW_FLOPS = 1e12
"""Total operations of all measurements below which saving is not worthwhile.

They take about half a minute on one core.
"""
NUM_AT_END = 2
"""Every run measures the objective before and after its last step."""


class Interval(NamedTuple):
    """The steps between two measurements."""

    every: int
    is_chosen: bool
    """If not, a costly objective may be measured less often than in every tenth measurement."""

    @classmethod
    def of(cls, name: str, every: int | None) -> Interval:
        """Check the argument of this name; None gives the default."""
        return cls(DEFAULT, False) if every is None else cls(arguments.positive_integer(name, every), True)

    def at(self, every: int) -> Interval:
        """Return the interval with another length, of at least one step."""
        return self._replace(every=max(1, every))

    @property
    def of_objective(self) -> int:
        """The steps between two measurements of a cheap objective."""
        return min(10 * self.every, limits.LARGEST)


def choose_for_objective(
    interval: Interval, num_steps: int, algorithm: Algorithm, params: Params, problem: Problem, run_dir: Path
) -> int:
    """Return the number of steps between two measurements of the objective, a multiple of `interval.of_objective`."""
    if interval.is_chosen:
        return interval.of_objective
    if (stored := run_folder.read_run_record(run_dir)) is not None:
        return int(stored.get("metrics", {}).get("objective", {}).get("every", interval.of_objective))
    flops = count_flops(problem.objective, params, problem.data)
    return affordable(interval, num_steps, algorithm, params, problem, flops)


def affordable(
    interval: Interval, num_steps: int, algorithm: Algorithm, params: Params, problem: Problem, objective_flops: float
) -> int:
    """Return the interval at which measurements of this cost take at most `MAX_SHARE`."""
    usual = interval.of_objective
    if objective_flops * num_steps / usual <= FEW_FLOPS:
        return usual
    key = jax.random.key(0)
    step_flops = count_flops(algorithm.step, key, jax.eval_shape(algorithm.init, key, params), problem.data)
    steps_per_measurement = (1 / MAX_SHARE - 1) * objective_flops / step_flops
    num_affordable = max(1, num_steps // steps_per_measurement - NUM_AT_END)
    # a short run keeps its interval when it is extended
    spacing = max(num_steps / num_affordable, steps_per_measurement)
    return min(usual * math.ceil(spacing / usual), limits.LARGEST)


def count_flops(function: Callable[..., Any], *args: Any) -> float:
    """Return the floating-point operations of a call."""
    with _engine.switched(False):  # its rewrites would make the count depend on the device
        cost = costs.of(jax.make_jaxpr(function)(*args))
    return cost.flops + cost.flops_bfloat16
