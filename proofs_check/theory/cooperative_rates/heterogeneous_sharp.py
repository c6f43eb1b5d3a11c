"""CO:T7. With one W, non-IID data add C κ² to twice the error on identical data; C = 6 α² L² H (H - 1) for W = J.

Setting
    As in CO:T3, with a constant W. There are n workers and v auxiliary rows, which are mixed after every H-th step with
    ζ = ‖W - J‖₂ < 1. T is a multiple of H. A worker has the step size α, and η = α n/(n + v). The heterogeneity
    satisfies (1/n) Σ_i ‖∇f_i(x) - ∇f(x)‖² <= κ² for all x.

    The spread of all rows is C_t = (1/n) ‖(I - J) X_t‖². Define S = 2 (f(x_0) - f*)/(η T) + η L σ²/n,
    N = H (1 + ζ²)/(1 - ζ²) - 1, C = (6 α² L² H²/(1 - ζ)) (2 ζ²/(1 + ζ) + 2 ζ/(1 - ζ) + (H - 1)/H), and D = C/2.

Statement (CO:T7, upper), if η L <= 1 and C <= 1/2
    spread:
        (1 - D) L² (1/T) Σ_{t<T} E C_t <= α² L² σ² N + D κ² + D (1/T) Σ_t E‖∇f(x_t)‖²,
    finer:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= [(1 - D) S + α² L² σ² N + D κ²]/(1 - 2 D),
    theorem:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= 2 (S + α² L² σ² N) + C κ².
    This D is below that of "theorem, proved" in CO:T3 if H >= 3 and ζ is small: for ζ < 0.32 at H = 3.

Why
    Follow CO:T3, with a better bound on the kernel of CO:T2, whose entries are ζ^m. Let q = ζ/(1 - ζ). The row of the
    kernel that is j steps after a mixing sums to at most j + H q. Weight each entry by the sum of its row. By
    Cauchy-Schwarz, the largest weighted column sum replaces k². This sum is largest for the first step of a period,
    where it is at most H (H - 1)/2 + (3/2) H (H - 1) q + H² q².

    Adding H q + H² ζ²/(1 - ζ²) to this bound gives D/(6 α² L²), which proves "spread". Together with "measured" of
    CO:T3, this gives "finer". The theorem then follows from 1 - 2 D >= 1/2.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Theorem 2, and equation 181 of its proof for
    "finer". Its W is symmetric, which the proof above does not need.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from elastic_jax import mixings, topologies
from proofs_check import trajectory, two_samples
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, below
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import anchored_gossip, runs
from proofs_check.theory.cooperative_rates import heterogeneous, instances, mixed_runs, network
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T7"
NAME = "network error for non-IID data and one matrix"

EXACT: Parts = {
    "H = 3": instances.EXACT["H = 3"],
    "H = 3, ζ = 1/4": instances.gossip(3, partial(instances.lazy, share=0.25)),
    "H = 1, lazy": instances.EXACT["H = 1, lazy"],
    **instances.ANCHORED,
}
"""{label: arguments} for two workers. The settings with H = 3 run at a larger step size than CO:T3 allows."""

_TORUS = mixings.constant(topologies.torus(2, 4))
SAMPLED: Parts = {
    "torus, H = 8": instances.gossip(8, _TORUS),
    "a ring and an anchor, H = 3": {"period": 3, "mixing": anchored_gossip.with_anchor, "num_auxiliary": 1},
}
"""{label: arguments} for eight workers."""


def factor(run: Run) -> Any:
    """Return C/(α L)² = (6 H²/(1 - ζ)) (2 ζ²/(1 + ζ) + 2 ζ/(1 - ζ) + (H - 1)/H)."""
    H = run.period
    zeta = (1 - run.contraction) ** 0.5
    return 6 * H**2 / (1 - zeta) * (2 * zeta**2 / (1 + zeta) + 2 * zeta / (1 - zeta) + (H - 1) / H)


def divergence(run: Run) -> Any:
    """Return D = C/2."""
    return (run.step_size * run.L) ** 2 * factor(run) / 2


def largest_step_size(run: Run) -> Any:
    """Return the largest α with η L <= 1 and C <= 1/2."""
    return 1 / (run.L * max(run.num_workers / run.num_rows, (2 * factor(run)) ** 0.5))


_exact_cases = partial(mixed_runs.exact, parts=EXACT, step_size=largest_step_size, is_tilted=True)


def tried() -> Iterator[Case]:
    """Yield cases of periodic averaging and of gossip with and without an anchor, at the largest allowed step size."""
    yield from _exact_cases("quadratic", "rational")
    yield from map(_drift_only_case, _exact_cases("quadratic", applies_to=runs.is_late_average))
    yield from mixed_runs.sampled("different nonconvex_logistic", SAMPLED, step_size=largest_step_size)


def _drift_only_case(case: Case) -> Case:
    """Rerun a case's algorithm without noise from x_0 = x*, so that only the κ term of the bound remains.

    f(x) = Σ_j 2 log cosh x_j - x_j is not symmetric about x*, so workers that drift apart move their mean.
    """
    convex = two_samples.objectives()["convex"]
    ones = np.ones_like(convex.start)
    optimum = np.arctanh(0.5) * ones
    lowest = float(np.sum(2 * np.log(np.cosh(optimum)) - optimum))
    objective = two_samples.Objective(
        convex.coefficients._replace(log_cosh=2.0, slope=-ones, offset=0 * ones),
        optimum,
        case.constants._replace(strong_convexity=0.0, grad_variance=0.0, optimum=optimum, optimal_value=lowest),
    )
    run = trajectory.every_path(case.algorithm, {"": objective}, max_tosses=mixed_runs.MAX_TOSSES)[""]
    name = f"{case.setting.partition(' on ')[0]} from the minimum of a skewed function"
    return mixed_runs.tilted(case._replace(trajectory=run, constants=objective.constants), name)


def spread_bound(run: Run) -> Array:
    """Return α² L² σ² N + D κ² + D (1/T) Σ_t ‖∇f(x_t)‖²."""
    return run.L**2 * network.noise(run) + divergence(run) * (run.heterogeneity + mean_slope_sq(run))


def theorem(run: Run) -> Array:
    """Return 2 (S + α² L² σ² N) + C κ²."""
    return 2 * network.error(run) + 2 * divergence(run) * run.heterogeneity


_small = below("the root of η L <= 1 and C <= 1/2", largest_step_size)
_claim = partial(
    Claim,
    kind="upper",
    left=mean_slope_sq,
    assumes=(*network.MODEL, network.comes_together, network.is_whole, _small),
    applies_to=network.has_one_matrix,
)
CLAIMS = (
    _claim(
        "spread", left=lambda run: (1 - divergence(run)) * run.L**2 * network.consensus(run).mean(), right=spread_bound
    ),
    _claim("finer", right=lambda run: heterogeneous.combined(run, divergence(run))),
    _claim("theorem", right=theorem),
)


def bugs() -> Bugs:
    """Plant bounds without κ, σ, H or the initial gap, mixings that move the mean, and violated hypotheses."""
    spread, *theorems = CLAIMS
    case, at_optimum = (
        next(_exact_cases(name, applies_to=runs.is_late_average)) for name in ("rational", "at_optimum")
    )
    drifting = _drift_only_case(case)
    yield Bug("κ left out", drifting).leaving_out("heterogeneity", "slopes")
    yield Bug("H = 1 for H = 3", drifting, misread={"period": 1 / 3})
    yield Bug("a twentieth of the bound on the spread", drifting, [spread.times(0.05)])
    yield Bug("σ and κ left out", at_optimum, theorems).leaving_out("variance", "heterogeneity")
    yield Bug("the starting point left out", case, theorems).leaving_out("values", "lowest")
    gossip = next(_exact_cases("at_optimum", applies_to=lambda algorithm: not runs.waits(algorithm)))
    yield Bug("ζ = 0 for ζ = 1/2", gossip, [spread], misread={"contraction": 1 / 0.75})
    yield Bug("α a hundredth above the cap", case.believing(smoothness=2.02), expected="skipped")
    yield from mixed_runs.with_moved_mean("rational", is_tilted=True)
