"""Keep a gradient that the optimiser skips out of the rest of a method's state.

`optax.apply_if_finite` and the `should_skip_update_fn` of `optax.MultiSteps` protect
only what comes after them. Error memories, trackers and tables of gradients come before
the optimiser, so one overflow would stay in them forever. `base.bind` therefore guards
the step of every method that has such an optimiser and keeps gradients:

    s_{t+1} = step(s_t)     unless the optimiser would skip the mean of the step's gradients
    s_{t+1} = s_t           otherwise; only the optimiser's counts of skips change

The whole state is kept, since a part of it would no longer fit the rest: memories would
miss what other workers have sent, and a table would disagree with its counts. A method
that hands its gradients straight to the optimiser needs no guard, and gets none.

The guard also zeroes the gradients of frozen leaves, which the optimiser never reads. They
would fill the memories, take the place of other entries in messages, and may be NaN.
"""

import functools
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import _engine
from elastic_jax._core import opt_states, products, pytrees
from elastic_jax._core.tracing import replaced_oracle

PyTree: TypeAlias = Any
_COUNTS = ("notfinite_count", "last_finite", "total_notfinite", "skip_state")
"""The fields in which optax's optimisers note that they skip."""
_MATRIX = jax.ShapeDtypeStruct((8, 8), jnp.float32)
"""Stands in for the parameters, which are not known when a method is built."""
_KEEPS_NANS = (
    "{} keeps gradients in its state, as error feedback, trackers and tables do, before `optax.zero_nans` sees them. A "
    "NaN would stay there forever. Remove NaNs where the gradients are computed, or use `optax.apply_if_finite`"
)
_SKIPS_TOO_LATE = (
    "{} would skip what is not finite only after an overflow has spoilt the workers' parameters and optimiser states. "
    "Wrap `optimizer` in `optax.apply_if_finite`, too"
)


def can_skip(state: PyTree) -> bool:
    """Return whether a state contains an optimiser that may skip a gradient."""
    return bool(opt_states.leaves_in(state, "total_notfinite", "should_skip"))


def has_skipped(state: PyTree, new_state: PyTree, workers: Array | None = None) -> Array:
    """Return whether an optimiser skipped a gradient between two states, bool[].

    With the step's `workers` int32[k], the optimisers of idle workers are ignored.
    """
    totals = zip(*(opt_states.leaves_in(each, "total_notfinite") for each in (state, new_state)), strict=True)
    found = [new > old for old, new in totals]
    found += [
        flags[workers] & (workers >= 0) if flags.ndim and workers is not None else flags
        for flags in opt_states.leaves_in(new_state, "should_skip")
    ]
    return jnp.any(jnp.stack([jnp.any(each) for each in found]))


def is_skipping(state: PyTree) -> Array:
    """Return whether an optimiser in a state that `can_skip` has skipped its last gradient, bool[]."""
    flags = [~flag for flag in opt_states.leaves_in(state, "last_finite")] + opt_states.leaves_in(state, "should_skip")
    return jnp.any(jnp.stack([jnp.any(flag) for flag in flags]))


def is_skipped_step(info: Any) -> Array:
    """Return whether the guard skipped the step with this `Info`, bool[].

    Such a step has losses of NaN, and weights and gradients of 0.
    """
    are_zero = [jnp.all(leaf == 0) for leaf in jax.tree.leaves((info.weights, info.grads))]
    return jnp.all(jnp.isnan(info.losses)) & jnp.all(jnp.stack(are_zero))


