"""Results of runs and sweeps, and of runs read back from their folders."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from itertools import compress
from operator import itemgetter
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np

from elastic_jax import bands, optimizers, stacked
from elastic_jax._core import arguments, descriptions
from elastic_jax._io import texts
from elastic_jax._methods import stored, timetables
from elastic_jax._migrations import records
from elastic_jax.base import Params, PyTree
from elastic_jax.run._storage import measurements, run_folder
from elastic_jax.run._storage.measurements import Curves

if TYPE_CHECKING:
    import pandas as pd


class Divergence(NamedTuple):
    """The step, worker and seed of the first non-finite loss."""

    step: int
    worker: int
    seed: int | None


class Result(NamedTuple):
    """The final state, parameters and measurements of a run.

    A run has three kinds of parameters. `params` is the iterate x of the theory,
    `model_params` is the model to evaluate, and `stored_params` is the model to export.
    All have the dtypes of the start, even where `state` keeps a float32 copy.

    With S seeds, `state`, `params` and the values in `history` have a leading seed
    axis.
    """

    state: PyTree
    """The algorithm's state after the last step.

    With several processes, read it with `devices.gather`.
    """
    params: Params
    """[...] or [S, ...]. The global parameters x after the last step, on the devices.

    With several processes, each process has a whole copy, unless the parameters exceed
    1 MiB and several devices share a worker. `devices.gather` reads them in either
    case.
    """
    history: dict[str, tuple[np.ndarray, PyTree]]
    """The measurements, {metric: (steps int64[m], values [m, ...] or [S, m, ...])}."""
    num_steps: int
    """Number of steps taken, including the steps before the run was resumed."""
    seconds: float
    """Wall-clock seconds of this call's steps, without compilation."""
    compile_seconds: float
    """Wall-clock seconds of compilation; near 0 if the program was already compiled."""
    divergence: Divergence | None
    """The position of the first non-finite loss, or None if none was noticed."""
    seed_strategy: str | None
    """How the seeds were computed, "vmap" or "loop"; None for a run without seeds."""
    num_failures: int
    """Number of wrongly decoded messages.

    It is `Info.num_failures`, summed over steps and seeds.
    """
    final: Mapping[str, PyTree] = descriptions.Arguments()
    """The values after the last step, {metric: [...] or [S, ...]}.

    Use these to report a run, because the last row of `history` is measured before the
    last step. The metrics with a final value are `metrics.objective`,
    `weighted_objective`, `evaluate`, `test_accuracy`, `grad_norm_sq` and `curvature`.
    They are measured at `model_params`. The mapping is empty if the run ended early.
    """

    @property
    def model_params(self) -> Params:
        """[...] or [S, ...]. The parameters to evaluate.

        They are the parameters of the server or the outer optimiser if the method has
        one, and `params` otherwise. With a schedule-free optimiser,
        `optimizers.evaluation_params` is applied to them.
        """
        read = optimizers.evaluation_params if self.seed_strategy is None else jax.vmap(optimizers.evaluation_params)
        return stacked.like(read(stored.model(self.state, self.params), self.state), self.params)

    @property
    def stored_params(self) -> Params:
        """[...] or [S, ...]. The parameters to save or export.

        They are the server's parameters or, without a server, the parameters of the
        first worker that is present. In contrast, `params` is x. With error feedback,
        local steps or late messages, x is a virtual iterate that no machine holds.
        """
        params = stored.params(self.state, self.params, axis=int(self.seed_strategy is not None))
        return stacked.like(params, self.params)

    def to_frame(self) -> pd.DataFrame:
        """Return the history as a data frame with one number per row.

        The columns are step, seed, metric, entry and value. `seed` is 0 in a run
        without seeds. `entry` is the index of a number within its measurement, for
        example the worker. A metric that returns a tree has one name for each leaf,
        such as 'evaluate.test_accuracy'.
        """
        return measurements.frame(measurements.of_history(self.history, has_seeds=self.seed_strategy is not None))


