"""SW:Q2. After K turns, a swarm that is quantised in cells of side s is within K s/4 of the exact one.

Setting
    Workers meet in pairs and exchange parameters through the lattice quantiser with cells of side s. No two workers are
    farther apart than the quantiser allows. Gradients do not depend on views, so the quantised swarm and the exact
    swarm take the same steps. x̃^i are the parameters in the exact swarm, and K is the number of turns so far.

Statement (SW:Q2)
    rows (upper):       ‖x^i - x̃^i‖_∞ <= K s/4                                          for every worker, in every run;
    means (equality):   E x = E x̃, over the shifts.

Why
    A meeting replaces x^i by (x^i + Q(x^j))/2, where each entry of Q(x^j) is off by at most s/2. This adds at most s/4
    to the error of the two workers' average. The error of that average is at most the larger of their two errors.
    Workers that do not meet move by the same steps in both swarms. Each shift is uniform on a cell, so Q is unbiased.

Source
    Nadiradze, Sabour, Davies, Li, Alistarh, SwarmSGD, NeurIPS 2021, arXiv 1910.12308 (recalled), the quantised
    algorithm; proved above.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np
from jax import Array

from elastic_jax import compressors
from elastic_jax.base import PyTree
from elastic_jax.compressors import Compressor
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.swarms import turns
from proofs_check.theory.swarms.turns import Turns

ID = "SW:Q2"
NAME = "error of a quantised swarm"
NUM_LEVELS = 2**10
DISTANCE = 2.0
NUM_SEEDS = 200
NUM_STEPS = 30
RIGHT = compressors.lattice(NUM_LEVELS, distance=DISTANCE)
SETTINGS: Parts = {
    "one edge after the other": {"local_steps": 1},
    "in parallel, two steps": {"local_steps": 2, "parallel": True},
    "lagged": {"mode": "lagged"},
}

Swarms = tuple[Turns, Turns]
"""The quantised swarm and the exact one."""


def errors(runs: Swarms) -> np.ndarray:
    """Return ‖x^i - x̃^i‖_∞."""
    quantized, exact = runs
    return np.abs(quantized.after - exact.after).max(axis=3)


def quarters_of_cells(runs: Swarms) -> np.ndarray:
    """Return the bound K s/4, [1, K, 1]. The cell side s always comes from `DISTANCE` and `NUM_LEVELS`."""
    return np.arange(1, runs[0].after.shape[1] + 1)[None, :, None] * 2 * DISTANCE / (NUM_LEVELS - 1) / 4


def are_near(runs: Swarms) -> Hypothesis:
    """Check that all distances between workers of the exact swarm are within the quantiser's range."""
    before = runs[1].before
    max_distance = np.abs(before[:, :, :, None] - before[:, :, None]).max()
    return Hypothesis(
        "nobody is farther apart than the quantiser allows", bool(max_distance < DISTANCE), f"{max_distance:.3g}"
    )


CLAIMS = (
    Claim("rows", "upper", errors, quarters_of_cells, (are_near,), in_every_run=True),
    Claim(
        "means",
        "equality",
        lambda runs: runs[0].after.mean(axis=2),
        lambda runs: runs[1].after.mean(axis=2),
        (are_near,),
        of_means=True,
        axes=("t", "coordinate"),
    ),
)


def tried(quantizer: Compressor = RIGHT) -> Iterator[Recording]:
    """Yield several forms of a swarm, each with and without the quantiser."""
    for label, arguments in cases.subset(SETTINGS.items()):
        setting = f", {label}, {NUM_SEEDS} seeds"
        run = partial(turns.recorded, setting, turns.noisy_pushes, turns.TARGETS, NUM_STEPS, NUM_SEEDS, **arguments)
        for quantized, exact in zip(run(quantizer=quantizer), run(), strict=True):
            yield quantized._replace(runs=(quantized.runs, exact.runs))


def bugs() -> Bugs:
    """Plant a quantiser range that is 1000 times too small, levels 64 times as coarse, and a biased decoder."""
    short_range = compressors.lattice(NUM_LEVELS, distance=DISTANCE / 1000)
    coarse = compressors.lattice(NUM_LEVELS // 64, distance=DISTANCE)
    four_levels = compressors.lattice(4, distance=DISTANCE)

    def decode(key: Array, code: PyTree, reference: PyTree) -> PyTree:
        return four_levels.decode(key, code, reference) + 0.25 * 2 * DISTANCE / 3

    yield Bug("a distance that is a thousand times too small", next(tried(short_range)), ["rows"])
    yield Bug("levels that are 64 times as coarse", next(tried(coarse)), ["rows"])
    yield Bug("the receiver adds a quarter of a cell", next(tried(four_levels._replace(decode=decode))), ["means"])
