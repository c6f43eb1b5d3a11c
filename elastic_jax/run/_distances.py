"""B or the distance in updates as the metric of a grid, with its bounds."""

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from elastic_jax import base, metrics, stacked
from elastic_jax._core import descriptions
from elastic_jax.run._results import Sweep

LABELS = {"consistency_constant": "B = max ‖x − v‖ / α", "distance_in_updates": "‖x − v‖ in updates"}
"""{metric: its axis}."""


def distance_metrics(metric: str | None, every: int) -> dict[str, metrics.Metric]:
    """Return the metrics of a distance and its bounds; none for another metric."""
    if metric is None or metric not in LABELS:
        return {}
    names = metric, f"{metric}_bound"
    return {name: getattr(metrics, name)(every) for name in names} | {"largest_grad_sq": _largest_grad_sq(every)}


@descriptions.part(name="sweep.largest_grad_sq")
def _largest_grad_sq(every: int) -> metrics.Metric:
    def update(largest: Any, moment: metrics.Moment) -> Any:
        return jnp.maximum(largest, jnp.max(stacked.norms_sq(moment.info.grads)).astype(float))

    return metrics.metric(metrics.Running(lambda: jnp.zeros(()), update), every)


def check_constant_step_size(algorithm: base.Algorithm) -> None:
    """Raise a `ValueError` unless distances can be divided by a single α."""
    if not isinstance(base.hyper_parameters(algorithm).get("step_size"), int | float) or algorithm.update_rule:
        raise ValueError(
            "the metric consistency_constant needs updates -α g with a constant step_size; for any other optimiser or "
            "rule, use distance_in_updates"
        )


def bounds(
    sweep: Sweep, metric: str, algorithms: Sequence[base.Algorithm], params: base.Params, constants: base.Constants
) -> dict[str, np.ndarray]:
    """Return {"bound" or "declared_bound": float[points]}, averaged over seeds; NaN for no bound."""
    columns = {"bound": sweep.last(f"{metric}_bound").mean(axis=1)}
    if metric == "consistency_constant":
        points = zip(algorithms, np.sqrt(sweep.last("largest_grad_sq")).mean(axis=1), strict=True)
        declared = np.array(
            [declared_distance(algorithm, params, grad, constants) for algorithm, grad in points], float
        )
        columns["declared_bound"] = declared / [
            base.hyper_parameters(algorithm)["step_size"] for algorithm in algorithms
        ]
    return {name: np.where(np.isfinite(column), column, np.nan) for name, column in columns.items()}


def declared_distance(
    algorithm: base.Algorithm, params: base.Params, largest_grad: float, known: base.Constants
) -> float | None:
    """Return the square root of `consistency_bound` for M = `largest_grad`.

    If M alone does not give a bound, the `known` constants are used too.
    """
    for constants in (base.Constants(), known):
        with contextlib.suppress(TypeError):  # a user's bound may compute with a constant or step size that is None
            bound = algorithm.consistency_bound(constants._replace(grad_second_moment=float(largest_grad) ** 2), params)
            if bound is not None:
                return math.sqrt(bound)
    return None
