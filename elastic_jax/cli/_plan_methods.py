"""The methods that `elastic-jax plan` compares, and their predictions."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any, NamedTuple

from elastic_jax import algorithms, planning
from elastic_jax._core import arguments
from elastic_jax.cli._plan_inputs import Inputs
from elastic_jax.planning import Row, SmallestPeriod, ToLoss
from elastic_jax.planning._decision import unique_names


class Methods(NamedTuple):
    """The predictions; each list has one entry for each method."""

    rows: list[Row]
    names: list[str]
    """Distinct names: the names of the runs, or else the labels of the rows."""
    to_loss: list[ToLoss] | None
    """None without runs and curves."""
    smallest: list[SmallestPeriod | None]
    """None for a method that does not take a period, and for all without --compute-share."""


def predict(inputs: Inputs) -> Methods:
    """Simulate the methods that the inputs name.

    Raises:
        ValueError: none of them takes an argument of --set, or a curve is missing.
    """
    if inputs.runs:
        return _predict_for_runs(inputs)
    periods = dict.fromkeys(inputs.variants, inputs.periods)
    if inputs.curves is not None:
        # A variant without a curve for --period is left out; if it is named, it has its default.
        measured = planning.periods_of_curves(inputs.curves, inputs.variants, inputs.periods)
        periods = {
            name: values for name, values in measured.items() if values or inputs.variants or not takes_period(name)
        }
    _check_arguments(inputs, list(periods))
    with_period = {name: values for name, values in periods.items() if takes_period(name)}
    rows = planning.plan(list(periods), periods=with_period, has_shares=True, **inputs.settings())

    to_loss = None
    if inputs.curves is not None:
        to_loss = planning.to_loss(rows, planning.curves_from_csv(inputs.curves, rows), inputs.loss)
    share = inputs.compute_share
    smallest = {
        name: planning.period_for(share, name, **_variant_settings(name, inputs)) for name in with_period if share
    }
    return Methods(rows, unique_names(rows), to_loss, [smallest.get(row.algorithm) for row in rows])


def takes_period(variant: str) -> bool:
    """Return whether a variant has the argument `period`."""
    return "period" in arguments_of(variant)


def arguments_of(variant: str) -> list[str]:
    """Return the names of the arguments of a variant's `build`."""
    return list(inspect.signature(algorithms.variant(variant).build).parameters)


def _predict_for_runs(inputs: Inputs) -> Methods:
    planned = planning.plan_runs(list(inputs.runs.values()), has_shares=True, **inputs.settings())
    rows = dict(zip(inputs.runs, planned, strict=True))
    if any(row.period in inputs.periods for row in planned):
        rows = {
            name: row for name, row in rows.items() if row.period in inputs.periods or not takes_period(row.algorithm)
        }
    _check_arguments(inputs, [row.algorithm for row in rows.values()])
    smallest = [
        planning.period_for_run(inputs.compute_share, inputs.runs[name], **_variant_settings(row.algorithm, inputs))
        if inputs.compute_share is not None and takes_period(row.algorithm)
        else None
        for name, row in rows.items()
    ]
    to_loss = planning.to_loss(list(rows.values()), [inputs.runs[name] for name in rows], inputs.loss)
    return Methods(list(rows.values()), list(rows), to_loss, smallest)


def _check_arguments(inputs: Inputs, variants: Sequence[str]) -> None:
    known = {argument for variant in variants for argument in arguments_of(variant)}
    for argument in inputs.bound:
        arguments.one_of("--set: argument of these variants", argument, sorted(known))


def _variant_settings(variant: str, inputs: Inputs) -> dict[str, Any]:
    """Return the settings without the arguments that are meant for other variants."""
    bound = {name: value for name, value in inputs.bound.items() if name in arguments_of(variant)}
    return {**inputs.settings(), "bound": bound}
