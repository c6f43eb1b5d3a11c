"""The table of a comparison."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, cast

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._metrics import crossings, weighting
from elastic_jax._reports import abridged
from elastic_jax.bands import Band
from elastic_jax.comparisons import _runs, _settings
from elastic_jax.comparisons._runs import AXES, COSTS
from elastic_jax.run import _doubts
from elastic_jax.run._results import AFTER_SAMPLED, SAMPLED, StoredRun
from elastic_jax.tables import Column


class Row(NamedTuple):
    """The settings and results of one run in a comparison."""

    name: str
    settings: dict[str, str]
    """The settings in which the runs differ; "" if a run does not have a setting."""
    num_steps: int
    totals: dict[str, float | None]
    """The totals that the run has spent, as means over seeds; None if not measured.

    The keys are "total_gradients", "total_bits", "total_seconds", "total_examples",
    "total_epochs" and "total_rounds".
    """
    value: Band
    """The metric at its last measurement: the mean over seeds with its 95 % band.

    It is not finite after a divergence.
    """
    step_size: str = ""
    """The step size or the optimiser's learning rate; "" if it was not recorded."""
    values: Mapping[str, Band] = MappingProxyType({})
    """{metric: its last value, like `value`} for all metrics that are compared."""
    after: Mapping[tuple[str, str, float], Band | None] = MappingProxyType({})
    """{(metric, cost, amount): the metric when the run had spent this amount}.

    The value is NaN if the run had ended before, ∞ if it had diverged, and None if the
    cost was not measured.
    """
    reach: Mapping[tuple[str, float], Mapping[str, Band | None]] = MappingProxyType({})
    """{(metric, goal): {cost: what the run had spent when it reached the goal}}.

    The value is ∞ if the run did not reach the goal, and None if the cost was not
    measured.
    """
    rough: Mapping[tuple[str, float], tuple[int, int]] = MappingProxyType({})
    """{(metric, goal): steps of the measurements before and after reaching the goal}.

    A goal is listed only if these steps are far apart, so that `reach` is approximate.
    """
    undefined: frozenset[str] = frozenset()
    """The metrics in `values` that do not exist for the run's method.

    They are NaN although the run has not diverged.
    """
    num_seeds: int = 1
    """Number of seeds in the run's measurements."""
    rough_after: Mapping[tuple[str, str, float], tuple[int, int]] = MappingProxyType({})
    """Like `rough`, for the keys of `after`."""
    unfinished: str | None = None
    """The steps that `values` come from, such as "loss of step 90".

    It is None unless the run was stopped or is still in progress.
    """
    remarks: tuple[str, ...] = ()
    """Warnings, worded to follow the run's name, such as "diverged at step 12"."""
    seeds_share: str = ""
    """The things that the run's seeds share, such as "the start"; "" for one seed."""
    test_accuracy: Band | None = None
    """The last test accuracy, if it was measured and is not among `values`."""


