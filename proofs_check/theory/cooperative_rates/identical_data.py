"""CO:T5. On identical data, H - 1 local steps between averagings add O(α² L H σ²) to the error of convex SGD.

Setting
    There are n identical workers, which take local steps. After every H-th step, their parameters are replaced by their
    mean. The mean at step t is x_t. Gradients are unbiased and independent, and their noise ξ has variance at most σ².
    The objective f is convex or c-strongly convex, with L-Lipschitz gradients and a minimiser x*. Let
    D_t = E‖x_t - x*‖² and V_t = (1/n) Σ_i E‖x_t - x_t^i‖².

Statement (CO:T5)
    drift (tight), α <= 2/L:           V_t <= α² σ² (1 - 1/n) (t mod H),
    one step (tight), α <= 1/(4L):
        D_{t+1} <= (1 - α c) D_t - α E(f(x_t) - f*) + (3/2) α L V_t + (α²/n²) Σ_i E‖ξ_t^i‖²,
    strongly convex, proved (upper), α <= 1/(4L):
        D_T <= (1 - α c)^T D_0 + Σ_{t<T} (1 - α c)^{T-1-t} α² σ² [1/n + (3/2) α L (1 - 1/n) (t mod H)],
    strongly convex, published (upper), α <= 1/(4L):
        D_T <= (1 - α c)^T D_0 + α σ²/(c n) + 2 L α² (H - 1) σ²/c,
    convex, proved (upper), α <= 1/(4L):
        (1/T) Σ_{t<T} E f(x_t) - f* <= D_0/(α T) + α σ²/n + (3/4) α² L (1 - 1/n) (H - 1) σ²,
    convex, published (upper), α <= 1/(4L):
        (1/T) Σ_{t<T} E f(x_t) - f* <= 2 D_0/(α T) + 2 α σ²/n + 4 α² L (H - 1) σ².
    Drift is an equality if f is constant, and one step is one in the first step from x_0 = x*.

Why
    Drift. For α <= 2/L, the map x -> x - α ∇f(x) does not increase the distance between two points. So each step adds
    at most the noise of two workers, α² · 2 σ², to E‖x^i - x^j‖².

    One step. Convexity between x^i and x* and smoothness between x^i and x give
    -2 ⟨∇f(x^i), x - x*⟩ <= -2 (f(x) - f*) - c ‖x^i - x*‖² + L ‖x - x^i‖². Then use
    ‖(1/n) Σ_i ∇f(x^i)‖² <= 2 ‖∇f(x)‖² + 2 L² V, ‖∇f(x)‖² <= 2 L (f(x) - f*), 4 L α² <= α, and the convexity of
    ‖x - x*‖².

    The other forms follow by summing "one step". By Jensen's inequality, the left side of "convex" also bounds the
    suboptimality of f at the mean of the x_t.

Source
    Khaled, Mishchenko, Richtárik, Tighter Theory for Local SGD on Identical and Heterogeneous Data, AISTATS 2020, arXiv
    1909.04746 (second hand). "Convex, published" is on slide 44 of the authors' talk at the FLOW seminar, May 2020
    (read). "Strongly convex, published" has the constants of Theorem 1 of their workshop paper, Better Communication
    Complexity for Local SGD, which has H for H - 1; slide 41 has H - 1, but no constants. For convex f they bound f at
    the mean of the x_t. "Proved" is sharper and proved above.
"""

from collections.abc import Iterator
from functools import partial

from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, above_cap, below, norms_sq
from proofs_check.planted import with_arguments
from proofs_check.theory.cooperative import planted, runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network
from proofs_check.theory.rates.contraction_step import after, before
from proofs_check.theory.rates.convex import first_distance_sq, last_distance_sq
from proofs_check.theory.rates.steps import sharp_convex

ID = "CO:T5"
NAME = "convex local SGD, identical data"

STEP_SIZE = 0.125
"""α for the exact runs: 1/(4 L) for the objective with the largest L."""

SAMPLED_STEP_SIZE = 0.25
"""α: 1/(4 L) for the sampled quadratics."""

_exact_cases = partial(mixed_runs.exact, applies_to=runs.is_average, step_size=STEP_SIZE)


def tried() -> Iterator[Case]:
    """Yield local SGD with H = 1, 2 and 3 over all sample paths, and with H = 1 and 4 over seeds."""
    yield from _exact_cases("at_optimum", "quadratic", "isotropic", "log_cosh", "convex")
    yield from mixed_runs.sampled("quadratic", instances.AVERAGING, step_size=SAMPLED_STEP_SIZE)
    yield from mixed_runs.sampled("round quadratic", instances.AVERAGING, step_size=SAMPLED_STEP_SIZE)
    for case in _exact_cases("noise_alone"):  # f is constant, so the other forms compare with zero
        yield case._replace(claims=("drift", "one step"))


def drift(run: Run) -> Array:
    """Return α² σ² (1 - 1/n) (t mod H), the noise of the steps since the last average."""
    return run.step_size**2 * run.variance * (1 - 1 / run.num_workers) * (run.t % run.period)


