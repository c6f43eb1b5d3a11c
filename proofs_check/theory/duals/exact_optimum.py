"""AD:T1. Inexact ADMM converges to the optimum, however much workers differ.

Setting
    Inexact ADMM runs on n workers with different quadratics f_i(x) = ½ Σ_c h_ic (x_c - c_ic)² and exact gradients. It
    is tested with and without second moments, worker weights a_i and weight decay λ. After T steps, all variables have
    converged.

Statement (AD:T1, equality)
    at rest:        x_T = x*, where Σ_i a_i ∇f_i(x*) + λ x* = 0, from every start,
    duals at rest:  π_T^i = -∇f_i(x*)                                               for all i.

Why
    At a fixed point π^i is constant, so w^i = x and g^i + π^i = 0. Then (σ + λ) x = Σ_i a_i (σ x + π^i). For
    comparison, a planted bug shows that local SGD converges to a different point if the curvatures differ.

Source
    Zhou, Wang, Luo, Zhu, Li, 2025, arXiv 2502.10784 (second hand), which makes no assumption on how workers differ;
    proved above. Convergence is measured here and not proved.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from proofs_check import settings, watched
from proofs_check.claims import Bug, Bugs, Claim
from proofs_check.theory.duals import planted, runs
from proofs_check.watched import Watched

ID = "AD:T1"
NAME = "exact convergence of ADMM"
PARTS = {
    **runs.PARTS,
    "second moments, weighted, with λ": {
        "rho": 0.5,
        "decay": 0.9,
        "worker_weights": runs.WEIGHTS,
        "weight_decay": 0.25,
    },
}
AT_REST: Mapping[str, Any] = {"num_steps": 1500, "noise": 0.0, "bend": 0.0}
tried = partial(runs.every, PARTS, note="", **AT_REST)


def slopes(run: Watched) -> np.ndarray:
    """Return ∇f_i(x*), float64[n, d]."""
    return run.curvature * (runs.optimum(run) - run.centre)


CLAIMS = (
    Claim("at rest", "equality", lambda run: run.params[:, -1], runs.optimum, axes=()),
    Claim("duals at rest", "equality", lambda run: run.duals[:, -1], lambda run: -slopes(run), axes=("i",)),
)


def bugs() -> Bugs:
    """Plant duals multiplied by unequal a_i, and local steps without duals."""
    weighted = partial(runs.every, {"weighted": PARTS["weighted"]}, **AT_REST)
    yield from watched.in_all(weighted, {"the dual is multiplied by a_i": planted.rescaled_duals})
    for name, build in settings.builds("period", "opt_states_at_averaging", "num_sampled"):
        yield Bug(f"{name}: four local steps", runs.run(name, build, period=4, **AT_REST), CLAIMS[:1])
