"""EC:T2.2. For non-convex f and n gradients per step, the mean ‖∇f(x_t)‖² is O(1/(α T) + α σ²/n + α² B²).

Setting
    x_{t+1} = x_t - (α/n) Σ_{i in I_t} G_t^i with gradients at views v_t^i. The gradients are unbiased given the past,
    are independent of each other, and have variance at most σ². Workers are identical. |I_t| >= n/2 gradients arrive,
    and the divisor is always n. f has L-Lipschitz gradients and is bounded below by f*. E‖x_t - v_t^i‖² <= α² B², where
    either B is the constant that the variant promises a priori, or B² is the mean of the measured
    B_t² = mean_{i in I_t} E‖x_t - v_t^i‖² / α². q = 1 if |I_t| = n throughout and q = 2 otherwise.

Statement (EC:T2.2, upper)
    sharp, α <= 1/L:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= q [2 (f(x_0) - E f(x_T)) / (α T) + α² L² B² + α L σ²/n],
    our constants, any α <= 1/(8L):
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 8 (f(x_0) - f*) / (α T) + 4 α² L² B² + 4 α L σ²/n + 8 α³ L³ B²,
    our constants, α = √(n/T) and T >= 64 L² n, that is α <= 1/(8L):
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 8 (f(x_0) - f*) / √(T n) + 4 L² B² n/T + 4 L σ²/√(T n) + 8 L³ B² (n/T)^{3/2}.
    EC:X7 states these bounds with measured B_t and any α, and EC:X2 states them for one step. Each form is tested with
    all gradients arriving, and with up to half of them missing.

Why
    Sum EC:X2 over t < T, and use E‖x_t - v_t^i‖² <= α² B². The sharp form drops the gain at the views and uses
    a_t >= α/2 (see `rates.steps`), which costs the factor q. The other forms use f(x_T) >= f*. The paper bounds the
    minimum over t, which is at most the mean over t.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the non-convex theorem for parallel
    steps.
    Departure: the claimed constants are those of the proof above, 8, 4, 4 and 8. The paper's are not claimed; any form
    with larger ones follows. "Sharp" is proved above.
"""

from collections.abc import Iterator
from functools import partial

from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap
from proofs_check.theory.rates import steps
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "EC:T2.2"
NAME = "non-convex rate, parallel steps"
OWN_CONSTANTS = "paper"

SHARP = ("half heard", steps.sharp)
ANY = ("half heard", claims.below("1/(8L)", lambda run: 1 / (8 * run.L)))
PRESCRIBED = (*ANY, claims.prescribed("√(n/T)", lambda run: (run.num_workers / run.num_steps) ** 0.5))
"""Assumptions of the forms, in addition to `steps.MODEL`."""


def sharp(run: Run) -> Array:
    """Return q [2 (f(x_0) - f(x_T)) / (α T) + α² L² B² + α L σ²/n]."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    n = run.num_workers
    gain = 2 * (run.values[0] - run.values[-1]) / (a * T)
    return steps.penalty(run) * (gain + a**2 * L**2 * run.constant**2 + a * L * run.variance / n)


def right(run: Run, *, is_measured: bool = False) -> Array:
    """Return 8 (f(x_0) - f*) / (α T) + 4 α² L² B² + 4 α L σ²/n + 8 α³ L³ B²."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    n = run.num_workers
    B_sq = steps.distances_sq(run).mean() / a**2 if is_measured else run.constant**2
    gap = run.values[0] - run.lowest
    return 8 * gap / (a * T) + 4 * a**2 * L**2 * B_sq + 4 * a * L * run.variance / n + 8 * a**3 * L**3 * B_sq


CLAIMS = [
    steps.claim(steps.named("sharp, a-priori B"), mean_slope_sq, sharp, *SHARP, "promised"),
    steps.claim(steps.named("paper, any α, a-priori B"), mean_slope_sq, right, *ANY, "promised"),
    steps.claim(steps.named("paper, prescribed α, a-priori B"), mean_slope_sq, right, *PRESCRIBED, "promised"),
    steps.claim(
        steps.named("paper, prescribed α, measured B"), mean_slope_sq, partial(right, is_measured=True), *PRESCRIBED
    ),
]


def prescribed() -> Iterator[Case]:
    """Yield sampled cases of variants with default arguments, at the step size prescribed for their horizon."""
    step_size = (cases.NUM_WORKERS_SAMPLED / cases.NUM_STEPS) ** 0.5
    return cases.sampled(("nonconvex_logistic",), step_size=step_size, applies_to=cases.takes_all)


def tried() -> Iterator[Case]:
    """Yield every setting with n gradients per step, one that loses half of them in odd steps, and the prescribed α."""
    names = ("isotropic", "rational", "quadratic")
    yield from claims.tried(*names, losing=names, seeds=("nonconvex_logistic",), applies_to=cases.takes_all)()
    yield from prescribed()


def bugs() -> Bugs:
    """Plant bounds that omit the initial gap or the noise, an adaptive schedule, and disallowed step sizes."""
    case = cases.first("isotropic", cases.takes_all)
    planned = next(prescribed())
    adaptive = next(cases.dropping(("at_optimum",), is_adaptive=True))
    yield Bug("the starting point left out", case, CLAIMS[:2]).leaving_out("values", "lowest")
    yield Bug("the starting point and the noise left out", planned, CLAIMS[3:]).leaving_out(
        "values", "lowest", "variance"
    )
    yield Bug("a schedule that looks at the samples", adaptive, expected="skipped")
    yield above_cap("α above 1/L", case, 1.01)
    yield Bug("α that is not prescribed", case, CLAIMS[2:], "skipped")
