"""Facts about the sides of a statement that hold in every run, and on every function."""

import functools
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check import claims, traced
from proofs_check.own import evaluation, members, runs
from proofs_check.own.functions import Member
from proofs_check.own.statements import Method, Statement

NUM_COMPARED = 8
"""Number of random problems on which both sides must agree before an entry is ignored as an identity."""


@functools.cache
def is_one_sided(statement: Statement, method: Method) -> bool:
    """Return whether the traced program shows that left >= 0 and that right is not random.

    `evidence.compared` needs both facts to test a sample.

    The result is False for a function class with a second-moment bound, since a sample
    cannot show that a problem satisfies that bound.
    """
    if statement.has_function and statement.constants.grad_second_moment is not None:
        return False
    paths = evaluation.paths_of(statement, method)
    with claims.as_numpy():
        sides = jax.jit(partial(_sides_on_any_function, statement, method))  # so that it is traced once
        inputs = evaluation.probe(statement, paths.num_steps), paths.keys(0)[0], paths.signs(0)[0]
        key_degrees = np.array([[traced.ANY if statement.averages_schedules else 0, traced.ANY]])
        sign_degree = traced.ANY if statement.constants.grad_variance else 0
        is_random = traced.degrees(sides, inputs, (0, key_degrees, sign_degree))
        return bool(traced.are_nonnegative(sides, *inputs)[0]) and not is_random[1]


def _sides_on_any_function(
    statement: Statement, method: Method, member: Member, keys: Array, signs: Array
) -> tuple[Array, Array]:
    """Return both sides of a run on placeholder functions whose only known property is f >= f*."""
    family = members.family(statement)
    family = family if family.evaluate is None else evaluation.ANY_FUNCTIONS
    first_step_member = member if family.evaluate else member._replace(function=member.function[:1])
    # in the arrays of a whole run, x_0 would seem to depend on all that later steps do
    seen = jax.tree.map(
        lambda early, late: jnp.concatenate([early[:1], late[1:]]),
        evaluation.roll(
            statement, method, family, first_step_member, jnp.concatenate([keys[:1], keys[-1:]]), signs[:1]
        ),
        evaluation.roll(statement, method, family, member, keys, signs),
    )

    def evaluate_at_views(views: Array, workers: Array) -> tuple[Array, Array]:
        slopes = views + workers[..., None]
        are_equal = statement.num_workers == 1 or statement.constants.heterogeneity == 0
        return (abs(slopes) if are_equal else slopes).sum(axis=-1), slopes  # a single f_i can be below f*

    evaluators = runs.Functions(lambda points: (abs(points).sum(axis=-1), points), evaluate_at_views, member.optimum)
    run = runs.of(seen, statement, method, evaluation.algorithm(statement, method, family), evaluators)
    return runs.sides(statement, run)


@functools.cache
def counting(statement: Statement, method: Method) -> np.ndarray:
    """Return a mask, bool[...], of the entries of a statement that are worth comparing.

    The mask is False where both sides are identical, as in f(x_0) <= f(x_0). If they
    are identical everywhere, it is all True.
    """
    paths = evaluation.paths_of(statement, method)
    batch = members.random(statement, paths.num_steps, NUM_COMPARED)
    sides = evaluation.of_members(statement, method, members.family(statement), batch, paths)
    differs = differing(sides.left.mean(axis=1), sides.right.mean(axis=1))
    return differs if differs.any() else ~differs


def differing(left: Any, right: Any) -> np.ndarray:
    """Return a mask, bool[...], of the entries where the sides, float[m, ...] each, differ on some problem."""
    with np.errstate(invalid="ignore"):
        return np.asarray((abs(left - right) > 1e-9 * abs(right)).any(axis=0))