def compare(
    runs: Mapping[str, StoredRun],
    metric: str | Sequence[str] | None = None,
    *,
    after: Sequence[tuple[str, float]] = (),
    reach: Sequence[tuple[str, float] | tuple[str, str, float]] = (),
    mean_of_last: int = 1,
) -> list[Row]:
    """Compare the settings and results of runs, and return one row for each run.

    Args:
        runs: {name: run}, as `read` returns it.
        metric: the name of a metric that all runs have measured, or several names. For
            the default, see `shared_metric`.
        after: budgets as pairs (cost, amount), such as ("bits", 1e9). The metrics are
            also compared when each run has spent that amount. A cost is "steps",
            "gradients", "bits", "seconds", "examples", "epochs" or "rounds", and an
            amount is > 0.
        reach: goals as pairs (metric, value), such as ("loss", 0.5). The runs are also
            compared by what they spent until the metric's mean over seeds reached that
            value. Losses, errors and distances have to fall to the goal, and accuracies
            to rise. For another metric, say which: ("reward", ">=", 10) or
            ("regret", "<=", 0.1).
        mean_of_last: the number of last measurements whose mean is a metric's value, >= 1.
    """
    arguments.positive_integer("mean_of_last", mean_of_last)
    metrics = _runs.shared_metrics(runs, metric)
    for cost, amount in after:
        arguments.one_of("cost in `after`", cost, AXES)
        arguments.positive_real(f"{cost} in `after`", amount)
    goals = {}
    for name, *sign, value in cast(Sequence[Any], reach):
        goal = name, arguments.real(f"{name} in `reach`", value)
        goals[goal] = _runs.has_to_rise(_runs.shared_metric(runs, name), sign[0] if sign else None)

    settings = _settings.of_runs({name: run.config for name, run in runs.items()})
    names = dict.fromkeys(key for run_settings in settings.values() for key in run_settings)
    differing = [key for key in names if len({run_settings.get(key, "") for run_settings in settings.values()}) > 1]

    shows_objective = bool({"objective", SAMPLED, weighting.METRIC, _runs.GAP} & set(metrics))
    weightings = dict(_weighting_remarks(runs)) if shows_objective else {}

    rows: list[Row] = []
    for (name, run), other_problem in zip(
        runs.items(), _doubts.problem_mismatch_warnings(list(runs.values())), strict=True
    ):
        num_steps = _doubts.num_steps(run)
        totals = {total: run.along(total, np.array([num_steps])) for total, *_ in AXES.values() if total}
        values = {metric: _runs.final_band(run, metric, mean_of_last) for metric in metrics}
        amounts = [(metric, *spent) for spent in after for metric in metrics]
        num_seeds = len(_runs.metric_curve(run, metrics[0])[1])
        has_accuracy = run.name_of("test_accuracy") not in (None, *map(run.name_of, metrics))
        row = Row(
            name=name,
            settings={key: settings[name].get(key, "") for key in differing},
            num_steps=num_steps,
            totals={total: None if spent is None else float(spent.mean()) for total, spent in totals.items()},
            value=values[metrics[0]],
            step_size=_settings.step_size(run.config),
            values=values,
            after={key: _runs.value_at_budget(run, *key) for key in amounts},
            reach={
                goal: {cost: _runs.cost_to_reach(run, *goal, cost, rises=rises) for cost in AXES}
                for goal, rises in goals.items()
            },
            rough={
                goal: between
                for goal, rises in goals.items()
                if (between := _runs.rough_crossing(run, *goal, rises=rises))
            },
            undefined=frozenset(
                metric for metric, value in values.items() if np.isnan(value.middle) and _runs.is_finite(run)
            ),
            num_seeds=num_seeds,
            rough_after={key: between for key in amounts if (between := _runs.rough_value(run, *key))},
            unfinished=_describe_unfinished(run, metrics),
            seeds_share=_doubts.shared_by_seeds(run.config) if num_seeds > 1 and "data" in run.config else "",
            test_accuracy=_runs.final_band(run, "test_accuracy") if has_accuracy else None,
        )
        remarks = [other_problem, weightings.get(name), *_remarks(row, run)]
        rows.append(row._replace(remarks=tuple(filter(None, remarks))))
    return rows


def _weighting_remarks(runs: Mapping[str, StoredRun]) -> Iterator[tuple[str, str]]:
    """Yield (name, warning) for the runs that an objective cannot rank."""
    weights = {name: _runs.objective_weights(run) for name, run in runs.items()}
    for name, run in runs.items():
        first = next(iter(runs))
        if weighting.differ(weights[name], weights[first]):
            yield name, f"and {first} weight the workers differently, {weighting.NO_RANKING}"
        elif weighting.differ(weights[name]) and not (run.name_of(weighting.METRIC) or SAMPLED in run.history):
            yield name, "weights its workers unequally, so it does not minimise the objective, which gives no ranking"


def _describe_unfinished(run: StoredRun, metrics: Sequence[str]) -> str | None:
    if _doubts.early_end(run) is None or _doubts.diverged_at(run) is not None:
        return None
    return ", ".join(f"{name} of step {_runs.metric_curve(run, name)[0][-1]}" for name in metrics)


def _remarks(row: Row, run: StoredRun) -> Iterator[str | None]:
    end = _doubts.early_end(run)
    yield f"{end}; the table has its {row.unfinished}" if row.unfinished else end
    if early := [name for name in row.values if _doubts.lacks_final(run, name)]:
        yield f"has its {', '.join(early)} from before the last step; start the same run again to add the final values"
    for name in dict.fromkeys(key[0] for key in (*row.values.items(), *row.reach) if not _runs.has_curve(run, key[0])):
        hint = f"; --measure {name} gives a curve" if name == "test_accuracy" else ""
        if SAMPLED in run.history and name in (*AFTER_SAMPLED, _runs.GAP):
            if SAMPLED in row.values and name not in {metric for metric, _ in row.reach}:
                continue
            hint = f"; its curve is {SAMPLED}, and --measure-every gives a whole one"
        yield f"has its {name} only after the last step{hint}"
    reached = [(f"reached {name} {goal:g}", between) for (name, goal), between in row.rough.items()]
    spent = {f"had spent {amount:g} {cost}": between for (_, cost, amount), between in row.rough_after.items()}
    for what, between in (*reached, *spent.items()):
        yield crossings.interpolation_warning(what, between, _doubts.measure_more_often_hint(run))
    for (name, goal), costs in row.reach.items():
        if (steps := costs["steps"]) is not None and steps.middle == 0:
            yield f"has reached {name} {goal:g} before its first step"


