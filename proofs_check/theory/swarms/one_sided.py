"""SW:I3. If only one worker of a pair averages, the mean moves; it is preserved only in expectation.

Setting
    The n rows of X are the workers' parameters, and all gradients are zero. Worker i reads a partner's row and averages
    it with its own, while the partner does not change. The code of SwarmSGD's authors has such one-sided reads, both in
    September 2019 and in June 2020. The check plants one-sided reads in every variant whose workers meet in pairs.

Statement (SW:I3, equality)
    of a meeting:   x' = x + (x^j - x^i)/(2n)                                           for every meeting, in every run;
    over both ends: E(x' - x) = 0 if both ends are equally likely to read.

Why
    Only row i changes, by (x^j - x^i)/2. Exchanging i and j flips the sign.

Source
    ICLR-PopSGD/PopSGD (read) and github.com/amsabour/lattice-quantization (read), code by authors of SwarmSGD,
    arXiv 1910.12308 (recalled), for one-sided reads; proved above.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.swarms import planted, turns
from proofs_check.theory.swarms.turns import Turns

ID = "SW:I3"
NAME = "one-sided averaging"
START = 2.0 + np.arange(turns.NUM_WORKERS)[:, None] + np.random.default_rng(0).random((turns.NUM_WORKERS, turns.DIM))


def moved(run: Turns) -> np.ndarray:
    """Return x' - x."""
    return run.after.mean(axis=2) - run.before.mean(axis=2)


def half_of_the_gap(run: Turns) -> np.ndarray:
    """Return (x^j - x^i)/(2n), where the reader i is the worker whose row has changed."""
    readers = np.abs(run.after - run.before).max(axis=3).argmax(axis=2)[..., None]
    gaps = turns.partners_rows(run.before, run.partners) - run.before
    return np.take_along_axis(gaps, readers[..., None], axis=2)[:, :, 0] / (2 * run.num_workers)


def first_move(run: Turns) -> np.ndarray:
    """Return x' - x in the first meeting, in which both workers of the pair are equally likely to be the reader."""
    return moved(run)[:, 0]


CLAIMS = (
    Claim("of a meeting", "equality", moved, half_of_the_gap),
    Claim("over both ends", "equality", first_move, lambda _: 0.0, of_means=True, axes=("coordinate",)),
)


def tried(plant: Plant = planted.one_sided) -> Iterator[Recording]:
    """Yield every variant whose workers meet in pairs, with one-sided meetings and without gradients."""
    setting = " without gradients, one-sided"
    zero_grads = np.zeros_like(START)
    return turns.recorded(setting, watched.given_grads, zero_grads, 3, 2000, start=START, plant=plant, local_steps=1)


def bugs() -> Bugs:
    """Plant two-sided meetings, a reader that copies its partner, and a reader that always has the lower index."""
    for claim, plant, bug in (
        (CLAIMS[0], turns.unchanged, "both average"),
        (CLAIMS[0], partial(planted.one_sided, share=1.0), "the reader takes all of its partner's row"),
        (CLAIMS[1], partial(planted.one_sided, is_ordered=True), "the one with the smaller number always reads"),
    ):
        for case in tried(plant):
            yield Bug(bug, case, [claim])