def models_by_seed(result: Result) -> list[Params]:
    """Return the `model_params` of each seed, [...]; a run without seeds has one."""
    params = result.model_params
    if result.seed_strategy is None:
        return [params]
    return [jax.tree.map(itemgetter(seed), params) for seed in range(len(jax.tree.leaves(params)[0]))]


class Diverged(FloatingPointError):  # noqa: N818  (it names what happened, as KeyboardInterrupt does)
    """A loss was not finite.

    The attribute `divergence` gives the step, worker and seed. The attribute `result`
    holds the run up to and including that step.
    """

    def __init__(self, divergence: Divergence, result: Result) -> None:
        """Name step, worker and seed in the message."""
        seed = "" if divergence.seed is None else f" of seed {divergence.seed}"
        super().__init__(
            f"the loss of worker {divergence.worker}{seed} is not finite at step {divergence.step}; a smaller "
            "step size may help. The run up to there is in .result"
        )
        self.divergence = divergence
        self.result = result


class Interrupted(KeyboardInterrupt):
    """The run was stopped by Ctrl-C or SIGTERM.

    The attribute `result` holds the run so far. The message says where it was saved.
    """

    def __init__(self, message: str, result: Result) -> None:
        """Store the run so far."""
        super().__init__(message)
        self.result = result


# Results of sweeps.


def _find_metric(metric: str, names: Collection[str]) -> str | None:
    """Return the entry of `names` that denotes a metric, or None.

    "test_accuracy" and "test.test_accuracy" stand for each other.
    """
    if metric in names:
        return metric
    short = str(metric).removeprefix("test.")
    matches = [name for name in names if short.startswith("test_") and name.rpartition(".")[2] == short]
    return matches[0] if len(matches) == 1 else None


def _leaves_by_label(trees: Mapping[str, PyTree]) -> dict[str, Any]:
    """Return the values of metrics by name, and the leaves of dict values by label."""
    leaves = {name: tree for name, tree in trees.items() if not isinstance(tree, Mapping)}
    for name, tree in trees.items():
        leaves.update(zip(measurements.labels(name, tree), jax.tree.leaves(tree), strict=True))
    return leaves


class Best(NamedTuple):
    """The point of a sweep with the best value, as `Sweep.best` returns it."""

    point: dict[str, Any]
    value: float
    """The metric's mean over seeds after the last step."""
    low: float
    """Lower end of the 95 % band of the mean; NaN with fewer than two seeds."""
    high: float
    """Upper end of the band."""
    edges: tuple[str, ...]
    """Names of the swept numbers whose best value is the smallest or largest tried.

    A better value may lie beyond that end of the grid.
    """
    ties: tuple[dict[str, Any], ...] = ()
    """Other points that are not known to be worse, ordered from best to worst.

    A point ties if the 95 % band of its seed-by-seed difference from the best point
    reaches 0. With one seed, a point ties if it has the same value.
    """


