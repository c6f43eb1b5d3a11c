"""`elastic-jax sweep` over the number of workers or the problem's arguments.

Each combination of their values is another problem, so it gets a sweep of its own, in a
subfolder. This module gathers the results in one table and one figure.
"""

import contextlib
import inspect
import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax import algorithms, bands, problems, tables
from elastic_jax._core import arguments
from elastic_jax._io import assignments
from elastic_jax._metrics import weighting
from elastic_jax._reports.console import page, print_line
from elastic_jax.cli import _distances, _sweeps
from elastic_jax.cli.sweep import Sweep
from elastic_jax.problems import supervised
from elastic_jax.run._sweeps import labelled_values

PREFIX = "problem."


def sweep(flags: Sweep) -> tuple[dict[str, Any], int]:
    """Sweep once for each problem; return the record, and status 1 if any sweep has it."""
    grid, remaining = _split_grid(flags)
    if not grid:
        return _sweeps.sweep(flags)
    run_dir = _sweeps.folder_of(flags, "-".join(["-over", *grid]))
    settings = [dict(zip(grid, texts, strict=True)) for texts in itertools.product(*grid.values())]
    parts = [_apply_setting(replace(flags, over=remaining), setting, run_dir) for setting in settings]
    if flags.dry_run:
        return _sweeps.plan_only(parts)

    points = []
    statuses = []
    metric = flags.metric
    for number, (setting, part) in enumerate(zip(settings, parts, strict=True), 1):
        print_line(f"\nproblem {number} of {len(parts)}: {_sweeps._as_flags(setting)}")
        record, status = _sweeps.sweep(part, has_table=False, study_dir=run_dir)
        statuses.append(status)
        part_metric, results = _results(record)
        if metric != weighting.METRIC:  # with equal weights, it is the objective
            metric = part_metric
        for point in results:
            tuned = {name: text for name, text in point["point"].items() if name != "num_workers"}
            points.append(point | {"point": setting | tuned})

    # The lines of tuned methods go through each problem's best point.
    files = _report(flags, points, metric, list(grid if "tuned" in record else points[0]["point"]), run_dir)
    choose = max if metric in _sweeps.ACCURACIES else min
    best = choose((point for point in points if point["value"] is not None), key=lambda p: p["value"], default=None)
    return {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metric": metric,
        "points": points,
        "best": best and best | {"edges": [], "ties": []},
        "run_dir": str(run_dir),
        "figures": list(map(str, files)),
        "layout": record["layout"],
    }, max(statuses)


def _split_grid(flags: Sweep) -> tuple[dict[str, list[str]], tuple[str, ...]]:
    """Return {name: values as text} of what changes the problem, and the rest of `--over`."""
    sources = dict(_sweeps._split_label(text.strip()) for text in flags.algorithm.split(","))
    taken = {"seed"}.union(*(inspect.signature(algorithms.variant(text).build).parameters for text in sources.values()))
    parameters = dict(inspect.signature(problems.problem(flags.problem).build).parameters)
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        parameters |= inspect.signature(supervised.build).parameters
    assigned = [assignments.split(text)[0] for text in flags.problem_set]
    if flags.num_workers != Sweep.num_workers:
        assigned.append("num_workers")

    grid = {}
    remaining = []
    for text in flags.over:
        name, values = assignments.split(text)
        is_prefixed = name.startswith(PREFIX) and "problem" not in sources
        if not (values and (is_prefixed or name in {"num_workers", *parameters.keys() - taken})):
            remaining.append(text)
            continue
        argument = name.removeprefix(PREFIX)
        if argument in assigned:
            raise ValueError(f"--over {name}: another flag gives {argument} a value, too; leave that one out")
        assigned.append(argument)
        grid[name] = list(_sweeps.split_values(name, values))
    if grid:
        labelled_values(grid)  # refuses repeated values, and too many
    return grid, tuple(remaining)


