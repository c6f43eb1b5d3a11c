"""CO:O1. If averages arrive one round late, the workers' mean still follows SGD, with a step size of α or (1 - a) α.

Setting
    Plain SGD in rounds of H steps, with four workers and non-linear gradients; x̄_t is the mean of the workers. There
    are two kinds of variants, identified by their arguments and state. The first pulls workers by the factor a, `pull`,
    to an anchor z, which is computed from the workers' mean one round ago, with or without momentum β (`anchor_decay`).
    The second stores each worker's parameters at the start of a round (`round_params`) and replaces their mean. z_0 =
    x̄_0; m_0 = 0, m_{r+1} = β m_r + z_r - x̄_{(r+1)H}, z_{r+1} = z_r - m_{r+1} at the end of round r; x_t = (1 - a)
    x̄_t + a z_r in round r.

Statement (CO:O1, equality), for every round r, in every run
    effective step: pulled to an anchor, β = 0,  x̄_{(r+1)H} = x̄_{rH} - (1 - a) α Σ_{s in r} ḡ_s;
    momentum:       pulled to an anchor, any β, x_{t+1} = x_t - (1 - a) α ḡ_t, plus the `shift` -a β m_r at the end of
                    round r; the anchor is z_r;
    contraction:    pulled to an anchor, any β,  (I - J) X_{(r+1)H} = (1 - a) [(I - J) X_{rH} - α Σ_{s in r} (I - J)
                    G_s], so that without gradients differences shrink by exactly 1 - a a round;
    exact mean:     second kind, x̄_{t+1} = x̄_t - α ḡ_t in every step;
    one round late: second kind, (I - J) X_{(r+1)H} = -α Σ_{s in r} (I - J) G_s: the updates of this round
                    remain, and all earlier ones are averaged.

Why
    At the end of round r all workers use the same anchor z_r: x^i <- (1 - a) y^i + a z_r multiplies the differences by
    1 - a, and has the mean x_{(r+1)H - 1} - (1 - a) α ḡ, whatever β. By then z_{r+1} = x̄_{(r+1)H} - β m_r, so x
    differs from that mean by -a β m_r. With β = 0, z_r = x̄_{rH}, and x = x̄ at the start of rounds. x^i <-
    z̄ + y^i - z^i with z^i = x_{rH}^i has the mean of y, and differences y^i - z^i.

Source
    Wang, Liang, Joshi, Overlap Local-SGD, ICASSP 2020, arXiv 2002.09539 (second hand); Shen, Xu, Cheng, Liu, Luo,
    Faster Distributed Deep Net Training: Computation and Communication Decoupled SGD, IJCAI 2019, arXiv 1906.12043
    (recalled); proved above.
"""

from collections.abc import Iterator
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax.base import Algorithm
from proofs_check import cases, claims, hypotheses, mixed
from proofs_check.cases import Case
from proofs_check.claims import Array, Bug, Bugs, Claim, Run
from proofs_check.record import Hypothesis
from proofs_check.settings import Parts
from proofs_check.theory.cooperative import planted, rows, runs

ID = "CO:O1"
NAME = "late averages"

PARTS: Parts = {
    "a weak pull, rounds of two": {"pull": 0.3, "period": 2},
    "rounds of three": {"period": 3},
    "an anchor with momentum": {"anchor_decay": 0.7, "period": 2},
}


def is_drawn(algorithm: Algorithm) -> bool:
    """Return whether workers are pulled to an anchor that is one round old."""
    return "pull" in cases.declared(algorithm)


def has_momentum(algorithm: Algorithm) -> bool:
    """Return whether workers are pulled to an anchor with momentum."""
    return is_drawn(algorithm) and cases.declared(algorithm)["anchor_decay"] > 0


def starts_over(algorithm: Algorithm) -> bool:
    """Return whether the state stores each worker's parameters at the start of a round."""
    return hasattr(jax.eval_shape(algorithm.init, jax.random.key(0), jnp.zeros(2)), "round_params")


def is_late(algorithm: Algorithm) -> bool:
    """Return whether an algorithm is of one of the two kinds."""
    return is_drawn(algorithm) or starts_over(algorithm)


def tried() -> Iterator[Case]:
    """Yield every variant with a late average."""
    return runs.pathwise(is_late, parts=PARTS)


def starts_of_rounds(case: Case) -> np.ndarray:
    """Return the workers' parameters at the start of each round, float64[S, R + 1, n, d]."""
    local_params = case.trajectory.local_params
    period = case.arguments["period"]
    assert local_params is not None
    return local_params[:, ::period]


def sums_of_rounds(case: Case) -> np.ndarray:
    """Return the sum of each worker's gradients in each round, float64[S, R, n, d]."""
    num_rounds = starts_of_rounds(case).shape[1] - 1
    grads = case.trajectory.grads[:, : num_rounds * case.arguments["period"]]
    return grads.reshape(len(grads), num_rounds, -1, *grads.shape[2:]).sum(axis=2)


