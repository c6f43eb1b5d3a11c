"""Implementation of `elastic-jax sweep`: tune variants, and compare them at their best."""

from __future__ import annotations

import ast
import contextlib
import csv
import inspect
import io
import itertools
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
from rich.table import Table
from rich.text import Text

from elastic_jax import _engine, algorithms, bands, base, dry_run, metrics, run
from elastic_jax._core import arguments, by_name, descriptions, limits, registry
from elastic_jax._io import assignments, texts, units
from elastic_jax._metrics import weighting
from elastic_jax._reports import abridged
from elastic_jax._reports.console import counting_seconds, page, print_line
from elastic_jax.bands import Band
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.cli import _distances, _intervals, _runs
from elastic_jax.cli.compare import Compare
from elastic_jax.cli.flags import Devices, DryRun, Flags, of_band, plain
from elastic_jax.cli.sweep import DefaultMetric, Sweep
from elastic_jax.cli.train import Train
from elastic_jax.run._storage import run_folder
from elastic_jax.run._sweeps import (
    METRICS_SEE_VARIANT,
    Readable,
    _grid_points as grid_points,
    add_earlier_points,
    can_widen,
    find_varying_number,
    labelled_values,
)

RANGE = re.compile(r"(\d+):(\d+)")
PLAIN = (bool, int, float, str, type(None))
MAX_ROWS = 40
"""Largest number of points in the printed table; sweep.csv has all."""
MAX_TIES = 5
"""Most points that are printed as ties with the best point. The JSON record has all."""
FEWEST_POINTS = 40
"""Fewest measurements of the objective in a comparison, if the runs are long enough."""
FEWEST_SEEDS = 5
"""Smallest default number of runs of each variant in a comparison."""
SAME_GRADIENTS = 0.99
"""A comparison warns if a variant used less than this fraction of another's gradients."""


ACCURACIES = {
    "validation_accuracy": "accuracy on a validation split",
    "test_accuracy": "accuracy on the test set, which flatters it",
}
_RATE = re.compile(r"^(optimizer=\w+\((\w+_schedule\((0\.?0?,)?)?)[\d.e-]+")


def sweep(flags: Sweep, *, has_table: bool = True, study_dir: Path | None = None) -> tuple[dict[str, Any], int]:
    """Tune each variant, and compare the variants if there are several.

    Return the record and a status, which is 1 if some variant always diverges.
    `study_dir` is the folder of the sweep over several problems that this is part of.
    """
    run_dir = folder_of(flags)
    flags = replace(flags, run_dir=run_dir)
    if flags.dry_run:
        return plan_only([flags])
    variants, problem, tuning_problem = _prepare(flags, study_dir)

    mesh = flags.mesh(flags.num_workers)
    _runs.announce_devices(mesh)
    layout = {"layout": _runs.layout_record(mesh)}
    try:
        if len(variants) == 1:
            (variant,) = variants.values()
            record = _tune(variant, tuning_problem, has_table=has_table)
            return record | layout, int(record["best"] is None)
        if flags.metric in _distances.LABELS:
            return _compare_distances(flags, variants, problem, run_dir) | layout, 0
        record, status = _tune_and_compare(flags, variants, problem, tuning_problem)
        return record | layout, status
    except KeyboardInterrupt as interrupt:
        raise KeyboardInterrupt(
            f"interrupted; the runs so far are saved in {run_dir}, and the same command resumes them"
        ) from interrupt


def folder_of(flags: Sweep, suffix: str = "") -> Path:
    """Return `--run-dir`, or its default with this suffix."""
    name = _runs.name_of(replace(flags, algorithm="") if "," in flags.algorithm else flags)
    if flags.metric in (*_distances.LABELS, *ACCURACIES):  # so that a sweep by the objective can have the same flags
        name += f"-{flags.metric}"
    return arguments.folder("--run-dir", flags.run_dir or Path("runs") / f"sweep-{name.removeprefix('-')}{suffix}")


def plan_only(sweeps: Sequence[Sweep]) -> tuple[dict[str, Any], int]:
    """Return the dry run of these sweeps together."""
    prepared = list(map(_prepare, sweeps))

    def start_all() -> None:
        for variants, problem, _ in prepared:
            _dry_run_all(list(variants.values()), problem)

    return dry_run.report(start_all, name="the sweep", accelerator=sweeps[0].accelerator)


