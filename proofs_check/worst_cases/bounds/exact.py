"""Exact worst-case gradients of a setting, from the ledgers of many schedules.

They exist if the variant is linear in its gradients; see `ledger`. For all other
variants, `search` uses gradient ascent. If a setting has only one schedule, its ledger
gives an upper bound for all of its runs.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Algorithm
from proofs_check import kinds, traced
from proofs_check.own import evaluation
from proofs_check.worst_cases import ledger
from proofs_check.worst_cases.bounds import instances
from proofs_check.worst_cases.bounds.instances import HardestInstance
from proofs_check.worst_cases.ledger import Ledger

KIND = "gradients"
"""The kind of instances that ledgers apply to."""


class WorstSchedule(NamedTuple):
    """The schedule with the largest ‖x_t - v_t^i‖ for gradients of norm 1."""

    seed: int
    ledger: Ledger
    largest_staleness: int
    """The largest staleness in any of the schedules, steps."""


def worst(algorithm: Algorithm, seeds: Sequence[int]) -> WorstSchedule | str:
    """Return the worst schedule, or why an algorithm, built with `ledger.oracle`, is not linear."""
    ledgers: list[Ledger] = []
    for seed in seeds:
        weights = _record_ledger(algorithm, seed, is_tested=not ledgers)
        if isinstance(weights, str):
            return weights
        ledgers.append(weights)
    distances = np.array([weights.largest_distances.max() for weights in ledgers])
    index = _first_largest(distances)
    return WorstSchedule(seeds[index], ledgers[index], max(int(weights.staleness.max()) for weights in ledgers))


def instance(setting: str, step_size: float, found: WorstSchedule) -> HardestInstance | None:
    """Run and return the instance with the worst gradients; None if an instance cannot represent them.

    An instance has one gradient for each worker and step, which is not enough if a worker computes two gradients in a
    step that need different signs.
    """
    distances = found.ledger.largest_distances
    step, slot = (int(index) for index in np.unravel_index(_first_largest(distances), distances.shape))
    signs = found.ledger.worst_signs(step, slot, kinds.NUM_WORKERS)
    if signs is None:
        return None

    direction = np.full(kinds.NUM_COORDINATES, kinds.NUM_COORDINATES**-0.5)  # the same norm in each layer
    variables = {"gradients": signs[..., None] * direction}
    untested = HardestInstance(KIND, setting, step_size, found.seed, np.nan, step, slot, variables)
    tested = untested._replace(ratio=instances.replay(untested))
    algorithm = instances.build(KIND, setting, step_size)
    predicted = distances[step, slot] ** 2 / instances.bound(kinds.KINDS[KIND], algorithm)
    return with_tree_distances(tested) if np.isclose(tested.ratio, predicted, rtol=ledger.ROUNDING, atol=0) else None


def limit(instance: HardestInstance) -> float | tuple[str, ...]:
    """Return the largest ratio of any gradients in the setting of an instance, or all reasons why it is unknown."""
    if instance.kind != KIND:
        return ("only given gradients have an exact search",)

    statement = instances.statement(KIND, instance.setting, instance.step_size)
    method = statement.methods[instance.setting]
    algorithm = instances.build(KIND, instance.setting, instance.step_size)
    weights = _record_ledger(build(instance.setting, instance.step_size), instance.seed)

    reasons = []
    if not evaluation.has_one_schedule(statement, method):
        reasons.append("its program reads the key of the schedule")
    if evaluation.paths_of(statement, method).num_runs > 1:
        reasons.append("its program reads the key of the samples")
    if isinstance(weights, str):
        return (*reasons, weights)
    if reasons:
        return tuple(reasons)

    if np.abs(weights.params[:-1, None, 0] - weights.views[..., 0]).max() > ledger.ROUNDING:
        return ("the distances of its views depend on x_0",)
    if not _ledger_predicts_run(algorithm, weights):
        return (f"it has other weights for d = {kinds.NUM_COORDINATES} than for many parameters",)
    return float(weights.largest_distances.max()) ** 2 / instances.bound(kinds.KINDS[KIND], algorithm)


def _ledger_predicts_run(algorithm: Algorithm, weights: Ledger) -> bool:
    """Return whether a ledger, recorded with d = 1 + T k, predicts a random run in the dimension that instances use."""
    kind = kinds.KINDS[KIND]
    shape = (kinds.NUM_STEPS, kinds.NUM_WORKERS, kinds.NUM_COORDINATES)
    gradients = np.random.default_rng(0).uniform(-1, 1, shape) / kinds.NUM_COORDINATES
    with float64_on_cpu():
        degrees = traced.degrees(
            lambda variables: kind.roll(algorithm, variables, jnp.asarray(0)), [{KIND: gradients}], [1]
        )
    run = kinds.lay_out(kind, algorithm, {KIND: gradients}, 0)
    predicted = np.tensordot(weights.differences, gradients[np.arange(kinds.NUM_STEPS)[:, None], weights.workers], 2)
    is_same = np.allclose(run.params[0, :-1, None] - run.views[0], predicted, rtol=0, atol=ledger.ROUNDING * run.scale)
    return is_same and max(jax.tree.leaves((degrees.params, degrees.info.views))) <= 1


def with_tree_distances(instance: HardestInstance) -> HardestInstance:
    """Return an instance with the largest and the mean tree distance of its schedule; None where it is not defined."""
    if instance.kind != KIND:
        return instance
    weights = _record_ledger(build(instance.setting, instance.step_size), instance.seed)
    distances = None if isinstance(weights, str) else weights.tree_distances
    if distances is None or not len(distances):
        return instance._replace(largest_tree_distance=None, mean_tree_distance=None)
    return instance._replace(largest_tree_distance=int(distances.max()), mean_tree_distance=float(distances.mean()))


def build(setting: str, step_size: float) -> Algorithm:
    """Build the algorithm of a setting for `worst`."""
    return instances.build(KIND, setting, step_size, ledger.oracle)


def _record_ledger(algorithm: Algorithm, seed: int, *, is_tested: bool = True) -> Ledger | str:
    return ledger.record(
        algorithm, num_steps=kinds.NUM_STEPS, seed=seed, num_layers=kinds.num_layers(algorithm), is_tested=is_tested
    )


def _first_largest(values: np.ndarray) -> int:
    """Return the flat index of the first value that is the largest one up to rounding."""
    return int(np.argmax(values >= values.max() * (1 - ledger.ROUNDING)))
