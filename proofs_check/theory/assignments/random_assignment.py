"""AS:T1. With uniformly random assignment, the rate depends on the number of jobs in flight, and not on slow workers.

Setting
    The server uses random assignment with c jobs in flight and b = 1. Workers have different f_i with L-Lipschitz
    gradients. F is their mean, and F >= F*. Gradients satisfy E‖g‖² <= M², their noise has variance σ², and
    ζ² >= (1/n) Σ ‖∇f_i - ∇F‖² everywhere. Compute times do not depend on the samples. The virtual iterate y_m of AS:I1
    is taken over the first T jobs in order of assignment. The step size satisfies α <= 1/L.

Statement (AS:T1)
    distances measured (upper): (1/T) Σ_m E‖∇F(y_m)‖² <= 2 (F(x_0) - F*)/(α T) + L² (1/T) Σ_m E‖x_{a_m} - y_m‖²
                                                        + α L (σ² + ζ²);
    closed form (upper):        the same with (α (c - 1) M)² instead of the mean distance.

Why
    Condition on the compute times and on everything drawn before job m is assigned. Then x_{a_m} and y_m are fixed, k_m
    is uniform and the sample is fresh. So E g_m = ∇F(x_{a_m}) and E‖g_m - ∇F(x_{a_m})‖² <= σ² + ζ². By the descent
    lemma along y, and with -⟨u, v⟩ = (‖u - v‖² - ‖u‖² - ‖v‖²)/2, E F(y_{m+1}) <= E F(y_m) - (α/2) E‖∇F(y_m)‖² - (α/2)(1
    - α L) E‖∇F(x_{a_m})‖² + (α/2) L² E‖x_{a_m} - y_m‖² + (L α²/2)(σ² + ζ²). Sum over m. The distance is a sum of at
    most c - 1 gradients (AS:E1). Minkowski's inequality covers the case where M² bounds only the second moment.

Source
    Koloskova, Stich, Jaggi, Sharper Convergence Guarantees for Asynchronous SGD, NeurIPS 2022, arXiv 2206.08307
    (read), whose Theorem 10 has these orders for bounded gradients, at x_t instead of y_m; proved above.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np

from elastic_jax import clocks
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import SMOOTHNESS, AssignedRuns
from proofs_check.trajectory import norms_sq

ID = "AS:T1"
NAME = "rate of random assignment"


def tried() -> Iterator[Recording]:
    """Yield cases in which the workers' speeds differ widely, with and without noise."""
    for noise in cases.subset((0.0, 1.0)):
        yield _case(noise)


def _case(noise: float, *, plant: Plant | None = None, step_size: float = 0.03) -> Recording:
    case = runs.case(
        "random",
        clock=clocks.per_worker(clocks.exponential(), (1.0, 1.0, 2.0, 20.0)),
        plant=plant,
        targets=runs.drawn_targets(4, size=2.0),
        noise=noise,
        step_size=step_size,
        num_steps=2600,
        num_seeds=200,
        num_measured=2000,
        start=2.0,
    )
    return case._replace(setting=f"{case.setting}, σ = {noise}")


def mean_slope_sq(run: AssignedRuns) -> np.ndarray:
    """Return (1/T) Σ_m ‖∇F(y_m)‖²."""
    return norms_sq(runs.mean_slope(run.virtual[:, :-1], run.targets)).mean(axis=1)


def measured(run: AssignedRuns) -> np.ndarray:
    """Return the right side of the form "distances measured"."""
    return _bound(run, norms_sq(run.read - run.virtual[:, :-1]).mean(axis=1))


def closed_form(run: AssignedRuns) -> np.ndarray:
    """Return the bound with (α (c - 1) M)² instead of the mean squared distance."""
    second_moment = runs.LARGEST_SLOPE**2 + run.noise**2
    return _bound(run, (run.step_size * (run.num_jobs - 1)) ** 2 * second_moment)


def _bound(run: AssignedRuns, distances_sq: np.ndarray | float) -> np.ndarray:
    gain = 2 * runs.fallen(run) / (run.step_size * run.first.stop)
    noise = run.step_size * SMOOTHNESS * (run.noise**2 + runs.heterogeneity(run.targets))
    return gain + SMOOTHNESS**2 * distances_sq + noise


def is_slow(run: AssignedRuns) -> Hypothesis:
    """Check α <= 1/L."""
    return Hypothesis("α <= 1/L", run.step_size <= 1 / SMOOTHNESS, f"α = {run.step_size}, 1/L = {1 / SMOOTHNESS}")


CLAIMS = (
    Claim("distances measured", "upper", mean_slope_sq, measured, (is_slow, runs.is_complete)),
    Claim("closed form", "upper", mean_slope_sq, closed_form, (is_slow, runs.is_complete)),
)


def bugs() -> Bugs:
    """Plant pure assignment, which gives fast workers more jobs, and too large a step size."""
    yield Bug("the next job is for who has come", _case(0.0, plant=partial(planted.as_rule, rule="pure")))
    yield Bug("α > 1/L", _case(0.0, step_size=1.01 / SMOOTHNESS), expected="skipped")