def _prepare(flags: Sweep, study_dir: Path | None = None) -> tuple[dict[str, Sweep], Problem, Problem]:
    """Check the flags; return each variant's flags, the problem and a tuning problem."""
    variants = _flags_by_variant(flags)
    arguments.one_of("--metric", flags.metric, ("objective", weighting.METRIC, "loss", *ACCURACIES, *_distances.LABELS))
    _check_comparison(flags, len(variants))
    if flags.metric in _distances.LABELS and (flags.widen or flags.measure or flags.x or flags.log):
        raise ValueError(f"--metric {flags.metric} is not tuned; it takes no --widen, --measure, --x or --log")
    num_workers = arguments.positive_integer("--num-workers", flags.num_workers)
    arguments.integer("--num-steps", flags.num_steps, low=1, high=run.INIT - 1)
    arguments.positive_integer("--measure-every", flags.measure_every)
    if flags.final_seeds is not None:
        arguments.positive_integer("--final-seeds", flags.final_seeds)
    plans = [_plan_grid(variant) for variant in variants.values()]
    if flags.widen and not any(can_widen(plan.over) for plan in plans):
        raise ValueError("--widen needs an argument with two or more real values, e.g. --over step_size=0.01,0.1")

    sources = [variant.algorithm for variant in variants.values()]
    folders = _stored_runs(study_dir or Path(str(flags.run_dir))) if flags.prepare else []
    build = partial(_runs.problem_of, flags, num_workers, flags.mesh(num_workers), sources, folders=folders)
    with counting_seconds("preparing the problem"):
        problem = build()
        with contextlib.redirect_stdout(io.StringIO()):  # it would describe the data again
            tuning_problem = build(is_tuning=True) if flags.metric == "validation_accuracy" else problem
    _runs.requested_metrics(flags.measure, problem, 1)  # refuses unknown names before the tuning
    return variants, problem, tuning_problem


def _stored_runs(folder: Path) -> list[Path]:
    """Return the first run of each grid below a folder, and the runs at the best points."""
    files = (file for runs in ("0", "best/*") for file in folder.glob(f"**/{runs}/{run_folder.CONFIG}"))
    return sorted(file.parent for file in files)


def _check_comparison(flags: Sweep, num_variants: int) -> None:
    """Refuse flags now that would otherwise fail after the training."""
    from elastic_jax import comparisons, figures  # Matplotlib is slow to import

    if flags.metric == "validation_accuracy" and flags.data is None:
        raise ValueError("--metric validation_accuracy needs --data, from which it holds examples out")
    if num_variants == 1 and (flags.measure or flags.x or flags.log):
        raise ValueError("--measure, --x and --log are for the comparison of several variants")
    with figures.paper(flags.style, font=flags.font):
        arguments.one_of("--x", flags.x or "steps", comparisons._runs.AXES)
        arguments.one_of("--log", flags.log or "none", comparisons.LOG)


def _dry_run_all(variants: Sequence[Sweep], problem: Problem) -> None:
    """Start the runs of a sweep in a dry run.

    The first point stands for the best point, and no grid is widened.
    """
    for flags in variants:
        if len(variants) == 1 or flags.metric in _distances.LABELS:
            _train_grid(flags, _plan_grid(flags), problem, None)
            continue
        parts = [
            part for part, _ in _equalize_gradient_budget(flags, problem, _runs.init_params_and_key(flags, problem)[0])
        ]
        swept = [_train_grid(part, plan, problem, None).texts(0) for part in parts if (plan := _plan_grid(part)).over]
        _runs.prepare(_final_run_flags(parts[0], swept[0] if swept else {}, Path(str(flags.run_dir))), problem).start()


# Which arguments each variant gets.


def _flags_by_variant(flags: Sweep) -> dict[str, Sweep]:
    """Return {name: the flags for a sweep of this variant alone}.

    A user's variant is named after its module.
    """
    names, sources = zip(*(_split_label(text.strip()) for text in flags.algorithm.split(",")), strict=True)
    if repeated := [name for name in names if names.count(name) > 1]:
        raise ValueError(
            f"--algorithm {flags.algorithm!r} has {repeated[0]!r} twice; label one, as in other={repeated[0]}"
        )
    parameters = {
        name: inspect.signature(algorithms.variant(text).build).parameters
        for name, text in zip(names, sources, strict=True)
    }
    parsed = {
        flag: [_split_variant_prefix(text, flag, names) for text in getattr(flags, flag)] for flag in ("over", "set")
    }

    variants = {}
    for name, text in zip(names, sources, strict=True):
        # an argument with this variant's prefix overrides the same argument without a prefix
        overridden = {argument for parts in parsed.values() for owner, argument, _ in parts if owner == name}
        chosen: dict[str, tuple[str, ...]] = dict.fromkeys(parsed, ())
        for flag, parts in parsed.items():
            for owner, argument, assignment in parts:
                if owner == name or (not owner and argument not in overridden):
                    _check_variant_accepts(f"--{flag} {argument}", name, argument, parameters)
                    chosen[flag] += (assignment,)
        step_size = None if "step_size" in overridden else flags.step_size
        variants[name] = replace(flags, algorithm=text, step_size=step_size, over=chosen["over"], set=chosen["set"])
    return variants