def after_and_gain(run: Run) -> Array:
    """Return ‖x_{t+1} - x*‖² + α (f(x_t) - f*)."""
    return after(run) + run.step_size * (run.values[:-1] - run.lowest)


def noise(run: Run) -> Array:
    """Return (α²/n²) Σ_i ‖ξ_t^i‖²."""
    return run.step_size**2 * norms_sq(run.noises).mean(axis=1) / run.num_workers


def errors(run: Run) -> Array:
    """Return (3/2) α L V_t + (α²/n²) Σ_i ‖ξ_t^i‖²."""
    return 1.5 * run.step_size * run.L * network.distances_sq(run) + noise(run)


def strong(run: Run) -> Array:
    """Return (1 - α c)^T D_0 + Σ_{t<T} (1 - α c)^{T-1-t} α² σ² [1/n + (3/2) α L (1 - 1/n) (t mod H)]."""
    a = run.step_size
    shrink = 1 - run.step_size * run.c
    noises = a**2 * run.variance / run.num_workers + 1.5 * a * run.L * drift(run)
    return shrink**run.num_steps * first_distance_sq(run) + shrink ** run.t[::-1] @ noises


def strong_published(run: Run) -> Array:
    """Return (1 - α c)^T D_0 + α σ²/(c n) + 2 L α² (H - 1) σ²/c."""
    a = run.step_size
    c = run.c
    noises = a * run.variance / (c * run.num_workers) + 2 * run.L * a**2 * (run.period - 1) * run.variance / c
    return (1 - a * c) ** run.num_steps * first_distance_sq(run) + noises


def mean_gap(run: Run) -> Array:
    """Return (1/T) Σ_{t<T} f(x_t) - f*."""
    return run.values[:-1].mean() - run.lowest


def convex(run: Run) -> Array:
    """Return D_0/(α T) + α σ²/n + (3/4) α² L (1 - 1/n) (H - 1) σ²."""
    a = run.step_size
    n = run.num_workers
    drift = 3 / 4 * a**2 * run.L * (1 - 1 / n) * (run.period - 1) * run.variance
    return first_distance_sq(run) / (a * run.num_steps) + a * run.variance / n + drift


def convex_published(run: Run) -> Array:
    """Return 2 D_0/(α T) + 2 α σ²/n + 4 α² L (H - 1) σ²."""
    a = run.step_size
    n = run.num_workers
    drift = 4 * a**2 * run.L * (run.period - 1) * run.variance
    return 2 * first_distance_sq(run) / (a * run.num_steps) + 2 * a * run.variance / n + drift


_ASSUMED = (*network.MODEL, "identical", network.all_average)
small = sharp_convex
CLAIMS = (
    Claim(
        "drift",
        "tight",
        network.distances_sq,
        drift,
        (*_ASSUMED, "convex", below("2/L", lambda run: 2 / run.L)),
        scale=lambda run: run.step_size**2 * norms_sq(run.grads).max(),
        axes=("t",),
    ),
    Claim(
        "one step",
        "tight",
        after_and_gain,
        lambda run: (1 - run.step_size * run.c) * before(run) + errors(run),
        (*_ASSUMED, "convex", small),
        axes=("t",),
    ),
    *(
        Claim(name, "upper", left, right, (*_ASSUMED, convexity, small))
        for name, convexity, left, right in (
            ("strongly convex, proved", "strongly convex", last_distance_sq, strong),
            ("strongly convex, published", "strongly convex", last_distance_sq, strong_published),
            ("convex, proved", "convex", mean_gap, convex),
            ("convex, published", "convex", mean_gap, convex_published),
        )
    ),
)


def bugs() -> Bugs:
    """Plant late, missing or rare mixing, a wrong H or σ, missing terms, and violated hypotheses."""
    drifts, one_step, *sums = CLAIMS
    periodic_cases = partial(_exact_cases, applies_to=runs.is_late_average)
    pure_noise, at_optimum, case, nonconvex = (
        next(periodic_cases(name)) for name in ("noise_alone", "at_optimum", "isotropic", "rational")
    )
    for bug, plant in (
        ("no averaging", planted.never_mixing),
        ("averaging one step late", planted.starting_late),
        ("averaging after every third step", partial(with_arguments, period=3)),
    ):
        yield Bug(bug, next(periodic_cases("noise_alone", plant=plant)), [drifts])
    yield Bug("H - 1 for H", pure_noise, [drifts], misread={"period": 1 / 2})
    yield Bug("σ² understated", pure_noise, [drifts], misread={"variance": 0.95})
    yield Bug("noise understated by a tenth", at_optimum, [one_step.without(lambda run: 0.1 * noise(run))])
    yield Bug("σ left out", at_optimum, sums).leaving_out("variance")
    yield Bug("the starting point left out", case, sums).leaving_out("params", "optimum")
    yield above_cap("α above every cap", case, 2.01)
    yield Bug("sums in place of means", next(periodic_cases("isotropic", plant=planted.summing)), expected="skipped")
    yield Bug("not convex", nonconvex, expected="skipped")
