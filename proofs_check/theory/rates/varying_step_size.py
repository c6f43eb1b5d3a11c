"""EC:X8. With a schedule of step sizes, the non-convex rate weights the distance of each step by its step size.

Setting
    x_{t+1} = x_t - (α_t/n) Σ_i G_t^i, with step sizes 0 <= α_t <= 1/L that are fixed in advance. This excludes outer
    optimisers, and servers that apply single gradients. f is the mean of the f_i, which have L-Lipschitz gradients.
    Given the past, the G_t^i are independent, with mean ∇f_i(v_t^i) and variance at most σ². d_t² is the mean of
    ‖x_t - v_t^i‖² over workers. The check has identical workers, and step sizes that rise to 1/L and then fall.

Statement (EC:X8, upper)
    Σ_t α_t E‖∇f(x_t)‖² <= 2 (f(x_0) - f*) + (L σ²/n) Σ_t α_t² + L² Σ_t α_t E d_t².

Why
    Let h be the mean of the ∇f_i(v_t^i). Given the past, smoothness gives
        E f(x_{t+1}) <= f(x_t) - α_t ⟨∇f(x_t), h⟩ + L α_t² (‖h‖² + σ²/n)/2.
    Write -2 ⟨∇f, h⟩ = ‖∇f - h‖² - ‖∇f‖² - ‖h‖². As α_t L <= 1, the terms in ‖h‖² can be dropped. Use ‖∇f - h‖ <= L d_t,
    sum over t < T, and bound f(x_T) from below by f*.

Source
    Ours, proved above. For a constant step size and identical workers, it follows from EC:X7.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import jax.numpy as jnp
import numpy as np

from proofs_check import cases, claims, hypotheses, settings
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, norms_sq
from proofs_check.record import Hypothesis
from proofs_check.theory.rates import steps

ID = "EC:X8"
NAME = "rate with a schedule"
PEAK = 0.5
"""The largest α_t, which is 1/L for the tested objectives."""
STEP_SIZES = PEAK * np.array([0.5, 1.0, 0.875, 0.75, 0.125])
"""The step size α_t of each step of an exact run."""


def left(run: Run) -> Array:
    """Return Σ_t α_t ‖∇f(x_t)‖²."""
    return norms_sq(run.slopes[:-1]) @ STEP_SIZES


def noise(run: Run) -> Array:
    """Return (L σ²/n) Σ_t α_t²."""
    return run.L * run.variance / run.num_workers * np.sum(STEP_SIZES**2)


def drift(run: Run) -> Array:
    """Return L² Σ_t α_t d_t²."""
    return run.L**2 * steps.distances_sq(run) @ STEP_SIZES


def right(run: Run) -> Array:
    """Return 2 (f(x_0) - f*) plus noise and drift."""
    return 2 * (run.values[0] - run.lowest) + noise(run) + drift(run)


def follows_schedule(case: Case) -> Hypothesis:
    """Check that x moves by α_t times the mean gradient."""
    return hypotheses.is_model(case.trajectory, STEP_SIZES[:, None])._replace(name="x moves by -α_t Σ w G")


ASSUMED = (follows_schedule, "oblivious", "unbiased", "identical", "all heard", steps.sharp)
CLAIMS = (Claim("gradients", "upper", left, right, ASSUMED),)


def tried(names: tuple[str, ...] = ("isotropic", "at_optimum", "log_cosh", "rational")) -> Iterator[Case]:
    """Yield exact cases for every setting with parallel steps. The `step_size` of each case is the largest α_t."""
    schedule: Any = _step_size_at
    parallel = (setting for setting in settings.every() if cases.takes_all(cases.built(setting)))
    for setting in cases.subset(parallel, number=2):
        try:
            exact_cases = list(cases.exact(names, step_size=schedule, among=[setting]))
        except Exception:  # a user's variant may need a number, and is then skipped; any other error occurs again
            exact_cases = list(cases.exact(names, among=[setting]))
        yield from (case._replace(step_size=PEAK) for case in exact_cases)


def _step_size_at(num_steps: Array) -> Array:
    return jnp.asarray(STEP_SIZES.tolist())[num_steps]  # a list, since shapes are also traced without float64


def bugs() -> Bugs:
    """Plant bounds without one of their terms, equal weights of all steps, and runs that break an assumption."""
    claim = CLAIMS[0]
    case = next(tried(("isotropic",)))
    unweighted = replace(claim, left=lambda run: PEAK * jnp.sum(norms_sq(run.slopes[:-1])))
    without_drift = claim.without(drift)
    yield Bug("the largest step size as the weight of every step", case, [unweighted])
    yield Bug("the starting point left out", case).leaving_out("values")
    yield Bug("the noise left out", next(tried(("at_optimum",))), [claim.without(noise)])
    yield Bug("the distances left out", claims.closest(without_drift, tried(("isotropic",))), [without_drift])
    yield Bug("a step size above 1/L", case.believing(smoothness=1.1 / PEAK), expected="skipped")
    yield Bug("the schedule ignored", cases.first("isotropic"), expected="skipped")
