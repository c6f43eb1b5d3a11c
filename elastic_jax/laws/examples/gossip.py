"""Gossip SGD as a template for a new variant: each worker averages with its neighbours in a graph, without a server.

v^i_t     = x^i_t                           read: the view of worker i is its own parameters
g^i_t     = g(v^i_t, ξ^i_t)                 compute: one stochastic gradient per worker
u^i_t     = -α g^i_t                        compute: a local step
x^i_{t+1} = Σ_j W_ij (x^j_t + u^j_t)        communicate: average with the neighbours

The global parameters are x_t = (1/n) Σ_i x^i_t. Mixing does not move them, since all
rows and columns of W sum to 1.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, routes, stacked
from elastic_jax.base import Stacked, Unmixed


class State(NamedTuple):
    """The state between steps. Bytes: 4 + n * (P + O)."""

    num_steps: Array
    local_params: Unmixed[Stacked[base.Params]]
    """[n, ...]: x^i_t, the parameters of each worker.

    `Unmixed` says that views differ from x_t because workers average only with their
    neighbours.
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
    mixing: mixings.Mixing,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i_t = x^i_t
    views = state.local_params

    # compute: g^i_t = g(v^i_t, ξ^i_t), u^i_t = -α g^i_t
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: x^i_{t+1} = Σ_j W_ij (x^j_t + u^j_t)
    local_params = mixing.mix(key_schedule, state.num_steps, stacked.add(state.local_params, updates))
    num_messages = mixing.num_messages(key_schedule, state.num_steps).astype(jnp.float32)

    return State(state.num_steps + 1, local_params, opt_states), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=8.0 * stacked.num_bytes(stacked.first(views)) * num_messages,
    )


def global_params(state: State) -> base.Params:
    """Return x_t = (1/n) Σ_i x^i_t."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: base.Constants,
    params: base.Params,
    *,
    num_workers: int,
    step_size: base.StepSize | None,
    mixing: mixings.Mixing,
) -> float | None:
    """Return the bound on E‖x_t - v^i_t‖² from your theory, or None.

    Here it is (c α M)², where c depends on how fast W mixes.
    """
    del params
    spread = mixings.spread(mixing, period=1, num_workers=num_workers)
    if spread is None or constants.grad_second_moment is None or not isinstance(step_size, float):
        return None
    return (spread * step_size) ** 2 * constants.grad_second_moment


def build(
    oracle: base.Oracle,
    *,
    num_workers: int,
    step_size: base.StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    mixing: mixings.Mixing | Callable[[int], mixings.Mixing] = mixings.around_ring,
) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    mixing = mixings.check(mixing, num_rows=num_workers)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
        mixing=mixing,
        communication=mixings.communication(mixing),
    )


SGD_LIMIT: Mapping[str, Any] = {"mixing": mixings.average}
"""With these arguments of `build`, the variant equals synchronous SGD."""

ROUTE = routes.gossip
"""The route from updates to views. `train --prove` checks every step against it.

If your updates travel differently, change or delete this line.
"""

INVARIANTS = (invariants.optimizer_states("opt_states"),)
"""Further checks: each worker's optimiser keeps its state.

If you change that, delete the entry. `elastic_jax.invariants` has more, for example
that corrections add up to 0.
"""
