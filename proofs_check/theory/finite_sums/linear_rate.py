"""FS:T1. ADSAGA converges linearly to the optimum, while asynchronous SGD with the same step size does not reach it.

Setting
    The problem is least squares with n q functions, split over n machines with different optima. Each machine is
    equally likely to arrive next. The server runs plain SGD. T is the step at which the recursion of FS:P1 reaches a
    distance of 1e-13 ‖x_0 - x*‖. Both methods use the same α, T, clock and keys, so the machines arrive in the same
    order.

Statement (FS:T1)
    the rate (upper):       E‖x_t - x*‖² <= C ρ^t for every ρ above the largest eigenvalue of FS:P1, which is below 1,
    mean square (upper):    E‖x_t - x*‖² <= that of FS:P1                           for all t,
    to 1e-12 (upper):       ‖x_T - x*‖ <= 1e-12 ‖x_0 - x*‖                          in every run,
    the floor (lower):      max ‖x_t - x*‖ >= α σ/(2 + α L) over the second half    in every run of asynchronous SGD,
                            σ² the mean of ‖∇f_{i,j}(x*)‖² over the drawn functions.

Why
    The recursion of FS:P1 is linear in the matrix of second moments. The second form is FS:P1 itself, and is tested on
    the first steps. By Markov's inequality, the third form follows from the second with a probability of at least 0.99
    per run.

    For the last form, let D be the largest distance of an iterate x_t or a view from the optimum. A step is
    x_{t+1} - x_t = -α g_t, so α ‖g_t‖ <= 2 D. Also, ‖g_t‖ >= ‖∇f_{i,j}(x*)‖ - L D. Taking the root mean square over the
    steps gives α (σ - L D) <= 2 D. This argument does not depend on the delays: as long as individual functions have
    non-zero gradients at x*, x cannot stay there.

Source
    Glasgow, Wootters, AISTATS 2022, arXiv 2009.10717 (recalled), where the rate is linear for strongly convex
    functions; its constants are not tested here; proved above for this system, by FS:P1.
"""

import inspect
from collections.abc import Callable, Iterator
from functools import cache, partial
from types import ModuleType
from typing import Any

import numpy as np

from elastic_jax import base
from elastic_jax.base import Algorithm
from proofs_check import settings
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.finite_sums import planted, runs, second_moments
from proofs_check.theory.finite_sums.second_moments import distances_sq
from proofs_check.trajectory import norms_sq
from proofs_check.watched import Watched

ID = "FS:T1"
NAME = "linear rate of ADSAGA"
STEP_SIZE = 0.2
SIZE = (4, 4, 4)
"""(n, q, d)."""
PROBLEM = runs.least_squares(*SIZE, seed=1)
START = np.full(SIZE[2], 2.0)
NEAR = 1e-12
BETWEEN = 20
"""Number of steps between tests of the mean square."""
EARLY = {"num_steps": 2 * BETWEEN, "num_seeds": 4000}
"""Sizes of the short runs for the form "mean square". At later steps, runs too rare to sample dominate the mean."""


def tried() -> Iterator[Recording]:
    """Yield runs of ADSAGA and of asynchronous SGD, and the case for the rate of the recursion in FS:P1."""
    for name, build in runs.variants():
        yield run(name, build, "to 1e-12", num_functions=SIZE[1])
        yield run(name, build, "mean square", num_functions=SIZE[1], **EARLY)
        yield rate(name)
    for name, module in settings.variants().items():
        if _is_plain_parameter_server(module):
            yield run(name, module.build, "the floor")


def _is_plain_parameter_server(module: ModuleType) -> bool:
    """Return whether the server of a variant only applies each gradient as it arrives."""
    plain = {"oracle", "num_workers", "step_size", "optimizer", "clock", "link"}
    if inspect.signature(module.build).parameters.keys() - {"compensation"} != plain:  # None by default
        return False
    marks = frozenset().union(*(base.marks(module.State, field) for field in module.State._fields))
    return base.mark(base.Late) in marks and base.mark(base.Corrected) not in marks


