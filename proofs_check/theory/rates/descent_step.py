"""EC:X2. A step lowers f by (α/2) ‖∇f(x_t)‖² on average, up to noise and the squared distance of the views.

Setting
    x_{t+1} = x_t - α Σ_i w_t^i G_t^i in single steps (m = 1) or parallel ones (m = n, |I_t| >= n/2 arrive), see
    `rates.steps`. Gradients are computed at views v_t^i. They are unbiased given the past, have variance at most σ²,
    and are independent within a step. Workers are identical. f has L-Lipschitz gradients and need not be convex.
    η = α |I_t| / m, and ḡ_t and d_t² are the means of ∇f(v_t^i) and of ‖x_t - v_t^i‖² over the gradients that arrive.

Statement (EC:X2)
    sharp (tight), α <= 1/L:
        E f(x_{t+1}) <= E f(x_t) - (η/2) E‖∇f(x_t)‖² - (η/2) (1 - η L) E‖ḡ_t‖² + (η L²/2) E d_t²
                        + (α² L / (2 m²)) Σ_{i in I_t} E‖G_t^i - ∇f(v_t^i)‖²,
    paper as recalled, single (upper), α <= 1/(6L):
        (α/4) E‖∇f(x_t)‖² <= E f(x_t) - E f(x_{t+1}) + (α L²/2 + 3 α² L³/2) E d_t² + (3 α² L/2) σ²,
    our constants, parallel (upper), α <= 1/(8L):
        (α/8) E‖∇f(x_t)‖² <= E f(x_t) - E f(x_{t+1}) + (α L²/2 + α² L³) E d_t² + (α² L/2) σ²/n.
    Sharp is an equality if f is a quadratic with all curvatures L and the views of a step agree.

Why
    Start from EC:P1 with E[Σ_i w^i G^i | past] = (η/α) ḡ_t. For the sharp form,
    E‖Σ_i w^i G^i‖² = (η/α)² ‖ḡ‖² + Σ_i (w^i)² E‖ξ^i‖², since the noises are orthogonal to each other and to the past.
    Then apply EC:I12 to ∇f(x_t) and ḡ_t, and use ‖∇f(x_t) - ḡ_t‖² <= L² d_t², which follows from Jensen's inequality
    and EC:P2. For the paper's form with single steps, use -⟨∇f(x), ∇f(v)⟩ <= -‖∇f(x)‖²/2 + L² d²/2, and bound ‖G‖² by
    the three terms 3 ‖ξ‖² + 3 L² d² + 3 ‖∇f(x)‖², where 3 α L/2 <= 1/4. For parallel steps,
    ‖ḡ‖² <= 2 ‖∇f(x)‖² + 2 L² d² leaves η/2 - L η² >= 3 η/8 >= α/8 of the gain, and the other terms use η <= α.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the proofs of the two non-convex
    theorems (EC:T2.1, EC:T2.2) for "paper"; "sharp" keeps the gain at the views, which these drop.
    For parallel steps the constants are those of our proofs, and the paper's are not claimed.
"""

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, above_cap, norms_sq
from proofs_check.theory.pathwise.descent import largest_value as largest_value
from proofs_check.theory.rates import steps

ID = "EC:X2"
NAME = "descent in one step"
OWN_CONSTANTS = "parallel"
_NAMES = ("isotropic", "rational", "quadratic")
tried = claims.tried(*_NAMES, losing=_NAMES, seeds=("nonconvex_logistic",))


def change(run: Run) -> Array:
    """Return f(x_{t+1}) - f(x_t) plus a term with zero expectation that cancels most of its noise."""
    return jnp.diff(run.values) + run.step_size * run.noise_along(run.slopes[:-1])


def left_of_descent(run: Run) -> Array:
    """Return the left side of "sharp": the change in f plus the two terms with squared gradient norms."""
    a = run.step_size * steps.fractions(run)
    gain_at_views = a / 2 * (1 - a * run.L) * norms_sq(steps.mean_heard(run, run.view_slopes))
    return change(run) + a / 2 * norms_sq(run.slopes[:-1]) + gain_at_views


def errors(run: Run) -> Array:
    """Return (η L²/2) d_t² + (α² L / (2 m²)) Σ ‖ξ_t^i‖²."""
    a = run.step_size * steps.fractions(run)
    return a * run.L**2 / 2 * steps.distances_sq(run) + run.step_size**2 * run.L / 2 * steps.noises_sq(run)


def gain_kept(run: Run) -> Array:
    """Return the left side of "paper": (α/4) ‖∇f(x_t)‖² for single steps, and (α/8) ‖∇f(x_t)‖² for parallel steps."""
    return run.step_size / (4 if run.is_single else 8) * norms_sq(run.slopes[:-1])


def paper(run: Run) -> Array:
    """Return the right side of "paper": the decrease in f plus the error terms."""
    a = run.step_size
    L = run.L
    drift, noise = (3 / 2, 3 / 2) if run.is_single else (1.0, 1 / 2)
    errors = (a * L**2 / 2 + drift * a**2 * L**3) * steps.distances_sq(run)
    return errors + noise * a**2 * L * run.variance / steps.num_averaged(run) - change(run)


CLAIMS = tuple(
    Claim(steps.by_kind(name), kind, left, right, ("half heard", *steps.MODEL, cap), scale=largest_value)
    for name, kind, left, right, cap in (
        ("sharp", "tight", left_of_descent, errors, steps.sharp),
        ("paper", "upper", gain_kept, paper, steps.rough),
    )
)


def bugs() -> Bugs:
    """Plant an L that is too small where "sharp" is tight, an adaptive schedule, and α above the caps."""
    for applies_to in (cases.takes_one, cases.takes_all):
        case = cases.first("isotropic", applies_to)
        understated = case.believing(smoothness=0.9 * case.known("smoothness")[0])
        yield Bug("L understated by a tenth", understated, CLAIMS[:1])
        yield above_cap("α above every cap", case, 1.01)
    adaptive = next(cases.dropping(("at_optimum",), is_adaptive=True))
    yield Bug("a schedule that looks at the samples", adaptive, expected="skipped")
