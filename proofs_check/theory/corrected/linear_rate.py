"""CM:R1. On quadratics, corrected gossip converges linearly, at a rate that W and α determine.

Setting
    The methods of CM:I2 run on f_i(x) = ½ ‖x - c_i‖², with exact gradients and a constant step size α. The workers'
    deviations from their mean are D_t = (I - J) x_t. By CM:I2, there is a matrix M with
    (D_{t+2}, D_{t+1}) = M (D_{t+1}, D_t).

Statement (CM:R1)
    of the mean (equality):     x_t - x* = (1 - α)^t (x_0 - x*)                     for all t, from every start,
    between workers (upper):    ‖D_{t+1}‖² + ‖D_t‖² <= (κ ρ^t)² (‖D_1‖² + ‖D_0‖²)
    with ρ the spectral radius of M and κ the condition number of its eigenvectors.

Why
    Corrections cancel (CM:I1), so the mean follows gradient descent. M = V Λ V⁻¹ gives ‖Mᵗ‖ <= κ ρ^t. Differences
    between the c_i enter only through D_1: u_{t+1} - u_t = -α (x_{t+1} - x_t) does not contain them.

Source
    Proved above; the methods are those of CM:I2.
"""

from functools import partial

import numpy as np

from proofs_check import statistics, watched
from proofs_check.claims import Bugs, Claim
from proofs_check.theory.corrected import runs, two_past_steps
from proofs_check.theory.duals.runs import NUM_WORKERS, STEP_SIZE, optimum
from proofs_check.trajectory import max_norm
from proofs_check.watched import Watched

ID = "CM:R1"
NAME = "linear rate of corrected gossip"
APART = np.eye(NUM_WORKERS) - 1 / NUM_WORKERS
"""I - J, which subtracts the mean over workers."""
tried = partial(two_past_steps.tried, num_steps=60, noise=0.0, bend=0.0, is_alike=True)


def distance(run: Watched) -> np.ndarray:
    """Return the mean of x_t^i over the workers, minus x*."""
    return run.views.mean(axis=2) - optimum(run)


def contracted(run: Watched) -> np.ndarray:
    """Return (1 - α)^t (x_0 - x*)."""
    return (1 - STEP_SIZE) ** np.arange(run.views.shape[1])[:, None] * distance(run)[:, :1]


def differences_sq(run: Watched) -> np.ndarray:
    """Return ‖D_{t+1}‖² + ‖D_t‖²."""
    sizes = ((APART @ run.views) ** 2).sum(axis=(2, 3))
    return sizes[:, 1:] + sizes[:, :-1]


def decayed(run: Watched) -> np.ndarray:
    """Return (κ ρ^t)² (‖D_1‖² + ‖D_0‖²)."""
    mixing, S, A = two_past_steps.powers(run)
    pull = STEP_SIZE * A
    matrix = np.block([[(2 * mixing - pull) @ APART, (pull - S) @ APART], [APART, np.zeros_like(APART)]])
    values, vectors = np.linalg.eig(matrix)
    differences = differences_sq(run)
    rate = np.linalg.cond(vectors) * max_norm(values) ** np.arange(differences.shape[1])
    return rate**2 * differences[:, :1]


def scale(run: Watched) -> float:
    """Return the scale for the rounding tolerance.

    At this scale, the tolerance equals ‖D‖² for workers whose parameters differ only in
    their last digits.
    """
    return (statistics.LAST_DIGITS * max_norm(run.views)) ** 2 / statistics.ROUNDING


CLAIMS = (
    Claim("of the mean", "equality", distance, contracted, axes=("t",)),
    Claim("between workers", "upper", differences_sq, decayed, in_every_run=True, scale=scale, axes=("t",)),
)


def bugs() -> Bugs:
    """Plant too large a correction on one worker, and corrections that are reset to zero after every step."""
    yield from watched.in_all(tried, runs.HASTY, CLAIMS[:1])
    yield from watched.in_all(tried, runs.FORGETFUL, CLAIMS[1:])
