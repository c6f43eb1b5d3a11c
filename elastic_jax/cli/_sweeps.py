"""Implementation of `elastic-jax sweep`: tunes variants, and compares several of them at their best."""

from __future__ import annotations

import ast
import csv
import inspect
import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np
from rich.table import Table
from rich.text import Text

from elastic_jax import _engine, algorithms, bands, base, dry_run, metrics, run
from elastic_jax._core import arguments, by_name, descriptions, limits, registry
from elastic_jax._io import assignments, texts
from elastic_jax._reports import abridged
from elastic_jax._reports.console import counting_seconds, page
from elastic_jax.bands import Band
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.cli import _distances, _intervals, _runs
from elastic_jax.cli.compare import Compare
from elastic_jax.cli.flags import Devices, DryRun, Flags, of_band, plain
from elastic_jax.cli.train import Train
from elastic_jax.run._storage import run_folder
from elastic_jax.run._sweeps import (
    TOLD,
    Readable,
    _points as grid_points,
    add_earlier_points,
    can_widen,
    labelled_values,
    numbers_in,
)

if TYPE_CHECKING:
    from elastic_jax.cli.sweep import Sweep

RANGE = re.compile(r"(\d+):(\d+)")
PLAIN = (bool, int, float, str, type(None))
MAX_ROWS = 40
"""Largest number of points in the printed table; sweep.csv has all."""
MAX_TIES = 5
"""Largest number of points that are printed as ties of the best one; the JSON record has all."""
FEWEST_POINTS = 40
"""Smallest number of measurements of the objective in a comparison, of runs that are long enough."""
FEWEST_SEEDS = 5
"""Smallest default number of runs of each variant in a comparison."""
SAME_GRADIENTS = 0.99
"""Fraction of another variant's gradients below which a comparison warns that it is unequal."""


ACCURACIES = {
    "validation_accuracy": "accuracy on a validation split",
    "test_accuracy": "accuracy on the test set, which flatters it",
}
_RATE = re.compile(r"^(optimizer=\w+\((\w+_schedule\((0\.?0?,)?)?)[\d.e-]+")


def sweep(flags: Sweep) -> tuple[dict[str, Any], int]:
    """Tune each variant, and compare several; return the record, and status 1 if one of them always diverges."""
    variants = _variants(flags)
    arguments.one_of("--metric", flags.metric, ("objective", "loss", *ACCURACIES, *_distances.LABELS))
    _check_comparison(flags, len(variants))
    is_distance = flags.metric in _distances.LABELS
    if is_distance and (flags.widen or len(variants) > 1):
        raise ValueError(f"--metric {flags.metric} is not tuned; it takes a single variant, and no --widen")
    num_workers = arguments.positive_integer("--num-workers", flags.num_workers)
    arguments.integer("--num-steps", flags.num_steps, low=1, high=run.INIT - 1)
    arguments.positive_integer("--measure-every", flags.measure_every)
    if flags.final_seeds is not None:
        arguments.positive_integer("--final-seeds", flags.final_seeds)
    plans = [_plan(own) for own in variants.values()]
    if flags.widen and not any(can_widen(plan.over) for plan in plans):
        raise ValueError("--widen needs an argument with two or more real values, e.g. --over step_size=0.01,0.1")
    mesh = flags.mesh(num_workers)
    with counting_seconds("preparing the problem"):
        build = partial(_runs.problem_of, flags, num_workers, mesh, [own.algorithm for own in variants.values()])
        problem = build()
        tuning = build(is_tuning=True) if flags.metric == "validation_accuracy" else problem
    _runs.further_measures(flags.measure, problem, 1)  # refuses unknown names before the tuning
    name = _runs.name_of(flags if len(variants) == 1 else replace(flags, algorithm=""))
    if is_distance or flags.metric in ACCURACIES:  # so that a sweep by the objective can have the same flags
        name += f"-{flags.metric}"
    run_dir = arguments.folder("--run-dir", flags.run_dir or Path("runs") / f"sweep-{name.removeprefix('-')}")
    if flags.dry_run:
        work = partial(_start_all, [replace(own, run_dir=run_dir) for own in variants.values()], problem)
        return dry_run.report(work, name="the sweep", accelerator=flags.accelerator)
    layout = {"layout": _runs.layout_of(mesh)}
    try:
        if len(variants) == 1:
            (own,) = variants.values()
            record = _tune(replace(own, run_dir=run_dir), plans[0], tuning)
            return record | layout, int(record["best"] is None)
        record, status = _tune_and_compare(replace(flags, run_dir=run_dir), variants, problem, tuning)
        return record | layout, status
    except KeyboardInterrupt as interrupt:
        raise KeyboardInterrupt(
            f"interrupted; the runs so far are saved in {run_dir}, and the same command resumes them"
        ) from interrupt


