"""EC:T2.1. For non-convex f and one gradient per step, the mean ‖∇f(x_t)‖² is O(1/(α T) + α σ² + α² B²).

Setting
    x_{t+1} = x_t - α G_t with one gradient at a view v_t. The gradient is unbiased given the past and has variance at
    most σ². Workers are identical. f has L-Lipschitz gradients and is bounded below by f*. E‖x_t - v_t‖² <= α² B²,
    where either B is the constant that the variant promises a priori, or B² is the mean of the measured
    B_t² = E‖x_t - v_t‖² / α².

Statement (EC:T2.1, upper)
    sharp, α <= 1/L:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (f(x_0) - E f(x_T)) / (α T) + α² L² B² + α L σ²,
    paper as recalled, any α <= 1/(6L):
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 4 (f(x_0) - f*) / (α T) + 2 α² L² B² + 6 α L σ² + 6 α³ L³ B²,
    paper as recalled, α = 1/√T and T >= 36 L², that is α <= 1/(6L):
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 4 (f(x_0) - f*) / √T + 2 L² B²/T + 6 L σ²/√T + 6 L³ B²/T^{3/2}.
    EC:X7 states these bounds with measured B_t and any α, and EC:X2 states them for one step.

Why
    Sum EC:X2 over t < T, and use E‖x_t - v_t‖² <= α² B². The sharp form drops the gain at the views. The paper's forms
    use f(x_T) >= f*. The paper bounds the minimum over t, which is at most the mean over t.

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), the non-convex theorem for single
    steps. "Any α" is the result of its proof before α is chosen; "sharp" is proved above.
"""

from collections.abc import Iterator
from functools import partial

from proofs_check import cases, claims
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Run, above_cap
from proofs_check.theory.rates import steps
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "EC:T2.1"
NAME = "non-convex rate, single steps"

SHARP = ("half heard", steps.sharp)
ANY = ("half heard", claims.below("1/(6L)", lambda run: 1 / (6 * run.L)))
PRESCRIBED = (*ANY, claims.prescribed("1/√T", lambda run: run.num_steps**-0.5))
"""Assumptions of the forms, in addition to `steps.MODEL`."""


def sharp(run: Run) -> Array:
    """Return 2 (f(x_0) - f(x_T)) / (α T) + α² L² B² + α L σ²."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    gain = 2 * (run.values[0] - run.values[-1]) / (a * T)
    return gain + a**2 * L**2 * run.constant**2 + a * L * run.variance


def right(run: Run, *, is_measured: bool = False) -> Array:
    """Return 4 (f(x_0) - f*) / (α T) + 2 α² L² B² + 6 α L σ² + 6 α³ L³ B²."""
    a = run.step_size
    L = run.L
    T = run.num_steps
    B_sq = steps.distances_sq(run).mean() / a**2 if is_measured else run.constant**2
    gap = run.values[0] - run.lowest
    return 4 * gap / (a * T) + 2 * a**2 * L**2 * B_sq + 6 * a * L * run.variance + 6 * a**3 * L**3 * B_sq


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
    return cases.sampled(("nonconvex_logistic",), step_size=cases.NUM_STEPS**-0.5, applies_to=cases.takes_one)


def tried() -> Iterator[Case]:
    """Yield every setting with one gradient per step, and the prescribed step size."""
    names = ("isotropic", "rational", "quadratic")
    yield from claims.tried(*names, seeds=("nonconvex_logistic",), applies_to=cases.takes_one)()
    yield from prescribed()


def bugs() -> Bugs:
    """Plant bounds that omit the initial gap or the noise, and step sizes that are not allowed or not prescribed."""
    isotropic = cases.exact(("isotropic",), applies_to=cases.takes_one)
    case = steps.first_with_single_steps(case for case in isotropic if case.has_bound().holds)
    planned = steps.first_with_single_steps(prescribed())
    yield Bug("the starting point left out", case, CLAIMS[:2]).leaving_out("values", "lowest")
    yield Bug("the starting point and the noise left out", planned, CLAIMS[3:]).leaving_out(
        "values", "lowest", "variance"
    )
    yield above_cap("α above 1/L", case, 1.01)
    yield Bug("α that is not prescribed", case, CLAIMS[2:], "skipped")
