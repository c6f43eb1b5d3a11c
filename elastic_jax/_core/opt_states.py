"""Adapt the states of optax optimisers to runs with many workers.

This module handles their random keys, schedules and hyper-parameters, and checks
whether an optimiser can be used at all.

Optimisers are written for one run on one machine. Here each worker has its own state.
Some states are reset during the run, and other states skip steps. So their random keys
must differ, and their schedules must follow the steps of the run.
"""

import itertools
import operator
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from typing import Any, NamedTuple, TypeAlias

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax
from jax.tree_util import DictKey, GetAttrKey

from elastic_jax import _engine
from elastic_jax._core import arguments, arrays, products, pytrees

PyTree: TypeAlias = Any
LABEL = 0x6F70
"""Folded into the key of a step or of `init` to get a separate key for optimisers."""
CLOCKS = frozenset(
    {
        *("ScaleByScheduleState", "WeightDecaySchedule", "AddNoiseState", "WrappedScheduleState"),
        *("InjectHyperparamsState", "InjectStatefulHyperparamsState"),
        *("ConditionallyTransformState", "ConditionallyMaskState"),
    }
)
"""The optax states whose count is the argument of a schedule.

In other states, a count corrects the bias of a mean.
"""
LONGEST = 100_000
"""Largest number of gradients that `optax.MultiSteps` may accumulate for one update."""


def init_optimizers(
    optimizer: optax.GradientTransformation,
    local_params: PyTree,
    key: Array | None = None,
    *,
    num_workers: int | None = None,
) -> PyTree:
    """Return one optimiser state for each worker, stacked: [n, ...] -> [n, ...].

    Args:
        optimizer: an optax optimiser.
        local_params: [n, ...], the workers' parameters. With `num_workers`, pass one
            set [...] from which all workers start.
        key: key[], the key of `init` or of a step. An optimiser that draws random
            numbers then draws different numbers for each worker and key. With None,
            every worker gets the state that `optimizer.init` returns.
        num_workers: n >= 1, to start all workers without allocating n copies of the
            parameters.

    Raises:
        ValueError: `num_workers` is out of range.
        TypeError: the optimiser needs more than gradients, parameters and losses. The
            message names the type of its state.
    """
    if num_workers is None:
        check(optimizer, pytrees.row_shapes(local_params))
        states = jax.vmap(optimizer.init)(local_params)
    else:
        num_workers = arguments.worker_count(num_workers)
        check(optimizer, local_params)
        states = jax.vmap(optimizer.init, in_axes=None, axis_size=num_workers)(local_params)
    return states if key is None else reseed_states(states, key)


def init_optimizer(optimizer: optax.GradientTransformation, params: PyTree, key: Array) -> PyTree:
    """Return the state of a single optimiser, like `init_optimizers`: [...] -> [...]."""
    check(optimizer, params)
    return reseed_states(optimizer.init(params), key)


def check(optimizer: optax.GradientTransformation, params: PyTree) -> None:
    """Check that `optimizer` can update `params` from only gradients and losses.

    The optimiser is only traced, so nothing is computed.

    Raises:
        TypeError: the optimiser cannot. The message has the type of its state and its
            own error.
    """
    reason = _find_incompatibility(optimizer, *pytrees.as_hashable(params))
    if reason is not None:
        raise TypeError(reason)


@lru_cache(maxsize=64)
def _find_incompatibility(
    optimizer: optax.GradientTransformation, treedef: Any, leaf_types: tuple[jax.ShapeDtypeStruct, ...]
) -> str | None:
    params = jax.tree.unflatten(treedef, leaf_types)
    loss = jax.ShapeDtypeStruct((), jnp.float32)
    names = "unknown"
    try:
        state = jax.eval_shape(optimizer.init, params)
        names = ", ".join(dict.fromkeys(type_names(state))) or type(state).__name__
        updates, new_state = jax.eval_shape(partial(update_optimizer, optimizer), params, state, params, loss)
    except Exception as error:  # optimisers can raise anything
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        return f"optimizer ({names}) cannot compute updates from only gradients, parameters and losses: {reason}"
    if _shapes(new_state) != _shapes(state):
        return f"optimizer ({names}) cannot be used: the first update changes the structure or shapes of its state"
    if _shapes(updates) != _shapes(params):
        return f"optimizer ({names}) cannot be used: its updates differ from the gradients in structure or shapes"
    return None


