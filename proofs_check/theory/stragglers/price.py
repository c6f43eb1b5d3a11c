"""LS:X3. The correction for layers that no worker reaches costs variance: for small P, squared steps grow like 1/(n P).

Setting
    n i.i.d. workers and L layers, as in LS:X1; P = P(i in U_l), p_l = (1 - P)^n.

Statement (LS:X3, equality)
    with u^i = w_l^i - x_l, ū their mean over all and s² = (1/n) Σ_i ‖u^i - ū‖², for every layer and over all depths,
    corrected:      E ‖x_l⁺ - x_l‖² = ‖ū‖²/(1 - p_l) + s²/(1 - p_l)² · E[(n/K - 1)/(n - 1); K > 0],
    uncorrected:    E ‖x_l⁺ - x_l‖² = P² ‖ū‖² + (P (1 - P)/n) (‖ū‖² + s²),
    where K = |U_l| is binomial with n and P. For small P, p_l is near 1, the first is near (‖ū‖² + s²)/(n P) and grows
    without limit, and the second tends to 0.

Why
    Given K = k > 0, U_l is uniform among the sets of k workers. This is sampling without replacement, so the mean of u
    over U_l has expectation ū and variance (s²/k)(n - k)/(n - 1). The corrected step divides this mean by 1 - p_l and
    occurs with probability 1 - p_l, so ‖ū‖² keeps one of the two factors. The uncorrected step is (1/n) Σ_i b_i u^i,
    with independent Bernoulli variables b_i of mean P and variance P (1 - P).

Source
    Draws without replacement are textbook; proved above.
"""

from collections.abc import Callable, Iterator

import numpy as np
import scipy  # its parts are imported when they are first used

from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.theory.stragglers import rounds
from proofs_check.theory.stragglers.rounds import Round

ID = "LS:X3"
NAME = "variance of the layer correction"


def squared_step(run: Round) -> np.ndarray:
    """Return E ‖x_l⁺ - x_l‖² of each layer, [1, L]."""
    return np.array([[run.probabilities @ np.sum(steps**2, axis=1) for steps in rounds.layers(run.moved)]])


def corrected(chance: float, mean_sq: float, variance: float) -> float:
    """Return ‖ū‖²/(1 - p_l) + s²/(1 - p_l)² · E[(n/K - 1)/(n - 1); K > 0]."""
    n = rounds.NUM_WORKERS
    counts = np.arange(1, n + 1)
    sampling_factor = scipy.stats.binom.pmf(counts, n, chance) @ ((n / counts - 1) / (n - 1))
    prob_any = 1 - (1 - chance) ** n  # the probability that any worker reaches the layer
    return float(mean_sq / prob_any + variance / prob_any**2 * sampling_factor)


def uncorrected(chance: float, mean_sq: float, variance: float) -> float:
    """Return P² ‖ū‖² + (P (1 - P)/n) (‖ū‖² + s²)."""
    return chance**2 * mean_sq + chance * (1 - chance) / rounds.NUM_WORKERS * (mean_sq + variance)


def of_layers(price: Callable[[float, float, float], float]) -> Callable[[Round], np.ndarray]:
    """Return a side of a claim that evaluates `price(P, ‖ū‖², s²)` for each layer."""

    def right(run: Round) -> np.ndarray:
        chances = rounds.layers(rounds.chance(run.timing)[0])
        return np.array(
            [
                price(chance[0], np.sum(moves.mean(axis=0) ** 2), moves.var(axis=0).sum())
                for chance, moves in zip(chances, rounds.layers(rounds.MOVES), strict=True)
            ]
        )

    return right


CORRECTED, UNCORRECTED = CLAIMS = tuple(
    Claim(name, "equality", squared_step, of_layers(price), (rounds.are_alike,), axes=("layer",))
    for name, price in (("corrected", corrected), ("uncorrected", uncorrected))
)


def tried() -> Iterator[Recording]:
    """Yield the corrected and the uncorrected rule, with uniform depths and with deadlines from clocks."""
    for claim in CLAIMS:
        for case in rounds.every(is_corrected=claim is CORRECTED, with_draws=False):
            yield case.claiming(claim)


def bugs() -> Bugs:
    """Test the corrected rule against the formula of the uncorrected rule, and vice versa."""
    for claim, other in ((CORRECTED, UNCORRECTED), (UNCORRECTED, CORRECTED)):
        for case in rounds.every(is_corrected=claim is CORRECTED, timings=rounds.CUT, with_draws=False):
            yield Bug(f"{claim.name}, and taken for the other", case, [other])
