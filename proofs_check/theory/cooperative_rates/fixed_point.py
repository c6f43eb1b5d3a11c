"""CO:F1. If workers differ, local SGD without noise can converge to a point other than the optimum.

Setting
    Each of n workers takes H local steps x^i <- x^i - α A_i (x^i - b_i). The workers' parameters are then replaced by
    their mean. The A_i are diagonal and positive, with α max A_i < 2. The objective f is the mean of the
    f_i(x) = ½ (x - b_i)ᵀ A_i (x - b_i), and its minimiser is x* = (Σ A_i)⁻¹ Σ A_i b_i. Let K_i = I - (I - α A_i)^H.

Statement (CO:F1, equality)
    stays:   from x_0 = x_∞ = (Σ_i K_i)⁻¹ Σ_i K_i b_i, x_t = x_∞ whenever H divides t,
    reached: x_t converges to x_∞ from every start,
    bias:    x_t - x* converges to x_∞ - x*, which is in general not zero,
    optimum: x_t converges to x* if H = 1, if all A_i are equal, or if all b_i are equal; and by coincidence in other
             cases, such as n = 2, H = 3, α A_1 = 1.9, α A_2 = 1.1, b_1 = 0 and b_2 = 1.

Why
    After H steps from x, x^i - b_i = (I - α A_i)^H (x - b_i). The mean of the x^i equals x again only for x = x_∞. The
    mean of the (I - α A_i)^H has a norm below 1, so each round is a contraction.

    If H = 1, then K_i = α A_i. If all A_i are equal, K_i cancels, and both the fixed point and the optimum are the mean
    of the b_i. If all b_i are equal, both points are b. In the example of a coincidence, K_1/K_2 = 1.729/1.001
    = A_1/A_2. To first order in α, the bias results from replacing A_i by A_i (I - α (H - 1) A_i/2).

Source
    Khaled, Mishchenko, Richtárik, Tighter Theory for Local SGD on Identical and Heterogeneous Data, AISTATS 2020, arXiv
    1909.04746 (second hand), analyse these iterates; the fixed point is computed above.
"""

import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from elastic_jax import problems
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax.base import Problem
from proofs_check import cases, trajectory, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.cooperative import planted
from proofs_check.theory.cooperative_rates import instances, mixed_runs

ID = "CO:F1"
NAME = "fixed point of local SGD"

STEP_SIZE = 0.5
NUM_STEPS = 240
"""Steps per run. The slowest of the settings below contracts by a factor of 0.875 per step."""

_VARIED: Mapping[str, Any] = {"num_workers": 4, "dim": 5, "noise": 0.0, "low_curvature": 0.5}
WORKERS: Mapping[str, Mapping[str, Any]] = {
    "different A and b": {**_VARIED, "curvature_spread": 0.5},
    "equal A": {**_VARIED, "curvature_spread": 0.0},
    "equal b": {**_VARIED, "curvature_spread": 0.5, "centre_spread": 0.0},
    "no bias by coincidence": {**_VARIED, "num_workers": 2, "dim": 1},
}
"""{label: arguments of the quadratic problem}."""
GIVEN: Mapping[str, Mapping[str, Any]] = {
    "equal b": {"centres": 1.0},
    "no bias by coincidence": {"curvatures": [[3.8], [2.2]], "centres": [[0.0], [1.0]]},
}
"""{key of `WORKERS`: curvatures A or centres b that override the problem's data}."""

_DIFFERENT = "different A and b"
SETTINGS = (
    (_DIFFERENT, 5),
    (_DIFFERENT, 2),
    (_DIFFERENT, 1),
    ("equal A", 5),
    ("equal b", 5),
    ("no bias by coincidence", 3),
)
"""(key of `WORKERS`, H)."""


class Iterates(NamedTuple):
    """Runs of local SGD, each [1, ...], and the points that they are compared with."""

    from_rest: np.ndarray
    """float64[1, R, d]. x_t at the start of each round, from x_0 = x_∞."""
    last: np.ndarray
    """float64[1, d]. x_T from a random x_0."""
    rest: np.ndarray
    """float64[d]. x_∞."""
    optimum: np.ndarray
    """float64[d]. x*."""