class Fixed(NamedTuple):
    """The leaves that an optimiser never changes, whatever its gradients are."""

    updates: tuple[bool, ...]
    """For each leaf of the parameters, whether it is frozen: all its updates are 0."""
    state: tuple[bool, ...]
    """For each leaf of the state, whether it is a hyper-parameter.

    A hyper-parameter is in a field `hyperparams`, or is a constant number.
    """
    unread: tuple[bool, ...]
    """For each leaf of the parameters, whether its gradient affects neither an update nor the state."""


def find_fixed_leaves(optimizer: optax.GradientTransformation, params: PyTree) -> Fixed:
    """Trace the optimiser on `params` [...] to find frozen leaves and hyper-parameters."""
    return _trace_fixed_leaves(optimizer, *pytrees.as_hashable(params))


@lru_cache(maxsize=64)
def _trace_fixed_leaves(
    optimizer: optax.GradientTransformation, treedef: Any, leaf_types: tuple[jax.ShapeDtypeStruct, ...]
) -> Fixed:
    params = jax.tree.unflatten(treedef, leaf_types)
    init, state = jax.make_jaxpr(optimizer.init, return_shape=True)(params)
    loss = jax.ShapeDtypeStruct((), jnp.float32)
    update = jax.make_jaxpr(partial(update_optimizer, optimizer))(params, state, params, loss)

    unknown = [None] * len(leaf_types)
    are_named = _are_named_hyperparams(state)
    # users may overwrite named hyper-parameters between steps, so a rate of 0 there does not freeze anything
    first = _engine.constant_propagation.propagate(init, unknown)
    values = [None if is_named else value for is_named, value in zip(are_named, first, strict=True)]
    while True:  # every pass but the last one forgets a value
        results = _engine.constant_propagation.propagate(update, [*unknown, *values, *unknown, None])
        earlier = values
        values = list(map(_engine.constant_propagation.common_value, values, results[len(leaf_types) :]))
        if values == earlier:
            break

    state_leaves = zip(are_named, values, jax.tree.leaves(state), strict=True)
    are_read = [True] * len(leaf_types)
    if _engine.is_available("pruning"):
        are_read = _engine.jaxprs.needed_arguments(update, [True] * len(update.out_avals))
    return Fixed(
        unread=tuple(not is_read for is_read in are_read[: len(leaf_types)]),
        updates=tuple(value == 0 for value in results[: len(leaf_types)]),
        state=tuple(is_named or (value is not None and not leaf.shape) for is_named, value, leaf in state_leaves),
    )


def _are_named_hyperparams(states: PyTree) -> tuple[bool, ...]:
    """Return for each leaf whether it is in a field `hyperparams`.

    `optax.inject_hyperparams` keeps its values in such a field.
    """
    return are_in(states, "hyperparams")


def are_in(states: PyTree, *fields: str) -> tuple[bool, ...]:
    """Return for each leaf of optimiser states whether it is in one of these fields.

    The entry "should_skip" of a dict counts as a field, since optax keeps it there.
    """
    keys = [(DictKey if field == "should_skip" else GetAttrKey)(field) for field in fields]
    return tuple(any(key in path for key in keys) for path, _ in jax.tree.leaves_with_path(states))


def leaves_in(states: PyTree, *fields: str) -> list[Any]:
    """Return the leaves of optimiser states that are in one of these fields."""
    return list(itertools.compress(jax.tree.leaves(states), are_in(states, *fields)))


def replace_states(old_states: PyTree, new_states: PyTree) -> PyTree:
    """Return `new_states`, with the fields of `old_states` that outlast a reset.

    These are the hyper-parameters, which a user may have set by hand, and the counts of
    skipped gradients, by which `optax.apply_if_finite` gives up.
    """
    leaves, treedef = jax.tree.flatten(new_states)
    are_lasting = are_in(old_states, "hyperparams", "total_notfinite", "notfinite_count", "last_finite")
    choices = zip(are_lasting, jax.tree.leaves(old_states), leaves, strict=True)
    return jax.tree.unflatten(treedef, [old if is_lasting else new for is_lasting, old, new in choices])


def reset_optimizers(
    optimizer: optax.GradientTransformation, states: PyTree, local_params: PyTree, key: Array
) -> PyTree:
    """Return fresh states [n, ...] in place of `states`; see `replace_states`."""
    return replace_states(states, init_optimizers(optimizer, local_params, key))


