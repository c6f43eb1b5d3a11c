"""CM:I1. The workers' corrections cancel in the mean, which moves as without corrections.

Setting
    There are n heterogeneous workers with noisy, non-linear gradients. Their corrections are dual variables π^i,
    trackers y^i of the mean gradient, or control variates q^i with the mean q. The duals of inexact ADMM work
    differently and are not covered.

Statement (CM:I1, equality)
    duals:      π_t^1 = -Σ_{i>1} π_t^i                                              for all t, in every run,
    trackers:   (1/n) Σ_i y_t^i = (1/n) Σ_i g_t^i,
    controls:   (1/n) Σ_i q_t^i = q_t, for any participants.

Why
    Averaging subtracts r = (I - W) y from the workers' parameters. For a doubly stochastic W, r sums to 0 over the
    workers, and a dual is a sum of such r. Each step adds g_t^i - g_{t-1}^i to a tracker, with or without mixing, so
    the sum telescopes from 0. When a control variate is replaced, the mean moves by 1/n of its change.

Source
    Yuan, Ying, Zhao, Sayed, Exact Diffusion, 2017, arXiv 1702.05122 (second hand); Pu, Nedić, Distributed Stochastic
    Gradient Tracking Methods, 2018, arXiv 1805.11454 (recalled); Karimireddy et al., SCAFFOLD, ICML 2020,
    arXiv 1910.06378 (recalled), for the methods; proved above.
"""

from collections.abc import Callable
from functools import partial

import numpy as np

from proofs_check import watched
from proofs_check.claims import Claim, Side
from proofs_check.theory.corrected import runs
from proofs_check.watched import Watched

ID = "CM:I1"
NAME = "corrections cancel"
tried = runs.correcting
bugs = partial(watched.in_all, tried, runs.HASTY)


def mean(field: str) -> Side:
    """Return a function that averages a field of the state or of `Info` over the workers, after each step."""
    return lambda run: getattr(run, field)[:, -run.grads.shape[1] :].mean(axis=2)


def has_duals(run: Watched) -> bool:
    """Return whether the corrections are duals, but not those of an inexact ADMM."""
    return hasattr(run, "duals") and not hasattr(run, "second_moments")


def others(run: Watched) -> np.ndarray:
    """Return -Σ_{i>1} π_t^i."""
    return -run.duals[:, :, 1:].sum(axis=2)


def has(field: str) -> Callable[[Watched], bool]:
    """Return a predicate that tests whether a run's state has `field`."""
    return lambda run: hasattr(run, field)


CLAIMS = (
    Claim("duals", "equality", lambda run: run.duals[:, :, 0], others, applies_to=has_duals, axes=("t",)),
    Claim("trackers", "equality", mean("trackers"), mean("grads"), applies_to=has("trackers"), axes=("t",)),
    Claim(
        "controls",
        "equality",
        mean("controls"),
        lambda run: run.mean_control[:, 1:],
        applies_to=has("controls"),
        axes=("t",),
    ),
)
