"""Record runs with the full state at every step, for statements about what a variant stores.

    case = watched.record("my_sgd, 4 runs", algorithm, starts, keys, data)
    case.runs.duals     # float64[S, T + 1, n, d]

`case` is a `claims.Recording`, so claims about it are functions of `case.runs`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base
from elastic_jax._core import pytrees
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm, PyTree
from elastic_jax.laws.quick_keys import quick_key
from proofs_check import cases
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording


class Watched(SimpleNamespace):
    """S runs of T steps. Statements read each recorded value as an attribute.

        params              float64[S, T + 1, ...]. x_t
        duals, tables, ...  [S, T + 1, ...]. Every field of the state, before each step and after the last one
        views, grads, ...   [S, T, ...]. Every field of `base.Info`
        momentum, ...       the arguments that the algorithm declares

    `keys` holds the keys that were passed to `record`.
    """


def record(
    setting: str,
    algorithm: Algorithm,
    starts: np.ndarray,
    keys: Array,
    data: PyTree = (),
    *,
    fields: Mapping[str, np.ndarray] | None = None,
    **known: Any,
) -> Recording:
    """Run an algorithm whose parameters are a single array, and record its state and `Info` at every step.

    Args:
        setting: description of the setting, as it appears in the `Check`.
        algorithm: the algorithm to run.
        starts: float[S, ...]. x_0 of each run.
        keys: key[S, T + 1], as `keys` returns them, or key pairs, [S, T + 1, 2]. The
            last key of each run initialises the state.
        data: leaves [S, T, ...], the data of each step; see `repeated`.
        fields: {name: [S, ...]}. Values that replace fields of the initial state. Names
            that the state does not have are ignored.
        **known: further values that statements read.
    """
    with float64_on_cpu():
        inputs = jax.tree.map(jnp.asarray, (starts, data, dict(fields or {})))
        states, info, params = jax.device_get(_roll(keys, *inputs, algorithm=algorithm))
    extras = {"params": params, "keys": keys, "num_workers": algorithm.num_workers}
    values = cases.declared(algorithm) | info._asdict() | states._asdict() | extras
    return Recording(setting, Watched(**values | known), len(starts), keys.shape[1] - 1)


@partial(jax.jit, static_argnames=("num_runs", "num_steps"))
def keys(*, num_runs: int, num_steps: int) -> Array:
    """Return key[S, T + 1], with a separate schedule and separate samples for each run."""
    steps = jnp.arange(num_steps + 1, dtype=jnp.int32)
    return jax.vmap(jax.vmap(base.step_key, (None, 0)), (0, None))(jax.random.split(quick_key(0), num_runs), steps)


def repeated(data: PyTree, keys: Array) -> PyTree:
    """Broadcast `data` to every step of every run, [S, T, ...], as `record` expects."""
    leading_shape = keys.shape[0], keys.shape[1] - 1
    return jax.tree.map(lambda leaf: np.broadcast_to(leaf, (*leading_shape, *np.shape(leaf))), data)


def given_grads(keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
    """Oracle that returns each worker's row of `data` as its gradient, regardless of the view."""
    del keys, views
    return jnp.zeros(len(workers)), pytrees.take(data, workers)


def normal_rows(keys: Array, views: Array) -> Array:
    """Return standard normal noise with the shape and dtype of `views`, using one key per row."""
    return jax.vmap(partial(jax.random.normal, shape=views.shape[1:], dtype=views.dtype))(keys)


def constant_grads(value: float, keys: Array, views: PyTree, data: PyTree, workers: Array) -> tuple[Array, PyTree]:
    """Return gradients with every entry equal to `value`. Bind `value` with `partial` to get an oracle."""
    del keys, data
    return jnp.zeros(len(workers)), jax.tree.map(lambda leaf: jnp.full_like(leaf, value), views)


counting_grads = partial(constant_grads, -1.0)
"""Oracle whose gradients are all -1. With a step size of 1, x then counts the updates."""


def unchanged(algorithm: Algorithm) -> Algorithm:
    """Return the algorithm unchanged. This is the `plant` that plants no bug."""
    return algorithm


def believing(case: Recording, **values: Any) -> Recording:
    """Return the same runs with the given attributes replaced, usually to plant a bug."""
    return case._replace(runs=Watched(**vars(case.runs) | values))


def in_all(
    found: Callable[..., Iterator[Recording]], plants: Mapping[str, Plant], claims: Sequence[Claim | str] | None = None
) -> Bugs:
    """Yield a bug for each entry of {name: plant} and each case that `found(plant=plant)` yields.

    "{setting}" in a name is replaced by the case's setting.
    """
    for name, plant in plants.items():
        for case in found(plant=plant):
            yield Bug(name.format(setting=case.setting), case, claims)


@partial(jit_fast_compile, static_argnames="algorithm")
def _roll(keys: Array, starts: Array, data: PyTree, fields: Mapping[str, Array], *, algorithm: Algorithm) -> Any:
    def run_once(keys: Array, start: Array, data: PyTree, fields: Mapping[str, Array]) -> Any:
        def advance(state: Any, inputs: tuple[Array, PyTree]) -> Any:
            new_state, info = algorithm.step(inputs[0], state, inputs[1])
            return new_state, (state, info)

        state = algorithm.init(keys[-1].ravel()[0], start)
        state = state._replace(**{name: value for name, value in fields.items() if hasattr(state, name)})
        last, (states, info) = jax.lax.scan(advance, state, (keys[:-1], data))
        states = pytrees.append(states, last)
        return states, info, jax.vmap(algorithm.global_params)(states)

    return jax.vmap(run_once)(keys, starts, data, fields)