def _check_comparison(flags: Sweep, num_variants: int) -> None:
    """Refuse flags now that would otherwise fail after the training."""
    from elastic_jax import comparisons, figures  # Matplotlib is slow to import

    if flags.metric == "validation_accuracy" and flags.data is None:
        raise ValueError("--metric validation_accuracy needs --data, from which it holds examples out")
    if num_variants == 1 and (flags.measure or flags.x or flags.log):
        raise ValueError("--measure, --x and --log are for the comparison of several variants")
    with figures.paper(flags.style, font=flags.font):
        arguments.one_of("--x", flags.x or "steps", comparisons.COSTS)
        arguments.one_of("--log", flags.log or "none", comparisons.LOG)


def _start_all(variants: Sequence[Sweep], problem: Problem) -> None:
    """Start the runs of a sweep in a dry run, in which the first point stands for the best, and no grid is widened."""
    if len(variants) == 1:
        _start(variants[0], _plan(variants[0]), problem, None)
        return
    for flags in variants:
        parts = [part for part, _ in _with_equal_gradients(flags, problem, _runs.begin(flags, problem)[0])]
        swept = [_start(part, plan, problem, None).texts(0) for part in parts if (plan := _plan(part)).over]
        _runs.prepare(_at_best(parts[0], swept[0] if swept else {}, Path(str(flags.run_dir))), problem).start()


# Which arguments each variant gets.


def _variants(flags: Sweep) -> dict[str, Sweep]:
    """Return {name: the flags of a sweep of this variant alone}; a variant of the user has the name of its module."""
    names, given = zip(*(_split_label(text.strip()) for text in flags.algorithm.split(",")), strict=True)
    if twice := [name for name in names if names.count(name) > 1]:
        raise ValueError(f"--algorithm {flags.algorithm!r} has {twice[0]!r} twice; label one, as in other={twice[0]}")
    takes = {
        name: inspect.signature(algorithms.variant(text).build).parameters
        for name, text in zip(names, given, strict=True)
    }
    split = {flag: [_split(text, flag, names) for text in getattr(flags, flag)] for flag in ("over", "set")}
    variants = {}
    for name, text in zip(names, given, strict=True):
        own_names = {argument for each in split.values() for owner, argument, _ in each if owner == name}
        chosen: dict[str, tuple[str, ...]] = {}
        for flag, parts in split.items():
            applying = [each for each in parts if each[0] == name or (not each[0] and each[1] not in own_names)]
            for _, argument, _ in applying:
                _check_taken(f"--{flag} {argument}", name, argument, takes)
            chosen[flag] = tuple(assignment for _, _, assignment in applying)
        step_size = None if "step_size" in own_names else flags.step_size
        variants[name] = replace(flags, algorithm=text, step_size=step_size, over=chosen["over"], set=chosen["set"])
    return variants


def _split_label(text: str) -> tuple[str, str]:
    """Split "topk=DDP" into a name and a variant; the label is optional."""
    found = re.fullmatch(r"([\w -]+)=(.+)", text)
    if found is None or Path(text).is_file():
        return registry.short_name(text), text
    if (label := found[1].strip()).lower() in ("", "best", "earlier"):
        raise ValueError(f"--algorithm {text!r} needs another label; the sweep has a folder of that name")
    return label, found[2].strip()


def _split(text: str, flag: str, names: Sequence[str]) -> tuple[str, str, str]:
    """Split "local_sgd.period=8" into ("local_sgd", "period", "period=8"); "" means all variants."""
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


