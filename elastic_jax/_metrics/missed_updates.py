"""Accumulate the distance of the views, and its bound from a variant's route.

Both are summed over the steps of a run, and measured in units of updates.
"""

from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import base, stacked
from elastic_jax._methods import declarations
from elastic_jax.base import Algorithm, Params
from elastic_jax.routes._following import arguments_of, follow, open_accounts, settle


def mean_of_active(info: base.Info, values: Any) -> Array:
    """Return the mean of float[k] or float[] over the active workers; 0 if none."""
    is_active = info.workers >= 0
    return jnp.sum(jnp.where(is_active, values, 0), dtype=float) / jnp.maximum(jnp.sum(is_active, dtype=float), 1)


def start(algorithm: Algorithm, params: Params, *, of_bound: bool) -> dict[str, Any]:
    """Return the sums of ‖x - v‖, or of its bound, before the first step.

    The bound also needs the route's accounts.
    """
    route = declarations.route_of(algorithm)
    accounts = open_accounts(route, algorithm, params) if of_bound and not isinstance(route, str) else []
    return {"accounts": accounts, "squares": jnp.zeros(2), "constant": jnp.zeros(())}


def update(carried: dict[str, Any], moment: Any, *, of_bound: bool) -> dict[str, Any]:
    """Add the step of a `metrics.Moment`."""
    info = moment.info
    arguments = arguments_of(moment.algorithm)
    route = declarations.route_of(moment.algorithm)

    accounts: list[Array] = []
    distances = jnp.nan if of_bound else jnp.sqrt(stacked.distances_sq(info.views, moment.params))
    if of_bound and not isinstance(route, str):
        distances, accounts = settle(follow(route, arguments, moment), carried["accounts"])

    squares = jnp.stack([mean_of_active(info, distances**2), mean_of_active(info, stacked.norms_sq(info.updates))])
    step_size = arguments.get("step_size")
    unit = jnp.asarray(jnp.nan if step_size is None or callable(step_size) else step_size, float)
    constant = jnp.max(jnp.where(info.workers >= 0, distances, 0)).astype(float) / unit
    return {
        "accounts": accounts,
        "squares": carried["squares"] + squares,
        "constant": jnp.maximum(carried["constant"], constant),
    }


def read_in_updates(carried: dict[str, Any]) -> Array:
    """Return √(Σ distance² / Σ ‖u‖²); 0/0 is 0."""
    distance_sq, update_sq = carried["squares"]
    return jnp.where(distance_sq == 0, 0, jnp.sqrt(distance_sq / update_sq))


def read_constant(carried: dict[str, Any]) -> Any:
    """Return the largest distance / α."""
    return carried["constant"]