def table(
    rows: Sequence[Row], *, x: str | None = None, has_settings: bool = True, only: Sequence[str] = ()
) -> list[Column]:
    """Return the columns of a comparison, for `tables.save`.

    Columns without any value are left out.

    Args:
        rows: at least one row from `compare`.
        x: the only cost to show, see `compare`. None shows steps, gradients, bits and
            seconds.
        has_settings: whether to include the settings in which the runs differ.
        only: the columns to return, in this order, named by their headings in CSV
            files, such as "name". With (), all columns are returned.
    """
    costs = COSTS if x is None else {x: AXES[arguments.one_of("x", x, AXES)]}
    columns = [Column("run", [row.name for row in rows], plain_heading="name")]
    if has_settings:
        texts = [
            " ".join(f"{name}={text}" for name, text in row.settings.items() if text and name != "step_size")
            for row in rows
        ]
        columns.append(
            Column("started with", list(map(abridged.with_short_form, texts, abridged.shorten_schedules(texts))))
        )
    columns.append(Column("step size", [row.step_size for row in rows], plain_heading="step_size"))
    for cost in costs.values():
        totals = [row.num_steps if cost.total is None else row.totals[cost.total] for row in rows]
        amounts = [None if cost.short == "seconds" and not total else total for total in totals]  # 0 without a clock
        columns.append(Column(cost.title, amounts, cost.unit, plain_heading=cost.total or "num_steps"))
    for name in rows[0].values:
        cells = ["–" if name in row.undefined else row.values[name] for row in rows]
        columns.append(Column(name, cells, undefined="diverged"))

    for key in rows[0].after:
        name, cost_name, amount = key
        heading = f"{name} after {amount / AXES[cost_name].unit:g} {AXES[cost_name].short}"
        plain = f"{name} after {amount:g} {cost_name}"
        reached = [row.after[key] for row in rows]
        rough = [key in row.rough_after for row in rows]
        columns.append(Column(heading, reached, undefined="ended before", plain_heading=plain, is_rough=rough))
    for goal in rows[0].reach:
        measured = [cost_name for cost_name in costs if any(row.reach[goal][cost_name] is not None for row in rows)]
        for cost_name in [cost_name for cost_name in measured if cost_name in ("bits", "seconds")] or measured:
            heading, plain = (f"{unit} to {goal[0]} {goal[1]:g}" for unit in (AXES[cost_name].short, cost_name))
            spent = [row.reach[goal][cost_name] for row in rows]
            rough = [goal in row.rough for row in rows]
            columns.append(Column(heading, spent, AXES[cost_name].unit, "–", "not reached", plain, rough))

    if len({row.num_seeds for row in rows}) > 1:
        columns.append(Column("seeds", [row.num_seeds for row in rows]))
    columns.append(Column("unfinished", [row.unfinished or "" for row in rows]))
    columns.append(Column("test_accuracy", [row.test_accuracy for row in rows], undefined="diverged"))
    columns.append(Column("seeds share", [row.seeds_share for row in rows], is_note=True))
    if any(weighting.NO_RANKING in remark for row in rows for remark in row.remarks):
        note = "give no ranking: the methods minimise different functions"
        columns.append(Column("objectives", [note] * len(rows), is_note=True))

    filled = [column for column in columns if any(cell not in (None, "") for cell in column.cells)]
    named = {column.plain_heading or column.heading: column for column in filled}
    return [named[arguments.one_of("column", name, named)] for name in only] or filled


def without_equal(columns: Sequence[Column]) -> list[Column]:
    """Leave out the settings and totals that are equal in all rows.

    Results always stay, and so does every column of a table with a single row.
    """
    return [
        column
        for column in columns
        if len(column.cells) < 2
        or column.heading == "unfinished"
        or column.is_note
        or any(isinstance(cell, Band) for cell in column.cells)
        or any(cell != column.cells[0] for cell in column.cells)
    ]
