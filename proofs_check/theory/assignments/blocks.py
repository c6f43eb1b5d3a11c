"""AS:T2. With jobs in blocks, the error depends on how far a block is from giving each worker the same number of jobs.

Setting
    The server applies one gradient per update, b = 1. Workers have different f_i with L-Lipschitz gradients. F is their
    mean, and F >= F*. The noise has variance σ². The schedule is independent of the samples, and expectations are over
    the samples for a fixed schedule.

    The first T jobs, in order of assignment, are split into blocks of τ jobs. The virtual iterate y_m is defined in
    AS:I1, and block b starts at z_b = y_{b τ}. C is the largest number of earlier jobs in flight when a job is
    assigned. D is the largest number of assignments made while one job is in flight. The step size satisfies
    α <= 1/(14 L √(C D + τ²)).

    The bias of job j at x is ∇f_{k_j}(x) - ∇F(x). Φ_b is the sum of the biases of block b at z_b, and s_m² is the
    squared norm of the part of this sum before job m. ν_m² is the squared norm of the summed biases of the jobs j in
    flight when job m is assigned, each taken at x_{a_j}.

Statement (AS:T2)
    distances measured (upper): mean_b E‖∇F(z_b)‖² <= 2 Δ/(α T) + 2 L α σ² + 2 L² mean_m E‖x_{a_m} - z_{b(m)}‖²
                                                    + 2 mean_b E‖Φ_b/τ‖²,   Δ = F(x_0) - F*;
    theorem (upper):            mean_b E‖∇F(z_b)‖² <= (12/5) [Δ/(α T) + L α σ² + mean_b E‖Φ_b/τ‖²]
                                                    + 15 L² α² [(C + τ) σ² + mean_m E(ν_m² + s_m²)];
    in turn (upper):            if each block has each worker once, τ = n, the same with Φ = 0, n ζ² mean_t min(t, n
                                - t) for s² and (Σ_{j out} Z_{k_j})² for ν_m², Z_i >= ‖∇f_i - ∇F‖ everywhere.

Why
    A block moves y from z by -h (D + N), where h = α τ. Here D is the mean of the block's ∇f_{k_m}(x_{a_m}), and N is
    the mean of its noise terms, with E N = 0 given z. Use ‖D + N‖² <= 2 ‖D‖² + 2 ‖N‖², E‖N‖² <= σ²/τ, h L <= 1/2 and
    -⟨u, v⟩ = (‖u - v‖² - ‖u‖² - ‖v‖²)/2 to get (h/2) E‖∇F(z)‖² <= E F(z) - E F(z') + (h/2) E‖∇F(z) - D‖² + L h² σ²/τ.
    The difference D - ∇F(z) is Φ/τ plus the mean of ∇f_{k_m}(x_{a_m}) - ∇f_{k_m}(z), which gives the first form.

    Next, bound R = Σ_m E‖x_{a_m} - z‖². The difference x_{a_m} - z is α times the sum of the g_j in flight, minus α
    times the sum of the block's gradients before job m. Split each g_j in flight into noise, bias and ∇F. Split each
    gradient of the block into noise, change since z, bias at z and ∇F(z). All noise terms are orthogonal and count
    once, which gives (C + τ) σ². The ∇F of the jobs in flight contribute C Σ_{out} ‖∇F(x_{a_j})‖², where each j occurs
    at most D times, and ‖∇F(x_{a_j})‖² <= 2 ‖∇F(z)‖² + 2 L² ‖x_{a_j} - z‖². The changes contribute (τ²/2) L² R in all,
    and ∇F(z) contributes τ³/3 per block. With G = τ Σ_b E‖∇F(z_b)‖² and six terms,
    R <= 6 α² [T (C + τ) σ² + Σ E(ν² + s²) + (2 C D + τ²/3) G + L² (2 C D + τ²/2) R]. By the limit on α the last term is
    at most (12/196) R. Multiply the remaining terms by 2 L²/T. The coefficient of G/T is then at most 0.131, and the
    constants follow from 2/(1 - 0.131) < 12/5 and 12.8/(1 - 0.131) < 15. "In turn" follows from AS:P1 and the triangle
    inequality.

Source
    After Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read), and Koloskova, Doikov, Stich,
    Jaggi, 2023 (recalled), on data in any order; form, constants and proof are those above. AsGrad's Theorem 2 is
    about the real iterates, needs bounded gradients, and ties the length of a block to the step size.
"""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from elastic_jax import clocks
from elastic_jax.clocks import Clock
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import SMOOTHNESS, AssignedRuns
from proofs_check.trajectory import norms, norms_sq

