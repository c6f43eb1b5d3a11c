"""The runs to compare, and what they have measured."""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from elastic_jax import bands
from elastic_jax._core import arguments
from elastic_jax._metrics import crossings, weighting
from elastic_jax.bands import Band
from elastic_jax.run import _doubts, _results
from elastic_jax.run._results import AFTER_SAMPLED, SAMPLED, StoredRun
from elastic_jax.run._storage import run_folder
from elastic_jax.run._storage.measurements import Curves

TOTALS = {"total_gradients": "gradients", "total_bits": "Mbit sent", "total_seconds": "simulated seconds"}
"""Quantities other than steps for the horizontal axis, and the labels of their axes."""
UNITS = {"total_bits": 1e6}
GAP = "suboptimality"
"""The metric f - f*, which `with_gap` adds."""
_PART = r"(.*\.)?((test|val|validation|train|sampled|weighted|mean|worst|worker|client|top_?\d+)_)*"
_RISING = re.compile(rf"{_PART}(accuracy|bleu)|total_\w+")
_FALLING = re.compile(
    rf"{_PART}(loss|objective|(squared_)?error|perplexity|grad_norm_sq|(consistency|consensus)_distance_sq\w*)"
)
"""Names of the metrics whose direction is known."""


class Cost(NamedTuple):
    """A quantity that a run spends."""

    total: str | None
    """Name of its metric; None for steps, which are always known."""
    title: str
    """Label of its axis."""
    short: str
    """Name of its unit in headings."""
    unit: float = 1.0
    """The unit in whose multiples numbers are shown."""


COSTS = {
    "steps": Cost(None, "steps", "steps"),
    "gradients": Cost("total_gradients", TOTALS["total_gradients"], "gradients"),
    "bits": Cost("total_bits", TOTALS["total_bits"], "Mbit", UNITS["total_bits"]),
    "seconds": Cost("total_seconds", TOTALS["total_seconds"], "seconds"),
}
"""The horizontal axes that are shown by default."""
AXES = COSTS | {name: Cost(f"total_{name}", name, name) for name in ("examples", "epochs", "rounds")}
"""All choices for the horizontal axis."""
_FLAT = 0.01
"""Relative difference up to which two measurements count as equal.

A value between equal measurements is not rough, however many steps lie between them.
"""


def read(folders: Sequence[Path | str]) -> dict[str, StoredRun]:
    """Read stored runs into {name: run}.

    A run's name is the shortest end of its path that no other run has. A run whose
    problem knows f* gets the metric "suboptimality", f - f*.

    Args:
        folders: run folders, or folders that contain run folders. All runs in such a
            folder are read.

    Raises:
        ValueError: a folder does not contain a run, or is given twice.
    """
    requested = [arguments.folder("folder", folder).absolute() for folder in folders]
    for path in requested:
        if requested.count(path) > 1:
            raise ValueError(f"{path} is given twice")

    paths = list(dict.fromkeys(path for folder in requested for path in _find_run_folders(folder) or [folder]))
    runs = {}
    for path in paths:
        run = _results.read(path)
        if "points" in (run.config.get("config") or {}):
            raise ValueError(f"{path} is part of a sweep; its results are in sweep.csv in the folder above")
        length = 1
        while any(other != path and other.parts[-length:] == path.parts[-length:] for other in paths):
            length += 1
        only_final = {
            name: (np.empty(0, int), last[:, None][:, :0])
            for name, last in run.final.items()
            if name not in run.history
        }
        history = run.history | only_final | _objective_of_diverged(run)
        runs[str(Path(*path.parts[-length:]))] = with_gap(run._replace(history=history))
    return runs


def _objective_of_diverged(run: StoredRun) -> Curves:
    """Return an objective of NaN for a run that diverged before its only pass."""
    if SAMPLED not in run.history or run.divergence is None:
        return {}
    values = np.full_like(run.history[SAMPLED][1][:, :1], np.nan)
    names = AFTER_SAMPLED if weighting.differ(objective_weights(run)) else ["objective"]
    return dict.fromkeys(names, (np.array([_doubts.num_steps(run)]), values))


