"""Try a method on many random problems: usual and unusual ones, at near and far scales, on common and rare schedules.

A threshold at 10⁴, or a crash with a probability of 10⁻⁶, does not have a slope that an ascent could follow from afar.
So the other searches start from what a scan finds. Far from the usual scale, a ratio can be nothing but rounding, so
all ratios here are reduced by what rounding can explain.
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
"""The number of entries in all gradients of a scan, which decides how many problems it has."""
NEARER = 1e-4
"""A problem that is ten times further from the usual scale must be this much worse to be chosen."""


class Scan(NamedTuple):
    """m random problems. The first half are usual and the others unusual, of which three quarters are at all scales."""

    variables: Variables
    """Their free arrays, [m, ...]."""
    members: Member
    """Leaves [m, ...]."""
    seeds: np.ndarray
    """int64[m], of their schedules."""
    decades: np.ndarray
    """float[m]. Each is 10^decades times as large as usual."""
    ratios: np.ndarray
    """float[m, ...], as `measure` returns them."""
    counts: np.ndarray
    """bool[...], False at the places where both sides are identical."""

    @property
    def heights(self) -> np.ndarray:
        """float[m, places]. The ratios by which to choose; -inf at places that do not count, if any do."""
        counts = self.counts if self.counts.any() else True
        return preferring_near(np.where(counts, self.ratios, -np.inf).reshape(len(self.seeds), -1), self.decades)

    @property
    def worst(self) -> int:
        """The number of the worst problem."""
        return int(self.heights.max(axis=1).argmax())


def work(statement: Statement, chosen: Paths) -> int:
    """Return the number of entries in the gradients of all runs on one problem, and twice those of its function."""
    function_work = 2 * members.MOST_DIRECTIONS if statement.has_function else 0
    return (chosen.num_runs * chosen.num_steps * statement.num_workers + function_work) * statement.dim


@functools.lru_cache(maxsize=4)  # several searches start from it
def scan(statement: Statement, method: Method, seed: int = 0, number: int | None = None) -> Scan | str:
    """Run a method on `number` random problems, by default as many as take a few seconds; or say why it cannot."""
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
    """Return the smallest E left / E right that rounding allows, float[m, ...], for members [m, ...] and int64[m].

    It is -inf where a side is not finite, or both are rounding errors. See `reduced` for a second moment.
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
    """Return the ratios of a problem, made smaller if the gradients of its runs exceed a given second moment."""
    limit = statement.constants.grad_second_moment
    # the power makes the height fall beyond the limit, if sides are at most quadratic in the gradients
    excess = 1.0 if limit is None else jnp.maximum(1.0, second_moment / (limit * (1 + 1e-9))) ** 4
    return jnp.nan_to_num(jnp.where(ratios > 0, ratios / excess, ratios * excess), nan=-jnp.inf, neginf=-jnp.inf)


def preferring_near(heights: np.ndarray, decades: np.ndarray) -> np.ndarray:
    """Return heights float[m, ...] that are slightly lower for problems that are far from the usual scale, float[m]."""
    return (heights.T * (1 - NEARER * np.sign(heights.T) * abs(decades))).T


def constrained(statement: Statement, variables: Variables) -> Member:
    """Return `members.constrained` for a batch, in NumPy arrays."""
    with claims.as_numpy():
        return jax.device_get(_constrain_batch(statement, variables))


@partial(jit_fast_compile, static_argnums=0)
def _constrain_batch(statement: Statement, variables: Variables) -> Member:
    return jax.vmap(partial(members.constrained, statement))(variables)


def rows(tree: Any, chosen: Any) -> Any:
    """Return some rows of every leaf."""
    return jax.tree.map(lambda leaf: np.asarray(leaf[chosen]), tree)


def measured(statement: Statement, method: Method, family: Family, member: Member, seed: int, way: str) -> Found:
    """Run one problem, and return it with its largest ratio among the places that count."""
    run_paths = evaluation.paths_of(statement, method)._replace(batch=1)
    sides = evaluation.of_members(statement, method, family, rows(member, None), run_paths, seed=seed)
    with claims.as_numpy():
        ratio = evaluation.closeness(rows(sides, 0), facts.counting(statement, method))
    return Found(float(ratio), family, rows(member, ...), seed, way)


def rescaled(statement: Statement, method: Method, found: Found) -> Found | None:
    """Return a problem at the scale at which it is worst; None if that is its own, or if its class has a scale."""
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
