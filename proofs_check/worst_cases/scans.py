"""Run a method on many random problems: typical and unusual, at many scales, on common and rare schedules.

A threshold at 10⁴, or a crash with probability 10⁻⁶, gives no gradient that an ascent
could follow from far away. The other searches therefore start from what a scan finds.
Far from the usual scale a ratio can be pure rounding error, so all ratios here are
reduced by what rounding can explain.
"""

import functools
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import pytrees
from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims
from proofs_check.own import accuracy, evaluation, facts, functions, members, paths
from proofs_check.own.functions import Family, Member
from proofs_check.own.paths import Paths
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import Found
from proofs_check.worst_cases.climbing import Variables

MOST_PROBLEMS = 1024
FEWEST_PROBLEMS = 48
WORK = 12_000_000
"""Budget for the total number of gradient entries in a scan, which determines its number of problems."""
NEARER = 1e-4
"""A problem that is ten times further from the usual scale must be this much worse to be chosen."""


class Scan(NamedTuple):
    """A scan of m random problems.

    The first half are typical and the rest are unusual. Three quarters of the unusual
    ones are spread over all scales.
    """

    variables: Variables
    """The unconstrained arrays of the problems, [m, ...]."""
    members: Member
    """The problems, with leaves [m, ...]."""
    seeds: np.ndarray
    """int64[m]. The seeds of the schedules."""
    decades: np.ndarray
    """float[m]. Each problem is scaled by 10^decades."""
    ratios: np.ndarray
    """float[m, ...]. The ratios that `measure` returns."""
    counts: np.ndarray
    """bool[...]. False for the entries where both sides are identical."""

    @property
    def heights(self) -> np.ndarray:
        """float[m, places]. The ratios used to rank problems; -inf for entries that do not count, unless none count."""
        counts = self.counts if self.counts.any() else True
        return preferring_near(np.where(counts, self.ratios, -np.inf).reshape(len(self.seeds), -1), self.decades)

    @property
    def worst(self) -> int:
        """Index of the worst problem."""
        return int(self.heights.max(axis=1).argmax())


def work(statement: Statement, chosen: Paths) -> int:
    """Return the cost of one problem: the gradient entries of all its runs, plus twice the entries of its function."""
    function_work = 2 * members.MOST_DIRECTIONS if statement.has_function else 0
    return (chosen.num_runs * chosen.num_steps * statement.num_workers + function_work) * statement.dim


