"""The results of `run.study` as one table and one figure."""

import contextlib
import itertools
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, figures, tables
from elastic_jax._core import arguments
from elastic_jax._metrics import weighting
from elastic_jax._reports.plain_data import of_band
from elastic_jax.comparisons import _rows, _runs
from elastic_jax.comparisons._distances import BOUNDS
from elastic_jax.run import Study, Tuning
from elastic_jax.run._distances import LABELS


def study_rows(study: Study) -> tuple[str, list[dict[str, Any]]]:
    """Return the metric of a study, and a row like those of `run.Tuned.rows` for each result.

    The `point` of a row begins with the setting of its problem. If several methods were
    compared, each has one row for each problem, from the runs at its best point.
    """
    metrics, rows = [], []
    for setting, tuning in zip(study.settings, study.tunings, strict=True):
        metric, results = _results(tuning)
        metrics.append(metric)
        for row in results:
            tuned = {name: text for name, text in row["point"].items() if name != "num_workers"}
            rows.append(row | {"point": {**setting, **tuned}})
    # with equal weights, the weighted objective is the objective
    return (weighting.METRIC if weighting.METRIC in metrics else metrics[-1]), rows


def _results(tuning: Tuning) -> tuple[str, list[dict[str, Any]]]:
    if tuning.chosen is None:
        return tuning.metric, [row for grid in tuning.grids for row in grid.rows()]
    empty = dict.fromkeys(("value", "low", "high", "test_accuracy", "objective"))
    rows = {name: {**best, **empty} for name, best in tuning.chosen.items()}
    if not tuning.folders:
        return tuning.metric, list(rows.values())

    runs = dict(zip(tuning.folders, _runs.read(list(tuning.folders.values())).values(), strict=True))
    metrics = list(tuning.shown) or [_runs.shared_metric(runs)]
    if not tuning.shown and all(run.name_of(weighting.METRIC) for run in runs.values()):
        metrics = [weighting.METRIC]
    for compared in _rows.compare(runs, metrics):
        accuracy = compared.values.get("test_accuracy", compared.test_accuracy)
        rows[compared.name] |= of_band(compared.value)
        rows[compared.name] |= {
            "num_seeds": compared.num_seeds,
            "test_accuracy": accuracy and of_band(accuracy)["value"],
        }
    return metrics[0], list(rows.values())


def _ends(rows: list[dict[str, Any]]) -> np.ndarray:
    return np.array([[row["value"], row["low"], row["high"]] for row in rows], float)


def study_table(study: Study) -> list[tables.Column]:
    """Return the `study_rows` as columns for `tables.save`."""
    metric, rows = study_rows(study)
    columns = [tables.Column("algorithm", [row["algorithm"] for row in rows])]
    names = dict.fromkeys(name for row in rows for name in row["point"])
    columns += [tables.Column(name, [row["point"].get(name, "") for row in rows]) for name in names]
    columns.append(tables.Column(metric, list(map(bands.Band._make, _ends(rows))), undefined="diverged"))
    for name in ("objective", "test_accuracy", *BOUNDS):
        cells = [row.get(name) for row in rows]
        if name != metric and set(cells) != {None}:
            columns.append(tables.Column(name, cells))
    return columns


