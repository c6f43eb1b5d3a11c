"""Local SGD as a template for a new variant: workers take their own steps and meet every H steps.

v^i_t     = x^i_t                           read: the view of worker i is its own parameters
g^i_t     = g(v^i_t, ξ^i_t)                 compute: one stochastic gradient per worker
u^i_t     = -α g^i_t                        compute: a local step
y^i_t     = x^i_t + u^i_t
x^i_{t+1} = (1/n) Σ_j y^j_t                 communicate: if t + 1 is a multiple of H
          = y^i_t                           otherwise

The global parameters are x_t = (1/n) Σ_i x^i_t.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, routes, stacked
from elastic_jax.base import Stacked, Unmixed


class State(NamedTuple):
    """The state between steps. Bytes: 4 + n * (P + O)."""

    num_steps: Array
    local_params: Unmixed[Stacked[base.Params]]
    """[n, ...]: x^i_t, the parameters of each worker.

    `Unmixed` says that views differ from x_t because workers have not averaged yet.
    """
    opt_states: Stacked[base.PyTree] = ()
    """[n, ...]: the state of each worker's optimiser, which turns g into u.

    For plain SGD, u = -α g.
    """


def init(key: Array, params: base.Params, *, num_workers: int, optimizer: optax.GradientTransformation) -> State:
    """Return the state before the first step."""
    local_params = stacked.broadcast(params, num_workers)
    return State(jnp.int32(0), local_params, stacked.init_optimizers(optimizer, local_params, key))


def step(
    key: Array,
    state: State,
    data: Any,
    *,
    oracle: base.Oracle,
    num_workers: int,
    optimizer: optax.GradientTransformation,
    period: int,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i_t = x^i_t
    views = state.local_params

    # compute: g^i_t = g(v^i_t, ξ^i_t), u^i_t = -α g^i_t, y^i_t = x^i_t + u^i_t
    keys = stacked.worker_keys(base.split_key(key).samples, workers)
    losses, grads = oracle(keys, views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped_params = stacked.add(state.local_params, updates)

    # communicate: x^i_{t+1} = (1/n) Σ_j y^j_t if t + 1 is a multiple of H, else y^i_t
    is_due = (state.num_steps + 1) % period == 0
    local_params = stacked.if_due(is_due, average, lambda rows: rows, stepped_params)

    return State(state.num_steps + 1, local_params, opt_states), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)), 0.0),
    )


def average(rows: base.PyTree) -> base.PyTree:
    """Replace the parameters of each worker by their mean."""
    return stacked.broadcast(stacked.worker_mean(rows), stacked.num_rows(rows))


def global_params(state: State) -> base.Params:
    """Return x_t = (1/n) Σ_i x^i_t."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: base.Constants, params: base.Params, *, num_workers: int, step_size: base.StepSize | None, period: int
) -> float | None:
    """Return the bound on E‖x_t - v^i_t‖² from your theory, or None.

    Here each worker takes at most H - 1 steps of its own after an averaging, which
    gives (2 (1 - 1/n) (H - 1) α M)².
    """
    del params
    if constants.grad_second_moment is None or not isinstance(step_size, float):
        return None
    return (2 * (1 - 1 / num_workers) * (period - 1) * step_size) ** 2 * constants.grad_second_moment


def build(
    oracle: base.Oracle,
    *,
    num_workers: int,
    step_size: base.StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    period: int = 4,
) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
        period=period,
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1}
"""With these arguments of `build`, the variant equals synchronous SGD."""

ROUTE = routes.local
"""The route from updates to views. `train --prove` checks every step against it.

If your updates travel differently, change or delete this line.
"""

INVARIANTS = (invariants.rounds("period"), invariants.optimizer_states("opt_states"))
"""Further checks: workers see each other only every H steps, and keep optimiser states.

If you change either property, change or delete its entry.
"""
