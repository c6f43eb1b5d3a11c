"""The types of routes, and the functions that find and follow the route of an algorithm."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import ArrayLike

from elastic_jax import base, stacked
from elastic_jax._methods import stored
from elastic_jax.base import Algorithm, Params, PyTree

UNDECLARED = "the variant does not declare a route"


@dataclass(frozen=True)
class Step:
    """The inputs of a route in step t."""

    num_steps: Array
    """int32[]. t."""
    keys: base.Keys
    """The keys of the step, with which its schedule can be drawn again."""
    state: Any
    """The state before the step."""
    data: PyTree
    """The data of the step."""
    params: Params
    """[...], parameter units. x_t."""
    updates: PyTree
    """[k, ...], parameter units. u_t^i, as in `Info`."""
    shift: Params
    """[...], parameter units. What an outer optimiser or the like adds to x, as in `Info`."""
    move: Params
    """[...], parameter units. Σ_i w_i u_t^i + shift, in at least float32."""


@dataclass(frozen=True)
class Accounts:
    """How a step changes an array D of accounts, D' = kept · D + added, and which of them its views miss."""

    kept: ArrayLike
    """ρ in [0, 1], a scalar or of the shape of D."""
    added: ArrayLike
    """a >= 0, parameter units, a scalar or of the shape of D."""
    read: Callable[[Array], Array] = lambda accounts: accounts
    """`read(D) -> float[k]`, of D before the step: the most that each view misses. By default, its own account."""
    is_measured: bool = False
    """True if ρ is measured in the run."""


@dataclass(frozen=True)
class Flow:
    """What a step must do according to its route. What is left out is not compared."""

    accounts: Sequence[Accounts] = ()
    """One for each of `Route.shapes`. Their bounds add up."""
    views: PyTree = None
    """[k, ...], parameter units. v_t^i."""
    params: Mapping[str, PyTree] = field(default_factory=dict)
    """{field of the state: its new value}, for trees like the parameters, with any leading axes."""
    rows: Mapping[str, tuple[Array, PyTree]] = field(default_factory=dict)
    """{field: (indices int32[m], their new rows [m, ...])}, for such trees if all other rows stay as they are."""
    schedule: Mapping[str, PyTree] = field(default_factory=dict)
    """{field: its new value}, for counters and other small arrays of the state."""
    info: Mapping[str, ArrayLike] = field(default_factory=dict)
    """{field of `Info`: its value}, for `workers`, `weights` and `staleness`."""


@dataclass(repr=False, eq=False)
class Route:
    """A route, made by `route`. Its functions get those arguments of the variant that they name."""

    flow: Callable[..., Flow]
    """`flow(step, **arguments)`."""
    fields: tuple[str, ...]
    """The fields that the state must have."""
    shapes: Callable[..., Sequence[Any]]
    """`shapes(**arguments)`: the shape of each array of accounts. It can also take `params`."""
    uncovered: Callable[..., Mapping[str, Any]]
    """`uncovered(**arguments)`: {an option that the route does not cover: whether it is used}."""

    def __post_init__(self) -> None:
        self.__doc__ = self.flow.__doc__

    def __repr__(self) -> str:
        return self.flow.__name__


def route(
    *fields: str,
    shapes: Callable[..., Sequence[Any]] = lambda num_workers: [num_workers],
    uncovered: Callable[..., Mapping[str, Any]] = lambda **_: {},
) -> Callable[[Callable[..., Flow]], Route]:
    """Return a decorator that makes a `Route` of `flow(step, *, arguments of the variant) -> Flow`.

    Args:
        *fields: those that the state must have.
        shapes: as in `Route`; by default there is one account for each worker.
        uncovered: as in `Route`.
    """
    return lambda flow: Route(flow, fields, shapes, uncovered)


def lengths(rows: PyTree) -> Array:
    """Return the Euclidean norm of each row: [k, ...] -> float[k]."""
    return jnp.sqrt(stacked.norms_sq(rows)).astype(float)


def length(tree: PyTree) -> Array:
    """Return the Euclidean norm: [...] -> float[]."""
    return jnp.sqrt(stacked.norm_sq(tree)).astype(float)


