"""CO:O1. If averages arrive one round late, the workers' mean still follows SGD, with a step size of α or (1 - a) α.

Setting
    Four workers run plain SGD on non-linear gradients, in rounds of H steps. Their mean is x̄_t. There are two kinds of
    variants, identified by their arguments and state.

    The first kind pulls the workers towards an anchor z by the factor a (`pull`). The anchor is computed from the
    workers' mean one round ago, with or without momentum β (`anchor_decay`). Initially, z_0 = x̄_0 and m_0 = 0. At the
    end of round r, m_{r+1} = β m_r + z_r - x̄_{(r+1)H} and z_{r+1} = z_r - m_{r+1}. In round r, the global parameters
    are x_t = (1 - a) x̄_t + a z_r.

    The second kind stores each worker's parameters at the start of a round (`round_params`). At the end of the round,
    each worker adds its own progress to the mean of the stored parameters.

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
    First kind. At the end of round r, all workers use the same anchor z_r. The update x^i <- (1 - a) y^i + a z_r
    multiplies their differences by 1 - a. For any β, its mean is x_{(r+1)H - 1} - (1 - a) α ḡ. By then
    z_{r+1} = x̄_{(r+1)H} - β m_r, so x differs from that mean by -a β m_r. With β = 0, z_r = x̄_{rH}, and x = x̄ at the
    start of each round.

    Second kind. The update is x^i <- z̄ + y^i - z^i with z^i = x_{rH}^i. It preserves the mean of y, and only the
    differences in y^i - z^i remain.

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
    """Return whether an algorithm is one of the two kinds that apply averages one round late."""
    return is_drawn(algorithm) or starts_over(algorithm)


def tried() -> Iterator[Case]:
    """Yield a case for every variant that applies averages one round late."""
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
    """Run three rounds without gradients from distinct rows, and return the workers' parameters.

    The result is float64[4, n, d]: before each round and after the last one.
    """
    n = case.algorithm.num_workers
    period = case.arguments["period"]
    keys = rows.keys(num_runs=1, num_steps=3 * period)
    return mixed.without_grads(case.algorithm, rows.far_apart(n + 1), keys)[0, ::period, :n]


claims.OF_RUNS.update(starts_of_rounds=starts_of_rounds, sums_of_rounds=sums_of_rounds)
claims.NAMES["starts_without_grads"] = starts_without_grads


def plain(case: Case) -> Hypothesis:
    """Check that updates are -α G, and that nothing else moves x except the anchor's momentum."""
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
    """Predict `moves_and_anchors` from the workers' means: -(1 - a) α ḡ_t - a β m_r, -a β m_r, and z_r."""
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
    """Return (I - J) X at round boundaries, for the runs with and without gradients, concatenated into one vector."""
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
    """Plant corrections one step late or in every step, an undelayed average, growing parameters, and no momentum."""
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
