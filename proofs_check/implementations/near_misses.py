"""Near misses: methods that differ from a given one by one common mistake, built from its bound arguments."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax import base, stacked
from elastic_jax._core import limits
from elastic_jax.base import Algorithm, PyTree
from proofs_check.implementations import adapters
from proofs_check.implementations.adapters import Optimizer, rebind

Candidates = Iterator[tuple[str, Algorithm]]
CHOICES = {"opt_states_at_averaging": ("kept", "averaged", "reset"), "opt_states_at_joining": ("kept", "reset")}


def candidates(
    algorithm: Algorithm,
    zeros: PyTree,
    first: int,
    miss_of: Callable[[Algorithm], np.ndarray],
    *,
    of_updates: bool = False,
) -> Candidates:
    """Yield what a job may be doing instead, as pairs of a description and a method, the simplest first.

    Args:
        algorithm: the method that was asked for.
        zeros: zeros with the structure of the job's parameters.
        first: the first step whose views differ.
        miss_of: maps a method to the recorded views of that step minus the method's views.
        of_updates: True if the workers' optimiser only forwards recorded updates, so that it is not varied.
    """
    bound, optimizers = adapters.bound(algorithm), adapters.optimizers(algorithm)
    if of_updates:
        optimizers.pop("optimizer", None)
    yield from _other_timetables(algorithm, first)
    if isinstance(weights := bound.get("worker_weights"), tuple) and len(set(weights)) > 1:
        equal = (1 / len(weights),) * len(weights)
        yield "it has equal weights instead of `worker_weights`", rebind(algorithm, worker_weights=equal)
    for name, optimizer in sorted(optimizers.items(), key=lambda item: item[0] == "optimizer"):
        others = _other_optimizers(optimizer, algorithm.num_workers, is_outer=name != "optimizer")
        for text, other in chain(_other_recipes(optimizer, zeros, is_outer=name != "optimizer"), others):
            yield f"its `{name}` {text}", rebind(algorithm, **{name: other})
    for name, value in bound.items():
        for other in (not value,) if isinstance(value, bool) else CHOICES.get(name, ()):
            if other != value:
                yield f"it has {name}={other!r}", rebind(algorithm, **{name: other})
    for how in ("reset", "averaged") if "optimizer" in optimizers else ():
        step = partial(_step_with_opt_states, algorithm.step, bound["optimizer"], how)
        yield f"the workers' optimiser states are {how} at each exchange", algorithm._replace(step=step)
    for name in optimizers if first < 2000 else ():  # other numbers would have shown before
        yield from _fitted_optimizers(algorithm, name, miss_of)


def _other_timetables(algorithm: Algorithm, first: int) -> Candidates:
    bound = adapters.bound(algorithm)
    if not isinstance(period := bound.get("period"), int):
        return
    start = bound.get("first_exchange") or period
    for word, shift in (("later", 1), ("earlier", -1)):
        if "first_exchange" in bound and start + shift > 0:
            text = f"its first exchange is one step {word}: first_exchange={start + shift}"
            yield text, rebind(algorithm, first_exchange=start + shift)
    for other in sorted({period - 1, period + 1, 2 * period, first} - {0, period}):
        yield f"it has period={other}", rebind(algorithm, period=other)

    never = rebind(algorithm, period=limits.LARGEST, first_exchange=None)
    yield "its workers never exchange anything", never

    def skip_one(key: Any, state: Any, data: Any) -> Any:
        return jax.lax.cond(state.num_steps == first - 1, never.step, algorithm.step, key, state, data)

    yield f"it skips the exchange at the end of step {first - 1}", algorithm._replace(step=skip_one)


def _other_recipes(optimizer: Optimizer, zeros: PyTree, *, is_outer: bool) -> Iterator[tuple[str, Optimizer]]:
    def decay_matrices(grads: Any, state: Any, params: Any) -> Any:
        return optimizer.update(grads, state, jax.tree.map(lambda leaf: leaf * (leaf.ndim > 1), params))

    if is_outer:
        yield "does nothing: plain averaging", optax.sgd(1.0)
    elif any(leaf.ndim < 2 for leaf in jax.tree.leaves(zeros)) and any(
        leaf.ndim > 1 for leaf in jax.tree.leaves(zeros)
    ):
        yield "has no weight decay on vectors (biases and norms)", Optimizer(optimizer.init, decay_matrices)
    if adapters.has_schedule(optimizer, zeros):
        yield "has a warm-up or schedule that is one step ahead", adapters.one_step_ahead(optimizer)


def _other_optimizers(optimizer: Optimizer, n: int, *, is_outer: bool) -> Iterator[tuple[str, Optimizer]]:
    yield "gets the opposite sign", _scaled(optimizer, of_grads=-1)
    yield f"gets {n} times as much, such as the sum over workers instead of their mean", _scaled(optimizer, of_grads=n)
    if is_outer:
        forgetful = Optimizer(
            optimizer.init, lambda grads, _, params: optimizer.update(grads, optimizer.init(params), params)
        )
        yield "is reset in each round, and loses its momentum", forgetful

    # The response to a single gradient shows the step size and the momentum of SGD.
    def respond(state: Any, grad: Any) -> Any:
        return stacked.update_optimizer(optimizer, grad, state, jnp.zeros(()))[::-1]

    try:
        first, second, third = np.array(jax.lax.scan(respond, optimizer.init(jnp.zeros(())), jnp.eye(3)[0])[1])
    except Exception:  # it only takes the job's own parameters
        return
    if second and 0 < (momentum := third / second) < 1:
        is_nesterov = not np.isclose(second, momentum * first)
        other = optax.sgd(-first / (1 + is_nesterov * momentum), momentum, nesterov=not is_nesterov)
        yield f"has {'plain momentum, and no' if is_nesterov else 'a'} Nesterov momentum", other


def _scaled(
    optimizer: Optimizer, size: float = 1, decay: float = 1, more_decay: float = 0, *, of_grads: float = 1
) -> Optimizer:
    """Return the optimiser with its step size and weight decay scaled, and with additional decay `more_decay`."""

    def update(grads: Any, state: Any, params: Any) -> Any:
        updates, state = optimizer.update(stacked.scale(of_grads, grads), state, stacked.scale(decay, params))
        return stacked.subtract(stacked.scale(size, updates), stacked.scale(more_decay, params)), state

    return Optimizer(optimizer.init, update)


def _fitted_optimizers(algorithm: Algorithm, name: str, miss_of: Callable[[Algorithm], np.ndarray]) -> Candidates:
    """Fit the three numbers of `_scaled` to the first differing step, by least squares."""
    optimizer = base.hyper_parameters(algorithm)[name]

    def make(numbers: np.ndarray) -> Algorithm:
        return rebind(algorithm, **{name: _scaled(optimizer, *numbers)})

    usual = np.array([1.0, 1.0, 0.0])
    miss = miss_of(algorithm).ravel()
    slopes = np.stack([(miss - miss_of(make(usual + 1e-3 * unit)).ravel()) / 1e-3 for unit in np.eye(3)], axis=1)
    words = "{:g} times the step size", "{:g} times the weight decay", "a weight decay of {:g} per step"
    decay = 1 if slopes[:, 1].any() else 2
    for free in ([0], [decay], [0, decay]) if np.isfinite(slopes).all() else ():
        fitted = usual.copy()
        fitted[free] += np.linalg.lstsq(slopes[:, free], miss)[0]
        if np.linalg.norm(miss - slopes @ (fitted - usual)) > 0.1 * np.linalg.norm(miss):
            continue
        fitted[1] *= abs(fitted[1]) > 1e-3  # no decay at all
        for digits in (2, 4, 6):
            numbers = np.array([float(f"{number:.{digits}g}") for number in fitted])
            yield f"its `{name}` has {' and '.join(words[i].format(numbers[i]) for i in free)}", make(numbers)


def _step_with_opt_states(step: Any, optimizer: Optimizer, how: str, key: Any, state: Any, data: Any) -> Any:
    """Take a step. If it communicates, reset or average every field that holds the workers' optimiser states."""
    state, info = step(key, state, data)
    fresh = stacked.at_step(stacked.init_optimizers(optimizer, info.views), state.num_steps)

    def average(leaf: Any) -> Any:
        return jnp.full_like(leaf, leaf.mean(0)) if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf

    for name, old in state._asdict().items():
        if jax.tree.map(jnp.shape, old) == jax.tree.map(jnp.shape, fresh):
            new = fresh if how == "reset" else jax.tree.map(average, old)
            state = state._replace(**{name: stacked.where(jnp.any(info.bits_sent > 0), new, old)})
    return state, info
