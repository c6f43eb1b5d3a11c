"""Test numerically whether a function belongs to its class, and how low its values go.

f is L-smooth, and f - c‖x‖²/2 convex, if and only if for all x and y

    c <= 2 (f(y) - f(x) - ⟨∇f(x), y - x⟩) / ‖y - x‖² <= L.

`measure` computes this curvature for many pairs of points, in NumPy and independently
of how f was found. Half of the points are near the given ones, and half lie between
them. Each point is paired with two others, along the eigenvectors of the Hessian's
smallest and largest eigenvalue, where a wrong c or L would show.
"""

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import numpy as np

Evaluate: TypeAlias = Callable[[np.ndarray], tuple[np.ndarray, np.ndarray]]
"""`evaluate(points [k, d]) -> (values [k], slopes [k, d])`."""

TOLERANCE = 1e-6
"""Largest relative excess that counts as rounding."""
NUM_SAMPLES = 64
MOST_DIRECTIONS = 16
"""In higher dimensions, Hessians are measured only in this many directions, those with the largest extent."""
DISTANCE = 1e-3
"""Smallest distance in a pair, relative to the extent of the points; rounding errors of f are divided by its square."""


class MeasuredProperties(NamedTuple):
    """The properties of a function that `measure` observes."""

    least: float
    """The smallest curvature between two points."""
    most: float
    """The largest curvature between two points."""
    reachable: float
    """An upper bound on the minimum of f, provided that f is smooth."""
    extent: float
    """The largest distance of the given points from their mean."""


def measure(evaluate: Evaluate, given: np.ndarray, *, smoothness: float) -> MeasuredProperties:
    """Return the curvature of a function and its smallest value, as seen around given points.

    Args:
        evaluate: returns f and ∇f; see `Evaluate`.
        given: float64[N, d].
        smoothness: the claimed L > 0.

    Returns:
        What was measured; NaN if a value or a slope is infinite or NaN.
    """
    extent = max(float(np.linalg.norm(given - given.mean(0), axis=1).max()), np.finfo(float).tiny)
    starts = _sample_points(given, extent, np.random.default_rng(0))
    if not all(np.isfinite(array).all() for array in evaluate(np.concatenate([given, starts]))):
        return MeasuredProperties(np.nan, np.nan, np.nan, extent)

    points = np.concatenate([given, starts, _extreme_curvature_partners(evaluate, starts, 2 * DISTANCE * extent)])
    values, slopes = evaluate(points)
    curvatures = _curvatures(points, values, slopes, DISTANCE * extent)
    # f falls by at least ‖∇f‖²/(2L) in a gradient step from any point
    reachable = float((values - np.sum(slopes**2, axis=1) / (2 * smoothness)).min())
    return MeasuredProperties(float(curvatures.min()), float(curvatures.max()), reachable, extent)


def _sample_points(points: np.ndarray, extent: float, generator: np.random.Generator) -> np.ndarray:
    """Return points that alternate between lying near the given ones and lying between them."""
    first, second = points[generator.integers(len(points), size=(2, NUM_SAMPLES))]
    near = generator.standard_normal(first.shape) * extent * 10 ** generator.uniform(-3, 0, (NUM_SAMPLES, 1))
    between = generator.random((NUM_SAMPLES, 1)) * (second - first)
    return first + np.where(np.arange(NUM_SAMPLES)[:, None] % 2, near, between)


def _extreme_curvature_partners(evaluate: Evaluate, starts: np.ndarray, distance: float) -> np.ndarray:
    """Return two neighbours of each point, in the directions in which the gradient changes least and most."""
    num_points, dim = starts.shape
    basis = np.linalg.svd(starts, full_matrices=False)[2][:MOST_DIRECTIONS] if dim > MOST_DIRECTIONS else np.eye(dim)
    perturbed = (starts[:, None] + distance * basis).reshape(-1, dim)
    slopes = evaluate(np.concatenate([starts, perturbed]))[1]
    hessians = (slopes[num_points:].reshape(num_points, -1, dim) - slopes[:num_points, None]) @ basis.T / distance
    directions = np.linalg.eigh(np.nan_to_num(hessians + hessians.transpose(0, 2, 1), posinf=0, neginf=0))[1]
    return np.concatenate([starts + distance * directions[:, :, index] @ basis for index in (0, -1)])


def _curvatures(points: np.ndarray, values: np.ndarray, slopes: np.ndarray, least_distance: float) -> np.ndarray:
    """Return 2 (f(y) - f(x) - ⟨∇f(x), y - x⟩) / ‖y - x‖² for all pairs that are far enough apart."""
    curvatures = []
    for point, value, slope in zip(points, values, slopes, strict=True):
        distances_sq = np.sum((points - point) ** 2, axis=1)
        is_far_enough = distances_sq >= least_distance**2
        curvatures.append(2 * (values - value - (points - point) @ slope)[is_far_enough] / distances_sq[is_far_enough])
    return np.concatenate(curvatures)
