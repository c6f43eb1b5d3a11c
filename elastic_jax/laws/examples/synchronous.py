"""Synchronous SGD as a template for a new variant.

v^i_t   = x_t                       read: the view of worker i
g^i_t   = g(v^i_t, ξ^i_t)           compute: one stochastic gradient per worker
u^i_t   = -α g^i_t                  communicate: what each worker sends
x_{t+1} = x_t + (1/n) Σ_i u^i_t     apply: the global step
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, stacked


class State(NamedTuple):
    """The state between steps. Bytes: P.

    If views are not x_t, annotate the field that they are read from with the reason, for example `snapshots:
    Late[Stacked[Params]]`; docs/variants.md lists the reasons.
    """

    params: base.Params


def init(key: Array, params: base.Params) -> State:
    """Return the state before the first step."""
    del key  # use it if you draw random numbers here
    return State(jax.tree.map(jnp.array, params))


def step(
    key: Array, state: State, data: Any, *, oracle: base.Oracle, num_workers: int, step_size: float
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i_t = x_t
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i_t = g(v^i_t, ξ^i_t)
    keys = stacked.worker_keys(base.split_key(key).samples, workers)
    losses, grads = oracle(keys, views, data, workers)

    # communicate: u^i_t = -α g^i_t
    updates = stacked.scale(-step_size, grads)

    # apply: x_{t+1} = x_t + (1/n) Σ_i u^i_t
    new_state = State(stacked.add(state.params, stacked.worker_mean(updates)))
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1 / num_workers),
        bits_sent=8.0 * stacked.num_bytes(state.params),
    )


def global_params(state: State) -> base.Params:
    """Return x_t."""
    return state.params


def consistency_bound(constants: base.Constants, params: base.Params) -> float | None:
    """Return the bound on E‖x_t - v^i_t‖² from your theory, or None."""
    del constants, params
    return 0.0


def build(oracle: base.Oracle, *, num_workers: int, step_size: float = 0.1) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    return base.bind(
        (init, step, global_params, consistency_bound), oracle=oracle, num_workers=num_workers, step_size=step_size
    )
