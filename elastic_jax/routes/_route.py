"""The types of routes, and the helpers with which a route describes a step."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array
from jax.typing import ArrayLike

from elastic_jax import base, stacked
from elastic_jax.base import Params, PyTree
from elastic_jax.invariants import Views


@dataclass(frozen=True)
class Step:
    """The inputs of a route in step t."""

    num_steps: Array
    """int32[]. The step number t."""
    keys: base.Keys
    """The keys of the step, with which the route can draw the same schedule."""
    state: Any
    """The state before the step."""
    data: PyTree
    """The data of the step."""
    params: Params
    """[...], parameter units. The global parameters x_t."""
    updates: PyTree
    """[k, ...], parameter units. The updates u_t^i, as in `Info`."""
    shift: Params
    """[...], parameter units. `Info.shift`, such as what an outer optimiser adds to x."""
    move: Params
    """[...], parameter units. The move of x, Σ_i w_i u_t^i + shift, in at least float32."""
    info: Any = None
    """The step's whole `base.Info`, with its views, gradients, weights and so on."""


@dataclass(frozen=True)
class Accounts:
    """How one step changes an array D of accounts: D' = kept · D + added.

    An account bounds the norm of something that views miss. `read` says which accounts
    each view misses.
    """

    kept: ArrayLike
    """The fraction ρ in [0, 1] that is kept: a scalar, or an array shaped like D."""
    added: ArrayLike
    """The amount a >= 0 that is added, in parameter units: a scalar, or shaped like D."""
    read: Callable[[Array], Array] = lambda accounts: accounts
    """`read(D) -> float[k]`: an upper bound on what each view misses.

    The function receives D as it was before the step. By default, view i misses account
    i.
    """
    is_measured: bool = False
    """True if ρ is measured during the run instead of known in advance."""


@dataclass(frozen=True)
class Flow:
    """The results that a route expects from one step.

    Anything that the flow leaves out is not compared.
    """

    accounts: Sequence[Accounts] = ()
    """One `Accounts` for each entry of `Route.shapes`. Their bounds add up."""
    views: PyTree = None
    """[k, ...], parameter units. The expected views v_t^i."""
    params: Mapping[str, PyTree] = field(default_factory=dict)
    """{state field: its new value}, for parameter trees with any leading axes."""
    rows: Mapping[str, tuple[Array, PyTree]] = field(default_factory=dict)
    """{state field: (indices int32[m], new rows [m, ...])}.

    Use it instead of `params` if all other rows of the field stay unchanged.
    """
    schedule: Mapping[str, PyTree] = field(default_factory=dict)
    """{state field: its new value}, for counters and other small arrays."""
    info: Mapping[str, ArrayLike] = field(default_factory=dict)
    """{`Info` field: its value}, for `workers`, `weights`, `staleness` and `shift`."""
    slack: Mapping[str, PyTree] = field(default_factory=dict)
    """{key of `params`, `schedule` or `info`: extra tolerance for each entry}.

    The tolerance is added to the usual allowance for rounding.
    """


@dataclass(repr=False, eq=False)
class Route:
    """A description of how updates reach the views. The `route` decorator makes one.

    Each function of a route receives the variant's arguments that its signature names.
    """

    flow: Callable[..., Flow]
    """`flow(step, **arguments)`: the `Flow` that the route expects from a step."""
    fields: tuple[str, ...]
    """The fields that the state must have."""
    shapes: Callable[..., Sequence[Any]]
    """`shapes(**arguments)`: the shape of each array of accounts.

    The function can also take `params`.
    """
    uncovered: Callable[..., Mapping[str, Any]]
    """`uncovered(**arguments)`: {option that the route does not cover: is it used}."""
    views: Views | None = None
    """The check of the views that belongs to this route.

    With None, the annotations of the state determine the check.
    """
    optional: tuple[str, ...] = ()
    """Further fields that the route reads only for some values of the arguments."""
    names: Mapping[str, str] = field(default_factory=dict)
    """{entry of `fields` or `optional`: the variant's name for that field}."""

    def __post_init__(self) -> None:
        self.__doc__ = self.flow.__doc__

    def __repr__(self) -> str:
        return self.flow.__name__

    def on(self, *names: str) -> Route:
        """Return this route for a state whose fields have the given names.

        Give the names for `fields` first, and then any names for `optional`.

        Raises:
            ValueError: there are too few or too many names.
        """
        all_fields = self.fields + self.optional
        if not len(self.fields) <= len(names) <= len(all_fields):
            optional = f", and may get those of {self.optional}" if self.optional else ""
            raise ValueError(f"the route `{self}` got the names {names}; it needs those of {self.fields}{optional}")
        return replace(self, names=dict(zip(all_fields, names, strict=False)))


