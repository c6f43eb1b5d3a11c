"""Improve the worst problems of a scan by gradient ascent.

The height of a problem is E left / E right; see `evaluation.closeness`. JAX
differentiates it through all steps of the run, with respect to the function, its noise
and the start. For statements about arbitrary bounded gradients, it differentiates with
respect to the gradients themselves. This works for every statement and method,
including noise, random compressors, averages over schedules, adaptive step sizes, and
sides that read f at any point.

Half of the ascents maximise the highest entry ("place") of the ratio. The others
maximise one entry each, since an entry where the claim is true and tight would hide one
where it is false.

The result can fall short of the worst case, for example with momentum.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims, rewritten
from proofs_check.own import evaluation, functions, members
from proofs_check.own.evaluation import Sides
from proofs_check.own.functions import Family, Member
from proofs_check.own.paths import Paths
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import Found, scans
from proofs_check.worst_cases.climbing import FAST, Variables, climb, highest_first
from proofs_check.worst_cases.scans import Scan

BATCH = 64
"""Number of runs per ascent step if the expectation needs more. They are a random subset of paths, or fresh seeds."""
NUM_BATCHES = 16
"""Number of seed batches that the ascent cycles through: enough that it cannot overfit their schedules."""
WORK = 40_000_000
"""Budget for the total number of gradient entries in all ascent steps. Larger problems get fewer steps."""


class AscentSizes(NamedTuple):
    """The size of a search."""

    num_screened: int | None = None
    """Number of random problems, each with its own schedule, that are run once; None lets `scans.scan` choose."""
    num_climbed: int = 8
    """Number of the worst screened problems that are improved by gradient ascent."""
    num_ascents: int = 200
    """Number of ascent steps for each of these problems."""


def search(statement: Statement, method: Method, *, sizes: AscentSizes | None = None, seed: int = 0) -> Found | str:
    """Search for the problem on which a method comes closest to violating a statement.

    Args:
        statement: as `statements.load` returns it.
        method: one of its methods.
        sizes: the size of the search; all numbers >= 1, and `num_climbed` <= `num_screened`. None for a search
            that takes about 10 s.
        seed: >= 0, the seed of the random problems and their schedules.

    Returns:
        The worst problem found. Its ratio is measured in a fresh run, with new samples
        if expectations are estimated. If a side reads a value that these problems do
        not have, a string with the reason is returned instead.
    """
    paths = evaluation.paths_of(statement, method)
    family = members.family(statement)
    sizes = sizes or _default_sizes(statement, paths)
    scanned = scans.scan(statement, method, seed, sizes.num_screened)
    if isinstance(scanned, str):
        return scanned

    batch = scanned.members
    seeds = scanned.seeds
    best = scanned.worst
    if np.isfinite(scanned.heights).any():  # or else the sides are 0 or infinite everywhere, up to rounding
        start_indices, places = _choose_starts(scanned, sizes.num_climbed)
        starts = scans.rows(scanned.variables, start_indices)
        seeds = np.tile(seeds[start_indices], 2)
        with claims.as_numpy():
            inputs = *batches(paths, scanned.seeds[start_indices]), places.reshape(-1, *scanned.counts.shape)
            is_undefined = bool(np.isinf(scanned.ratios).all(axis=0).any())
            climbed = jax.device_get(
                _climb(
                    starts,
                    *inputs,
                    statement=statement,
                    method=method,
                    family=family,
                    num_ascents=sizes.num_ascents,
                    is_undefined=is_undefined,
                )
            )

        # the starts remain candidates, since an ascent can end below its start
        candidates = scans.constrained(statement, climbed), scans.rows(batch, start_indices)
        batch = pytrees.concatenate_on_host(candidates)
        ratios = scans.measure(statement, method, family, batch, paths._replace(batch=1), seeds)
        best = scanned._replace(seeds=seeds, decades=np.tile(scanned.decades[start_indices], 2), ratios=ratios).worst
    return measured(statement, method, family, scans.rows(batch, best), int(seeds[best]))


def _default_sizes(statement: Statement, paths: Paths) -> AscentSizes:
    largest = AscentSizes(None, 64, 300) if paths.num_runs == 1 else AscentSizes()
    affordable_steps = WORK // scans.work(statement, paths._replace(num_runs=min(paths.num_runs, BATCH)))
    num_climbed = int(np.clip(affordable_steps // largest.num_ascents, 4, largest.num_climbed))
    return AscentSizes(None, num_climbed, int(np.clip(affordable_steps // num_climbed, 32, largest.num_ascents)))


def _choose_starts(scanned: Scan, num_starts: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the starting problems, int[num_starts], and the entries that each maximises, bool[num_starts, places]."""
    heights = scanned.heights
    problems = np.arange(len(heights))
    places = np.flatnonzero(np.isfinite(heights).any(axis=0))

    # The same number from each kind of start. Unusual ones are often special points that an ascent cannot leave, so
    # they are taken a third as often, unless one is clearly the worst.
    is_unusual = 2 * problems >= len(problems)
    peaks = heights.max(axis=1)
    kinds = problems % members.NUM_KINDS + members.NUM_KINDS * is_unusual
    ordered = highest_first(peaks)
    ranks = np.empty(len(heights))
    for kind in np.unique(kinds):
        same_kind = ordered[kinds[ordered] == kind]
        ranks[same_kind] = np.arange(len(same_kind))
    ranks[is_unusual] = 3 * ranks[is_unusual] + 0.5
    usual_peak = peaks[~is_unusual].max()
    if usual_peak < peaks.max() and not np.isclose(usual_peak, peaks.max(), rtol=0.05, atol=0):
        ranks[ordered[0]] = -1

    # half of the ascents follow a single place each, taking the places in turn from the highest down
    num_single = num_starts // 2 if len(places) > 1 else 0
    highest = ordered[np.argsort(ranks[ordered], kind="stable")][: num_starts - num_single]
    places = places[highest_first(heights[:, places].max(axis=0))]
    places_and_ranks = [(places[j % len(places)], j // len(places)) for j in range(num_single)]
    single_place_starts = np.array([highest_first(heights[:, place])[rank] for place, rank in places_and_ranks], int)
    masks = [*np.isfinite(heights[highest]), *(np.arange(heights.shape[1]) == place for place, _ in places_and_ranks)]
    return np.append(highest, single_place_starts), np.stack(masks)


def height(statement: Statement, sides: Sides, counts: Any = True) -> Array:
    """Return the largest E left / E right among the entries that `counts` selects, adjusted by `scans.reduced`."""
    return scans.reduced(statement, evaluation.closeness(sides, counts), sides.second_moment)


def measured(statement: Statement, method: Method, family: Family, member: Member, seed: int) -> Found | str:
    """Rerun a problem, scaling it down until its gradients satisfy the statement's second-moment bound.

    Return the reason as a string if they never do. The gradients of adaptive methods
    need not shrink with the problem.
    """
    limit = statement.constants.grad_second_moment
    way = f"gradient ascent over {family.name}"
    if limit is None or family.evaluate is None:
        return scans.measured(statement, method, family, member, seed, way)

    paths = evaluation.paths_of(statement, method)
    limit *= 1 + 1e-9 if paths.is_exact else 0.98  # other samples must keep to it, too
    for attempt in range(10):
        sides = evaluation.of_members(statement, method, family, scans.rows(member, None), paths, seed=seed)
        moment = float(sides.second_moment[0])
        if moment <= limit:
            return scans.measured(statement, method, family, member, seed, way)
        with claims.as_numpy():
            member = functions.scaled(member, (limit / moment) ** 0.5 * (0.99 if attempt else 1 - 1e-9))
    return f"E‖g‖² = {moment:.3g} exceeds the second moment {limit:.3g} on the problems that were found"


def batches(paths: Paths, seeds: np.ndarray) -> tuple[Array, Array]:
    """Return the keys of the runs for each ascent step, key[B, m, S, T + 1, 2], and their signs float[B, S, T, n]."""
    if paths.num_runs > BATCH and not paths.is_exact:
        paths = paths._replace(num_runs=NUM_BATCHES * BATCH)
    keys = paths.keys_of(seeds).swapaxes(0, 1)
    signs = paths.signs(int(seeds[0]))
    size = min(paths.num_runs, BATCH)
    if paths.is_exact:  # the last batch is filled up with runs of the first
        rows = np.resize(np.random.default_rng(0).permutation(paths.num_runs), -(-paths.num_runs // size) * size)
        keys = keys[rows]
        signs = signs[rows]
        if paths.has_skewed_noise and paths.num_runs > size:
            # a few of all paths have almost all the probability, and most batches would miss them
            signs = paths._replace(is_exact=False, num_runs=len(rows)).signs(int(seeds[0]))
    return keys.reshape(-1, size, *keys.shape[1:]).swapaxes(1, 2), signs.reshape(-1, size, *signs.shape[1:])


@partial(
    jit_fast_compile, options=FAST, static_argnames=("statement", "method", "family", "num_ascents", "is_undefined")
)
def _climb(
    starts: Variables,
    keys: Array,
    signs: Array,
    places: Array,
    *,
    statement: Statement,
    method: Method,
    family: Family,
    num_ascents: int,
    is_undefined: bool,
) -> Variables:
    def height_of(variables: Variables, inputs: tuple[Array, Array, Array]) -> Array:
        sides = partial(evaluation.sides, statement, method, family, keys=inputs[0], signs=inputs[1])
        evaluate = rewritten.with_finite_derivatives(sides) if is_undefined else sides
        return height(statement, evaluate(members.constrained(statement, variables)), inputs[2])

    signs_per_start = jnp.broadcast_to(signs[:, None], (*keys.shape[:2], *signs.shape[1:]))
    inputs = keys, signs_per_start, jnp.broadcast_to(places, (len(keys), *places.shape))
    return climb(height_of, starts, inputs, num_ascents=num_ascents)[0]
