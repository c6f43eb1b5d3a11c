"""Draw the curves of runs and sweeps."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from elastic_jax import bands, figures
from elastic_jax._core import arguments
from elastic_jax._reports import abridged
from elastic_jax.comparisons import _runs
from elastic_jax.comparisons._runs import AXES, COSTS, GAP
from elastic_jax.run import Sweep, _doubts
from elastic_jax.run._results import StoredRun

MAX_PANELS = 40
"""Largest number of metrics that are drawn for one run, each in its own panel."""
_MAX_POINTS = 2000
"""Largest number of measurements drawn in a curve, which is more than a page can resolve."""
LOG = ("none", "x", "y", "xy")
"""Choices for the logarithmic axes."""
_VANISHING = {GAP: "f − f*", "grad_norm_sq": "‖∇f‖²"}
"""Labels of the metrics whose axes are logarithmic by default."""
_LABELS = _VANISHING | {
    "staleness": "staleness (steps)",
    "consistency_distance_sq": "‖x − v‖²",
    "test_accuracy": "test accuracy",
    "sampled_objective": "objective on a sample",
    "distance_in_updates": "‖x − v‖ in updates",
}


def draw(
    runs: Mapping[str, StoredRun],
    metric: str | Sequence[str] | None = None,
    *,
    x: str | None = None,
    log: str | None = None,
) -> Figure:
    """Draw the metrics of several runs against what the runs have spent.

    The horizontal axes are steps, and gradients, bits and simulated seconds if these
    were measured. Gradients, bits and seconds are averaged over the seeds of a run. The
    shaded bands are 95 % confidence intervals.

    Args:
        runs: {label: run}, with runs from `read` or other objects with the same fields.
        metric: the name of a metric that all runs have measured, or several names. For
            the default, see `shared_metric`.
        x: the horizontal axis, for one panel per metric: "steps", "gradients", "bits",
            "seconds", "examples" or "epochs". None draws the first four, as far as they
            were measured.
        log: the axes to make logarithmic: "none", "x", "y" or "xy". An axis without
            positive values stays linear. With None, a horizontal axis is logarithmic if
            the runs differ more than tenfold in what they spend. A vertical axis is
            logarithmic if a positive metric falls by a factor of more than 20.

    Raises:
        ValueError: an argument has an unknown value, or a measurement is missing. The
            message names the value and the known ones, or the runs concerned.
    """
    metrics = _runs.shared_metrics(runs, metric)
    panels: list[tuple[str, str, dict[str, tuple[np.ndarray, np.ndarray]], dict[str, np.ndarray]]] = []
    for name in metrics:
        curves = {label: _runs.metric_curve(run, name, _MAX_POINTS) for label, run in runs.items()}
        for cost in _measured_costs(runs, x):
            spent = {label: _runs.cumulative_cost(runs[label], cost, steps) for label, (steps, _) in curves.items()}
            x_values = {
                label: amounts.mean(axis=0) / AXES[cost].unit for label, amounts in spent.items() if amounts is not None
            }
            if (
                cost == "gradients"
                and x is None
                and len(metrics) > 1
                and _is_proportional_to_steps(x_values, panels[-1][3])
            ):
                continue
            panels.append((name, AXES[cost].title, curves, x_values))

    figure, axes = figures.flat_panels(len(panels), height=2.3)
    first_axis: dict[str, Axes] = {}
    for axis, (name, title, curves, x_values) in zip(axes, panels, strict=True):
        if name in first_axis:
            axis.sharey(first_axis[name])
        else:
            first_axis[name] = axis
            means = [values.mean(axis=0) for _, values in curves.values()]
            _set_scale(axis, "y", means, name in _VANISHING or _is_log_useful(means), log)
        ends = [amounts[-1] for amounts in x_values.values()]
        _set_scale(axis, "x", x_values.values(), min(ends) > 0 and max(ends) > 10 * min(ends), log)
        for style, (label, (_, values)) in zip(itertools.cycle(figures.CURVES), curves.items(), strict=False):
            if label in x_values:
                positions = _mask_for_log_axis(axis, x_values[label])
                look = {**style, "marker": "o"} if len(positions) == 1 else style
                legend_label = figures.plain_text(abridged.short(label))
                figures.draw(axis, positions, bands.of_metric(name, values), label=legend_label, **look)
        axis.set(xlabel=title)
        spec = axis.get_subplotspec()
        if first_axis[name] is axis or spec is None or spec.is_first_col():
            axis.set(ylabel=figures.plain_text(_LABELS.get(name, name)))
        else:
            axis.tick_params(labelleft=False)
    _label_decades(axes)
    figures.legend(figure, axes, columns=4)
    return figure


def _is_proportional_to_steps(x_values: Mapping[str, np.ndarray], steps: Mapping[str, np.ndarray]) -> bool:
    """Return whether all runs have the same cost per step.

    A panel over this cost would then repeat the panel over steps.
    """
    return len({round(amounts[-1] / max(1, steps[label][-1]), 6) for label, amounts in x_values.items()}) == 1


def _measured_costs(runs: Mapping[str, StoredRun], x: str | None) -> list[str]:
    """Return the horizontal axes on which at least one run has a curve."""
    chosen = COSTS if x is None else (arguments.one_of("x", x, AXES),)
    costs = [
        cost
        for cost in chosen
        if any(_runs.cumulative_cost(run, cost, np.array([0])) is not None for run in runs.values())
    ]
    if not costs:
        needed = (
            f"metrics.total_{x}"
            if x in COSTS
            else (
                "metrics.total_gradients and a data set of known size; a run of an earlier version records that "
                "size when you start it again"
            )
        )
        raise ValueError(f"x = {x!r}: {x} were not measured in {', '.join(runs)}; they need {needed}")
    return costs


def draw_run(
    run: StoredRun, metric: str | Sequence[str] | None = None, *, x: str = "steps", log: str | None = None
) -> Figure:
    """Draw the metrics of one run: mean, minimum and maximum over seeds and workers.

    Args:
        run: a stored run from `run.read`.
        metric: the name of a metric that the run has measured, or several names. None
            draws all metrics.
        x: the horizontal axis, as in `draw`.
        log: the axes to make logarithmic, as in `draw`.
    """
    names = [label for label, (steps, values) in run.history.items() if len(steps) and values.size]
    seconds = run.name_of("total_seconds")
    if len(names) > 1 and seconds in names and not run.history[seconds][1].any():
        names.remove(seconds)  # without a clock
    if _doubts.DISTANCE_BETWEEN in names:
        names.remove(_doubts.DISTANCE_BETWEEN)  # it is in the panel of the distance
    if not names:
        raise ValueError(f"{run.folder} has no measurements yet")
    runs = {str(run.folder): run}
    if metric is not None:
        names = [run.name_of(name) or name for name in _runs.shared_metrics(runs, metric)]
    (cost,) = _measured_costs(runs, x)

    figure, axes = figures.flat_panels(len(names[:MAX_PANELS]), height=1.7)
    for axis, label in zip(axes, names, strict=False):
        steps, values = _runs.subsample(*_doubts.curve_for_plot(run, label), _MAX_POINTS)
        rows = np.moveaxis(values, 1, 0).reshape(len(steps), -1)
        spent = _runs.cumulative_cost(run, cost, steps)
        assert spent is not None
        means = rows.mean(axis=1)
        _set_scale(axis, "y", [means], label in _VANISHING or _is_log_useful([means]), log)
        _set_scale(axis, "x", [spent], False, log)
        positions = _mask_for_log_axis(axis, spent.mean(axis=0) / AXES[cost].unit)
        axis.fill_between(
            positions, rows.min(axis=1), rows.max(axis=1), color=figures.COLORS[0], alpha=0.18, linewidth=0
        )
        axis.plot(positions, means, color=figures.COLORS[0], marker="o" if len(steps) == 1 else None)
        axis.set(title=figures.plain_text(label), xlabel=AXES[cost].title)
        axis.set_ylabel(figures.plain_text(_LABELS.get(label, label.removeprefix("total_"))))
    _label_decades(axes)
    return figure


def draw_sweep(sweep: Sweep, metric: str = "objective", *, optimal_value: float | None = None) -> Figure:
    """Draw the result of a sweep in two panels.

    The first panel shows the metric after the last step against the first swept number.
    It has one line for each combination of the other values, with the 95 % band of the
    mean over seeds. A cross at the upper edge marks a point at which a run has
    diverged.

    The second panel shows the metric's curve at the best point of each line.

    If you pass the `optimal_value` f*, the objective is drawn as f - f*.
    """
    steps, curves = sweep.curves(metric)
    last = sweep.last(metric)
    texts = [sweep.texts(index) for index in range(len(sweep.points))]
    heading = sweep._label(metric)
    costs = sweep._costs(metric).mean(axis=1)
    if optimal_value is not None and not _runs.is_below(curves, optimal_value):
        curves = _runs.gaps(curves, optimal_value)
        last = _runs.gaps(last, optimal_value)
        heading = heading.replace(metric, _LABELS[GAP])
        metric = GAP
    means = last.mean(axis=1)
    is_gap = metric == GAP and bool(np.any(np.isfinite(means) & (means > 0)))

    x_name = next((name for name, value in sweep.points[0].items() if isinstance(value, (int, float))), None)
    lines: dict[str, list[int]] = {}
    varied = [name for name in texts[0] if name != x_name and len({point[name] for point in texts}) > 1]
    labels = abridged.shorten_schedules([" ".join(f"{name}={point[name]}" for name in varied) for point in texts])
    for index, label in enumerate(labels):
        lines.setdefault(label, []).append(index)
    best = {label: indices[int(np.argmin(costs[indices]))] for label, indices in lines.items()}

    figure, axes = figures.flat_panels(2, height=2.5)
    final_axis, curve_axis = axes
    has_range = len(np.unique(means[np.isfinite(means)])) > 1  # a logarithmic axis around one value can get no height
    if (is_gap and has_range) or _is_log_useful(means[indices] for indices in lines.values()):
        final_axis.set_yscale("log")
    if is_gap or _is_log_useful(curves[index].mean(axis=0) for index in best.values()):
        curve_axis.set_yscale("log")
    diverged = []
    for number, (look, (label, indices)) in enumerate(
        zip(itertools.cycle(figures.CURVES), lines.items(), strict=False)
    ):
        style = {**look, "label": figures.plain_text(label)}
        positions = np.array([number if x_name is None else sweep.points[index][x_name] for index in indices], float)
        order = np.argsort(positions)
        values = np.where(np.isfinite(last[indices]), last[indices], np.nan)[order]
        band = bands.of_metric(metric, values.T)
        if final_axis.get_yscale() == "log":
            band = bands.of_logarithm(band)
        error_bars = np.nan_to_num([band.middle - band.low, band.high - band.middle])
        final_axis.errorbar(positions[order], band.middle, error_bars, marker="o", capsize=2, **style)
        diverged += [(position, style["color"]) for position in positions[np.isinf(means[indices])]]
        if np.isfinite(means[best[label]]):
            curve_steps, curve = _runs.subsample(steps, curves[best[label]], _MAX_POINTS)
            figures.draw(curve_axis, curve_steps, bands.of_metric(metric, curve), **style)

    final_axis.set(xlabel=figures.plain_text(x_name or ""), ylabel=figures.plain_text(heading))
    curve_axis.set(xlabel="steps", ylabel=figures.plain_text(_LABELS.get(metric, metric)))
    curve_axis.set_title("at the best point of each line")
    if x_name is None:
        final_axis.set_xticks([])
    else:
        tried = sorted({float(point[x_name]) for point in sweep.points})
        if tried[0] > 0 and tried[-1] >= 8 * tried[0]:
            final_axis.set_xscale("log")
            figures.plain_ticks(final_axis, tried)
    _label_decades(axes, "y")
    for position, color in diverged:
        final_axis.plot(position, 0.97, "x", color=color, transform=final_axis.get_xaxis_transform())
    if len(lines) > 1:
        figures.legend(figure, axes, columns=4)
    return figure


def _is_log_useful(curves: Iterable[np.ndarray]) -> bool:
    """Return whether all values are positive and span a factor of 20.

    The result is False for totals, which only grow.
    """
    finite = [curve[np.isfinite(curve)] for curve in curves]
    heights = np.concatenate([np.empty(0), *finite])
    if not heights.size or heights.min() <= 0 or all(np.all(np.diff(curve) >= 0) for curve in finite):
        return False
    low, high = np.quantile(heights, [0.05, 0.95])
    return bool(high > 20 * low)


def _set_scale(axis: Axes, which: str, values: Iterable[np.ndarray], is_useful: bool, log: str | None) -> None:
    """Make an axis logarithmic if `log` says so or, by default, if that is useful.

    An axis without positive values stays linear.
    """
    is_wanted = is_useful if log is None else which in arguments.one_of("log", log, LOG).removeprefix("none")
    is_possible = is_wanted and any(np.any(curve > 0) for curve in values)
    axis.set(**{f"{which}scale": "log" if is_possible else "linear"})


def _mask_for_log_axis(axis: Axes, positions: np.ndarray) -> np.ndarray:
    """Return horizontal positions, with NaN where a log axis cannot show them."""
    return np.where(positions > 0, positions, np.nan) if axis.get_xscale() == "log" else positions


def _label_decades(axes: Iterable[Axes], which: str = "xy") -> None:
    for axis in axes:
        if "x" in which and axis.get_xscale() == "log":
            figures.plain_decades(axis, which="x")
        if axis.get_yscale() == "log":
            figures.plain_decades(axis)
