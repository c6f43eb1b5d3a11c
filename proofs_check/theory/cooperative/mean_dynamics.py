"""CO:I1. Mixing preserves the mean of all rows, so that the mean moves only by the gradients.

Setting
    The statement covers variants of plain SGD whose arguments determine the matrices W_t that mix their n + v parameter
    rows (`mixed`). The workers' rows come first, followed by an anchor or auxiliary rows without gradients. Each W_t is
    doubly stochastic. The period is arbitrary, and mixing may come before or after the update.

Statement (CO:I1, equality)
    (1/(n + v)) Σ_i x_{t+1}^i = (1/(n + v)) Σ_i x_t^i - (α/(n + v)) Σ_{i < n} G_t^i         for all t, in every run,
    each mixing (equality): the mean of all rows is the same after a mixing without gradients as before it.

Why
    The columns of W_t sum to 1, that is, 1ᵀ W_t = 1ᵀ. Multiply X_{t+1} = W_t (X_t - α [G_t; 0]), or
    W_t X_t - α [G_t; 0], by 1ᵀ/(n + v) from the left. The effective step is α n/(n + v).

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), the update of the averaged model; proved above.
"""

import jax.numpy as jnp
import numpy as np

from proofs_check import claims, mixed
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.theory.cooperative import planted, rows, runs

ID = "CO:I1"
NAME = "mixing preserves the mean"
tried = runs.pathwise


def moved_by_mixing(case: Case) -> np.ndarray:
    """Return the rows of four runs without gradients, started from distinct rows: float64[4, T + 1, r, d]."""
    start = rows.far_apart(mixed.known(case.algorithm).mixing.num_rows)
    return mixed.without_grads(case.algorithm, start, rows.keys(num_runs=4, num_steps=runs.NUM_STEPS))


claims.NAMES["moved_by_mixing"] = moved_by_mixing


def after(run: Run) -> Array:
    """Return the mean of all rows after each step but the last."""
    return run.rows[1:].mean(axis=1)


def before_and_move(run: Run) -> Array:
    """Return the mean of all rows before each step but the last, plus the mean of the updates -α G."""
    return (run.rows - run.step_size * mixed.grads(run))[:-1].mean(axis=1)


CLAIMS = (
    Claim("at every step", "equality", after, before_and_move, ("plain", mixed.is_doubly_stochastic), axes=("t",)),
    Claim(
        "each mixing",
        "equality",
        lambda run: run.moved_by_mixing[:, 1:].mean(axis=2),
        lambda run: run.moved_by_mixing[:, :1].mean(axis=2),
        ("plain", mixed.is_doubly_stochastic),
        scale=lambda run: jnp.abs(run.moved_by_mixing[0, 0]).max(),
        axes=("draw", "t"),
    ),
)


def bugs() -> Bugs:
    """Plant sums instead of means, a W whose columns do not sum to 1, and an anchor pulled to updated workers."""
    for bug, plant, applies_to in (
        ("workers take the sum instead of the mean", planted.summing, runs.is_average),
        ("rows of W sum to 1, columns do not", planted.from_the_first, runs.has_mixing),
        ("the anchor is drawn to workers that have moved already", planted.moved_anchor, runs.has_springs),
    ):
        yield Bug(bug, next(runs.pathwise(applies_to, plant=plant)))
