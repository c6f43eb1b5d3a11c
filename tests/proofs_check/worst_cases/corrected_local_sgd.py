"""Local SGD with exact corrections: SCAFFOLD, if its control variates were the gradients at the last average.

v_t^i     = x_t^i                           the view: the worker's own parameters
g_t^i     = g_i(v_t^i, ξ_t^i)
c^i       = (1/n) Σ_j g_t^j - g_t^i         if t is a multiple of H, where all x_t^i are equal
y_t^i     = x_t^i - α (g_t^i + c^i)
x_{t+1}^i = (1/n) Σ_j y_t^j                 if t + 1 is a multiple of H, otherwise y_t^i
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from elastic_jax import base, stacked
from elastic_jax.base import Learnt, Params, Stacked, Unmixed

SGD_LIMIT = {"period": 1}


class State(NamedTuple):
    """State of the workers. Bytes: 4 + 2 * n * P."""

    num_steps: jax.Array
    local_params: Unmixed[Stacked[Params]]
    corrections: Learnt[Stacked[Params]]


def init(key, params, *, num_workers):
    del key
    rows = stacked.broadcast(jax.tree.map(jnp.asarray, params), num_workers)
    return State(jnp.int32(0), rows, stacked.zeros(rows))


def step(key, state, data, *, oracle, num_workers, step_size, period):
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i, and c^i = (1/n) Σ_j g^j - g^i after an averaging
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)
    mean_grad = stacked.broadcast(stacked.worker_mean(grads), num_workers)
    is_first = jnp.full(num_workers, state.num_steps % period == 0)
    corrections = stacked.where_rows(is_first, stacked.subtract(mean_grad, grads), state.corrections)

    # communicate: (1/n) Σ_j (x^j - α (g^j + c^j)) if t + 1 is a multiple of H
    moved = stacked.add(views, stacked.scale(-step_size, stacked.add(grads, corrections)))
    is_last = jnp.full(num_workers, (state.num_steps + 1) % period == 0)
    mean = stacked.broadcast(stacked.worker_mean(moved), num_workers)

    # apply
    return State(state.num_steps + 1, stacked.where_rows(is_last, mean, moved), corrections), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=stacked.scale(-step_size, grads),
        weights=jnp.full(num_workers, 1 / num_workers),
    )


def global_params(state):
    return stacked.worker_mean(state.local_params)


def consistency_bound(constants, params):
    return None


def build(oracle, *, num_workers, step_size=0.1, period=8):
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        period=period,
    )