def paper_table(study: Study, *, mean_of_last: int = 1) -> list[tables.Column]:
    """Return the table of a paper, for `tables.save`: a row for each method, and a column for each setting.

    A cell is that of the method's best point for the setting. It shows the first metric that
    the comparison has measured, or else the test accuracy, or else the metric of the study.
    Accuracies are in per cent.

    Args:
        study: the result of `run.study`.
        mean_of_last: the number of last measurements whose mean is a run's value, >= 1. Above 1,
            it needs the runs of a comparison of several methods.
    """
    arguments.positive_integer("mean_of_last", mean_of_last)
    found = [_cells(tuning, mean_of_last) for tuning in study.tunings]
    metrics = {metric for metric, _ in found if metric}
    methods = list(dict.fromkeys(name for _, cells in found for name in cells))
    columns = [tables.Column("method", methods)]
    is_accuracy = all(metric.endswith("accuracy") for metric in metrics)
    for setting, (metric, cells) in zip(study.settings, found, strict=True):
        heading = ", ".join(f"{_label(name)} = {text}" for name, text in setting.items())
        values = [cells.get(name, np.array([np.nan])) for name in methods]
        estimates = [bands.of_metric(metric, seeds) for seeds in values]
        columns.append(
            tables.per_cent(heading, values) if is_accuracy else tables.Column(heading, estimates, undefined="diverged")
        )
    note = " or ".join(map(_label, sorted(metrics))) + ", per cent" * is_accuracy
    note += f", mean of the last {mean_of_last} measurements" * (mean_of_last > 1)
    return [*columns, tables.Column("cells:", [note] * len(methods), is_note=True)]


def _cells(tuning: Tuning, mean_of_last: int) -> tuple[str, dict[str, np.ndarray]]:
    """Return the metric of a table's column, and {method: its values over seeds, float[S]}."""
    if tuning.chosen is None:
        if mean_of_last > 1:
            raise ValueError(f"mean_of_last = {mean_of_last} is for the comparison of several methods")
        metric = "test_accuracy" if "test_accuracy" in tuning.grids[0].other_metrics else tuning.metric
        return metric, {grid.method: grid.sweep.last(metric)[grid.ranking()[0]] for grid in tuning.grids}
    if not tuning.folders:
        return "", {}
    runs = dict(zip(tuning.folders, _runs.read(list(tuning.folders.values())).values(), strict=True))
    candidates = (*tuning.shown, "test_accuracy", weighting.METRIC, _runs.shared_metric(runs))
    metric = next(name for name in candidates if all(run.name_of(name) for run in runs.values()))
    values = {name: _runs.last_values(run, metric, mean_of_last) for name, run in runs.items()}
    return metric, {name: seeds for name, seeds in values.items() if seeds is not None}


def _label(name: str) -> str:
    return "α" if name == "alpha" else name.replace("_", " ")


def draw_study(study: Study) -> Figure:
    """Draw the metric of a study against the first name of its settings.

    Each method has a line for each combination of the other names. The line of a method
    that was compared with others goes through its best point on each problem.

    Raises:
        ValueError: every run has diverged.
    """
    metric, rows = study_rows(study)
    if not rows:
        raise ValueError("every run of the study has diverged, so there is nothing to draw")
    ends = _ends(rows)
    x_name, *others = rows[0]["point"] if study.tunings[0].chosen is None else study.settings[0]
    lines = [" ".join([row["algorithm"], *(f"{name}={row['point'].get(name)}" for name in others)]) for row in rows]
    positions = np.array([figures.plain_text(row["point"][x_name]) for row in rows])

    figure, (axis,) = figures.flat_panels(1, height=2.8)
    order = np.arange(len(rows))
    with contextlib.suppress(ValueError):  # names stay categories, in their order
        positions = positions.astype(float)
        order = np.argsort(positions)
        if 0 < 4 * positions.min() <= positions.max():
            axis.set_xscale("log")
            figures.plain_ticks(axis, np.unique(positions))
    for line, look in zip(dict.fromkeys(lines), itertools.cycle(figures.CURVES)):
        on_line = [index for index in order if lines[index] == line]
        band = bands.Band(*ends[on_line].T)
        figures.draw(axis, positions[on_line], band, marker="o", label=figures.plain_text(line), **look)
    axis.set(xlabel=figures.plain_text(_label(x_name)), ylabel=figures.plain_text(LABELS.get(metric) or _label(metric)))
    if np.fmax.reduce(ends[:, 0]) > 20 * np.fmin.reduce(ends[:, 0]) > 0:
        axis.set_yscale("log")
    figures.legend(figure, [axis], columns=3)
    return figure
