"""PL:E1. If each leaf is late by its own delay, the squared distances of the leaves add up.

Setting
    Variants of plain SGD whose views consist of leaves from different steps (see `view_gaps`). τ_ℓ is the delay of leaf
    ℓ, M_ℓ² = max E‖G_{t,ℓ}^i‖² the second moment of its gradients along the run, and p the strength of weight
    prediction.

Statement (PL:E1, tight)
    by leaf:  E‖x_t - v_t‖² <= α² (1 + p)² Σ_ℓ τ_ℓ² M_ℓ² <= α² (1 + p)² max_ℓ τ_ℓ² M²   for all t.
    Attained without prediction, if all gradients are equal.

Why
    By PL:I1, leaf ℓ is missing τ_ℓ updates, each with an L² norm of at most α M_ℓ. Prediction adds one more update,
    multiplied by p τ_ℓ. The second bound is the one that a variant declares (EC:X1).

Source
    Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled), Table 1, for one delay; proved above.
"""

import numpy as np

from proofs_check import cases, claims, planted
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run, distances_sq
from proofs_check.theory.pipelines.late_leaves import has_late_leaves, leaf_delays
from proofs_check.trajectory import norms_sq

ID = "PL:E1"
NAME = "bound for pipelines"
tried = claims.tried("linear", "rational", "quadratic", applies_to=has_late_leaves)


def late_moment(case: Case) -> np.ndarray:
    """Return Σ_ℓ τ_ℓ² M_ℓ² of exact runs, float64[1]."""
    run = case.trajectory
    if not run.is_exact:
        raise claims.UnknownError("late_moment")
    weighted_grads = leaf_delays(case)[0] * run.grads
    leaves = np.split(weighted_grads, run.num_layers, axis=-1)
    return np.array([sum(norms_sq(leaf).mean(axis=0).max() for leaf in leaves)])


claims.OF_RUNS["late_moment"] = late_moment


def right(run: Run) -> Array:
    """Return α² (1 + p)² Σ_ℓ τ_ℓ² M_ℓ²."""
    return (run.step_size * (1 + run.prediction)) ** 2 * run.late_moment


CLAIMS = (Claim("by leaf", "tight", distances_sq, right, ("plain", "model", "oblivious")),)


def bugs() -> Bugs:
    """Plant delays of τ + 1 where τ is declared, on equal gradients, which attain the bound."""
    yield Bug("leaves one step later than declared", cases.with_bug(planted.later_leaves, has_late_leaves, "linear"))
