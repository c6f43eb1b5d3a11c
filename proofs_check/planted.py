"""Planted bugs: each function returns the given algorithm with one mistake.

A check that no bug can fail proves nothing, and bounds have slack that can hide a bug.
So each statement lists the bugs that it must detect.
"""

import functools
from collections.abc import Callable
from functools import partial
from typing import Any, Concatenate, NamedTuple, ParamSpec

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, delays, reads, stacked
from elastic_jax.base import Algorithm, Info, Oracle, Params, PyTree


class Taken:
    """One step of an algorithm. A function decorated with `bug` receives it, and can change or repeat the step."""

    def __init__(self, key: Array, state: Any, data: PyTree, step: Callable[..., Any], bound: dict[str, Any]) -> None:
        """`step` is the correct step function, and `bound` holds its bound arguments."""
        self.state = state
        self.bound = bound
        self._key = key
        self._data = data
        self._step = step

    @functools.cached_property
    def _right(self) -> tuple[Any, Info]:
        return self.again()

    @property
    def new_state(self) -> Any:
        """The state after the correct step."""
        return self._right[0]

    @property
    def info(self) -> Info:
        """The `Info` of the correct step."""
        return self._right[1]

    def again(self, state: Any = None, **others: Any) -> tuple[Any, Info]:
        """Repeat the step from another state, or with other arguments."""
        return self._step(self._key, self.state if state is None else state, self._data, **others)

    def ending_with(self, **fields: Any) -> Any:
        """Return the state after the correct step, with these fields replaced."""
        return self.new_state._replace(**fields)

    def misreading(self, field: str, value: Any) -> tuple[Any, Info]:
        """Repeat the step with a wrong `value` in one state field, and then give that field its correct new value."""
        new_state, info = self.again(self.state._replace(**{field: value}))
        return new_state._replace(**{field: getattr(self.new_state, field)}), info


P = ParamSpec("P")


def bug(change: Callable[Concatenate[Taken, P], Any]) -> Callable[Concatenate[Algorithm, P], Algorithm]:
    """Turn a function that changes the result of a step into one that plants this bug in an algorithm.

    Args:
        change: takes a `Taken` and the arguments of the bug; returns the new state, or the new state and the `Info`.
    """

    @functools.wraps(change)
    def plant(algorithm: Algorithm, *args: P.args, **kwargs: P.kwargs) -> Algorithm:
        def wrong_step(key: Array, state: Any, data: PyTree, **bound: Any) -> tuple[Any, Info]:
            step = Taken(key, state, data, partial(algorithm.step, oracle=bound["oracle"]), bound)
            changed = change(step, *args, **kwargs)
            # a state is a named tuple, so only the exact type tells it from a pair (state, info)
            return changed if type(changed) is tuple else (changed, step.info)

        # rebind the keywords so that they stay declared; if the oracle is replaced, the correct step uses it too
        keywords = algorithm.step.keywords  # type: ignore[attr-defined]
        return algorithm._replace(step=partial(wrong_step, **keywords))

    return plant


@bug
def older_views(step: Taken) -> tuple[Any, Info]:
    """Report views as one step fresher than they are, so that the delay is τ + 1 where τ is declared."""
    return step.new_state, step.info._replace(staleness=jnp.maximum(step.info.staleness - 1, 0))


def older_reads(algorithm: Algorithm) -> Algorithm:
    """Hide the last τ + 1 writes from every read, although the variant declares τ."""
    bound = algorithm.step.keywords  # type: ignore[attr-defined]
    older = {"reads": reads.oldest(bound["max_delay"] + 1), "max_delay": bound["max_delay"] + 1}
    return algorithm._replace(
        init=_bind_undeclared(algorithm.init, **older), step=_bind_undeclared(algorithm.step, **older)
    )


def later_delays(algorithm: Algorithm) -> Algorithm:
    """Delay every message by τ + 1 steps, although the variant declares τ."""
    later = algorithm.step.keywords["max_delay"] + 1  # type: ignore[attr-defined]
    step = _bind_undeclared(algorithm.step, delays=delays.constant(later), max_delay=later)
    return algorithm._replace(init=_bind_undeclared(algorithm.init, max_delay=later), step=step)


def later_leaves(algorithm: Algorithm) -> Algorithm:
    """Delay each leaf by τ_ℓ + 1 steps, although the variant declares τ_ℓ."""
    declared = algorithm.init.keywords["leaf_delays"]  # type: ignore[attr-defined]

    def later(params: Params) -> PyTree:
        return jax.tree.map(lambda delay: delay + 1, declared(params))

    return algorithm._replace(init=_bind_undeclared(algorithm.init, leaf_delays=later))