def split_hyperparams(
    states: PyTree, optimizer: optax.GradientTransformation | None, params: PyTree
) -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Take the hyper-parameters out of one optimiser state, or out of stacked states.

    Return the states with None for each hyper-parameter, and a function that puts the
    hyper-parameters back. Without `optimizer` or `params` [...], only the
    hyper-parameters in a field `hyperparams` are found.
    """
    leaves, treedef = jax.tree.flatten(states)
    are_fixed = (
        _are_named_hyperparams(states)
        if optimizer is None or params is None
        else find_fixed_leaves(optimizer, params).state
    )

    put_back = partial(jax.tree.map, lambda old, new: old if new is None else new, states)
    others = [None if is_fixed else leaf for is_fixed, leaf in zip(are_fixed, leaves, strict=True)]
    return jax.tree.unflatten(treedef, others), put_back


class NeedsMissing(optax.GradientTransformationExtraArgs):
    """An optimiser whose `update` takes x_t - v_t as `missing`.

    A user's optimiser need not accept this argument.
    """


def update_optimizer(
    optimizer: optax.GradientTransformation,
    grad: PyTree,
    opt_state: PyTree,
    params: PyTree,
    loss: Array | None = None,
    missing: PyTree | None = None,
) -> tuple[PyTree, PyTree]:
    """Return the update [...] of one optimiser, and its new state.

    Some optimisers, such as `reduce_on_plateau`, use the `loss`. `missing` is the
    difference x_t - v_t that `compensations` need. The gradient is first rounded to the
    dtypes of the parameters, so that the state keeps its dtypes.
    """
    grad = products.like(grad, params)
    extra_args = {} if loss is None else {"value": loss, "grad": grad}
    if isinstance(optimizer, NeedsMissing):
        extra_args |= {"missing": missing}
    # optimisers mix integers and floats, even if the user's settings forbid it
    with jax.numpy_dtype_promotion("standard"):
        return optax.with_extra_args_support(optimizer).update(grad, opt_state, params, **extra_args)


def has_masks(state: PyTree) -> bool:
    """Return whether an optimiser with this state may treat some leaves differently."""
    return "MaskedState" in type_names(state)


def type_names(state: PyTree) -> Iterator[str]:
    """Yield the types of the named tuples in a state, outermost first."""
    if isinstance(state, dict):
        state = tuple(state.values())
    if isinstance(state, (list, tuple)):
        if hasattr(state, "_fields") and not isinstance(state, optax.EmptyState):
            yield type(state).__name__
        for part in state:
            yield from type_names(part)


def _shapes(tree: PyTree) -> tuple[Any, list[tuple[int, ...]]]:
    return jax.tree.structure(tree), list(map(jnp.shape, jax.tree.leaves(tree)))


def reseed_states(states: PyTree, key: Array) -> PyTree:
    """Return `states` with random keys that depend on `key` and on the worker.

    Args:
        states: optimiser states. Their random keys are key[], or key[n] if the states
            are stacked.
        key: key[], the key of `init` or of a step.
    """
    if not any(map(_is_key, jax.tree.leaves(states))):
        return states
    optimizer_key = jax.random.fold_in(key, LABEL)

    def reseed(leaf: Any) -> Any:
        if not _is_key(leaf):
            return leaf
        if leaf.ndim == 0:
            return jax.random.fold_in(leaf, jax.random.bits(optimizer_key))
        numbers = jax.vmap(lambda worker: jax.random.bits(jax.random.fold_in(optimizer_key, worker)))(
            jnp.arange(leaf.shape[0])
        )
        return jax.vmap(jax.random.fold_in)(leaf, numbers)

    return jax.tree.map(reseed, states)


def _is_key(leaf: Any) -> bool:
    return hasattr(leaf, "dtype") and arrays.has_key_dtype(leaf)


def at_step(
    opt_states: PyTree, num_steps: Array, optimizer: optax.GradientTransformation | None = None, params: PyTree = None
) -> PyTree:
    """Set the schedules in one or in stacked optimiser states to step `num_steps`.

    Schedules are found by the types of optax's states. A named tuple that holds only a
    count is also a schedule. A count next to moments corrects their bias, and is not
    changed. Hyper-parameters are not counts, even if they are integers.

    Inside `optax.MultiSteps`, schedules count updates. The number of gradients per
    update is found by trying `optimizer` on `params` [...]. Without `optimizer`, these
    schedules are not changed.
    """
    others, put_back = split_hyperparams(opt_states, optimizer, params)
    return put_back(_set_schedule_counts(others, num_steps, optimizer, params))


def has_schedule(states: PyTree, optimizer: optax.GradientTransformation, params: PyTree) -> bool:
    """Return whether states have a count that `at_step` sets, or hyper-parameters that a user can set."""
    are_set: list[bool] = []

    def trace(states: PyTree) -> None:
        now = at_step(states, jnp.int32(0), optimizer, params)
        are_set.extend(map(operator.is_not, jax.tree.leaves(states), jax.tree.leaves(now)))

    jax.eval_shape(trace, states)
    return any(are_set) or any(_are_named_hyperparams(states))


def _set_schedule_counts(
    states: PyTree, num_steps: Array, optimizer: optax.GradientTransformation | None, params: PyTree
) -> PyTree:
    set_counts = partial(_set_schedule_counts, num_steps=num_steps, optimizer=optimizer, params=params)
    if isinstance(states, optax.MultiStepsState):
        if optimizer is None:
            return states
        num_updates = num_steps // num_accumulated(optimizer, params)
        return states._replace(
            inner_opt_state=_set_schedule_counts(states.inner_opt_state, num_updates, optimizer, params)
        )

    parts, treedef = jax.tree.flatten(states, is_leaf=lambda part: part is not states)
    if len(parts) == 1 and parts[0] is states:
        return jnp.full_like(states, num_steps) if _is_count(states) else states
    # a state with nothing but a count is a clock like `ScaleByScheduleState`
    is_clock = type(states).__name__ in CLOCKS or hasattr(states, "hyperparams") or len(jax.tree.leaves(states)) == 1
    keeps_counts = hasattr(states, "_fields") and not is_clock
    return jax.tree.unflatten(
        treedef, [part if keeps_counts and _is_count(part) else set_counts(part) for part in parts]
    )


def _is_count(leaf: Any) -> bool:
    """Return whether a leaf is an integer, or one for each worker."""
    return hasattr(leaf, "dtype") and jnp.ndim(leaf) <= 1 and bool(jnp.issubdtype(leaf.dtype, jnp.integer))


def num_accumulated(optimizer: optax.GradientTransformation, params: PyTree) -> int:
    """Return how many gradients `MultiSteps` accumulates for its first update.

    The result is 1 if `optimizer` does not contain a `MultiSteps`.
    """
    if not optax.tree_utils.tree_get_all_with_path(jax.eval_shape(optimizer.init, params), "gradient_step"):
        return 1
    return _count_until_first_update(optimizer, *pytrees.as_hashable(params))


@lru_cache(maxsize=64)
def _count_until_first_update(
    optimizer: optax.GradientTransformation, treedef: Any, leaf_types: tuple[jax.ShapeDtypeStruct, ...]
) -> int:
    def is_waiting(carry: tuple[PyTree, Array]) -> Array:
        state, number = carry
        (_, num_updates), *_ = optax.tree_utils.tree_get_all_with_path(state, "gradient_step")
        return (num_updates == 0) & (number < LONGEST)

    def accumulate(carry: tuple[PyTree, Array]) -> tuple[PyTree, Array]:
        state, number = carry
        return update_optimizer(optimizer, params, state, params, jnp.zeros(()))[1], number + 1

    with jax.ensure_compile_time_eval():
        params = jax.tree.unflatten(treedef, [jnp.zeros((1,) * leaf.ndim, leaf.dtype) for leaf in leaf_types])
        return int(lax.while_loop(is_waiting, accumulate, (optimizer.init(params), jnp.int32(0)))[1])


class OfUpdates(NamedTuple):
    """An optimiser or a schedule that depends on the number of its updates in a run.

    That number differs between methods, so `run.tune` counts it for each:
    `OfUpdates(lambda count: optax.adam(optax.linear_schedule(0.01, 0, count)))`.
    """

    make: Callable[..., Any]
    takes_epoch: bool = False
    """True if `make` also takes the number of updates in an epoch."""

    def at(self, num_updates: int = 10**9, epoch: int = 10**4) -> Any:
        """Return the value for these numbers of updates. The defaults are placeholders for checks."""
        return self.make(num_updates, epoch) if self.takes_epoch else self.make(num_updates)
