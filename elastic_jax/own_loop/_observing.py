"""Attach an observer to a transformation of `as_optax`, and read what it has recorded.

This is all that `proofs_check.checked` knows of the transformation's inside.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple, TypeVar

import jax

from elastic_jax.base import Params, PyTree
from elastic_jax.own_loop import Transformation, _state
from elastic_jax.own_loop._stepping import (
    Observer as Observer,
    Step as Step,
)

Kind = TypeVar("Kind", bound=Transformation)


class Observed(NamedTuple):
    """A loop after its latest step."""

    observer: Observer | None
    records: PyTree
    """The observer's records; () for a state that was made without one."""
    num_steps: int
    state: PyTree
    """The variant's state."""
    params: Params
    """[...]. The global parameters x_t."""


def attach(observer: Observer, tx: Transformation, kind: type[Kind]) -> Kind:
    """Return a transformation of this class that gives the updates of `tx`, and is observed."""
    stepper = replace(tx._stepper, observer=observer, warned=set())
    return kind(stepper.init, stepper.update)


def read(tx: Transformation, opt_state: PyTree) -> Observed:
    """Read the state of a loop, outside `jit`."""
    records, num_steps, state = (tx._field(opt_state, name) for name in ("observed", "num_steps", "variant"))
    return Observed(tx._stepper.observer, records, int(num_steps), state, tx.algorithm.global_params(state))


def states_of_wrappers(opt_state: PyTree) -> PyTree:
    """Return an optimiser state without the part that belongs to `as_optax`."""

    def is_own(node: PyTree) -> bool:
        return isinstance(node, _state.State)

    return jax.tree.map(lambda node: () if is_own(node) else node, _state.without_variables(opt_state), is_leaf=is_own)