def undeclared_prediction(algorithm: Algorithm) -> Algorithm:
    """Extrapolate views by half of their delay, although the variant declares no prediction."""
    half = {"prediction": 0.5}
    return algorithm._replace(
        init=_bind_undeclared(algorithm.init, **half), step=_bind_undeclared(algorithm.step, **half)
    )


def with_oracle(step: Taken, wrong: Callable[..., tuple[Array, PyTree]]) -> tuple[Any, Info]:
    """Repeat the step with `wrong(keys, views, data, workers, right=)` instead of the oracle."""
    return step.again(oracle=partial(wrong, right=step.bound["oracle"]))


@bug
def scaled_grads(step: Taken, *, factor: float) -> Any:
    """Multiply the gradients of the oracle by `factor`."""

    def oracle(*arguments: Any, right: Oracle) -> tuple[Array, PyTree]:
        losses, grads = right(*arguments)
        return losses, stacked.scale(factor, grads)

    return with_oracle(step, oracle)


uphill = partial(scaled_grads, factor=-1.0)
"""Apply gradients with the wrong sign."""


@bug
def with_arguments(step: Taken, **wrong: Any) -> Any:
    """Take every step with the arguments in `wrong` instead of the declared ones."""
    return step.again(**wrong)


@bug
def scaled(step: Taken, *, field: str, factor: float) -> Any:
    """Scale a field of the state in every step."""
    return step.ending_with(**{field: stacked.scale(factor, getattr(step.new_state, field))})


flipped_memories = partial(scaled, field="memories", factor=-1.0)
"""Store the error-feedback memories with the wrong sign."""
scaled_local_params = partial(scaled, field="local_params")
"""Multiply the workers' own parameters by `factor` after each step."""


def dropping_sgd(
    oracle: Oracle, *, num_workers: int, step_size: float, divisor: str = "workers", is_adaptive: bool = False
) -> Algorithm:
    """Build synchronous SGD that loses half of the gradients in every other step. With the defaults this is not a bug.

    Args:
        oracle: stacked stochastic gradients.
        num_workers: n, even.
        step_size: α.
        divisor: "workers" divides by n, which is correct; "present" averages over the gradients that arrived, while
            `Info` says 1/n.
        is_adaptive: True lets the samples decide which gradients are lost: the first
            half of the workers lose every gradient whose first coordinate is positive.
    """
    return base.bind(
        (_start, _dropping_step, lambda state: state.params, lambda *_: 0.0),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        divisor=divisor,
        is_adaptive=is_adaptive,
    )


class _State(NamedTuple):
    num_steps: Array
    params: Params


def _start(key: Array, params: Params) -> _State:
    del key
    return _State(jnp.zeros((), jnp.int32), params)


def _dropping_step(
    key: Array,
    state: _State,
    data: PyTree,
    *,
    oracle: Oracle,
    step_size: float,
    num_workers: int,
    divisor: str,
    is_adaptive: bool,
) -> tuple[_State, Info]:
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x; compute: g^i
    views = stacked.broadcast(state.params, num_workers)
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates = stacked.scale(-step_size, grads)

    # communicate: in odd steps the messages of the first half of the workers are lost
    is_first_half = workers < num_workers // 2
    is_lost = is_first_half & ((grads[:, 0] > 0) if is_adaptive else (state.num_steps % 2 == 1))
    weights = jnp.where(is_lost, 0.0, 1.0 / num_workers)

    # apply: x = x + (1/n) Σ_{i heard} u^i
    applied = weights / jnp.sum(weights) if divisor == "present" else weights
    new_params = stacked.add(state.params, stacked.weighted_sum(applied, updates))
    return _State(state.num_steps + 1, new_params), base.info(
        workers=workers, views=views, losses=losses, grads=grads, updates=updates, weights=weights
    )


def _bind_undeclared(function: Callable[..., Any], **keywords: Any) -> Callable[..., Any]:
    """Bind keywords to one of an algorithm's functions, and hide them from `cases.declared`."""
    return partial(_call, function=partial(function, **keywords))


def _call(*positional: Any, function: Callable[..., Any]) -> Any:
    """Call `function`. This wrapper hides its bound keywords, which would otherwise count as declared arguments."""
    return function(*positional)
