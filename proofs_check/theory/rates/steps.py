"""Terms that the convergence rates share, for both single and parallel steps.

Both kinds of step are x_{t+1} = x_t - α Σ_i w_t^i G_t^i. A single step has one
gradient, with weight w = 1, and m = 1. In a parallel step m = n, and each gradient that
arrives ("is heard") has weight w = 1/n, however many arrive. I_t is the set of
gradients that arrive. The effective step size is a_t = α Σ_i w_t^i = α |I_t| / m. Means
over the gradients that arrive are weighted by w.
"""

from collections.abc import Callable, Iterable

import jax.numpy as jnp

from proofs_check import cases, hypotheses, trajectory
from proofs_check.cases import Case
from proofs_check.claims import Array, Assumption, Claim, Run, Side, below
from proofs_check.record import Hypothesis

MODEL = ("model", "oblivious", "unbiased", "identical")
"""Assumptions that all rates share, for any number of gradients per step."""


Name = Callable[[Case], str]


def by_number(name: str) -> Name:
    """Return a function that appends "single" or "parallel" to a form's name, depending on the case."""
    return lambda case: f"{name}, {'single' if case.is_single else 'parallel'}"


def by_kind(name: str) -> Name:
    """Return a function that appends "single" or "parallel" to a form's name, and `heard(case)` if parallel."""
    return lambda case: f"{name}, single" if case.is_single else f"{name}, parallel, {heard(case)}"


def named(name: str) -> Name:
    """Return a function that appends `heard(case)` to a form's name if the case has parallel steps."""
    return lambda case: name if case.is_single else f"{name}, {heard(case)}"


def heard(case: Case) -> str:
    """Return the label "all heard" if every gradient of a parallel step enters x, and "half heard" otherwise."""
    return "all heard" if case.trajectory.weights.all() else "half heard"


def first_with_single_steps(candidates: Iterable[Case]) -> Case:
    """Return the first case in which each step applies one whole gradient."""
    return next(case for case in candidates if hypotheses.is_single(case.trajectory).holds)


def rough(case: Case) -> Hypothesis:
    """Check α <= 1/(6L) for single steps, α <= 1/(8L) for parallel ones."""
    divisor = 6 if case.is_single else 8
    return below(f"1/({divisor}L)", lambda run: 1 / (divisor * run.L))(case)


def rough_convex(case: Case) -> Hypothesis:
    """Check α <= c/(3L²) for single steps, α <= c/(8L²) for parallel ones."""
    divisor = 3 if case.is_single else 8
    return below(f"c/({divisor}L²)", lambda run: run.c / (divisor * run.L**2))(case)


sharp = below("1/L", lambda run: 1 / run.L)
sharp_convex = below("1/(4L)", lambda run: 1 / (4 * run.L))

SHARP_CONTRACTION: tuple[Assumption, ...] = ("all heard", "strongly convex", sharp_convex)
"""Further assumptions of the sharp forms in which the distance to the optimum shrinks."""
ROUGH_CONTRACTION: tuple[Assumption, ...] = ("half heard", "strongly convex", rough_convex)
"""Further assumptions of the paper's forms in which the distance to the optimum shrinks."""


def claim(name: str | Name, left: Side, right: Side, *assumes: Assumption, kind: str = "upper") -> Claim:
    """Return a claim that assumes `MODEL` and `assumes`."""
    return Claim(name, kind, left, right, (*MODEL, *assumes))


def num_averaged(run: Run) -> Array | int:
    """Return the divisor m of the noise: 1 for single steps and n for parallel ones."""
    num_workers = run.num_workers  # read it in both cases, because a side must read the same names in all cases
    return 1 if run.is_single else num_workers


def fractions(run: Run) -> Array:
    """Return Σ_i w_t^i = |I_t| / m, [T]."""
    return jnp.sum(run.weights, axis=1)


def mean_heard(run: Run, values: Array) -> Array:
    """Return the mean over the gradients that arrive: [T, k, ...] -> [T, ...]."""
    return jnp.einsum("tk,tk...->t...", run.weights / fractions(run)[:, None], values)


def noises_sq(run: Run) -> Array:
    """Return Σ_i (w_t^i)² ‖ξ_t^i‖², [T]: the variance of the mean gradient if noises are uncorrelated."""
    return jnp.einsum("tk,tkd,tkd->t", run.weights**2, run.noises, run.noises)


def distances_sq(run: Run) -> Array:
    """Return the mean of ‖x_t - v_t^i‖² over the gradients that arrive, [T]. This is the measured α² B_t²."""
    return mean_heard(run, run.distances_sq)


def penalty(run: Run) -> Array:
    """Return q: 1 if all gradients arrive, and 2 if up to half may be missing, because then only a_t >= α / 2 holds."""
    return jnp.where(jnp.all(fractions(run) > 1 - 1e-6), 1.0, 2.0)


def with_moment_of_other_seeds(case: Case, problem: str) -> Case:
    """Return a sampled case whose M² = max E‖G_t^i‖² is estimated from different samples and a different schedule.

    If there is no global bound, this gives the promised B without using the tested runs.

    Args:
        case: a case from `cases.sampled`.
        problem: label of its problem in `cases.SAMPLED_PROBLEMS`.
    """
    run = case.trajectory
    other_runs = trajectory.sampled(
        case.algorithm, cases.sampled_problem(problem), num_steps=run.num_steps, num_seeds=run.num_runs, seed=1
    )
    moment = float(trajectory.norms_sq(other_runs.grads * hypotheses.is_used(other_runs)).mean(axis=0).max())
    return case.believing(grad_second_moment=moment)
