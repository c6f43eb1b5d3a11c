"""The figure of a plan."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from elastic_jax._io import units
from elastic_jax.links import Link
from elastic_jax.planning._decision import unique_names
from elastic_jax.planning._rows import BANDWIDTHS, Row

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SAME = 0.005
"""Largest difference of compute shares drawn as one curve: about a line's width."""
_MARKER_SPACING = 8
"""Points from one marker of a curve to the next."""


def draw(rows: Sequence[Row], link: Link, names: Sequence[str] | None = None) -> Figure:
    """Draw the compute share of each row against the bandwidth.

    A dotted line marks the bandwidth of `link`. Rows that are equal at all bandwidths
    share one curve, whose label names them all. Different curves have their markers at
    different bandwidths, so that each can be followed where they overlap.

    Args:
        rows: the rows from `plan` with `has_shares=True`.
        link: the link with which the rows were planned.
        names: a name for each row, such as the name of its run. The default is
            `Row.label`.

    Raises:
        ValueError: a row does not have its shares.
    """
    from elastic_jax import figures  # Matplotlib is slow to import

    figure, (axis,) = figures.flat_panels(1, height=2.5)
    curves = _merge_equal_curves(rows, unique_names(rows, names))
    for number, (shares, labels) in enumerate(curves):
        axis.semilogx(
            BANDWIDTHS,
            shares,
            label="\n".join(map(figures.plain_text, labels)),
            marker=figures.MARKERS[(number + number // len(figures.COLORS)) % len(figures.MARKERS)],
            markevery=(number % len(shares), max(_MARKER_SPACING, min(len(curves), len(shares) // 2))),
            **figures.CURVES[number % len(figures.CURVES)],
        )
    if math.isfinite(link.bandwidth):
        axis.axvline(link.bandwidth, color=figures.GREY, linestyle=":", zorder=1)
        axis.annotate(
            units.as_bandwidth(link.bandwidth),
            xy=(link.bandwidth, 1.0),
            xycoords=axis.get_xaxis_transform(),
            ha="center",
            va="bottom",
            color=figures.GREY,
        )

    sender = "a worker" if link.inner is None else "a group"
    axis.set(xlabel=f"bandwidth of {sender}, bits per second", ylabel="fraction of the time spent computing")
    axis.set_ylim(-0.02, 1.02)
    figures.legend(figure, [axis], columns=3)
    if figure.get_figheight() == 3.0:  # unless the layout fixes the height, a long legend must not squeeze the curves
        figure.set_figheight(2.8 + figure.legends[0].get_window_extent().height / figure.dpi)
    return figure


def _merge_equal_curves(rows: Sequence[Row], names: Sequence[str]) -> list[tuple[np.ndarray, list[str]]]:
    """Return each distinct curve with its names; later names begin with '='."""
    curves: list[tuple[np.ndarray, list[str]]] = []
    for row, name in zip(rows, names, strict=True):
        if row.shares is None:
            raise ValueError(f"the row of {name} does not have shares; it must be planned with has_shares=True")
        shared_labels = next((labels for shares, labels in curves if np.abs(shares - row.shares).max() <= SAME), None)
        if shared_labels is None:
            curves.append((row.shares, [name]))
        else:
            shared_labels.append(f"= {name}")
    return curves