def _apply_setting(flags: Sweep, setting: Mapping[str, str], run_dir: Path) -> Sweep:
    """Return the flags of the sweep of one problem."""
    values = {name.removeprefix(PREFIX): text for name, text in setting.items()}
    text = values.pop("num_workers", str(flags.num_workers))
    num_workers = arguments.worker_count(int(text) if text.isdecimal() else text)
    flags.mesh(num_workers)  # refuses workers that do not fit the devices, before any training
    if "," not in flags.algorithm:  # so that its grid has a point even if nothing is tuned
        flags = replace(flags, over=(*flags.over, f"num_workers={num_workers}"))
    return replace(
        flags,
        num_workers=num_workers,
        problem_set=(*flags.problem_set, *_sweeps._as_assignments(values)),
        run_dir=run_dir / re.sub(r"[^\w=.,()-]", "_", "-".join(_sweeps._as_assignments(setting))),
    )


def _results(record: Mapping[str, Any]) -> tuple[str, list[dict[str, Any]]]:
    """Return the metric and the points of a sweep; of tuned methods, their final runs."""
    if "tuned" not in record:
        return record["metric"], record["points"]
    comparison = record["comparison"] or {"metric": record["metric"], "runs": []}
    rows = {row["name"]: row for row in comparison["runs"]}
    metric = comparison["metric"]
    points = []
    for best in record["tuned"]:
        point = best | dict.fromkeys(("value", "low", "high", "test_accuracy", "objective"))
        if row := rows.get(_sweeps.run_name(best)):  # unless it has diverged
            if weighting.METRIC in row["values"]:
                metric = weighting.METRIC
            point |= row["values"][metric]
            point |= {"num_seeds": row["num_seeds"], "test_accuracy": (row["test_accuracy"] or {}).get("value")}
        points.append(point)
    return metric, points


def _report(
    flags: Sweep, points: Sequence[Mapping[str, Any]], metric: str, drawn: Sequence[str], run_dir: Path
) -> list[Path]:
    """Print and save the table, and draw the metric over the first of the `drawn` names."""
    from elastic_jax import figures  # Matplotlib is slow to import

    if not points:
        return []
    ends = np.array([[point["value"], point["low"], point["high"]] for point in points], float)
    columns = [tables.Column("algorithm", [point["algorithm"] for point in points])]
    names = dict.fromkeys(name for point in points for name in point["point"])
    columns += [tables.Column(name, [point["point"].get(name, "") for point in points]) for name in names]
    columns.append(tables.Column(metric, list(map(bands.Band._make, ends)), undefined="diverged"))
    for name in ("objective", "test_accuracy", *_distances.BOUNDS):
        cells = [point.get(name) for point in points]
        if name != metric and set(cells) != {None}:
            columns.append(tables.Column(name, cells))
    page().print("", tables.as_rich(columns))
    print_line(
        f"All have --num-steps {flags.num_steps}, so more workers or larger batches can mean more examples. Objectives "
        f"give no ranking between different penalties or weights of the examples.\nThe results are in {run_dir}"
    )
    tables.save(columns, run_dir / "sweep.csv")

    x_name, *others = drawn
    lines = [
        " ".join([point["algorithm"], *(f"{name}={point['point'].get(name)}" for name in others)]) for point in points
    ]
    positions = np.array([figures.plain_text(point["point"][x_name]) for point in points])
    with flags.drawing():
        figure, (axis,) = figures.flat_panels(1, height=2.8)
        order = np.arange(len(points))
        with contextlib.suppress(ValueError):  # names stay categories, in their order
            positions = positions.astype(float)
            order = np.argsort(positions)
            if 0 < 4 * positions.min() <= positions.max():
                axis.set_xscale("log")
                figures.plain_ticks(axis, np.unique(positions))
        for line, look in zip(dict.fromkeys(lines), itertools.cycle(figures.CURVES)):
            rows = [row for row in order if lines[row] == line]
            figures.draw(
                axis, positions[rows], bands.Band(*ends[rows].T), marker="o", label=figures.plain_text(line), **look
            )
        axis.set(xlabel=figures.plain_text(x_name), ylabel=figures.plain_text(_distances.LABELS.get(metric, metric)))
        if np.fmax.reduce(ends[:, 0]) > 20 * np.fmin.reduce(ends[:, 0]) > 0:
            axis.set_yscale("log")
        figures.legend(figure, [axis], columns=3)
        return figures.save_twice(figure, run_dir / "sweep")
