"""Note in a panel's title which of its curves are hidden behind others."""

import textwrap

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

NEAR = 0.005
"""One line covers another if they are within this fraction of the panel's height."""


def tell(figure: Figure) -> Figure:
    """Add a line to the title of each panel for each curve that a later one hides, and return the figure."""
    all_lines = [line for axis in figure.axes for line in axis.get_lines()]
    for axis in figure.axes:
        axis.autoscale_view()
        curves = [
            line for line in axis.get_lines() if line.get_linestyle() != "None" and len(_panel_coordinates(line)) > 2
        ]
        notes = []
        for index, line in enumerate(curves):
            for cover in curves[:index:-1]:  # the later curves, topmost first
                if _covers(cover, line):
                    notes.append(f"{_legend_label(line, all_lines)} lies under {_legend_label(cover, all_lines)}")
                    break

        width = int(22 * figure.get_figwidth() * axis.get_position().width)
        if lines := [textwrap.fill(note, width) for note in dict.fromkeys(notes)]:
            axis.set_title("\n".join(filter(None, (axis.get_title(), *lines))))
    return figure


def _legend_label(line: Line2D, curves: list[Line2D]) -> str:
    """Return the label of a line, or else the label of a line with the same style, which may be in another panel."""
    style = line.get_color(), line.get_linestyle()
    same_style = [curve for curve in curves if (curve.get_color(), curve.get_linestyle()) == style]
    labels = (str(curve.get_label()) for curve in (line, *same_style))
    return next((f"“{label}”" for label in labels if not label.startswith("_")), "a line")


def _panel_coordinates(line: Line2D) -> np.ndarray:
    """Return the finite points of a line in axes coordinates, float[m, 2]."""
    assert line.axes is not None
    points = (line.get_transform() - line.axes.transAxes).transform(np.asarray(line.get_xydata(), float))
    return points[np.isfinite(points).all(axis=1)]


def _covers(upper: Line2D, lower: Line2D) -> bool:
    """Return whether `upper` stays close to all of `lower`, with no gaps through which `lower` shows."""
    x, y = _panel_coordinates(upper).T
    lower_x, lower_y = _panel_coordinates(lower).T
    if upper.get_linestyle() not in ("-", lower.get_linestyle()) or upper.get_color() == lower.get_color():
        return False
    return bool(np.all(np.diff(x) >= 0) and np.all(np.abs(np.interp(lower_x, x, y, np.inf, np.inf) - lower_y) < NEAR))
