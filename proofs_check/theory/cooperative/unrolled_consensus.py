"""CO:I2. The differences between rows consist of exactly the updates that have not been mixed yet.

Setting
    The statement covers variants of plain SGD whose arguments determine the matrices W_t that mix their n + v parameter
    rows (`mixed`). Each W_t is doubly stochastic, and all rows start equal. If the updates are mixed too, L_t = W_t. If
    mixing comes first, L_t is I.

Statement (CO:I2, equality)
    (I - J) X_t = -α Σ_{s<t} (I - J) W_{t-1} ... W_{s+1} L_s [G_s; 0]                       for all t, in every run.

Why
    Use induction on X_{t+1} = W_t X_t - α L_t [G_t; 0], with (I - J) X_0 = 0 and (I - J) W_t = W_t (I - J). The test
    reads the left side from the algorithm's state. For the right side, it redraws the matrices from the schedule's key.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), the proof of theorem 1; proved above.
"""

import jax.numpy as jnp
from jax import lax

from proofs_check import mixed, statistics
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.record import Hypothesis
from proofs_check.theory.cooperative import planted, runs

ID = "CO:I2"
NAME = "unrolled consensus error"
tried = runs.pathwise


def starts_equal(case: Case) -> Hypothesis:
    """Check that all rows have the same starting point."""
    off = float(abs(mixed.apart(mixed.rows(case.trajectory)[:, 0])).max())
    return Hypothesis("all rows start equal", off <= statistics.ROUNDING * case.trajectory.scale, f"off by {off:.1e}")


def not_mixed_yet(run: Run) -> Array:
    """Return -α Σ_{s<t} (I - J) W_{t-1} ... W_{s+1} L_s [G_s; 0]."""

    def advance(generated: Array, step: tuple[Array, Array, Array]) -> tuple[Array, Array]:
        W, L, grads = step
        return W @ generated + L @ grads, generated

    _, generated = lax.scan(
        advance, jnp.zeros_like(run.rows[0]), (run.mixings, run.mixings_of_updates, mixed.grads(run))
    )
    return -run.step_size * mixed.apart(generated)


CLAIMS = (
    Claim(
        "at every step",
        "equality",
        lambda run: mixed.apart(run.rows),
        not_mixed_yet,
        ("plain", mixed.is_doubly_stochastic, starts_equal),
    ),
)


def bugs() -> Bugs:
    """Plant late or too frequent mixing, a wrong matrix, sums, and an anchor pulled to already updated workers."""
    for bug, plant, applies_to in (
        ("mixing one step late", planted.late_mixing, runs.waits),
        ("averaging every step", planted.mixing_every_step, runs.waits),
        ("rows are multiplied by n where they are mixed", planted.summing, runs.is_gossip),
        ("rows of W sum to 1, columns do not", planted.from_the_first, runs.has_mixing),
        ("the anchor is drawn to workers that have moved already", planted.moved_anchor, runs.has_springs),
    ):
        yield Bug(bug, next(runs.pathwise(applies_to, plant=plant)))
