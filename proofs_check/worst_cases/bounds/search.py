"""Search for worst-case instances: screen many random starts, then improve the best ones by gradient ascent.

The objective is the maximum of E‖x_t - v_t^i‖² over steps and workers, as a function of
all variables of an instance. `climbing.climb` differentiates it through all steps of
the run. Each start has its own random schedule, so that screening also searches over
delays, crashes, drops and incomplete reads. The search only proposes an instance. Its
ratio is measured in a fresh run, and `verdicts` judges it.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import arguments, pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from proofs_check import cases, evidence, kinds
from proofs_check.kinds import KINDS, Kind, Variables
from proofs_check.own import evaluation
from proofs_check.settings import made
from proofs_check.worst_cases import ledger
from proofs_check.worst_cases.bounds import exact, instances, verdicts
from proofs_check.worst_cases.bounds.instances import HardestInstance
from proofs_check.worst_cases.climbing import FAST, climb, highest_first

TIGHT = evidence.TIGHT
ROUNDING = ledger.ROUNDING
LARGEST_STEP_SIZE = 16.0
"""Upper end of the search for the largest α that has a bound, for L = 1."""

LARGEST_SEED = 2**62
"""The largest allowed seed; the seeds that follow it still fit into 64 bits."""


class SearchSizes(NamedTuple):
    """The size of a search."""

    num_screened: int = 192
    """Number of starts, each with its own schedule, that are evaluated once."""
    num_climbed: int = 12
    """Number of the best starts that are improved by gradient ascent."""
    num_ascents: int = 200
    """Number of ascent steps from each of them."""


SIZES = SearchSizes()


def settings(kind: str) -> Iterator[str]:
    """Yield the settings whose variant declares a positive bound for the constants of this kind."""
    spec = KINDS[arguments.one_of("kind", kind, KINDS)]
    with float64_on_cpu():
        for setting in instances.tried():
            bound = instances.bound(spec, made(setting, spec.oracle, spec.num_workers, instances.STEP_SIZE / 4))
            if 0 < bound < float("inf"):
                yield setting.name


def best(kind: str, setting: str, *, sizes: SearchSizes = SIZES, seed: int = 0) -> HardestInstance | str:
    """Return the instance that comes closest to the bound of a setting.

    For the kind "gradients", the worst gradients are exact for each schedule if the variant is linear in them; see
    `exact`. Otherwise they are found by gradient ascent. The gradients of `kinds.uneven_sequences` are tried as well.

    Return the reason as text if the bound is an average over schedules, or if every view is x_t with so few workers.

    Args:
        kind: a key of `kinds.KINDS`.
        setting: one of `settings(kind)`.
        sizes: the size of the search; all numbers >= 1, and `num_climbed` <= `num_screened`.
        seed: the seed of the starts, in [0, `LARGEST_SEED`]; schedule number j has the seed `seed` + j.
    """
    arguments.one_of("kind", kind, KINDS)
    for name, value in sizes._asdict().items():
        arguments.positive_integer(name, value)
    arguments.integer("num_climbed", sizes.num_climbed, low=1, high=sizes.num_screened)
    arguments.integer("seed", seed, low=0, high=LARGEST_SEED)

    instance = _search(kind, setting, sizes, seed)
    if kind != exact.KIND:
        return instance
    if isinstance(instance, str):  # views may differ from x_t only if gradients are uneven
        uneven = _worst_uneven(setting, seed)
        return uneven if uneven.ratio > 1 and verdicts.judged(uneven).verdict == "exceeded" else instance
    uneven = _worst_uneven(setting, instance.seed)
    return uneven if uneven.ratio > instance.ratio * (1 + ROUNDING) else instance


def _worst_uneven(setting: str, seed: int) -> HardestInstance:
    """Return the worst of `kinds.uneven_sequences` for one schedule. Ascent steps are too coarse to find them."""
    with float64_on_cpu():
        step_size = _largest_step_size(exact.KIND, setting)
    candidates = [
        instances.measured(
            HardestInstance(exact.KIND, setting, step_size, seed, np.nan, 0, 0, {"gradients": gradients})
        )
        for gradients in kinds.uneven_sequences()
    ]
    return max(candidates, key=lambda instance: np.nan_to_num(instance.ratio))


def _search(kind: str, setting: str, sizes: SearchSizes, seed: int) -> HardestInstance | str:
    """Return the exact worst instance, or else the result of gradient ascent, or the reason why there is none."""
    spec = KINDS[kind]
    with float64_on_cpu():
        step_size = _largest_step_size(kind, setting)
        algorithm = instances.build(kind, setting, step_size)
        if kind == exact.KIND:
            statement = instances.statement(kind, setting, step_size)
            has_one_schedule = evaluation.has_one_schedule(statement, statement.methods[setting])
            seeds_tried = range(seed, seed + (1 if has_one_schedule else sizes.num_screened))
            worst = exact.worst(exact.build(setting, step_size), seeds_tried)
            if not isinstance(worst, str):
                if reason := _reason_to_skip(algorithm, worst.ledger.largest_distances, worst.largest_staleness):
                    return reason
                if instance := exact.instance(setting, step_size, worst):
                    return instance

        starts = spec.starts(sizes.num_screened, np.random.default_rng(seed))
        starts = jax.vmap(spec.allowed)(jax.tree.map(jnp.asarray, starts))
        seeds = seed + jnp.arange(sizes.num_screened)
        heights, staleness = jax.jit(partial(_screen, kind=spec, algorithm=algorithm))(starts, seeds)
        if reason := _reason_to_skip(algorithm, heights, int(staleness.max())):
            return reason

        # evaluating many starts is cheap, ascent is expensive
        highest = highest_first(heights)[: sizes.num_climbed]
        best_starts, seeds = pytrees.take((starts, seeds), highest)
        climbed, final_heights = jax.device_get(_climb(best_starts, seeds, spec, algorithm, sizes.num_ascents))

    index = int(np.argmax(final_heights))
    variables = pytrees.take(climbed, index)
    return instances.measured(HardestInstance(kind, setting, step_size, int(seeds[index]), np.nan, 0, 0, variables))


def _reason_to_skip(algorithm: Algorithm, distances: Any, staleness: int) -> str | None:
    """Return the reason why a bound cannot be approached, given distances of views and the largest staleness."""
    if averages := cases.averages_over(algorithm, staleness):
        return f"the bound is an average over all that `{averages[0]}` can draw, and a single run may exceed it"
    return None if distances.any() else f"with {algorithm.num_workers} workers every view is x_t in all runs tried"


def _largest_step_size(kind: str, setting: str) -> float:
    """Return the largest α with a declared bound, to nine digits; `instances.STEP_SIZE` if every α has one."""
    spec = KINDS[kind]
    chosen = instances.setting_of(setting)

    def has_bound(step_size: float) -> bool:
        return instances.bound(spec, made(chosen, spec.oracle, spec.num_workers, step_size)) < float("inf")

    if has_bound(LARGEST_STEP_SIZE):
        return instances.STEP_SIZE
    low = instances.STEP_SIZE / 4
    high = LARGEST_STEP_SIZE
    while high - low > 1e-9 * low:
        middle = (low + high) / 2
        if has_bound(middle):
            low = middle
        else:
            high = middle
    return low


def _screen(starts: Variables, seeds: Array, *, kind: Kind, algorithm: Algorithm) -> tuple[Array, Array]:
    """Return the objective at each start, and the largest staleness in its schedule."""

    def evaluate_start(inputs: tuple[Variables, Array]) -> tuple[Array, Array]:
        variables, seed = inputs
        rollout = kind.roll(algorithm, variables, seed)
        return jnp.max(kinds.mean_distances_sq(rollout)), jnp.max(rollout.info.staleness)

    return lax.map(evaluate_start, (starts, seeds), batch_size=16)


@partial(jit_fast_compile, options=FAST, static_argnums=(2, 3, 4))
def _climb(
    starts: Variables, seeds: Array, kind: Kind, algorithm: Algorithm, num_ascents: int
) -> tuple[Variables, Array]:
    """Return the variables that gradient ascent reaches from m starts, [m, ...], and their objective, [m]."""

    def height(variables: Variables, seed: Array) -> Array:
        return jnp.max(kinds.distances_sq(kind, algorithm, kind.allowed(variables), seed))

    climbed, heights = climb(height, dict(starts), seeds[None], num_ascents=num_ascents)
    return jax.vmap(kind.allowed)(climbed), heights