def route(
    *fields: str,
    shapes: Callable[..., Sequence[Any]] = lambda num_workers: [num_workers],
    uncovered: Callable[..., Mapping[str, Any]] = lambda **_: {},
    views: Views | None = None,
    optional: Sequence[str] = (),
) -> Callable[[Callable[..., Flow]], Route]:
    """Return a decorator that turns a flow function into a `Route`.

    The function has the form `flow(step, *, arguments of the variant) -> Flow`.

    For example, gossip between global averages changes two lines of the route of local
    SGD. Between averages, the rows are `mixing.mix(step.keys.schedule, step.num_steps,
    stepped)`. Mixing with weights that are not negative never increases the largest
    distance, so each account gains the most that any worker misses.

    A route that compresses each message again expects the same entries. A step that
    rounds e + u in another way can break a near tie differently, which counts as a
    violation.

    Args:
        *fields: the names of the fields that the state must have.
        shapes: see `Route.shapes`. By default there is one account for each worker.
        uncovered: see `Route.uncovered`.
        views: a check of the views from `elastic_jax.invariants`; see `Route.views`.
        optional: see `Route.optional`.
    """
    return lambda flow: Route(flow, fields, shapes, uncovered, views, tuple(optional))


@jax.jit
def squared_lengths(rows: PyTree, origin: Params | None = None) -> Array:
    """Return ‖row - origin‖², or ‖row‖²: [k, ...] and [...] -> float[k].

    The live checks find this call by its name, and compute it once for all small leaves.
    """
    return stacked.norms_sq(rows) if origin is None else stacked.distances_sq(rows, origin)


@jax.jit
def squared_length(tree: PyTree) -> Array:
    """Return ‖tree‖², like `squared_lengths`: [...] -> float[]."""
    return stacked.norm_sq(tree)


def lengths(rows: PyTree) -> Array:
    """Return the Euclidean norm of each row: [k, ...] -> float[k]."""
    return jnp.sqrt(squared_lengths(rows)).astype(float)


def length(tree: PyTree) -> Array:
    """Return the Euclidean norm: [...] -> float[]."""
    return jnp.sqrt(squared_length(tree)).astype(float)


def distances(rows: PyTree, params: Params) -> Array:
    """Return the distance of each row from `params`: [k, ...] and [...] -> float[k]."""
    return jnp.sqrt(squared_lengths(rows, params)).astype(float)


def measure_contraction(new: Array, before: Array, after: Array) -> Accounts:
    """Return accounts whose ρ is measured from the effect of an exchange.

    The accounts first gain `new`. The exchange then changes their norms from `before`
    to `after`. All three arguments are float[k].

    If the exchange increases a norm, the increase counts as new. A factor above 1 would
    also multiply the slack of the bound.
    """
    rho = jnp.where(after < before, after / before, 1.0)
    return Accounts(rho, rho * new + jnp.maximum(after - before, 0), is_measured=True)


def include_idle(active: Accounts, workers: Array, num_workers: int, idle_added: ArrayLike) -> Accounts:
    """Extend the accounts of the active `workers`, int32[k], to all workers.

    The accounts of idle workers only gain `idle_added`.
    """
    rho = jnp.ones(num_workers).at[workers].set(active.kept)
    added = jnp.full(num_workers, idle_added, float).at[workers].set(active.added)
    return Accounts(rho, added, lambda accounts: accounts[workers], active.is_measured)
