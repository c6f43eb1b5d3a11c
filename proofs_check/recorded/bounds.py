"""Compute what the convergence theorems say about a recorded run, from constants that were measured in it.

The theorems are EC:T2.1 to EC:T2.4 with the measured distances of views, EC:X7. They bound means over many runs. Here,
f(x_T), ‖x_t - v_t^i‖² and the noise are those of one run, and L is the largest curvature that was measured. So a bound
is an estimate and not a guarantee.

EC:X7 assumes that all workers have the same data. Its bound on gradients does not need that if every step averages one
gradient of each worker. With ḡ = (1/n) Σ_i ∇f_i(v^i), E_t the mean over the noise of step t, and α <= 1/L,

    E_t f(x_{t+1}) <= f(x_t) - α ⟨∇f(x_t), ḡ⟩ + (L α²/2) (‖ḡ‖² + σ²/n)
                   <= f(x_t) - (α/2) ‖∇f(x_t)‖² + (α/2) ‖ḡ - ∇f(x_t)‖² + L α² σ²/(2n)

and ‖ḡ - ∇f(x_t)‖² <= (1/n) Σ_i ‖∇f_i(v^i) - ∇f_i(x_t)‖² <= L² (1/n) Σ_i ‖x_t - v^i‖². Summing over t gives the bound.
L has to bound the curvature of every f_i then.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from proofs_check import claims
from proofs_check.recorded.as_run import RecordedRun, required
from proofs_check.recorded.noise import Noise
from proofs_check.recorded.steps import Steps
from proofs_check.theory.rates import convex, nonconvex, telescoped


class Bound(NamedTuple):
    """The right side of a theorem for a run."""

    id: str
    """The statement, with the form that is used."""
    what: str
    """The quantity that is bounded."""
    claimed: float | None
    """The right side; None if it was skipped."""
    measured: float | None
    """The left side in this run; None if the arrays to compute it are missing from the file."""
    conditions: str
    """Assumptions of the theorem that a single run cannot verify."""
    reason: str
    """The reason why the bound was skipped."""

    def as_text(self) -> str:
        """Return the bound as a sentence."""
        if self.claimed is None:
            return f"{self.id}: skipped: {self.reason}."
        measured = "" if self.measured is None else f" In this run it is {self.measured:.3g}."
        estimate = "This estimates a bound on the mean over runs, which one run cannot refute."
        return f"{self.id}: {self.what} <= {self.claimed:.3g} if {self.conditions}. {estimate}{measured}"


class BoundForm(NamedTuple):
    """A form of EC:X7."""

    id: str
    what: str
    left: Callable[[Any], Any]
    right: Callable[[Any], Any]
    divisor: int
    """The form requires α <= 1/(divisor · L)."""

    def skipped(self, reason: str) -> Bound:
        """Return a skipped `Bound`, for a run to which this form does not apply."""
        return Bound(self.id, self.what, None, None, "", reason)


GRADIENTS = BoundForm("EC:X7 gradients", "mean ‖∇f(x_t)‖²", nonconvex.mean_slope_sq, telescoped.sharp_slopes, 1)
_CONVEX_FORMS = (
    BoundForm("EC:X7 distance", "‖x_T - x*‖²", convex.last_distance_sq, telescoped.sharp_distance, 4),
    BoundForm("EC:X7 gaps", "mean f(v_t) - f*", convex.mean_gap, telescoped.gaps, 4),
)


def bounds(steps: Steps, noise: Noise | str) -> list[Bound]:
    """Return the bound on gradients, and those for convex f if the file has `strong_convexity`.

    Args:
        steps: the steps of the run.
        noise: as `recorded.measure_noise` returns it.
    """
    forms = [GRADIENTS, *(_CONVEX_FORMS if steps.run.strong_convexity is not None else ())]
    with claims.as_numpy():
        return [_evaluate_bound(steps, noise, form) for form in forms]


def _evaluate_bound(steps: Steps, noise: Noise | str, form: BoundForm) -> Bound:
    run = RecordedRun(steps, noise)
    try:
        if reason := next(_violated_assumptions(steps, noise, run, form), ""):
            return form.skipped(reason)
        claimed = float(form.right(run))
    except claims.UnknownError as unknown:
        return form.skipped(str(unknown))
    if not np.isfinite(claimed):
        return form.skipped("a number that the bound is computed from is not finite")

    try:
        measured = float(form.left(run))
    except claims.UnknownError:
        measured = None
    needs_same_data = form is not GRADIENTS or steps.num_active == 1
    assumed = conditions(run.L, num_active=steps.num_active, has_same_data=needs_same_data)
    return Bound(form.id, form.what, claimed, measured, assumed, "")


def conditions(smoothness: float, *, num_active: int, has_same_data: bool = False) -> str:
    """Return the theorem's assumptions that were not measured, as a clause to follow "if"."""
    function = "f" if num_active == 1 else "the f_i of every worker"
    bounded = f"the curvature of {function} is at most L = {smoothness:.3g}"
    if has_same_data:
        return f"{bounded}, gradients are unbiased with independent noise, and all workers have the same data"
    return f"{bounded}, and gradients are unbiased with independent noise"


def _violated_assumptions(steps: Steps, noise: Noise | str, run: RecordedRun, form: BoundForm) -> Iterator[str]:
    """Yield the assumptions of a theorem that do not hold in this run."""
    recorded = steps.run
    step_size = run.step_size
    grads = required(steps, "grads")
    if steps.first_overflow < recorded.num_steps:
        yield f"the run overflows at t = {steps.first_overflow}"
    if recorded.memories is not None:
        yield "with error feedback, x_t includes the memories, and f is not recorded there"
    if steps.num_lost:
        yield "entries of writes were lost, so x does not move by whole gradients"
    if not np.allclose(recorded.weights * steps.num_active, 1, rtol=1e-4):
        yield "some gradients do not enter x, or not with the weight 1/k"
    if 1 < steps.num_active < steps.num_workers:
        yield f"only {steps.num_active} of {steps.num_workers} workers compute in a step"
    if (t := _first_non_sgd_step(steps, grads, step_size)) is not None:
        yield f"x does not move by -α times the mean gradient at t = {t}; the theorems are for plain SGD"
    if step_size * run.L * form.divisor > 1 + 1e-6:
        cap = "1/L" if form.divisor == 1 else f"1/({form.divisor}L)"
        yield f"α = {step_size:.3g} is above {cap} = {1 / (form.divisor * run.L):.3g}, with the largest L of the run"
    if form is _CONVEX_FORMS[0] and not run.c > 0:
        yield "f is not strongly convex"
    if form is not GRADIENTS and steps.num_active > 1:
        if isinstance(noise, str):
            yield f"it is unknown whether workers have the same data: {noise}"
        elif noise.heterogeneity.low > 0:
            yield f"workers have different data: ζ² = {float(noise.heterogeneity.middle):.3g}"


def _first_non_sgd_step(steps: Steps, grads: np.ndarray, step_size: float) -> int | None:
    """Return the first step in which x_{t+1} is not x_t - α Σ_i w^i g^i up to rounding; None if there is none."""
    for t in range(steps.run.num_steps):
        old = steps.params(t)
        new = steps.params(t + 1)
        moves = step_size * steps.weights(t)[:, None] * grads[t]
        allowed = steps.rounding(params=abs(old) + abs(new), grads=abs(moves).sum(axis=0))
        if not np.all(abs(new - old + moves.sum(axis=0)) <= allowed):
            return t
    return None
