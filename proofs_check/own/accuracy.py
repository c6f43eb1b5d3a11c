"""Estimate how much rounding can change the sides of a statement, for each entry and each problem."""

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
"""Number of times that a problem is rerun with perturbed last digits."""
NUM_ROWS = 64
"""Number of runs with the largest sides that are rerun. The same number of other runs is rerun too."""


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
    """Return how far `rounding.shaken` moves E left plus how far it moves E right, float[m, ...].

    The result is inf where the change is not finite.

    Args:
        statement: the statement. This and the next four arguments are as in `evaluation.of_members`.
        method: one of its methods.
        family: the function family of the members.
        members: a batch of problems, with leaves [m, ...].
        chosen: the S runs.
        found: the sides that `evaluation.of_members` returns for these runs, [m, S, ...].
        seed: as in `evaluation.of_members`.
        seeds: as in `evaluation.of_members`.
        is_rough: use fewer runs and perturbations. This is enough to rank problems, but not to judge one.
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
    """Return the indices of representative runs, int[m, R], and their weights in the mean, float[R]."""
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
