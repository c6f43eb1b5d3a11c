"""Choose how often `train` and `sweep` measure the objective.

Each measurement needs a pass over all training data. If a run of `train` is too short
to afford any between its start and its end, it measures a sample, see `_final_pass`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from elastic_jax import _engine, costs, stacked
from elastic_jax._core import limits
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.cli import _final_pass
from elastic_jax.cli.flags import DefaultInterval, Flags
from elastic_jax.run._results import SAMPLED
from elastic_jax.run._storage import run_folder

MAX_SHARE = 0.1
"""Share of a run's floating-point operations that the objective may take by default."""
FEW_FLOPS = 1e12
"""Total operations of all measurements below which saving is not worthwhile.

They take about half a minute on one core.
"""
NUM_AT_END = 2
"""Every run measures the objective before and after its last step."""


def choose_for_objective(flags: Flags, algorithm: Algorithm, params: Params, problem: Problem, run_dir: Path) -> int:
    """Return the number of steps between two measurements of the objective.

    It is a multiple of 10 × `--measure-every`.
    """
    usual = min(10 * flags.measure_every, limits.LARGEST)
    if not isinstance(flags.measure_every, DefaultInterval):
        return usual
    if stored := run_folder.read_config(run_dir / run_folder.CONFIG):
        return int(stored["run"].get("metrics", {}).get("objective", {}).get("every", usual))
    flops = _count_flops(problem.objective, params, problem.data)
    return _affordable_interval(flags, algorithm, params, problem, flops)


def choose_for_sample(
    flags: Flags, algorithm: Algorithm, params: Params, problem: Problem, run_dir: Path, objective_every: int
) -> int | None:
    """Return the number of steps between two measurements of the sampled objective.

    The result is None if the run measures the whole objective, every `objective_every`
    steps.
    """
    if (stored := run_folder.read_run_record(run_dir)) is not None:
        every: int | None = stored.get("metrics", {}).get(SAMPLED, {}).get("every")
        return every
    is_short = isinstance(flags.measure_every, DefaultInterval) and objective_every > flags.num_steps
    if not (is_short and _final_pass.is_possible(problem)):
        return None
    if (1 + NUM_AT_END) * _count_flops(problem.objective, params, problem.data) <= FEW_FLOPS:
        return None
    flops = _count_flops(_final_pass.sample_objective(problem), params, _final_pass.sample_of(problem))
    return _affordable_interval(flags, algorithm, params, problem, flops)


def flops_per_parameter(problem: Problem, params: Params) -> float:
    """Return the operations with which the objective measures one example, per parameter."""
    sample = _final_pass.sample_of(problem)
    num_examples = math.prod(jax.tree.leaves(sample.examples)[0].shape[:2])
    flops = _count_flops(_final_pass.sample_objective(problem), params, sample)
    return flops / num_examples / max(1, stacked.num_elements(params))


def _affordable_interval(
    flags: Flags, algorithm: Algorithm, params: Params, problem: Problem, objective_flops: float
) -> int:
    """Return the interval at which measurements of this cost take at most `MAX_SHARE`."""
    usual = min(10 * flags.measure_every, limits.LARGEST)
    if objective_flops * flags.num_steps / usual <= FEW_FLOPS:
        return usual
    key = jax.random.key(0)
    step_flops = _count_flops(algorithm.step, key, jax.eval_shape(algorithm.init, key, params), problem.data)
    steps_per_measurement = (1 / MAX_SHARE - 1) * objective_flops / step_flops
    num_affordable = max(1, flags.num_steps // steps_per_measurement - NUM_AT_END)
    # a short run keeps its interval when it is extended
    interval = max(flags.num_steps / num_affordable, steps_per_measurement)
    return min(usual * math.ceil(interval / usual), limits.LARGEST)


def _count_flops(function: Callable[..., Any], *args: Any) -> float:
    with _engine.switched(False):  # its rewrites would make the count depend on the device
        cost = costs.of(jax.make_jaxpr(function)(*args))
    return cost.flops + cost.flops_bfloat16
