"""By how much rounding can change the sides of a statement, at each place and on each problem."""

from functools import partial

import numpy as np
from jax import Array

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims, rounding
from proofs_check.own import evaluation
from proofs_check.own.evaluation import Sides
from proofs_check.own.functions import Family, Member
from proofs_check.own.paths import Paths
from proofs_check.own.statements import Method, Statement

NUM_SALTS = 8
"""Number of times that a problem runs again with other last digits."""
NUM_ROWS = 64
"""Number of the runs of an expectation that run again: those with the largest sides, and as many others."""


def errors(
    statement: Statement,
    method: Method,
    family: Family,
    members: Member,
    chosen: Paths,
    found: Sides,
    *,
    seed: int = 0,
    seeds: np.ndarray | None = None,
    is_rough: bool = False,
) -> np.ndarray:
    """Return how far `rounding.shaken` moves E left and E right together, float[m, ...]; inf if they are lost.

    Args:
        statement: as `evaluation.of_members` takes it, like the next four.
        method: one of its methods.
        family: that of the members.
        members: leaves [m, ...].
        chosen: the S runs.
        found: what `evaluation.of_members` returns for them, [m, S, ...].
        seed: as there.
        seeds: as there.
        is_rough: take fewer runs and digits, to choose among problems rather than to judge one.
    """
    rows, weights = _representative_runs(found, NUM_ROWS // 16 if is_rough else NUM_ROWS)
    problems = np.arange(len(rows))[:, None]
    with claims.as_numpy():
        keys = chosen.keys_of(seed + problems[:, 0] if seeds is None else seeds)[problems, rows]
        inputs = members, keys, np.asarray(chosen.signs(seed))[rows]
        program = partial(_perturbed_sides, statement, method, family)
        salts = range(1 if is_rough else NUM_SALTS)
        perturbed = [evaluation.one_by_one(partial(program, salt), *inputs) for salt in salts]

    with np.errstate(invalid="ignore", over="ignore"):
        left = found.left[problems, rows]
        right = found.right[problems, rows]
        changes = np.max([abs(sides.left - left) + abs(sides.right - right) for sides in perturbed], axis=0)
        return np.nan_to_num(np.einsum("r,mr...->m...", weights, changes), nan=np.inf, posinf=np.inf)


def _representative_runs(sides: Sides, number: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the runs that stand for all, int[m, R], and their weights in the mean, float[R]."""
    num_problems, num_runs = sides.left.shape[:2]
    if num_runs <= 2 * number:
        return np.tile(np.arange(num_runs), (num_problems, 1)), np.full(num_runs, 1 / num_runs)
    sizes = np.nan_to_num(abs(sides.left) + abs(sides.right), posinf=0.0).reshape(num_problems, num_runs, -1)
    ordered = np.argsort(-sizes.max(axis=2), axis=1)
    ranks = np.append(np.arange(number), np.linspace(number, num_runs - 1, number).astype(int))
    return ordered[:, ranks], np.repeat([1.0, (num_runs - number) / number], number) / num_runs


@partial(jit_fast_compile, static_argnames=("statement", "method", "family"))
def _perturbed_sides(
    statement: Statement, method: Method, family: Family, salt: Array, member: Member, keys: Array, signs: Array
) -> Sides:
    sides = partial(evaluation.sides, statement, method, family, keys=keys, signs=signs)
    return rounding.shaken(sides)(member, salt=salt)