def starts_without_grads(case: Case) -> np.ndarray:
    """Return the workers at the start of three rounds without gradients, from rows far apart: float64[4, n, d]."""
    n = case.algorithm.num_workers
    period = case.arguments["period"]
    keys = rows.keys(num_runs=1, num_steps=3 * period)
    return mixed.without_grads(case.algorithm, rows.far_apart(n + 1), keys)[0, ::period, :n]


claims.OF_RUNS.update(starts_of_rounds=starts_of_rounds, sums_of_rounds=sums_of_rounds)
claims.NAMES["starts_without_grads"] = starts_without_grads


def plain(case: Case) -> Hypothesis:
    """Check that gradients become -α G, and that nothing else moves x, except the momentum that the claim covers."""
    run = case.trajectory
    if has_momentum(case.algorithm):
        run = run._replace(shifts=np.zeros_like(run.shifts))
    return hypotheses.is_plain(run, case.step_size)


def after_local_steps(run: Run) -> Array:
    """Return X_{rH} - α Σ_{s in r} G_s, [R, n, d]."""
    return run.starts_of_rounds[:-1] - run.step_size * run.sums_of_rounds


def effective_step(run: Run) -> Array:
    """Return x̄_{rH} - (1 - a) α Σ_{s in r} ḡ_s."""
    return (run.starts_of_rounds[:-1] - (1 - run.pull) * run.step_size * run.sums_of_rounds).mean(axis=1)


def moves_and_anchors(run: Run) -> Array:
    """Return the moves of x, its shifts, and the anchor after each step."""
    return jnp.stack([jnp.diff(run.params, axis=0)[:-1], run.shifts[:-1], run.other_params[1:, 0]])


def with_momentum(run: Run) -> Array:
    """Return the same from the workers' means: -(1 - a) α ḡ_t - a β m_r, -a β m_r, and z_r."""
    a = run.pull
    decay = run.anchor_decay
    means = run.local_params.mean(axis=1)
    anchor = means[0]
    momentum = jnp.zeros_like(means[0])
    anchors = []
    shifts = []
    for t in range(run.num_steps - 1):
        is_due = (t + 1) % run.period == 0
        shifts.append(-a * decay * momentum * is_due)
        momentum = jnp.where(is_due, decay * momentum + anchor - means[t + 1], momentum)
        anchor = jnp.where(is_due, anchor - momentum, anchor)
        anchors.append(anchor)
    moves = -(1 - a) * run.step_size * run.grads.mean(axis=1)[:-1]
    return jnp.stack([moves + jnp.stack(shifts), jnp.stack(shifts), jnp.stack(anchors)])


def differences(starts: Array, starts_without_grads: Array) -> Array:
    """Return (I - J) X of these rounds, with the gradients of the run and without gradients, as one vector."""
    return jnp.concatenate([mixed.apart(starts).ravel(), mixed.apart(starts_without_grads).ravel()])


_claim = partial(Claim, kind="equality", assumes=(plain,), axes=("round", "i"))
CLAIMS = (
    _claim(
        "effective step",
        left=lambda run: run.starts_of_rounds[1:].mean(axis=1),
        right=effective_step,
        applies_to=lambda algorithm: is_drawn(algorithm) and not has_momentum(algorithm),
    ),
    _claim("momentum", left=moves_and_anchors, right=with_momentum, applies_to=is_drawn, axes=("of", "t")),
    _claim(
        "contraction",
        left=lambda run: differences(run.starts_of_rounds[1:], run.starts_without_grads[1:]),
        right=lambda run: (1 - run.pull) * differences(after_local_steps(run), run.starts_without_grads[:-1]),
        applies_to=is_drawn,
        axes=("place",),
    ),
    _claim(
        "exact mean",
        left=lambda run: run.local_params[1:].mean(axis=1),
        right=lambda run: (run.local_params - run.step_size * run.grads)[:-1].mean(axis=1),
        applies_to=starts_over,
        axes=("t",),
    ),
    _claim(
        "one round late",
        left=lambda run: mixed.apart(run.starts_of_rounds[1:]),
        right=lambda run: -run.step_size * mixed.apart(run.sums_of_rounds),
        applies_to=starts_over,
    ),
)


def bugs() -> Bugs:
    """Plant corrections one step late or in every step, a current average, growing workers, and missing momentum."""
    step, momentum, contraction, _, late = CLAIMS
    for bug, plant, noticed_by in (
        # corrections with mean zero never change the mean
        ("what is due comes one step late", planted.late_mixing, (step, momentum, contraction, late)),
        # rounds of one step reduce the effective step like all others
        ("what is due is done in every step", planted.mixing_every_step, (momentum, contraction, late)),
        ("the average of now instead of the last", planted.prompt_average, (step, momentum, late)),
        ("workers are multiplied by n where rounds end", planted.summing, CLAIMS),
    ):
        for applies_to in (is_drawn, has_momentum, starts_over):
            yield Bug(bug, next(runs.pathwise(applies_to, parts=PARTS, plant=plant)), noticed_by)
    # differences do not depend on the anchor
    forgetful = next(runs.pathwise(has_momentum, parts=PARTS, plant=planted.without_momentum))
    yield Bug("the momentum is left out", forgetful, [momentum])