CLAIMS = (
    Claim(
        "stays", "equality", lambda iterates: iterates.from_rest, lambda iterates: iterates.rest, axes=("round", "d")
    ),
    Claim("reached", "equality", lambda iterates: iterates.last, lambda iterates: iterates.rest, axes=("d",)),
    Claim(
        "bias",
        "equality",
        lambda iterates: iterates.last - iterates.optimum,
        lambda iterates: iterates.rest - iterates.optimum,
        # a bias of zero is vacuous, so it must be distinguishable from rounding errors of the parameters
        scale=lambda iterates: np.abs(iterates.last).max(),
        axes=("d",),
    ),
    Claim("optimum", "equality", lambda iterates: iterates.last, lambda iterates: iterates.optimum, axes=("d",)),
)


def tried() -> Iterator[Recording]:
    """Yield a case for each of `SETTINGS`."""
    for workers, period in cases.subset(SETTINGS, number=2):
        has_bias = workers == _DIFFERENT and period > 1
        yield _record_iterates(workers, period).claiming("stays", "reached", "bias" if has_bias else "optimum")


def bugs() -> Bugs:
    """Plant H - 1 instead of H, x* instead of x_∞, frequent or late averaging, sums, and heterogeneous workers."""
    for bug, believed in (("H - 1 mistaken for H", 4), ("the optimum taken for the fixed point", 1)):
        yield Bug(bug, _record_iterates(_DIFFERENT, 5, believed=believed), ["stays", "reached", "bias"])
    for bug, plant in (
        ("averaging after every step", planted.mixing_every_step),
        ("averaging one step late", planted.starting_late),
        ("workers that add up their parameters", planted.summing),
    ):
        yield Bug(bug, _record_iterates(_DIFFERENT, 5, plant=plant), ["stays"])
    yield Bug("workers that differ in A and b", _record_iterates(_DIFFERENT, 2), ["optimum"])


def _record_iterates(
    workers: str, period: int, *, believed: int | None = None, plant: Plant = watched.unchanged
) -> Recording:
    """Run local SGD twice: from the fixed point x_∞ and from a random starting point.

    Args:
        workers: key of `WORKERS`.
        period: H.
        believed: a wrong H to use in the formula for x_∞, to plant a bug.
        plant: plants a bug in the algorithm.
    """
    problem = _problem(workers)
    arguments = instances.local(period)
    algorithm = plant(
        mixed_runs.build(arguments, num_workers=problem.num_workers, oracle=problem.oracle, step_size=STEP_SIZE)
    )
    rest = fixed_point(problem, believed or period)
    from_rest, from_random = (
        trajectory.sampled(algorithm, instance, num_steps=NUM_STEPS, num_seeds=1).params
        for instance in (problem._replace(init=lambda _: rest), problem)
    )
    iterates = Iterates(from_rest[:, ::period], from_random[:, -1], rest, np.asarray(problem.constants.optimum))
    return Recording(f"{workers}, H = {period}, no noise", iterates, num_steps=NUM_STEPS, is_exact=True)


def fixed_point(problem: Problem, period: int) -> np.ndarray:
    """Return x_∞, float64[d]."""
    curvatures, centres = (np.asarray(problem.data[name]) for name in ("curvatures", "centres"))
    gains = 1 - (1 - STEP_SIZE * curvatures) ** period
    return (gains * centres).sum(axis=0) / gains.sum(axis=0)


@functools.cache
def _problem(workers: str) -> Problem:
    with float64_on_cpu():
        problem = problems.problem("quadratic").build(**WORKERS[workers])
        overrides = {
            name: jnp.broadcast_to(jnp.asarray(values), problem.data[name].shape)
            for name, values in GIVEN.get(workers, {}).items()
        }
        data = {**problem.data, **overrides}
        optimum = (data["curvatures"] * data["centres"]).sum(axis=0) / data["curvatures"].sum(axis=0)
        return problem._replace(data=data, constants=problem.constants._replace(optimum=np.asarray(optimum)))
