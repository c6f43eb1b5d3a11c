"""LS:X2. If stragglers keep the old layer, a round scales the step of each layer by the share of workers that reach it.

Setting
    n workers and L layers, as in LS:X1; workers are independent and may differ. Without the correction, a layer that
    worker i has not reached at the deadline keeps its old value.

Statement (LS:X2, equality)
    x_l⁺ = (1/n) Σ_i (w_l^i if i is in U_l, else x_l):
    all depths:    E x_l⁺ = x_l + (1/n) Σ_i P(i in U_l) (w_l^i - x_l)       for every layer, E over depths, exactly;
    drawn depths:  the same, to statistical error;
    alike:         E x_l⁺ = P x_l^all + (1 - P) x_l, x_l^all = (1/n) Σ_i w_l^i, P = P(i in U_l): the full step times P,
                   which is a bias towards x_l if P < 1.

Why
    By linearity of expectation.

Source
    The rule of the code released with arXiv 2403.18375 (recalled); proved above.
"""

from dataclasses import replace
from functools import partial

import numpy as np

from proofs_check.claims import Bug, Bugs
from proofs_check.theory.stragglers import rounds
from proofs_check.theory.stragglers.rounds import Round

ID = "LS:X2"
NAME = "shrunken layer steps"


def mean_of_shares(run: Round) -> np.ndarray:
    """Return (1/n) Σ_i P(i in U_l) (w_l^i - x_l)."""
    return (rounds.chance(run.timing) * rounds.MOVES).mean(axis=0)


def share_of_mean(run: Round) -> np.ndarray:
    """Return P (x_l^all - x_l)."""
    return rounds.chance(run.timing)[0] * rounds.MOVES.mean(axis=0)


EXACT, DRAWN = rounds.forms(mean_of_shares)
CLAIMS = (EXACT, DRAWN, replace(EXACT, name="alike", right=share_of_mean, assumes=(rounds.are_alike,)))
tried = partial(rounds.every, is_corrected=False, timings={**rounds.TIMINGS, "different speeds": rounds.UNLIKE})


def bugs() -> Bugs:
    """Plant the paper's corrected rule, which is unbiased, in place of the uncorrected rule."""
    for case in rounds.every(is_corrected=True, timings=rounds.CUT):
        yield Bug("the mean over those who reached a layer, over 1 - p", case)
