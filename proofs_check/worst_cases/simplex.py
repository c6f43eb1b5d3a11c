"""Minimise a convex quadratic over mixtures of given centres, exactly.

    minimise over w   (M/2) ‖x - Σ_i w_i c_i‖² + Σ_i w_i d_i,   w_i >= 0, Σ_i w_i = 1

The dual problem has one vector s, which is M (x - Σ w_i c_i) at the optimum, and one number t:

    maximise over s, t   -‖s‖²/(2M) - t   subject to   ⟨s, c_i - x⟩ - d_i <= t for every i

`weights` is the dual active-set method of Goldfarb and Idnani for it. It starts at the best single centre. It then adds
the most violated constraint p: w_p grows at the expense of the active weights, in the proportions ρ with which the
active centres come closest to c_p, so that their constraints stay active. A weight that reaches 0 is dropped. The dual
objective grows with each added constraint, so no active set occurs twice.
"""

from typing import NamedTuple

import jax.numpy as jnp
from jax import Array, lax

from proofs_check.trajectory import sum_of_squares

DEPENDENT = 1e-9
"""A centre is in the affine hull of the active ones if its relative distance from it is smaller."""
CHANGES_PER_CENTRE = 20
"""Largest number of changes of the active set, for each centre. Random problems with 40 centres take up to 12."""


class _ActiveSet(NamedTuple):
    weights: Array
    """float[N]. w."""
    is_active: Array
    """bool[N]. Constraints that hold with equality."""
    entering: Array
    """int[]. p."""
    violation: Array
    """float[]. By how much the constraint p is violated."""
    is_added: Array
    """bool[]. True if the last p has been added, so that `entering` is a new constraint."""
    num_changes: Array
    """int[]."""


def weights(point: Array, centres: Array, offsets: Array, curvature: Array) -> Array:
    """Return the minimising weights w, float[N]; they are NaN if rounding errors prevent a solution.

    Args:
        point: x, float[d].
        centres: c_i, float[N, d].
        offsets: d_i, float[N].
        curvature: M > 0, float[].
    """
    rays = centres - point[None]
    offsets = offsets - jnp.min(offsets)
    indices = jnp.arange(len(offsets))
    epsilon = jnp.finfo(offsets.dtype).eps
    squares = curvature * sum_of_squares(rays)
    tolerance = 4 * epsilon * (jnp.max(squares) + jnp.max(offsets))

    def violations(weights: Array, is_active: Array) -> Array:
        """Return ⟨s, c_i - x⟩ - d_i - t; t is the mean over the active constraints, which are all equal to it."""
        heights = -curvature * (rays @ (weights @ rays)) - offsets
        top = jnp.mean(heights, where=is_active)
        return jnp.where(is_active, 0, heights - top)

    def update_active_set(state: _ActiveSet) -> _ActiveSet:
        is_active = state.is_active
        entering = state.entering
        # ρ: the affine combination of active centres that is closest to c_p
        uniform = jnp.where(is_active, 1 / jnp.sum(is_active, dtype=offsets.dtype), 0)
        centroid = uniform @ rays
        spread = jnp.where(is_active[:, None], rays - centroid[None], 0)
        towards = rays[entering] - centroid
        mixture = jnp.where(is_active, uniform + towards @ jnp.linalg.pinv(spread, rtol=1e3 * epsilon), 0)
        distance_sq = jnp.sum((rays[entering] - mixture @ rays) ** 2)

        # w_p grows until its constraint holds, or until an active weight is 0
        is_dependent = distance_sq <= DEPENDENT**2 * jnp.sum(towards**2)
        needed = jnp.where(is_dependent, jnp.inf, jnp.maximum(state.violation, 0) / (curvature * distance_sq))
        available = jnp.where(mixture > 0, state.weights / mixture, jnp.inf)
        leaving = jnp.argmin(available)
        amount = jnp.minimum(needed, available[leaving])
        new_weights = jnp.maximum(state.weights - amount * mixture, 0).at[entering].add(amount)
        is_full = needed <= available[leaving]
        is_active = is_active & (is_full | (indices != leaving))
        is_added = is_full | ~jnp.any(is_active)
        is_active = is_active.at[entering].set(is_added)

        new_weights = jnp.where(is_active | (indices == entering), new_weights, 0)
        return select_constraint(
            new_weights / jnp.sum(new_weights), is_active, entering, is_added, state.num_changes + 1
        )

    def select_constraint(
        weights: Array, is_active: Array, entering: Array, is_added: Array, num_changes: Array
    ) -> _ActiveSet:
        """Continue with the same constraint until it has been added, then with the most violated one."""
        violated = violations(weights, is_active)
        entering = jnp.where(is_added, jnp.argmax(violated), entering)
        return _ActiveSet(weights, is_active, entering, violated[entering], is_added, num_changes)

    def is_unsolved(state: _ActiveSet) -> Array:
        return ~state.is_added | (state.violation > tolerance)

    best = indices == jnp.argmin(squares / 2 + offsets)
    start = select_constraint(best.astype(offsets.dtype), best, jnp.argmax(best), jnp.array(True), jnp.array(0))
    last = lax.while_loop(
        lambda state: is_unsolved(state) & (state.num_changes < CHANGES_PER_CENTRE * len(indices)),
        update_active_set,
        start,
    )
    return jnp.where(is_unsolved(last), jnp.nan, last.weights)