def _split_label(text: str) -> tuple[str, str]:
    """Split "topk=DDP" into a name and a variant; the label is optional."""
    match = re.fullmatch(r"([\w -]+)=(.+)", text)
    if match is None or Path(text).is_file():
        return registry.short_name(text), text
    label = match[1].strip()
    if label.lower() in ("", "best", "earlier"):
        raise ValueError(f"--algorithm {text!r} needs another label; the sweep has a folder of that name")
    return label, match[2].strip()


def _split_variant_prefix(text: str, flag: str, names: Sequence[str]) -> tuple[str, str, str]:
    """Split "local_sgd.period=8" into ("local_sgd", "period", "period=8").

    Without a prefix, the variant is "", which means all variants.
    """
    left, equals, value = text.partition("=")
    owner, dot, argument = left.rpartition(".")
    argument = argument.replace("-", "_")
    if not (dot and equals):
        return "", argument, text
    return (
        arguments.one_of(f"variant of --{flag} {left}", owner if owner in names else algorithms.spelled(owner), names),
        argument,
        f"{argument}={value}",
    )


def _check_variant_accepts(
    what: str, name: str, argument: str, signatures: Mapping[str, Mapping[str, inspect.Parameter]]
) -> None:
    """Raise an error if a variant does not have an argument that others in the list have."""
    accepting = [
        variant
        for variant, parameters in signatures.items()
        if by_name.accepted_name(argument, parameters) in parameters
        or any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    ]
    if name not in accepting and accepting and argument != "seed":
        raise ValueError(
            f"{what}: {name} does not have this argument. Give it to those that do, {', '.join(accepting)}: "
            f"{accepting[0]}.{argument}=..."
        )


class Plan(NamedTuple):
    """The grid of one variant, and how its algorithms are built."""

    over: dict[str, Any]
    """{name: values, or {label: value}}."""
    num_seeds: int
    build: partial[Algorithm]
    """build(oracle, **point), with the arguments of `--set` as its keywords."""
    times: dict[str, Any]
    """Arguments of the metric of simulated seconds."""


def _plan_grid(flags: Sweep) -> Plan:
    over, num_seeds = _parse_grid(flags)
    bound, times = _runs.parse_arguments(flags)
    fixed = {"num_workers": flags.num_workers} | ({} if flags.step_size is None else {"step_size": flags.step_size})
    if over.get("num_workers") == [flags.num_workers]:  # one problem of `_studies`
        del fixed["num_workers"]
    elif "num_workers" in over:
        raise ValueError("--over num_workers applies to all variants; give it without the name of one")
    for name in over:
        if name in bound or name in fixed:
            raise ValueError(f"--over {name}: another flag gives {name} a value, too; leave that one out")
    if not over and flags.metric in _distances.LABELS:  # a grid of one point
        over = {"num_workers": [fixed.pop("num_workers")]}
    return Plan(over, num_seeds, partial(_runs.build_variant, flags.algorithm, fixed, **bound), times)


def _parse_grid(flags: Sweep) -> tuple[dict[str, Any], int]:
    """Return {name: values} of `--over`, and the number of seeds."""
    over: dict[str, Any] = {}
    for text in flags.over:
        name, values = assignments.split(text)
        if not name.isidentifier() or not values:
            raise ValueError(
                f"--over {text!r} cannot be read; it must be NAME=VALUE,VALUE,..., e.g. step_size=0.01,0.1"
            )
        if name in over:
            raise ValueError(f"--over {name} is given twice; give all its values at once")
        over[name] = _parse_values(name, values, algorithms.variant(flags.algorithm).build)
    num_seeds = arguments.positive_integer("--num-seeds", flags.num_seeds)
    if "seed" not in over:
        return over, num_seeds
    seeds = over.pop("seed")
    if seeds != list(range(len(seeds))) or not seeds or num_seeds != 1:
        raise ValueError(
            "--over seed must be 0:S, for S runs at each point, without --num-seeds; --seed changes them all"
        )
    return over, len(seeds)


def _parse_values(name: str, text: str, build: Callable[..., Algorithm]) -> list[Any] | dict[str, Any]:
    """Parse the values of one argument.

    Values that are parts, such as 'adam(0.1)', are labelled with their text.
    """
    if RANGE.fullmatch(text):
        return list(map(int, split_values(name, text)))

    def read(item: str) -> Any:
        return by_name.assignments([f"{name}={item}"], flag="--over", of=[build])[name]

    values = {item: read(item) for item in split_values(name, text)}
    if all(isinstance(value, PLAIN) for value in values.values()):
        return list(values.values())
    return Readable(values, read)


