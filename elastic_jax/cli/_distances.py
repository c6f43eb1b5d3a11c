"""Support `elastic-jax sweep` with a distance as its metric.

The metric is B or the distance in updates, and is shown with its bounds.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp
import numpy as np
from rich.table import Table
from rich.text import Text

from elastic_jax import bands, base, metrics, run, stacked
from elastic_jax._core import descriptions
from elastic_jax._io import texts

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LABELS = {"consistency_constant": "B = max ‖x − v‖ / α", "distance_in_updates": "‖x − v‖ in updates"}
"""{metric: its axis}."""
BOUNDS = {"bound": ("bound by missed updates", "--"), "declared_bound": ("declared bound", ":")}
"""{key in tables and records: label, line style}."""
CAVEAT = (
    "With graphs, anchors or error feedback, the bound by missed updates uses contractions that were measured in the "
    "run. A declared bound takes the largest gradient for M; one on an expectation can lie below the largest distance."
)


def distance_metrics(metric: str, every: int) -> dict[str, metrics.Metric]:
    """Return the metrics of a distance and its bounds; none for another metric."""
    if metric not in LABELS:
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
            "--metric consistency_constant needs updates -α g with a constant step_size; for any other optimiser or "
            "rule, use --metric distance_in_updates"
        )


def bounds(
    sweep: run.Sweep, metric: str, algorithms: Sequence[base.Algorithm], params: base.Params, constants: base.Constants
) -> dict[str, np.ndarray]:
    """Return {key of `BOUNDS`: float[points]}, averaged over seeds; NaN for no bound."""
    from proofs_check.live.variant import declared_distance  # slow to import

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


def table(points: Sequence[Mapping[str, Any]], metric: str, caption: str) -> Table:
    """Return a table of the measured distances and their bounds, for several variants."""
    names = [name for name in BOUNDS if name in points[0]]
    rows = Table("variant", LABELS[metric], *(BOUNDS[name][0] for name in names), caption=caption)
    for point in points:
        label = " ".join([point["algorithm"], *map("=".join, point["point"].items())])
        band = bands.Band(*np.array([point["value"], point["low"], point["high"]], float))
        allowed = ("–" if point[name] is None else f"{point[name]:.3g}" for name in names)
        rows.add_row(Text(texts.visible(label)), "diverged" if point["num_diverged"] else bands.as_text(band), *allowed)
    return rows


def draw(sweep: run.Sweep, metric: str, bounds: Mapping[str, np.ndarray]) -> Figure:
    """Draw the metric and its bounds against the first swept argument.

    Each combination of the other arguments has its own colour.
    """
    from elastic_jax import figures  # Matplotlib is slow to import

    x_name, *others = sweep.points[0]
    labels = [sweep.texts(index) for index in range(len(sweep.points))]
    positions = np.array([figures.plain_text(point[x_name]) for point in labels])
    lines = np.array([figures.plain_text(" ".join(f"{name}={point[name]}" for name in others)) for point in labels])
    band = bands.of_mean(np.nan_to_num(sweep.last(metric).T, posinf=np.nan))

    figure, (axis,) = figures.flat_panels(1, height=2.8)
    for line, color in zip(dict.fromkeys(lines), itertools.cycle(figures.COLORS)):
        is_on_line = lines == line
        errors = np.nan_to_num(band.high - band.middle)[is_on_line]
        axis.errorbar(
            positions[is_on_line], band.middle[is_on_line], errors, fmt="o-", color=color, label=line or "measured"
        )
        for name, values in bounds.items():
            label, style = BOUNDS[name]
            if not np.isnan(values).all():
                axis.plot(positions[is_on_line], values[is_on_line], f".{style}", color=color, label=label)

    # a logarithmic axis cannot show a distance that is 0 but for rounding
    is_log = np.fmin.reduce(band.middle) > 1e-3 * np.fmax.reduce(band.middle)
    axis.set(xlabel=figures.plain_text(x_name), ylabel=LABELS[metric], yscale="log" if is_log else "linear")
    axis.set_title("How far are the views from x?")
    figures.legend(figure, [axis], columns=3)
    return figure
