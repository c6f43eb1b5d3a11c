"""Laws of the contract in `base`.

They cover types, tracing only once, the absence of hidden state, independence of the
oracle's strategy, and the promised size of the state.
"""

from __future__ import annotations

import functools
from typing import Any

import chex
import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.flatten_util import ravel_pytree

from elastic_jax import base, metrics, stacked
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods.declarations import SCHEDULED
from elastic_jax.laws import quick_keys, runs, settings
from elastic_jax.laws.cases import Case
from elastic_jax.laws.runs import DoesNotApply

TOLERANCES = {"float32": 1e-6, "float64": 1e-12}
"""Tolerances for a reordered computation, relative to the largest entry."""


def law_types(case: Case, dtype: Any = jnp.float64, *, bare: bool = False) -> None:
    """`step` keeps the tree, shapes and dtypes of the state, and `Info` has the types of the contract."""
    params = jnp.zeros(settings.DIMENSION, dtype) if bare else settings.params(dtype)
    data = settings.quadratics(case.num_workers)
    algorithm = case.build()
    key = jax.random.key(0)
    eager_state = algorithm.init(key, params)
    assert all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(eager_state)), (
        "a leaf of the state is not a JAX array"
    )
    state = jax.eval_shape(algorithm.init, key, params)
    new_state, info = jax.eval_shape(algorithm.step, key, state, data)

    assert runs.avals(state) == runs.avals(eager_state), "init is not the same under jit"
    assert runs.avals(new_state) == runs.avals(state), "step changes the type of the state"
    assert not any(weak for _, _, weak in runs.avals(state)[0]), "a leaf of the state is weakly typed"

    global_params = jax.eval_shape(algorithm.global_params, state)
    assert {leaf.dtype for leaf in jax.tree.leaves(global_params)} == {jnp.dtype(dtype)}, (
        "x has another dtype than params"
    )
    chex.assert_trees_all_equal_structs(global_params, params, custom_message="x")

    k = info.workers.shape[0]
    for name in ("views", "grads", "updates"):
        expected = jax.eval_shape(lambda: stacked.broadcast(params, k))
        assert runs.avals(getattr(info, name))[0] == runs.avals(expected)[0], (
            f"{name} is not [k, ...] of the dtype of params"
        )
    assert runs.avals(info.shift)[0] == runs.avals(jax.eval_shape(lambda: params))[0], (
        "shift is not [...] of the dtype of params"
    )

    per_worker_dtypes = dict.fromkeys(("workers", "staleness", "num_failures"), np.int32) | {"bits_sent": np.float32}
    expected_fields = {name: np.empty(k, kind) for name, kind in per_worker_dtypes.items()} | {"elapsed": np.float32(0)}
    fields = {name: getattr(info, name) for name in expected_fields}
    chex.assert_trees_all_equal_shapes_and_dtypes(fields, expected_fields, custom_message="Info")
    chex.assert_shape([info.weights, info.losses], (k,), custom_message="weights and losses of Info")


def law_traces_once(case: Case, dtype: Any = jnp.float64, *, bare: bool = False) -> None:
    """Under jit, a run is traced once, its arrays stay finite, and saved states resume bit for bit."""
    traces = []

    def counting_oracle(*arguments: Any) -> Any:
        traces.append(0)
        return settings.oracle(*arguments)

    params = jnp.zeros(settings.DIMENSION, dtype) if bare else settings.params(dtype)
    data = settings.quadratics(case.num_workers)
    algorithm = case.build(counting_oracle)
    step = jit_fast_compile(algorithm.step)
    key = quick_keys.quick_key(3)

    states = [algorithm.init(key, params)]
    num_traces = []
    for t in range(6):
        state, info = step(base.step_key(key, t), states[-1], data)
        states.append(state)
        num_traces.append(len(traces))
    assert num_traces[0] == num_traces[-1] > 0, "step is traced again after its first call"
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves((states[-1], info)) if leaf.dtype.kind == "f")

    resumed = jax.tree.map(lambda leaf: jnp.asarray(np.asarray(leaf)), states[3])
    for t in range(3, 6):
        resumed, _ = step(base.step_key(key, t), resumed, data)
    jax.tree.map(np.testing.assert_array_equal, resumed, states[-1])


def law_vmaps_over_seeds(case: Case) -> None:
    """Each seed of a vmapped run equals a separate run with that seed, step by step."""
    keys, data = runs.first_samples(case)
    algorithm = case.build()
    state = algorithm.init(keys[0], settings.params())
    step = jit_fast_compile(algorithm.step)
    for t in range(5):
        state, _ = step(base.step_key(keys, t), state, data)
        unbatched_params = settings.flatten(algorithm.global_params(state))
        runs.agree(
            runs.run(case).params[runs.FIRST_SAMPLES, t + 1], unbatched_params, "a seed depends on its neighbours"
        )


