"""Dual variables, which correct for the gap between a worker's gradient and the mean.

    y^i = x^i + u^i - α π^i                     `corrected`: the local step
    x^i = y^i - r^i,  π^i = π^i + r^i/(α H)     `exchanged`: averaging removes r^i after H such steps

The methods differ in r. Exact diffusion has r = (I - W) y. SCAFFOLD and Scaffnew have
r = (I - J) y. LEAD has r = (γ/2) (I - W) ŷ, where ŷ is what the neighbours know of y.

In all these methods, Σ_i r^i = 0. So Σ_i π^i stays 0, and the workers' mean moves only
by the mean of the u^i. At the fixed point, x^i = x* and π^i = -∇f_i(x*), however much
the f_i differ.

π is in gradient units, so that a change of the step size does not move the fixed point.
Optimisers other than plain SGD do not have an α. With such an optimiser, α = 1 and π is
in parameter units.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked

PyTree = Any


def step_size_now(step_size: Any, num_steps: Array) -> Any:
    """Return α_t of plain SGD, constant or from a schedule; 1 for None."""
    if step_size is None:
        return 1.0
    return step_size(num_steps) if callable(step_size) else step_size


def step_size_of_round(step_size: Any, num_steps: Array, period: int, first_exchange: int | None = None) -> Any:
    """Return α H; with a schedule, the sum of α_t over the last H steps.

    Args:
        step_size: the step size, as in `step_size_now`.
        num_steps: the last step t of the round.
        period: the period H >= 1.
        first_exchange: the length T >= 1 of the first round, which replaces H there.
    """
    if first_exchange is not None:
        first, later = (step_size_of_round(step_size, num_steps, length) for length in (first_exchange, period))
        return jnp.where(num_steps < first_exchange, first, later)
    if period > 1 and callable(step_size):
        return jnp.sum(jax.vmap(step_size)(num_steps - jnp.arange(period, dtype=num_steps.dtype)))
    return period * step_size_now(step_size, num_steps)


def corrected(rows: PyTree, updates: PyTree, duals: PyTree, step_size: Any) -> PyTree:
    """Return x^i + u^i - α π^i: [n, ...] each."""
    return stacked.add(stacked.add(rows, updates), stacked.scale(-step_size, duals))


def exchanged(rows: PyTree, removed: PyTree, duals: PyTree, step_size: Any) -> tuple[PyTree, PyTree]:
    """Return y^i - r^i and π^i + r^i/(α H).

    Args:
        rows: the parameters y after the local step, [n, ...].
        removed: the part r that the averaging removes, [n, ...].
        duals: the duals π, [n, ...].
        step_size: the step size of a round, α H.
    """
    return stacked.subtract(rows, removed), stacked.add(duals, stacked.scale(1.0 / step_size, removed))
