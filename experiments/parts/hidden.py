"""Say in the title of a panel which of its curves lie under others."""

from __future__ import annotations

import textwrap

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

NEAR = 0.005
"""Share of a panel's height within which one line covers another."""


def tell(figure: Figure) -> Figure:
    """Add a line to the title of each panel for each curve that a later one hides, and return the figure."""
    drawn = [line for axis in figure.axes for line in axis.get_lines()]
    for axis in figure.axes:
        axis.autoscale_view()
        curves = [line for line in axis.get_lines() if line.get_linestyle() != "None" and len(_points(line)) > 2]
        notes = (
            f"{_name(line, drawn)} lies under {_name(cover, drawn)}"
            for place, line in enumerate(curves)
            if (cover := next((other for other in curves[:place:-1] if _covers(other, line)), None))
        )
        width = int(22 * figure.get_figwidth() * axis.get_position().width)
        if lines := [textwrap.fill(note, width) for note in dict.fromkeys(notes)]:
            axis.set_title("\n".join(filter(None, (axis.get_title(), *lines))))
    return figure


def _name(line: Line2D, curves: list[Line2D]) -> str:
    """Return the label of a line, or else that of one with the same look, which may be in another panel."""
    look = line.get_color(), line.get_linestyle()
    alike = [each for each in curves if (each.get_color(), each.get_linestyle()) == look]
    labels = (str(each.get_label()) for each in (line, *alike))
    return next((f"“{label}”" for label in labels if not label.startswith("_")), "a line")


def _points(line: Line2D) -> np.ndarray:
    """Return float[m, 2], the finite points as shares of the panel."""
    assert line.axes is not None
    points = (line.get_transform() - line.axes.transAxes).transform(np.asarray(line.get_xydata(), float))
    return points[np.isfinite(points).all(axis=1)]


def _covers(upper: Line2D, lower: Line2D) -> bool:
    """Return whether a line is near another all along, and leaves no gaps in which that one shows."""
    x, y = _points(upper).T
    own_x, own_y = _points(lower).T
    if upper.get_linestyle() not in ("-", lower.get_linestyle()) or upper.get_color() == lower.get_color():
        return False
    return bool(np.all(np.diff(x) >= 0) and np.all(np.abs(np.interp(own_x, x, y, np.inf, np.inf) - own_y) < NEAR))