def run(name: str, build: Callable[..., Algorithm], *claims: str, **given: Any) -> Recording:
    """Run a variant for the T steps in which the recursion of FS:P1 converges. `given` is passed to `runs.run`."""
    given = {"num_steps": len(predicted()) - 1, "num_seeds": 20} | given
    n, q, d = SIZE
    setting = f"{name} ({n} machines, {q} functions each, d = {d})"
    clock = runs.CLOCKS["exponential times"]
    return runs.run(setting, build, PROBLEM, START, step_size=STEP_SIZE, clock=clock, **given).claiming(*claims)


def rate(name: str, step_size: float = STEP_SIZE) -> Recording:
    """Return the case that holds the largest eigenvalue of FS:P1, which depends only on the problem and on α."""
    largest = second_moments.largest_eigenvalue(PROBLEM, step_size)
    return Recording(f"{name}, α = {step_size}", np.array([largest]), is_exact=True, claims=["the rate"])


@cache
def predicted() -> np.ndarray:
    """Return E‖x_t - x*‖² from FS:P1, float64[T + 1], until its square root first reaches 0.1 · 1e-12 ‖x_0 - x*‖."""
    expected = second_moments.predicted(PROBLEM, START, STEP_SIZE, 4000)
    return expected[: int(np.argmax(expected <= (NEAR / 10) ** 2 * expected[0])) + 1]


def relative_mean_square(run: Watched) -> np.ndarray:
    """Return ‖x_t - x*‖² divided by the prediction of FS:P1, because the raw values span orders of magnitude."""
    return (distances_sq(run) / predicted()[: run.params.shape[1]])[:, BETWEEN::BETWEEN]


def distance(run: Watched) -> np.ndarray:
    """Return ‖x_t - x*‖."""
    return distances_sq(run) ** 0.5


def farthest(run: Watched) -> np.ndarray:
    """Return max ‖x_t - x*‖ over the second half of the run, extended back to cover the views of those steps."""
    first = run.grads.shape[1] // 2
    return distance(run)[:, first - run.staleness[:, first:].max() :].max(axis=1)


def floor(run: Watched) -> np.ndarray:
    """Return α σ/(2 + α L)."""
    first = run.grads.shape[1] // 2
    grads_sq_at_optimum = norms_sq(PROBLEM.grads(PROBLEM.optimum))[run.workers[:, first:], run.functions[:, first:]]
    return STEP_SIZE * np.sqrt(grads_sq_at_optimum.mean(axis=1)) / (2 + STEP_SIZE * PROBLEM.smoothness)


CLAIMS = (
    Claim("the rate", "upper", lambda largest: largest, lambda _: 1.0, axes=()),
    Claim("mean square", "upper", relative_mean_square, lambda _: 1.0, axes=("look",)),
    Claim(
        "to 1e-12",
        "upper",
        lambda run: distance(run)[:, -1],
        lambda run: NEAR * distance(run)[:, 0],
        in_every_run=True,
        axes=(),
    ),
    Claim("the floor", "lower", farthest, floor, in_every_run=True, axes=()),
)


def bugs() -> Bugs:
    """Plant wrong tables, one table entry for all functions, a method without a floor, and too large a step size.

    Other bugs do not change the rate; FS:I1 and FS:I2 detect them.
    """
    plants: dict[str, Plant] = {
        "the old entry is not replaced": planted.not_replaced,
        "the entry of another machine is taken out": planted.wrong_machine,
        "the mean grows by h": partial(planted.mean_grows_by, factor=float(SIZE[0] * SIZE[1])),
        "the mean grows by h/q": partial(planted.mean_grows_by, factor=float(SIZE[0])),
    }
    for name, build in runs.variants():
        for bug, plant in plants.items():
            yield Bug(bug, run(name, build, "to 1e-12", plant=plant, num_functions=SIZE[1]))
        for claim, sizes in (("mean square", EARLY), ("to 1e-12", {})):
            yield Bug(f"one entry for all functions of a machine: {claim}", run(name, build, claim, **sizes))
        yield Bug("tables where none should be", run(name, build, "the floor", num_functions=SIZE[1]))
        yield Bug("steps 2.5 times as long", rate(name, 2.5 * STEP_SIZE))
