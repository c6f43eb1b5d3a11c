"""AS:P1. Shuffled assignment gives each worker one job in n; sums over t jobs have the variance ζ² t (n - t)/(n - 1).

Setting
    The server uses shuffled assignment. All jobs, including the initial ones, are taken in order of assignment and
    split into blocks of n. Each worker has a vector v_i, such as ∇f_i(z) - ∇f(z). These vectors have mean zero, and
    ζ² = (1/n) Σ ‖v_i‖².

Statement (AS:P1)
    each has one (equality):    every block has every worker once, for any number of jobs out, any number awaited and
                                any speeds;
    prefix (equality):          over all permutations, E‖sum of the first t of v‖² = ζ² t (n - t)/(n - 1), t <= n;
    average (equality):         the mean of this over t = 1, ..., n is ζ² (n + 1)/6;
    drawn (equality):           the same holds over the blocks that schedules draw;
    any order (upper):          ‖sum of the first t‖² <= min(t, n - t) n ζ², for every order.

Why
    Since Σ v = 0, E⟨v_i, v_j⟩ = -ζ²/(n - 1) for i ≠ j, so E‖·‖² = t ζ² - t (t - 1) ζ²/(n - 1). The sum of t (n - t)
    over t is (n - 1) n (n + 1)/6. By Cauchy-Schwarz the squared norm of a sum of t vectors is at most t times the sum
    of their squared norms, and the other n - t vectors have the same sum with the opposite sign.

Source
    Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read), for shuffled assignment; sampling
    without replacement is a textbook result, derived above.
"""

import itertools
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from elastic_jax import clocks
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.assignments import planted, runs
from proofs_check.theory.assignments.runs import NUM_WORKERS, AssignedRuns
from proofs_check.trajectory import norms_sq

ID = "AS:P1"
NAME = "variance of shuffling"

LABELS = ("shuffled", "shuffled, b = 3", "shuffled_once, b = 2 of c = 3")
"""Settings that draw a new permutation for each block, and one that reuses a single permutation."""
VECTORS = runs.drawn_targets(seed=1) - runs.drawn_targets(seed=1).mean(axis=0)
"""float64[n, d]. The vectors v_i, whose mean is zero."""
SPREAD_SQ = float(norms_sq(VECTORS).mean())
"""ζ², the mean squared norm of the v_i."""
STEPS = np.arange(1, NUM_WORKERS + 1)
"""The prefix lengths t = 1, ..., n."""


def tried() -> Iterator[Recording]:
    """Yield runs of shuffled schedules, the set of all permutations, and the permutations that schedules draw."""
    for label in cases.subset(LABELS):
        yield runs.case(label).claiming("each has one")
    yield _enumerated_orders_case(itertools.permutations(range(NUM_WORKERS)), "all {} permutations")
    yield _sampled_orders_case()


def _enumerated_orders_case(orders: Iterator[tuple[int, ...]], text: str) -> Recording:
    possible = np.array(list(orders))
    return Recording(text.format(len(possible)), possible, len(possible), NUM_WORKERS, True, OF_ALL)


def _sampled_orders_case(plant: Plant | None = None) -> Recording:
    case = runs.case("shuffled", clock=clocks.exponential(), plant=plant, num_steps=10 * NUM_WORKERS, num_seeds=200)
    return case.claiming("drawn")


def blocks(workers: np.ndarray) -> np.ndarray:
    """Split jobs into blocks: [S, M] -> [S, B, n]."""
    num_blocks = workers.shape[1] // NUM_WORKERS
    return workers[:, : num_blocks * NUM_WORKERS].reshape(len(workers), num_blocks, NUM_WORKERS)


def counts(workers: np.ndarray) -> np.ndarray:
    """Return how many jobs each worker has in each block, [S, B, n]."""
    return (blocks(workers)[..., None] == np.arange(NUM_WORKERS)).sum(axis=2)


def prefixes(orders: np.ndarray) -> np.ndarray:
    """Return the squared norm of the sum of the first t vectors in each order, t = 1, ..., n: [..., n] -> [..., n]."""
    return norms_sq(np.cumsum(VECTORS[orders], axis=-2))


def law(_: object) -> np.ndarray:
    """Return ζ² t (n - t)/(n - 1) for t = 1, ..., n, float64[n]."""
    return STEPS * (NUM_WORKERS - STEPS) / (NUM_WORKERS - 1) * SPREAD_SQ


def _one_job_each_claim(job_order: Callable[[AssignedRuns], np.ndarray]) -> Claim:
    return Claim("each has one", "equality", lambda run: counts(job_order(run)), lambda _: 1, axes=("block", "worker"))


OF_ALL = ("prefix", "average", "any order")
CLAIMS = (
    _one_job_each_claim(lambda run: run.job_workers),
    Claim("prefix", "equality", lambda orders: prefixes(orders).mean(axis=0), law),
    Claim("average", "equality", lambda orders: prefixes(orders).mean(), lambda _: (NUM_WORKERS + 1) / 6 * SPREAD_SQ),
    Claim(
        "any order",
        "upper",
        prefixes,
        lambda _: np.minimum(STEPS, NUM_WORKERS - STEPS) * NUM_WORKERS * SPREAD_SQ,
        in_every_run=True,
    ),
    Claim("drawn", "equality", lambda run: prefixes(blocks(run.job_workers)).mean(axis=1), law, of_means=True),
)


def bugs() -> Bugs:
    """Plant workers drawn independently for each job, blocks in order of arrival, and draws with replacement."""
    random = partial(planted.as_rule, rule="random")
    correct = runs.case("shuffled")
    by_arrival = _one_job_each_claim(
        lambda run: np.take_along_axis(run.job_workers, np.argsort(run.places, kind="stable"), 1)
    )
    shifted = _one_job_each_claim(lambda run: run.job_workers[:, NUM_WORKERS - 2 :])
    yield Bug("each job is for a worker drawn uniformly", runs.case("shuffled", plant=random), CLAIMS[:1])
    yield Bug("blocks are counted in the order of arrival", correct, [by_arrival])
    yield Bug("blocks begin with the first update", correct, [shifted])
    drawn = _sampled_orders_case(random)
    yield Bug(f"workers are drawn with replacement, {drawn.setting}", drawn)
    with_replacement = _enumerated_orders_case(
        itertools.product(range(NUM_WORKERS), repeat=NUM_WORKERS), "all sequences"
    )
    yield Bug(f"workers are drawn with replacement, {with_replacement.setting}", with_replacement)