def _check_taken(what: str, name: str, argument: str, takes: Mapping[str, Mapping[str, inspect.Parameter]]) -> None:
    """Raise an error if a variant does not have an argument that others in the list have."""
    having = [
        each
        for each, parameters in takes.items()
        if argument in parameters or any(one.kind is one.VAR_KEYWORD for one in parameters.values())
    ]
    if name not in having and having and argument != "seed":
        raise ValueError(
            f"{what}: {name} does not have this argument. Give it to those that do, {', '.join(having)}: "
            f"{having[0]}.{argument}=..."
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


def _plan(flags: Sweep) -> Plan:
    over, num_seeds = _points(flags)
    variant = algorithms.variant(flags.algorithm).build
    bound, times = _runs.times_of(flags, variant, by_name.assignments(flags.set, flag="--set", of=[variant]))
    fixed = {"num_workers": flags.num_workers} | ({} if flags.step_size is None else {"step_size": flags.step_size})
    for name in over:
        if name in bound or name in fixed:
            raise ValueError(f"--over {name}: another flag gives {name} a value, too; leave that one out")
    return Plan(over, num_seeds, partial(_runs.build_variant, flags.algorithm, fixed, **bound), times)


def _points(flags: Sweep) -> tuple[dict[str, Any], int]:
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
        over[name] = _values(name, values, algorithms.variant(flags.algorithm).build)
    num_seeds = arguments.positive_integer("--num-seeds", flags.num_seeds)
    if "seed" not in over:
        return over, num_seeds
    seeds = over.pop("seed")
    if seeds != list(range(len(seeds))) or not seeds or num_seeds != 1:
        raise ValueError(
            "--over seed must be 0:S, for S runs at each point, without --num-seeds; --seed changes them all"
        )
    return over, len(seeds)


def _values(name: str, text: str, build: Callable[..., Algorithm]) -> list[Any] | dict[str, Any]:
    """Parse the values of one argument; values that are parts, such as 'adam(0.1)', are labelled with their text."""
    if bounds := RANGE.fullmatch(text):
        values_in = range(int(bounds[1]), int(bounds[2]))
        if values_in[limits.MOST_POINTS :]:
            remedy = "; for more seeds give --num-seeds" * (name == "seed")
            raise ValueError(f"--over {name}={text} is too long; it can have up to {limits.MOST_POINTS} values{remedy}")
        return list(values_in)

    def read(item: str) -> Any:
        return by_name.assignments([f"{name}={item}"], flag="--over", of=[build])[name]

    values = {item: read(item) for item in _split_at_commas(text)}
    return (
        list(values.values()) if all(isinstance(value, PLAIN) for value in values.values()) else Readable(values, read)
    )


def _split_at_commas(text: str) -> Iterable[str]:
    """Split at commas outside brackets."""
    try:
        parsed = ast.parse(f"[{text}]", mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return text.split(",")
    parts = parsed.elts if isinstance(parsed, ast.List) else []
    return [str(ast.get_source_segment(f"[{text}]", part)) for part in parts]


# Tuning one variant.


def _tune(flags: Sweep, plan: Plan, problem: Problem) -> dict[str, Any]:
    """Train at every point; print the table, and return {config, metric, points, best, run_dir, figures}."""
    run_dir = Path(str(flags.run_dir))
    add_earlier_points(run_dir, lambda over: _points(replace(flags, over=tuple(over), num_seeds=1))[0])
    is_known = flags.metric == "objective" and problem.constants.optimum is not None
    lowest = problem.constants.optimal_value if is_known else None
    if flags.metric not in _distances.LABELS:
        return _record(flags, _start(flags, plan, problem, run_dir), run_dir, lowest)
    grid = labelled_values(plan.over)
    weights = _runs.sizes_as_weights(flags, problem, run_dir / "0")
    built = [point.algorithm for point in grid_points(partial(plan.build, problem.oracle, **weights), grid)]
    if flags.metric == "consistency_constant":
        for algorithm in built:
            _distances.check_has_constant(algorithm)
    result = _start(flags, plan, problem, run_dir)
    bounds = _distances.bounds(result, flags.metric, built, _runs.begin(flags, problem)[0], problem.constants)
    return _record(flags, result, run_dir, bounds=bounds)


def _start(flags: Sweep, plan: Plan, problem: Problem, run_dir: Path | None) -> run.Sweep:
    """Train at every point; `run_dir` is None in a dry run."""
    params, key = _runs.begin(flags, problem)
    first_run = Path(str(flags.run_dir)) / "0"
    weights = _runs.sizes_as_weights(flags, problem, first_run)
    bare = partial(plan.build.func, *plan.build.args, problem.oracle, **weights)
    fitted = bare if flags.dry_run else _runs.with_num_updates(bare, params, problem, flags.num_steps)
    build = partial(fitted, **plan.build.keywords)
    (first,) = grid_points(build, {name: values[:1] for name, values in labelled_values(plan.over).items()})
    rarely = _intervals.choose_for_objective(flags, first.algorithm, params, problem, first_run)
    measured = _runs.measures(problem, flags.measure_every, plan.times, rarely)
    measured |= _runs.distance_between(first.algorithm, params, flags.measure_every)
    measured |= _distances.measures(flags.metric, flags.measure_every)
    if flags.metric in ACCURACIES:
        measured[flags.metric] = metrics.test_accuracy(problem, measured["objective"].every)
    elif _has_accuracy(problem, params):
        measured["test_accuracy"] = metrics.test_accuracy(problem, limits.LARGEST)
    return run.sweep(
        build,
        problem.init if flags.own_starts else params,
        problem.data,
        over=plan.over,
        num_steps=flags.num_steps,
        key=key,
        seeds=None if plan.num_seeds == 1 else plan.num_seeds,
        seed_strategy=flags.seed_strategy,
        metrics=_runs.without_newer_metrics(measured, first_run, "test_accuracy"),
        mesh=flags.mesh(flags.num_workers),
        run_dir=run_dir,
        checkpoint_every=None if run_dir is None else flags.checkpoint_every,
        config=flags.config(),
        config_defaults=flags.defaults(),
        widen=flags.metric if flags.widen and not flags.dry_run else None,
        announce=_print_line,
    )


def _has_accuracy(problem: Problem, params: Params) -> bool:
    try:
        return "test_accuracy" in jax.eval_shape(partial(problem.evaluate), params)
    except Exception:  # a user's may compute with NumPy
        return False


def _bands(result: run.Sweep, metric: str) -> list[Band]:
    lost = Band(*(np.array(np.inf),) * 3)
    return [bands.of_metric(metric, row) if np.isfinite(row).all() else lost for row in result.last(metric)]


def _record(
    flags: Sweep, result: run.Sweep, run_dir: Path, lowest: float | None = None, bounds: Mapping[str, np.ndarray] = {}
) -> dict[str, Any]:
    """Print the table, write sweep.csv and the figure; return the machine-readable result.

    `lowest` is f*, and `bounds` are those of a distance at each point.
    """
    from elastic_jax import comparisons, figures  # Matplotlib is slow to import, and `train` draws nothing
    from elastic_jax.comparisons._runs import GAP, gaps

    metric = flags.metric
    algorithm = registry.short_name(flags.algorithm)
    names = list(result.points[0])
    labels = [result.texts(place) for place in range(len(result.points))]
    last = result.last(metric)
    values = _bands(result, metric)
    accuracies = _bands(result, "test_accuracy") if "test_accuracy" in result.final.keys() - {metric} else []
    order = np.argsort(result._costs(metric).mean(axis=1), kind="stable")
    has_best = bool(np.isfinite(values[order[0]].middle))

    num_seeds = last.shape[1]
    num_lost = np.isinf(last).sum(axis=1)
    shown_points = [] if len(labels) <= MAX_ROWS else [f"the best {MAX_ROWS} of {len(labels)} points"]
    tuned_by = [f"tuned by {ACCURACIES[metric]}"] if metric in ACCURACIES else []
    seeds = _runs.describe_seeds(flags, num_seeds) or "one seed"
    table = Table(*names, caption="; ".join([*shown_points, seeds, *tuned_by]))
    short = [abridged.schedules([point[name] for point in labels]) for name in names]
    table.add_column(f"{metric} over {result.num_steps} steps" if bounds else result._label(metric), justify="right")
    if lowest is not None:
        table.add_column("f − f*", justify="right")
    for name in bounds:
        table.add_column(_distances.BOUNDS[name][0], justify="right")
    if accuracies:
        table.add_column("test_accuracy", justify="right")
    allowed = [{name: plain(column[place]) for name, column in bounds.items()} for place in range(len(labels))]
    for place in sorted(order[:MAX_ROWS]):
        shown = [Text(texts.visible(column[place])) for column in short]
        is_best = has_best and not bounds and place == order[0]
        lost = "diverged" if num_lost[place] == num_seeds else f"{num_lost[place]} of {num_seeds} seeds diverged"
        value = lost if num_lost[place] else bands.as_text(values[place])
        gap = [] if lowest is None or num_lost[place] else [bands.of_metric(GAP, gaps(last[place], lowest))]
        bound_cells = ["–" if bound is None else f"{bound:.3g}" for bound in allowed[place].values()]
        accuracy = [bands.as_text(accuracies[place])] if accuracies and not num_lost[place] else []
        style = "bold green" if is_best else None
        table.add_row(*shown, value, *map(bands.as_text, gap), *bound_cells, *accuracy, style=style)
    for further, band in zip(allowed, accuracies, strict=False):
        further["test_accuracy"] = plain(band.middle)
    page().print(table)
    if bounds:
        page().print(_distances.CAVEAT)
    with (run_dir / "sweep.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow([*names, metric, "low", "high", *allowed[0]])
        cells = [map(texts.for_spreadsheet, point.values()) for point in labels]
        writer.writerows(
            [*point, *map(float, value), *bound.values()]
            for point, value, bound in zip(cells, values, allowed, strict=True)
        )
    with figures.paper(flags.style, font=flags.font):
        figure = (
            _distances.draw(result, metric, bounds)
            if bounds
            else comparisons.draw_sweep(result, metric, optimal_value=lowest)
        )
        files = figures.save_twice(figure, run_dir / "sweep")
    record: dict[str, Any] = {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metric": metric,
        "points": [
            {"algorithm": algorithm, "point": point, **of_band(value), "num_seeds": num_seeds, "num_diverged": lost}
            | bound
            for point, value, lost, bound in zip(labels, values, num_lost.tolist(), allowed, strict=True)
        ],
        "best": None,
        "run_dir": str(run_dir),
        "figures": [str(file) for file in files],
    }
    if has_best and bounds:  # the smallest distance is not a recommendation
        record["best"] = {**record["points"][order[0]], "edges": [], "ties": []}
    elif has_best:
        best = result.best(metric)
        edges = [name for name in names if name in best.edges or _is_at_edge(name, best.point, result.points)]
        ties = [labels[result.points.index(point)] for point in best.ties]
        record["best"] = {**record["points"][order[0]], "edges": edges, "ties": ties}
        _print_line(f"best: {_as_flags(labels[order[0]])}")
        if ties:
            more = [f"{len(ties) - MAX_TIES} more"] if len(ties) > MAX_TIES else []
            why = f"{num_seeds} seeds cannot distinguish them" if num_seeds > 1 else "the values are equal"
            _print_line(f"it is a tie with {'; '.join([*map(_as_flags, ties[:MAX_TIES]), *more])}: {why}")
        for name in edges:
            _print_line(f"warning: the best {name} is at the edge of what was tried; a better one may lie beyond")
    else:
        _print_line("every run has diverged; try smaller steps")
    _print_line(
        f"{len(labels)} points, {result.num_programs} compiled, {result.seconds:.1f} s; the results are in {run_dir}"
    )
    return record


def _as_flags(point: Mapping[str, str]) -> str:
    return " ".join(f"{name}={text}" for name, text in point.items())


def _is_at_edge(name: str, best: Mapping[str, Any], points: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether parts such as "sgd(0.1)" differ in one number, and the best one has the smallest or largest."""
    tried = list(dict.fromkeys(point[name] for point in points))
    parts = numbers_in(tried)
    return parts is not None and parts[0][tried.index(best[name])] in (min(parts[0]), max(parts[0]))


def _print_line(text: str) -> None:
    page().print(text, soft_wrap=True)


# Comparing several variants.


def _tune_and_compare(
    flags: Sweep, variants: Mapping[str, Sweep], problem: Problem, tuning: Problem
) -> tuple[dict[str, Any], int]:
    """Tune all variants with equal numbers of gradients, then train each at its best point with other seeds."""
    run_dir = Path(str(flags.run_dir))
    params, _ = _runs.begin(flags, problem)
    with counting_seconds("counting gradients"):  # for all variants first, so that a refused value stops none halfway
        parts = {
            name: list(_with_equal_gradients(replace(own, run_dir=run_dir / name), problem, params))
            for name, own in variants.items()
        }
    records = []
    tuned = []
    choose = max if flags.metric in ACCURACIES else min
    run_dir.mkdir(parents=True, exist_ok=True)
    for name, of_variant in parts.items():
        results = []
        for part, num_gradients in of_variant:
            _print_line(f"\n{name}: {part.num_steps} steps of {num_gradients} gradient{'s' * (num_gradients > 1)}")
            plan = _plan(part)
            if plan.over:
                records.append(_tune(part, plan, tuning))
                best = records[-1]["best"]
                for point in filter(None, [best, *records[-1]["points"]]):
                    point["algorithm"] = name
            else:
                _print_line("nothing to tune")
                best = {"algorithm": name, "point": {}, "value": None, "low": None, "high": None}
                best |= {"num_seeds": 0, "num_diverged": 0, "edges": [], "ties": []}
            results += [] if best is None else [(part, best)]
        if results:
            tuned.append(choose(results, key=lambda result: result[1]["value"]))
    _save_points(run_dir / "sweep.csv", records)

    comparison = _compare_at_best(tuned, run_dir, problem) if tuned else None
    bests = [best for _, best in tuned]
    record = {
        "config": flags.config() | {"num_steps": flags.num_steps},
        "metric": flags.metric,
        "points": [point for record in records for point in record["points"]],
        "best": choose((best for best in bests if best["point"]), key=lambda best: best["value"], default=None),
        "tuned": bests,
        "comparison": comparison,
        "run_dir": str(run_dir),
        "figures": [file for each in (comparison, *records) if each for file in each["figures"]],
    }
    return record, int(comparison is None or len(comparison["runs"]) < len(variants))


def _compare_at_best(
    tuned: Sequence[tuple[Sweep, Mapping[str, Any]]], run_dir: Path, problem: Problem
) -> dict[str, Any] | None:
    """Train each variant at its best point; return what `elastic-jax compare` records, or None if all diverge."""
    is_tuned = any(best["point"] for _, best in tuned)
    _print_line("\nEach variant at its best point, with seeds that were not used for tuning:" if is_tuned else "")
    folders: list[Path] = []
    labels: dict[str, str] = {}
    shared = set.intersection(*({*flags.set} for flags, _ in tuned))
    for number, ((flags, best), legend) in enumerate(zip(tuned, _legend(tuned), strict=True), 1):
        folder = run_dir / "best" / best["algorithm"]
        _print_line(f"run {number} of {len(tuned)}: {best['algorithm']}")
        if _finishes(_with_grad_norm(_at_best(flags, best["point"], folder), problem), problem, flags.run_dir):
            folders.append(folder)
            chosen = [f"{name}={text}" for name, text in best["point"].items() if name != "step_size"]
            name = " ".join([best["algorithm"], *chosen])  # the table has a column for step sizes
            whole = " ".join([name, *(text for text in flags.set if text not in shared)])
            labels[abridged.text(whole, legend)] = name
    if not folders:
        return None
    place = run_dir / "comparison"
    files = tuple(place.with_suffix(suffix) for suffix in (".tex", ".md", ".csv"))
    metric = ",".join(flags.measure) or ("loss" if flags.metric == "loss" else None)
    look = {name: getattr(flags, name) for name in ("x", "log", "style", "font")}
    compare = Compare(tuple(folders), metric=metric, figure=place, table=files, label=tuple(labels), **look)
    record = compare.execute(ACCURACIES.get(flags.metric, "") if is_tuned else "")[0]
    record["runs"] = [each | {"name": labels[each["name"]]} for each in record["runs"]]
    counted = {each["name"]: each["totals"]["total_gradients"] for each in record["runs"]}
    most = max(filter(None, counted.values()), default=0)
    for name, num_gradients in counted.items():  # steps were chosen as if every worker took part in each
        if num_gradients is not None and num_gradients < SAME_GRADIENTS * most:
            _print_line(
                f"warning: {name} has used {num_gradients:.0f} gradients, and another method {most:.0f}: the budgets "
                "are not equal, as when workers are absent or steps vary in size. For equal ones: elastic-jax compare "
                f"{run_dir / 'best'} --after gradients={int(num_gradients)}"
            )
    return record


def _legend(tuned: Sequence[tuple[Sweep, Mapping[str, Any]]]) -> list[str]:
    """Return the names of the variants with the arguments that differ, but for step sizes; a label replaces `--set`."""
    given = [[*(f"{name}={text}" for name, text in best["point"].items()), *flags.set] for flags, best in tuned]
    shared = set.intersection(*({_RATE.sub(r"\1", text) for text in own} for own in given))
    entries = []
    for (flags, best), own in zip(tuned, given, strict=True):
        hidden = () if best["algorithm"] == registry.short_name(flags.algorithm) else flags.set
        shown = [text for text in own if _RATE.sub(r"\1", text) not in shared and text not in hidden]
        entries.append(" ".join([best["algorithm"], *(text for text in shown if not text.startswith("step_size="))]))
    return abridged.schedules(entries)


def _with_equal_gradients(flags: Sweep, problem: Problem, params: Params) -> Iterator[tuple[Sweep, int]]:
    """Yield a sweep whose points use T n gradients each, and the number of gradients in each of its steps.

    If an argument changes that number, there is a sweep for each of its values, as all runs of a sweep have the same
    number of steps.
    """
    plan = _plan(flags)
    grid = labelled_values(plan.over) if plan.over else {}
    for choice in itertools.product(*grid.values()):  # refuses invalid values
        plan.build(problem.oracle, **{name: value for name, (_, value) in zip(grid, choice, strict=True)})
    first = {name: pairs[0][1] for name, pairs in grid.items()}
    stored = [run_folder.read_config(file) for file in Path(str(flags.run_dir)).glob(f"**/0/{run_folder.CONFIG}")]
    is_uncounted = any(each and TOLD not in each["run"]["config"] for each in stored)  # such a sweep keeps its steps

    def num_gradients(point: dict[str, Any]) -> int:
        algorithm = plan.build(problem.oracle, **first | point)
        num_active = base.num_active(algorithm, params, problem.data)
        if is_uncounted or descriptions.is_ours(algorithm.step):
            return num_active
        state = jax.eval_shape(algorithm.init, key := jax.random.key(0), params)
        return max(num_active, _engine.oracle_calls.count(algorithm.step, key, state, problem.data, at_least=True) or 0)

    uneven = {}
    for name, pairs in grid.items():
        tried = [value for _, value in pairs]
        if any(isinstance(value, float) for value in tried):
            tried = [tried[0], tried[-1]]  # each takes a trace of the step, and real numbers are rarely sizes
        if len({num_gradients({name: value}) for value in tried}) > 1:
            uneven[name] = pairs
    for choice in itertools.product(*uneven.values()):
        over = {name: f"{name}={label}" for name, (label, _) in zip(uneven, choice, strict=True)}
        gradients = num_gradients({name: value for name, (_, value) in zip(uneven, choice, strict=True)})
        num_steps = max(1, flags.num_steps * flags.num_workers // gradients)
        folder = "-".join(re.sub(r"[^\w=.,()]", "_", text) for text in over.values())
        part = replace(
            flags,
            over=tuple(over.get(assignments.split(text)[0], text) for text in flags.over),
            num_steps=num_steps,
            measure_every=_as_interval(flags, flags.measure_every * flags.num_workers // gradients),
            run_dir=Path(str(flags.run_dir)) / folder,
        )
        yield replace(part, widen=flags.widen and can_widen(_plan(part).over)), gradients


def _save_points(file: Path, records: Sequence[Mapping[str, Any]]) -> None:
    """Merge the tables of several sweeps, with the variant in the first column."""
    rows: list[dict[str, str]] = []
    for record in records:
        with (Path(record["run_dir"]) / file.name).open(newline="", encoding="utf-8") as table:
            rows += [{"algorithm": record["points"][0]["algorithm"], **row} for row in csv.DictReader(table)]
    ends = [records[0]["metric"], "low", "high"] if records else []
    if "test_accuracy" not in ends and any("test_accuracy" in row for row in rows):
        ends.append("test_accuracy")
    names = dict.fromkeys(name for row in rows for name in row if name not in ends)
    with file.open("w", newline="", encoding="utf-8") as table:
        writer = csv.DictWriter(table, [*names, *ends], restval="")
        writer.writeheader()
        writer.writerows(rows)


def _at_best(flags: Sweep, point: Mapping[str, str], run_dir: Path) -> Train:
    """Return the flags of a run at a point, with a seed whose runs are not those of the sweep."""
    shared = {field.name: getattr(flags, field.name) for field in (*fields(Flags), *fields(Devices), *fields(DryRun))}
    num_seeds = flags.final_seeds or max(FEWEST_SEEDS, _plan(flags).num_seeds)
    return Train(
        **shared
        | {
            "set": (*flags.set, *(f"{name}={text}" for name, text in point.items())),
            "seed": -1 - flags.seed,
            "num_seeds": num_seeds,
            "run_dir": run_dir,
            "regression": flags.regression,
            "measure": flags.measure,
            "measure_every": _measure_every(flags, run_dir),
        }
    )


def _with_grad_norm(flags: Train, problem: Problem) -> Train:
    """Also measure ‖∇f‖² of an analytic problem, unless the run has begun without it."""
    stored = run_folder.read_config(Path(str(flags.run_dir)) / run_folder.CONFIG)
    is_measured = problem.constants.smoothness if stored is None else "grad_norm_sq" in stored["run"]["metrics"]
    return replace(flags, measure=tuple(dict.fromkeys([*flags.measure, "grad_norm_sq"]))) if is_measured else flags


def _measure_every(flags: Sweep, run_dir: Path) -> int:
    """Return the distance of measurements with which a final run has at least `FEWEST_POINTS` of a cheap objective.

    A run that has begun with that of the sweep, as in earlier versions, keeps it.
    """
    stored = run_folder.read_config(run_dir / run_folder.CONFIG)
    if stored is not None and (stored["run"].get("config") or {}).get("measure_every") == flags.measure_every:
        return flags.measure_every
    return _as_interval(flags, min(flags.measure_every, flags.num_steps // (10 * FEWEST_POINTS)))


def _as_interval(flags: Sweep, num_steps: int) -> int:
    """Return a value for `--measure-every`, which is a `DefaultInterval` if that of the sweep is one."""
    return type(flags.measure_every)(max(1, num_steps))


def _finishes(flags: Train, problem: Problem, tuned_in: Path | None = None) -> bool:
    """Train, or return at once if it has been done; return whether all runs were finite."""
    run_dir = Path(str(flags.run_dir))
    try:
        try:
            result = _runs.prepare(flags, problem, tuned_in).start()
        except run.ConfigMismatch:  # the sweep has grown since, and has another best point
            earlier = run_dir.parents[1] / "earlier"
            earlier.mkdir(exist_ok=True)
            run_dir.rename(
                next(place for n in itertools.count(1) if not (place := earlier / f"{run_dir.name}-{n}").exists())
            )
            result = _runs.prepare(flags, problem, tuned_in).start()
    except run.Diverged as diverged:
        step = diverged.divergence.step
        _print_line(f"{run_dir.name} is left out of the comparison, since a run has diverged at step {step}")
        return False
    try:
        _runs.evaluate(problem, result, run_dir)
    except Exception as error:  # the comparison does not depend on the user's `evaluate`
        _print_line(f"warning: {run_dir.name} has no test values: {error}")
    return True
