"""The server of federated methods.

This module handles the server's parameters z, the server's optimiser, and the proximal
pull of the clients towards z. The functions read the fields `server_params`,
`server_opt_state`, `last_average` and `local_params` of a state.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import pooling
from elastic_jax._methods import timetables
from elastic_jax._methods.options import Step
from elastic_jax.base import Info, Params, PyTree


def pulled(grads: PyTree, state: Any, proximal: float | None) -> PyTree:
    """Return g^i + μ (x^i - z), [c, ...]: the gradients of FedProx's local objectives."""
    if proximal is None:
        return grads
    z = stacked.broadcast(state.server_params, stacked.num_rows(grads))
    return stacked.add(grads, stacked.scale(proximal, stacked.subtract(state.local_params, z)))


def average(weights: Array, rows: PyTree, state: Any) -> Params:
    """Return the weighted mean ȳ = Σ_j q_j y^j: float[c] and [c, ...] -> [...].

    If the state has server parameters z, the mean is computed as z + Σ_j q_j (y^j - z).
    This form gives exactly z in entries where no client has moved. Adam at the server
    would turn a rounding error in such an entry into a full step.
    """
    if not jax.tree.leaves(state.server_params):
        return stacked.weighted_sum(weights, rows)
    changes = stacked.subtract(stacked.wide(rows), stacked.broadcast(state.server_params, len(weights)))
    return stacked.add(state.server_params, stacked.weighted_sum(weights, changes))


def mean_of_clients(state: Any) -> Params:
    """Return z for a checkpoint that does not store z, for one seed or all seeds.

    Within a round the true z is lost, and the clients' mean replaces it.
    """
    return (jax.vmap(stacked.worker_mean) if state.num_steps.ndim else stacked.worker_mean)(state.local_params)


def around_round(
    step: Step,
    key: Array,
    state: Any,
    data: PyTree,
    *,
    period: int,
    first_exchange: int | None = None,
    server_optimizer: optax.GradientTransformation | None = None,
) -> tuple[Any, Info]:
    """Take a step of federated averaging, with the server's step if a round ends.

    After a round with the average ȳ, all clients start from z = z + server(z - ȳ).
    """
    new_state, info = step(key, state, data)
    if jax.tree.leaves(state.last_average):
        is_due = timetables.is_due(new_state.num_steps, period, first_exchange)
        mean = pooling.common_row(new_state.local_params)
        return new_state._replace(last_average=stacked.where(is_due, mean, state.last_average)), info
    if not jax.tree.leaves(state.server_params):
        return new_state, info

    z = state.server_params
    mean = pooling.common_row(new_state.local_params)

    def serve() -> tuple[Params, PyTree, PyTree, Params]:
        new_z = mean
        opt_state = state.server_opt_state
        if server_optimizer is not None:
            loss = jnp.mean(info.losses)
            update, opt_state = stacked.update_optimizer(
                server_optimizer, stacked.subtract(z, mean), opt_state, z, loss
            )
            new_z = stacked.add(z, update)
        return new_z, opt_state, stacked.broadcast(new_z, len(info.workers)), stacked.subtract(new_z, mean)

    is_due = timetables.is_due(new_state.num_steps, period, first_exchange)
    z, opt_state, x, shift = stacked.if_due(
        is_due, serve, lambda: (z, state.server_opt_state, new_state.local_params, info.shift)
    )
    return new_state._replace(local_params=x, server_params=z, server_opt_state=opt_state), info._replace(shift=shift)