def guard(init: Any, step: Any, global_params: Callable[[PyTree], PyTree], name: str) -> Any:
    """Return a bound `step`, guarded if its optimiser may skip gradients.

    Args:
        init: the method's bound `init`.
        step: its bound `step`.
        global_params: its bound `global_params`.
        name: the method's name, for messages.

    Raises:
        ValueError: the optimiser zeroes NaNs, but the state would keep them; or only an
            outer optimiser skips what is not finite.
    """
    keywords = getattr(step, "keywords", {})
    states = {
        argument: _trial_state(value)
        for argument, value in keywords.items()
        if isinstance(value, optax.GradientTransformation)
    }
    if "optimizer" not in states or "oracle" not in keywords:
        return step

    trial_state = states.pop("optimizer")
    if _zeroes_nans(trial_state) and _keeps_gradients_of_matrix(init, step):
        raise ValueError(_KEEPS_NANS.format(name))
    if trial_state is not None and not can_skip(trial_state):
        if argument := next((argument for argument, other in states.items() if can_skip(other)), None):
            raise ValueError(_SKIPS_TOO_LATE.format(f"the {argument} of {name}"))
        if not opt_states.has_masks(trial_state):
            return step

    read_keywords = keywords.keys() & getattr(global_params, "keywords", ())

    @functools.wraps(step.func)
    def guarded(key: Array, state: PyTree, data: PyTree, **keywords: Any) -> tuple[PyTree, Any]:
        bound = partial(step.func, **keywords)
        if trial_state is None and _zeroes_nans(state) and _keeps_gradients(bound, key, state, data):
            raise ValueError(_KEEPS_NANS.format(name))
        # the caller may have bound another optimiser than `build` did
        read = partial(global_params, **{name: keywords[name] for name in read_keywords})
        are_unread = opt_states.find_fixed_leaves(keywords["optimizer"], jax.eval_shape(read, state)).unread
        if any(are_unread) and not all(are_unread) and _keeps_gradients(bound, key, state, data):
            bound = partial(bound, oracle=partial(_without_unread, are_unread, keywords["oracle"]))
        return _step_or_skip(bound, read, key, state, data)

    guarded.__qualname__ = getattr(step.func, "__qualname__", type(step.func).__qualname__)  # run folders record it
    return partial(guarded, **keywords)


def _without_unread(are_unread: tuple[bool, ...], oracle: Any, *arguments: Any) -> tuple[Array, PyTree]:
    losses, grads = oracle(*arguments)
    if replaced_oracle.value:  # a check of where gradients are computed
        return losses, grads
    leaves, treedef = jax.tree.flatten(grads)
    pairs = zip(are_unread, leaves, strict=True)
    return losses, jax.tree.unflatten(
        treedef, [jnp.zeros_like(leaf) if is_unread else leaf for is_unread, leaf in pairs]
    )


def _zeroes_nans(state: PyTree) -> bool:
    return bool(opt_states.leaves_in(state, "found_nan"))


def _trial_state(optimizer: optax.GradientTransformation) -> PyTree:
    """Return the shapes of an optimiser's state; None if it needs other parameters."""
    try:
        return jax.eval_shape(optimizer.init, _MATRIX)
    except Exception:  # as with masks
        return None


def _keeps_gradients_of_matrix(init: Any, step: Any) -> bool:
    key = jax.eval_shape(jax.random.key, 0)
    try:
        return _keeps_gradients(step, key, jax.eval_shape(init, key, _MATRIX), ())
    except Exception:  # it needs other parameters, or its data
        return False


def _keeps_gradients(step: Any, key: Array, state: PyTree, data: PyTree) -> bool:
    """Return whether the gradients reach the new state other than through the optimiser."""

    def ignore(grads: PyTree, opt_state: PyTree, *_: Any, **__: Any) -> tuple[PyTree, PyTree]:
        return pytrees.zeros(grads), opt_state

    def new_state(entry: Array, key: Array, state: PyTree, data: PyTree) -> PyTree:
        def oracle(_keys: Array, views: PyTree, _data: PyTree, workers: Array) -> tuple[Array, PyTree]:
            grads = jax.tree.map(lambda leaf: jnp.full_like(leaf, entry.astype(leaf.dtype)), views)
            return jnp.zeros(workers.shape, jnp.float32), grads

        deaf = optax.GradientTransformationExtraArgs(step.keywords["optimizer"].init, ignore)
        any_order = {"leaf_order": "names"} if "leaf_order" in step.keywords else {}  # this oracle has no layers
        return step(key, state, data, oracle=oracle, optimizer=deaf, **any_order)[0]

    with warnings.catch_warnings(action="ignore"):  # the real step gives them
        program = jax.make_jaxpr(new_state)(jax.ShapeDtypeStruct((), jnp.float32), key, state, data)
    return _engine.jaxprs.needed_arguments(program, [True] * len(program.out_avals))[0]


