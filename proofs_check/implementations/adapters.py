"""Adapt a method's optimisers and schedules to match a job's: masks by name, float64 schedules, skipped steps."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import optax

from elastic_jax import stacked
from elastic_jax._core import opt_states
from elastic_jax.base import Algorithm, PyTree

Optimizer: TypeAlias = optax.GradientTransformation


def bound(algorithm: Algorithm) -> dict[str, Any]:
    """Return the arguments that are bound to the step."""
    return getattr(algorithm.step, "keywords", {})


def optimizers(algorithm: Algorithm) -> dict[str, Optimizer]:
    """Return {argument name: optimiser}. The workers' local optimiser is under `optimizer`."""
    return {name: value for name, value in bound(algorithm).items() if isinstance(value, optax.GradientTransformation)}


def rebind(algorithm: Algorithm, **changes: Any) -> Algorithm:
    """Return the algorithm with new values for arguments that are bound to its functions."""

    def change(function: Any) -> Any:
        return partial(function, **{name: changes[name] for name in changes.keys() & getattr(function, "keywords", ())})

    init, step, global_params = map(change, (algorithm.init, algorithm.step, algorithm.global_params))
    return algorithm._replace(init=init, step=step, global_params=global_params)


def accept_dicts(algorithm: Algorithm, zeros: PyTree) -> Algorithm:
    """Return the algorithm with optimisers that accept `zeros`, even if their masks or labels are plain dicts.

    The parameters are an `OrderedDict`, since fragments follow their order. JAX treats
    an `OrderedDict` and a dict as different pytree structures.
    """
    changes = {}
    for name, optimizer in optimizers(algorithm).items():
        if _find_error(optimizer, zeros):
            changes[name] = _on_dicts(optimizer)
            if "key" in (error := _find_error(changes[name], zeros) or "") or "pytree structure" in error:
                names = ", ".join(zeros)
                raise TypeError(f"a mask or the labels of `{name}` must have exactly the recorded names: {names}")
    return rebind(algorithm, **changes) if changes else algorithm


def has_schedule(optimizer: Optimizer, zeros: PyTree) -> bool:
    """Return whether the optimiser counts steps for a schedule."""
    state = jax.eval_shape(optimizer.init, zeros)
    others = jax.eval_shape(partial(_map_clocks, lambda _: None), state)
    return len(jax.tree.leaves(others)) < len(jax.tree.leaves(state))


def name_optimizers_with_moments(algorithm: Algorithm, zeros: PyTree) -> set[str]:
    """Return the names of the optimisers that remember earlier gradients."""

    def has_moments(optimizer: Optimizer) -> bool:
        state = jax.eval_shape(lambda: opt_states.split_hyperparams(optimizer.init(zeros), None, None)[0])
        return any(jnp.issubdtype(leaf.dtype, jnp.floating) for leaf in jax.tree.leaves(state))

    return {name for name, optimizer in optimizers(algorithm).items() if has_moments(optimizer)}


def with_float64_schedules(algorithm: Algorithm, zeros: PyTree) -> Algorithm | None:
    """Return the algorithm with schedules that are computed as in Python, or None if it has no schedule.

    JAX divides a 32-bit step count in float32. The resulting error is relative to the
    peak of a warm-up, not to its current value.
    """

    def widen(count: Any) -> Any:
        return jnp.asarray(count, jnp.int64)

    def of_optimizer(optimizer: Optimizer) -> Optimizer:
        return optimizer._replace(init=lambda params: _map_clocks(widen, optimizer.init(params)))

    changes: dict[str, Any] = {
        name: of_optimizer(optimizer)
        for name, optimizer in optimizers(algorithm).items()
        if has_schedule(optimizer, zeros)
    }
    if callable(schedule := bound(algorithm).get("step_size")):
        changes["step_size"] = lambda count: schedule(widen(count))
    return rebind(algorithm, **changes) if changes else None


def one_step_ahead(optimizer: Optimizer) -> Optimizer:
    """Return the optimiser with its schedules advanced by one step."""

    def update(grads: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> Any:
        updates, state = optimizer.update(grads, _map_clocks(lambda count: count + 1, state), params, **extra)
        return updates, _map_clocks(lambda count: count - 1, state)

    return optimizer._replace(update=update)


def skipping(optimizer: Optimizer, *, advances_schedule: bool) -> Optimizer:
    """Wrap the optimiser so that it leaves parameters and state unchanged if a gradient is not finite.

    With `advances_schedule`, the step counts of its schedules still advance.
    """

    def update(grads: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> Any:
        is_finite = jnp.all(jnp.array([jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(grads)]))
        updates, new_state = optimizer.update(grads, state, params, **extra)
        kept = _map_clocks(lambda count: count + 1, state) if advances_schedule else state
        return stacked.where(is_finite, (updates, new_state), (jax.tree.map(jnp.zeros_like, updates), kept))

    return optimizer._replace(update=update)


def _map_clocks(function: Callable[[Any], Any], state: PyTree) -> PyTree:
    """Apply a function to the step counts of schedules. Bias-correction counts, such as Adam's, are unchanged."""
    marked = stacked.at_step(state, jnp.int32(0))
    return jax.tree.map(lambda leaf, mark: leaf if mark is leaf else function(leaf), state, marked)


def _on_dicts(optimizer: Optimizer) -> Optimizer:
    def plain(tree: PyTree) -> PyTree:
        return dict(tree) if isinstance(tree, Mapping) else tree

    def update(grads: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> Any:
        extra = {name: plain(value) for name, value in extra.items()}
        updates, state = optimizer.update(plain(grads), state, plain(params), **extra)
        return OrderedDict((name, updates[name]) for name in grads), state

    return optimizer._replace(init=lambda params: optimizer.init(plain(params)), update=update)


def _find_error(optimizer: Optimizer, zeros: PyTree) -> str | None:
    try:
        opt_states.check(optimizer, zeros)
    except TypeError as error:
        return str(error)
    return None
