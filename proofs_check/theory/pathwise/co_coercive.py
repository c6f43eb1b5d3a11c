"""EC:P3. The squared gradient norm is at most 2 L (f - f*), at views and at the global parameters.

Setting
    Any variant, f with L-Lipschitz gradients and f >= f* everywhere; f need not be convex. The claim holds without
    expectations, so the schedule may depend on the samples.

Statement (EC:P3, tight)
    ‖∇f(v_t^i)‖² <= 2 L (f(v_t^i) - f*)                                             for all t and i, in every run,
    ‖∇f(x_t)‖² <= 2 L (f(x_t) - f*)                                                 for all t, in every run.
    Attained if f is a quadratic with all curvatures L.

Why
    f* <= f(v - ∇f(v) / L) <= f(v) - ‖∇f(v)‖² / (2 L), by the descent lemma (EC:P1) applied to a hypothetical step.

Source
    Nesterov, Lectures on Convex Optimization, 2018 (recalled), section 2.1; the step from ‖∇f(v)‖² to f(v) - f* of the
    strongly convex theorems, EC:T2.3.
"""

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq

ID = "EC:P3"
NAME = "co-coercivity"
tried = claims.tried("isotropic", "rational", "log_cosh", seeds=("nonconvex_logistic", "quadratic"))


def at_views(run: Run) -> Array:
    """Return 2 L (f(v_t^i) - f*)."""
    return 2 * run.L * (run.view_values - run.lowest)


def at_params(run: Run) -> Array:
    """Return 2 L (f(x_t) - f*)."""
    return 2 * run.L * (run.values - run.lowest)


CLAIMS = (
    Claim("at every view", "tight", lambda run: norms_sq(run.view_slopes), at_views, in_every_run=True),
    Claim("at every step", "tight", lambda run: norms_sq(run.slopes), at_params, in_every_run=True),
)


def bugs() -> Bugs:
    """Plant an L that is too small by a factor of 2, an f* that is too large, and an unknown f*."""
    case = cases.first("isotropic")
    yield Bug("L understated by 2", case, misread={"L": 0.5})
    yield Bug("f* overstated by 0.1", case.believing(optimal_value=0.1))
    yield Bug("f* unknown", case.believing(optimal_value=None), expected="skipped")
