"""LS:X1. Corrected for layers that no worker reaches, a round with a deadline equals a full round in expectation.

Setting
    n i.i.d. workers and L layers. When the deadline passes, worker i has computed the gradient of its last k^i layers;
    k^i is its depth. U_l is the set of workers that have reached layer l, and p_l = P(U_l is empty). x is the starting
    point of the round, w^i = x - α g^i.

Statement (LS:X1, equality)
    x_l⁺ = x_l + 1/(1 - p_l) · (the mean over U_l of w_l^i - x_l), x_l where U_l is empty:
    all depths:    E x_l⁺ = (1/n) Σ_i w_l^i                         for every layer, E over depths, exactly;
    drawn depths:  the same, to statistical error;
    none reaches it: p_l = Π_i P(i is not in U_l)                   is what the deadline declares.

Why
    Given that U_l is not empty, all workers have the same probability of being in it, so the expected mean over U_l is
    the mean over all workers. U_l is not empty with probability 1 - p_l, and the correction divides by that.

Source
    Lang, Cohen, Shlezinger, Stragglers-Aware Low-Latency Synchronous Federated Learning via Layer-Wise Model Updates,
    2024, arXiv 2403.18375 (recalled), the rule of SALF, whose depths are uniform; proved above for any.
"""

from dataclasses import replace
from functools import partial

import numpy as np

from elastic_jax import deadlines
from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.theory.stragglers import rounds
from proofs_check.theory.stragglers.rounds import Round

ID = "LS:X1"
NAME = "unbiased layers"
tried = partial(rounds.every, is_corrected=True)


def reached(run: Round) -> np.ndarray:
    """Return the probability that at least one worker reaches each layer, summed over all depths, [1, L]."""
    layers = np.arange(rounds.NUM_LAYERS)
    is_empty = np.all(run.depths[:, :, None] < rounds.NUM_LAYERS - layers, axis=1)
    return (run.probabilities @ ~is_empty)[None]


def declared(run: Round) -> np.ndarray:
    """Return the probability that at least one worker reaches each layer, as the variant's deadline declares it."""
    return deadlines.prob_any_reaches(run.given, rounds.NUM_WORKERS, rounds.NUM_LAYERS)


EXACT, DRAWN = rounds.forms(lambda _: rounds.MOVES.mean(axis=0), rounds.are_alike)
NONE = Claim("none reaches it", "equality", reached, declared, applies_to=lambda run: run.is_exact, axes=("layer",))
CLAIMS = (EXACT, DRAWN, NONE)


def bugs() -> Bugs:
    """Plant a missing or wrong 1/(1 - p), the rule of the released code, and workers with different speeds."""
    for bug, cases in {
        "1/(1 - p) is left out": tried(timings=rounds.CUT, change=_drop_correction),
        "1/(1 - p) is that of the layer before": tried(timings=rounds.CUT, change=_use_previous_layer_chances),
        "stragglers hold the old layer, as in the released code": rounds.every(is_corrected=False, timings=rounds.CUT),
    }.items():
        yield from (Bug(bug, case, CLAIMS[:2]) for case in cases)
    for case in tried(timings={"different speeds": rounds.UNLIKE}, with_draws=False):
        yield Bug("different speeds", case, [replace(EXACT, assumes=())])
        yield Bug("different speeds", case, [EXACT], "skipped")
    for case in tried(timings=rounds.CUT, with_draws=False, change=_use_previous_layer_chances):
        yield Bug("the part knows the chances of the layer before", case, [NONE])


def _drop_correction(deadline: deadlines.Deadline) -> deadlines.Deadline:
    return deadline._replace(chances=deadlines.none().chances)


def _use_previous_layer_chances(deadline: deadlines.Deadline) -> deadlines.Deadline:
    def shifted_chances(num_workers: int, num_layers: int) -> np.ndarray:
        assert deadline.chances is not None
        chances = deadline.chances(num_workers, num_layers)
        return np.concatenate([chances[:, :1], chances[:, :-1]], axis=1)

    return deadline._replace(chances=shifted_chances)