def has_samples(runs: Mapping[str, StoredRun]) -> bool:
    """Return whether all runs have their curves from a sample, and not from the objective."""
    return all(SAMPLED in run.history for run in runs.values())


def is_below(values: np.ndarray, optimal_value: float) -> bool:
    """Return whether the objective has fallen below a problem's f*, which is then wrong; if so, warn."""
    if not np.any(values < optimal_value - 0.01 * abs(optimal_value) - 1e-6):
        return False
    warnings.warn(
        f"the objective falls to {np.nanmin(values):g}, below the problem's optimal_value = {optimal_value:g}, so "
        "f − f* is not shown",
        stacklevel=2,
    )
    return True


def gaps(values: np.ndarray, optimal_value: float) -> np.ndarray:
    """Return f - f*, but at least the rounding error of f.

    A logarithmic axis can then show the result. It is NaN if f* cannot be the minimum.
    """
    if is_below(values, optimal_value):
        return np.full(np.shape(values), np.nan)
    with np.errstate(over="ignore"):  # metrics.csv does not record the precision
        is_single = np.allclose(values, values.astype(np.float32), rtol=1e-8, atol=0, equal_nan=True)
    rounding_error = float(np.finfo(np.float32 if is_single else np.float64).eps) * abs(optimal_value)
    return np.asarray(np.maximum(values.astype(np.float64) - optimal_value, rounding_error))


def with_gap(run: StoredRun) -> StoredRun:
    """Return the run with the metric `GAP`, if it has measured f and knows f*."""
    name = run.name_of("objective")
    optimal_value = run.optimal_value
    if name is None or optimal_value is None or GAP in run.history:
        return run
    steps, values = run.history[name]
    if is_below(values, optimal_value):
        return run
    final = {GAP: gaps(run.final[name], optimal_value)} if name in run.final else {}
    return run._replace(
        history={**run.history, GAP: (steps, gaps(values, optimal_value))}, final={**run.final, **final}
    )


def convergence_metrics(runs: Mapping[str, StoredRun]) -> list[str]:
    """Return the names of the metrics f - f* and ‖∇f‖², each if all runs have it."""
    return [name for name in (GAP, "grad_norm_sq") if all(run.name_of(name) for run in runs.values())]


def objective_weights(run: StoredRun) -> np.ndarray | None:
    """Return the weights of the workers in what a run minimises; None if they are equal."""
    weights = run.config.get("objective_weights")
    return weights and np.array(weights)


def _find_run_folders(folder: Path) -> list[Path]:
    """Return the run folders inside a folder, sorted by name.

    The list is empty if the folder is itself a run folder. Runs without measurements
    are left out.
    """
    if (folder / run_folder.CONFIG).exists():
        return []
    return sorted(
        path.parent for path in folder.glob(f"*/{run_folder.METRICS}") if (path.parent / run_folder.CONFIG).exists()
    )


def shared_metric(runs: Mapping[str, StoredRun], metric: str | None = None) -> str:
    """Return the name of the metric to compare.

    The default is the first that all runs have measured of the objective, the sampled
    objective and the loss.

    Raises:
        ValueError: some run has not measured the metric.
    """
    for candidate in (metric,) if metric else ("objective", SAMPLED, "loss"):
        if all(run.name_of(candidate) for run in runs.values()):
            return candidate
    shared = set.intersection(*(set(run.history) for run in runs.values()))
    shared = {name for name in shared if not name.startswith("proofs.")}  # the many numbers behind each verdict
    missing_in = [name for name, run in runs.items() if not run.name_of(metric or "loss")]
    raise ValueError(
        f"metric = {metric or 'loss'!r} was not measured in {', '.join(missing_in)}; all runs have "
        f"{', '.join(sorted(shared)) or 'nothing in common'}"
    )


def shared_metrics(runs: Mapping[str, StoredRun], metric: str | Sequence[str] | None) -> list[str]:
    """Return the metrics to compare: one, or several; see `shared_metric`."""
    if metric is None or isinstance(metric, str):
        return [shared_metric(runs, metric)]
    return [shared_metric(runs, name) for name in metric]


