"""The figure of a plan."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from elastic_jax.links import Link
from elastic_jax.planning._rows import BANDWIDTHS, Row

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def draw(rows: Sequence[Row], link: Link) -> Figure:
    """Draw the compute share of each row against the bandwidth; a dotted line marks that of `link`.

    Args:
        rows: of `plan`, with `has_shares`.
        link: the one that they were made with.
    """
    from elastic_jax import figures  # Matplotlib is slow to import

    figure, axes = figures.panels(1, 1, height=3.0)
    axis = axes.flat[0]
    for number, row in enumerate(rows):
        assert row.shares is not None
        label = row.algorithm if row.period == 1 else f"{row.algorithm}, period {row.period}"
        axis.semilogx(BANDWIDTHS, row.shares, label=label, **figures.CURVES[number % len(figures.CURVES)])
    if math.isfinite(link.bandwidth):
        axis.axvline(link.bandwidth, color=figures.GREY, linestyle=":")
    axis.set(xlabel="bandwidth of a worker, bits per second", ylabel="fraction of the time spent computing")
    axis.set_ylim(0, 1.02)
    figure.legend(*axis.get_legend_handles_labels(), loc="outside right upper")
    return figure
