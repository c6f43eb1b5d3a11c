"""Synchronous SGD as a template for a new variant.

v^i_t   = x_t                       read: the view of worker i
g^i_t   = g(v^i_t, ξ^i_t)           compute: one stochastic gradient per worker
u^i_t   = -α g^i_t                  communicate: what each worker sends
x_{t+1} = x_t + (1/n) Σ_i u^i_t     apply: the global step
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, routes, stacked


class State(NamedTuple):
    """The state between steps. Bytes: P + O.

    If views are not x_t, annotate the field that they are read from with the reason,
    for example `snapshots: Late[Stacked[Params]]`. docs/declarations.md lists the reasons.
    """

    params: base.Params
    opt_state: base.PyTree = ()
    """The state of the optimiser, which turns g into u.

    For plain SGD, u = -α g.
    """


def init(key: Array, params: base.Params, *, optimizer: optax.GradientTransformation) -> State:
    """Return the state before the first step."""
    return State(jax.tree.map(jnp.array, params), stacked.init_optimizer(optimizer, params, key))


def step(
    key: Array,
    state: State,
    data: Any,
    *,
    oracle: base.Oracle,
    num_workers: int,
    optimizer: optax.GradientTransformation,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i_t = x_t
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i_t = g(v^i_t, ξ^i_t)
    keys = stacked.worker_keys(base.split_key(key).samples, workers)
    losses, grads = oracle(keys, views, data, workers)

    # communicate: u^i_t = -α g^i_t; another optimiser gets the mean gradient, and `shift` is what that changes
    weights = jnp.full(num_workers, 1 / num_workers)
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, state.params, losses
    )

    # apply: x_{t+1} = x_t + (1/n) Σ_i u^i_t
    new_state = State(stacked.add(state.params, update), opt_state)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        shift=shift,
        bits_sent=8.0 * stacked.num_bytes(state.params),
    )


def global_params(state: State) -> base.Params:
    """Return x_t."""
    return state.params


def consistency_bound(
    constants: base.Constants, params: base.Params, *, step_size: base.StepSize | None
) -> float | None:
    """Return the bound on E‖x_t - v^i_t‖² from your theory, or None."""
    del constants, params, step_size
    return 0.0


def build(
    oracle: base.Oracle,
    *,
    num_workers: int,
    step_size: base.StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
    )


SGD_LIMIT: Mapping[str, Any] = {}
"""With these arguments of `build`, the variant equals synchronous SGD.

If your method never does, delete this line.
"""

ROUTE = routes.fresh
"""The route from updates to views. `train --prove` checks every step against it.

If your updates travel differently, change or delete this line.
"""

INVARIANTS = (invariants.optimizer_states("opt_state"),)
"""Further checks: the optimiser keeps its state, and moves x.

If you change that, delete the entry. `elastic_jax.invariants` has more, for example
that corrections add up to 0.
"""
