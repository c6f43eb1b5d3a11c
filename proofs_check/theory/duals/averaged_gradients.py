"""AD:I3. With second moments, a dual is a weighted average of the negative gradients so far.

Setting
    Inexact ADMM runs on n heterogeneous workers with noisy, non-linear gradients. The penalty σ is constant, and ρ, λ
    and the weights are arbitrary. The second moment q is a moving average of (g_t^i + π_t^i)² with decay β. Entry by
    entry, let s_t^i = σ/(σ + ρ (√q̂_{t+1}^i + ε)).

Statement (AD:I3)
    averages (equality):    π_{t+1}^i = (1 - s_t^i) π_t^i - s_t^i g_t^i             for all t and i, in every run;
    bounded (upper):        |π_{t+1}^i| <= max_{r <= t} |g_r^i|, entry by entry     for all t and i, in every run.

Why
    The dual changes by σ (w_{t+1}^i - x_t) = -s_t^i (g_t^i + π_t^i). As 0 < s <= 1 and π_0 = 0, a dual is a convex
    combination of 0 and of the -g_r^i. With ρ = 0, all s are 1, which gives AD:I1.

Source
    Zhou, Wang, Luo, Zhu, Li, 2025, arXiv 2502.10784 (second hand), for the method; proved above.
"""

from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Bugs, Claim
from proofs_check.theory.duals import planted, runs
from proofs_check.watched import Watched

ID = "AD:I3"
NAME = "duals as averaged gradients"
PARTS = {
    **runs.PARTS,
    "no memory": {"rho": 2.0, "decay": 0.0, "epsilon": 0.5},
    "all": {"rho": 1.0, "decay": 0.5, "worker_weights": runs.WEIGHTS, "weight_decay": 0.25},
}
tried = partial(runs.every, PARTS)


def averages(run: Watched) -> np.ndarray:
    """Return (1 - s_t^i) π_t^i - s_t^i g_t^i, with duals and second moments recomputed from the recorded gradients."""
    sigma = 1 / runs.STEP_SIZE
    dual = run.duals[:, 0]
    moment = 0.0
    history = []
    for t in range(run.grads.shape[1]):
        grads = run.grads[:, t]
        moment = run.decay * moment + (1 - run.decay) * (grads + dual) ** 2
        unbiased = moment / (1 - run.decay ** (t + 1))
        share = sigma / (sigma + run.rho * (np.sqrt(unbiased) + run.epsilon))
        dual = (1 - share) * dual - share * grads
        history.append(dual)
    return np.stack(history, axis=1)


def largest_gradients(run: Watched) -> np.ndarray:
    """Return max_{r <= t} |g_r^i|, entry by entry."""
    return np.maximum.accumulate(np.abs(run.grads), axis=1)


CLAIMS = (
    Claim("averages", "equality", lambda run: run.duals[:, 1:], averages),
    Claim("bounded", "upper", lambda run: np.abs(run.duals[:, 1:]), largest_gradients, in_every_run=True),
)


def bugs() -> Bugs:
    """Plant duals multiplied by a_i, duals with the wrong sign, and biased second moments."""
    cases_with_moments = partial(runs.every, {label: PARTS[label] for label in ("second moments", "all")})
    yield from watched.in_all(cases_with_moments, {"the dual goes the other way": planted.reversed_duals})
    plants = {
        "the dual is multiplied by a_i": planted.rescaled_duals,
        "second moments are biased to 0": planted.biased_moments,
    }
    yield from watched.in_all(cases_with_moments, plants, CLAIMS[:1])
