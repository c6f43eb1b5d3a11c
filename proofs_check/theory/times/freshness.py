"""TI:S2. With exponential times, a share of K/n of the gradients is fresh, and no more if residual times are shorter.

Setting
    K-async on n workers whose times are i.i.d. without ties; K = 1 is asynchronous SGD. A gradient is fresh if its
    worker read x_t. The compute time X is "new longer than used" if P(X > u + t | X > t) <= P(X > u) for all u, t. It
    is "new shorter than used" if the same holds with >=.

Statement (TI:S2)
    exponential (equality):     in each update after the first, a share of K/n of the K gradients is fresh on average;
    new longer (upper):         at most K/n;
    new shorter (lower):        at least K/n.

Why
    A gradient is fresh if its worker was among the K of the previous update and is among the first K again. Given the
    past, these K workers start with times distributed like X. The residual times of the n - K others are independent
    and, if new is longer than used, stochastically smaller than X: they can be coupled to larger times distributed like
    X. If the other workers take longer, the number of these K workers that finish among the first K cannot fall. With
    n i.i.d. times, each worker is among the first K with probability K/n, so on average K²/n of the K gradients are
    fresh. Exponential times satisfy both conditions.

Source
    Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018, arXiv 1803.01113 (read), lemma 8,
    where p₀ bounds the probability of a fresh gradient for K = 1; for K > 1 derived above.
"""

from collections.abc import Iterator

import numpy as np

from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Recording
from proofs_check.theory.times import machine, planted
from proofs_check.theory.times.machine import NUM_WORKERS, ScheduleRun

ID = "TI:S2"
NAME = "share of fresh gradients"

CLOCKS = ("exponential", "shifted exponential", "gamma", "uniform", "hyper-exponential", "Weibull, new shorter")


def share_of_fresh(run: ScheduleRun) -> np.ndarray:
    """Return the share of fresh gradients after the first update, [S, 1]."""
    return (run.staleness[:, 1:] == 0).mean(axis=(1, 2))[:, None]


def share_awaited(run: ScheduleRun) -> float:
    """Return K/n."""
    return run.num_awaited / NUM_WORKERS


CLAIMS = machine.by_clock(("exponential", "new longer", "new shorter"), share_of_fresh, share_awaited)


def tried() -> Iterator[Recording]:
    """Yield K-async with new-longer-than-used and new-shorter-than-used clocks, for K = 1 and K = 3."""
    for clock, num_awaited in cases.subset([(clock, k) for clock in CLOCKS for k in (1, 3)], number=3):
        yield machine.case("k_async", num_awaited, clock)


def bugs() -> Bugs:
    """Plant finished workers that do not wait for the update, and ages that are off by one."""
    for clock, plant, bug in (
        ("exponential", planted.resting_begins, "who is done does not rest, but begins at the old x"),
        ("exponential", planted.read_late, "ages are one too small"),
        ("gamma", planted.read_late, "ages are one too small"),
        ("hyper-exponential", planted.one_older, "ages are one too large"),
    ):
        yield Bug(f"{bug}, {clock}", machine.case("k_async", 3, clock, plant))
