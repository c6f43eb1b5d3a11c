"""EC:P2. Gradients at a view and at the global parameters differ by at most L times the distance of the two points.

Setting
    Any variant, f with L-Lipschitz gradients, and any views. The claim holds without expectations, so the schedule may
    depend on the samples.

Statement (EC:P2, tight)
    ‖∇f(x_t) - ∇f(v_t^i)‖ <= L ‖x_t - v_t^i‖                                        for all t and i, in every run.
    Attained if f is a quadratic with all curvatures L.

Why
    By definition of L. The check is that the problem's certified L holds for every pair of points that a run compares.
    This is the only step of the theorems that uses elastic consistency.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the assumption of smoothness.
"""

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms

ID = "EC:P2"
NAME = "Lipschitz gradients"
tried = claims.tried("isotropic", "rational", "log_cosh", seeds=("nonconvex_logistic", "quadratic"))


def left(run: Run) -> Array:
    """Return ‖∇f(x_t) - ∇f(v_t^i)‖."""
    return norms(run.slopes[:-1, None] - run.view_slopes)


def right(run: Run) -> Array:
    """Return L ‖x_t - v_t^i‖."""
    return run.L * jnp.sqrt(run.distances_sq)


def largest_slope(run: Run) -> Array:
    """Return the largest gradient entry or parameter, as the scale of rounding errors."""
    return jnp.maximum(run.scale, jnp.abs(run.slopes).max())


CLAIMS = (Claim("at every view", "tight", left, right, in_every_run=True, scale=largest_slope),)


def bugs() -> Bugs:
    """Plant an L that is too small by a factor of 2, and reported views that are not where gradients were computed."""
    case = cases.first_with_distances("isotropic")
    run = case.trajectory
    halfway = case.seeing(views=(run.views + run.params[:, :-1, None]) / 2)
    yield Bug("L understated by 2", case, misread={"L": 0.5})
    yield Bug("views reported halfway to x", halfway)
