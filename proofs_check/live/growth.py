"""Detect whether a run has blown up, and whether the distance of its views still grows.

Both tests are rules of thumb. They compare means over windows of steps, averaged over
seeds. `python -m tools.growth` counts how often they are wrong.
"""

from typing import NamedTuple

import numpy as np

SHORTEST = 10
"""Minimum number of steps in a window."""
FEW = 6
"""Minimum number of windows from which the noise of a run can be estimated."""
RISE = 2.0
"""Factor by which the loss and the squared updates must rise in a blow-up.

The loss must rise by this factor on top of its noise.
"""
DEVIATIONS = 4.0
"""Number of standard deviations of the logarithm of the loss that count as noise."""
RISE_WITHOUT_LOSS = 100.0
"""Factor by which the squared updates must rise if the losses are not positive.

It is large because gradients also grow when a run descends from a plateau.
"""
GROWTH = 1.1
"""Factor by which the squared distance must grow between the last two quarters."""
IN_ORDER = 0.85
"""Fraction of the pairs of late windows in which the distance must have increased."""


class Rise(NamedTuple):
    """An earlier and a later mean, and the step at which the later window ends."""

    before: float
    after: float
    step: int


def find_blow_up(steps: np.ndarray, losses: np.ndarray, updates_sq: np.ndarray) -> Rise | None:
    """Return the worst blow-up of a run, or None if there is none.

    A window counts as a blow-up if its loss and its updates are far above their means
    over an earlier part of the run. That part begins at step 0. The shorter the part
    is, the more of a rise is put down to noise. The highest such window is returned.

    Args:
        steps: int[m], the measured steps, starting at 0.
        losses: float[m], the sums of the loss over the steps since the previous
            measurement.
        updates_sq: float[m], the same sums of ‖u‖². They replace the losses if the
            losses are not all positive.
    """
    ends = np.append(0, _window_ends(steps, most=64))
    totals = np.cumsum([losses, updates_sq], axis=1)[:, ends]
    counts = steps[ends] + 1
    lengths = np.diff(counts, prepend=0)
    earlier = totals / counts
    windows = np.diff(totals, axis=1, prepend=0) / lengths

    row, factor = (0, RISE) if are_positive(losses) else (1, RISE_WITHOUT_LOSS)
    with np.errstate(all="ignore"):
        # [window, earlier part]
        noise = _noise(np.log(windows[row, 1:])) * np.sqrt(1 + lengths[:, None] / counts[None])
        is_above = windows[row, :, None] > factor * np.exp(DEVIATIONS * noise) * earlier[row, None]
    is_above &= (windows[1, :, None] > RISE * earlier[1, None]) & (earlier[row, None] > 0)
    is_above &= np.tri(len(ends), k=-1, dtype=bool)
    if not is_above.any():
        return None
    worst = np.argmax(np.where(is_above.any(axis=1), windows[row], -np.inf))
    return Rise(earlier[row, is_above[worst]].min(), windows[row, worst], int(steps[ends[worst]]))


def find_growth(steps: np.ndarray, distances_sq: np.ndarray) -> Rise | None:
    """Return the mean ‖x - v‖² in each of the last two quarters, if it grows steadily.

    Otherwise return None. The arguments have the same form as in `find_blow_up`.
    """
    ends = _window_ends(steps, most=16)
    means = np.diff(np.cumsum(distances_sq)[ends], prepend=0) / np.diff(steps[ends], prepend=-1)
    quarter = max(len(means) // 4, 1)
    if len(means) < 2:
        return None
    rise = Rise(means[-2 * quarter : -quarter].mean(), means[-quarter:].mean(), int(steps[-1]))
    if len(means) < FEW:
        return rise if np.all(means[1:] > RISE * means[:-1]) else None
    is_steady = any(_share_in_order(means[-max(FEW, span * quarter) :]) >= IN_ORDER for span in (2, 3))
    return rise if is_steady and rise.after > GROWTH * rise.before else None


def are_positive(losses: np.ndarray) -> bool:
    """Return whether the sums of losses, float[m], are positive after step 0.

    Only then are their ratios meaningful.
    """
    return bool(np.all(losses[1:] > 0))


def has_windows(steps: np.ndarray) -> bool:
    """Return whether a run has been measured often enough for two windows."""
    return len(_window_ends(steps, most=2)) == 2


def _window_ends(steps: np.ndarray, most: int) -> np.ndarray:
    """Return the indices of the measurements at which the windows end.

    There are at most `most` windows, of similar lengths.
    """
    number = max(1, min(most, steps[-1] // SHORTEST, len(steps) - 1))
    targets = np.linspace(0, steps[-1], number + 1)[1:]
    nearest = np.rint(np.interp(targets, steps, np.arange(len(steps)))).astype(int)
    return np.unique(nearest[nearest > 0])


def _noise(logarithms: np.ndarray) -> float:
    """Estimate the standard deviation of a window's value, regardless of the trend.

    The estimate uses the changes between neighbouring windows.
    """
    changes = np.diff(logarithms)
    if len(logarithms) < FEW or not np.isfinite(changes).all():
        return 1.0
    # the median deviation of a Gaussian is 0.675 of its standard deviation, and a change has twice the variance
    return float(np.median(np.abs(changes - np.median(changes))) / (0.675 * 2**0.5))


def _share_in_order(values: np.ndarray) -> float:
    earlier, later = np.triu_indices(len(values), k=1)
    return float(np.mean(values[later] > values[earlier]))
