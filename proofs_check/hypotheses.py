"""Assumptions of statements, tested on the run itself or on the constants of the problem."""

import math

import numpy as np

from elastic_jax.base import Constants
from proofs_check import statistics
from proofs_check.record import Hypothesis
from proofs_check.trajectory import Trajectory, max_norm


def is_oblivious(trajectory: Trajectory) -> Hypothesis:
    """Check that active workers, staleness and weights are the same in all runs, so independent of the samples."""
    same = all(np.all(array == array[:1]) for array in (trajectory.workers, trajectory.staleness, trajectory.weights))
    return Hypothesis("oblivious schedule", same, "workers, staleness and weights do not depend on the samples")


def is_unbiased(trajectory: Trajectory) -> Hypothesis:
    """Check E[G_t^i | past before t] = ∇f(v_t^i) exactly: the mean noise is zero after every possible past.

    If the runs are only a sample, average the noise of each gradient slot over the
    steps of a run. Then check that the mean over runs is zero up to statistical error.
    The noise of different steps is uncorrelated, so this average is the most sensitive
    test.
    """
    noises = trajectory.noises * is_used(trajectory)
    name = "unbiased gradients"
    if not trajectory.is_exact:
        run_means = noises.mean(axis=1)
        means = np.abs(run_means.mean(axis=0))
        allowed = statistics.band(means.size) * statistics.standard_error(run_means)
        is_within_band = bool(np.all(means <= allowed + statistics.ROUNDING * max_norm(trajectory.grads)))
        return Hypothesis(name, is_within_band, "mean noise of every slot within its band")
    worst = max_norm(given_past(noises))
    limit = statistics.ROUNDING * max_norm(trajectory.grads)
    return Hypothesis(name, worst <= limit, f"largest conditional mean of the noise {worst:.1e}")


def given_past(values: np.ndarray) -> np.ndarray:
    """Return E[values | all coin tosses before t] for runs that cover all paths: [S, T, ...] -> the same shape."""
    num_runs, num_steps = values.shape[:2]
    outcomes_per_step = round(num_runs ** (1 / num_steps))
    means = np.empty_like(values)
    for t in range(num_steps):
        pasts = values[:, t].reshape(outcomes_per_step**t, -1, *values.shape[2:])
        means[:, t] = np.repeat(pasts.mean(axis=1), pasts.shape[1], axis=0)
    return means


def is_used(trajectory: Trajectory) -> np.ndarray:
    """Return which gradient slots a worker used, bool[S, T, k, 1]. Values in unused slots are meaningless."""
    return (trajectory.workers >= 0)[..., None]


def is_plain(trajectory: Trajectory, step_size: float) -> Hypothesis:
    """Check that every gradient becomes the update -α G: plain SGD, nothing lost for good, and nothing else moves x."""
    residual = max_norm((trajectory.updates + step_size * trajectory.grads) * is_used(trajectory))
    limit = statistics.ROUNDING * max(step_size * max_norm(trajectory.grads), trajectory.scale)
    shift = max_norm(trajectory.shifts)
    if residual <= limit < shift:
        return Hypothesis("nothing but gradients moves x", False, f"largest shift {shift:.1e}")
    return Hypothesis("updates are -α G", residual <= limit, f"largest difference {residual:.1e}")


def is_model(trajectory: Trajectory, step_size: float | np.ndarray) -> Hypothesis:
    """Check x_{t+1} = x_t - α Σ_i w_i G_t^i, the update model of the theorems; α is a number or [T, 1]."""
    moves = np.diff(trajectory.params, axis=1)
    model = -step_size * np.einsum("stk,stkd->std", trajectory.weights, trajectory.grads)
    residual = max_norm(moves - model)
    return Hypothesis(
        "x moves by -α Σ w G", residual <= statistics.ROUNDING * trajectory.scale, f"residual {residual:.1e}"
    )


def is_single(trajectory: Trajectory) -> Hypothesis:
    """Check that each step applies one gradient with weight 1: k = 1 and no 1/n."""
    holds = trajectory.num_active == 1 and bool(np.all(trajectory.weights == 1))
    weights = np.unique(trajectory.weights)[:4].tolist()
    return Hypothesis("single steps", holds, f"k = {trajectory.num_active}, weights {weights}")


def is_parallel(trajectory: Trajectory, num_workers: int, *, least: float) -> Hypothesis:
    """Check that each worker computes one gradient per step, and that at least `least` · n enter x, with weight 1/n."""
    is_valid_weight = np.isclose(trajectory.weights * num_workers, 1, rtol=1e-6) | (trajectory.weights == 0)
    counts = (trajectory.weights != 0).sum(axis=-1)
    all_active = trajectory.num_active == num_workers and trajectory.is_each_once
    holds = all_active and bool(is_valid_weight.all()) and counts.min() >= least * num_workers
    repeats_note = "" if trajectory.is_each_once else ", several of one worker"
    detail = f"k = {trajectory.num_active} of n = {num_workers}{repeats_note}, at least {counts.min()} arrive"
    return Hypothesis(f"parallel steps, |I_t| >= {least:g} n, divisor n", holds, detail)


def is_homogeneous(constants: Constants) -> Hypothesis:
    """Check that all workers draw from the same distribution: ζ = 0."""
    return Hypothesis("identical workers", constants.heterogeneity == 0, f"heterogeneity {constants.heterogeneity}")


def is_strongly_convex(constants: Constants) -> Hypothesis:
    """Check c > 0."""
    convexity = constants.strong_convexity
    return Hypothesis("strongly convex", convexity is not None and convexity > 0, f"c = {convexity}")


def is_convex(constants: Constants) -> Hypothesis:
    """Check c >= 0."""
    convexity = constants.strong_convexity
    return Hypothesis("convex", convexity is not None and convexity >= 0, f"c = {convexity}")


def is_below(step_size: float, cap: float | None, formula: str) -> Hypothesis:
    """Check that α is at most the theorem's step-size limit `cap`. The check fails if `cap` is None (unknown)."""
    holds = cap is not None and step_size <= cap * (1 + 1e-12)
    return Hypothesis(f"α <= {formula}", holds, f"α = {step_size:g}, cap {cap}")


def is_prescribed(step_size: float, prescribed: float | None, formula: str) -> Hypothesis:
    """Check that α is the step size that the theorem prescribes for its horizon. Fails if `prescribed` is None."""
    holds = prescribed is not None and math.isclose(step_size, prescribed, rel_tol=1e-12)  # it is infinite for c = 0
    return Hypothesis(f"α = {formula}", holds, f"α = {step_size:g}, prescribed {prescribed}")
