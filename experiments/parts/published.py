"""Read the points of a paper's figures, draw them over ours, and judge whether its runs are consistent with ours.

Slow and Stale Gradients Can Win the Race, Dutta, Joshi, Ghosh, Dube, Nagpurkar, AISTATS 2018, arXiv 1803.01113 (read):

    5       x: P;  y: seconds of an update, synchronous over asynchronous SGD
    6       x: K of P = 20;  y: seconds of 2000 updates
    8       x: seconds;  y: ln F
    9       x: updates;  y: ln F
    10      x: updates, inferred from the loss, because the axis of seconds contradicts the times in the caption
    11, 12  x: updates, seconds;  y: ln F

F is the loss with its l2 term. Figures 6, 9, 11 and 12 are vector drawings, whose points are the drawn ones; the others
were read off by colour. For noisy curves y is the mean over x ± `half_window`. As far as is known, each curve is a
single run.
"""

import csv
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from scipy import stats

from elastic_jax import bands
from experiments.parts import curves
from experiments.parts.judging import NOT_REACHED, PAPER, Claim, around

FILE = Path(__file__).parents[1] / "published" / "slow_and_stale_gradients.csv"


class Curve(NamedTuple):
    """Points of one curve, each float[k]."""

    x: np.ndarray
    half_window: np.ndarray
    y: np.ndarray
    error: np.ndarray
    """The error from reading the figure, in the unit of y."""


@cache
def curve(figure: int | str, name: str, path: Path = FILE) -> Curve:
    """Load one curve from a CSV file of published points."""
    with path.open(encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if (row["figure"], row["curve"]) == (str(figure), name)]
    if not rows:
        raise KeyError(f"no points of figure {figure}, {name}")
    return Curve(*(np.array([float(row[field]) for row in rows]) for field in Curve._fields))


def at(theirs: Curve, positions: Sequence[float]) -> Curve:
    """Select the points whose x is in `positions`."""
    return Curve(*(column[np.isin(theirs.x, positions)] for column in theirs))


def in_logarithms(theirs: Curve) -> Curve:
    """Return the curve with ln y and its error."""
    return theirs._replace(y=np.log(theirs.y), error=theirs.error / theirs.y)


def ours(positions: np.ndarray, values: np.ndarray, theirs: Curve) -> np.ndarray:
    """Sample our values [m], at ascending positions [m], like the paper's points: float[k]; NaN outside our range."""
    readings = np.interp(theirs.x, positions, values, left=np.nan, right=np.nan)
    for index, (x, half_window) in enumerate(zip(theirs.x, theirs.half_window, strict=True)):
        in_window = (positions >= x - half_window) & (positions <= x + half_window)
        if half_window > 0 and in_window.any() and x <= positions[-1]:
            readings[index] = values[in_window].mean()
    return readings


def claim(text: str, runs: np.ndarray, theirs: Curve) -> Claim:
    """Judge whether the paper's run is, on average, as close to our runs [S, k] as another seed would be.

    The band is a 95 % prediction interval for another run's mean over the points, minus
    the mean of the paper's points.
    """
    is_finite = np.isfinite(runs).all(axis=0)
    distances = (runs[:, is_finite] - theirs.y[is_finite]).mean(axis=1)
    num_seeds = len(distances)
    error = float(theirs.error[is_finite].mean())
    half_width = stats.t.ppf((1 + bands.LEVEL) / 2, num_seeds - 1) * distances.std(ddof=1) * (1 + 1 / num_seeds) ** 0.5
    middle = float(distances.mean())
    holds = abs(middle) <= half_width + error
    expected = f"0, within one run's interval and a reading error of {error:.2g}"
    return Claim.of_band(
        text,
        expected,
        (middle, middle - half_width, middle + half_width),
        holds=holds,
        source=PAPER,
        limits=around(0),
        id="published",
    )


def claim_curves(text: str, positions: np.ndarray, values: np.ndarray, theirs: Curve) -> Claim:
    """Judge whether the paper's curve could be one of our runs: values [S, m] at positions [S, m] or [1, m]."""
    if curves.ends_before(positions, theirs.x.min()).any():
        return Claim.exact(text, NOT_REACHED, np.nan, holds=True, source=PAPER, id="published")
    runs = zip(np.broadcast_to(positions, values.shape), values, strict=True)
    return claim(text, np.stack([ours(*run, theirs) for run in runs]), theirs)


def draw(axis: Axes, theirs: Curve, *, color: str, marker: str = "o") -> None:
    """Draw published points as hollow markers. All curves share one legend entry."""
    plot_hollow = partial(axis.plot, linestyle="", marker=marker, markersize=4, markerfacecolor="none")
    plot_hollow(theirs.x, theirs.y, markeredgecolor=color)
    if "published" not in axis.get_legend_handles_labels()[1]:
        plot_hollow([], [], markeredgecolor="grey", label="published")