def law_nothing_hidden(case: Case) -> None:
    """`step` depends only on its arguments: two traces are the same program."""
    key = jax.random.key(0)
    data = settings.quadratics(case.num_workers)
    programs = []
    for _ in range(2):
        algorithm = case.build()
        state = jax.eval_shape(algorithm.init, key, settings.params())
        programs.append(jax.make_jaxpr(algorithm.step)(key, state, data))
    first, second = programs
    assert str(first) == str(second), "two traces differ"
    for one, other in zip(first.consts, second.consts, strict=True):
        np.testing.assert_array_equal(one, other, "two traces hold different constants")


def law_oblivious_schedule(case: Case) -> None:
    """With the same schedule key and other samples, workers, staleness and times are the same, and gradients differ.

    If some fields of `Info` do depend on the gradients, list them in the module's
    `ADAPTIVE`.
    """
    if case.is_adaptive:
        raise DoesNotApply("a part declares that its schedule depends on the samples")
    info = runs.run(case).batch(runs.FIRST_SAMPLES).info
    other_info = runs.run(case).batch(runs.OTHER_SAMPLES).info
    changed_fields = [name for name in SCHEDULED if not np.array_equal(getattr(info, name), getattr(other_info, name))]
    undeclared = tuple(name for name in changed_fields if name not in case.adaptive_fields)
    assert not undeclared, (
        f"the samples decide on {' and '.join(undeclared)} in `Info`; if that is the method, declare it in the module: "
        f"ADAPTIVE = {undeclared}"
    )

    is_same = np.all(info.grads == other_info.grads, axis=-1) & (info.workers >= 0) & (other_info.workers >= 0)
    assert not np.any(is_same), "the samples do not depend on their key"


def law_strategies(case: Case, dtype: Any = jnp.float64) -> None:
    """The trajectory does not depend on how the oracle evaluates its workers."""
    algorithm = case.build(settings.sampling_oracle)
    compiled = jit_fast_compile(functools.partial(runs.simulate, algorithm, settings.params(dtype)))
    keys = jax.random.split(quick_keys.quick_key(8))
    results = {name: compiled(keys, settings.sampling(case.num_workers, name, dtype)) for name in settings.STRATEGIES}

    params, info = results["vmap"]
    assert np.all(np.isfinite(params)), "padding is drawn, or the run diverges"
    assert len(np.unique(params, axis=0)) > 2, "nothing moves"

    tolerance = TOLERANCES[jnp.dtype(dtype).name]
    for name, (other_params, other_info) in results.items():
        np.testing.assert_array_equal(other_info.workers, info.workers, err_msg=name)
        np.testing.assert_array_equal(other_info.staleness, info.staleness, err_msg=name)
        runs.agree(other_params, params, f"x with {name!r}", tolerance)
        for field in ("losses", "views", "grads", "updates"):
            runs.agree(getattr(other_info, field), getattr(info, field), f"{field} with {name!r}", tolerance)


def law_strategies_at_views(case: Case, dtype: Any = jnp.float64) -> None:
    """At the views of the run, the oracle's results do not depend on how it evaluates the workers.

    This tests the oracle, not the variant, which only provides the views and the number
    of active workers.
    """
    info = runs.run(case).batch(runs.FIRST_SAMPLES).info
    views = info.views.astype(dtype)
    workers = np.maximum(info.workers, 0)
    results = {
        name: _gradients_at(views, workers, settings.sampling(case.num_workers, name, dtype))
        for name in settings.STRATEGIES
    }
    assert np.all(np.isfinite(results["vmap"][0])), "padding is drawn"
    for name, values in results.items():
        for field, value, expected in zip(("losses", "grads"), values, results["vmap"], strict=True):
            runs.agree(value, expected, f"{field} with {name!r}", TOLERANCES[jnp.dtype(dtype).name])


@jit_fast_compile
def _gradients_at(views: jax.Array, workers: jax.Array, data: settings.Sampling) -> tuple[jax.Array, jax.Array]:
    """Return the losses [T, k] and gradients [T, k, d] at `views` [T, k, d].

    `workers` is int32[T, k].
    """
    keys = jax.random.split(quick_keys.quick_key(8), len(views))
    unravel = jax.vmap(ravel_pytree(settings.params(views.dtype))[1])

    def evaluate_step(inputs: tuple[jax.Array, jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        key, views, workers = inputs
        losses, grads = settings.sampling_oracle(stacked.worker_keys(key, workers), unravel(views), data, workers)
        return losses, settings.flatten_rows(grads)

    return lax.map(evaluate_step, (keys, views, workers))


def law_bytes(case: Case) -> None:
    """The state is not larger than the formula in the docstring of `State`."""
    algorithm = case.build()
    if "Bytes: " not in (getattr(getattr(case.module, "State", None), "__doc__", None) or ""):
        raise DoesNotApply("the docstring of its State has no sentence 'Bytes: FORMULA.'")
    state = case.state_shapes
    promised = metrics.promised_state_bytes(algorithm, settings.params())
    assert stacked.num_bytes(state) <= promised, f"{stacked.num_bytes(state)} bytes, promised {promised}"