@functools.lru_cache(maxsize=4)  # several searches start from it
def scan(statement: Statement, method: Method, seed: int = 0, number: int | None = None) -> Scan | str:
    """Run a method on `number` random problems, by default as many as take a few seconds.

    Return the reason as a string if the method cannot be scanned.
    """
    run_paths = evaluation.paths_of(statement, method)
    family = members.family(statement)
    number = number or int(np.clip(WORK // work(statement, run_paths), FEWEST_PROBLEMS, MOST_PROBLEMS))

    generator = np.random.default_rng(seed)
    num_far = 3 * number // 8
    decades = np.append(np.zeros(number - num_far), np.linspace(-members.FARTHEST, members.FARTHEST, num_far))
    samples = [
        members.raw(statement, run_paths.num_steps, generator, kind)
        if 2 * kind < number
        else members.unusual(statement, run_paths.num_steps, generator, kind, decades=decades[kind])
        for kind in range(number)
    ]
    variables: Variables = pytrees.stack_on_host(samples)
    is_rare = (generator.random(number) < 2 / 3) & (not evaluation.has_one_schedule(statement, method))
    seeds = np.where(is_rare & (not run_paths.has_own_schedules), paths.RARE + seed % 2**32, seed) + np.arange(number)

    batch = constrained(statement, variables)
    try:
        ratios = measure(statement, method, family, batch, run_paths, seeds)
    except claims.UnknownError as unknown:
        return f"{family.name} do not have run.{unknown}"
    counts = np.asarray((np.isfinite(ratios) & (abs(ratios - 1) > 1e-4)).any(axis=0))
    return Scan(variables, batch, seeds, decades, ratios, counts)


def measure(
    statement: Statement, method: Method, family: Family, batch: Member, chosen: Paths, seeds: np.ndarray
) -> np.ndarray:
    """Return the smallest E left / E right that rounding allows, float[m, ...], for m members and their seeds.

    `batch` has leaves [m, ...], and `seeds` is int64[m]. The ratio is -inf where a side
    is not finite, or where both sides are only rounding errors. See `reduced` for the
    effect of a second-moment bound.
    """
    sides = evaluation.of_members(statement, method, family, batch, chosen, seeds=seeds)
    errors = accuracy.errors(statement, method, family, batch, chosen, sides, seeds=seeds, is_rough=True)
    with claims.as_numpy(), np.errstate(all="ignore"):
        left = sides.left.mean(axis=1)
        right = sides.right.mean(axis=1)
        ratios = np.asarray(_reduced_ratios(statement, left - errors, right + errors, sides.second_moment))
        return np.where((np.maximum(abs(left), abs(right)) > 100 * errors) | (ratios > 1), ratios, -np.inf)


@partial(jit_fast_compile, static_argnums=0)
def _reduced_ratios(statement: Statement, left: Array, right: Array, second_moments: Array) -> Array:
    return jax.vmap(partial(reduced, statement))(evaluation.ratios(left, right), second_moments)


def reduced(statement: Statement, ratios: Array, second_moment: Array) -> Array:
    """Return the ratios of a problem, penalised if its gradients exceed the statement's second-moment bound."""
    limit = statement.constants.grad_second_moment
    # the power makes the height fall beyond the limit, if sides are at most quadratic in the gradients
    excess = 1.0 if limit is None else jnp.maximum(1.0, second_moment / (limit * (1 + 1e-9))) ** 4
    return jnp.nan_to_num(jnp.where(ratios > 0, ratios / excess, ratios * excess), nan=-jnp.inf, neginf=-jnp.inf)


def preferring_near(heights: np.ndarray, decades: np.ndarray) -> np.ndarray:
    """Slightly lower the heights, float[m, ...], of problems many `decades`, float[m], from the usual scale."""
    return (heights.T * (1 - NEARER * np.sign(heights.T) * abs(decades))).T


def constrained(statement: Statement, variables: Variables) -> Member:
    """Return `members.constrained` for a batch, in NumPy arrays."""
    with claims.as_numpy():
        return jax.device_get(_constrain_batch(statement, variables))


@partial(jit_fast_compile, static_argnums=0)
def _constrain_batch(statement: Statement, variables: Variables) -> Member:
    return jax.vmap(partial(members.constrained, statement))(variables)


def rows(tree: Any, chosen: Any) -> Any:
    """Index every leaf with `chosen`, and return NumPy arrays."""
    return jax.tree.map(lambda leaf: np.asarray(leaf[chosen]), tree)


def measured(statement: Statement, method: Method, family: Family, member: Member, seed: int, way: str) -> Found:
    """Run one problem, and return it with its largest ratio among the entries that count."""
    run_paths = evaluation.paths_of(statement, method)._replace(batch=1)
    sides = evaluation.of_members(statement, method, family, rows(member, None), run_paths, seed=seed)
    with claims.as_numpy():
        ratio = evaluation.closeness(rows(sides, 0), facts.counting(statement, method))
    return Found(float(ratio), family, rows(member, ...), seed, way)


def rescaled(statement: Statement, method: Method, found: Found) -> Found | None:
    """Rescale a problem to where it is worst. Return None if it is already there, or if its class fixes a scale."""
    constants = statement.constants
    limits = constants.grad_variance, constants.heterogeneity, constants.heterogeneity_at_optimum
    if any(limits) or constants.grad_second_moment is not None or found.delays is not None:
        return None

    decades = np.linspace(-members.FARTHEST, members.FARTHEST, 8 * members.FARTHEST + 1)
    batch = pytrees.stack_on_host(functions.scaled(found.member, 10**e) for e in decades)
    seeds = np.full(len(decades), found.seed)
    ratios = measure(statement, method, found.family, batch, evaluation.paths_of(statement, method), seeds)
    ratios = np.where(facts.counting(statement, method), ratios, -np.inf).reshape(len(decades), -1).max(axis=1)
    worst = int(preferring_near(ratios, decades).argmax())
    if not decades[worst]:
        return None
    way = f"{found.way}, at another scale"
    return found._replace(ratio=float(ratios[worst]), member=rows(batch, worst), way=way)
