"""Search for the functions of a class that have the largest gradient at the start of a closed cycle.

    maximise ‖∇F(x_0)‖²    over the values and gradients of F and h at the P points of a `cycles.CycleWeights`
    subject to             the conditions of `interpolation` for F in F(c, L) and h in F(-δ, δ)
                           F(x_0) - inf F <= 1

Worker i has the function F + s_i h. The points are weighted sums of gradients, and the
cycle is closed if certain other such sums are 0. The variables are therefore the
coordinates of the gradients in the null space of these equations.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._engine.xla import jit_fast_compile
from proofs_check.trajectory import sum_of_squares
from proofs_check.worst_cases import interpolation, similar
from proofs_check.worst_cases.cycles import CycleWeights

DIM = 3
"""The dimension d. Stalls with d = 4 were not steeper, and those with d = 2 were up to 1 % less steep."""

NUM_STARTS = 4
"""Maximum number of random starts for SciPy's SLSQP. The search stops once it reaches the same maximum twice."""

SMALLEST = 1e-3
"""A maximum below this, relative to L, is 0 up to rounding: x_0 is stationary."""

SAME = 1e-4
"""Two maxima count as equal up to this relative difference."""


class Class(NamedTuple):
    """F in F(c, L) and h in F(-δ, δ)."""

    smoothness: float
    """L."""
    convexity: float
    """c in [-L, L)."""
    dissimilarity: float
    """δ; 0 for equal functions."""


class CycleData(NamedTuple):
    """F and h at the P points of a cycle."""

    points: Array
    """float64[P, d]."""
    slopes: Array
    """float64[2, P, d]. ∇F and ∇h."""
    values: Array
    """float64[2, P]. F and h, 0 at x_0."""
    slope_sq: Array
    """float64[]. ‖∇F(x_0)‖²."""


class CycleLayout(NamedTuple):
    """The map from the variables of the search to the data of a cycle."""

    weights: np.ndarray
    """float64[P, 2 P]. The points, as sums of ∇F and ∇h."""
    basis: np.ndarray
    """float64[2 P, r]. A basis of the gradients that close the cycle."""
    first: int
    """Index of x_0 among the points."""
    dim: int = DIM
    """d."""

    @property
    def num_variables(self) -> int:
        """The size of the flat array."""
        return self.basis.shape[1] * self.dim + self.basis.shape[0]

    def data(self, variables: Array) -> CycleData:
        """Unpack the flat variables, float64[num_variables], into the data of the cycle."""
        num_points = self.weights.shape[0]
        rank = self.basis.shape[1]
        slopes = jnp.asarray(self.basis) @ variables[: rank * self.dim].reshape(rank, self.dim)
        values = variables[rank * self.dim :].reshape(2, num_points)
        first = slopes[self.first]
        return CycleData(
            points=jnp.asarray(self.weights) @ slopes,
            slopes=slopes.reshape(2, num_points, self.dim),
            values=values - values[:, self.first, None],
            slope_sq=first @ first,
        )


def search(cycle: CycleWeights, chosen: Class, generator: np.random.Generator, *, dim: int = DIM) -> CycleData | None:
    """Return the data in d = `dim` with the largest gradient at x_0; None if it is 0 from every start."""
    from scipy.optimize import minimize

    layout = _layout(cycle, has_difference=chosen.dissimilarity > 0)._replace(dim=dim)
    margins = partial(_margins, layout=layout, chosen=chosen)
    objective = _compile_for_scipy(jax.value_and_grad(lambda variables: -layout.data(variables).slope_sq))
    constraints = _compile_for_scipy(margins)
    jacobian = _compile_for_scipy(jax.jacfwd(margins))

    best = None
    smallest = SMALLEST * chosen.smoothness
    for _ in range(NUM_STARTS):
        result = minimize(
            objective,
            generator.standard_normal(layout.num_variables) * chosen.smoothness**0.5 / 2,
            jac=True,
            method="SLSQP",
            constraints={"type": "ineq", "fun": constraints, "jac": jacobian},
            options={"maxiter": 200, "ftol": 1e-10},
        )
        if not (np.min(constraints(result.x)) >= -1e-8 and -result.fun > smallest):
            continue
        data = layout.data(jnp.asarray(result.x))
        if best is not None and abs(data.slope_sq - best.slope_sq) <= SAME * best.slope_sq:
            break
        if best is None or data.slope_sq > best.slope_sq:
            best = data
    return best


def _layout(cycle: CycleWeights, *, has_difference: bool) -> CycleLayout:
    """Replace the gradients of the workers by ∇F + s_i ∇h; without h, its gradients get no variables."""
    signs = similar.signs(cycle.weights.shape[1])
    num_points = len(cycle.weights)
    parts = np.stack([np.ones_like(signs), signs * has_difference])
    weights, closing = (
        np.einsum("pjq,kj->pkq", array, parts).reshape(-1, 2 * num_points) for array in (cycle.weights, cycle.closing)
    )
    if not has_difference:
        closing = np.concatenate([closing, np.eye(2 * num_points)[num_points:]])
    _, singular_values, rows = np.linalg.svd(closing)
    return CycleLayout(weights, rows[int(np.sum(singular_values > 1e-9 * singular_values.max())) :].T, cycle.first)


def _margins(variables: Array, *, layout: CycleLayout, chosen: Class) -> Array:
    """Return numbers that are all >= 0 if F and h exist and F(x_0) - inf F <= 1."""
    points, slopes, values, _ = layout.data(variables)
    L, c, δ = chosen
    conditions = [interpolation.conditions(points, slopes[0], values[0], L, c)]
    if δ > 0:
        conditions.append(interpolation.conditions(points, slopes[1], values[1], δ, -δ))
    if c <= 0:  # inf F is the smallest value that a step of length 1/L from one of the points reaches
        conditions.append(1 + values[0] - sum_of_squares(slopes[0]) / (2 * L))
    else:
        conditions.append(1 + interpolation.lowest(interpolation.through(points, slopes[0], values[0], L, c))[0][None])
    return jnp.concatenate(conditions)


def _compile_for_scipy(function: Callable[[Array], Any]) -> Callable[[np.ndarray], Any]:
    """Compile a function for SciPy."""
    compiled = jit_fast_compile(function)
    return lambda variables: jax.tree.map(np.asarray, compiled(jnp.asarray(variables)))
