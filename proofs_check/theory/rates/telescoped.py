"""EC:X7. The convergence theorems hold with the measured distances of the views instead of a promised constant B.

Setting
    x_{t+1} = x_t - α Σ_i w_t^i G_t^i in single steps (m = 1) or parallel ones (m = n, |I_t| >= n/2 arrive), see
    `rates.steps`. Gradients are computed at views v_t^i. They are unbiased given the past, have variance at most σ²,
    and are independent within a step. Workers are identical. f has L-Lipschitz gradients. B_t² is the measured mean of
    E‖x_t - v_t^i‖² / α² over the gradients that arrive, so this tests the theorem itself and not a promised B.
    D_t = E‖x_t - x*‖². q = 1 if |I_t| = m in all steps, and 2 otherwise.

Statement (EC:X7, upper)
    gradients, sharp, α <= 1/L:
        (1/T) Σ E‖∇f(x_t)‖² <= q [2 (f(x_0) - E f(x_T)) / (α T) + α² L² mean_t B_t² + α L σ²/m],
    gradients, paper as recalled, single, α <= 1/(6L):
        (1/T) Σ E‖∇f(x_t)‖² <= 4 (f(x_0) - E f(x_T)) / (α T) + (2 α² L² + 6 α³ L³) mean_t B_t² + 6 α L σ²,
    gradients, our constants, parallel, α <= 1/(8L):
        (1/T) Σ E‖∇f(x_t)‖² <= 8 (f(x_0) - E f(x_T)) / (α T) + (4 α² L² + 8 α³ L³) mean_t B_t² + 4 α L σ²/n,
    distance, sharp, f c-strongly convex, |I_t| = m, α <= 1/(4L):
        D_T <= (1 - α c/2)^T D_0 + Σ_t (1 - α c/2)^{T-1-t} (α² σ²/m + 3 α³ L B_t²),
    distance, paper as recalled, single, α <= c/(3L²):
        D_T <= (1 - α c/2)^T D_0 + Σ_t (1 - α c/2)^{T-1-t} ((2 α L²/c + 3 α² L²) α² B_t² + 3 α² σ²),
    distance, our constants, parallel, α <= c/(8L²):
        D_T <= (1 - α c/2)^T D_0 + Σ_t (1 - α c/2)^{T-1-t} ((2 α L²/c + 2 α² L²) α² B_t² + α² σ²/n),
    gaps, f convex, c = 0 allowed, α <= 1/(4L), g_t the mean of f(v_t^i) - f* over the gradients that arrive:
        (1/T) Σ E g_t <= q [2 (D_0 - D_T) / (α T) + 2 α σ²/m + 4 α² L mean_t B_t²].

Why
    Sum EC:X2 and EC:X3 over t < T, drop the gain at the views, and use E‖ξ_t^i‖² <= σ². If only half of the gradients
    arrive, use a_t >= α/2 in the gain and a_t <= α in the error terms, which gives q = 2. The left sides are means over
    t, which are not smaller than the minima that the papers state.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the four convergence theorems for
    "paper", which have B for B_t and f* for f(x_T); the others are sharper and proved above.
    For parallel steps the constants are those of our proofs, and the paper's are not claimed.
"""

from collections.abc import Iterator

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap, norms_sq
from proofs_check.theory.rates import contraction_step, convex, nonconvex, steps

ID = "EC:X7"
NAME = "rates with measured distances"
OWN_CONSTANTS = "parallel"


def sharp_slopes(run: Run) -> Array:
    """Return the right side of "gradients, sharp": EC:X2 summed over t, without the gain at the views."""
    return nonconvex.sharp_bound(run, nonconvex.measured_constant_sq(run))


def paper_slopes(run: Run) -> Array:
    """Return the right side of "gradients, paper": EC:X2 summed over t, with the constants of the paper's proof."""
    return nonconvex.paper_bound(run, nonconvex.measured_constant_sq(run), run.values[-1])


def sharp_distance(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0 plus each step's error α² σ²/m + 3 α L d_t², discounted by (1 - α c/2)^{T-1-t}."""
    a = run.step_size
    return _unroll_recursion(
        run, a**2 * run.variance / steps.num_averaged(run) + 3 * a * run.L * steps.distances_sq(run)
    )


def paper_distance(run: Run) -> Array:
    """Return the right side of "distance, paper": EC:X3 unrolled, with the constants of the paper's proof."""
    return _unroll_recursion(run, contraction_step.paper_errors(run))


def _unroll_recursion(run: Run, errors: Array) -> Array:
    return convex.contracted(run) + errors @ (1 - run.step_size * run.c / 2) ** run.t[::-1]


def start_of_gaps(run: Run) -> Array:
    """Return q 2 (D_0 - D_T) / (α T)."""
    distances_sq = norms_sq(run.params - run.optimum)
    return steps.penalty(run) * 2 * (distances_sq[0] - distances_sq[-1]) / (run.step_size * run.num_steps)


def gaps(run: Run) -> Array:
    """Return `start_of_gaps` plus q [2 α σ²/m + 4 α² L mean_t B_t²]."""
    drift = 4 * run.L * jnp.mean(steps.distances_sq(run))
    errors = 2 * run.step_size * run.variance / steps.num_averaged(run) + drift
    return start_of_gaps(run) + steps.penalty(run) * errors


CLAIMS = (
    steps.claim(steps.by_kind("gradients, sharp"), nonconvex.mean_slope_sq, sharp_slopes, "half heard", steps.sharp),
    steps.claim(steps.by_kind("gradients, paper"), nonconvex.mean_slope_sq, paper_slopes, "half heard", steps.rough),
    steps.claim(steps.by_number("distance, sharp"), convex.last_distance_sq, sharp_distance, *steps.SHARP_CONTRACTION),
    steps.claim(steps.by_kind("distance, paper"), convex.last_distance_sq, paper_distance, *steps.ROUGH_CONTRACTION),
    steps.claim(steps.by_kind("gaps"), convex.mean_gap, gaps, "half heard", "convex", steps.sharp_convex),
)


def tried() -> Iterator[Case]:
    """Yield every setting, and one that loses half of the gradients in every other step."""
    names = ("isotropic", "quadratic", "log_cosh", "at_optimum", "convex")
    yield from claims.tried(*names, losing=names, seeds=("quadratic",))()
    for case in claims.tried("rational", losing=("rational",), seeds=("nonconvex_logistic",))():
        yield case._replace(claims=CLAIMS[:2])


def bugs() -> Bugs:
    """Plant bounds that omit the initial term, α above every step-size limit, and a non-convex objective."""
    for applies_to in (cases.takes_one, cases.takes_all):
        # with older views their error terms would hide the missing starting point
        case = next(
            case
            for case in cases.exact(("isotropic",), applies_to=applies_to)
            if case.trajectory.staleness.max() <= 1
            and all(claims.tested(assumption, case).holds for assumption in ("half heard", *steps.MODEL))
        )
        starts = (convex.contracted, convex.contracted, start_of_gaps)
        convex_claims = [claim.without(start) for claim, start in zip(CLAIMS[2:], starts, strict=True)]
        yield Bug("the starting point left out", case, CLAIMS[:2]).leaving_out("values")
        yield Bug("the starting point left out", case, convex_claims)
        yield above_cap("α above every cap", case, 10)
        yield Bug("not convex", cases.first("rational", applies_to), CLAIMS[2:], "skipped")