def distances(rows: PyTree, params: Params) -> Array:
    """Return the distance of each row from `params`: [k, ...] and [...] -> float[k]."""
    return jnp.sqrt(stacked.distances_sq(rows, params)).astype(float)


def measure_contraction(new: Array, before: Array, after: Array) -> Accounts:
    """Return accounts that gain `new`, and whose length an exchange then changes from `before` to `after`: float[k].

    What an exchange adds to a length counts as new, since a factor above 1 would also multiply the slack of the bound.
    """
    rho = jnp.where(after < before, after / before, 1.0)
    return Accounts(rho, rho * new + jnp.maximum(after - before, 0), is_measured=True)


def include_idle(active: Accounts, workers: Array, num_workers: int, idle_added: ArrayLike) -> Accounts:
    """Return the accounts of all workers, from those of `workers` int32[k]. The others only gain `idle_added`."""
    rho = jnp.ones(num_workers).at[workers].set(active.kept)
    added = jnp.full(num_workers, idle_added, float).at[workers].set(active.added)
    return Accounts(rho, added, lambda accounts: accounts[workers], active.is_measured)


def call_with(function: Callable[..., Any], arguments: Mapping[str, Any], *positional: Any) -> Any:
    """Call a function with those of the arguments that it names."""
    names = list(inspect.signature(function).parameters)[len(positional) :]
    return function(*positional, **{name: arguments[name] for name in names if name in arguments})


def arguments_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return the arguments that a route can name."""
    return {"num_workers": algorithm.num_workers, **base.hyper_parameters(algorithm)}


def find(algorithm: Algorithm, state: Any = None) -> Route | str:
    """Return the route that covers an algorithm, or why there is none. `state` defaults to its module's `State`."""
    module = base.module_of(algorithm)
    declared = getattr(module, "ROUTE", None)
    if not isinstance(declared, Route):
        return UNDECLARED if declared is None else f"ROUTE = {declared!r} is not a route, such as routes.local"

    arguments = arguments_of(algorithm)
    for name, parameter in list(inspect.signature(declared.flow).parameters.items())[1:]:
        if parameter.default is parameter.empty and name not in arguments:
            return f"the route `{declared}` needs an argument `{name}`"
    for name in declared.fields:
        if not hasattr(state or getattr(module, "State", None), name):
            return f"the route `{declared}` needs a field `{name}` in the state"
    for option, is_used in call_with(declared.uncovered, arguments).items():
        if is_used:
            return f"the route `{declared}` does not cover `{option}`"
    return declared


def open_accounts(declared: Route, algorithm: Algorithm, params: Params) -> list[Array]:
    """Return D_0 = 0."""
    return [jnp.zeros(shape) for shape in call_with(declared.shapes, arguments_of(algorithm) | {"params": params})]


def move_of(info: base.Info) -> Params:
    """Return Σ_i w_i u^i + shift, in at least float32."""
    updates = stacked.wide(stacked.only_rows(info.workers >= 0, info.updates))
    return stacked.add(stacked.weighted_sum(info.weights, updates), info.shift)


def follow(declared: Route, arguments: Mapping[str, Any], moment: Any) -> Flow:
    """Return what the step of a `metrics.Moment` must do."""
    info = moment.info
    keys = base.split_key(moment.key)
    state = stored.unwrap_sweep_state(moment.state)
    step = Step(moment.num_steps, keys, state, moment.data, moment.params, info.updates, info.shift, move_of(info))
    with jax.numpy_dtype_promotion("standard"):
        return call_with(declared.flow, arguments, step)


def settle(flow: Flow, accounts: Sequence[Array], rounding: ArrayLike = 0.0) -> tuple[Array, list[Array]]:
    """Return the bound on ‖x_t - v_t^i‖, float[k] or float[], and D_{t+1}. An account that changes gains `rounding`."""
    bounds = jnp.zeros(())
    new_accounts: list[Any] = []
    with jax.numpy_dtype_promotion("standard"):
        for change, balance in zip(flow.accounts, accounts, strict=True):
            bounds += change.read(balance)
            is_changed = (change.kept != 1) | (change.added != 0)
            new_accounts.append(change.kept * balance + change.added + jnp.where(is_changed, rounding, 0))
    return bounds, new_accounts
