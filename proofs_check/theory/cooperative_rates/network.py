"""Terms and assumptions that the convergence theorems for cooperative SGD share.

Every mixing declares a contraction p over a block of b mixings (see `mixings`). After m
mixings, at most the fraction (1 - p)^⌊m/b⌋ of a squared difference between rows
remains. For a constant W, b = 1 and 1 - p = ζ², so this fraction is ζ^{2m}.
"""

from typing import Any

import numpy as np

from elastic_jax.base import Algorithm
from proofs_check import claims, mixed
from proofs_check.cases import Case
from proofs_check.claims import Array, Run, norms_sq
from proofs_check.record import Hypothesis

claims.NAMES["heterogeneity"] = lambda case: case.constants.heterogeneity


def declared(algorithm: Algorithm, smoothness: float | None = None) -> Run:
    """Return the constants that are known before a run: L, n, r, H, p and b. Theorems choose α and T from them."""
    mixing, period, *_ = mixed.known(algorithm)
    sizes = {"num_workers": algorithm.num_workers, "num_rows": mixing.num_rows, "period": period}
    return Run({"L": smoothness, "contraction": mixing.contraction, "block": mixing.block, **sizes}.__getitem__)


def effective_step_size(run: Run) -> Any:
    """Return η = α n/(n + v), the step size of x along the mean gradient."""
    return run.step_size * run.num_workers / run.num_rows


def length(run: Run) -> Any:
    """Return k = H b/(1 - √(1 - p)) - 1: the unmixed fraction of a gradient's norm, summed over all later steps."""
    return run.period * run.block / (1 - (1 - run.contraction) ** 0.5) - 1


def noise_of(period: Any, contraction: Any, block: Any = 1) -> Any:
    """Return N = H (2b/p - 1) - 1, which is H (1 + ζ²)/(1 - ζ²) - 1 for a constant W."""
    return period * (2 * block / contraction - 1) - 1


def noise(run: Run) -> Any:
    """Return α² σ² N. With pure-noise gradients, the mean of C_t is at most (1 - 1/r)/2 times this value."""
    return run.step_size**2 * run.variance * noise_of(run.period, run.contraction, run.block)


def consensus(run: Run) -> Array:
    """Return C_t = (1/n) ‖(I - J) X_t‖² over all rows, [T]."""
    return norms_sq(mixed.apart(run.rows)).sum(axis=1) / run.num_workers


def distances_sq(run: Run) -> Array:
    """Return d_t² = (1/n) Σ_i ‖x_t - x_t^i‖² over the workers, [T]."""
    return run.distances_sq.mean(axis=1)


def synchronous(run: Run, last: Array) -> Array:
    """Return S = 2 (f(x_0) - f)/(η T) + η L σ²/n, the error of synchronous SGD, for f = `last`."""
    eta = effective_step_size(run)
    return 2 * (run.values[0] - last) / (eta * run.num_steps) + eta * run.L * run.variance / run.num_workers


def error(run: Run) -> Array:
    """Return S + α² L² σ² N with f* in S, the bound for identical workers."""
    return synchronous(run, run.lowest) + run.L**2 * noise(run)


def enters_evenly(case: Case) -> Hypothesis:
    """Check that each step has one gradient per worker, which enters the mean of all rows with weight 1/(n + v)."""
    num_rows = mixed.known(case.algorithm).mixing.num_rows
    holds = case.is_parallel and bool(np.allclose(case.trajectory.weights, 1 / num_rows, rtol=1e-6))
    return Hypothesis("updates enter with 1/(n + v)", holds, f"{num_rows} rows")


MODEL = (enters_evenly, "model", "oblivious", "unbiased")
"""Assumptions about a run that apply to both identical and heterogeneous workers."""


def comes_together(case: Case) -> Hypothesis:
    """Check that mixing comes after the update and contracts differences between rows.

    W must be constant, or drawn separately in each run so that it contracts in
    expectation.
    """
    declared = mixed.known(case.algorithm)
    is_covered = declared.mixing.constant_matrix is not None or case.trajectory.has_own_schedules
    holds = is_covered and declared.mixing.contraction > 1e-9 and not declared.combines_first
    name = "mixing after the step, p > 0, and W constant or drawn in each run by itself"
    return Hypothesis(name, holds, f"p = {declared.mixing.contraction}")


def is_whole(case: Case) -> Hypothesis:
    """Check that T is a multiple of H."""
    T = case.trajectory.num_steps
    H = mixed.known(case.algorithm).period
    return Hypothesis("T is a multiple of H", T % H == 0, f"T = {T}, H = {H}")


def all_average(case: Case) -> Hypothesis:
    """Check that W = J, without auxiliary rows."""
    return Hypothesis("all workers average", mixed.known(case.algorithm).is_average)


has_one_matrix = mixed.where(
    lambda declared: declared.mixing.constant_matrix is not None and not declared.combines_first
)
"""Predicate: True if an algorithm has a constant W and mixes after the update."""
