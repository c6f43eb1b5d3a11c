"""Run a method with function values and gradients as free variables, and state when the class can realise them.

All workers share one f if their functions are equal, or if ζ² bounds their difference.
In the latter case f_i(x) = f(x) + ⟨b_i, x⟩ with Σ_i b_i = 0 and (1/n) Σ_i ‖b_i‖² <= ζ².
Otherwise each worker has its own function, and (1/n) Σ_i ‖∇f_i(x*)‖² may be bounded.
Throughout, x* = 0 and f* = 0.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check.own import evaluation, members, runs
from proofs_check.own.functions import GRADIENTS, Member
from proofs_check.own.statements import Method, Statement
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import interpolation, kinks
from proofs_check.worst_cases.kinks import Change
from proofs_check.worst_cases.queries import QueryLayout

Numbers: TypeAlias = Array | np.ndarray


class Variables(NamedTuple):
    """The free variables, in units with L = 1."""

    start: Numbers
    """float[d]. x_0."""
    slopes: Numbers
    """float[m, d]. The gradients, one for each row of the `QueryLayout`."""
    values: Numbers
    """float[m]. The function values, one for each row of the `QueryLayout`."""
    tilts: Numbers
    """float[n - 1, d]. ∇f_i(x*) of all workers but the last, since their sum is 0; float[0, d] if all are 0."""

    def times(self, scale: float) -> Variables:
        """Return the data of s² f(x/s), which is in the same class as f."""
        return Variables(scale * self.start, scale * self.slopes, scale**2 * self.values, scale * self.tilts)


class FreeProblem(NamedTuple):
    """A method and a statement under one schedule."""

    statement: Statement
    method: Method
    keys: Array
    signs: Array
    workers: np.ndarray
    """int[T, k]. The active workers."""
    layout: QueryLayout
    places: np.ndarray
    """int[places]. Indices of the entries of the flattened sides at which something is claimed."""


class FunctionData(NamedTuple):
    """The points of one function, and its values and gradients there. The last point is x*."""

    points: Array
    slopes: Array
    values: Array


class FreeRun(NamedTuple):
    """A run on free values and gradients."""

    start: Array
    """float[d]. x_0."""
    left: Array
    """float[places]. The left side at `FreeProblem.places`. `right` has the same shape."""
    right: Array
    functions: tuple[FunctionData, ...]
    """The data of f, or of each f_i."""
    tilts: Array
    """float[n, d]. b_i if the workers share f, else 0."""
    margins: Array
    """float[conditions]. All are >= 0 if and only if the class has functions with these data."""


def num_functions(statement: Statement) -> int:
    """Return 1 if all workers share f, and otherwise n.

    Workers share f if it need not be convex, since the minimum of a mean of such functions is not known.
    """
    constants = statement.constants
    is_shared = constants.heterogeneity is not None or constants.strong_convexity is None
    return 1 if is_shared else statement.num_workers


def has_tilts(statement: Statement) -> bool:
    """Return whether the gradients of workers can differ at x*."""
    return statement.num_workers > 1 and limit(statement) != 0


def limit(statement: Statement) -> float:
    """Return the upper bound on (1/n) Σ_i ‖∇f_i(x*)‖², or infinity if there is none."""
    heterogeneity = members.heterogeneity(statement)
    return np.inf if heterogeneity is None else heterogeneity


def run(problem: FreeProblem, variables: Variables, change: Change) -> FreeRun:
    """Run the method on the free gradients, and evaluate the sides on the free values; `change` is as in `kinks`."""
    statement = problem.statement
    layout = problem.layout
    L, c = statement.curvatures
    start = jnp.asarray(variables.start)
    is_shared = len(layout.functions) == 1
    dim = start.size

    tilts = jnp.zeros((statement.num_workers, dim))
    if has_tilts(statement):
        tilts = L * jnp.concatenate([variables.tilts, -jnp.sum(variables.tilts, axis=0, keepdims=True)])
    slopes = jnp.concatenate([L * variables.slopes, jnp.zeros((1, dim)) if is_shared else tilts])
    values = jnp.concatenate([L * variables.values, jnp.zeros(len(layout.functions))])
    slopes_at_optimum = tilts
    if not is_shared:
        tilts = jnp.zeros_like(tilts)

    queries: list[Array] = []

    def evaluate_mean(points: Array) -> tuple[Array, Array]:
        first = sum(map(len, queries))
        queries.append(points)
        rows = layout.of_asked[:, first : first + len(points)]
        return jnp.mean(values[rows], axis=0), jnp.mean(slopes[rows], axis=0)

    def evaluate_views(views: Array, _: Array) -> tuple[Array, Array]:
        rows = layout.of_views[np.arange(len(views))[:, None], problem.workers]
        tilt = tilts[problem.workers]
        return values[rows] + jnp.sum(tilt * views, axis=-1), slopes[rows] + tilt

    evaluators = runs.Functions(evaluate_mean, evaluate_views, jnp.zeros(dim) if statement.is_convex else None)
    member = Member(slopes[layout.of_views] + tilts, jnp.zeros(dim), start, jnp.zeros(dim))
    rollout = evaluation.roll(statement, problem.method, GRADIENTS, member, problem.keys, problem.signs)
    algorithm = evaluation.algorithm(statement, problem.method, GRADIENTS)
    method_run = runs.of(rollout, statement, problem.method, algorithm, evaluators)
    (left, right), queried_points = kinks.call(lambda: (runs.sides(statement, method_run), list(queries)), change)

    points = jnp.concatenate([method_run.views.reshape(-1, dim), *queried_points])[layout.distinct]
    functions = []
    margins = []
    first = 0
    for index, point_indices in enumerate(layout.functions):
        rows = np.append(np.arange(first, first + len(point_indices)), layout.num_rows + index)
        first += len(point_indices)
        data = FunctionData(jnp.concatenate([points[point_indices], jnp.zeros((1, dim))]), slopes[rows], values[rows])
        functions.append(data)
        margins.append(interpolation.conditions(*data, L, c))
        if not statement.is_convex:  # a step of length 1/L from any point does not lead below f* = 0
            margins.append(data.values - sum_of_squares(data.slopes) / (2 * L))

    constants = statement.constants
    if has_tilts(statement) and np.isfinite(limit(statement)):
        margins.append(limit(statement) - jnp.mean(sum_of_squares(slopes_at_optimum))[None])
    if constants.grad_second_moment is not None:
        margins.append(constants.grad_second_moment - sum_of_squares(slopes[:, None] + tilts).ravel())
    left, right = (side.ravel()[problem.places] for side in (left, right))
    return FreeRun(start, left, right, tuple(functions), tilts, jnp.concatenate(margins))
