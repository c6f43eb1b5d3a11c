"""Print and write the results of `run.tune` and `run.study`, for `elastic-jax sweep`."""

import contextlib
import csv
import io
import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
from jax.sharding import Mesh
from rich.table import Table
from rich.text import Text

from elastic_jax import bands, comparisons, dry_run, figures, run, tables
from elastic_jax._core import registry
from elastic_jax._io import texts, units
from elastic_jax._migrations.sweeps import add_earlier_points
from elastic_jax._reports import abridged
from elastic_jax._reports.console import counting_seconds, page, print_line
from elastic_jax.base import Problem
from elastic_jax.cli import _comparing, _grids, _inputs, _training
from elastic_jax.comparisons._distances import BOUNDS
from elastic_jax.comparisons._runs import GAP, gaps
from elastic_jax.run._distances import LABELS
from elastic_jax.run._storage import run_folder
from elastic_jax.run._tuning import ACCURACIES

MAX_ROWS = 40
"""Largest number of points in the printed table; sweep.csv has all."""
MAX_TIES = 5
"""Most points that are printed as ties with the best point. The JSON record has all."""
SAME_GRADIENTS = 0.99
"""A comparison warns if a variant used less than this fraction of another's gradients."""
CAVEAT = (
    "With graphs, anchors or error feedback, the bound by missed updates uses contractions that were measured in the "
    "run. A declared bound takes the largest gradient for M; one on an expectation can lie below the largest distance."
)

_RATE = re.compile(r"^(optimizer=\w+\((\w+_schedule\((0\.?0?,)?)?)[\d.e-]+")


class Job(NamedTuple):
    """A call of `run.tune` whose problem has not been built yet."""

    source: _inputs.Source
    num_workers: int
    mesh: Mesh | None
    variants: Mapping[str, _grids.Variant]
    methods: Mapping[str, run.Method]
    options: Mapping[str, Any]
    """The other arguments of `run.tune`."""


def _prepare(job: Job, run_dir: Path) -> partial[run.Tuning]:
    """Build the problem, and return the call that tunes."""
    sources = [variant.algorithm for variant in job.variants.values()]
    build = partial(_inputs.build_problem, job.source, job.num_workers, job.mesh, sources)
    with counting_seconds("preparing the problem"):
        problem, _ = build()
        with contextlib.redirect_stdout(io.StringIO()):  # it would describe the data again
            validation = build(is_tuning=True)[0] if job.options["metric"] == "validation_accuracy" else None

    methods = {}
    for (name, method), source in zip(job.methods.items(), sources, strict=True):
        stored = [*_stored_grids(job, name, run_dir), run_dir / "best" / name]
        given = dict(cast(Mapping[str, Any], method.arguments))
        weigh = partial(_inputs.sizes_as_weights, source, {*given, *method.over}, folders=stored)
        by_problem = [(each, given | weigh(each)) for each in (validation, problem) if each is not None]
        methods[name] = method._replace(arguments=partial(_arguments_for, by_problem))
    options: dict[str, Any] = {"validation": validation, "mesh": job.mesh, "run_dir": run_dir, "announce": print_line}
    return partial(run.tune, methods, problem, **options, **job.options)


def _arguments_for(by_problem: Sequence[tuple[Problem, Mapping[str, Any]]], problem: Problem) -> Mapping[str, Any]:
    return next(given for each, given in by_problem if each is problem)


def _stored_grids(job: Job, name: str, run_dir: Path) -> list[Path]:
    """Return the folder of the first program of each stored grid of a method."""
    if len(job.methods) == 1:
        return [run_dir / "0"]
    return sorted(file.parent for file in (run_dir / name).glob(f"**/0/{run_folder.CONFIG}"))


def plan(jobs: Mapping[Path, Job], accelerator: str) -> tuple[dict[str, Any], int]:
    """Return the dry run of {folder: job} together."""
    calls = [_prepare(job, run_dir) for run_dir, job in jobs.items()]
    return dry_run.report(lambda: [call() for call in calls], name="the sweep", accelerator=accelerator)


