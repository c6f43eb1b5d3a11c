"""EC:T2.3. For strongly convex f and one gradient per step, E‖x_T - x*‖² is O((1 - α c/2)^T + α σ² + α² B²).

Setting
    x_{t+1} = x_t - α G_t with one gradient at a view v_t. The gradient is unbiased given the past and has variance at
    most σ². Workers are identical. f is c-strongly convex with L-Lipschitz gradients. D_t = E‖x_t - x*‖².
    E‖x_t - v_t‖² <= α² B², where B is either promised or measured. The variant's a-priori B takes M² from the run if
    the run covers all paths, and from other seeds otherwise. The measured B² is the mean of the
    B_t² = E‖x_t - v_t‖² / α², with weights that shrink by 1 - α c/2 per step into the past.

Statement (EC:T2.3, upper)
    sharp, α <= 1/(4L):
        D_T <= (1 - α c/2)^T D_0 + 2 α σ²/c + 6 α² L B²/c,
    paper as recalled, any α <= c/(3L²):
        D_T <= (1 - α c/2)^T D_0 + 4 α² L² B²/c² + 6 α σ²/c + 6 α³ L² B²/c,
    paper as recalled, final, with l = log T: α = 2 l / (c T) and T / l >= 6 L²/c², that is α <= c/(3L²):
        D_T <= D_0/T + 16 l² L² B²/(c⁴ T²) + 12 l σ²/(c² T) + 48 l³ L² B²/(c⁴ T³),
    convex, c = 0 allowed, α <= 1/(4L), the left side at the views:
        (1/T) Σ_{t<T} E[f(v_t) - f*] <= 2 D_0 / (α T) + 2 α σ² + 4 α² L B².
    EC:X7 states these bounds with measured B_t and any α, and EC:X3 states them for one step.

Why
    Unroll EC:X3. Then use E‖x_t - v_t‖² <= α² B², Σ_t (1 - α c/2)^{T-1-t} <= 2/(α c), and (1 - α c/2)^T <= exp(-l) for
    the prescribed α. For the convex form, sum the form of EC:X3 with c = 0 over t, and use D_T >= 0.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the strongly convex theorem for
    single steps.
    Departure: the condition on T is the one that the proof needs. "Any α" is its result before α is chosen; "sharp" and
    "convex" are proved above.
"""

import math
from collections.abc import Iterator
from functools import partial

from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap
from proofs_check.theory.rates import convex, steps
from proofs_check.theory.rates.convex import first_distance_sq, last_distance_sq

ID = "EC:T2.3"
NAME = "strongly convex rate, single steps"

SMALL = steps.sharp_convex
ANY = ("half heard", "strongly convex", claims.below("c/(3L²)", lambda run: run.c / (3 * run.L**2)))
CHOSEN = claims.prescribed("2 log T / (c T)", lambda run: 2 * math.log(run.num_steps) / (run.c * run.num_steps))
"""Assumptions of the forms, in addition to `steps.MODEL`."""


def sharp(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0 + 2 α σ²/c + 6 α² L B²/c."""
    a = run.step_size
    L = run.L
    c = run.c
    T = run.num_steps
    B = run.constant
    return (1 - a * c / 2) ** T * first_distance_sq(run) + 2 * a * run.variance / c + 6 * a**2 * L * B**2 / c


def any_step_size(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0 + 4 α² L² B²/c² + 6 α σ²/c + 6 α³ L² B²/c."""
    a = run.step_size
    L = run.L
    c = run.c
    T = run.num_steps
    B = run.constant
    drift = 4 * a**2 * L**2 * B**2 / c**2 + 6 * a**3 * L**2 * B**2 / c
    return (1 - a * c / 2) ** T * first_distance_sq(run) + drift + 6 * a * run.variance / c


def final(run: Run, *, is_measured: bool = False) -> Array:
    """Return D_0/T + 16 l² L² B²/(c⁴ T²) + 12 l σ²/(c² T) + 48 l³ L² B²/(c⁴ T³)."""
    L = run.L
    c = run.c
    T = run.num_steps
    log = math.log(T)
    B_sq = convex.measured_constant_sq(run) if is_measured else run.constant**2
    drift = (16 * log**2 / T**2 + 48 * log**3 / T**3) * L**2 * B_sq / c**4
    return first_distance_sq(run) / T + drift + 12 * log * run.variance / (c**2 * T)


def of_gaps(run: Run) -> Array:
    """Return 2 D_0 / (α T) + 2 α σ² + 4 α² L B²."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    B = run.constant
    return 2 * first_distance_sq(run) / (a * T) + 2 * a * run.variance + 4 * a**2 * L * B**2


CLAIMS = [
    steps.claim("sharp, a-priori B", last_distance_sq, sharp, "all heard", "strongly convex", SMALL, "promised"),
    steps.claim(steps.named("convex, a-priori B"), convex.mean_gap, of_gaps, "half heard", "convex", SMALL, "promised"),
    steps.claim(steps.named("paper, any α, a-priori B"), last_distance_sq, any_step_size, *ANY, "promised"),
    steps.claim(steps.named("paper, final, a-priori B"), last_distance_sq, final, *ANY, CHOSEN, "promised"),
    steps.claim(
        steps.named("paper, final, measured B"), last_distance_sq, partial(final, is_measured=True), *ANY, CHOSEN
    ),
]


def prescribed(*, overstated: float = 1.0) -> Iterator[Case]:
    """Yield sampled cases with default arguments, and the horizon and step size prescribed for `overstated` · c."""
    return convex.prescribed(1, 6, cases.takes_one, overstated)


def tried() -> Iterator[Case]:
    """Yield every setting with one gradient per step, and the prescribed step size."""
    names = ("at_optimum", "quadratic", "isotropic", "log_cosh", "convex")
    yield from claims.tried(*names, seeds=("quadratic",), applies_to=cases.takes_one)()
    yield from prescribed()


def bugs() -> Bugs:
    """Plant bounds that omit the initial distance and B, a c that is too large, and violated hypotheses."""
    isotropic = cases.exact(("isotropic",), applies_to=cases.takes_one)
    case = steps.first_with_single_steps(case for case in isotropic if case.has_bound().holds)
    yield Bug("the starting point and B left out", case, CLAIMS[:3]).leaving_out("params", "optimum", "constant")
    yield Bug("c overstated tenfold", steps.first_with_single_steps(prescribed(overstated=10.0)), CLAIMS[4:])
    yield Bug("α that is not prescribed", case, CLAIMS[3:], "skipped")
    yield above_cap("α above every cap", case, 10)
    yield Bug(
        "not convex",
        steps.first_with_single_steps(cases.exact(("rational",), applies_to=cases.takes_one)),
        expected="skipped",
    )
