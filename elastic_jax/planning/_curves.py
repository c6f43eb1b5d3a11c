"""Loss curves, and the time in which a method reaches a loss."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np

from elastic_jax._core import (
    arguments,
    crossings,
    files,
    texts,
    traces,
)
from elastic_jax.planning._rows import Row

if TYPE_CHECKING:
    from elastic_jax.run import StoredRun


Curve: TypeAlias = tuple[np.ndarray, np.ndarray]
"""Steps and the loss after them, float[m] each."""


def loss_curve(stored: StoredRun) -> Curve:
    """Return the mean objective of a run over its steps; without it, the training loss."""
    name = stored.name_of("objective") or stored.name_of("loss")
    if name is None:
        raise ValueError(f"{stored.folder} has measured neither the objective nor the loss")
    steps, values = stored.history[name]
    return steps, values.mean(axis=(0, 2))


def curves_from_csv(path: str | os.PathLike[str], rows: Sequence[Row]) -> list[Curve]:
    """Read the curve of each row from a table, e.g. of a published scaling law.

    Args:
        path: a file with the columns `algorithm`, `period`, `steps` and `loss`; the steps of a curve must grow.
        rows: of `plan`.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is wrong (its number is given), or the file does not have a curve for one of the rows.
    """
    file = files.expanded(path)
    points = _read_curves(file)
    missing = [f"{row.algorithm} with period {row.period}" for row in rows if (row.algorithm, row.period) not in points]
    if missing:
        raise ValueError(f"{file} does not have a curve for {missing[0]}; it must have one for each method")
    return [(curve[:, 0], curve[:, 1]) for curve in (np.array(points[row.algorithm, row.period]) for row in rows)]


def periods_of_curves(
    path: str | os.PathLike[str], variants: Sequence[str] = (), periods: Sequence[int] = ()
) -> dict[str, list[int]]:
    """Return {variant: periods}, the methods for which a table has loss curves, as `periods` of `plan`.

    Args:
        path: as in `curves_from_csv`.
        variants: only these; default: all in the table.
        periods: only these; default: all in the table. A period that the table does not have for any variant is
            returned for all, so that `curves_from_csv` reports it.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: a line is wrong; its number is given.
    """
    found: dict[str, list[int]] = {}
    for algorithm, period in _read_curves(files.expanded(path)):
        found.setdefault(algorithm, []).append(period)
    found = {name: found.get(name, []) for name in variants or found}
    known = {period for own in found.values() for period in own}
    if not periods:
        return found
    return {name: [each for each in periods if each in own or each not in known] for name, own in found.items()}


def _read_curves(file: Path) -> dict[tuple[str, int], list[tuple[float, float]]]:
    """Return {(variant, period): (steps, loss) of each line}."""
    points: dict[tuple[str, int], list[tuple[float, float]]] = {}
    for number, (algorithm, *cells) in traces.read_lines(file, ("algorithm", "period", "steps", "loss")):
        period, steps, loss = (texts.number(cell) for cell in cells)
        curve = points.setdefault((algorithm, int(period) if math.isfinite(period) else 0), [])
        if not (period >= 1 and math.isfinite(loss) and math.isfinite(steps) and (not curve or steps > curve[-1][0])):
            raise ValueError(
                f"{file}, line {number}: {files.brief(','.join([algorithm, *cells]))}; it must be a variant, a period "
                ">= 1, a number of steps that is larger than in the line before, and a loss"
            )
        curve.append((steps, loss))
    return points


class ToLoss(NamedTuple):
    """The time that a method needs to reach a loss."""

    loss: float
    steps: float | None
    """Interpolated between two measurements; None if the curve does not reach the loss."""
    seconds: float | None
    """Simulated seconds of these steps."""


def to_loss(rows: Sequence[Row], curves: Sequence[Curve], loss: float | None = None) -> list[ToLoss]:
    """Return the seconds in which each method reaches a loss.

    Args:
        rows: of `plan` or `plan_run`.
        curves: for each row the steps and the loss after them, float[m] each.
        loss: default: the lowest that all curves reach.
    """
    goal = max(float(losses.min()) for _, losses in curves) if loss is None else arguments.real("loss", loss)
    reached = []
    for row, (steps, losses) in zip(rows, curves, strict=True):
        needed = crossings.first_below(goal, steps, losses)
        is_reached = math.isfinite(needed)
        reached.append(ToLoss(goal, *((needed, needed * row.seconds_per_step) if is_reached else (None, None))))
    return reached
