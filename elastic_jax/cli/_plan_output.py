"""The inputs and predictions of `elastic-jax plan`, for the terminal and for JSON."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from rich.table import Table

from elastic_jax import links, stacked
from elastic_jax._io import units
from elastic_jax.cli._plan_inputs import Inputs
from elastic_jax.cli._plan_methods import Methods
from elastic_jax.links import Link

_MOST_LISTED = 16
"""Largest number of workers whose step times are all printed."""


def describe_inputs(inputs: Inputs) -> Iterator[str]:
    """Yield lines that describe the workers, model and link, to reveal wrong units."""
    workers = units.as_count(inputs.num_workers, "worker")
    if inputs.typed.step_times is None:
        yield f"{workers}, step time {units.as_seconds(inputs.clock.means(1)[0])}"
    else:
        means = inputs.clock.means(inputs.num_workers)
        scale, unit = (1e3, "ms") if means.max() < 10 else (1.0, "s")
        if len(means) <= _MOST_LISTED:
            times = ", ".join(f"{scale * mean:.4g}" for mean in means)
        else:
            times = f"from {scale * means.min():.4g} to {scale * means.max():.4g}"
        yield f"{workers}, mean step times {times} {unit}"
    yield f"{num_parameters(inputs):,} parameters; link: {_describe_link(inputs.link)}"
    if inputs.calibration is not None:
        yield f"{inputs.typed.calibrate}: {_describe_fit(inputs.calibration)}"


def num_parameters(inputs: Inputs) -> int:
    """Return the size of the model, however it was given."""
    return inputs.num_parameters or stacked.num_elements(inputs.params)


def _describe_link(link: Link) -> str:
    rate = units.as_bandwidth(link.bandwidth) if math.isfinite(link.bandwidth) else "unlimited bandwidth"
    text = f"{rate}, {units.as_seconds(link.latency)} a hop"
    if link.inner is not None:
        text += f" between groups of {link.group_size}, and inside {_describe_link(link.inner)}"
    return text


def _describe_fit(calibration: links.Calibration) -> str:
    sizes = calibration.num_bytes
    errors = abs(calibration.errors)
    between = f"between {calibration.num_workers} workers"
    if sizes.min() == sizes.max():
        return f"all-reduces of one size, {units.as_bytes(sizes[0])}, {between}; the fit cannot be checked at others"
    measured = f"{len(sizes)} all-reduces of {units.as_bytes(sizes.min())} to {units.as_bytes(sizes.max())} {between}"
    if len(sizes) == 2 and calibration.is_latency_fitted and errors.max() < 1e-6:
        return f"{measured}; two sizes always fit, so a third is needed to check the link"
    return (
        f"{measured}; the fit is off by {np.median(errors):.1%} in the median, and by at most {errors.max():.1%}, at "
        f"{units.as_bytes(sizes[errors.argmax()])}"
    )


def table(methods: Methods, inputs: Inputs) -> Table:
    """Return the table of predictions, rounded to the precision of the simulation."""
    has_rounds = any(row.seconds_per_round != row.seconds_per_step for row in methods.rows)
    share = inputs.compute_share
    labels = ["run", "method"] if inputs.runs else ["method"]
    output = Table(*labels, "period", "seconds per step", caption="sent: by each worker in a step, on average")
    headings = ["for a gradient of each worker"] if has_rounds else []
    headings += ["computing", "lost to stragglers", "Mbit sent"]
    if share is not None:
        headings.append(f"period for {100 * share:g}% computing")
    for heading in headings:
        output.add_column(heading, justify="right")

    for name, row, smallest in zip(methods.names, methods.rows, methods.smallest, strict=True):
        relative_error = row.standard_error / row.seconds_per_step
        cells = [name] if inputs.runs else []
        cells += [row.algorithm, str(row.period), units.format_rounded(row.seconds_per_step, row.standard_error)]
        if has_rounds:
            cells.append(units.format_rounded(row.seconds_per_round, relative_error * row.seconds_per_round))
        cells += [
            _percent(row.compute_share, relative_error * row.compute_share),
            _percent(row.straggler_share, relative_error * (1 - row.straggler_share)),
            units.format_rounded(row.bits_per_step / 1e6),
        ]
        if share is not None:
            cells.append("–" if smallest is None else str(smallest.period or "none"))
        output.add_row(*cells)
    return output


def _percent(share: float, error: float) -> str:
    return f"{share:.0%}" if error >= 0.01 else f"{share:.1%}"


def explain_missing_periods(methods: Methods) -> list[str]:
    """Return a line for each "none" in the table, with its reason."""
    lines = (
        f"none for {name if methods.to_loss and name != row.label else row.algorithm}, since {smallest.reason}"
        for name, row, smallest in zip(methods.names, methods.rows, methods.smallest, strict=True)
        if smallest is not None and smallest.period is None
    )
    return list(dict.fromkeys(lines))


def record(methods: Methods, inputs: Inputs) -> dict[str, Any]:
    """Return the inputs and the predictions as plain data."""
    rows = []
    periods: dict[str, int | None] = {}
    for name, row, smallest in zip(methods.names, methods.rows, methods.smallest, strict=True):
        period, reason = smallest or (None, None)
        fields = row._asdict()
        del fields["shares"]
        rows.append({"name": name, **fields, "smallest_period": period, "why_no_period": reason})
        if smallest is not None:
            periods.setdefault(row.algorithm, period)

    link = inputs.link
    fit = inputs.calibration
    return {
        "num_workers": inputs.num_workers,
        "num_parameters": num_parameters(inputs),
        "rows": rows,
        "to_loss": [
            {"name": name, **estimate._asdict()}
            for name, estimate in zip(methods.names, methods.to_loss or (), strict=False)
        ],
        "smallest_periods": periods,
        "link": {"latency": link.latency, "bandwidth": link.bandwidth if math.isfinite(link.bandwidth) else None},
        "calibration": fit
        and {"num_workers": fit.num_workers, "bytes": fit.num_bytes.tolist(), "errors": fit.errors.tolist()},
    }
