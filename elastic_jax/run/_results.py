"""Results of runs and sweeps, and of runs read back from their folders."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from itertools import compress
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np

from elastic_jax import bands, optimizers
from elastic_jax._core import arguments, descriptions
from elastic_jax._io import texts
from elastic_jax._methods import stored
from elastic_jax.base import Params, PyTree
from elastic_jax.run._storage import measurements, run_folder
from elastic_jax.run._storage.measurements import Curves

if TYPE_CHECKING:
    import pandas as pd


class Divergence(NamedTuple):
    """Position of the first non-finite loss."""

    step: int
    worker: int
    seed: int | None


class Result(NamedTuple):
    """The result of a run. With seeds, `state`, `params` and the values in `history` have a seed axis first."""

    state: PyTree
    """The algorithm's state after the last step; with several processes, read it with `devices.gather`."""
    params: Params
    """[...] or [S, ...]. The global parameters x after the last step, on the devices. With several processes, each
    has them whole, unless they exceed 1 MiB and several devices share a worker; `devices.gather` reads them always."""
    history: dict[str, tuple[np.ndarray, PyTree]]
    """{metric: (steps int64[m], values [m, ...] or [S, m, ...])}."""
    num_steps: int
    """Steps taken since the start of the run, including those before it was resumed."""
    seconds: float
    """Wall-clock seconds of this call's steps, without compilation."""
    compile_seconds: float
    """Wall-clock seconds of compilation; near 0 if an earlier run has compiled the same program."""
    divergence: Divergence | None
    """The first non-finite loss, if any was noticed."""
    seed_strategy: str | None
    """"vmap" or "loop"; None without seeds."""
    num_failures: int
    """Number of messages that were decoded wrongly: `Info.num_failures`, summed over steps and seeds."""
    final: Mapping[str, PyTree] = descriptions.Arguments()
    """{metric: [...] or [S, ...]} at `model_params`, of those that are `metrics.objective`, `evaluate`, `grad_norm_sq`
    or `curvature`; empty if the run ended early. The last row of `history` is from before the last step."""

    @property
    def model_params(self) -> Params:
        """[...] or [S, ...]. The parameters to evaluate: those of the server or the outer optimiser, else `params`.

        With a schedule-free optimiser, they are `optimizers.evaluation_params` of these.
        """
        read = optimizers.evaluation_params if self.seed_strategy is None else jax.vmap(optimizers.evaluation_params)
        return read(stored.model(self.state, self.params), self.state)

    @property
    def stored_params(self) -> Params:
        """[...] or [S, ...]. The parameters of the server, else of the first present worker: those to save or export.

        `params` is x, which with error feedback, local steps or late messages is a virtual iterate that no machine has.
        """
        return stored.params(self.state, self.params, axis=int(self.seed_strategy is not None))

    def to_frame(self) -> pd.DataFrame:
        """Return the history as a data frame: one number a row, with the columns step, seed, metric, entry and value.

        `seed` is 0 in a run without seeds. `entry` is the index of a number within its measurement, e.g. the worker. A
        metric that returns a tree has one name for each leaf, e.g. 'evaluate.test_accuracy'.

        Raises:
            ImportError: pandas is not installed.
        """
        return measurements.frame(measurements.of_history(self.history, has_seeds=self.seed_strategy is not None))


class Diverged(FloatingPointError):  # noqa: N818  (it names what happened, as KeyboardInterrupt does)
    """A loss was not finite. `divergence` says where; `result` is the run up to and including that step."""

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
    """The run was stopped by Ctrl-C or SIGTERM. `result` is the run so far; the message says where it was saved."""

    def __init__(self, message: str, result: Result) -> None:
        """Store the run so far."""
        super().__init__(message)
        self.result = result


# Results of sweeps.


def _find_metric(metric: str, names: Collection[str]) -> str | None:
    """Return a metric's name among these; "test_accuracy" and "test.test_accuracy" stand for each other."""
    if metric in names:
        return metric
    short = str(metric).removeprefix("test.")
    matches = [name for name in names if short.startswith("test_") and name.rpartition(".")[2] == short]
    return matches[0] if len(matches) == 1 else None


