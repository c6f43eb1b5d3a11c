"""CO:T8. At the best elasticity, the network error of elastic averaging is O(η² L² σ² n H).

Setting
    As in CO:T2, with n identical workers and an anchor. After every H-th step, the matrix of CO:S1 mixes them with
    a = 2/(n + 2), so ζ = n/(n + 2). T is a multiple of H. A worker has the step size α. The mean x_t of the workers and
    the anchor has the step size η = α n/(n + 1). Define S = 2 (f(x_0) - f*)/(η T) + η L σ²/n,
    N = H (1 + ζ²)/(1 - ζ²) - 1, and R(b) = (1/2) η² L² σ² (n + 1) (1 + b (H - 1)).

Statement (CO:T8)
    network error (equality):   α² L² σ² N = R(1 + 2/n + 2/n²),
    theorem, proved (upper), η L + 5 (α L H/(1 - ζ))² <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= S + R(1 + 2/n + 2/n²),
    theorem, published (upper), η L + 5 (α L H/(1 - ζ))² <= 1:
        (1/T) Σ_{t<T} E‖∇f(x_t)‖² <= S + R(1 + 2 (1 + 1/n)²).

Why
    (1 + ζ²)/(1 - ζ²) = (n² + 2 n + 2)/(2 (n + 1)), so N = (n² + (n² + 2 n + 2) (H - 1))/(2 (n + 1)), and
    α² = η² (n + 1)²/n². Inserting this network error into "theorem, published" of CO:T2 gives the proved form here. In
    the published form, b is larger by 2 + 2/n.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Theorem 3, for "published"; the smaller b is
    derived above from its Theorem 1.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from elastic_jax import mixings
from proofs_check import mixed, statistics
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import planted, runs
from proofs_check.theory.cooperative_rates import instances, mixed_runs, network, network_error
from proofs_check.theory.rates.nonconvex import mean_slope_sq

ID = "CO:T8"
NAME = "error of elastic averaging"

EXACT: Parts = {
    "H = 1, a = 0.5": {"period": 1, "elasticity": 0.5},
    "H = 3, an auxiliary row": instances.EXACT["H = 3, an auxiliary row"],
}
"""{label: arguments} for two workers."""

SAMPLED: Parts = {"H = 4, a = 0.2": {"period": 4, "elasticity": 0.2}}
"""{label: arguments} for eight workers."""

_exact_cases = partial(mixed_runs.exact, parts=EXACT, step_size=network_error.largest_step_size)


def tried() -> Iterator[Case]:
    """Yield cases of elastic averaging with several periods, each at the largest step size that the theorem allows."""
    yield from _exact_cases("isotropic", "rational", "at_optimum")
    yield from mixed_runs.sampled("nonconvex_logistic", SAMPLED, step_size=network_error.largest_step_size)


def is_best(case: Case) -> Hypothesis:
    """Check that W is the elastic matrix with a = 2/(n + 2)."""
    n = case.algorithm.num_workers
    W = mixed.known(case.algorithm).mixing.constant_matrix
    best = np.asarray(mixings.elastic(n, 2 / (n + 2)).constant_matrix)
    if W is None or W.shape != best.shape:
        return Hypothesis("elastic, a = 2/(n + 2)", False, "not one W with one anchor")
    deviation = float(np.abs(W - best).max())
    return Hypothesis("elastic, a = 2/(n + 2)", deviation <= statistics.ROUNDING, f"W is off by {deviation:.1e}")


def elastic(run: Run, slope: Any) -> Array:
    """Return R(b) = (1/2) η² L² σ² (n + 1) (1 + b (H - 1)) for b = `slope`."""
    noise = (network.effective_step_size(run) * run.L) ** 2 * run.variance
    return noise * (run.num_workers + 1) * (1 + slope * (run.period - 1)) / 2


def proved(run: Run) -> Array:
    """Return R(1 + 2/n + 2/n²)."""
    return elastic(run, 1 + 2 / run.num_workers + 2 / run.num_workers**2)


def published(run: Run) -> Array:
    """Return R(1 + 2 (1 + 1/n)²)."""
    return elastic(run, 1 + 2 * (1 + 1 / run.num_workers) ** 2)


_theorem = partial(
    Claim,
    kind="upper",
    left=mean_slope_sq,
    assumes=(*network_error.ASSUMED, is_best, network_error.small),
    applies_to=runs.has_auxiliary,
)
CLAIMS = (
    Claim(
        "network error",
        "equality",
        lambda run: run.L**2 * network.noise(run),
        proved,
        (is_best,),
        scale=proved,
        applies_to=runs.has_auxiliary,
    ),
    _theorem("theorem, proved", right=lambda run: network.synchronous(run, run.lowest) + proved(run)),
    _theorem("theorem, published", right=lambda run: network.synchronous(run, run.lowest) + published(run)),
)


def bugs() -> Bugs:
    """Plant α instead of η, a wrong b, bounds without σ or the initial gap, and violated hypotheses."""
    error, *theorems = CLAIMS
    case, at_optimum = (next(_exact_cases(name, applies_to=runs.waits)) for name in ("rational", "at_optimum"))
    yield Bug("α taken for η", case, [error], misread={"num_rows": 2 / 3})
    yield Bug("the published b taken for that of CO:T2", case, [replace(error, right=published)])
    yield Bug("σ left out", at_optimum, theorems).leaving_out("variance")
    yield Bug("the starting point left out", case, theorems).leaving_out("values", "lowest")
    yield Bug("α a hundredth above the cap", case.believing(smoothness=2.02), theorems, "skipped")
    weak = next(_exact_cases("rational", parts={"a = 0.4": {"period": 2, "elasticity": 0.4}}))
    yield Bug("another elasticity", weak, expected="skipped")
    moved = next(_exact_cases("rational", applies_to=runs.has_springs, plant=planted.moved_anchor))
    yield Bug("the anchor is drawn to workers that have moved already", moved, theorems, "skipped")
