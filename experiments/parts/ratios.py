"""Estimate ratios over paired seeds, with confidence intervals."""

import numpy as np

from elastic_jax import bands
from elastic_jax.bands import LEVEL, Band


def of_means(first: np.ndarray, second: np.ndarray | float = 1.0, level: float = LEVEL) -> Band:
    """Estimate mean(`first`) / mean(`second`) over seeds, for positive values: [S, ...], [S, ...] -> [...].

    Without `second`, estimate the mean itself, with a band for a logarithmic axis.
    """
    pairs = np.stack(np.broadcast_arrays(first, second), axis=1)
    columns = pairs.reshape(*pairs.shape[:2], -1).transpose(2, 0, 1)
    ends = zip(*(bands.of_positive(_ratio, column, level) for column in columns), strict=True)
    return Band(*(np.reshape(end, pairs.shape[2:]) for end in ends))


def signed(first: np.ndarray, second: np.ndarray, level: float = LEVEL) -> Band:
    """Estimate mean(`first`) / mean(`second`) over seeds, where `first` may have any sign: [S], [S] -> []."""
    return bands.of_any(_ratio, np.stack([first, second], axis=1), level)


def geometric(logarithms: np.ndarray, level: float = LEVEL) -> Band:
    """Estimate a geometric mean from the logarithms of each seed's ratio: [S, ...] -> [...]."""
    return Band(*map(np.exp, bands.of_mean(logarithms, level)))


def _ratio(means: np.ndarray) -> float:
    return float(means[0] / means[1])
