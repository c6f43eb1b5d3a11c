"""Draw how far the views are from x at each point of a grid, with the bounds."""

import itertools

import numpy as np
from matplotlib.figure import Figure

from elastic_jax import bands, figures
from elastic_jax.run import Tuned
from elastic_jax.run._distances import LABELS

BOUNDS = {"bound": ("bound by missed updates", "--"), "declared_bound": ("declared bound", ":")}
"""{key in tables and records: label, line style}."""


def draw_distances(tuned: Tuned) -> Figure:
    """Draw a distance of `run.tune` and its bounds against the first argument of the grid.

    Each combination of the other arguments has its own colour.
    """
    sweep, metric, bounds = tuned.sweep, tuned.metric, tuned.bounds
    x_name, *others = sweep.points[0]
    labels = [sweep.texts(index) for index in range(len(sweep.points))]
    positions = np.array([figures.plain_text(point[x_name]) for point in labels])
    lines = np.array([figures.plain_text(" ".join(f"{name}={point[name]}" for name in others)) for point in labels])
    band = bands.of_mean(np.nan_to_num(sweep.last(metric).T, posinf=np.nan))

    figure, (axis,) = figures.flat_panels(1, height=2.8)
    for line, color in zip(dict.fromkeys(lines), itertools.cycle(figures.COLORS)):
        is_on_line = lines == line
        errors = np.nan_to_num(band.high - band.middle)[is_on_line]
        axis.errorbar(
            positions[is_on_line], band.middle[is_on_line], errors, fmt="o-", color=color, label=line or "measured"
        )
        for name, values in bounds.items():
            label, style = BOUNDS[name]
            if not np.isnan(values).all():
                axis.plot(positions[is_on_line], values[is_on_line], f".{style}", color=color, label=label)

    # a logarithmic axis cannot show a distance that is 0 but for rounding
    is_log = np.fmin.reduce(band.middle) > 1e-3 * np.fmax.reduce(band.middle)
    axis.set(xlabel=figures.plain_text(x_name), ylabel=LABELS[metric], yscale="log" if is_log else "linear")
    axis.set_title("How far are the views from x?")
    figures.legend(figure, [axis], columns=3)
    return figure
