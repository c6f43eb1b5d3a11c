"""Search all functions of a class for the worst case of a method, by optimising over the points that a run visits.

The variables are x_0 and the values and gradients of the functions, wherever the run or
the statement evaluates them. The constraints require that functions of the class have
these values and gradients; see `interpolation`. The search starts from runs on random
functions, and `quotients` improves these starts. The result is a function, on which the
method is rerun.
"""

from collections.abc import Iterator

import jax.numpy as jnp
import numpy as np

from proofs_check import claims, trajectory
from proofs_check.own import evaluation, facts, members
from proofs_check.own.functions import Member
from proofs_check.own.statements import Method, Statement
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import Found, free_runs, interpolants, interpolation, queries, quotients, scans
from proofs_check.worst_cases.free_runs import FreeProblem, FreeRun, Variables
from proofs_check.worst_cases.interpolants import INTERPOLANTS
from proofs_check.worst_cases.queries import Queries

MAX_POINTS = 48
"""Maximum number of points per function. The number of conditions is the square of the number of points."""
NUM_RANDOM = 64
"""Number of random functions from which the starts are chosen."""
NOISE = 1e-2
"""Relative size of the random perturbation of a start.

Without it, special functions such as quadratics are stationary points of the search.
"""
DISTANCES = (1.0, 1.0, 30.0)
"""Scale of each start, relative to the scale at which left / right changes, if the ratio depends on the scale."""
AGREEMENT = 1e-4
"""No further start is tried once the two best results agree to this relative difference."""


def search(statement: Statement, method: Method, *, seed: int = 0) -> Found | str:
    """Return the worst function found for a method, or the reason why this search does not apply.

    Args:
        statement: as `statements.load` returns it.
        method: one of its methods.
        seed: the seed of the schedule and the random functions.
    """
    if not statement.has_function:
        return "the statement is about gradients, not about functions"
    if statement.constants.hessian_heterogeneity is not None:
        return "functions through points do not keep to a hessian_heterogeneity"
    if statement.dim > members.MOST_DIRECTIONS:
        return f"d = {statement.dim}, and this search can have {members.MOST_DIRECTIONS}"
    paths = evaluation.paths_of(statement, method)
    if paths.num_runs > 1:
        return f"expectations need {paths.num_runs} runs, and this search follows one"

    with claims.as_numpy():
        keys = paths.keys(seed)[0]
        signs = paths.signs(seed)[0]
        try:
            random_runs = queries.random(statement, method, keys, signs, number=NUM_RANDOM, seed=seed)
        except claims.UnknownError as unknown:
            return f"run.{unknown} is unknown"
        if not trajectory.has_each_once(random_runs.workers[0]):
            return "a worker computes two gradients in a step"

        layout = queries.lay_out(random_runs, free_runs.num_functions(statement))
        if max(map(len, layout.functions)) > 2 * MAX_POINTS:  # half of them can turn out not to be needed
            return f"a function is evaluated at more than {MAX_POINTS} points"
        places = np.flatnonzero(facts.counting(statement, method).ravel() & np.isfinite(random_runs.ratios).any(axis=0))
        if not len(places):
            return "the sides are 0 or not finite on random functions"
        random_runs = random_runs._replace(ratios=random_runs.ratios[:, places])
        problem = FreeProblem(statement, method, keys, signs, random_runs.workers[0], layout, places)

        structure = quotients.examine(problem, next(_starts(problem, random_runs)))
        if not structure.is_needed.any():
            return "the sides do not depend on the function"
        problem = problem._replace(layout=queries.lay_out(random_runs, len(layout.functions), structure.is_needed))
        if max(map(len, problem.layout.functions)) > MAX_POINTS:
            return f"a function is evaluated at more than {MAX_POINTS} points"

        climb = quotients.climber(problem, structure.kinks)
        outcomes: list[FreeRun] = []
        for start, distance in zip(_starts(problem, random_runs), DISTANCES, strict=True):
            if distance > 1 and not outcomes:
                break
            if (outcome := climb(start, distance)) is not None:
                outcomes.append(outcome)
            heights = sorted(map(quotients.height, outcomes))
            is_settled = len(heights) > 1 and heights[-1] - heights[-2] <= AGREEMENT * abs(heights[-1])
            if is_settled and not structure.has_scale:
                break
        if not outcomes:
            return "SLSQP did not find a function that satisfies all conditions"
        return _run_on_interpolants(problem, max(outcomes, key=quotients.height), seed)


def _starts(problem: FreeProblem, random_runs: Queries) -> Iterator[Variables]:
    """Yield a start from the worst random function of each kind: general, Huber and quadratic."""
    heights = np.nan_to_num(random_runs.ratios.max(axis=1), nan=-np.inf, posinf=-np.inf)
    kinds = np.arange(len(heights)) % 4
    for group in ((2, 3), (1,), (0,)):
        indices = np.flatnonzero(np.isin(kinds, group))
        yield _perturbed_start(problem, random_runs, int(indices[heights[indices].argmax()]))


def _perturbed_start(problem: FreeProblem, random_runs: Queries, number: int) -> Variables:
    """Return the values and gradients of a random function, slightly perturbed."""
    L, c = problem.statement.curvatures
    layout = problem.layout
    start, tilts, points, values, slopes = (array[number] for array in random_runs[:5])
    if c < 0:  # x* is unknown: put it where a gradient step from the best point leads
        values_after_step = values - sum_of_squares(slopes) / (2 * L)
        best = values_after_step.argmin()
        start = start - points[best] + slopes[best] / L
        values = values - values_after_step[best]

    function_tilts = tilts if len(layout.functions) > 1 else np.zeros((1, start.size))
    rows = [
        (layout.distinct[point_indices], tilt)
        for point_indices, tilt in zip(layout.functions, function_tilts, strict=True)
    ]
    variables = Variables(
        start,
        np.concatenate([slopes[row] + tilt for row, tilt in rows]) / L,
        np.concatenate([values[row] + points[row] @ tilt for row, tilt in rows]) / L,
        tilts[: -1 if free_runs.has_tilts(problem.statement) else 0] / L,
    )

    generator = np.random.default_rng(number)
    sizes = [np.abs(leaf).mean() if leaf.size else 0.0 for leaf in variables]
    return Variables(
        *(
            leaf + NOISE * size * generator.standard_normal(leaf.shape)
            for leaf, size in zip(variables, sizes, strict=True)
        )
    )


def _run_on_interpolants(problem: FreeProblem, outcome: FreeRun, seed: int) -> Found:
    """Run the method on functions that interpolate the points that were found."""
    functions = [interpolation.through(*data, *problem.statement.curvatures) for data in outcome.functions]
    zeros = jnp.zeros_like(outcome.start)
    limit = free_runs.limit(problem.statement)
    function = interpolants.limited(interpolants.of(functions, outcome.tilts), limit)
    member = Member(function, zeros, outcome.start, zeros if problem.statement.is_convex else zeros + jnp.nan)
    way = "search over functions through points"
    return scans.measured(problem.statement, problem.method, INTERPOLANTS, member, seed, way)