def metric_curve(run: StoredRun, metric: str, most: int | None = None) -> tuple[np.ndarray, np.ndarray]:
    """Return steps int64[m] and the metric's mean over entries float64[S, m].

    For a figure, pass `most` to get at most that many points.
    """
    name = run.name_of(metric) or metric
    steps, values = _doubts.curve(run, name) if most is None else subsample(*_doubts.curve_for_plot(run, name), most)
    return steps, values.mean(axis=2)


def has_curve(run: StoredRun, metric: str) -> bool:
    """Return whether a run has measurements of a metric besides the final value."""
    steps, _ = run.history[run.name_of(metric) or metric]
    return bool(np.any(steps < _doubts.num_steps(run)))


def subsample(steps: np.ndarray, values: np.ndarray, most: int) -> tuple[np.ndarray, np.ndarray]:
    """Pick at most `most` measurements, including the last one.

    The shapes are [m], [S, m, ...] -> [k], [S, k, ...]. The picks are spread evenly,
    but at unequal distances. At equal distances, a periodic metric could look constant,
    such as the consistency distance between averagings.
    """
    if len(steps) <= most:
        return steps, values
    numbers = np.arange(most)
    offsets = numbers * (5**0.5 - 1) / 2 % 1  # multiples of the golden ratio, which are far from any period
    indices = np.append(((numbers + offsets) * len(steps) / most).astype(int)[:-1], len(steps) - 1)
    indices = np.unique(indices)
    return steps[indices], values[:, indices]


def final_band(run: StoredRun, metric: str, mean_of_last: int = 1) -> Band:
    """Return the mean over seeds of `last_values`, with its band."""
    values = last_values(run, metric, mean_of_last)
    return Band(*(np.asarray(np.nan),) * 3) if values is None else bands.of_metric(metric, values)


def last_values(run: StoredRun, metric: str, mean_of_last: int = 1) -> np.ndarray | None:
    """Return each seed's mean of a metric's last measurements, float64[S].

    The result is None if the run diverged and did not measure the metric then.

    Raises:
        ValueError: the run has fewer measurements.
    """
    steps, values = metric_curve(run, metric)
    diverged_at = _doubts.diverged_at(run)
    if diverged_at is not None and (steps[-1] < diverged_at or run.divergence is not None):
        return None
    if mean_of_last == 1:
        return values[:, -1]
    if len(steps) > 2 and steps[-1] - steps[-2] == 1 < steps[-2] - steps[-3]:  # before and after the last step
        values = np.delete(values, -2, axis=1)
    values = values[:, np.argmax(~np.isnan(values).all(axis=0)) :]  # it may have been measured only in the end
    if values.shape[1] < mean_of_last:
        found = f"{run.folder} has {values.shape[1]} measurements of {metric}"
        raise ValueError(f"mean_of_last = {mean_of_last} is out of range; {found}")
    return values[:, -mean_of_last:].mean(axis=1)


def is_finite(run: StoredRun) -> bool:
    """Return whether the run is known not to have diverged.

    The result is False if the run measured neither the loss nor the objective.
    """
    return any(map(run.name_of, ("loss", "objective"))) and _doubts.diverged_at(run) is None


def cumulative_cost(run: StoredRun, cost: str, steps: np.ndarray) -> np.ndarray | None:
    """Return what a run had spent before each of the steps [m], as float64[S, m].

    The result is None if the cost was not measured. Seconds count as not measured if
    they are all 0, since no clock has simulated them.
    """
    total = AXES[cost].total
    if total is None:
        return steps.astype(float)[None]
    end = run.along(total, np.array([_doubts.num_steps(run)]))
    return None if end is None or (cost == "seconds" and not end.any()) else run.along(total, steps)


