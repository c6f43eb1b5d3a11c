"""Measure a run against the sequence that applies every gradient in full: x_{t+1} = x_t - α Σ_i w_i g_i.

An algorithm leaves lost gradients out of its own global parameters too, so its views
look consistent with those parameters. Comparing the views with this sequence makes the
missing gradients visible.
"""

from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import Algorithm, Constants, Info, Params, PyTree


class State(NamedTuple):
    """The state of a run, together with the sequence that applies every gradient in full."""

    inner: Any
    """State of the algorithm itself."""
    full_params: Params
    """[...], parameter units. x_t."""


def tracked(algorithm: Algorithm, *, step_size: float) -> Algorithm:
    """Return `algorithm` with the sequence of full gradients as its global parameters, without a declared bound."""
    return Algorithm(
        init=partial(_init, algorithm=algorithm),
        step=partial(_step, algorithm=algorithm, step_size=step_size),
        global_params=_global_params,
        consistency_bound=_nothing,
        num_workers=algorithm.num_workers,
    )


def _init(key: Array, params: Params, *, algorithm: Algorithm) -> State:
    return State(algorithm.init(key, params), jax.tree.map(jnp.copy, params))


def _step(key: Array, state: State, data: PyTree, *, algorithm: Algorithm, step_size: float) -> tuple[State, Info]:
    inner, info = algorithm.step(key, state.inner, data)
    updates = stacked.scale(-step_size, info.grads)
    full_params = stacked.add(state.full_params, stacked.weighted_sum(info.weights, updates))
    return State(inner, full_params), info._replace(updates=updates)


def _global_params(state: State) -> Params:
    return state.full_params


def _nothing(constants: Constants, params: Params) -> None:
    del constants, params
