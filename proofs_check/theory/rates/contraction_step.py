"""EC:X3. A step multiplies E‖x_t - x*‖² by at most 1 - α c/2, up to noise and the squared distance of the views.

Setting
    x_{t+1} = x_t - α Σ_i w_t^i G_t^i in single steps (m = 1) or parallel ones (m = n), see `rates.steps`. Gradients are
    computed at views v_t^i. They are unbiased given the past, have variance at most σ², and are independent within a
    step. Workers are identical. f is c-strongly convex or just convex, and has L-Lipschitz gradients and a minimiser
    x*. D_t = E‖x_t - x*‖². d_t² and g_t are the means of ‖x_t - v_t^i‖² and of f(v_t^i) - f* over the gradients that
    arrive. η = α |I_t| / m.

Statement (EC:X3)
    sharp (tight), |I_t| = m, α <= 1/(4L):
        D_{t+1} <= (1 - α c/2) D_t + (α²/m²) Σ_i E‖G_t^i - ∇f(v_t^i)‖² + 3 α L E d_t² - (α/2) E g_t,
    convex (tight), |I_t| >= m/2, α <= 1/(4L), c = 0 allowed:
        D_{t+1} <= D_t + (α²/m²) Σ_{i in I_t} E‖G_t^i - ∇f(v_t^i)‖² + 2 η L E d_t² - (η/2) E g_t,
    paper as recalled, single (upper), α <= c/(3L²):
        D_{t+1} <= (1 - α c/2) D_t + (2 α L²/c + 3 α² L²) E d_t² + 3 α² σ²,
    our constants, parallel (upper), |I_t| >= n/2, α <= c/(8L²):
        D_{t+1} <= (1 - α c/2) D_t + (2 α L²/c + 2 α² L²) E d_t² + α² σ²/n.
    Sharp and convex are equalities in the first step from x_0 = x*.

Why
    Take the expectation of EC:I13 with y = x*, given the past:
    D_{t+1} = D_t - 2 η E⟨ḡ_t, x_t - x*⟩ + η² E‖ḡ_t‖² + noise, where ḡ_t is the mean of ∇f(v_t^i), and
    ‖ḡ‖² <= mean ‖∇f(v^i)‖² <= 2 L g by EC:P3. For each view, with v for v_t^i:
    ⟨∇f(v), v - x*⟩ >= f(v) - f* + (c/2) ‖v - x*‖², |⟨∇f(v), x_t - v⟩| <= (f(v) - f*)/2 + L ‖x_t - v‖², and
    ‖v - x*‖² >= ‖x_t - x*‖²/2 - ‖x_t - v‖². So -2 η ⟨ḡ, x - x*⟩ <= -η g + 2 η L d² - (η c/2) ‖x - x*‖² + η c d²,
    where c <= L, and η² ‖ḡ‖² <= (η/2) g for η <= 1/(4L).
    Without the terms in c this is "convex". For the paper's forms, use ⟨∇f(x), x - x*⟩ >= c ‖x - x*‖² and Young's
    inequality, 2 η |⟨ḡ - ∇f(x), x - x*⟩| <= (η c/2) ‖x - x*‖² + (2 η/c) L² d². For single steps, split α² ‖G‖² into
    three terms and use 3 α² L² <= α c. This leaves the factor 1 - 2 α c + α c/2 + α c. For parallel steps, use
    η² ‖ḡ‖² <= 2 η² L² ‖x - x*‖² + 2 η² L² d² and 2 η² L² <= η c/4. This leaves the factor 1 - 5 η c/4 <= 1 - 5 α c/8.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the strongly convex theorems
    (EC:T2.3, EC:T2.4): "paper" are recursions from which they follow; the other two are sharper and proved above.
    For parallel steps the constants are those of our proofs, and the paper's are not claimed.
"""

from proofs_check import cases, claims
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap, norms_sq
from proofs_check.theory.rates import steps

