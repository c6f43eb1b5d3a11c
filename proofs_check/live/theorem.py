"""Evaluate the convergence theorem over the steps of a checked run.

Let d_s² be the mean of ‖x_s - v_s^i‖² over the active workers, and let m be the number
of gradients in a step. With sums over the steps s < t, the theorem says

    Σ α_s ‖∇f(x_s)‖²  <=  2 (f(x_0) - f(x_t))  +  (L σ²/m) Σ α_s²  +  L² Σ α_s d_s²
                          the start               the noise           the relaxation

in expectation. For m = n this is EC:X8, before f(x_t) is bounded by f*. For m = 1 it is
EC:X7. Both sides are divided by Σ α_s, so that the left side is a mean. One run, or a
few seeds, can only estimate the expectations.

f and ∇f need all training data. They are computed in each of the first 64 steps, where
they change fastest, and then 32 times for each doubling of t. In between they keep
their last values, which are at most t/32 steps old.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, metrics, stacked
from elastic_jax._core import descriptions
from elastic_jax._metrics.missed_updates import mean_of_active
from elastic_jax.base import Algorithm, Constants, Problem
from elastic_jax.metrics import Metric, Moment, Running
from proofs_check.recorded.bounds import GRADIENTS, Bound, conditions

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NAME = "rate_sums"
History = Mapping[str, tuple[np.ndarray, Any]]


class Rate(NamedTuple):
    """Both sides of the theorem after each of `steps`, averaged over seeds.

    Each side and each term is a float[T], in squared gradient units.
    """

    steps: np.ndarray
    measured: np.ndarray
    """The mean of ‖∇f(x_s)‖² over the preceding steps, weighted by α_s."""
    terms: dict[str, np.ndarray]
    """The three terms of the bound: the start, the noise and the relaxation."""
    smoothness: float
    """The smoothness constant L."""
    variance: float
    """The gradient variance σ²."""
    num_averaged: int
    """The number m of gradients that a step averages."""

    @property
    def bound(self) -> np.ndarray:
        """The sum of the terms."""
        return np.sum(list(self.terms.values()), axis=0)

    def as_bound(self) -> Bound:
        """Return both sides at the end of the run."""
        assumed = conditions(self.smoothness, num_active=self.num_averaged)
        return Bound(GRADIENTS.id, GRADIENTS.what, float(self.bound[-1]), float(self.measured[-1]), assumed, "")

    def __str__(self) -> str:
        terms = " + ".join(f"{values[-1]:.2g} ({name})" for name, values in self.terms.items())
        return (
            f"With L = {self.smoothness:.3g} and σ² = {self.variance:.3g}, the expected mean ‖∇f‖² <= "
            f"{self.bound[-1]:.3g} = {terms}. In this run it is {self.measured[-1]:.3g}."
        )

    def draw(self) -> Figure:
        """Plot the mean of ‖∇f‖², its bound, and the three terms of the bound."""
        from elastic_jax import figures  # Matplotlib is slow to import

        figure, (axis,) = figures.flat_panels(1, height=3.0)
        axis.plot(self.steps, self.measured, label="this run", linewidth=2, **figures.CURVES[0])
        axis.plot(self.steps, self.bound, label="bound", linewidth=2, color="black")
        for (name, values), look in zip(self.terms.items(), figures.CURVES[1:], strict=False):
            axis.plot(self.steps, np.where(values > 0, values, np.nan), label=f"term of the {name}", **look)
        axis.set(xlabel="steps t", ylabel="mean of ‖∇f(x)‖² before step t", yscale="log")
        axis.set_title("Does the run converge as fast as the theorem says?")
        figures.legend(figure, [axis], columns=5)
        return figure


def is_wanted(algorithm: Algorithm, constants: Constants, metric_names: Container[str]) -> bool:
    """Return whether the theorem can be evaluated for a run.

    The optimiser must be plain SGD, and both L and σ² must be known or measured.
    """
    has_smoothness = constants.smoothness is not None or "curvature" in metric_names
    has_variance = constants.grad_variance is not None or "grad_variance" in metric_names
    return has_smoothness and has_variance and base.hyper_parameters(algorithm).get("step_size") is not None


@descriptions.part(name="live.rate_sums")
def rate_sums(problem: Problem, every: int) -> Metric:
    """Return the metric that `evaluate` reads.

    The metric measures f(x_t) and ‖∇f(x_t)‖², each float[]. It also measures the four
    terms α, α², α ‖∇f‖² and α d² of step t, and their sums over the preceding steps,
    each float[4].
    """
    return metrics.metric(Running(_start, partial(_update, problem=problem)), every)


def smoothness(history: History, constants: Constants) -> float | None:
    """Return the problem's L, or else the largest curvature measured in the run."""
    if constants.smoothness is None and NAME in history:
        return float(np.max(history["curvature"][1]))
    return constants.smoothness


def evaluate(history: History, constants: Constants, num_averaged: int) -> Rate | str:
    """Return both sides of the theorem for m = `num_averaged`.

    If a constant is missing, return a sentence that says how to get it.
    """
    if NAME not in history:
        return "To evaluate it, measure L and σ²: --measure curvature grad_variance."
    variance = constants.grad_variance
    if variance is None:
        variance = float(np.mean(history["grad_variance"][1][..., -1, 0]))
    if np.isnan(variance):
        return "To evaluate it, give the problem σ², which can only be measured if all workers sometimes share a view."

    steps, carried = history[NAME]
    values = np.atleast_2d(carried["value"]).mean(axis=0)
    sums = carried["sums"].reshape(-1, len(steps), 4).mean(axis=0)
    has_moved = sums[:, 0] > 0
    if not has_moved.any():
        return ""
    weight, squares, slopes, distances = sums[has_moved].T
    L = smoothness(history, constants) or 0.0
    terms = {
        "start": 2 * (values[0] - values[has_moved]) / weight,
        "noise": L * variance / num_averaged * squares / weight,
        "relaxation": L**2 * distances / weight,
    }
    return Rate(steps[has_moved], slopes / weight, terms, L, variance, num_averaged)


def _start() -> dict[str, Array]:
    return {"value": jnp.zeros(()), "slope_sq": jnp.zeros(()), "terms": jnp.zeros(4), "sums": jnp.zeros(4)}


def _update(carried: dict[str, Array], moment: Moment, *, problem: Problem) -> dict[str, Array]:
    def on_all_data() -> Array:
        measures: Any = metrics.objective(problem, 1).measure, metrics.grad_norm_sq(problem, 1).measure
        return jnp.array([measure(moment) for measure in measures], float)

    assert moment.algorithm is not None
    t = moment.num_steps
    stride = 1 << jnp.maximum(26 - lax.clz(t), 0)  # 1 below 64, 2 below 128, ...
    value, slope_sq = lax.cond(t % stride == 0, on_all_data, lambda: jnp.array([carried["value"], carried["slope_sq"]]))
    step_size = base.hyper_parameters(moment.algorithm)["step_size"]
    with jax.numpy_dtype_promotion("standard"):
        alpha = step_size(t) if callable(step_size) else step_size
        distance_sq = mean_of_active(moment.info, stacked.distances_sq(moment.info.views, moment.params))
        terms = alpha * jnp.array([1, alpha, slope_sq, distance_sq], float)
    return {"value": value, "slope_sq": slope_sq, "terms": terms, "sums": carried["sums"] + carried["terms"]}
