"""Gradient descent converges like 1/T: f(x_T) - f* <= ‖x_0 - x*‖² / (4 α T + 2/L) for convex L-smooth f.

`left` <= `right` is claimed for every function of the class that CONSTANTS defines, and for all METHODS.

Gradients are exact unless CONSTANTS has a `grad_variance`. The claim is then about any noise with mean 0 and that
variance, skewed noise included. If it assumes symmetric noise, add `SYMMETRIC_NOISE = True`.
"""

from jax import Array

from elastic_jax.base import Constants
from proofs_check.own.runs import FunctionRun

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0)
DIMENSION = "any"
METHODS = {f"α = {size}": ("synchronous_sgd", {"step_size": size}) for size in (0.5, 1.0)}


def assume(run: FunctionRun) -> dict[str, bool]:
    """Return the conditions on constants and arguments; methods that fail one are skipped."""
    return {"α <= 1/L": run.step_size <= 1 / run.L}


def left(run: FunctionRun) -> Array:
    """Return f(x_T) - f*."""
    return run.values[-1]


def right(run: FunctionRun) -> Array:
    """Return ‖x_0 - x*‖² / (4 α T + 2/L)."""
    return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2 / run.L)