ID = "AS:T2"
NAME = "rate of assignment in blocks"

NUM_WORKERS = 4
"""n, which is also the length τ of a block."""
NUM_SEEDS = 64
NUM_JOBS = 2000
UNLIKE = clocks.per_worker(clocks.exponential(), (1.0, 1.5, 2.0, 4.0))


class BlockSetting(NamedTuple):
    """A schedule with its clock and noise."""

    label: str
    clock: Clock = UNLIKE
    noise: float = 0.5
    is_in_turn: bool = True
    """True if each block is expected to contain each worker exactly once."""


SETTINGS = (
    BlockSetting("shuffled"),
    BlockSetting("shuffled", noise=0.0),
    BlockSetting("pure", clocks.constant()),
    BlockSetting("shuffled, one out"),
    BlockSetting("shuffled_once, one out"),
    BlockSetting("pure", is_in_turn=False),
    BlockSetting("random", is_in_turn=False),
)
"""Shuffled assignment with one or more jobs in flight, pure with equal and unequal speeds, and random assignment."""


def tried() -> Iterator[Recording]:
    """Yield a case for each of `SETTINGS`."""
    for setting in cases.subset(SETTINGS):
        yield _case(setting)


def _case(
    setting: BlockSetting, *, plant: Plant | None = None, factor: float = 1.0, num_jobs: int = NUM_JOBS
) -> Recording:
    """Run a setting with α at `factor` times its limit. The runs store C as `most` and D as `longest`."""
    run_setting = partial(
        runs.case,
        setting.label,
        clock=setting.clock,
        plant=plant,
        targets=runs.drawn_targets(NUM_WORKERS, size=2.0),
        noise=setting.noise,
        num_steps=num_jobs + num_jobs // 10,
        num_measured=num_jobs,
        is_one_schedule=True,
        start=2.0,
        is_in_turn=setting.is_in_turn,
    )
    # the schedule depends neither on samples nor on α, so one run determines C and D
    most, longest = concurrency(run_setting(num_seeds=1).runs)
    case = run_setting(
        num_seeds=NUM_SEEDS if setting.noise else 1,
        step_size=factor * largest_step_size(most, longest),
        most=most,
        longest=longest,
    )
    label = f"{case.setting}, σ = {setting.noise}, C = {most}, D = {longest}"
    return case._replace(setting=label, is_exact=not setting.noise)


def concurrency(run: AssignedRuns) -> tuple[int, int]:
    """Return C and D for the first T jobs.

    With b = 1, the first a_m arrivals have been applied when job m is assigned.
    """
    num_measured = run.first.stop
    jobs = np.arange(num_measured)
    num_in_flight = jobs - run.read_steps[:, run.first]
    num_assigned_meanwhile = np.minimum(num_measured, run.num_jobs + run.entered[:, run.first]) - (jobs + 1)
    return int(num_in_flight.max()), int(num_assigned_meanwhile.max())


def largest_step_size(most: int, longest: int) -> float:
    """Return 1/(14 L √(C D + τ²))."""
    return float(1 / (14 * SMOOTHNESS * np.sqrt(most * longest + NUM_WORKERS**2)))


def starts(run: AssignedRuns) -> np.ndarray:
    """Return z_b, the virtual iterate at the start of each block, [S, B, d]."""
    return run.virtual[:, :-1:NUM_WORKERS]


def biases(run: AssignedRuns, points: np.ndarray) -> np.ndarray:
    """Return the bias ∇f_{k_m} - ∇F of each measured job, evaluated at that job's entry of `points`."""
    return runs.slope(points, run.targets[run.job_workers[:, run.first]]) - runs.mean_slope(points, run.targets)


def biases_in_blocks(run: AssignedRuns) -> np.ndarray:
    """Return the biases of each block at its z_b, [S, B, τ, d]."""
    job_biases = biases(run, np.repeat(starts(run), NUM_WORKERS, axis=1))
    return job_biases.reshape(len(job_biases), -1, NUM_WORKERS, job_biases.shape[2])


def mean_slope_sq(run: AssignedRuns) -> np.ndarray:
    """Return mean_b ‖∇F(z_b)‖²."""
    return norms_sq(runs.mean_slope(starts(run), run.targets)).mean(axis=1)


