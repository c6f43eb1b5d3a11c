"""EC:P1. The descent lemma holds along every run: a step by -Δ adds at most (L/2) ‖Δ‖² - ⟨∇f(x), Δ⟩ to f.

Setting
    Any variant, f with L-Lipschitz gradients; Δ_t = x_t - x_{t+1} for any step; Δ_t = α Σ_i w_t^i G_t^i if updates are
    -α G. The claim holds without expectations, so the schedule may depend on the samples.

Statement (EC:P1, tight)
    f(x_{t+1}) <= f(x_t) - ⟨∇f(x_t), Δ_t⟩ + (L/2) ‖Δ_t‖²                            for all t, in every run.
    Attained if f is a quadratic with all curvatures L.

Why
    f(y) - f(x) - ⟨∇f(x), y - x⟩ = ∫ ⟨∇f(x + s (y - x)) - ∇f(x), y - x⟩ ds over s in [0, 1], and the integrand is at
    most s L ‖y - x‖².

Source
    Nesterov, Lectures on Convex Optimization, 2018 (recalled), Lemma 1.2.3; the first line of the non-convex theorems
    of Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled).
"""

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq

ID = "EC:P1"
NAME = "descent lemma"
tried = claims.tried("isotropic", "rational", "log_cosh", seeds=("nonconvex_logistic", "quadratic"))


def left(run: Run) -> Array:
    """Return f(x_{t+1}) - f(x_t) + ⟨∇f(x_t), Δ_t⟩."""
    return jnp.diff(run.values) - jnp.sum(run.slopes[:-1] * jnp.diff(run.params, axis=0), axis=-1)


def right(run: Run) -> Array:
    """Return (L/2) ‖Δ_t‖²."""
    return run.L / 2 * norms_sq(jnp.diff(run.params, axis=0))


def largest_value(run: Run) -> Array:
    """Return the largest value of f, as the scale of rounding errors."""
    return jnp.abs(run.values).max()


CLAIMS = (Claim("at every step", "tight", left, right, in_every_run=True, scale=largest_value),)


def bugs() -> Bugs:
    """Plant an L that is too small by a factor of 2, on objectives with constant and with varying curvature."""
    for name in ("isotropic", "log_cosh"):
        yield Bug(f"L understated by 2 on {name}", cases.first(name), misread={"L": 0.5})