def sweep(
    job: Job, run_dir: Path, look: _comparing.Drawing, x: str | None, *, has_table: bool = True, mean_of_last: int = 1
) -> tuple[run.Tuning, dict[str, Any], int]:
    """Tune, print and write; return the result, its record, and status 1 if some variant always diverges."""
    tune = _prepare(job, run_dir)
    for name, variant in job.variants.items():
        for first_program in _stored_grids(job, name, run_dir):
            add_earlier_points(first_program.parent, partial(_without_seeds, variant.algorithm))
    _training.announce_devices(job.mesh)

    is_alone, is_distance = len(job.methods) == 1, job.options["metric"] in LABELS
    drawn: list[str] = []

    def report(grid: run.Tuned) -> None:
        if has_table if is_alone else not is_distance:
            _print_grid(grid, own_starts=job.options["own_starts"])
        drawn.extend(map(str, _save_grid(grid, look)))
        _print_best(grid)

    try:
        tuning = tune(report=report)
    except KeyboardInterrupt as interrupt:
        raise KeyboardInterrupt(
            f"interrupted; the runs so far are saved in {run_dir}, and the same command resumes them"
        ) from interrupt

    points = [row for grid in tuning.grids for row in grid.rows()]
    record: dict[str, Any] = {
        "metric": tuning.metric,
        "points": points,
        "best": None,
        "run_dir": str(run_dir),
        "figures": drawn,
    }
    record["layout"] = _training.layout_record(job.mesh)
    if is_alone:
        best = tuning.grids[0].best()
        return tuning, record | {"best": best}, int(best is None)
    run_dir.mkdir(parents=True, exist_ok=True)
    _save_points(run_dir / "sweep.csv", tuning.grids)
    if tuning.chosen is None:
        page().print(_distance_table(points, tuning.metric, f"{job.options['num_steps']} steps"), CAVEAT)
        return tuning, record, 0

    comparison = _compare(tuning, job.variants, run_dir, look, x, mean_of_last) if tuning.folders else None
    bests = list(tuning.chosen.values())
    record |= {"best": _best_of(bests, tuning.metric), "tuned": bests, "comparison": comparison}
    record["figures"] = [*(comparison["figures"] if comparison else ()), *drawn]
    return tuning, record, int(len(tuning.folders) < len(job.methods))


def _without_seeds(variant: str, over: Sequence[str]) -> dict[str, Any]:
    return {name: values for name, values in _grids.parse_grid(over, variant).items() if name != "seed"}


def _best_of(rows: Sequence[Mapping[str, Any]], metric: str) -> Mapping[str, Any] | None:
    choose = max if metric in ACCURACIES else min
    return choose((row for row in rows if row["value"] is not None), key=lambda row: row["value"], default=None)


def study(
    jobs: Mapping[Path, Job],
    over: Mapping[str, Sequence[str]],
    run_dir: Path,
    look: _comparing.Drawing,
    x: str | None,
    *,
    mean_of_last: int = 1,
) -> tuple[dict[str, Any], int]:
    """Sweep once for each {folder: job}; return the record, and status 1 if any sweep has it."""
    statuses = []

    def tune(folder: Path, /, **_: str) -> run.Tuning:
        tuning, _record, status = sweep(jobs[folder], folder, look, x, has_table=False, mean_of_last=mean_of_last)
        statuses.append(status)
        return tuning

    result = run.study(tune, over=over, run_dir=run_dir, announce=print_line)
    metric, points = comparisons.study_rows(result)
    *_, job = jobs.values()
    files = []
    if points:
        columns = comparisons.study_table(result)
        page().print("", tables.as_rich(columns))
        print_line(
            f"All have --num-steps {job.options['num_steps']}, so more workers or larger batches can mean more "
            "examples. Objectives give no ranking between different penalties or weights of the examples.\n"
            f"The results are in {run_dir}"
        )
        tables.save(columns, run_dir / "sweep.csv")
        if metric not in LABELS:  # no point is best by a distance
            for name in ("table.tex", "table.md"):
                tables.save(comparisons.paper_table(result, mean_of_last=mean_of_last), run_dir / name)
        with look.styled():
            files = figures.save_twice(comparisons.draw_study(result), run_dir / "sweep")
    best = _best_of(points, metric)
    return {
        "metric": metric,
        "points": points,
        "best": best and {**best, "edges": [], "ties": []},
        "run_dir": str(run_dir),
        "figures": list(map(str, files)),
        "layout": _training.layout_record(job.mesh),
    }, max(statuses)


# The grid of one variant.