def value_at_budget(run: StoredRun, metric: str, cost: str, amount: float) -> Band | None:
    """Return a metric's mean over seeds and its band, once a run had spent an amount.

    The result is NaN if the run had ended before, ∞ if it had diverged, and None if the
    cost was not measured.
    """
    steps, values = metric_curve(run, metric)
    # the last measurement of a finished run is that of its last step; in other runs, nothing is known beyond it
    end = _doubts.num_steps(run) if _doubts.early_end(run) is None else steps[-1]
    amounts = cumulative_cost(run, cost, steps)
    ends = cumulative_cost(run, cost, np.array([end]))
    if amounts is None or ends is None or not has_curve(run, metric):
        return None
    if amount > ends.mean():
        return Band(*(np.asarray(np.nan if _doubts.diverged_at(run) is None else np.inf),) * 3)

    is_positive = not np.any(values <= 0)  # losses fall by a factor rather than by a difference
    heights = np.log(values) if is_positive else values
    seeds = zip(np.broadcast_to(amounts, values.shape), heights, strict=True)
    reached = np.array([_interpolate(amount, *curve) for curve in seeds])
    if is_positive:
        reached = np.exp(reached)
    return bands.of_metric(metric, reached) if np.isfinite(reached).all() else Band(*(np.asarray(np.inf),) * 3)


def _interpolate(x: float, xs: np.ndarray, values: np.ndarray) -> float:
    """Interpolate the finite measurements at `x`: [m], [m] -> [].

    The result is ∞ if none of the later measurements is finite.
    """
    finite_xs, finite_values = crossings.drop_non_finite(xs, values)
    if not finite_values.size or (x > finite_xs[-1] and not np.isfinite(values[-1])):
        return np.inf
    return float(np.interp(x, finite_xs, finite_values))


def rough_value(run: StoredRun, metric: str, cost: str, amount: float) -> tuple[int, int] | None:
    """Return the steps of the measurements between which an amount was spent.

    The result is None unless these measurements are far apart and their values differ.
    """
    steps, means = crossings.drop_non_finite(*_doubts.mean_curve(run, metric))
    amounts = cumulative_cost(run, cost, steps)
    if amounts is None or np.any(amounts.mean(axis=0) == amount):
        return None
    index = int(np.searchsorted(amounts.mean(axis=0), amount))
    if not 0 < index < len(steps) or math.isclose(means[index - 1], means[index], rel_tol=_FLAT):
        return None
    between = int(steps[index - 1]), int(steps[index])
    return between if crossings.are_far_apart(*between) else None


def cost_to_reach(run: StoredRun, metric: str, goal: float, cost: str, *, rises: bool) -> Band | None:
    """Return what a run had spent when it first reached a goal, with a band.

    The goal applies to the metric's mean over seeds. Between two measurements, the
    logarithm of a positive metric is interpolated.

    The result is ∞ if the run did not reach the goal, and None if the cost was not
    measured. The band is missing if leaving out one seed would keep the mean from
    reaching the goal.
    """
    steps, values = metric_curve(run, metric)
    amounts = cumulative_cost(run, cost, steps)
    if amounts is None or not has_curve(run, metric):
        return None
    pairs = np.stack([np.broadcast_to(amounts, values.shape), values], axis=1)
    return bands.of_time(lambda means: crossings.first_crossing(goal, means[0], means[1], rises=rises), pairs)


def rough_crossing(run: StoredRun, metric: str, goal: float, *, rises: bool) -> tuple[int, int] | None:
    """Return the steps of the measurements around reaching a goal, if far apart."""
    between = crossings.rough_bracket(goal, *_doubts.mean_curve(run, metric), rises=rises)
    return between and (int(between[0]), int(between[1]))


def has_to_rise(metric: str, sign: str | None) -> bool:
    """Return whether a metric reaches a goal from below; `sign` is ">=", "<=", or None to go by its name."""
    if sign is not None:
        return arguments.one_of(f"sign of {metric} in `reach`", sign, (">=", "<=")) == ">="
    rises, falls = (bool(names.fullmatch(metric)) for names in (_RISING, _FALLING))
    if not (rises or falls or metric == GAP):
        raise ValueError(
            f"it is not known whether {metric!r} has to rise or to fall to its goal; write --reach '{metric}>=VALUE' "
            f"or '{metric}<=VALUE', and in Python ({metric!r}, '>=', value) or ({metric!r}, '<=', value)"
        )
    return rises
