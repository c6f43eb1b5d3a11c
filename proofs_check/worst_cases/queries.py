"""Find out at which points a run, and the two sides of a statement, evaluate their functions.

Many of these points are the same: a view is often some x_t, and workers with equal
parameters have equal views. Points that coincide in runs on several random functions
always coincide. A search must treat them as one variable, since the conditions for two
equal points leave no room to move.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check.own import evaluation, functions, members, runs
from proofs_check.own.functions import RIDGES, Member
from proofs_check.own.statements import Method, Statement

EQUAL = 1e-9
"""Largest distance of equal points, relative to the largest point of a run."""


class Queries(NamedTuple):
    """Runs on S random functions, each with P evaluated points: the T k views, then the points that the sides query."""

    start: np.ndarray
    """float64[S, d]. x_0."""
    tilts: np.ndarray
    """float64[S, n, d]. ∇f_i - ∇f, which is the same at every point."""
    points: np.ndarray
    """float64[S, P, d]."""
    values: np.ndarray
    """float64[S, P]. f - f* there."""
    slopes: np.ndarray
    """float64[S, P, d]. ∇f there."""
    workers: np.ndarray
    """int[S, T, k]. The active workers, equal in all runs."""
    ratios: np.ndarray
    """float64[S, places]. left / right for every entry of the sides."""

    @property
    def num_views(self) -> int:
        """Number of views, T k."""
        return int(self.workers[0].size)


def random(statement: Statement, method: Method, keys: Array, signs: Array, *, number: int, seed: int) -> Queries:
    """Run a method on random ridge functions of the class, all with the schedule of `keys`."""
    batch = jax.tree.map(jnp.asarray, members.random(statement, len(signs), number, seed=seed))

    def run_member(member: Member) -> tuple[Any, ...]:
        queried_points: list[Array] = []

        def evaluate_mean(points: Array) -> tuple[Array, Array]:
            queried_points.append(points)
            return functions.mean(RIDGES, member, points)

        evaluate_views = partial(evaluation._evaluate_at_views, RIDGES, member)
        evaluators = runs.Functions(evaluate_mean, evaluate_views, member.optimum if statement.is_convex else None)
        rollout = evaluation.roll(statement, method, RIDGES, member, keys, signs)
        run = runs.of(rollout, statement, method, evaluation.algorithm(statement, method, RIDGES), evaluators)
        left, right = runs.sides(statement, run)
        points = jnp.concatenate([run.views.reshape(-1, run.views.shape[-1]), *queried_points])
        values, slopes = functions.mean(RIDGES, member, points)
        ratios = evaluation.ratios(left, right).ravel()
        return member.start, member.function.tilts, points, values, slopes, run.workers, ratios

    return Queries(*jax.device_get(jit_fast_compile(jax.vmap(run_member))(batch)))


class QueryLayout(NamedTuple):
    """The m variables of a search: values and gradients of K functions at U distinct points.

    Row m + i belongs to function i at x* = 0, where f* = 0.
    """

    distinct: np.ndarray
    """int[U]. For each distinct point, its index among all P points."""
    functions: tuple[np.ndarray, ...]
    """For each function, int[m_i]: the index of the distinct point in each of its rows."""
    of_views: np.ndarray
    """int[T, n]. The row of each worker's gradient in each step."""
    of_asked: np.ndarray
    """int[K, P - T k]. The rows of the points that the sides query."""

    @property
    def num_rows(self) -> int:
        """Number of rows, m."""
        return sum(map(len, self.functions))


def lay_out(queries: Queries, num_functions: int, is_needed: np.ndarray | None = None) -> QueryLayout:
    """Return the variables for K = 1 function, or one for each worker.

    Args:
        queries: runs on random functions. Points are merged only if they coincide in all runs.
        num_functions: K.
        is_needed: bool[m], the rows to keep of the layout that is returned without this argument.
    """
    points = queries.points
    _, num_steps, num_active = queries.workers.shape
    distances = np.abs(points[:, :, None] - points[:, None]).max(axis=3)
    is_same = (distances <= EQUAL * np.abs(points).max(axis=(1, 2), keepdims=True)).all(axis=0)
    distinct, point_ids = np.unique(is_same.argmax(axis=1), return_inverse=True)

    workers = queries.workers[0]
    view_ids = point_ids[: queries.num_views].reshape(num_steps, num_active)
    query_ids = point_ids[queries.num_views :]
    active = workers >= 0
    # the function and the point of each active view
    view_entries = np.minimum(workers[active], num_functions - 1), view_ids[active]
    is_used = np.zeros((num_functions, len(distinct)), bool)
    is_used[:, query_ids] = True
    is_used[view_entries] = True
    if is_needed is not None:
        is_used[is_used] = is_needed

    optima = is_used.sum() + np.arange(num_functions)
    rows = np.where(is_used, np.cumsum(is_used).reshape(is_used.shape) - 1, optima[:, None])
    view_rows = np.zeros((num_steps, queries.tilts.shape[1]), int)
    steps = np.nonzero(active)[0]
    view_rows[steps, workers[active]] = rows[view_entries]
    return QueryLayout(distinct, tuple(map(np.flatnonzero, is_used)), view_rows, rows[:, query_ids])