def _step_or_skip(
    step: Any, global_params: Callable[[PyTree], PyTree], key: Array, state: PyTree, data: PyTree
) -> tuple[PyTree, Any]:
    """Take a step, and undo it if the method keeps a gradient that the optimiser skips."""
    new_state, info = step(key, state, data)
    if not can_skip(state) or not _keeps_gradients(step, key, state, data):
        return new_state, info

    optimizer = step.keywords["optimizer"]
    params = global_params(state)
    tried, is_finite = _try_optimizers(optimizer, state, params, info)
    is_skipped = has_skipped(state, tried) | _has_overflow(optimizer, params, info)
    is_skipped &= is_finite  # after too many skips, `apply_if_finite` gives up

    def choose(is_count: bool, old: Array, counted: Array, new: Array) -> Array:
        if is_count:  # a method need not call its optimiser in every step
            return jnp.where(is_skipped | (new == old), counted, new)
        return jnp.where(is_skipped, old, new)

    are_counts = jax.tree.unflatten(jax.tree.structure(state), opt_states.are_in(state, *_COUNTS))
    # the views must not depend on the gradients, or a user's own loop could not read them first
    lost = pytrees.zeros(info._replace(workers=(), views=(), staleness=()))
    lost = lost._replace(losses=jnp.full_like(info.losses, jnp.nan))
    replaced = {
        name: jax.tree.map(partial(jnp.where, is_skipped), value, getattr(info, name))
        for name, value in lost._asdict().items()
        if jax.tree.leaves(value)
    }
    info = info._replace(**replaced)
    return jax.tree.map(choose, are_counts, state, tried, new_state), info


def _has_overflow(optimizer: optax.GradientTransformation, params: PyTree, info: Any) -> Array:
    """Return whether a used gradient is infinite in a trained leaf, bool[].

    An optimiser that clips its entries first does not skip it, but the state would keep it.
    """
    leaves = zip(opt_states.find_fixed_leaves(optimizer, params).updates, jax.tree.leaves(info.grads), strict=True)
    rows = [jnp.any(jnp.isinf(leaf), axis=range(1, leaf.ndim)) for is_frozen, leaf in leaves if not is_frozen]
    return jnp.any(jnp.array(rows, bool).reshape(-1, len(info.workers)) & (info.workers >= 0)[None])


def _try_optimizers(
    optimizer: optax.GradientTransformation, state: PyTree, params: PyTree, info: Any
) -> tuple[PyTree, Array]:
    """Give the mean gradient of a step to each state of `optimizer` in `state`.

    Return the resulting state, and whether all updates are finite, bool[].
    """
    single = jax.eval_shape(optimizer.init, params)
    structure: Any = jax.tree.structure(single)
    is_used = info.workers >= 0
    grad = jax.tree.map(partial(_mean_of_used, is_used), info.grads)
    loss = _mean_of_used(is_used, info.losses)
    are_finite = [jnp.array(True)]

    def update(opt_state: PyTree) -> tuple[PyTree, PyTree]:
        return opt_states.update_optimizer(optimizer, grad, opt_state, params, loss, pytrees.zeros(params))

    def is_optimizer(node: PyTree) -> bool:
        return bool(structure == jax.tree.structure(node))

    def try_one(node: PyTree) -> PyTree:
        if not (is_optimizer(node) and can_skip(node)):
            return node
        is_stacked = jax.tree.leaves(node)[0].ndim > jax.tree.leaves(single)[0].ndim
        updates, new_node = (jax.vmap(update) if is_stacked else update)(node)
        are_finite.extend(jnp.all(jnp.isfinite(leaf)) for leaf in jax.tree.leaves(updates))
        return new_node

    tried = jax.tree.map(try_one, state, is_leaf=is_optimizer)
    return tried, jnp.all(jnp.stack(are_finite))


def _mean_of_used(is_used: Array, rows: Array) -> Array:
    """Return the mean of the rows [k, ...] where `is_used` bool[k]; 0 if there are none."""
    numbers = products.wide(rows)
    share = 1 / jnp.maximum(jnp.sum(is_used), 1).astype(numbers.dtype)
    return jnp.sum(share * numbers, axis=0, where=is_used.reshape(-1, *[1] * (rows.ndim - 1)))
