"""EC:P9. Strong convexity holds at the global parameters of every run: (c/2) ‖x_t - x*‖² <= f(x_t) - f*.

Setting
    Any variant, f c-strongly convex with minimiser x* and minimum f*. The claim holds without expectations, so the
    schedule may depend on the samples.

Statement (EC:P9, tight)
    c ‖x_t - x*‖² <= ⟨x_t - x*, ∇f(x_t)⟩                                            for all t, in every run,
    (c/2) ‖x_t - x*‖² <= f(x_t) - f*                                                for all t, in every run.
    Attained if f is a quadratic with all curvatures c.

Why
    c ‖x - y‖² <= ⟨x - y, ∇f(x) - ∇f(y)⟩ and (c/2) ‖x - y‖² <= f(x) - f(y) - ⟨∇f(y), x - y⟩ at y = x*, where ∇f = 0.

Source
    Nesterov, Lectures on Convex Optimization, 2018 (recalled), section 2.1; the contraction of Nadiradze et al.,
    Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), in the strongly convex theorems.
"""

import jax.numpy as jnp
import numpy as np

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq

ID = "EC:P9"
NAME = "strong convexity"
tried = claims.tried("isotropic", "quadratic", "log_cosh", seeds=("quadratic",))


def square(run: Run) -> Array:
    """Return c ‖x_t - x*‖²."""
    return run.c * norms_sq(run.params - run.optimum)


def slope_along(run: Run) -> Array:
    """Return ⟨x_t - x*, ∇f(x_t)⟩."""
    return jnp.sum((run.params - run.optimum) * run.slopes, axis=-1)


def double_gap(run: Run) -> Array:
    """Return 2 (f(x_t) - f*)."""
    return 2 * (run.values - run.lowest)


CLAIMS = (
    Claim("slope along x - x*", "tight", square, slope_along, ("strongly convex",), in_every_run=True),
    Claim("gap", "tight", square, double_gap, ("strongly convex",), in_every_run=True),
)


def bugs() -> Bugs:
    """Plant a c that is 10 % too large where the bound is tight, a wrong x*, and a non-convex objective."""
    case = cases.first("isotropic")
    yield Bug("c overstated by a tenth", case.believing(strong_convexity=1.1 * case.known("strong_convexity")[0]))
    yield Bug("x* beside the minimum", case.believing(optimum=np.ones(case.trajectory.params.shape[-1])))
    yield Bug("an objective that is not convex", cases.first("rational"), expected="skipped")
