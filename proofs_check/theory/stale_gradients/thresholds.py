"""SG:I3. With a threshold R, applied gradients are at most R - 1 updates late; later ones are left out or scaled down.

Setting
    Ringmaster ASGD with a threshold R, and delay-adaptive SGD with a threshold M. δ_t is the number of gradients
    applied since the view of step t was read. It is recomputed from `Info` as A_t - A_{t - s_t}, where A_t is the
    number of weights above 0 before step t, and s_t is the staleness in steps.

Statement (SG:I3), in integers, for every t, in every run
    largest delay (tight):      δ_t <= R - 1 for applied gradients; R if the threshold is not strict,
    left out (equality):        a gradient is applied if and only if δ_t is within that limit,
    with stops (equality):      all gradients are applied,
    views (equality):           v_t = x_{t - s_t},
    weights (equality):         M/max(M, τ) / K by the proportional rule; 1/K if τ <= M, else 0 if late gradients
                                are dropped.

Why
    All forms follow from the definitions of the algorithms. δ counts updates, not steps: a step that leaves its
    gradient out does not move x. With stops, a worker is stopped as soon as its gradient would be R updates late, so no
    later gradient arrives.

Source
    Maranjyan, Tyurin, Richtárik, Ringmaster ASGD, ICML 2025, arXiv 2501.16168 (second hand), although some descriptions
    also apply δ = R; Mishchenko, Bach, Even, Woodworth, Asynchronous SGD Beats Minibatch SGD, NeurIPS 2022,
    arXiv 2206.07638 (second hand); Koloskova, Stich, Jaggi, Sharper Convergence Guarantees for Asynchronous SGD,
    NeurIPS 2022, arXiv 2206.08307 (read).
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from elastic_jax import clocks, schedules
from proofs_check import cases, planted, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.stale_gradients import runs
from proofs_check.theory.stale_gradients.settings import StaleSetting
from proofs_check.watched import Watched

ID = "SG:I3"
NAME = "staleness thresholds"

NUM_WORKERS = 6
SETTING = StaleSetting("ringmaster_sgd", NUM_WORKERS, 1, 0.15)
HEAVY = clocks.pareto(1.5)

SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "R = 1": {"threshold": 1},
    "R = 3": {"threshold": 3},
    "R = 3, not strict": {"threshold": 3, "is_strict": False},
    "R = 5, heavy tails": {"threshold": 5, "clock": HEAVY},
    "R = 3, with stops": {"threshold": 3, "stops": True},
    "R = 4, not strict, with stops, heavy tails": {"threshold": 4, "is_strict": False, "stops": True, "clock": HEAVY},
    "M = 2, proportional": {"threshold": 2, "rule": "proportional", "schedule": schedules.pure(NUM_WORKERS)},
    "M = 6, proportional, K = 2, heavy tails": {
        "threshold": 6,
        "rule": "proportional",
        "schedule": schedules.pure(NUM_WORKERS, num_awaited=2, clock=HEAVY),
    },
    "M = 3, drop, K = 3": {"threshold": 3, "rule": "drop", "schedule": schedules.pure(NUM_WORKERS, num_awaited=3)},
}
"""{label: arguments of `build`}. Entries with a "rule" are for delay-adaptive SGD, the others for Ringmaster ASGD."""


def tried() -> Iterator[Recording]:
    """Yield strict and non-strict thresholds, with and without stops, and both rules."""
    for label in cases.subset(SETTINGS, number=3):
        yield _run(label)


def _run(label: str, plant: Plant = watched.unchanged, **wrong: Any) -> Recording:
    """Run a setting, with a bug or with wrong arguments."""
    arguments = SETTINGS[label]
    variant = "delay_adaptive_sgd" if "rule" in arguments else "ringmaster_sgd"
    algorithm = plant(runs.built(SETTING._replace(variant=variant), **{**arguments, **wrong}))
    case = runs.watch(f"{variant}, {label}", algorithm, SETTING, num_runs=8, num_steps=80)
    return watched.believing(case, given=arguments)._replace(is_exact=True)


def is_applied(run: Watched) -> np.ndarray:
    """Return whether the gradient was applied, bool[S, T]."""
    return run.weights[:, :, 0] > 0


def delays(run: Watched) -> np.ndarray:
    """Return δ_t, int64[S, T]."""
    counts = np.cumsum(is_applied(run), axis=1) - is_applied(run)
    read_steps = np.arange(run.staleness.shape[1]) - run.staleness[:, :, 0]
    return counts - np.take_along_axis(counts, read_steps, axis=1)


def largest_delay(run: Watched) -> int:
    """Return the largest δ_t that the threshold allows for an applied gradient."""
    return run.given["threshold"] - run.given.get("is_strict", True)


def views(run: Watched) -> np.ndarray:
    """Return x_{t - s_t}."""
    read_steps = np.arange(run.staleness.shape[1])[:, None] - run.staleness
    return np.take_along_axis(run.params[:, :, None], read_steps[..., None], axis=1)


def weights(run: Watched) -> np.ndarray:
    """Return the weight that the delay-adaptive rule prescribes for each gradient."""
    ages = run.staleness
    threshold = run.given["threshold"]
    shares = threshold / np.maximum(threshold, ages) if run.given["rule"] == "proportional" else ages <= threshold
    return shares / run.given["schedule"].num_awaited


def leaves_out(run: Watched) -> Hypothesis:
    """Check that gradients that are too old are left out."""
    return Hypothesis("gradients that are too old are left out", "rule" not in run.given, "weights instead")


def stops(run: Watched) -> Hypothesis:
    """Check that a worker is stopped if its gradient would be too late."""
    return Hypothesis("who would be too late is stopped", run.given.get("stops", False), "no worker is")


def weighs(run: Watched) -> Hypothesis:
    """Check that gradients are weighted by their age."""
    return Hypothesis("weights by age", "rule" in run.given, "no weights")


CLAIMS = (
    Claim(  # both sides are larger by 1, so that the comparison is not vacuous for R = 1
        "largest delay",
        "tight",
        lambda run: np.where(is_applied(run), delays(run), 0) + 1,
        lambda run: largest_delay(run) + 1,
        (leaves_out,),
        in_every_run=True,
    ),
    Claim("left out", "equality", is_applied, lambda run: delays(run) <= largest_delay(run), (leaves_out,)),
    Claim("with stops", "equality", is_applied, lambda _: True, (leaves_out, stops)),
    Claim("views", "equality", lambda run: run.views, views),
    Claim("weights", "equality", lambda run: run.weights, weights, (weighs,)),
)


def bugs() -> Bugs:
    """Plant thresholds off by one, wrong strictness, missing stops, understated delays, and wrong K or M."""
    yield Bug("R + 1 instead of R", _run("R = 3", threshold=4), CLAIMS[:2])
    yield Bug("not strict instead of strict", _run("R = 3", is_strict=False), CLAIMS[:2])
    yield Bug("R - 1 instead of R", _run("R = 3", threshold=2), CLAIMS[1:2])
    yield Bug("no stops", _run("R = 3, with stops", stops=False), CLAIMS[2:3])
    yield Bug("views older than Info says", _run("R = 3", planted.older_views), CLAIMS[3:4])
    yield Bug("M + 1 instead of M", _run("M = 2, proportional", threshold=3), CLAIMS[4:])
    yield Bug("τ < M instead of τ <= M", _run("M = 3, drop, K = 3", threshold=2), CLAIMS[4:])
    yield Bug("the sum over K divided by n", _run("M = 3, drop, K = 3"), [CLAIMS[4].times(3 / NUM_WORKERS)])
