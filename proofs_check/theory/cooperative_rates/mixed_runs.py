"""Runs of variants that mix their parameter rows by W_k every H steps, with identical or heterogeneous workers.

For heterogeneous workers, gradients and `view_slopes` refer to each worker's own f_i,
and f is the mean of the f_i.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm, Oracle, Problem
from proofs_check import _stash, cases, settings, trajectory, two_samples, watched
from proofs_check.cases import Case
from proofs_check.claims import Bug, Bugs, Plant, Side
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import noise, planted, runs
from proofs_check.theory.cooperative_rates import instances, network

STEP_SIZE = 0.03125
"""α for the exact runs: 1/(16 L), with L = `SMOOTHNESS`."""

SMOOTHNESS = 2.0
"""The largest smoothness constant L among the objectives of the exact runs."""

MAX_TOSSES = 12
"""Coin tosses per exact run. Two workers then take six steps, which is a multiple of every period."""

SAMPLED_STEP_SIZE = 0.02
NUM_STEPS = 24
NUM_SEEDS = 200


def exact(
    *names: str,
    applies_to: runs.AppliesTo = runs.is_mixed,
    parts: Parts = instances.EXACT,
    step_size: float | Side = STEP_SIZE,
    is_tilted: bool = False,
    plant: Plant = watched.unchanged,
) -> Iterator[Case]:
    """Yield cases with two workers on objectives from `runs.objectives`, over all sample paths.

    Args:
        names: keys of `runs.objectives`.
        applies_to: predicate that selects algorithms by their declared arguments.
        parts: settings; each is tested with every variant that takes it.
        step_size: α, or a function that computes α from the result of
            `network.declared` with L = `SMOOTHNESS`.
        is_tilted: whether workers differ by `instances.TILT`.
        plant: plants a bug in each algorithm.
    """
    oracle = instances.tilted_oracle if is_tilted else two_samples.oracle
    applicable = runs.every(applies_to, parts=parts, num_workers=2)
    for setting, built in cases.subset(pair for pair in applicable if pair[0].arguments):
        alpha = _resolve_value(step_size, built, SMOOTHNESS)
        algorithm = plant(settings.build(setting, oracle, 2, alpha))
        for name in names:
            case = runs.on_paths(setting.name, algorithm, name, step_size=alpha, max_tosses=MAX_TOSSES)
            yield tilted(case, f"{setting.name} on {name}") if is_tilted else case


def _resolve_value(value: Any, algorithm: Algorithm, smoothness: float | None) -> Any:
    """Return `value`, or call it on the algorithm's declared constants if it is a function."""
    return value(network.declared(algorithm, smoothness)) if callable(value) else value


def tilted(case: Case, name: str) -> Case:
    """Return the case with ∇f_i(x_t^i) instead of ∇f(x_t^i), and with the heterogeneity of the f_i in its constants."""
    run = case.trajectory
    worker_slopes = run.view_slopes + np.asarray(instances.tilts(run.workers))
    tilt_sq = float(np.dot(instances.TILT, instances.TILT))
    return case._replace(
        setting=f"{name}, different workers, all {run.num_runs} paths",
        trajectory=run._replace(view_slopes=worker_slopes),
        constants=case.constants._replace(heterogeneity=tilt_sq, grad_second_moment=None),
    )


def with_moved_mean(objective: str, *, is_tilted: bool = False) -> Bugs:
    """Yield bugs in which mixing does not preserve the mean. They violate a hypothesis of every statement here."""
    for bug, plant, applies_to in (
        ("workers that add up their parameters", planted.summing, runs.is_late_average),
        ("columns of W that do not sum to 1", planted.from_the_first, runs.is_gossip),
    ):
        case = next(exact(objective, applies_to=applies_to, is_tilted=is_tilted, plant=plant))
        yield Bug(bug, case, expected="skipped")


def sampled(
    name: str,
    parts: Parts | None = None,
    *,
    step_size: float | Side = SAMPLED_STEP_SIZE,
    num_steps: int | Side = NUM_STEPS,
    has_own_schedules: bool = False,
) -> Iterator[Case]:
    """Yield cases on a problem of `instances.PROBLEMS`, over seeds.

    Args:
        name: label of the problem.
        parts: settings; each is tested with every variant that takes it. None for `instances.sampled()`.
        step_size: α, or a function that computes α from the result of `network.declared`.
        num_steps: T, or a function that computes T in the same way.
        has_own_schedules: whether each run draws its own mixings.
    """
    problem = instances.problem(name)
    applicable = runs.every(parts=instances.sampled() if parts is None else parts, num_workers=problem.num_workers)
    for setting, built in cases.subset([pair for pair in applicable if pair[0].arguments]):
        alpha, steps = (_resolve_value(value, built, problem.constants.smoothness) for value in (step_size, num_steps))
        yield _sampled_case(setting, name, alpha, steps, has_own_schedules)


@_stash.cache
def _sampled_case(
    setting: settings.Setting, name: str, step_size: float, num_steps: int, has_own_schedules: bool
) -> Case:
    problem = instances.problem(name)
    algorithm = settings.build(setting, problem.oracle, problem.num_workers, step_size)
    case = cases.of_seeds(
        f"{setting.name} on {name}",
        algorithm,
        problem,
        num_steps,
        NUM_SEEDS,
        step_size=step_size,
        has_own_schedules=has_own_schedules,
    )
    if problem.constants.heterogeneity == 0:
        return case
    worker_slopes = [slopes(case.trajectory.views[:, :, i], problem, i) for i in range(problem.num_workers)]
    return case.seeing(view_slopes=np.stack(worker_slopes, axis=2))


def slopes(points: np.ndarray, problem: Problem, worker: int) -> np.ndarray:
    """Return ∇f_i at points [..., d], computed as ∇f on the data of worker i alone."""
    with float64_on_cpu():
        data = pytrees.take(problem.data, slice(worker, worker + 1))
        _, grads = trajectory.evaluated(points.reshape(-1, points.shape[-1]), data, objective=problem.objective)
        return grads.reshape(points.shape)


def build(
    arguments: Mapping[str, Any], *, num_workers: int, oracle: Oracle = two_samples.oracle, step_size: float = 1.0
) -> Algorithm:
    """Build the first variant that takes all of the arguments and mixes its rows."""
    for setting, _ in runs.every(parts={"": arguments}, num_workers=num_workers):
        if setting.arguments:
            return settings.made(setting, oracle, num_workers, step_size)
    raise settings.NoVariant(f"no variant takes {sorted(arguments)} and mixes its rows")


def on_noise(
    name: str, arguments: Mapping[str, Any], num_workers: int, num_steps: int, plant: Plant = watched.unchanged
) -> Case:
    """Run the first variant that takes these arguments on gradients that are pure noise; see `noise.alone`."""
    algorithm = plant(build(arguments, num_workers=num_workers))
    return noise.alone(name, algorithm, step_size=1.0, num_steps=num_steps)
