"""Dual variables, which correct for the gap between a worker's gradient and the mean.

    y^i = x^i + u^i - α π^i                     `corrected`: the local step
    x^i = y^i - r^i,  π^i = π^i + r^i/(α H)     `exchanged`: averaging removes r^i after H such steps

The methods differ in r. Exact diffusion has r = (I - W) y. SCAFFOLD and Scaffnew have
r = (I - J) y. LEAD has r = (γ/2) (I - W) ŷ, where ŷ is what the neighbours know of y.

In all these methods, Σ_i r^i = 0. So Σ_i π^i stays 0, and the workers' mean moves only
by the mean of the u^i. At the fixed point, x^i = x* and π^i = -∇f_i(x*), however much
the f_i differ.

π is in gradient units, so that a change of the step size does not move the fixed point.
For another optimiser than plain SGD, α_t is the size of its first update for a gradient
of 1, with its schedules at step t. If that cannot change, α = 1 and π is in parameter
units. While α is 0, nothing is learnt, and π stays.
"""

from __future__ import annotations

import operator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import opt_states, products, pytrees

PyTree = Any


def step_size_of(
    step_size: Any, optimizer: optax.GradientTransformation, states: PyTree, rows: PyTree, follows_schedule: bool
) -> Any:
    """Return α for the functions below: a number, a function of t, or None for 1.

    For an optimiser, the function has a value for each leaf.

    Args:
        step_size: the step size of plain SGD, or None.
        optimizer: the workers' optimiser.
        states: its states, [n, ...]. Hyper-parameters that a user has set there count.
        rows: [k, ...], the parameters. Only their ranks and dtypes matter.
        follows_schedule: the argument of `build`.

    Raises:
        ValueError: the optimiser changes its step size in a way that cannot be followed.
    """
    if step_size is not None or not follows_schedule:
        return step_size
    params = pytrees.row_shapes(rows)
    kinds = set(opt_states.type_names(states))
    has_schedule = opt_states.has_schedule(states, optimizer, params)
    if "ReduceLROnPlateauState" in kinds or (has_schedule and "MultiStepsState" in kinds):
        raise ValueError(
            "this method's corrections must follow the step size, which they cannot with `reduce_on_plateau`, or with "
            "a schedule and `optax.MultiSteps`; give the optimiser a schedule, and accumulate by `num_microbatches=`"
        )
    return partial(_response, optimizer, stacked.first(states), params) if has_schedule else None


def _response(optimizer: optax.GradientTransformation, state: PyTree, params: PyTree, num_steps: Array) -> PyTree:
    """Return how far a fresh optimiser moves one entry of each leaf for a gradient of 1 in step t."""
    zeros = jax.tree.map(lambda leaf: jnp.zeros((1,) * leaf.ndim, products.wide_dtype(leaf.dtype)), params)
    fresh = opt_states.at_step(opt_states.replace_states(state, optimizer.init(zeros)), num_steps, optimizer, zeros)
    with_gradient, without = (
        opt_states.update_optimizer(optimizer, grad, fresh, zeros, jnp.zeros(()))[0]
        for grad in (jax.tree.map(jnp.ones_like, zeros), zeros)
    )
    return jax.tree.map(lambda one, other: jnp.mean(jnp.abs(one - other)), with_gradient, without)


def times(step_size: Any, tree: PyTree) -> PyTree:
    """Multiply a tree by one step size, or by one for each leaf."""
    return jax.tree.map(stacked.scale, step_size, tree)


def over(tree: PyTree, step_size: Any) -> PyTree:
    """Divide a tree by one step size, or by one for each leaf. Where that is 0, the result is 0."""

    def inverse(size: Any) -> Any:
        if isinstance(size, float):
            return 1.0 / size if size else 0.0
        return jnp.where(size == 0, 0, 1.0 / size)

    return times(jax.tree.map(inverse, step_size), tree)


def step_size_now(step_size: Any, num_steps: Array) -> Any:
    """Return α_t from the result of `step_size_of`."""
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
        return jax.tree.map(partial(jnp.where, num_steps < first_exchange), first, later)
    if period > 1 and callable(step_size):
        return jax.tree.map(jnp.sum, jax.vmap(step_size)(num_steps - jnp.arange(period, dtype=num_steps.dtype)))
    return jax.tree.map(lambda size: period * size, step_size_now(step_size, num_steps))


def corrected(rows: PyTree, updates: PyTree, duals: PyTree, step_size: Any) -> PyTree:
    """Return x^i + u^i - α π^i: [n, ...] each."""
    return stacked.add(stacked.add(rows, updates), times(jax.tree.map(operator.neg, step_size), duals))


def exchanged(rows: PyTree, removed: PyTree, duals: PyTree, step_size: Any) -> tuple[PyTree, PyTree]:
    """Return y^i - r^i and π^i + r^i/(α H).

    Args:
        rows: the parameters y after the local step, [n, ...].
        removed: the part r that the averaging removes, [n, ...].
        duals: the duals π, [n, ...].
        step_size: the step size of a round, α H.
    """
    return stacked.subtract(rows, removed), stacked.add(duals, over(removed, step_size))
