"""AD:I2. Without second moments and weight decay, inexact ADMM is the optimistic gradient method, step by step.

Setting
    Inexact ADMM runs on n heterogeneous workers with noisy, non-linear gradients. It uses neither second moments nor
    weight decay, so ρ = λ = 0. The worker weights a_i are arbitrary, and the penalty is σ = 1/α.

Statement (AD:I2, equality)
    x_{t+1} = x_t - α (2 ḡ_t - ḡ_{t-1}),  ḡ_t = Σ_i a_i g_i(x_t, ξ_t^i), ḡ_{-1} = 0         for all t, in every run.
    The right side is a loop in NumPy that also computes the gradients.

Why
    x_{t+1} = Σ_i a_i (w^i + π_{t+1}^i/σ) with w^i = x_t - α (g_t^i + π_t^i), π_{t+1}^i = -g_t^i and π_t^i = -g_{t-1}^i.

Source
    Zhou, Wang, Luo, Zhu, Li, 2025, arXiv 2502.10784 (second hand), for the method; Popov, A Modification of the
    Arrow-Hurwicz Method for Search of Saddle Points, 1980 (recalled), and Daskalakis et al., 2018, arXiv 1711.00141
    (recalled), for the optimistic gradient; proved above.
"""

from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Bugs, Claim
from proofs_check.theory.duals import planted, runs
from proofs_check.watched import Watched

ID = "AD:I2"
NAME = "ADMM as optimistic gradient"
tried = runs.every


def optimistic(run: Watched) -> np.ndarray:
    """Return x_t of the optimistic gradient method."""
    params = [run.params[:, 0]]
    last = np.zeros_like(run.params[:, 0])
    for t in range(run.grads.shape[1]):
        mean = np.einsum("i,sid->sd", run.worker_weights, runs.gradients(run, params[-1], t))
        params.append(params[-1] - runs.STEP_SIZE * (2 * mean - last))
        last = mean
    return np.stack(params, axis=1)


ASSUMED = (runs.has_no_second_moments, runs.has_no_decay)
CLAIMS = (Claim("at every step", "equality", lambda run: run.params, optimistic, ASSUMED, axes=("t",)),)


def bugs() -> Bugs:
    """Plant wrong duals, gradients at the w^i, and the global step before the local one."""
    plants = {
        "the dual is multiplied by a_i": planted.rescaled_duals,
        "the dual goes the other way": planted.reversed_duals,
        "gradients are taken at the workers' own parameters": planted.at_own_params,
        "the global step comes before the local one": planted.mean_first,
    }
    yield from watched.in_all(partial(runs.every, runs.SIMPLE), plants)
