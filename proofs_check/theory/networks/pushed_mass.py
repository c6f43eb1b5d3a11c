"""PS:I1. Pushing preserves the sums of the numerators and of the weights, and weights stay positive.

Setting
    Variants whose state has push weights. P_t is a constant or random column-stochastic matrix with a positive
    diagonal. Messages arrive d >= 0 steps late. The optimiser is arbitrary; the check uses plain SGD. Weights start at
    1.

Statement (PS:I1)
    weights (equality):     Σ_i w_t^i + in flight = n;
    numerators (equality):  Σ_i x_{t+1}^i + in flight = Σ_i x_t^i + in flight + Σ_i u_t^i, and x_t is 1/n of it;
    pushes (equality):      w_{t+1} = diag(P_t) w_t + (P_{t-d} - diag(P_{t-d})) w_{t-d};
    views (equality):       w_t^i v_t^i = x_t^i;
    positive (tight):       w_t^i >= p^t, p the smallest share that any worker keeps; attained before messages arrive;
    each for all t and i, in every run.

Why
    1ᵀ P_t = 1ᵀ: the part that a worker keeps and the parts that it sends sum to what it has after its step. A worker
    keeps at least the share p of its weight, and arriving weights are not negative.

Source
    Assran, Loizou, Ballas, Rabbat, Stochastic Gradient Push, ICML 2019, arXiv 1811.10792 (second hand); proved above.
"""

from collections.abc import Mapping
from functools import partial

import numpy as np

from elastic_jax import shares
from proofs_check import settings
from proofs_check.claims import Bug, Bugs, Claim, Plant
from proofs_check.settings import Parts
from proofs_check.theory.networks import planted, runs
from proofs_check.watched import Watched

ID = "PS:I1"
NAME = "mass in push-sum"

PARTS: Parts = {
    "one peer": {},
    "one peer, late": {"delay": 3},
    "uneven": settings.PARTS["uneven shares"],
    "uneven, late": settings.PARTS["uneven shares, late"],
    "a directed ring, late": {"shares": shares.directed_ring, "delay": 2},
    "random peers": {"shares": shares.random_peers},
    "random peers, late": {"shares": shares.random_peers, "delay": 2},
    "everybody": {"shares": shares.all_to_all},
}
"""{label: arguments of `build`}."""
tried = partial(runs.with_gradients, "push_weights", PARTS)


def total_weight(run: Watched) -> np.ndarray:
    """Return Σ_i w_t^i plus the weights in flight."""
    return run.push_weights.sum(axis=2) + (run.message_weights.sum(axis=(2, 3)) if run.delay else 0.0)


def total(run: Watched) -> np.ndarray:
    """Return Σ_i x_t^i plus the numerators in flight."""
    return run.pushed_params.sum(axis=2) + (run.messages.sum(axis=(2, 3)) if run.delay else 0.0)


def new_totals(run: Watched) -> np.ndarray:
    """Return `total` at step t + 1 for all t, concatenated along t with n x_t."""
    return np.concatenate([total(run)[:, 1:], run.num_workers * run.params], axis=1)


def moved_totals(run: Watched) -> np.ndarray:
    """Return `total` at step t plus Σ_i u_t^i for all t, concatenated along t with `total` itself."""
    return np.concatenate([total(run)[:, :-1] + run.updates.sum(axis=2), total(run)], axis=1)


def pushed_weights(run: Watched) -> np.ndarray:
    """Recompute the push weights from the redrawn matrices. A list of the sent weights models the delay."""
    matrices = runs.drawn(run)
    diagonals = np.einsum("stii->sti", matrices)
    weights = [np.ones_like(diagonals[:, 0])]
    sent = []
    for t in range(matrices.shape[1]):
        retained = diagonals[:, t] * weights[-1]
        sent.append(np.einsum("sij,sj->si", matrices[:, t], weights[-1]) - retained)
        weights.append(retained + (sent[t - run.delay] if t >= run.delay else 0.0))
    return np.stack(weights, axis=1)


def numerators(run: Watched) -> np.ndarray:
    """Return w_t^i v_t^i."""
    return run.push_weights[:, :-1, :, None] * run.views


def least_weights(run: Watched) -> np.ndarray:
    """Return p^t."""
    least = np.einsum("stii->sti", runs.drawn(run)).min()
    return least ** np.arange(run.push_weights.shape[1])[:, None]


CLAIMS = (
    Claim("weights", "equality", total_weight, lambda run: run.num_workers, axes=("t",)),
    Claim("numerators", "equality", new_totals, moved_totals, scale=runs.scale, axes=("t",)),
    Claim("pushes", "equality", lambda run: run.push_weights, pushed_weights, axes=("t",)),
    Claim("views", "equality", numerators, lambda run: run.pushed_params[:, :-1], scale=runs.scale),
    Claim("positive", "tight", least_weights, lambda run: run.push_weights, in_every_run=True),
)


def bugs() -> Bugs:
    """Plant weights that are not pushed, pushes that lose a tenth, and a P whose rows sum to 1, not its columns."""
    weights, sums, pushes, views, positive = CLAIMS
    plants: Mapping[str, tuple[Plant, str, tuple[Claim, ...]]] = {
        "weights are not pushed": (planted.weights_stay, "uneven", (pushes,)),
        "weights are not pushed, and views told as if they were": (planted.weights_told, "uneven", (views,)),
        "a tenth of what is sent is lost": (planted.lossy_pushes, "random peers, late", (weights, sums, pushes)),
        "a tenth of what is kept is lost": (planted.forgetful, "a directed ring, late", (weights, positive)),
        "P is row-stochastic": (planted.transposed_shares, "uneven", (sums, pushes)),
    }
    for name, (plant, label, claims) in plants.items():
        for case in runs.with_gradients("push_weights", {label: PARTS[label]}, plant=plant):
            yield Bug(name, case, claims)