def _print_grid(grid: run.Tuned, *, own_starts: bool) -> None:
    result, metric, rows, order = grid.sweep, grid.metric, grid.rows(), grid.ranking()
    names, num_seeds = list(result.points[0]), rows[0]["num_seeds"]
    truncation_note = [] if len(rows) <= MAX_ROWS else [f"the best {MAX_ROWS} of {len(rows)} points"]
    tuned_by = [f"tuned by {ACCURACIES[metric]}"] if metric in ACCURACIES else []
    seeds = _training.describe_seeds(num_seeds, own_starts=own_starts) or "one seed"
    table = Table(*names, caption="; ".join([*truncation_note, seeds, *tuned_by]))
    headings = [f"{metric} over {result.num_steps} steps" if grid.bounds else result._label(metric)]
    if grid.optimal_value is not None:
        headings.append("f − f*")
    for heading in (*headings, *(BOUNDS[name][0] for name in grid.bounds), *grid.other_metrics):
        table.add_column(heading, justify="right")

    short_labels = [abridged.shorten_schedules([row["point"][name] for row in rows]) for name in names]
    last, values, others = result.last(metric), grid.bands(metric), list(map(grid.bands, grid.other_metrics))
    for index in sorted(order[:MAX_ROWS]):
        cells: list[Text | str] = [Text(texts.visible(column[index])) for column in short_labels]
        if num_diverged := rows[index]["num_diverged"]:
            cells.append("diverged" if num_diverged == num_seeds else f"{num_diverged} of {num_seeds} seeds diverged")
        else:
            cells.append(bands.as_text(values[index]))
            if grid.optimal_value is not None:
                cells.append(bands.as_text(bands.of_metric(GAP, gaps(last[index], grid.optimal_value))))
        cells += ["–" if rows[index][name] is None else f"{rows[index][name]:.3g}" for name in grid.bounds]
        if not num_diverged:
            cells += [bands.as_text(column[index]) for column in others]
        is_best = index == order[0] and not (grid.bounds or num_diverged)
        table.add_row(*cells, style="bold green" if is_best else None)
    page().print(table)
    if grid.bounds:
        page().print(CAVEAT)


