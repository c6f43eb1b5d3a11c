"""Tune methods on the same number of gradients, and train each at its best point."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from elastic_jax import _engine, base, dry_run, metrics
from elastic_jax._core import arguments, descriptions, limits, platforms
from elastic_jax._io import units
from elastic_jax._metrics import weighting
from elastic_jax._migrations.commands import NEWER_METRICS, sees_variant
from elastic_jax._reports.console import counting_seconds
from elastic_jax.base import Algorithm, Params, Problem
from elastic_jax.run import _distances, _intervals, _launch, _sweeps, _usual
from elastic_jax.run._intervals import Interval
from elastic_jax.run._results import Diverged, Result
from elastic_jax.run._storage import run_folder
from elastic_jax.run._tuned import Tuned, Tuning
from elastic_jax.run._updates import with_num_updates

ACCURACIES = {
    "validation_accuracy": "accuracy on a validation split",
    "test_accuracy": "accuracy on the test set, which flatters it",
}
"""{metric: its description}."""
METRICS = ("objective", weighting.METRIC, "loss", *ACCURACIES, *_distances.LABELS)
FEWEST_POINTS = 40
"""Fewest measurements of the objective in a final run, if it is long enough."""
FEWEST_SEEDS = 5
"""Smallest default number of final runs of a method."""
RESERVED = ("", "best", "earlier")
"""Names that no method can have, since the folder of a tuning uses them."""


class Stage(NamedTuple):
    """A grid of one method, or its final runs."""

    is_final: bool
    point: Mapping[str, str]
    """The names of `Method.over` that have one value here, with that value as text."""
    seed: int
    seeds: int
    measure_every: int
    measure: tuple[str, ...]


class Method(NamedTuple):
    """A method for `run.tune`."""

    build: Callable[..., Algorithm]
    """The `build` of a variant, or a preset: `build(oracle, num_workers=n, ...)`."""
    over: Mapping[str, Any] = {}
    """The arguments to tune, {name: values}, as in `run.sweep`."""
    arguments: Mapping[str, Any] | Callable[[Problem], Mapping[str, Any]] = MappingProxyType({})
    """Further arguments of `build`, or a function of the problem that returns them.

    Use a function for weights by the sizes of the shards, which differ in a validation
    split. Here and in `over`, a value can be a `run.OfUpdates`.
    """
    times: Mapping[str, Any] = {}
    """The `clock` and the `link` of `metrics.total_seconds`, if `build` does not take them."""
    seeds: int | None = None
    """Its runs at each point, if they are not the `seeds` of `run.tune`."""
    config: Callable[[Stage], Mapping[str, Any]] | None = None
    """A function that returns further plain data to record for a stage."""


def tune(
    methods: Mapping[str, Method],
    problem: Problem,
    *,
    num_steps: int,
    run_dir: Path | str,
    metric: str | None = None,
    validation: Problem | None = None,
    widen: bool = False,
    seed: int = 0,
    seeds: int = 1,
    final_seeds: int | None = None,
    own_starts: bool = False,
    seed_strategy: str = "auto",
    measure_every: int | None = None,
    measure: Sequence[str] = (),
    measure_last_epochs: int | None = None,
    mesh: Mesh | None = None,
    checkpoint_every: int | None = None,
    on_change: str = "raise",
    config_defaults: Mapping[str, Any] | None = None,
    announce: Callable[[str], None] | None = None,
    report: Callable[[Tuned], None] | None = None,
) -> Tuning:
    """Tune methods on a problem, as `elastic-jax sweep` does.

    Several methods get the same number of gradients, `num_steps` times the number of
    workers, so one that computes fewer in a step takes more steps. Each is then trained
    at its best point, with seeds that were not used for tuning. One method alone, and
    methods whose distances are measured, only run their grids, for `num_steps` steps.

    Args:
        methods: {name: method}.
        problem: the problem, with its number of workers.
        num_steps: the number of steps T of a run in which all workers compute.
        run_dir: the folder of all runs. The same call resumes them, also with more
            methods or values.
        metric: what ranks the points: "objective", "weighted_objective", "loss",
            "validation_accuracy" or "test_accuracy". None takes the objective that a
            method minimises. "consistency_constant" and "distance_in_updates" are
            measured with their bounds, and not tuned.
        validation: for "validation_accuracy", the problem on `data.for_validation`.
        widen: whether to extend a grid while its best point is at an end, as in
            `run.sweep`.
        seed: the seed of the initial parameters and of the runs.
        seeds: the number of runs at each point.
        final_seeds: the number of runs at a best point; by default at least 5.
        own_starts: whether each run has its own initial parameters.
        seed_strategy: as in `run.run`.
        measure_every: the steps between two measurements; the objective is part of
            every tenth. None is 10, and measures a costly objective less often.
        measure: further metrics of the final runs, named as in `train --measure`.
        measure_last_epochs: the number of epochs at the end of these runs after which the metrics
            in `measure` that need a pass over the data are measured. Default: all along.
        mesh: the devices, as in `run.run`.
        checkpoint_every: as in `run.run`.
        on_change: as in `run.run`.
        config_defaults: the defaults for keys of `Method.config`, as in `run.run`.
        announce: a callback that gets lines of progress.
        report: a callback that gets each grid as soon as it is done.

    Raises:
        TypeError, ValueError: an argument is invalid; this is raised before any training.
        ConfigMismatch, InUse, Interrupted: as in `run.run`.
    """
    for name, method in arguments.mapping("methods", methods, "{name: run.Method(...)}").items():
        arguments.instance(
            f"methods[{name!r}]", method, Method, "e.g. run.Method(presets.ddp, {'step_size': [0.1, 1.0]})"
        )
        if len(methods) > 1 and (name.lower() in RESERVED or Path(name).name != name):
            raise ValueError(
                f"methods has the name {name!r}; it must do as the name of a folder, and not be in {RESERVED}"
            )
    if not methods:
        raise ValueError("methods = {} is empty; it must have at least one method")
    arguments.instance("problem", problem, Problem, "e.g. that of `supervised.build`")
    arguments.one_of("metric", metric or "objective", METRICS)
    if (validation is None) == (metric == "validation_accuracy"):
        raise ValueError("metric = 'validation_accuracy' and `validation` must be given together")
    if widen and not any(_sweeps.can_widen(method.over) for method in methods.values()):
        raise ValueError("widen = True needs a name with two or more real numbers in `over`, e.g. [0.01, 0.1]")
    _usual.requested_metrics(measure, problem, 1, 1)  # refuses unknown names before the tuning
    _usual.check_last_epochs(measure_last_epochs, measure)

    tuner = _Tuner(
        problem=problem,
        tuning_problem=validation or problem,
        metric=metric,
        widen=arguments.flag("widen", widen),
        seed=arguments.integer("seed", seed, low=-(2**63), high=2**63 - 1),
        final_seeds=None if final_seeds is None else arguments.positive_integer("final_seeds", final_seeds),
        own_starts=arguments.flag("own_starts", own_starts),
        measure=tuple(measure),
        last_epochs=measure_last_epochs,
        options={
            "seed_strategy": seed_strategy,
            "mesh": mesh,
            "config_defaults": config_defaults,
            "on_change": on_change,
        },
        checkpoint_every=checkpoint_every,
        announce=announce or (lambda _: None),
        report=report or (lambda _: None),
    )
    run_dir = arguments.folder("run_dir", run_dir)
    parts = [
        _Part(
            name=name,
            method=method,
            seeds=arguments.positive_integer("seeds", method.seeds or seeds),
            num_steps=arguments.integer("num_steps", num_steps, low=1, high=_launch.INIT - 1),
            interval=Interval.of("measure_every", measure_every),
            folder=run_dir / name if len(methods) > 1 else run_dir,
        )
        for name, method in methods.items()
    ]
    if len(parts) > 1 and metric not in _distances.LABELS:
        return tuner.compare(parts, run_dir)
    grids = [tuner.run_grid(part) for part in parts]
    return Tuning(grids[0].metric, grids, None, {})


@dataclass(frozen=True)
class _Part:
    """A method, with those points of its grid that take the same number of steps."""

    name: str
    method: Method
    seeds: int
    num_steps: int
    interval: Interval
    folder: Path
    fixed: tuple[str, ...] = ()
    """The names of the grid that have been cut down to one value."""

    def builder(self, problem: Problem, params: Params, *, counts_updates: bool) -> Callable[..., Algorithm]:
        """Return the function that builds the method at a point."""
        build = partial(self.method.build, problem.oracle, num_workers=problem.num_workers)
        given = self.method.arguments(problem) if callable(self.method.arguments) else self.method.arguments
        return partial(with_num_updates(build, params, problem, self.num_steps if counts_updates else None), **given)

    def config(self, stage: Stage) -> Mapping[str, Any] | None:
        return self.method.config and self.method.config(stage)


@dataclass(frozen=True)
class _Tuner:
    """The settings that all methods of a call of `tune` share."""

    problem: Problem
    tuning_problem: Problem
    metric: str | None
    widen: bool
    seed: int
    final_seeds: int | None
    own_starts: bool
    measure: tuple[str, ...]
    last_epochs: int | None
    options: Mapping[str, Any]
    """Arguments of every run."""
    checkpoint_every: int | None
    announce: Callable[[str], None]
    report: Callable[[Tuned], None]

    def chosen_metric(self, measured: Container[str]) -> str:
        """Return the metric that ranks the points: by default, what the method minimises."""
        return self.metric or (weighting.METRIC if weighting.METRIC in measured else "objective")

    def run_grid(self, part: _Part) -> Tuned:
        """Train at every point of a grid."""
        problem, is_dry = self.tuning_problem, dry_run.recorder() is not None
        over = part.method.over or {"num_workers": [problem.num_workers]}
        params, key = _usual.params_and_key(problem, self.seed, is_dry=is_dry)
        build = part.builder(problem, params, counts_updates=not is_dry)
        algorithms = [point.algorithm for point in _sweeps.grid_points(build, _sweeps.labelled_values(over))]
        if self.metric == "consistency_constant":
            for algorithm in algorithms:
                _distances.check_constant_step_size(algorithm)

        measured = self._grid_metrics(part, algorithms, params)
        metric = self.chosen_metric(measured)
        point = {name: str(next(iter(over[name]))) for name in part.fixed}
        sweep = _sweeps.sweep(
            build,
            problem.init if self.own_starts else params,
            problem.data,
            over=over,
            num_steps=part.num_steps,
            key=key,
            seeds=None if part.seeds == 1 else part.seeds,
            metrics=measured,
            run_dir=None if is_dry else part.folder,
            checkpoint_every=None if is_dry else self.checkpoint_every,
            config=part.config(Stage(False, point, self.seed, part.seeds, part.interval.every, ())),
            widen=metric if self.widen and _sweeps.can_widen(over) and not is_dry else None,
            announce=self.announce,
            **self.options,
        )

        tuned = Tuned(part.name, sweep, metric, part.folder)
        if is_dry:
            return tuned
        if metric in _distances.LABELS:
            tuned = tuned._replace(bounds=_distances.bounds(sweep, metric, algorithms, params, problem.constants))
        elif metric == "objective" and problem.constants.optimum is not None:
            tuned = tuned._replace(optimal_value=problem.constants.optimal_value)
        self.report(tuned)
        return tuned

    def _grid_metrics(self, part: _Part, algorithms: Sequence[Algorithm], params: Params) -> dict[str, metrics.Metric]:
        problem, every, first_run = self.tuning_problem, part.interval.every, part.folder / "0"
        rarely = _intervals.choose_for_objective(
            part.interval, part.num_steps, algorithms[0], params, problem, first_run
        )
        measured = _usual.default_metrics(problem, every, part.method.times, rarely)
        measured |= _usual.off_period_distance_metric(algorithms[0], params, every)
        measured |= _distances.distance_metrics(self.metric, every)
        measured |= _usual.weighted_metric(algorithms, params, problem, rarely)
        if self.metric == weighting.METRIC:
            measured[weighting.METRIC] = metrics.weighted_objective(problem, rarely)
        if self.metric is not None and self.metric in ACCURACIES:
            measured[self.metric] = metrics.test_accuracy(problem, rarely)
        elif _has_accuracy(problem, params):
            measured["test_accuracy"] = metrics.test_accuracy(problem, limits.LARGEST)
        return run_folder.drop_newer_metrics(measured, first_run, *NEWER_METRICS, "test_accuracy")

    def compare(self, methods: Sequence[_Part], run_dir: Path) -> Tuning:
        """Tune all methods with equal numbers of gradients, and train each at its best point."""
        is_dry = dry_run.recorder() is not None
        params, _ = _usual.params_and_key(self.problem, self.seed, is_dry=is_dry)
        with counting_seconds("counting gradients"):  # for all first, so that a refused value stops none halfway
            parts = [list(_with_equal_gradients(method, self.problem, params)) for method in methods]

        grids: list[Tuned] = []
        winners = []
        choose = max if self.metric in ACCURACIES else min
        for of_method in parts:
            results: list[tuple[_Part, dict[str, Any], Mapping[str, Any]]] = []
            for part, num_gradients in of_method:
                self.announce(f"\n{part.name}: {part.num_steps} steps of {units.as_count(num_gradients, 'gradient')}")
                if not part.method.over:
                    self.announce("nothing to tune")
                    results.append((part, _untuned(part.name), {}))
                    continue
                grids.append(grid := self.run_grid(part))
                if is_dry:  # the first point stands for the best
                    results.append((part, _untuned(part.name), grid.sweep.points[0]))
                elif best := grid.best():
                    results.append((part, best, grid.sweep.points[grid.ranking()[0]]))
            if results:
                winners.append(choose(results, key=lambda result: result[1]["value"] or 0))

        is_tuned = any(labels for *_, labels in winners)
        self.announce("\nEach variant at its best point, with seeds that were not used for tuning:" if is_tuned else "")
        folders = {}
        for number, (part, best, labels) in enumerate(winners, 1):
            self.announce(f"run {number} of {len(winners)}: {part.name}")
            if self._try_final_runs(part, labels, best["point"], folder := run_dir / "best" / part.name):
                folders[part.name] = folder
        chosen = {part.name: best for part, best, _ in winners}
        shown = self.measure or (("loss",) if self.metric == "loss" else ())
        return Tuning(self.chosen_metric([grid.metric for grid in grids]), grids, chosen, folders, shown)

    def _try_final_runs(self, part: _Part, labels: Mapping[str, Any], texts: Mapping[str, str], folder: Path) -> bool:
        """Train at a point, unless that has been done; return whether all runs were finite."""
        try:
            try:
                result = self._final_runs(part, labels, texts, folder)
            except run_folder.OldRule:
                raise
            except run_folder.ConfigMismatch:  # the grid has grown since, and has another best point
                earlier = folder.parents[1] / "earlier"
                earlier.mkdir(exist_ok=True)
                candidates = (earlier / f"{folder.name}-{number}" for number in itertools.count(1))
                folder.rename(next(path for path in candidates if not path.exists()))
                result = self._final_runs(part, labels, texts, folder)
        except Diverged as diverged:
            step = diverged.divergence.step
            self.announce(f"{part.name} is left out of the comparison, since a run has diverged at step {step}")
            return False
        if dry_run.recorder() is None:
            try:
                _usual.evaluate(self.problem, result, folder)
            except Exception as error:  # the comparison does not depend on the user's `evaluate`
                self.announce(f"warning: {part.name} has no test values: {error}")
        return True

    def _final_runs(self, part: _Part, labels: Mapping[str, Any], texts: Mapping[str, str], folder: Path) -> Result:
        problem, is_dry = self.problem, dry_run.recorder() is not None
        stored = run_folder.read_run_record(folder)
        interval = _final_interval(part, stored)
        has_slopes = problem.constants.smoothness if stored is None else "grad_norm_sq" in stored["metrics"]
        measure = tuple(dict.fromkeys([*self.measure, "grad_norm_sq"])) if has_slopes and not is_dry else self.measure
        stage = Stage(
            True, texts, -1 - self.seed, self.final_seeds or max(FEWEST_SEEDS, part.seeds), interval.every, measure
        )

        params, key = _usual.params_and_key(problem, stage.seed, is_dry=is_dry)
        point = {name: _sweeps.value_of(part.method.over[name], label) for name, label in labels.items()}
        algorithm = part.builder(problem, params, counts_updates=not is_dry)(**point)
        rarely = _intervals.choose_for_objective(interval, part.num_steps, algorithm, params, problem, folder)
        window = _usual.last_epochs(self.last_epochs, measure, algorithm, params, problem, part.num_steps)
        measured = _usual.metrics_of_run(
            algorithm, params, problem, interval, rarely, part.method.times, measure, folder, window
        )
        with platforms.tracing_for_mesh(self.options["mesh"]):
            return _launch.launch(
                algorithm,
                problem.init if self.own_starts else params,
                problem.data,
                num_steps=part.num_steps,
                key=key,
                seeds=None if stage.seeds == 1 else stage.seeds,
                metrics=run_folder.drop_newer_metrics(measured, folder, *NEWER_METRICS),
                run_dir=folder,
                checkpoint_every=self.checkpoint_every,
                config=part.config(stage),
                **self.options,
            )


def _has_accuracy(problem: Problem, params: Params) -> bool:
    try:
        return "test_accuracy" in jax.eval_shape(partial(problem.evaluate), params)
    except Exception:  # a user's may compute with NumPy
        return False


def _untuned(name: str) -> dict[str, Any]:
    """Return what stands for `Tuned.best` of a method without a grid."""
    counts = {"num_seeds": 0, "num_diverged": 0}
    return {
        "algorithm": name,
        "point": {},
        **dict.fromkeys(("value", "low", "high")),
        **counts,
        "edges": [],
        "ties": [],
    }


def _final_interval(part: _Part, stored: Mapping[str, Any] | None) -> Interval:
    """Return an interval that measures a cheap objective `FEWEST_POINTS` times.

    A stored run that began with the interval of its grid keeps that.
    """
    if stored is not None and (stored.get("config") or {}).get("measure_every") == part.interval.every:
        return part.interval
    return part.interval.at(min(part.interval.every, part.num_steps // (10 * FEWEST_POINTS)))


def _with_equal_gradients(part: _Part, problem: Problem, params: Params) -> Iterator[tuple[_Part, int]]:
    """Yield parts whose points use T n gradients each, with their gradients per step.

    If an argument changes the number of gradients per step, there is a part for each
    value of that argument, because all runs of a sweep have the same number of steps.
    """
    over = part.method.over
    grid = _sweeps.labelled_values(over) if over else {}
    build = part.builder(problem, params, counts_updates=False)
    _sweeps.grid_points(build, grid)  # refuses invalid values
    build = partial(build, **{name: pairs[0][1] for name, pairs in grid.items()})
    stored = (run_folder.read_run_record(file.parent) for file in part.folder.glob(f"**/0/{run_folder.CONFIG}"))
    counts_calls = all(map(sees_variant, stored))

    def num_gradients(algorithm: Algorithm) -> int:
        num_active = base.num_active(algorithm, params, problem.data)
        if not counts_calls or descriptions.is_ours(algorithm.step):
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

    for point in _sweeps.grid_points(build, uneven):
        gradients = num_gradients(point.algorithm)
        narrowed = {name: {label: point.values[name]} for name, label in point.labels.items()}
        folder = "-".join(re.sub(r"[^\w=.,()]", "_", f"{name}={label}") for name, label in point.labels.items())
        equalized = replace(
            part,
            method=part.method._replace(over={**over, **narrowed}),
            num_steps=max(1, part.num_steps * problem.num_workers // gradients),
            interval=part.interval.at(part.interval.every * problem.num_workers // gradients),
            folder=part.folder / folder,
            fixed=tuple(uneven),
        )
        yield equalized, gradients