class Sweep(NamedTuple):
    """The result of `run.sweep`: P points, each with S seeds if the sweep has seeds."""

    points: tuple[dict[str, Any], ...]
    """{name: value or label} of each point; the last name changes fastest."""
    history: dict[str, tuple[np.ndarray, PyTree]]
    """The measurements of all points.

    They are {metric: (steps int64[m], values [P, m, ...] or [P, S, m, ...])}.
    """
    params: Params
    """[P, ...] or [P, S, ...]. The global parameters x after the last step."""
    num_steps: int
    """T, the number of steps of each run."""
    num_seeds: int | None
    """S; None without seeds."""
    num_programs: int
    """Number of compiled programs."""
    seconds: float
    """Wall-clock seconds of all steps, without compilation."""
    compile_seconds: float
    """Wall-clock seconds of compilation."""
    limits: Mapping[str, tuple[float, ...]] = MappingProxyType({})
    """{name: the ends of the tried range beyond which `build` accepts no value}."""
    final: Mapping[str, PyTree] = descriptions.Arguments()
    """{metric: [P, ...] or [P, S, ...]} after the last step, see `Result.final`."""

    def curves(self, metric: str = "objective") -> tuple[np.ndarray, np.ndarray]:
        """Return a metric's mean over workers, for each point and seed.

        The result is (steps int64[m], values float64[P, S, m]). Without seeds, S = 1.

        Args:
            metric: a name in `history`, or the name of a value within a metric, such as
                "test_accuracy".
        """
        curves = {
            label: (steps, leaf)
            for name, (steps, tree) in self.history.items()
            for label, leaf in _leaves_by_label({name: tree}).items()
        }
        steps, tree = curves[arguments.one_of("metric", _find_metric(metric, curves) or metric, curves)]
        values = np.asarray(tree, np.float64)
        values = values[:, None] if self.num_seeds is None else values
        return steps, values.reshape(*values.shape[:3], -1).mean(axis=3)

    def last(self, metric: str = "objective") -> np.ndarray:
        """Return the last value of a metric for each point and seed, float64[P, S].

        This is the `final` value if the metric has one, and otherwise the value in the
        last step. Runs that diverged get inf.

        Args:
            metric: the name of a metric, as in `curves`.
        """
        values = self.curves(metric)[1][:, :, -1]
        final = _leaves_by_label(self.final)
        if name := _find_metric(metric, final):
            values = np.asarray(final[name], np.float64).reshape(*values.shape, -1).mean(axis=2)
        leaves = [leaf.reshape(*values.shape, -1) for leaf in (values, *jax.tree.leaves(self.params))]
        return np.where(np.all([np.isfinite(leaf).all(axis=2) for leaf in leaves], axis=0), values, np.inf)

    def _costs(self, metric: str, maximize: bool | None = None) -> np.ndarray:
        """Return `last`, with the sign that makes lower values better."""
        last = self.last(metric)
        if maximize is None:  # not a user's "negative_accuracy"
            is_accuracy = re.fullmatch(r"(.*\.)?((test|val|validation|train|top_?\d+)_)*accuracy", metric)
            maximize = bool(is_accuracy and last.min() >= 0)
        return np.where(np.isfinite(last), -last, last) if arguments.flag("maximize", maximize) else last

    def _label(self, metric: str) -> str:
        """Return the heading of what `last` returns."""
        when = "after" if _find_metric(metric, _leaves_by_label(self.final)) else "in the last of"
        return f"{metric} {when} {self.num_steps} steps"

    def texts(self, place: int) -> dict[str, str]:
        """Return {name: value as text} for the point at index `place`, for display."""
        values = self.points[place].items()
        return {name: value if isinstance(value, str) else descriptions.as_text(value) for name, value in values}

    def best(self, metric: str | None = None, *, maximize: bool | None = None) -> Best:
        """Return the point with the best mean over seeds after the last step.

        Args:
            metric: the name of a metric, as in `curves`. The default is
                "weighted_objective" if it was measured, and "objective" otherwise.
            maximize: whether the highest value is the best. By default, only an
                accuracy, such as "test_accuracy", is maximised.

        Raises:
            ValueError: every run has diverged, or there is no such metric.
        """
        if metric is None:
            metric = "weighted_objective" if "weighted_objective" in self.history else "objective"
        costs = self._costs(metric, maximize)
        means = costs.mean(axis=1)
        best_index = int(np.argmin(means))
        if not np.isfinite(means[best_index]):
            raise ValueError(
                f"every run has diverged: metric = {metric!r} is not finite at any point; try smaller step sizes"
            )

        edges = []
        for name, value in self.points[best_index].items():
            tried = [point[name] for point in self.points]
            kinds = set(map(type, tried))  # two integers are usually alternatives, rather than the ends of a range
            has_range = kinds <= {int, float} and len(set(tried)) > (1 if float in kinds else 2)
            if has_range and value in (min(tried), max(tried)) and value not in self.limits.get(name, ()):
                edges.append(name)

        value, low, high = map(float, bands.of_metric(metric, self.last(metric)[best_index]))
        others = [
            other for other in np.argsort(means, kind="stable") if other != best_index and np.isfinite(means[other])
        ]
        excess = bands.of_mean((costs[others] - costs[best_index]).T)
        ties = compress(others, np.fmin(excess.low, excess.middle) <= 0)
        return Best(
            self.points[best_index], value, low, high, tuple(edges), tuple(self.points[other] for other in ties)
        )

    def to_frame(self) -> pd.DataFrame:
        """Return the history like `Result.to_frame`, plus a column per swept name."""
        history = {name: (steps, jax.tree.map(self._lanes, tree)) for name, (steps, tree) in self.history.items()}
        return measurements.frame(measurements.of_history(history, has_seeds=True), self.points)

    def _lanes(self, leaf: np.ndarray) -> np.ndarray:
        """Merge the axes of points and seeds.

        [P, S, m, ...] becomes [P S, m, ...], and [P, m, ...] stays as it is.
        """
        return leaf if self.num_seeds is None else leaf.reshape(-1, *leaf.shape[2:])


