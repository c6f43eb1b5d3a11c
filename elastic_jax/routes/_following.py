"""Fit a route to an algorithm, and follow it through the steps of a run."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import ArrayLike

from elastic_jax import base, compressors, delays, links, mixings, schedules, stacked
from elastic_jax._core import arrays, descriptions
from elastic_jax._methods import roles, stored
from elastic_jax.base import Algorithm, Params
from elastic_jax.routes._route import Flow, Route, Step

PARTS: Mapping[str, type] = {
    "compressor": compressors.Compressor,
    "delays": delays.DelayModel,
    "link": links.Link,
    "mixing": mixings.Mixing,
    "schedule": schedules.Schedule,
}
"""{role of an argument in the public routes: the type that gives it this role}."""


def call_with(function: Callable[..., Any], arguments: Mapping[str, Any], *positional: Any) -> Any:
    """Call a function with the entries of `arguments` that its signature names."""
    names = list(inspect.signature(function).parameters)[len(positional) :]
    return function(*positional, **{name: arguments[name] for name in names if name in arguments})


def arguments_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return the arguments that the functions of a route can name.

    If the algorithm has exactly one part of a type, that part is also available under
    the library's name for it.
    """
    arguments = {"num_workers": algorithm.num_workers, **base.hyper_parameters(algorithm)}
    by_type = {role: roles.part(arguments, kind) for role, kind in PARTS.items()}
    return {role: part for role, part in by_type.items() if part is not None} | arguments


def fit(declared: Route, algorithm: Algorithm, state: Any) -> Route | str:
    """Return the route with its field names resolved, or why it does not apply.

    `state` is a state or its class.
    """
    arguments = arguments_of(algorithm)
    for name, parameter in list(inspect.signature(declared.flow).parameters.items())[1:]:
        if parameter.default is parameter.empty and name not in arguments:
            return f"the route `{declared}` needs an argument `{name}`"
    located = locate_fields(declared, state)
    if isinstance(located, str):
        return located
    for option, is_used in call_with(declared.uncovered, arguments).items():
        if is_used:
            return f"the route `{declared}` does not cover `{option}`"
    return located


def locate_fields(declared: Route, state: Any) -> Route | str:
    """Return the route with its field names resolved, or which field is missing.

    `state` is a state or its class.
    """
    names = {}
    for role in declared.fields + declared.optional:
        name = declared.names.get(role, role)
        candidates = [name if hasattr(state, name) else None, roles.by_mark(state, role)]
        if role not in declared.names and descriptions.is_ours(declared.flow):  # a user's route means the very name
            candidates.reverse()
        if found := next(filter(None, candidates), None):
            names[role] = found
        elif role in declared.fields:
            return f"the route `{declared}` needs a field `{name}` in the state, or its name in `.on(...)`"
    return replace(declared, names=names)


def open_accounts(declared: Route, algorithm: Algorithm, params: Params) -> list[Array]:
    """Return the initial accounts, D_0 = 0."""
    return [jnp.zeros(shape) for shape in call_with(declared.shapes, arguments_of(algorithm) | {"params": params})]


def move_of(info: base.Info) -> Params:
    """Return Σ_i w_i u^i + shift, in at least float32."""
    updates = stacked.wide(stacked.only_rows(info.workers >= 0, info.updates))
    return stacked.add(stacked.weighted_sum(info.weights, updates), info.shift)


def follow(declared: Route, arguments: Mapping[str, Any], moment: Any) -> Flow:
    """Return the `Flow` that a route expects from the step of a `metrics.Moment`."""
    info = moment.info
    keys = base.split_key(moment.key)
    state = stored.unwrap_sweep_state(moment.state)
    renamed = {role: name for role, name in declared.names.items() if role != name}
    state = roles.ByRole(state, renamed) if renamed else state
    move = move_of(info)
    step = Step(moment.num_steps, keys, state, moment.data, moment.params, info.updates, info.shift, move, info)
    with jax.numpy_dtype_promotion("standard"):
        flow = call_with(declared.flow, arguments, step)
    if not isinstance(flow, Flow):
        raise TypeError(f"the route `{declared}` returns {type(flow).__name__}; it must return a `routes.Flow`")

    def by_name(values: Mapping[str, Any]) -> dict[str, Any]:
        return {renamed.get(role, role): value for role, value in values.items()}

    params, rows, schedule, slack = map(by_name, (flow.params, flow.rows, flow.schedule, flow.slack))
    return replace(flow, params=params, rows=rows, schedule=schedule, slack=slack)


def use_slack(flow: Flow, new_state: Any, info: base.Info) -> Flow:
    """Move each expected value towards the actual value, as far as `slack` allows."""

    def nearest(value: Array, slack: Array, actual: Array) -> Array:
        if not arrays.has_float_dtype(actual):
            return value
        with jax.numpy_dtype_promotion("standard"):
            return jnp.clip(actual, value - slack, value + slack).astype(actual.dtype)

    def moved(values: Mapping[str, Any], actual: Any) -> dict[str, Any]:
        return {
            name: jax.tree.map(nearest, value, flow.slack[name], getattr(actual, name)) if name in flow.slack else value
            for name, value in values.items()
        }

    params, schedule = (moved(values, new_state) for values in (flow.params, flow.schedule))
    return replace(flow, params=params, schedule=schedule, info=moved(flow.info, info), slack={})


def settle(flow: Flow, accounts: Sequence[Array], rounding: ArrayLike = 0.0) -> tuple[Array, list[Array]]:
    """Return the bound on ‖x_t - v_t^i‖, float[k] or float[], and the accounts D_{t+1}.

    Each account that changes also gains `rounding`.
    """
    _check_shapes(flow, accounts)
    bounds = jnp.zeros(())
    new_accounts: list[Any] = []
    with jax.numpy_dtype_promotion("standard"):
        for change, balance in zip(flow.accounts, accounts, strict=True):
            bounds += change.read(balance)
            is_changed = (change.kept != 1) | (change.added != 0)
            new_accounts.append(change.kept * balance + change.added + jnp.where(is_changed, rounding, 0))
    return bounds, new_accounts


def _check_shapes(flow: Flow, accounts: Sequence[Array]) -> None:
    """Raise a `ValueError` unless the flow's `Accounts` fit the declared shapes."""
    declared = [balance.shape for balance in accounts]
    given = [jnp.broadcast_shapes(jnp.shape(change.kept), jnp.shape(change.added)) for change in flow.accounts]
    if len(given) != len(declared) or any(
        len(shape) > len(whole)
        or any(size not in (1, full) for size, full in zip(shape[::-1], whole[::-1], strict=False))
        for shape, whole in zip(given, declared, strict=True)
    ):
        raise ValueError(
            f"the route returns {len(given)} `Accounts`, of the shapes {given}, but its `shapes` are {declared}; give "
            "one shape for each, as in @routes.route(..., shapes=lambda num_workers: [num_workers, ()])"
        )
