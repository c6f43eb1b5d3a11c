"""Loss curves, and the time in which a method reaches a loss."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

import numpy as np

from elastic_jax import bands
from elastic_jax._core import arguments
from elastic_jax._io import csv_tables, files
from elastic_jax._metrics import crossings
from elastic_jax.planning._rows import Row
from elastic_jax.run import StoredRun, _doubts
from elastic_jax.run._results import SAMPLED

Curve: TypeAlias = tuple[np.ndarray, np.ndarray]
"""Steps and the loss after them, float[m] each."""
_METRICS = ("objective", "loss")
_NOT_FINITE = ("nan", "inf", "infinity")


def loss_curve(stored: StoredRun) -> Curve:
    """Return a run's mean objective over its steps, or else its training loss.

    The curve of a run that has diverged ends with a loss that is not finite.
    """
    metric = _loss_metric(stored)
    if metric is None:
        raise ValueError(f"{stored.folder} has measured neither the objective nor the loss")
    steps, losses = _doubts.mean_curve(stored, metric)
    diverged_at = _doubts.diverged_at(stored)
    if diverged_at is None:
        return steps, losses
    return np.append(steps[steps < diverged_at], diverged_at), np.append(losses[steps < diverged_at], np.nan)


def _loss_metric(run: StoredRun) -> str | None:
    return next((name for name in _METRICS if run.name_of(name)), None)


def curves_from_csv(path: str | os.PathLike[str], rows: Sequence[Row]) -> list[Curve]:
    """Read a loss curve for each row from a table, such as a published scaling law.

    Args:
        path: a CSV file with the columns `algorithm`, `period`, `steps` and `loss`. The
            steps of a curve must increase. A loss may be nan or inf.
        rows: the rows from `plan`.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is invalid, or the file does not have a curve for one of the
            rows. The message gives the number of an invalid line.
    """
    file = files.expand_path(path)
    points = _read_curves(file)
    for row in rows:
        if (row.algorithm, row.period) not in points:
            raise ValueError(
                f"{file} does not have a curve for {row.algorithm} with period {row.period}; "
                "it must have one for each method"
            )
    return [tuple(np.transpose(points[row.algorithm, row.period])) for row in rows]


def periods_of_curves(
    path: str | os.PathLike[str], variants: Sequence[str] = (), periods: Sequence[int] = ()
) -> dict[str, list[int]]:
    """Return {variant: periods} for the methods that have loss curves in a table.

    Pass the result to `plan` as `periods`.

    Args:
        path: the CSV file, as in `curves_from_csv`.
        variants: the variants to keep; by default all in the table.
        periods: the periods to keep; by default all in the table. A period that the
            table does not have for any variant is returned for all variants, so that
            `curves_from_csv` reports it.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is invalid. The message gives its number.
    """
    by_variant: dict[str, list[int]] = {}
    for algorithm, period in _read_curves(files.expand_path(path)):
        by_variant.setdefault(algorithm, []).append(period)
    by_variant = {name: by_variant.get(name, []) for name in variants or by_variant}
    if not periods:
        return by_variant
    known = {period for available in by_variant.values() for period in available}
    return {
        name: [period for period in periods if period in available or period not in known]
        for name, available in by_variant.items()
    }


def _read_curves(file: Path) -> dict[tuple[str, int], list[tuple[float, float]]]:
    """Return {(variant, period): (steps, loss) of each line}."""
    points: dict[tuple[str, int], list[tuple[float, float]]] = {}
    table = csv_tables.Table(file, "the columns ('algorithm', 'period', 'steps', 'loss')")
    columns = table.find(
        csv_tables.Column(("algorithm",), str, valid="the name of a variant"),
        csv_tables.Column(("period",), np.int64, 1, 2**53, "an integer >= 1"),
        csv_tables.Column(("steps",), low=0, valid="a number >= 0", aliases=csv_tables.STEP.pattern, is_count=True),
        csv_tables.Column(
            ("loss",), low=-math.inf, high=math.inf, valid="a number, or nan or inf", word=_parse_non_finite
        ),
    )
    values = table.read(columns)
    names = list(table.words)
    for row, (name, period, steps, loss) in enumerate(zip(*(column.tolist() for column in values), strict=True)):
        curve = points.setdefault((names[name], period), [])
        if curve and steps <= curve[-1][0]:
            raise table.error(
                row, f"steps = {steps:.10g}; it must be above the {curve[-1][0]:.10g} before it in its curve"
            )
        curve.append((steps, loss if math.isfinite(loss) else math.nan))
    return points


def _parse_non_finite(cell: str) -> float:
    return math.inf if cell.lower().lstrip("+-") in _NOT_FINITE else math.nan


class ToLoss(NamedTuple):
    """The time that a method needs to reach a loss."""

    loss: float
    steps: float | None
    """Number of steps to the loss; None if the curve does not reach it.

    The number is interpolated between two measurements, as in `comparisons.compare`.
    """
    seconds: float | None
    """Simulated seconds of these steps."""
    between: tuple[float, float] | None = None
    """Steps of the measurements before and after the loss was reached, if far apart.

    `steps` and `seconds` are then rough: the true number of steps can lie anywhere in
    this range.
    """
    reason: str | None = None
    """The reason why `steps` is None, such as "diverged at step 12"; otherwise None.

    It is worded to follow the method's name.
    """
    band: tuple[float, float] | None = None
    """Ends of the 95 % band of `steps` over the seeds of a run.

    It is None with one seed, and if `steps` is rough.
    """
    remarks: tuple[str, ...] = ()
    """Warnings, such as "has measured only 100 of its 500 steps".

    Each is worded to follow the method's name.
    """

    def range_of_seconds(self) -> tuple[float, float]:
        """Return the least and the most seconds that `between` or `band` allows.

        Both are ∞ if the loss is not reached.
        """
        if self.steps is None or self.seconds is None:
            return math.inf, math.inf
        low, high = self.between or self.band or (self.steps, self.steps)
        return (low / self.steps * self.seconds, high / self.steps * self.seconds) if self.steps else (0.0, 0.0)


def to_loss(rows: Sequence[Row], curves: Sequence[Curve | StoredRun], loss: float | None = None) -> list[ToLoss]:
    """Return the seconds in which each method reaches a loss.

    Args:
        rows: the rows from `plan` or `plan_run`.
        curves: one loss curve for each row. A curve is a run from `run.read`, or a pair
            of steps and the losses after them, float[m] each. Runs are compared by the
            objective, by the sampled objective if all have that, or by the training
            loss if only that was measured in all runs.
            Non-finite losses are left out. If the last loss is not finite, the method
            has diverged.
        loss: the loss to reach. The default is the lowest loss that all curves reach.
            It ignores curves that diverge or do not fall, unfinished runs, and runs
            whose problem differs from the majority's.

    Raises:
        TypeError, ValueError: `loss` is not a finite number, the numbers of rows and
            curves differ, or no curve has a finite loss from which to take the default.
    """
    if len(rows) != len(curves):
        raise ValueError(f"curves has {len(curves)} curves; it must have one for each of the {len(rows)} rows")
    runs = [curve for curve in curves if isinstance(curve, StoredRun)]
    shared = next((name for name in _METRICS if all(run.name_of(name) for run in runs if _loss_metric(run))), None)
    if all(isinstance(curve, StoredRun) and SAMPLED in curve.history for curve in curves):
        shared = SAMPLED
    problems = iter(_doubts.problem_mismatch_warnings(runs))
    histories = [
        _history_from_run(curve, shared, next(problems))
        if isinstance(curve, StoredRun)
        else _history_from_curve(*curve)
        for curve in curves
    ]
    goal = _default_goal(histories) if loss is None else arguments.real("loss", loss)
    return [_time_to_goal(goal, history, row.seconds_per_step) for row, history in zip(rows, histories, strict=True)]


class _LossHistory(NamedTuple):
    """The losses of a method, with what is known about them."""

    steps: np.ndarray
    """[m]."""
    losses: np.ndarray
    """float64[S, m]."""
    early_end: str | None
    remarks: tuple[str, ...] = ()
    remedy: str = "give more points of the curve there"
    has_other_problem: bool = False

    def means(self) -> np.ndarray:
        """Return the mean over seeds: float64[m]."""
        return self.losses.mean(axis=0)

    def falls(self) -> bool:
        """Return whether the curve ends below its start.

        A single loss that was measured after some steps counts as falling.
        """
        steps, means = crossings.drop_non_finite(self.steps, self.means())
        return bool(steps[0] > 0 if len(steps) == 1 else len(steps) and means[-1] < means[0])


def _history_from_curve(steps: np.ndarray, losses: np.ndarray) -> _LossHistory:
    steps = np.asarray(steps)
    losses = np.asarray(losses, np.float64)
    diverged_at = crossings.divergence_step(steps, losses)
    return _LossHistory(steps, losses[None], None if diverged_at is None else f"diverged by step {diverged_at:.0f}")


def _history_from_run(run: StoredRun, shared_metric: str | None, other_problem: str | None) -> _LossHistory:
    metric = _loss_metric(run)
    if metric is None:
        return _LossHistory(np.empty(0), np.empty((1, 0)), "has measured neither the objective nor the loss")
    remarks = [] if other_problem is None else [other_problem]
    if shared_metric == SAMPLED:
        remarks.append(f"has a costly objective, so all runs are compared by {SAMPLED}, on a sample of their examples")
    elif metric == "loss":
        others = "all runs are compared" if shared_metric else "it is compared with the objective of others"
        remarks.append(f"has not measured the objective, so {others} by the loss of single batches, which is noisy")
    steps, values = run.history[str(run.name_of(shared_metric or metric))]
    return _LossHistory(
        steps,
        values.mean(axis=2),
        _doubts.early_end(run),
        tuple(remarks),
        _doubts.measure_more_often_hint(run),
        other_problem is not None,
    )


def _default_goal(histories: Sequence[_LossHistory]) -> float:
    """Return the lowest loss that all sound curves reach.

    If no curve is sound, the least doubtful curves are used.
    """
    flaws = {
        number: (not history.falls(), history.has_other_problem, history.early_end is not None)
        for number, history in enumerate(histories)
        if np.isfinite(history.means()).any()
    }
    if not flaws:
        raise ValueError("no curve has a finite loss; runs must have measured the objective or the loss")
    soundest = [histories[number] for number, flaw in flaws.items() if flaw == min(flaws.values())]
    return max(float(crossings.drop_non_finite(history.steps, history.means())[1].min()) for history in soundest)


def _time_to_goal(goal: float, history: _LossHistory, seconds_per_step: float) -> ToLoss:
    steps = history.steps
    means = history.means()
    remarks = list(history.remarks)
    known_steps, known = crossings.drop_non_finite(steps, means)
    num_gaps = np.sum(steps < known_steps.max(initial=-1)) - max(0, len(known) - 1)
    if num_gaps:
        remarks.append(f"is not finite in {num_gaps} of its {len(steps)} measurements, which are left out")

    crossing = bands.of_time(partial(crossings.first_crossing, goal, steps), history.losses)
    if not np.isfinite(crossing.middle):
        lowest = f"got no lower than {known.min():.6g} by step {known_steps[-1]:.0f}" if len(known) else "is empty"
        return ToLoss(goal, None, None, reason=history.early_end or lowest, remarks=tuple(remarks))

    between = crossings.rough_bracket(goal, steps, means)
    if between is not None:
        remarks.append(crossings.interpolation_warning(f"reached a loss of {goal:.4g}", between, history.remedy))
    if crossing.middle == 0:
        remarks.append(f"starts at a loss of {known[0]:.4g}, and so needs no step; choose a lower loss")
    if history.early_end is not None:
        remarks.append(f"reached the loss, but {history.early_end}")
    band = None if between is not None or np.isnan(crossing.low) else (float(crossing.low), float(crossing.high))
    num_steps = float(crossing.middle)
    return ToLoss(goal, num_steps, num_steps * seconds_per_step, between, None, band, tuple(remarks))
