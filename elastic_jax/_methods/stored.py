"""Find the parameters that a machine really stores, from the annotations of a state.

They can differ from x_t, which may be a virtual iterate.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, stacked
from elastic_jax.base import Params

_LOCAL_PARAMS_MARKS = frozenset(map(base.mark, (base.Unmixed, base.Undelivered, base.Pushed)))


class Swept(NamedTuple):
    """The state of one run of a sweep.

    Metrics can read the fields of the algorithm's state from this wrapper, as in any
    other run.
    """

    point: dict[str, Array]
    """{name of a swept argument: its value in this run}."""
    state: Any
    """The state of the algorithm."""

    def __getattr__(self, name: str) -> Any:
        if name not in getattr(self.state, "_fields", ()):
            raise AttributeError(name)
        return getattr(self.state, name)


def unwrap_sweep_state(state: Any) -> Any:
    """Return the state that a variant's `step` takes, also in a sweep."""
    return state.state if isinstance(state, Swept) else state


def model(state: Any, global_params: Params) -> Params:
    """Return the field that is marked `Served` or named `server_params`.

    If the state has no such field, return `global_params`.
    """
    state = unwrap_sweep_state(state)
    for name in getattr(state, "_fields", ()):
        is_served = name == "server_params" or _is_marked_served(type(state), name)
        field = getattr(state, name) if is_served else ()
        if jax.tree.leaves(field) and jax.tree.map(jnp.shape, field) == jax.tree.map(jnp.shape, global_params):
            return field
    return global_params


def _is_marked_served(kind: type, field: str) -> bool:
    try:
        return base.mark(base.Served) in base.marks(kind, field)
    except Exception:  # a user's annotation may be any text, or have names that exist only inside a function
        return False


def is_present(state: Any) -> Array | None:
    """Return which workers have neither left nor crashed, bool[n].

    The result is None if the variant's workers never leave or crash.
    """
    return getattr(getattr(state, "membership", None), "is_present", getattr(state, "is_alive", None))


def params(state: Any, global_params: Params, *, axis: int) -> Params:
    """Return the stored parameters [...].

    These are the server's parameters if there is a server. Otherwise they are the
    parameters of the first worker that is present, or the parameters that all workers
    share.

    Args:
        state: the state of any variant.
        global_params: the state's x_t, [...].
        axis: the worker axis. It is 1 if all leaves have a leading seed axis, which the
            result then has too.
    """
    if (served := model(state, global_params)) is not global_params:
        return served

    for name in getattr(state, "_fields", ()):
        marks = base.marks(type(state), name)
        rows = getattr(state, name)
        if marks & _LOCAL_PARAMS_MARKS and jax.tree.leaves(rows):
            presence = is_present(state)
            if presence is not None:
                take = jax.vmap(stacked.take_row) if axis else stacked.take_row
                return take(rows, jnp.argmax(presence, axis))
            first = jax.tree.map(lambda leaf: jnp.take(leaf, 0, axis), rows)
            if base.mark(base.Pushed) not in marks:
                return first
            scale = jax.vmap(stacked.scale) if axis else stacked.scale
            return scale(1 / jnp.take(state.push_weights, 0, axis), first)
    return getattr(state, "params", global_params)