def _save_grid(grid: run.Tuned, look: _comparing.Drawing) -> list[Path]:
    """Write sweep.csv and the figure; return the figure's files."""
    extras = [*grid.bounds, *grid.other_metrics]
    with (grid.folder / "sweep.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow([*grid.sweep.points[0], grid.metric, "low", "high", *extras])
        for row, band in zip(grid.rows(), grid.bands(grid.metric), strict=True):
            writer.writerow(
                [*map(texts.escape_formula, row["point"].values()), *map(float, band), *map(row.get, extras)]
            )
    with look.styled():
        figure = (
            comparisons.draw_distances(grid)
            if grid.bounds
            else comparisons.draw_sweep(grid.sweep, grid.metric, optimal_value=grid.optimal_value)
        )
        return figures.save_twice(figure, grid.folder / "sweep")


def _print_best(grid: run.Tuned) -> None:
    best, result = grid.best(), grid.sweep
    if best is None:
        print_line("every run has diverged; try smaller steps")
    elif grid.gives_advice:
        print_line(f"best: {_as_flags(best['point'])}")
        if ties := best["ties"]:
            more = [f"{len(ties) - MAX_TIES} more"] if len(ties) > MAX_TIES else []
            num_seeds = best["num_seeds"]
            why = f"{num_seeds} seeds cannot distinguish them" if num_seeds > 1 else "the values are equal"
            print_line(f"it is a tie with {'; '.join([*map(_as_flags, ties[:MAX_TIES]), *more])}: {why}")
        for name in best["edges"]:
            print_line(f"warning: the best {name} is at the edge of what was tried; a better one may lie beyond")
    print_line(
        f"{units.as_count(len(result.points), 'point')}, {result.num_programs} compiled, {result.seconds:.1f} s; "
        f"the results are in {grid.folder}"
    )


def _as_flags(point: Mapping[str, str]) -> str:
    return " ".join(_as_assignments(point))


def _as_assignments(point: Mapping[str, str]) -> list[str]:
    return [f"{name}={text}" for name, text in point.items()]


# Several variants.


def _distance_table(points: Sequence[Mapping[str, Any]], metric: str, caption: str) -> Table:
    """Return a table of the measured distances and their bounds, for several variants."""
    names = [name for name in BOUNDS if name in points[0]]
    rows = Table("variant", LABELS[metric], *(BOUNDS[name][0] for name in names), caption=caption)
    for point in points:
        label = " ".join([point["algorithm"], *map("=".join, point["point"].items())])
        band = bands.Band(*np.array([point["value"], point["low"], point["high"]], float))
        allowed = ("–" if point[name] is None else f"{point[name]:.3g}" for name in names)
        rows.add_row(Text(texts.visible(label)), "diverged" if point["num_diverged"] else bands.as_text(band), *allowed)
    return rows


def _save_points(file: Path, grids: Sequence[run.Tuned]) -> None:
    """Merge the tables of several sweeps, with the variant in the first column."""
    rows: list[dict[str, str]] = []
    for grid in grids:
        with (grid.folder / file.name).open(newline="", encoding="utf-8") as table:
            rows += [{"algorithm": grid.method, **row} for row in csv.DictReader(table)]
    result_columns = [grids[0].metric, "low", "high"] if grids else []
    if "test_accuracy" not in result_columns and any("test_accuracy" in row for row in rows):
        result_columns.append("test_accuracy")
    names = dict.fromkeys(name for row in rows for name in row if name not in result_columns)
    with file.open("w", newline="", encoding="utf-8") as table:
        writer = csv.DictWriter(table, [*names, *result_columns])
        writer.writeheader()
        writer.writerows(rows)


def _compare(
    tuning: run.Tuning,
    variants: Mapping[str, _grids.Variant],
    run_dir: Path,
    look: _comparing.Drawing,
    x: str | None,
    mean_of_last: int,
) -> dict[str, Any]:
    """Compare the runs at the best points; return the record of `elastic-jax compare`."""
    points = {name: best["point"] for name, best in (tuning.chosen or {}).items()}
    shared = set.intersection(*({*variants[name].set} for name in points))
    labels = {}
    for (name, point), legend in zip(points.items(), _legend_labels(points, variants), strict=True):
        if name in tuning.folders:
            # the table has a column for step sizes
            run_name = " ".join([name, *(text for text in _as_assignments(point) if not text.startswith("step_size="))])
            full_name = " ".join([run_name, *(text for text in variants[name].set if text not in shared)])
            labels[abridged.with_short_form(full_name, legend)] = run_name

    stem = run_dir / "comparison"
    record = _comparing.compare(
        list(tuning.folders.values()),
        metric=",".join(tuning.shown) or None,
        figure=stem,
        look=look,
        x=x,
        labels=list(labels),
        mean_of_last=mean_of_last,
        table_files=[stem.with_suffix(suffix) for suffix in (".tex", ".md", ".csv")],
        tuned_by=ACCURACIES.get(tuning.metric, "") if any(points.values()) else "",
    )
    record["runs"] = [row | {"name": labels[row["name"]]} for row in record["runs"]]

    gradients_used = {row["name"]: row["totals"]["total_gradients"] for row in record["runs"]}
    max_gradients = max(filter(None, gradients_used.values()), default=0)
    for name, num_gradients in gradients_used.items():  # steps were chosen as if every worker took part in each
        if num_gradients is not None and num_gradients < SAME_GRADIENTS * max_gradients:
            print_line(
                f"warning: {name} has used {num_gradients:.0f} gradients, and another method {max_gradients:.0f}: "
                "the budgets are not equal, as when workers are absent or steps vary in size. For equal ones: "
                f"elastic-jax compare {run_dir / 'best'} --after gradients={int(num_gradients)}"
            )
    return record


def _legend_labels(points: Mapping[str, Mapping[str, str]], variants: Mapping[str, _grids.Variant]) -> list[str]:
    """Return each variant's name, with the arguments in which the variants differ at these points.

    Step sizes are left out. If a variant has a label, its `--set` is left out too.
    """
    all_settings = {name: [*_as_assignments(point), *variants[name].set] for name, point in points.items()}
    shared = set.intersection(*({_RATE.sub(r"\1", text) for text in settings} for settings in all_settings.values()))
    entries = []
    for name, settings in all_settings.items():
        hidden = () if name == registry.short_name(variants[name].algorithm) else variants[name].set
        differing = [text for text in settings if _RATE.sub(r"\1", text) not in shared and text not in hidden]
        entries.append(" ".join([name, *(text for text in differing if not text.startswith("step_size="))]))
    return abridged.shorten_schedules(entries)
