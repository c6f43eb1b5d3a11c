"""Interpolate curves without extrapolating past their ends, and average parts of them. Curves are [S, T, ...]."""

import numpy as np


def ends_before(positions: np.ndarray, wanted: np.ndarray | float) -> np.ndarray:
    """Return whether runs, measured at ascending positions [S, m], end before `wanted` [k] or [S, k]: bool[S, k].

    A run that falls short only by float32 rounding counts as long enough.
    """
    return np.asarray(positions[..., -1:] < wanted - 1e-6 * np.abs(wanted))


def at(positions: np.ndarray, values: np.ndarray, wanted: np.ndarray) -> np.ndarray:
    """Interpolate values [S, m] at positions [S, m] or [1, m] linearly at `wanted` [k]: [S, k]; NaN beyond a run's end.

    Figures omit NaN. Tables and claims must also call `ends_before`, since a run that
    has diverged gives NaN too.
    """
    rows = [np.interp(wanted, *seed) for seed in zip(np.broadcast_to(positions, values.shape), values, strict=True)]
    return np.where(ends_before(positions, wanted), np.nan, rows)


def last_quarter(values: np.ndarray) -> np.ndarray:
    """Average over the last quarter of the points: [S, T, ...] -> float64[S, ...]."""
    return np.asarray(values[:, -(values.shape[1] // 4) :].mean(axis=1, dtype=np.float64))


def in_stretches(values: np.ndarray, num_points: int) -> np.ndarray:
    """Average over equal segments: [S, T] -> float64[S, num_points]. A remainder at the end is dropped."""
    length = values.shape[1] // num_points
    trimmed = np.asarray(values[:, : length * num_points], np.float64)
    return trimmed.reshape(len(trimmed), num_points, length).mean(axis=2)
