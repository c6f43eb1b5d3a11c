"""Run a variant's step on gradients that are computed elsewhere.

A step reads its views before it needs its gradients. So a step on zero gradients
reveals the next views, and the compiler drops the rest of that step. `trace_needs`
refuses steps that do not work this way.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import _engine, stacked
from elastic_jax.base import Algorithm, Oracle, Params, PyTree


class Gradients(NamedTuple):
    """The `data` of a step that uses this module's `oracle`.

    The losses float[k] and the gradients [k, ...] are in the order of the step's views.
    """

    losses: Array
    grads: PyTree


class Needs(NamedTuple):
    """The number k of gradients per step, and whether the next state needs losses."""

    num_rows: int
    uses_losses: bool


class RefusedError(ValueError):
    """The error for a method that cannot use gradients that are computed elsewhere."""

    def __init__(self, algorithm: Algorithm, reason: str) -> None:
        """Name the method and the reason."""
        super().__init__(
            f"{algorithm.name} with these arguments cannot take gradients that are computed elsewhere: {reason}. "
            "Give its `build` an oracle instead, such as `oracles.from_loss(loss)`"
        )
        self.reason = reason


def oracle(keys: Array, views: PyTree, data: Gradients, workers: Array) -> tuple[Array, PyTree]:
    """Return the losses and gradients in `data`."""
    del keys, workers
    return data.losses, stacked.like(data.grads, views)


def read(algorithm: Algorithm, key: Array, state: PyTree, num_rows: int) -> tuple[PyTree, Array]:
    """Return the views [k, ...] and the workers int32[k] of the step that has this key."""
    zeros = stacked.broadcast(stacked.zeros(algorithm.global_params(state)), num_rows)
    _, info = algorithm.step(key, state, Gradients(jnp.zeros(num_rows, jnp.float32), zeros))
    return info.views, info.workers


def trace_needs(build: Callable[[Oracle], Algorithm], params: Params) -> Needs:
    """Trace a step, and return what the step needs.

    Only the shapes of `params` [...] matter.

    Raises:
        RefusedError: the step reads its data, calls its oracle more than once, or
            computes views from its gradients.
    """
    key = jax.random.key(0)
    calls: list[int] = []
    results: list[Array] = []

    def stand_in(_keys: Array, views: PyTree, _data: PyTree, workers: Array) -> tuple[Array, PyTree]:
        calls.append(len(workers))
        loss, factor = results
        return jnp.full(workers.shape, loss), stacked.scale(factor, views)

    def step(loss: Array, factor: Array, state: PyTree, data: PyTree) -> Any:
        results[:] = loss, factor
        return algorithm.step(key, state, data)

    number = jnp.float32(0)
    opaque = Gradients(key, key)  # keys allow no arithmetic, so that a step can only pass them on
    with warnings.catch_warnings(action="ignore"):  # the real step gives them
        with jax.ensure_compile_time_eval():
            algorithm = build(stand_in)
        state = jax.eval_shape(algorithm.init, key, params)
        trace = partial(jax.make_jaxpr(step, return_shape=True), number, number, state)
        try:
            program, (new_state, info) = trace(opaque)
        except Exception as error:
            if str(error) == _error_of(partial(trace, {})):
                raise
            raise RefusedError(algorithm, "it picks its examples, or reads the data, itself") from error
        is_one_call = calls == [len(info.workers)]
        num_grads = _engine.oracle_calls.count(step, number, number, state, opaque, at_least=True)

    def depends(on: tuple[bool, bool], results: PyTree) -> bool:
        wanted = {id(leaf) for leaf in jax.tree.leaves(results)}
        are_wanted = [id(leaf) in wanted for leaf in jax.tree.leaves((new_state, info))]
        return any(map(bool.__and__, on, _engine.jaxprs.needed_arguments(program, are_wanted)))

    if depends((True, True), (info.views, info.workers)):
        raise RefusedError(algorithm, "its views depend on the gradients of the same step")
    if not is_one_call or (num_grads or 0) > len(info.workers):
        raise RefusedError(algorithm, "its step does not call the oracle exactly once, with all its views")
    return Needs(len(info.workers), depends((True, False), new_state))


def _error_of(function: Callable[[], Any]) -> str | None:
    try:
        function()
    except Exception as error:
        return str(error)
    return None
