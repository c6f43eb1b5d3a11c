"""Federated optimisation as a template for a new variant: a server applies an optimiser to what workers have learnt.

v^i_t     = x^i_t                           read: the view of worker i is its own parameters
g^i_t     = g(v^i_t, ξ^i_t)                 compute: one stochastic gradient per worker
u^i_t     = -α g^i_t                        compute: a local step
y^i_t     = x^i_t + u^i_t

If t + 1 is a multiple of H:
d^i_t     = y^i_t - z_t                     communicate: what each worker sends
z_{t+1}   = z_t + outer(-(1/n) Σ_i d^i_t)   apply: the server's optimiser takes -d for a gradient
x^i_{t+1} = z_{t+1}                         all workers continue from the server's parameters
Otherwise x^i_{t+1} = y^i_t and z_{t+1} = z_t.

The global parameters are x_t = (1/n) Σ_i x^i_t. In every step they move by the mean of
the u^i_t. When the server takes its step, they also move by the shift
outer(-(1/n) Σ_i d^i_t) - (1/n) Σ_i d^i_t, for example because of the server's momentum.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, routes, stacked
from elastic_jax.base import Served, Stacked, Unmixed


class State(NamedTuple):
    """The state between steps. Bytes: 4 + (n + 1) * P + n * O + outer_O."""

    num_steps: Array
    server_params: Served[base.Params]
    """[...]: z_t, the server's parameters.

    `Served` says that final objectives and test values are computed on this model.
    """
    server_opt_state: base.PyTree
    """The state of the server's optimiser."""
    local_params: Unmixed[Stacked[base.Params]]
    """[n, ...]: x^i_t, the parameters of each worker.

    `Unmixed` says that views differ from x_t because workers have not averaged yet.
    """
    opt_states: Stacked[base.PyTree] = ()
    """[n, ...]: the state of each worker's optimiser, which turns g into u.

    For plain SGD, u = -α g.
    """


def init(
    key: Array,
    params: base.Params,
    *,
    num_workers: int,
    outer_optimizer: optax.GradientTransformation,
    optimizer: optax.GradientTransformation,
) -> State:
    """Return the state before the first step."""
    params = jax.tree.map(jnp.array, params)
    opt_state = stacked.init_optimizer(outer_optimizer, params, key)
    local_params = stacked.broadcast(params, num_workers)
    return State(jnp.int32(0), params, opt_state, local_params, stacked.init_optimizers(optimizer, local_params, key))


def step(
    key: Array,
    state: State,
    data: Any,
    *,
    oracle: base.Oracle,
    num_workers: int,
    optimizer: optax.GradientTransformation,
    period: int,
    outer_optimizer: optax.GradientTransformation,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i_t = x^i_t
    views = state.local_params

    # compute: g^i_t = g(v^i_t, ξ^i_t), u^i_t = -α g^i_t, y^i_t = x^i_t + u^i_t
    keys = stacked.worker_keys(base.split_key(key).samples, workers)
    losses, grads = oracle(keys, views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped = state._replace(
        num_steps=state.num_steps + 1, local_params=stacked.add(views, updates), opt_states=opt_states
    )

    # communicate and apply, if t + 1 is a multiple of H
    is_due = stepped.num_steps % period == 0
    new_state, shift = stacked.if_due(is_due, partial(meet, outer_optimizer=outer_optimizer), wait, stepped)

    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(state.server_params), 0.0),
        shift=shift,
    )


def meet(state: State, *, outer_optimizer: optax.GradientTransformation) -> tuple[State, base.Params]:
    """Take the server's step, and restart all workers from the result.

    Return the new state and the shift of x.
    """
    # communicate: d^i_t = y^i_t - z_t
    num_workers = stacked.num_rows(state.local_params)
    changes = stacked.subtract(state.local_params, stacked.broadcast(state.server_params, num_workers))
    mean_change = stacked.worker_mean(changes)

    # apply: z_{t+1} = z_t + outer(-(1/n) Σ_i d^i_t), x^i_{t+1} = z_{t+1}
    update, opt_state = stacked.update_optimizer(
        outer_optimizer, stacked.scale(-1.0, mean_change), state.server_opt_state, state.server_params
    )
    server_params = stacked.add(state.server_params, update)
    local_params = stacked.broadcast(server_params, num_workers)
    new_state = State(state.num_steps, server_params, opt_state, local_params, state.opt_states)
    return new_state, stacked.subtract(update, mean_change)


def wait(state: State) -> tuple[State, base.Params]:
    """Let workers continue on their own."""
    return state, jax.tree.map(jnp.zeros_like, state.server_params)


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
    outer_optimizer: optax.GradientTransformation | None = None,
) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    if outer_optimizer is None:
        outer_optimizer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
        period=period,
        outer_optimizer=outer_optimizer,
        communication=base.Communication("server"),
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1, "outer_optimizer": optax.sgd(1.0)}
"""With these arguments of `build`, the variant equals synchronous SGD."""

ROUTE = routes.outer
"""The route from updates to views. `train --prove` checks every step against it.

If your updates travel differently, change or delete this line.
"""

INVARIANTS = (
    invariants.rounds("period"),
    invariants.optimizer_states("opt_states"),
    routes.outer_step.on("server_params", "server_opt_state"),
)
"""Further checks: workers see each other only every H steps, and keep optimiser states.

The last entry says that z moves as above. If you change one of these properties, change
or delete its entry.
"""
