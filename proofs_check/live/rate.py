"""Evaluate the bound of EC:X7 for any `run.run`, with constants measured in the run.

`check_run` uses the module `theorem` instead. To use this module, measure four metrics
and pass the history to `rate`:

    measured = {
        live.TERMS: live.rate_terms(10), "grad_variance": metrics.grad_variance(10),
        "objective": metrics.objective(problem, 100), "curvature": metrics.curvature(problem, 100),
    }
    live.rate(algorithm, run.run(algorithm, ..., metrics=measured).history)

The bound is 2 (f(x_0) - f(x_t))/(α t) + α² L² B² + α L σ²/n. Here L is the largest
curvature of the run, and B² is the mean of ‖x_s - v_s^i‖²/α² over all steps s < t.
`recorded.bounds` has the proof, and explains why the bound is only an estimate.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base, metrics, stacked
from elastic_jax._core import descriptions
from elastic_jax.base import Algorithm
from elastic_jax.metrics import Metric, Moment, Running
from proofs_check.live import rounding
from proofs_check.recorded.bounds import GRADIENTS, Bound, conditions

TERMS = "rate_terms"
"""The name to give the metric that `rate_terms` returns."""
NEEDED = (TERMS, "objective", "curvature", "grad_variance")
"""The names of the metrics that `rate` reads."""


class _Sums(NamedTuple):
    """Sums over steps 0, ..., t."""

    distance_sq: Array
    """float[]. Σ_s (1/n) Σ_i ‖x_s - v_s^i‖²."""
    before: Array
    """float[]. The same sum without step t."""
    num_others: Array
    """int32[]. Number of steps in which x did not move by -α times the mean gradient.

    The mean is over all workers.
    """


@descriptions.part(name="live.rate_terms")
def rate_terms(every: int) -> Metric:
    """Return a metric with the two sums that `rate` needs, float[2].

    The first entry is the mean of ‖x_s - v_s^i‖² over the workers i, summed over the
    steps s < t. The second entry counts the steps in which x did not move as in plain
    SGD.
    """
    return metrics.metric(Running(_start, _update, _read), every)


def rate(algorithm: Algorithm, history: Mapping[str, tuple[np.ndarray, Any]]) -> Bound:
    """Return the bound on the mean of ‖∇f(x_t)‖², or the reason why none applies.

    The measurements are averaged over seeds.

    Args:
        algorithm: the algorithm of the run.
        history: a `Result.history` with the metrics in `NEEDED`. To get the measured
            side too, include `grad_norm_sq`, measured in every step. A few samples
            would give the start of the run far too much weight.
    """
    skipped = GRADIENTS.skipped
    if missing := [name for name in NEEDED if name not in history]:
        return skipped(f"the run did not measure {', '.join(missing)}")
    step_size = base.hyper_parameters(algorithm).get("step_size")
    if not isinstance(step_size, float):
        return skipped("the optimiser is not SGD with a constant step size")

    steps, values = history["objective"]
    num_steps = int(steps[-1])
    has_seeds = values.ndim == 2

    def mean_over_seeds(name: str) -> np.ndarray:
        """Return a metric averaged over seeds, if there are any."""
        return np.asarray(history[name][1].mean(axis=0) if has_seeds else history[name][1])

    distance_sq, num_others = mean_over_seeds(TERMS)[-1]
    variance = mean_over_seeds("grad_variance")[-1]
    objectives = mean_over_seeds("objective")
    if num_steps == 0:
        return skipped("the run has a single step")
    if num_others:
        return skipped("x does not always move by -α times the mean gradient of all workers")
    if not np.isfinite(variance[0]):
        return skipped("σ² is unknown, see metrics.grad_variance")
    smoothness = float(np.max(history["curvature"][1]))
    if not step_size * smoothness <= 1:
        return skipped(f"α = {step_size:.3g} is above 1/L = {1 / smoothness:.3g}, with the largest L of the run")

    start = 2 * (objectives[0] - objectives[-1]) / (step_size * num_steps)
    noise = step_size * smoothness * variance[0] / algorithm.num_workers
    claimed = float(start + noise + smoothness**2 * distance_sq / num_steps)
    has_all_slopes = "grad_norm_sq" in history and len(history["grad_norm_sq"][0]) > num_steps
    measured = float(mean_over_seeds("grad_norm_sq")[:-1].mean()) if has_all_slopes else None
    assumed = conditions(smoothness, num_active=algorithm.num_workers)
    return Bound(GRADIENTS.id, GRADIENTS.what, claimed, measured, assumed, "")


def _start() -> _Sums:
    return _Sums(jnp.zeros(()), jnp.zeros(()), jnp.int32(0))


def _update(sums: _Sums, moment: Moment) -> _Sums:
    info = moment.info
    n = moment.algorithm.num_workers if moment.algorithm else 0
    distance_sq = jnp.mean(stacked.distances_sq(info.views, moment.params)).astype(sums.distance_sq.dtype)
    return _Sums(
        distance_sq=sums.distance_sq + distance_sq,
        before=sums.distance_sq,
        num_others=sums.num_others + (~_is_plain_mean(moment, n)).astype(jnp.int32),
    )


def _is_plain_mean(moment: Moment, num_workers: int) -> Array:
    """Return whether x_{t+1} = x_t - (α/n) Σ_i g_t^i, up to rounding."""
    info = moment.info
    step_size = None if moment.algorithm is None else base.hyper_parameters(moment.algorithm).get("step_size")
    if step_size is None or callable(step_size) or info.workers.shape[0] != num_workers:
        return jnp.zeros((), bool)
    move = stacked.scale(step_size, stacked.worker_mean(info.grads))
    residual = stacked.add(stacked.subtract(moment.new_params, moment.params), move)
    size_sq = stacked.norm_sq(moment.params) + jnp.mean(stacked.norms_sq(info.views)) + stacked.norm_sq(move)
    return stacked.norm_sq(residual) <= (32 * rounding.eps(moment.params)) ** 2 * size_sq


def _read(sums: _Sums) -> Array:
    return jnp.stack([sums.before, sums.num_others.astype(sums.before.dtype)])