def _leaves_by_label(trees: Mapping[str, PyTree]) -> dict[str, Any]:
    """Return the values of metrics by their names, and the leaves of those that are dicts by their labels."""
    leaves = {name: tree for name, tree in trees.items() if not isinstance(tree, Mapping)}
    for name, tree in trees.items():
        leaves.update(zip(measurements.labels(name, tree), jax.tree.leaves(tree), strict=True))
    return leaves


class Best(NamedTuple):
    """The point with the best value."""

    point: dict[str, Any]
    value: float
    """Mean over seeds after the last step."""
    low: float
    """Lower end of the 95 % band of the mean; NaN with fewer than two seeds."""
    high: float
    """Upper end of the band."""
    edges: tuple[str, ...]
    """Names of numbers whose best value is the smallest or largest one tried, so that a better one may lie beyond."""
    ties: tuple[dict[str, Any], ...] = ()
    """Other points that are not known to be worse, the better ones first: the 95 % band of their difference to this
    one, seed by seed, reaches 0. With one seed, those with the same value."""


class Sweep(NamedTuple):
    """The result of `run.sweep`: P points, each with S seeds if there are any."""

    points: tuple[dict[str, Any], ...]
    """{name: value or label} of each point; the last name changes fastest."""
    history: dict[str, tuple[np.ndarray, PyTree]]
    """{metric: (steps int64[m], values [P, m, ...] or [P, S, m, ...])}."""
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
    """{name: smallest and largest values tried, where `build` accepts none beyond them}."""
    final: Mapping[str, PyTree] = descriptions.Arguments()
    """{metric: [P, ...] or [P, S, ...]} after the last step, see `Result.final`."""

    def curves(self, metric: str = "objective") -> tuple[np.ndarray, np.ndarray]:
        """Return the mean of a metric over workers: (steps int64[m], values float64[P, S, m]); S = 1 without seeds.

        Args:
            metric: a name in `history`, or that of a value within a metric, such as "test_accuracy".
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
        """Return a metric's `final` value, or else that in the last step, float64[P, S]; inf for runs that diverged.

        Args:
            metric: as in `curves`.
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
        """Return {name: value as text} of one point, for display."""
        values = self.points[place].items()
        return {name: value if isinstance(value, str) else descriptions.as_text(value) for name, value in values}

    def best(self, metric: str | None = None, *, maximize: bool | None = None) -> Best:
        """Return the point with the best mean over seeds after the last step.

        Args:
            metric: as in `curves`; default "weighted_objective" if it was measured,
                otherwise "objective".
            maximize: whether the highest is the best; by default only of an accuracy, such as "test_accuracy".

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
        """Return the history as a data frame like `Result.to_frame`, with one more column for each swept name."""
        history = {name: (steps, jax.tree.map(self._lanes, tree)) for name, (steps, tree) in self.history.items()}
        return measurements.frame(measurements.of_history(history, has_seeds=True), self.points)

    def _lanes(self, leaf: np.ndarray) -> np.ndarray:
        """Merge the axes of points and seeds: [P, m, ...] or [P, S, m, ...] -> [P S, m, ...]."""
        return leaf if self.num_seeds is None else leaf.reshape(-1, *leaf.shape[2:])


# Runs read back from their folders, which does not need the algorithm.

FINAL = "final.json"
FUNCTIONS = {
    "loss": "_loss",
    "objective": "_objective",
    "total_bits": "_bits_sent",
    "total_seconds": "_elapsed",
}
"""Function names by which format 1 records these metrics."""


class StoredRun(NamedTuple):
    """The contents of a run folder."""

    folder: Path
    config: dict[str, Any]
    """The settings that determine the results: `run` in config.json."""
    history: Curves
    """{metric: (steps int64[m], values float64[S, m, e])}, with e numbers in a measurement; S = 1 without seeds."""
    final: Mapping[str, np.ndarray] = descriptions.Arguments()
    """{metric: float64[S, e]} after the last step, see `Result.final`; empty if the folder does not have them."""

    @property
    def optimal_value(self) -> float | None:
        """f*, if the problem knows it; a run records it when it ends, or when it is started again after that."""
        try:
            return float(json.loads((self.folder / FINAL).read_bytes())["optimal_value"])
        except (OSError, ValueError, TypeError, KeyError):
            return None

    @property
    def divergence(self) -> Divergence | None:
        """The non-finite loss that has stopped the run; None if none has, or an earlier version did not record it."""
        try:
            return Divergence(**json.loads((self.folder / run_folder.DIVERGENCE).read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            return None

    def to_frame(self) -> pd.DataFrame:
        """Return the history as a data frame, like `Result.to_frame`."""
        return measurements.frame(self.history)

    def name_of(self, metric: str) -> str | None:
        """Return the name under which the run has measured a metric of `elastic_jax.metrics`; None if it has not."""
        if match := _find_metric(metric, self.history):
            return match
        for name, measure in self.config.get("measures", {}).items():
            if measure.get("part") == f"metrics.{metric}" and name in self.history:
                return str(name)
        for name, recorded in self.config.get("metrics", {}).items():
            measure = recorded.get("measure")
            function_name = measure.get("function", measure.get("per_step")) if isinstance(measure, dict) else measure
            if function_name == FUNCTIONS.get(metric, "") and name in self.history:
                return str(name)
        return None

    def along(self, total: str, steps: np.ndarray) -> np.ndarray | None:
        """Return the value of a total before each of these steps: [m] -> float64[S, m]; None if it was not measured.

        Between two measurements it is interpolated linearly. After the last one of a run that is not finished, it
        grows at its mean rate so far.

        Args:
            total: "total_gradients", "total_bits" or "total_seconds"; or
                "total_examples" or "total_epochs", which follow from the gradients.
            steps: int64[m].
        """
        name = self.name_of(total)
        if name is None:
            factor = self.config.get("per_gradient", {}).get(total)
            gradients = factor and self.along("total_gradients", steps)
            return None if gradients is None else factor * gradients
        measured, values = self.history[name]
        taken = np.append(0, measured + 1)  # row t is the sum of the steps 0, ..., t
        within = np.stack([np.interp(steps, taken, np.append(0.0, row)) for row in values[:, :, 0]])
        return within * np.maximum(1.0, steps / taken[-1])


def record_divergence(folder: Path | None, divergence: Divergence | None) -> None:
    """Write what `StoredRun.divergence` returns: the measurements alone may end before the loss is infinite."""
    if folder is None:
        return
    path = folder / run_folder.DIVERGENCE
    if divergence is None:
        path.unlink(missing_ok=True)
    else:
        run_folder.write_atomically(path, json.dumps(divergence._asdict()) + "\n")


def record_final(folder: Path, result: Result, optimal_value: float | None = None) -> None:
    """Write what `StoredRun.final` and `StoredRun.optimal_value` hold."""
    rows = {name: (np.zeros(1), tree) for name, tree in result.final.items()}
    curves = measurements.of_history(rows, has_seeds=result.seed_strategy is not None)
    values = {name: curve[:, 0].astype(float).tolist() for name, (_, curve) in curves.items()}
    record = {"num_steps": result.num_steps, "values": values, "optimal_value": optimal_value}
    run_folder.write_atomically(folder / FINAL, texts.as_json(record))


def add_final(folder: Path, values: Mapping[str, np.ndarray]) -> None:
    """Add {name: [S, ...]} to the final values of a finished run."""
    record = json.loads((folder / FINAL).read_bytes())
    for name, array in values.items():
        record["values"].setdefault(name, array.reshape(len(array), -1).astype(float).tolist())
    run_folder.write_atomically(folder / FINAL, texts.as_json(record))


def _read_final(folder: Path, curves: Curves) -> dict[str, np.ndarray]:
    """Return the stored final values, unless the run has continued since."""
    try:
        record = json.loads((folder / FINAL).read_text(encoding="utf-8"))
        is_current = record["num_steps"] == 1 + max(steps[-1] for steps, _ in curves.values() if len(steps))
        return {name: np.array(values, float) for name, values in record["values"].items() if is_current}
    except (OSError, ValueError, TypeError, KeyError):  # a comparison says that they are missing
        return {}


def read(folder: Path | str) -> StoredRun:
    """Read a run folder, even while the run is in progress.

    Args:
        folder: the `run_dir` of `run.run` or `elastic-jax train`, of any version.

    Raises:
        ValueError: it is not a run folder, or its files were changed.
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
    return StoredRun(path, record, curves, _read_final(path, curves))
