"""Distances in the computation tree of Birch SGD, which limit the step size of a schedule.

An update x_{t+1} = x_t - (α/K) Σ_k g_k is K steps of size γ = α/K, one for each
gradient, the oldest first. The points between the steps are the nodes of a tree, and
each step is an edge.

If the k-th gradient of update t was computed at x_s, it has the distance

    (t - s) K + k,    k = 0, ..., K - 1         the number of steps that x has taken since x_s

Let R be the largest distance, and let all workers have the same L-smooth f. Then
γ <= min(1/(2 L), 1/(2 R L), ε/(4 σ² L)) gives a mean of E‖∇f‖² of at most ε after
O((R + 1) L/ε + σ² L/ε²) gradients.

Source: Tyurin, Sivtsov, Birch SGD: A Tree Graph Framework for Local and Asynchronous
SGD Methods, 2025, arXiv 2505.09218 (second hand).
"""

from __future__ import annotations

from typing import Any

import numpy as np

from elastic_jax._core import arguments


def tree_distances(read_steps: Any) -> np.ndarray:
    """Return the tree distance of each gradient of a schedule, in gradients: int64[T, K].

    Args:
        read_steps: int[T, K], the step s <= t at which each gradient of update t = 0,
            1, ... was read, such as `record(...).read_steps`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax
        >>> from elastic_jax import clocks, schedules
        >>> schedule = schedules.k_async(4, 2, clock=clocks.constant())
        >>> table = schedules.record(schedule, jax.random.key(0), 100)
        >>> print(schedules.tree_distances(table.read_steps).max())  # R
        3
    """
    steps = arguments.array("read_steps", read_steps)
    updates = np.arange(len(steps))[:, None] if steps.ndim == 2 else None
    if updates is None or steps.dtype.kind not in "iu" or np.any((steps < 0) | (steps > updates)):
        raise ValueError(
            f"read_steps = {arguments.describe(steps)}; it must be int[T, K], with entries in [0, t] for update t"
        )
    order = np.argsort(steps, axis=1, kind="stable")
    ranks = np.argsort(order, axis=1, kind="stable")
    return (updates - steps) * steps.shape[1] + ranks