ID = "EC:X3"
NAME = "contraction in one step"
OWN_CONSTANTS = "parallel"
_NAMES = ("at_optimum", "quadratic", "isotropic", "log_cosh", "convex")
tried = claims.tried(*_NAMES, losing=_NAMES, seeds=("quadratic",))


def after(run: Run) -> Array:
    """Return ‖x_{t+1} - x*‖² plus a term with zero expectation that cancels most of its noise."""
    offsets = run.params - run.optimum
    return norms_sq(offsets[1:]) + 2 * run.step_size * run.noise_along(offsets[:-1])


def before(run: Run) -> Array:
    """Return ‖x_t - x*‖²."""
    return norms_sq(run.params[:-1] - run.optimum)


def after_and_gain(run: Run) -> Array:
    """Return `after` plus (α/2) g_t, the left side of "sharp", in which all gradients arrive."""
    return after(run) + run.step_size / 2 * steps.mean_heard(run, run.view_values - run.lowest)


def after_and_part_of_gain(run: Run) -> Array:
    """Return `after` plus (η/2) g_t, the left side of "convex", in which some gradients may be lost."""
    return after(run) + run.step_size * steps.fractions(run) / 2 * steps.mean_heard(run, run.view_values - run.lowest)


def sharp(run: Run) -> Array:
    """Return the right side of "sharp": (1 - α c/2) D_t plus the terms for noise and for the distance of the views."""
    a = run.step_size
    return (1 - a * run.c / 2) * before(run) + noise(run) + 3 * a * run.L * steps.distances_sq(run)


def convex(run: Run) -> Array:
    """Return the right side of "convex": D_t plus the terms for noise and for the distance of the views."""
    return before(run) + noise(run) + 2 * run.step_size * steps.fractions(run) * run.L * steps.distances_sq(run)


def noise(run: Run) -> Array:
    """Return (α²/m²) Σ ‖ξ_t^i‖²."""
    return run.step_size**2 * steps.noises_sq(run)


def paper(run: Run) -> Array:
    """Return the right side of the recursion from which the paper's theorem follows."""
    return (1 - run.step_size * run.c / 2) * before(run) + paper_errors(run)


def paper_errors(run: Run) -> Array:
    """Return the error terms that the paper's recursion adds to (1 - α c/2) D_t."""
    a = run.step_size
    L = run.L
    drift, noise = (3, 3) if run.is_single else (2, 1)
    errors = (2 * a * L**2 / run.c + drift * a**2 * L**2) * steps.distances_sq(run)
    return errors + noise * a**2 * run.variance / steps.num_averaged(run)


CLAIMS = (
    steps.claim(steps.by_number("sharp"), after_and_gain, sharp, *steps.SHARP_CONTRACTION, kind="tight"),
    steps.claim(
        steps.by_number("convex"),
        after_and_part_of_gain,
        convex,
        "half heard",
        "convex",
        steps.sharp_convex,
        kind="tight",
    ),
    steps.claim(steps.by_number("paper"), after, paper, *steps.ROUGH_CONTRACTION),
)


def bugs() -> Bugs:
    """Plant too little noise where the bound is tight, a c that is too large, and violated hypotheses."""
    for applies_to in (cases.takes_one, cases.takes_all):
        case = cases.first("at_optimum", applies_to)
        isotropic = cases.first("isotropic", applies_to)
        overstated = isotropic.believing(strong_convexity=5 * isotropic.known("strong_convexity")[0])
        nonconvex = cases.first("rational", applies_to)
        yield Bug(
            "noise understated by a tenth", case, [claim.without(lambda run: 0.1 * noise(run)) for claim in CLAIMS[:2]]
        )
        yield Bug("c overstated fivefold", overstated, CLAIMS[2:])
        yield above_cap("α above every cap", case, 1.01 / 4)
        yield Bug("an objective not convex", nonconvex, expected="skipped")
    yield Bug("half of the gradients lost", next(cases.dropping(("at_optimum",))), CLAIMS[:1], "skipped")
