"""Terms of the non-convex rates with measured distances, see `steps`."""

import jax.numpy as jnp

from proofs_check.claims import Array, Run, norms_sq
from proofs_check.theory.rates import steps


def mean_slope_sq(run: Run) -> Array:
    """Return (1/T) Σ_{t<T} ‖∇f(x_t)‖²."""
    return jnp.mean(norms_sq(run.slopes[:-1]))


def measured_constant_sq(run: Run) -> Array:
    """Return mean_t B_t² for one run. The measured B² is the mean of this value over runs."""
    return jnp.mean(steps.distances_sq(run)) / run.step_size**2


def sharp_bound(run: Run, constant_sq: Array) -> Array:
    """Return q [2 (f(x_0) - f(x_T)) / (α T) + α² L² B² + α L σ²/m]."""
    a = run.step_size
    L = run.L
    gain = 2 * (run.values[0] - run.values[-1]) / (a * run.num_steps)
    return steps.penalty(run) * (gain + a**2 * L**2 * constant_sq + a * L * run.variance / steps.num_averaged(run))


def paper_bound(run: Run, constant_sq: Array, last: Array) -> Array:
    """Return 4 (f(x_0) - f) / (α T) + (2 α² L² + 6 α³ L³) B² + 6 α L σ², with f = `last`.

    For parallel steps, the constants 4, 2, 6 and 6 become 8, 4, 8 and 4 / n.
    """
    a = run.step_size
    L = run.L
    gain = (run.values[0] - last) / (a * run.num_steps)
    noise = a * L * run.variance / steps.num_averaged(run)
    if run.is_single:
        return 4 * gain + (2 * a**2 * L**2 + 6 * a**3 * L**3) * constant_sq + 6 * noise
    return 8 * gain + (4 * a**2 * L**2 + 8 * a**3 * L**3) * constant_sq + 4 * noise
