"""EC:T2.4. For strongly convex f and n gradients per step, E‖x_T - x*‖² is O((1 - α c/2)^T + α σ²/n + α² B²).

Setting
    x_{t+1} = x_t - (α/n) Σ_{i in I_t} G_t^i with gradients at views v_t^i. The gradients are unbiased given the past,
    are independent of each other, and have variance at most σ². Workers are identical. f is c-strongly convex with
    L-Lipschitz gradients. D_t = E‖x_t - x*‖². E‖x_t - v_t^i‖² <= α² B², where B is either promised or measured. The
    variant's a-priori B takes M² from the run if the run covers all paths, and from other seeds otherwise. The measured
    B² is the mean of the B_t² = mean_{i in I_t} E‖x_t - v_t^i‖² / α², with weights that shrink by 1 - α c/2
    per step into the past. q = 1 if |I_t| = n throughout, else q = 2.

Statement (EC:T2.4, upper)
    sharp, |I_t| = n, α <= 1/(4L):
        D_T <= (1 - α c/2)^T D_0 + 2 α σ²/(n c) + 6 α² L B²/c,
    our constants, any α <= c/(8L²), |I_t| >= n/2:
        D_T <= (1 - α c/2)^T D_0 + 4 α² L² B²/c² + 2 α σ²/(n c) + 4 α³ L² B²/c,
    final, |I_t| >= n/2, with l = log(T n): α = 2 l / (c T) and T / l >= 16 L²/c², that is α <= c/(8L²):
        D_T <= D_0/(T n) + 16 l² L² B²/(c⁴ T²) + 4 l σ²/(c² T n) + 32 l³ L² B²/(c⁴ T³),
    convex, c = 0 allowed, |I_t| >= n/2, α <= 1/(4L), the left side at the views:
        (1/T) Σ_{t<T} mean_{i in I_t} E[f(v_t^i) - f*] <= q [2 D_0 / (α T) + 2 α σ²/n + 4 α² L B²].
    EC:X7 states these bounds with measured B_t and any α, and EC:X3 states them for one step. The forms for
    |I_t| >= n/2 are tested with all gradients arriving, and with up to half of them missing.

Why
    Unroll EC:X3. Then use mean_i E‖x_t - v_t^i‖² <= α² B², Σ_t (1 - α c/2)^{T-1-t} <= 2/(α c), and
    (1 - α c/2)^T <= exp(-l) for the prescribed α. For the convex form, sum the form of EC:X3 with c = 0 over t, and use
    D_T >= 0. The bound a_t >= α/2 (see `rates.steps`) costs the factor q.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the strongly convex theorem for
    parallel steps, α = 2 (log T + log n) / (c T). Departure: the constants of the final form, 1, 16, 4 and 32, are
    those of the proof above. The paper's are not claimed; any form with larger ones follows. The other forms are proved
    above.
"""

import math
from collections.abc import Iterator
from functools import partial

import jax.numpy as jnp

from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap
from proofs_check.theory.rates import convex, steps
from proofs_check.theory.rates.convex import first_distance_sq, last_distance_sq

ID = "EC:T2.4"
NAME = "strongly convex rate, parallel steps"
OWN_CONSTANTS = "paper"

SMALL = steps.sharp_convex
ANY = ("half heard", "strongly convex", claims.below("c/(8L²)", lambda run: run.c / (8 * run.L**2)))
CHOSEN = claims.prescribed(
    "2 log(T n) / (c T)", lambda run: 2 * math.log(run.num_steps * run.num_workers) / (run.c * run.num_steps)
)
"""Assumptions of the forms, in addition to `steps.MODEL`."""


def sharp(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0 + 2 α σ²/(n c) + 6 α² L B²/c."""
    a = run.step_size
    L = run.L
    c = run.c
    T = run.num_steps
    B = run.constant
    n = run.num_workers
    return (1 - a * c / 2) ** T * first_distance_sq(run) + 2 * a * run.variance / (n * c) + 6 * a**2 * L * B**2 / c


def any_step_size(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0 + 4 α² L² B²/c² + 2 α σ²/(n c) + 4 α³ L² B²/c."""
    a = run.step_size
    L = run.L
    c = run.c
    T = run.num_steps
    B = run.constant
    n = run.num_workers
    drift = 4 * a**2 * L**2 * B**2 / c**2 + 4 * a**3 * L**2 * B**2 / c
    return (1 - a * c / 2) ** T * first_distance_sq(run) + drift + 2 * a * run.variance / (n * c)


def final(run: Run, *, is_measured: bool = False) -> Array:
    """Return D_0/(T n) + 16 l² L² B²/(c⁴ T²) + 4 l σ²/(c² T n) + 32 l³ L² B²/(c⁴ T³)."""
    L = run.L
    c = run.c
    T = run.num_steps
    n = run.num_workers
    log = jnp.log(T * n * 1.0)
    B_sq = convex.measured_constant_sq(run) if is_measured else run.constant**2
    drift = (16 * log**2 / T**2 + 32 * log**3 / T**3) * L**2 * B_sq / c**4
    return first_distance_sq(run) / (T * n) + drift + 4 * log * run.variance / (c**2 * T * n)


def of_gaps(run: Run) -> Array:
    """Return q [2 D_0 / (α T) + 2 α σ²/n + 4 α² L B²]."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    B = run.constant
    n = run.num_workers
    return steps.penalty(run) * (2 * first_distance_sq(run) / (a * T) + 2 * a * run.variance / n + 4 * a**2 * L * B**2)


CLAIMS = [
    steps.claim("sharp, a-priori B", last_distance_sq, sharp, "all heard", "strongly convex", SMALL, "promised"),
    steps.claim(steps.named("convex, a-priori B"), convex.mean_gap, of_gaps, "half heard", "convex", SMALL, "promised"),
    steps.claim(steps.named("paper, any α, a-priori B"), last_distance_sq, any_step_size, *ANY, "promised"),
    steps.claim(steps.named("final, a-priori B"), last_distance_sq, final, *ANY, CHOSEN, "promised"),
    steps.claim(steps.named("final, measured B"), last_distance_sq, partial(final, is_measured=True), *ANY, CHOSEN),
]


def prescribed(*, overstated: float = 1.0) -> Iterator[Case]:
    """Yield sampled cases with default arguments, and the horizon and step size prescribed for `overstated` · c."""
    return convex.prescribed(cases.NUM_WORKERS_SAMPLED, 16, cases.takes_all, overstated)


def tried() -> Iterator[Case]:
    """Yield every setting with n gradients per step, one that loses half of them in odd steps, and the prescribed α."""
    names = ("at_optimum", "quadratic", "isotropic", "log_cosh", "convex")
    yield from claims.tried(*names, losing=names, seeds=("quadratic",), applies_to=cases.takes_all)()
    yield from prescribed()


def bugs() -> Bugs:
    """Plant bounds that omit the initial distance, a c that is too large, and violated hypotheses."""
    case = cases.first("isotropic", cases.takes_all)
    nonconvex = cases.first("rational", cases.takes_all)
    yield Bug("the starting point left out", case, CLAIMS[:3]).leaving_out("params", "optimum")
    yield Bug("c overstated twentyfold", next(prescribed(overstated=20.0)), CLAIMS[4:])
    yield Bug("α that is not prescribed", case, CLAIMS[3:], "skipped")
    yield Bug("half of the gradients lost", next(cases.dropping(("isotropic",))), CLAIMS[:1], "skipped")
    yield above_cap("α above every cap", case, 10)
    yield Bug("not convex", nonconvex, expected="skipped")
