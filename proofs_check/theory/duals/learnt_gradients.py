"""AD:I1. Without second moments, a dual is the negative of the last gradient.

Setting
    Inexact ADMM runs on n heterogeneous workers with noisy, non-linear gradients. It uses no second moments, so ρ = 0.
    The penalty σ is constant. The worker weights a_i and the weight decay λ are arbitrary.

Statement (AD:I1, equality)
    the duals:      π_{t+1}^i = -g_t^i                                              for all t and i, in every run,
    moved:          π_{t+1}^i = π_t^i + σ (w_{t+1}^i - x_t), w_{t+1}^i = x_t - (g_t^i + π_t^i)/σ, step by step from the
                    recorded gradients; for ρ = 0 this is the same.

Why
    The dual changes by σ (w_{t+1}^i - x_t) = -(g_t^i + π_t^i), so the old dual cancels.

Source
    Zhou, Wang, Luo, Zhu, Li, Preconditioned Inexact Stochastic ADMM for Deep Models, 2025, arXiv 2502.10784
    (second hand), for the method; proved above.
"""

from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Bugs, Claim
from proofs_check.theory.duals import planted, runs
from proofs_check.watched import Watched

ID = "AD:I1"
NAME = "duals as last gradients"
tried = runs.every


def duals(run: Watched) -> np.ndarray:
    """Return π_{t+1}^i."""
    return run.duals[:, 1:]


def last_gradients(run: Watched) -> np.ndarray:
    """Return -g_t^i."""
    return -run.grads


def moved(run: Watched) -> np.ndarray:
    """Return π_t^i + σ (w_{t+1}^i - x_t), with the duals recomputed from the recorded gradients."""
    sigma = 1 / runs.STEP_SIZE
    dual = run.duals[:, 0]
    history = []
    for t in range(run.grads.shape[1]):
        params = run.params[:, t, None]
        local_params = params - (run.grads[:, t] + dual) / sigma
        dual = dual + sigma * (local_params - params)
        history.append(dual)
    return np.stack(history, axis=1)


CLAIMS = (
    Claim("the duals", "equality", duals, last_gradients, (runs.has_no_second_moments,)),
    Claim("moved", "equality", duals, moved, (runs.has_no_second_moments,)),
)


def bugs() -> Bugs:
    """Plant duals multiplied by a_i, and duals with the wrong sign."""
    plants = {
        "the dual is multiplied by a_i": planted.rescaled_duals,
        "the dual goes the other way": planted.reversed_duals,
    }
    yield from watched.in_all(partial(runs.every, runs.SIMPLE), plants)
