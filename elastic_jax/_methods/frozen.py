"""Keep the leaves that the workers' optimiser freezes unchanged, bit for bit.

Zero updates are not enough to keep a leaf unchanged. A mean of equal numbers is
rounded, an outer optimiser may decay weights, and some compressors cannot send 0.

If the optimiser freezes no leaf, this module does not change the compiled program.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import opt_states
from elastic_jax._methods import options
from elastic_jax._methods.options import Step
from elastic_jax.base import Info, Params, PyTree


def kept_in(*fields: str) -> Callable[[Step], Step]:
    """Decorate a `step` so that frozen leaves do not change in these state fields.

    Each field must be a tree like x, or ().
    """
    return options.around(partial(_step_keeping_frozen, fields))


def read_from(field: str) -> Callable[[Callable[..., Params]], Callable[..., Params]]:
    """Decorate a `global_params` so that it returns frozen leaves exactly.

    If the decorated function is given `optimizer`, it takes the frozen leaves from the
    first row of `field`.
    """

    def decorate(global_params: Callable[..., Params]) -> Callable[..., Params]:
        @functools.wraps(global_params)
        def with_frozen_leaves(
            state: Any, *, optimizer: optax.GradientTransformation | None = None, **kwargs: Any
        ) -> Params:
            params = global_params(state, **kwargs)
            are_frozen = () if optimizer is None else _frozen_mask(optimizer, params)
            return _select_leaves(are_frozen, stacked.first(getattr(state, field)), params) if are_frozen else params

        signature = inspect.signature(global_params)
        wrapper_signature = inspect.signature(with_frozen_leaves, follow_wrapped=False)
        parameters = [*signature.parameters.values(), wrapper_signature.parameters["optimizer"]]
        vars(with_frozen_leaves)["__signature__"] = signature.replace(parameters=parameters)
        return with_frozen_leaves

    return decorate


def zero_frozen_leaves(optimizer: optax.GradientTransformation, params: Params, tree: PyTree) -> PyTree:
    """Return `tree`, which is like the parameters, with 0 in the frozen leaves."""
    are_frozen = _frozen_mask(optimizer, params)
    return _select_leaves(are_frozen, stacked.zeros(tree, is_wide=False), tree) if are_frozen else tree


def _step_keeping_frozen(
    fields: tuple[str, ...],
    step: Step,
    key: Array,
    state: Any,
    data: PyTree,
    *,
    optimizer: optax.GradientTransformation,
) -> tuple[Any, Info]:
    new_state, info = step(key, state, data)
    are_frozen = _frozen_mask(optimizer, info.shift)
    if not are_frozen:
        return new_state, info

    restored = {name: _select_leaves(are_frozen, getattr(state, name), getattr(new_state, name)) for name in fields}
    updates, shift = (
        _select_leaves(are_frozen, stacked.zeros(tree, is_wide=False), tree) for tree in (info.updates, info.shift)
    )
    return new_state._replace(**restored), info._replace(updates=updates, shift=shift)


def _frozen_mask(optimizer: optax.GradientTransformation, params: Params) -> tuple[bool, ...]:
    """Return whether each leaf is frozen; () if no leaf or every leaf is frozen.

    A step size of 0 freezes all leaves, but such a run should still show how workers
    mix.
    """
    are_frozen = opt_states.find_fixed_leaves(optimizer, params).updates
    return are_frozen if any(are_frozen) and not all(are_frozen) else ()


def _select_leaves(are_frozen: tuple[bool, ...], frozen: PyTree, others: PyTree) -> PyTree:
    """Take the frozen leaves from `frozen`, and all other leaves from `others`.

    An empty tree stays empty.
    """
    leaves, treedef = jax.tree.flatten(others)
    choices = zip(are_frozen, jax.tree.leaves(frozen), leaves, strict=bool(leaves))
    return jax.tree.unflatten(
        treedef, [frozen_leaf if is_frozen else other for is_frozen, frozen_leaf, other in choices]
    )