def measured(run: AssignedRuns) -> np.ndarray:
    """Return the right side of the form "distances measured"."""
    distances_sq = norms_sq(run.read - np.repeat(starts(run), NUM_WORKERS, axis=1)).mean(axis=1)
    sums_sq = norms_sq(biases_in_blocks(run).mean(axis=2)).mean(axis=1)
    return 2 * (_gain_and_noise(run) + SMOOTHNESS**2 * distances_sq + sums_sq)


def theorem(run: AssignedRuns) -> np.ndarray:
    """Return the right side of the form "theorem", with the measured Φ, s and ν."""
    block_biases = biases_in_blocks(run)
    prefixes_sq = norms_sq(np.cumsum(block_biases, axis=2) - block_biases).mean(axis=(1, 2))
    in_flight_sq = norms_sq(run.in_flight(biases(run, run.read))).mean(axis=1)
    return _closed_form_bound(run, norms_sq(block_biases.mean(axis=2)).mean(axis=1), prefixes_sq + in_flight_sq)


def in_turn(run: AssignedRuns) -> np.ndarray:
    """Return the right side of the form "in turn", with Φ = 0 and upper bounds on s and ν."""
    n = NUM_WORKERS
    steps = np.arange(NUM_WORKERS)
    prefixes_sq = n * runs.heterogeneity(run.targets) * np.minimum(steps, n - steps).mean()
    largest = largest_biases(run.targets)[run.job_workers[:, run.first, None]]
    return _closed_form_bound(run, 0.0, prefixes_sq + norms_sq(run.in_flight(largest)).mean(axis=1))


def _closed_form_bound(run: AssignedRuns, sums_sq: np.ndarray | float, others_sq: np.ndarray) -> np.ndarray:
    """Return (12/5) [Δ/(α T) + L α σ² + mean ‖Φ_b/τ‖²] + 15 L² α² [(C + τ) σ² + mean (ν_m² + s_m²)]."""
    rest = (run.most + NUM_WORKERS) * run.noise**2 + others_sq
    return 12 / 5 * (_gain_and_noise(run) + sums_sq) + 15 * (SMOOTHNESS * run.step_size) ** 2 * rest


def _gain_and_noise(run: AssignedRuns) -> float:
    """Return Δ/(α T) + L α σ²."""
    return runs.fallen(run) / (run.step_size * run.first.stop) + SMOOTHNESS * run.step_size * run.noise**2


def largest_biases(targets: np.ndarray) -> np.ndarray:
    """Return Z_i with ‖∇f_i - ∇F‖ <= Z_i everywhere, float64[n].

    Z_i is the norm of the mean, over workers j, of the largest entrywise difference
    between ∇f_i and ∇f_j.
    """
    distances = np.abs(targets[:, None] - targets[None])
    return norms(2 * np.tanh(distances / 2).mean(axis=1) / np.sqrt(targets.shape[1]))


def is_slow(run: AssignedRuns) -> Hypothesis:
    """Check that α is at most `largest_step_size`."""
    factor = run.step_size / largest_step_size(run.most, run.longest)
    return Hypothesis("α <= 1/(14 L √(C D + τ²))", factor <= 1, f"α = {factor:g} of it")


ASSUMED = (is_slow, runs.is_complete)
CLAIMS = (
    Claim("distances measured", "upper", mean_slope_sq, measured, ASSUMED),
    Claim("theorem", "upper", mean_slope_sq, theorem, ASSUMED),
    Claim("in turn", "upper", mean_slope_sq, in_turn, ASSUMED, applies_to=lambda run: run.is_in_turn),
)


def bugs() -> Bugs:
    """Plant pure assignment where workers should take turns, steps of the wrong sign, and too large a step size."""
    unequal = SETTINGS[1]._replace(clock=clocks.per_worker(clocks.constant(), (1.0, 1.0, 2.0, 20.0)))
    pure = _case(unequal, plant=partial(planted.as_rule, rule="pure"), num_jobs=4 * NUM_JOBS)
    yield Bug("the next job is for who has come, and some are faster", pure, CLAIMS[2:])
    yield Bug("steps go up", _case(SETTINGS[1], plant=planted.uphill))
    yield Bug("α is twice the limit", _case(SETTINGS[0], factor=2.0), expected="skipped")