def split_values(name: str, text: str) -> Iterable[str]:
    """Split an argument's values at commas outside brackets, or expand a range, 1:5."""
    if bounds := RANGE.fullmatch(text):
        integers = range(int(bounds[1]), int(bounds[2]))
        if integers[limits.MOST_POINTS :]:
            remedy = "; for more seeds give --num-seeds" if name == "seed" else ""
            raise ValueError(f"--over {name}={text} is too long; it can have up to {limits.MOST_POINTS} values{remedy}")
        return map(str, integers)
    try:
        parsed = ast.parse(f"[{text}]", mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return text.split(",")
    parts = parsed.elts if isinstance(parsed, ast.List) else []
    return [str(ast.get_source_segment(f"[{text}]", part)) for part in parts]


# Tuning one variant.


def _tune(flags: Sweep, problem: Problem, *, has_table: bool = True) -> dict[str, Any]:
    """Train at every point of the grid, and print the table.

    Return {config, metric, points, best, run_dir, figures}.
    """
    run_dir = Path(str(flags.run_dir))
    plan = _plan_grid(flags)
    add_earlier_points(run_dir, lambda over: _parse_grid(replace(flags, over=tuple(over), num_seeds=1))[0])
    if flags.metric not in _distances.LABELS:
        result = _train_grid(flags, plan, problem, run_dir)
        is_known = _chosen_metric(flags, result.history) == "objective" and problem.constants.optimum is not None
        optimal_value = problem.constants.optimal_value if is_known else None
        return _report_grid(flags, result, run_dir, optimal_value, has_table=has_table)
    grid = labelled_values(plan.over)
    weights = _runs.sizes_as_weights(flags, problem, run_dir / "0")
    point_algorithms = [point.algorithm for point in grid_points(partial(plan.build, problem.oracle, **weights), grid)]
    if flags.metric == "consistency_constant":
        for algorithm in point_algorithms:
            _distances.check_constant_step_size(algorithm)
    result = _train_grid(flags, plan, problem, run_dir)
    bounds = _distances.bounds(
        result, flags.metric, point_algorithms, _runs.init_params_and_key(flags, problem)[0], problem.constants
    )
    return _report_grid(flags, result, run_dir, bounds=bounds, has_table=has_table)


def _chosen_metric(flags: Sweep, measured: Container[str]) -> str:
    """Return the metric that ranks the points: by default, what the method minimises."""
    is_weighted = isinstance(flags.metric, DefaultMetric) and weighting.METRIC in measured
    return weighting.METRIC if is_weighted else str(flags.metric)


def _train_grid(flags: Sweep, plan: Plan, problem: Problem, run_dir: Path | None) -> run.Sweep:
    """Train at every point; `run_dir` is None in a dry run."""
    params, key = _runs.init_params_and_key(flags, problem)
    first_run = Path(str(flags.run_dir)) / "0"
    weights = _runs.sizes_as_weights(flags, problem, first_run)
    plain_build = partial(plan.build.func, *plan.build.args, problem.oracle, **weights)
    resolving_build = (
        plain_build if flags.dry_run else _runs.with_num_updates(plain_build, params, problem, flags.num_steps)
    )
    build = partial(resolving_build, **plan.build.keywords)

    methods = [point.algorithm for point in grid_points(build, labelled_values(plan.over))]
    objective_every = _intervals.choose_for_objective(flags, methods[0], params, problem, first_run)
    run_metrics = _runs.measures(problem, flags.measure_every, plan.times, objective_every)
    run_metrics |= _runs.off_period_distance_metric(methods[0], params, flags.measure_every)
    run_metrics |= _distances.distance_metrics(flags.metric, flags.measure_every)
    run_metrics |= _runs.weighted_metric(methods, params, problem, objective_every)
    if flags.metric == weighting.METRIC:
        run_metrics[flags.metric] = metrics.weighted_objective(problem, objective_every)
    if flags.metric in ACCURACIES:
        run_metrics[flags.metric] = metrics.test_accuracy(problem, run_metrics["objective"].every)
    elif _has_accuracy(problem, params):
        run_metrics["test_accuracy"] = metrics.test_accuracy(problem, limits.LARGEST)
    run_metrics = run_folder.drop_newer_metrics(run_metrics, first_run, *_runs.NEWER, "test_accuracy")

    return run.sweep(
        build,
        problem.init if flags.own_starts else params,
        problem.data,
        over=plan.over,
        num_steps=flags.num_steps,
        key=key,
        seeds=None if plan.num_seeds == 1 else plan.num_seeds,
        seed_strategy=flags.seed_strategy,
        metrics=run_metrics,
        mesh=flags.mesh(flags.num_workers),
        run_dir=run_dir,
        checkpoint_every=None if run_dir is None else flags.checkpoint_every,
        config=flags.config(),
        config_defaults=flags.defaults(),
        widen=_chosen_metric(flags, run_metrics) if flags.widen and not flags.dry_run else None,
        announce=print_line,
    )


def _has_accuracy(problem: Problem, params: Params) -> bool:
    try:
        return "test_accuracy" in jax.eval_shape(partial(problem.evaluate), params)
    except Exception:  # a user's may compute with NumPy
        return False


def _final_bands(result: run.Sweep, metric: str) -> list[Band]:
    diverged = Band(*(np.array(np.inf),) * 3)
    return [bands.of_metric(metric, row) if np.isfinite(row).all() else diverged for row in result.last(metric)]


def _report_grid(
    flags: Sweep,
    result: run.Sweep,
    run_dir: Path,
    optimal_value: float | None = None,
    bounds: Mapping[str, np.ndarray] = {},
    has_table: bool = True,
) -> dict[str, Any]:
    """Print the table, write sweep.csv and the figure, and return the record.

    `optimal_value` is f*. `bounds` holds the bounds on a distance at each point.
    """
    from elastic_jax import comparisons, figures  # Matplotlib is slow to import, and `train` draws nothing
    from elastic_jax.comparisons._runs import GAP, gaps

    metric = _chosen_metric(flags, result.history)
    algorithm = registry.short_name(flags.algorithm)
    names = list(result.points[0])
    labels = [result.texts(index) for index in range(len(result.points))]
    last = result.last(metric)
    values = _final_bands(result, metric)
    also_shown = ["test_accuracy", *(["objective", weighting.METRIC] if weighting.METRIC in result.final else [])]
    other_values = {name: _final_bands(result, name) for name in also_shown if name in result.final.keys() - {metric}}
    order = np.argsort(result._costs(metric).mean(axis=1), kind="stable")
    has_best = bool(np.isfinite(values[order[0]].middle))

    # Print the table.
    num_seeds = last.shape[1]
    num_diverged = np.isinf(last).sum(axis=1)
    truncation_note = [] if len(labels) <= MAX_ROWS else [f"the best {MAX_ROWS} of {len(labels)} points"]
    tuned_by = [f"tuned by {ACCURACIES[metric]}"] if metric in ACCURACIES else []
    seeds = _runs.describe_seeds(flags, num_seeds) or "one seed"
    table = Table(*names, caption="; ".join([*truncation_note, seeds, *tuned_by]))
    short_labels = [abridged.shorten_schedules([point[name] for point in labels]) for name in names]
    headings = [f"{metric} over {result.num_steps} steps" if bounds else result._label(metric)]
    if optimal_value is not None:
        headings.append("f − f*")
    headings += [_distances.BOUNDS[name][0] for name in bounds]
    headings += other_values
    for heading in headings:
        table.add_column(heading, justify="right")
    extra_columns = [{name: plain(column[index]) for name, column in bounds.items()} for index in range(len(labels))]
    for index in sorted(order[:MAX_ROWS]):
        row: list[Text | str] = [Text(texts.visible(column[index])) for column in short_labels]
        if num_diverged[index] == num_seeds:
            row.append("diverged")
        elif num_diverged[index]:
            row.append(f"{num_diverged[index]} of {num_seeds} seeds diverged")
        else:
            row.append(bands.as_text(values[index]))
            if optimal_value is not None:
                row.append(bands.as_text(bands.of_metric(GAP, gaps(last[index], optimal_value))))
        row += ["–" if bound is None else f"{bound:.3g}" for bound in extra_columns[index].values()]
        if not num_diverged[index]:
            row += [bands.as_text(column[index]) for column in other_values.values()]
        is_best = has_best and not bounds and index == order[0]
        table.add_row(*row, style="bold green" if is_best else None)
    if has_table:
        page().print(table)
        if bounds:
            page().print(_distances.CAVEAT)

    # Write sweep.csv and the figure.
    for index, extras in enumerate(extra_columns):
        extras |= {name: plain(column[index].middle) for name, column in other_values.items()}
    with (run_dir / "sweep.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow([*names, metric, "low", "high", *extra_columns[0]])
        for point, band, extras in zip(labels, values, extra_columns, strict=True):
            writer.writerow([*map(texts.escape_formula, point.values()), *map(float, band), *extras.values()])
    with figures.paper(flags.style, font=flags.font):
        figure = (
            _distances.draw(result, metric, bounds)
            if bounds
            else comparisons.draw_sweep(result, metric, optimal_value=optimal_value)
        )
        files = figures.save_twice(figure, run_dir / "sweep")

    record: dict[str, Any] = {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metric": metric,
        "points": [
            {"algorithm": algorithm, "point": point, **of_band(value), "num_seeds": num_seeds, "num_diverged": count}
            | bound
            for point, value, count, bound in zip(labels, values, num_diverged.tolist(), extra_columns, strict=True)
        ],
        "best": None,
        "run_dir": str(run_dir),
        "figures": list(map(str, files)),
    }

    if has_best:
        record["best"] = {**record["points"][order[0]], "edges": [], "ties": []}
    else:
        print_line("every run has diverged; try smaller steps")
    # neither the smallest distance nor the only point is advice
    if has_best and not bounds and names != ["num_workers"]:
        best = result.best(metric)
        edges = [name for name in names if name in best.edges or _is_at_edge(name, best.point, result.points)]
        ties = [labels[result.points.index(point)] for point in best.ties]
        record["best"] |= {"edges": edges, "ties": ties}
        print_line(f"best: {_as_flags(labels[order[0]])}")
        if ties:
            more = [f"{len(ties) - MAX_TIES} more"] if len(ties) > MAX_TIES else []
            why = f"{num_seeds} seeds cannot distinguish them" if num_seeds > 1 else "the values are equal"
            print_line(f"it is a tie with {'; '.join([*map(_as_flags, ties[:MAX_TIES]), *more])}: {why}")
        for name in edges:
            print_line(f"warning: the best {name} is at the edge of what was tried; a better one may lie beyond")
    print_line(
        f"{units.as_count(len(labels), 'point')}, {result.num_programs} compiled, {result.seconds:.1f} s; "
        f"the results are in {run_dir}"
    )
    return record


def _as_flags(point: Mapping[str, str]) -> str:
    return " ".join(_as_assignments(point))


def _as_assignments(point: Mapping[str, str]) -> list[str]:
    return [f"{name}={text}" for name, text in point.items()]


def _is_at_edge(name: str, best: Mapping[str, Any], points: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the best part is at the edge of the parts that were tried.

    This applies to parts such as "sgd(0.1)" that differ in one number. The edges are
    the smallest and the largest number.
    """
    tried = list(dict.fromkeys(point[name] for point in points))
    parts = find_varying_number(tried)
    return parts is not None and parts[0][tried.index(best[name])] in (min(parts[0]), max(parts[0]))


# Comparing several variants.


def _compare_distances(flags: Sweep, variants: Mapping[str, Sweep], problem: Problem, run_dir: Path) -> dict[str, Any]:
    """Measure each variant's distance at each point, and print one table with bounds."""
    records = []
    for name, variant in variants.items():
        records.append(_tune(replace(variant, run_dir=run_dir / name), problem, has_table=False))
        for point in records[-1]["points"]:
            point["algorithm"] = name
    _save_points(run_dir / "sweep.csv", records)
    points = [point for record in records for point in record["points"]]
    page().print(_distances.table(points, flags.metric, f"{flags.num_steps} steps"), _distances.CAVEAT)
    figures = [file for record in records for file in record["figures"]]
    return records[0] | {
        "config": flags.config(),
        "points": points,
        "best": None,
        "run_dir": str(run_dir),
        "figures": figures,
    }


def _tune_and_compare(
    flags: Sweep, variants: Mapping[str, Sweep], problem: Problem, tuning_problem: Problem
) -> tuple[dict[str, Any], int]:
    """Tune all variants with equal numbers of gradients, and compare them.

    For the comparison, each variant is trained at its best point with other seeds.
    """
    run_dir = Path(str(flags.run_dir))
    params, _ = _runs.init_params_and_key(flags, problem)
    with counting_seconds("counting gradients"):  # for all variants first, so that a refused value stops none halfway
        parts = {
            name: list(_equalize_gradient_budget(replace(variant, run_dir=run_dir / name), problem, params))
            for name, variant in variants.items()
        }

    records = []
    tuned = []
    choose = max if flags.metric in ACCURACIES else min
    run_dir.mkdir(parents=True, exist_ok=True)
    for name, variant_parts in parts.items():
        results = []
        for part, num_gradients in variant_parts:
            print_line(f"\n{name}: {part.num_steps} steps of {units.as_count(num_gradients, 'gradient')}")
            if _plan_grid(part).over:
                records.append(_tune(part, tuning_problem))
                best = records[-1]["best"]
                for point in filter(None, [best, *records[-1]["points"]]):
                    point["algorithm"] = name
            else:
                print_line("nothing to tune")
                best = {
                    "algorithm": name,
                    "point": {},
                    "value": None,
                    "low": None,
                    "high": None,
                    "num_seeds": 0,
                    "num_diverged": 0,
                    "edges": [],
                    "ties": [],
                }
            if best is not None:
                results.append((part, best))
        if results:
            tuned.append(choose(results, key=lambda result: result[1]["value"]))
    _save_points(run_dir / "sweep.csv", records)

    comparison = _compare_at_best(tuned, run_dir, problem) if tuned else None
    bests = [best for _, best in tuned]
    record = {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metric": _chosen_metric(flags, [record["metric"] for record in records]),
        "points": [point for record in records for point in record["points"]],
        "best": choose((best for best in bests if best["point"]), key=lambda best: best["value"], default=None),
        "tuned": bests,
        "comparison": comparison,
        "run_dir": str(run_dir),
        "figures": [file for source in (comparison, *records) if source for file in source["figures"]],
    }
    return record, int(comparison is None or len(comparison["runs"]) < len(variants))


def _compare_at_best(
    tuned: Sequence[tuple[Sweep, Mapping[str, Any]]], run_dir: Path, problem: Problem
) -> dict[str, Any] | None:
    """Train each variant at its best point.

    Return the record of `elastic-jax compare`, or None if all variants diverge.
    """
    is_tuned = any(best["point"] for _, best in tuned)
    print_line("\nEach variant at its best point, with seeds that were not used for tuning:" if is_tuned else "")
    folders: list[Path] = []
    labels: dict[str, str] = {}
    shared = set.intersection(*({*flags.set} for flags, _ in tuned))
    for number, ((flags, best), legend) in enumerate(zip(tuned, _legend_labels(tuned), strict=True), 1):
        folder = run_dir / "best" / best["algorithm"]
        print_line(f"run {number} of {len(tuned)}: {best['algorithm']}")
        train_flags = _with_grad_norm(_final_run_flags(flags, best["point"], folder), problem)
        if _try_final_run(train_flags, problem, flags.run_dir):
            folders.append(folder)
            name = run_name(best)
            full_name = " ".join([name, *(text for text in flags.set if text not in shared)])
            labels[abridged.with_short_form(full_name, legend)] = name
    if not folders:
        return None

    stem = run_dir / "comparison"
    files = tuple(stem.with_suffix(suffix) for suffix in (".tex", ".md", ".csv"))
    metric = ",".join(flags.measure) or ("loss" if flags.metric == "loss" else None)
    look = {name: getattr(flags, name) for name in ("x", "log", "style", "font")}
    compare = Compare(tuple(folders), metric=metric, figure=stem, table=files, label=tuple(labels), **look)
    record = compare.execute(ACCURACIES.get(flags.metric, "") if is_tuned else "")[0]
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


def run_name(best: Mapping[str, Any]) -> str:
    """Return the name of the run at a best point; the table has a column for step sizes."""
    return " ".join(
        [best["algorithm"], *(f"{name}={text}" for name, text in best["point"].items() if name != "step_size")]
    )


def _legend_labels(tuned: Sequence[tuple[Sweep, Mapping[str, Any]]]) -> list[str]:
    """Return each variant's name, with the arguments in which the variants differ.

    Step sizes are left out. If a variant has a label, its `--set` is left out too.
    """
    all_settings = [[*_as_assignments(best["point"]), *flags.set] for flags, best in tuned]
    shared = set.intersection(*({_RATE.sub(r"\1", text) for text in settings} for settings in all_settings))
    entries = []
    for (flags, best), settings in zip(tuned, all_settings, strict=True):
        hidden = () if best["algorithm"] == registry.short_name(flags.algorithm) else flags.set
        differing = [text for text in settings if _RATE.sub(r"\1", text) not in shared and text not in hidden]
        entries.append(
            " ".join([best["algorithm"], *(text for text in differing if not text.startswith("step_size="))])
        )
    return abridged.shorten_schedules(entries)


def _equalize_gradient_budget(flags: Sweep, problem: Problem, params: Params) -> Iterator[tuple[Sweep, int]]:
    """Yield sweeps whose points use T n gradients each, with their gradients per step.

    If an argument changes the number of gradients per step, there is a sweep for each
    value of that argument, because all runs of a sweep have the same number of steps.
    """
    plan = _plan_grid(flags)

    grid = labelled_values(plan.over) if plan.over else {}
    grid_points(partial(plan.build, problem.oracle), grid)  # refuses invalid values
    build = partial(plan.build, problem.oracle, **{name: pairs[0][1] for name, pairs in grid.items()})
    stored = [run_folder.read_config(file) for file in Path(str(flags.run_dir)).glob(f"**/0/{run_folder.CONFIG}")]
    # a stored sweep that did not count the calls of the oracle keeps its numbers of steps
    is_uncounted = any(config and METRICS_SEE_VARIANT not in config["run"]["config"] for config in stored)

    def num_gradients(algorithm: Algorithm) -> int:
        num_active = base.num_active(algorithm, params, problem.data)
        if is_uncounted or descriptions.is_ours(algorithm.step):
            return num_active
        key = jax.random.key(0)
        state = jax.eval_shape(algorithm.init, key, params)
        return max(num_active, _engine.oracle_calls.count(algorithm.step, key, state, problem.data, at_least=True) or 0)

    uneven = {}
    for name, pairs in grid.items():
        tried = [value for _, value in pairs]
        if any(isinstance(value, float) for value in tried):
            tried = [tried[0], tried[-1]]  # each takes a trace of the step, and real numbers are rarely sizes
        if len({num_gradients(build(**{name: value})) for value in tried}) > 1:
            uneven[name] = pairs

    for point in grid_points(build, uneven):
        over = {name: f"{name}={label}" for name, label in point.labels.items()}
        gradients = num_gradients(point.algorithm)
        num_steps = max(1, flags.num_steps * flags.num_workers // gradients)
        folder = "-".join(re.sub(r"[^\w=.,()]", "_", text) for text in over.values())
        part = replace(
            flags,
            over=tuple(over.get(assignments.split(text)[0], text) for text in flags.over),
            num_steps=num_steps,
            measure_every=_as_interval(flags, flags.measure_every * flags.num_workers // gradients),
            run_dir=Path(str(flags.run_dir)) / folder,
        )
        yield replace(part, widen=flags.widen and can_widen(_plan_grid(part).over)), gradients


def _save_points(file: Path, records: Sequence[Mapping[str, Any]]) -> None:
    """Merge the tables of several sweeps, with the variant in the first column."""
    rows: list[dict[str, str]] = []
    for record in records:
        with (Path(record["run_dir"]) / file.name).open(newline="", encoding="utf-8") as table:
            rows += [{"algorithm": record["points"][0]["algorithm"], **row} for row in csv.DictReader(table)]
    result_columns = [records[0]["metric"], "low", "high"] if records else []
    if "test_accuracy" not in result_columns and any("test_accuracy" in row for row in rows):
        result_columns.append("test_accuracy")
    names = dict.fromkeys(name for row in rows for name in row if name not in result_columns)
    with file.open("w", newline="", encoding="utf-8") as table:
        writer = csv.DictWriter(table, [*names, *result_columns])
        writer.writeheader()
        writer.writerows(rows)


def _final_run_flags(flags: Sweep, point: Mapping[str, str], run_dir: Path) -> Train:
    """Return the flags for a run at a point, with a seed that the sweep did not use."""
    shared = {field.name: getattr(flags, field.name) for field in (*fields(Flags), *fields(Devices), *fields(DryRun))}
    changes: dict[str, Any] = {
        "set": (*flags.set, *_as_assignments(point)),
        "seed": -1 - flags.seed,
        "num_seeds": flags.final_seeds or max(FEWEST_SEEDS, _plan_grid(flags).num_seeds),
        "run_dir": run_dir,
        "regression": flags.regression,
        "measure": flags.measure,
        "measure_every": _final_run_interval(flags, run_dir),
    }
    return Train(**(shared | changes))


def _with_grad_norm(flags: Train, problem: Problem) -> Train:
    """Also measure ‖∇f‖² of an analytic problem, unless the run has begun without it."""
    stored = run_folder.read_run_record(Path(str(flags.run_dir)))
    is_measured = problem.constants.smoothness if stored is None else "grad_norm_sq" in stored["metrics"]
    return replace(flags, measure=tuple(dict.fromkeys([*flags.measure, "grad_norm_sq"]))) if is_measured else flags


def _final_run_interval(flags: Sweep, run_dir: Path) -> int:
    """Return the measurement interval for a final run.

    At this interval, a cheap objective is measured at least `FEWEST_POINTS` times. A
    run that began with the sweep's interval, as in earlier versions, keeps that
    interval.
    """
    stored = run_folder.read_run_record(run_dir)
    if stored is not None and (stored.get("config") or {}).get("measure_every") == flags.measure_every:
        return flags.measure_every
    return _as_interval(flags, min(flags.measure_every, flags.num_steps // (10 * FEWEST_POINTS)))


def _as_interval(flags: Sweep, num_steps: int) -> int:
    """Return a value for `--measure-every`; a `DefaultInterval` if the sweep has one."""
    return type(flags.measure_every)(max(1, num_steps))


def _try_final_run(flags: Train, problem: Problem, tuned_in: Path | None = None) -> bool:
    """Train, or return at once if it has been done; return whether all runs were finite."""
    run_dir = Path(str(flags.run_dir))
    try:
        try:
            result = _runs.prepare(flags, problem, tuned_in).start()
        except run.ConfigMismatch:  # the sweep has grown since, and has another best point
            earlier = run_dir.parents[1] / "earlier"
            earlier.mkdir(exist_ok=True)
            candidates = (earlier / f"{run_dir.name}-{number}" for number in itertools.count(1))
            run_dir.rename(next(path for path in candidates if not path.exists()))
            result = _runs.prepare(flags, problem, tuned_in).start()
    except run.Diverged as diverged:
        step = diverged.divergence.step
        print_line(f"{run_dir.name} is left out of the comparison, since a run has diverged at step {step}")
        return False
    try:
        _runs.evaluate(problem, result, run_dir)
    except Exception as error:  # the comparison does not depend on the user's `evaluate`
        print_line(f"warning: {run_dir.name} has no test values: {error}")
    return True