# Runs read back from their folders, which does not need the algorithm.

FINAL = "final.json"
SAMPLED = "sampled_objective"
"""Metric that `train` measures instead of a costly objective. Its values are on a sample,
so they are never compared with those of `objective`."""
AFTER_SAMPLED = ("objective", "weighted_objective")
"""Metrics that a run with `SAMPLED` measures only once, in a row with the step T."""


class StoredRun(NamedTuple):
    """The contents of a run folder, as `read` returns them."""

    folder: Path
    config: dict[str, Any]
    """The settings that determine the results: `run` in config.json, in today's format."""
    history: Curves
    """The measurements, {metric: (steps int64[m], values float64[S, m, e])}.

    A measurement consists of e numbers. Without seeds, S = 1.
    """
    final: Mapping[str, np.ndarray] = descriptions.Arguments()
    """The values after the last step, {metric: float64[S, e]}, see `Result.final`.

    The mapping is empty if the folder does not have these values.
    """

    @property
    def optimal_value(self) -> float | None:
        """The optimal value f* if the problem knows it, and None otherwise.

        A run records f* when it ends, or when the finished run is started again.
        """
        try:
            return float(json.loads((self.folder / FINAL).read_bytes())["optimal_value"])
        except (OSError, ValueError, TypeError, KeyError):
            return None

    @property
    def divergence(self) -> Divergence | None:
        """The position of the non-finite loss that stopped the run.

        It is None if no loss stopped the run, or if an earlier version did not record
        the position.
        """
        try:
            return Divergence(**json.loads((self.folder / run_folder.DIVERGENCE).read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            return None

    def to_frame(self) -> pd.DataFrame:
        """Return the history as a data frame, like `Result.to_frame`."""
        return measurements.frame(self.history)

    def name_of(self, metric: str) -> str | None:
        """Return the name under which the run measured a metric, or None if it did not.

        `metric` is the name of a function in `elastic_jax.metrics`.
        """
        if match := _find_metric(metric, self.history):
            return match
        for name, measure in self.config.get("measures", {}).items():
            if measure.get("part") == f"metrics.{metric}" and name in self.history:
                return str(name)
        return None

    def along(self, total: str, steps: np.ndarray) -> np.ndarray | None:
        """Return the value of a total before each of the given steps, float64[S, m].

        The result is None if the total was not measured. Between two measurements, the
        total is interpolated linearly. After the last measurement of an unfinished run,
        the total grows at its mean rate so far.

        Args:
            total: "total_gradients", "total_bits", "total_seconds", "total_examples",
                "total_epochs" or "total_rounds". Examples and epochs are derived from the
                gradients, and rounds from the method's period.
            steps: int64[m], the steps at which to read the total.
        """
        name = self.name_of(total)
        if name is None and total == "total_rounds":
            rounds = timetables.rounds_in(steps, self.config.get("arguments", {}))
            return None if rounds is None else rounds[None]
        if name is None:
            factor = self.config.get("per_gradient", {}).get(total)
            gradients = factor and self.along("total_gradients", steps)
            return None if gradients is None else factor * gradients
        measured, values = self.history[name]
        taken = np.append(0, measured + 1)  # row t is the sum of the steps 0, ..., t
        within = np.stack([np.interp(steps, taken, np.append(0.0, row)) for row in values[:, :, 0]])
        return within * np.maximum(1.0, steps / taken[-1])


def record_divergence(folder: Path | None, divergence: Divergence | None) -> None:
    """Write the file that `StoredRun.divergence` reads.

    The measurements alone may end before the loss becomes infinite.
    """
    if folder is None:
        return
    path = folder / run_folder.DIVERGENCE
    if divergence is None:
        path.unlink(missing_ok=True)
    else:
        run_folder.write_atomically(path, json.dumps(divergence._asdict()) + "\n")


def record_final(folder: Path, result: Result, optimal_value: float | None = None) -> None:
    """Write what `StoredRun.final` and `StoredRun.optimal_value` hold. Values that were added at this step stay."""
    rows = {name: (np.zeros(1), tree) for name, tree in result.final.items()}
    curves = measurements.of_history(rows, has_seeds=result.seed_strategy is not None)
    values = {name: curve[:, 0].astype(float).tolist() for name, (_, curve) in curves.items()}
    values = final_at(folder, result.num_steps) | values
    record = {"num_steps": result.num_steps, "values": values, "optimal_value": optimal_value}
    run_folder.write_atomically(folder / FINAL, texts.as_json(record))


def final_at(folder: Path, num_steps: int) -> dict[str, Any]:
    """Return the stored final values as lists [S, entries], if they are those after `num_steps` steps."""
    try:
        record = json.loads((folder / FINAL).read_bytes())
        return dict(record["values"]) if record["num_steps"] == num_steps else {}
    except (OSError, ValueError, TypeError, KeyError):  # a comparison says that they are missing
        return {}


def add_final(folder: Path, values: Mapping[str, np.ndarray]) -> None:
    """Add {name: [S, ...]} to the final values of a finished run."""
    record = json.loads((folder / FINAL).read_bytes())
    for name, array in values.items():
        record["values"].setdefault(name, array.reshape(len(array), -1).astype(float).tolist())
    run_folder.write_atomically(folder / FINAL, texts.as_json(record))


def add_rows(folder: Path, rows: Mapping[str, tuple[np.ndarray, PyTree]], *, has_seeds: bool) -> None:
    """Add measurements, as in `Result.history`, to a finished run. Further steps drop them."""
    measurements.append(folder / run_folder.METRICS, measurements.of_history(rows, has_seeds=has_seeds))


def num_measured_steps(curves: Curves) -> int:
    """Return the number of steps that a run has taken, as far as its measurements show."""
    names = curves.keys() - (AFTER_SAMPLED if SAMPLED in curves else ())
    return 1 + max((int(curves[name][0][-1]) for name in names if len(curves[name][0])), default=-1)


def _read_final(folder: Path, curves: Curves) -> dict[str, np.ndarray]:
    """Return the stored final values, unless the run has continued since."""
    return {name: np.array(values, float) for name, values in final_at(folder, num_measured_steps(curves)).items()}


def read(folder: Path | str) -> StoredRun:
    """Read a run folder, even while the run is in progress.

    Args:
        folder: the `run_dir` of `run.run` or `elastic-jax train`, written by any
            version of the library.

    Raises:
        ValueError: `folder` is not a run folder, or its files were changed.
        NewerFormat: the folder was written by a later version.
    """
    path = arguments.folder("folder", folder)
    record = run_folder.read_run_record(path)
    table = path / run_folder.METRICS
    if record is None or not table.exists():
        missing = run_folder.CONFIG if record is None else run_folder.METRICS
        raise ValueError(f"{path} is not a run folder: {missing} is missing")

    curves = measurements.curves(table)
    curves = measurements.of_file(table) if curves is None else curves
    return StoredRun(path, records.upgraded(record), curves, _read_final(path, curves))
