"""CO:T6. On non-IID data, local SGD adds O(α² L H (σ² + H s²)) to the error, s² the mean ‖∇f_i(x*)‖² of the workers.

Setting
    As in CO:T5 with convex f, but each worker has its own convex f_i with L-Lipschitz gradients, and f = (1/n) Σ_i f_i.
    Noise with variance at most σ² is added to ∇f_i. The heterogeneity at a minimiser x* of f is
    s² = (1/n) Σ_i ‖∇f_i(x*)‖².

Statement (CO:T6)
    one step (tight), α <= 1/(4L):
        D_{t+1} <= D_t - α E(f(x_t) - f*) + (3/2) α L V_t + (α²/n²) Σ_i E‖ξ_t^i‖²,
    proved (upper), α <= min(1/(4L), 1/(8L (H - 1))):
        (1/T) Σ_{t<T} E f(x_t) - f* <= (29/20) [D_0/(α T) + α σ²/n] + (12/5) α² L (H - 1) (σ² + 3 H s²),
    published (upper), α <= min(1/(4L), 1/(8L (H - 1))):
        (1/T) Σ_{t<T} E f(x_t) - f* <= 4 D_0/(α T) + 20 α (σ² + s²)/n + 16 α² L (H - 1)² (σ² + s²).
    One step is an equality in the first step from x_0 = x*.

Why
    Prove "one step" as in CO:T5, for each f_i separately. Within a period, x^i - x = -α Σ_s (g_s^i - mean), where s
    runs over the j = t mod H steps since the last averaging. So
    V_t <= 2 α² j σ² + 2 α² j Σ_s (1/n) Σ_i E‖∇f_i(x_s^i)‖². Bound the gradients by
    (1/n) Σ_i ‖∇f_i(x^i)‖² <= 3 L² V + 6 L (f(x) - f*) + 3 s².

    Sum over t, and use α L (H - 1) <= 1/8 and H <= 2 (H - 1). This gives
    (58/64) Σ V <= α² T (H - 1) (σ² + 3 H s²) + 12 α² L (H - 1)² Σ (f - f*). When "one step" is summed, the last term
    uses up 18/58 of the decrease, which leaves 40/58. "Published" follows because 36/5 H <= 16 (H - 1) for H >= 2.

Source
    Khaled, Mishchenko, Richtárik, Tighter Theory for Local SGD on Identical and Heterogeneous Data, AISTATS 2020, arXiv
    1909.04746 (second hand). "Published" has the constants and the step size of slide 31 of the authors' talk at the
    FLOW seminar, May 2020 (read). Their dissimilarity at the optimum is σ² + s² here, and they bound f at the mean of
    the x_t, which is at most the left side. "Proved" is proved above.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np

from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, above_cap, below
from proofs_check.theory.cooperative import planted, runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network
from proofs_check.theory.cooperative_rates.identical_data import (
    after_and_gain,
    errors,
    mean_gap,
    noise,
    small,
)
from proofs_check.theory.rates.contraction_step import before
from proofs_check.theory.rates.convex import first_distance_sq

ID = "CO:T6"
NAME = "convex local SGD, different data"

SAMPLED_STEP_SIZE = 0.025
"""α: below 1/(24 L) for quadratics with curvatures of at most 1.5, for H = 4."""

PROBLEM = "different quadratics"


def tried() -> Iterator[Case]:
    """Yield local SGD with H = 1, 2 and 3 over all sample paths, and with H = 1 and 4 over seeds."""
    names = ("at_optimum", "quadratic", "log_cosh", "convex")
    yield from mixed_runs.exact(*names, applies_to=runs.is_average, is_tilted=True)
    problem = instances.problem(PROBLEM)
    optimum = np.asarray(problem.constants.optimum)
    worker_slopes = [mixed_runs.slopes(optimum, problem, worker) for worker in range(problem.num_workers)]
    for case in mixed_runs.sampled(PROBLEM, instances.AVERAGING, step_size=SAMPLED_STEP_SIZE):
        yield case.believing(heterogeneity=float(np.square(worker_slopes).sum(axis=1).mean()))


def proved(run: Run) -> Array:
    """Return (29/20) [D_0/(α T) + α σ²/n] + (12/5) α² L (H - 1) (σ² + 3 H s²)."""
    a = run.step_size
    H = run.period
    synchronous = first_distance_sq(run) / (a * run.num_steps) + a * run.variance / run.num_workers
    return 29 / 20 * synchronous + 12 / 5 * a**2 * run.L * (H - 1) * (run.variance + 3 * H * run.heterogeneity)


def published(run: Run) -> Array:
    """Return 4 D_0/(α T) + 20 α (σ² + s²)/n + 16 α² L (H - 1)² (σ² + s²)."""
    a = run.step_size
    dissimilarity = run.variance + run.heterogeneity
    drift = 16 * a**2 * run.L * (run.period - 1) ** 2 * dissimilarity
    return 4 * first_distance_sq(run) / (a * run.num_steps) + 20 * a * dissimilarity / run.num_workers + drift


_ASSUMED = (*network.MODEL, network.all_average, "convex")
_smaller = below("min(1/(4L), 1/(8L (H - 1)))", lambda run: 1 / (max(4, 8 * (run.period - 1)) * run.L))
CLAIMS = (
    Claim(
        "one step",
        "tight",
        after_and_gain,
        lambda run: before(run) + errors(run),
        (*_ASSUMED, small),
        axes=("t",),
    ),
    Claim("proved", "upper", mean_gap, proved, (*_ASSUMED, _smaller)),
    Claim("published", "upper", mean_gap, published, (*_ASSUMED, _smaller)),
)


def bugs() -> Bugs:
    """Plant missing terms, too little noise or dissimilarity, and violated hypotheses."""
    one_step, *sums = CLAIMS
    exact_cases = partial(mixed_runs.exact, applies_to=runs.is_late_average, is_tilted=True)
    at_optimum, case, nonconvex = (next(exact_cases(name)) for name in ("at_optimum", "quadratic", "rational"))
    yield Bug("noise understated by a tenth", at_optimum, [one_step.without(lambda run: 0.1 * noise(run))])
    yield Bug("noise and dissimilarity left out", at_optimum.believing(grad_variance=0.0, heterogeneity=0.0), sums)
    yield Bug("the starting point left out", case, sums).leaving_out("params", "optimum")
    yield above_cap("α above 1/(4L)", case, 1.01 / 4)
    yield above_cap("α above 1/(8L (H - 1))", case, 1.01 / 8, sums)
    yield Bug("sums in place of means", next(exact_cases("quadratic", plant=planted.summing)), expected="skipped")
    yield Bug("not convex", nonconvex, expected="skipped")
