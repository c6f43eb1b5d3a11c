"""Terms and settings that the convex rates share, see `steps`. D_t is ‖x_t - x*‖²."""

import itertools
from collections.abc import Callable, Iterator

import jax.numpy as jnp
import numpy as np

from elastic_jax.base import Algorithm
from proofs_check import cases
from proofs_check.cases import Case
from proofs_check.claims import Array, Run, norms_sq
from proofs_check.theory.rates import steps

PROBLEM = "round quadratic"
"""The problem for which the final form needs only a short horizon."""


def prescribed(m: int, least: float, applies_to: Callable[[Algorithm], bool], overstated: float) -> Iterator[Case]:
    """Yield sampled cases with the shortest horizon that the final form allows, and with its prescribed step size.

    The variants use their default arguments.

    Args:
        m: number of gradients per step.
        least: the horizon T must satisfy T / log(T m) >= `least` · L²/c².
        applies_to: returns whether to include an algorithm, based on its declared
            arguments.
        overstated: factor by which the claims multiply c; a value above 1 plants a bug.
    """
    L, c = cases.sampled_constants(PROBLEM, "smoothness", "strong_convexity")
    T = next(T for T in itertools.count(3) if T / np.log(T * m) >= least * (L / c) ** 2)
    step_size = float(2 * np.log(T * m) / (overstated * c * T))
    for case in cases.sampled((PROBLEM,), step_size=step_size, num_steps=T, applies_to=applies_to):
        yield steps.with_moment_of_other_seeds(case, PROBLEM).believing(strong_convexity=overstated * c)


def first_distance_sq(run: Run) -> Array:
    """Return D_0."""
    return norms_sq(run.params[0] - run.optimum)


def last_distance_sq(run: Run) -> Array:
    """Return D_T."""
    return norms_sq(run.params[-1] - run.optimum)


def mean_gap(run: Run) -> Array:
    """Return the mean of f(v_t^i) - f* over the gradients that arrive, averaged over t < T."""
    return jnp.mean(steps.mean_heard(run, run.view_values - run.lowest))


def measured_constant_sq(run: Run) -> Array:
    """Return the weighted mean of the B_t², where step t has a weight proportional to (1 - α c/2)^{T-1-t}."""
    powers = (1 - run.step_size * run.c / 2) ** run.t[::-1]
    return steps.distances_sq(run) @ (powers / powers.sum()) / run.step_size**2


def contracted(run: Run) -> Array:
    """Return (1 - α c/2)^T D_0."""
    return (1 - run.step_size * run.c / 2) ** run.num_steps * first_distance_sq(run)
