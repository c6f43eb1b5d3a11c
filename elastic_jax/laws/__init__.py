"""The laws that every variant must obey, also to check your own.

    import my_sgd
    from elastic_jax import laws

    for finding in laws.check(my_sgd):
        print(finding.law, finding.case, finding.verdict, finding.reason)

Each law is a function that raises `AssertionError` if a case breaks it, and `DoesNotApply` if the variant does not
promise what the law asks for. All laws read the same run on small quadratics, which is compiled once per case.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.flatten_util import ravel_pytree

from elastic_jax import algorithms, base, compressors, metrics, periods, stacked
from elastic_jax._core.tracing import usual_keys
from elastic_jax._engine.jax_internals import jit_fast_compile
from elastic_jax._methods import cuts, view_gaps
from elastic_jax.laws import cost, dependence, quick_keys, runs, settings, traffic
from elastic_jax.laws.cases import SCHEDULED, at_its_limit, of_module
from elastic_jax.laws.cases import Case as Case
from elastic_jax.laws.runs import DoesNotApply as DoesNotApply
from elastic_jax.laws.settings import STEP_SIZE

HOLDS, BROKEN, UNMET = "holds", "broken", "does not apply"
OF_MESSAGES = frozenset({"compressor", "quantizer", "mixing", "topology", "shares"})
"""The arguments of `build` with which `check` applies the law of traffic, besides the defaults."""


class Finding(NamedTuple):
    """The result of checking a law on a case."""

    law: str
    """Name of the law, e.g. "global step"."""
    claim: str
    """Statement of the law."""
    case: str
    """The variant with its arguments, e.g. "my_sgd(compressor=top_k)"."""
    verdict: str
    """ "holds", "broken" or "does not apply"."""
    reason: str
    """What is wrong, with the first step and the numbers, or why the law does not apply."""


def check(
    module: ModuleType, *, name: str | None = None, on_mesh: bool = False, at_scale: bool = False
) -> list[Finding]:
    """Check all laws on a variant: with its defaults, with each of its parts, and in its synchronous SGD limit.

    This takes half a minute to a minute on two cores, mostly for compilation.

    Args:
        module: a module with a function `build(oracle, *, num_workers, ...)` that returns a `base.Algorithm`.
        name: the name of the variant; default that of the module.
        on_mesh: whether to check `law_traffic`, too. Breaking only this law makes a variant slow, not wrong.
        at_scale: whether to check `law_cost`, too, of which the same is true.
    """
    return list(findings(module, name=name, on_mesh=on_mesh, at_scale=at_scale))


def findings(
    module: ModuleType, *, name: str | None = None, on_mesh: bool = False, at_scale: bool = False
) -> Iterator[Finding]:
    """Yield the findings of `check` one by one."""
    name = module.__name__.rpartition(".")[2] if name is None else name
    with jax.enable_x64(True):  # laws are judged to 1e-12
        for case in of_module(name, module):
            refusal = case.refusal()
            for law in (*ON_DEFAULTS, *IN_ALL_CASES) if case.is_default else IN_ALL_CASES:
                yield _finding(law, case, refusal)
            if on_mesh and (case.is_default or case.arguments.keys() & OF_MESSAGES):  # it compiles three programs
                yield _finding(law_traffic, case, refusal)
            if at_scale:
                yield _finding(law_cost, case, refusal)
        for case in at_its_limit(name, module):
            yield _finding(law_sgd_limit, case)


_NEED_USUAL_KEYS: WeakSet[Case] = WeakSet()


def _judge(law: Callable[[Case], Any], case: Case) -> None:
    """Apply a law. Once a case has refused quick keys, all its laws get JAX's own, since they share its run."""
    if case not in _NEED_USUAL_KEYS:
        try:
            law(case)
            return
        except (NotImplementedError, TypeError) as error:
            if "quick" not in str(error):
                raise
        _NEED_USUAL_KEYS.add(case)
    with usual_keys(True):
        law(case)


def _finding(law: Callable[[Case], Any], case: Case, refusal: str | None = None) -> Finding:
    verdict, reason = HOLDS, ""
    try:
        if refusal is not None:
            raise DoesNotApply(refusal)
        _judge(law, case)
    except DoesNotApply as error:
        verdict, reason = UNMET, str(error)
    except AssertionError as error:
        verdict, reason = BROKEN, str(error)
    except Exception as error:  # an error in the variant is reported like a broken law
        verdict, reason = BROKEN, f"{type(error).__name__}: {error}"
    claim = (law.__doc__ or "").partition("\n")[0]
    return Finding(law.__name__.removeprefix("law_").replace("_", " "), claim, case.name, verdict, reason)


# Laws of the contract: types, a single trace, no hidden state, any oracle strategy, and the promised state size.

TOLERANCES = {"float32": 1e-6, "float64": 1e-12}
"""Tolerances relative to the largest entry, for the same computation in a different order."""


def law_types(case: Case, dtype: Any = jnp.float64, *, bare: bool = False) -> None:
    """`step` keeps the tree, shapes and dtypes of the state, and `Info` has the types of the contract."""
    params = jnp.zeros(settings.DIMENSION, dtype) if bare else settings.params(dtype)
    data = settings.quadratics(case.num_workers)
    algorithm = case.build()
    key = jax.random.key(0)
    start = algorithm.init(key, params)
    assert all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(start)), "a leaf of the state is not a JAX array"
    state = jax.eval_shape(algorithm.init, key, params)
    new_state, info = jax.eval_shape(algorithm.step, key, state, data)

    assert runs.avals(state) == runs.avals(start), "init is not the same under jit"
    assert runs.avals(new_state) == runs.avals(state), "step changes the type of the state"
    assert not any(weak for _, _, weak in runs.avals(state)[0]), "a leaf of the state is weakly typed"
    floats = [leaf.dtype for leaf in jax.tree.leaves(jax.eval_shape(algorithm.global_params, state))]
    assert set(floats) == {jnp.dtype(dtype)}, "x has another dtype than params"
    assert runs.avals(jax.eval_shape(algorithm.global_params, state))[1] == jax.tree.structure(params)

    k = info.workers.shape[0]
    for name in ("views", "grads", "updates"):
        expected = jax.eval_shape(lambda: stacked.broadcast(params, k))
        assert runs.avals(getattr(info, name))[0] == runs.avals(expected)[0], (
            f"{name} is not [k, ...] of the dtype of params"
        )
    assert runs.avals(info.shift)[0] == runs.avals(jax.eval_shape(lambda: params))[0], (
        "shift is not [...] of the dtype of params"
    )
    assert (info.workers.dtype, info.workers.shape) == (jnp.int32, (k,))
    assert (info.staleness.dtype, info.staleness.shape) == (jnp.int32, (k,))
    assert (info.bits_sent.dtype, info.bits_sent.shape) == (jnp.float32, (k,))
    assert (info.num_failures.dtype, info.num_failures.shape) == (jnp.int32, (k,))
    assert (info.elapsed.dtype, info.elapsed.shape) == (jnp.float32, ())
    assert info.weights.shape == info.losses.shape == (k,)


def law_traces_once(case: Case, dtype: Any = jnp.float64, *, bare: bool = False) -> None:
    """Under jit, a run is traced once, its arrays stay finite, and saved states resume bit for bit."""
    traces = []

    def counting(*arguments: Any) -> Any:
        traces.append(0)
        return settings.oracle(*arguments)

    params = jnp.zeros(settings.DIMENSION, dtype) if bare else settings.params(dtype)
    data = settings.quadratics(case.num_workers)
    algorithm = case.build(counting)
    step, key = jit_fast_compile(algorithm.step), quick_keys.quick_key(3)
    states, num_traces = [algorithm.init(key, params)], []
    for t in range(6):
        state, info = step(base.step_key(key, t), states[-1], data)
        states.append(state)
        num_traces.append(len(traces))
    assert num_traces[0] == num_traces[-1] > 0, "step is traced again after its first call"
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves((states[-1], info)) if leaf.dtype.kind == "f")

    saved = jax.tree.map(lambda leaf: jnp.asarray(np.asarray(leaf)), states[3])
    for t in range(3, 6):
        saved, _ = step(base.step_key(key, t), saved, data)
    jax.tree.map(np.testing.assert_array_equal, saved, states[-1])


def law_vmaps_over_seeds(case: Case) -> None:
    """Each seed of a vmapped run equals a separate run with that seed, step by step."""
    keys, data = runs.batch_of(case.num_workers)
    mine = jax.tree.map(lambda leaf: leaf[runs.FIRST_SAMPLES], data)
    algorithm = case.build()
    state, step = algorithm.init(keys[runs.FIRST_SAMPLES, 0], settings.params()), jit_fast_compile(algorithm.step)
    for t in range(5):
        state, _ = step(base.step_key(keys[runs.FIRST_SAMPLES], t), state, mine)
        alone = settings.flatten(algorithm.global_params(state))
        runs.agree(runs.run(case).params[runs.FIRST_SAMPLES, t + 1], alone, "a seed depends on its neighbours")


def law_nothing_hidden(case: Case) -> None:
    """`step` depends only on its arguments: two traces are the same program."""
    key, data = jax.random.key(0), settings.quadratics(case.num_workers)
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

    Modules list the fields of `Info` that depend on the gradients in `ADAPTIVE`.
    """
    if case.is_adaptive:
        raise DoesNotApply("a part declares that its schedule depends on the samples")
    one, other = runs.run(case).batch(runs.FIRST_SAMPLES).info, runs.run(case).batch(runs.OTHER_SAMPLES).info
    unlike = [name for name in SCHEDULED if not np.array_equal(getattr(one, name), getattr(other, name))]
    undeclared = tuple(name for name in unlike if name not in case.adaptive_fields)
    assert not undeclared, (
        f"the samples decide on {' and '.join(undeclared)} in `Info`; if that is the method, declare it in the module: "
        f"ADAPTIVE = {undeclared}"
    )
    is_same = np.all(one.grads == other.grads, axis=-1) & (one.workers >= 0) & (other.workers >= 0)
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

    This tests the oracle, not the variant, which only provides the views and the number of active workers.
    """
    info = runs.run(case).batch(runs.FIRST_SAMPLES).info
    views, workers = info.views.astype(dtype), np.maximum(info.workers, 0)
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
    """Return losses [T, k] and gradients [T, k, d] for views [T, k, d] and workers int32[T, k]."""
    keys = jax.random.split(quick_keys.quick_key(8), len(views))
    unravel = jax.vmap(ravel_pytree(settings.params(views.dtype))[1])

    def at(inputs: tuple[jax.Array, jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        key, views, workers = inputs
        losses, grads = settings.sampling_oracle(stacked.worker_keys(key, workers), unravel(views), data, workers)
        return losses, settings.flatten_rows(grads)

    return lax.map(at, (keys, views, workers))


def law_bytes(case: Case) -> None:
    """The state is not larger than the formula in the docstring of `State`."""
    algorithm = case.build()
    if "Bytes: " not in (getattr(getattr(case.module, "State", None), "__doc__", None) or ""):
        raise DoesNotApply("the docstring of its State has no sentence 'Bytes: FORMULA.'")
    state = jax.eval_shape(algorithm.init, jax.random.key(0), settings.params())
    promised = metrics.promised_state_bytes(algorithm, settings.params())
    assert stacked.num_bytes(state) <= promised, f"{stacked.num_bytes(state)} bytes, promised {promised}"


# Laws about the global parameters: the limit, the global step, mass, and the distance of views.


def law_sgd_limit(case: Case) -> None:
    """At its limit, the variant equals synchronous SGD, step by step, in all settings."""
    expected = _synchronous_sgd(case.num_workers, usual_keys.value)
    runs.agree(runs.run(case).params[:, 1:], expected, "the limit is not synchronous SGD", axes="setting step")


@functools.cache
def _synchronous_sgd(num_workers: int, _kind_of_keys: bool) -> np.ndarray:
    """Return x_1, ..., x_T of an independent synchronous SGD: [b, T, d] for the batch of `run`."""
    keys, data = runs.batch_of(num_workers)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    unravel = jax.vmap(ravel_pytree(settings.params())[1])

    def sgd(params: jax.Array, t: jax.Array, keys: jax.Array, data: Any) -> tuple[jax.Array, jax.Array]:
        key = base.split_key(base.step_key(keys, t)).samples
        views = unravel(jnp.tile(params, (num_workers, 1)))
        _, grads = settings.oracle(stacked.worker_keys(key, workers), views, data, workers)
        new_params = params - STEP_SIZE * sum(settings.flatten_rows(grads)) / num_workers
        return new_params, new_params

    def one_run(keys: jax.Array, data: Any) -> jax.Array:
        steps = jnp.arange(runs.NUM_STEPS, dtype=jnp.int32)
        return lax.scan(lambda params, t: sgd(params, t, keys, data), jnp.zeros(settings.DIMENSION), steps)[1]

    return np.asarray(jit_fast_compile(jax.vmap(one_run))(keys, data))


def law_cooperative(case: Case) -> None:
    """With the arguments in `COOPERATIVE`, the variant equals `cooperative_sgd`, row by row and step by step."""
    if not hasattr(case.module, "COOPERATIVE"):
        raise DoesNotApply("the variant does not declare when it equals `cooperative_sgd`")
    keys, data = runs.batch_of(case.num_workers)
    keys, data = jax.tree.map(lambda leaf: leaf[runs.FIRST_SAMPLES], (keys, data))
    plain = {"num_workers": case.num_workers, "step_size": STEP_SIZE}
    for own, general in case.module.COOPERATIVE:
        special = case.module.build(settings.oracle, **plain, **own)
        reference = algorithms.variant("cooperative_sgd").build(settings.oracle, **plain, **general(case.num_workers))
        own_run, reference_run = (_rows(algorithm, keys, data) for algorithm in (special, reference))
        for what, first, second in zip(("rows", "x", "weights"), own_run, reference_run, strict=True):
            runs.agree(first, second, f"{what} of {case.name} at {own}")
        assert np.abs(np.diff(own_run[0], axis=0)).max() > 0, "nothing moves"


def _rows(algorithm: base.Algorithm, keys: jax.Array, data: Any) -> list[np.ndarray]:
    """Return all rows [T, r, d], with anchors and auxiliary rows last, x_t [T, d] and the weights [T, n]."""

    def body(state: Any, t: jax.Array) -> tuple[Any, Any]:
        state, info = algorithm.step(base.step_key(keys, t), state, data)
        rows = [settings.flatten_rows(state.local_params)]
        if hasattr(state, "anchor_params"):
            rows.append(settings.flatten(state.anchor_params)[None])
        if jax.tree.leaves(getattr(state, "auxiliary_params", ())):
            rows.append(settings.flatten_rows(state.auxiliary_params))
        return state, (jnp.concatenate(rows), settings.flatten(algorithm.global_params(state)), info.weights)

    start = algorithm.init(keys[0], settings.params())
    compiled = jit_fast_compile(lambda state: lax.scan(body, state, jnp.arange(runs.NUM_STEPS)))
    return [np.asarray(leaf) for leaf in compiled(start)[1]]


def law_global_step(case: Case) -> None:
    """x_{t+1} = x_t + Σ_k weights_k updates_k + shift, in every step of every setting."""
    params, info = runs.run(case)
    change = np.einsum("btk,btkd->btd", info.weights, info.updates) + info.shift
    hint = (
        "either an update is partly lost or counted twice, for example in a memory, or your method also moves x by "
        "something else: pass that to `base.info` as `shift`"
    )
    law = "x does not move by Σ w u + shift"
    runs.agree(np.diff(params, axis=1), change, law, axes="setting step coordinate", hint=hint)


OWN_UPDATES = "if that is your method, describe its updates in `base.bind(..., update_rule=...)`"
"""The remedy if updates are not -α g."""


def law_updates(case: Case) -> None:
    """Updates are -α times the gradients, or C of that with a lossy compressor, whose error is within its δ."""
    _needs_plain_sgd(case)
    info = runs.run(case).info
    uncompressed = -STEP_SIZE * info.grads
    if case.is_by_layers:
        _updates_by_layers(case, info.updates[runs.BOUNDED :], uncompressed[runs.BOUNDED :])
        return
    if not case.loses_mass:
        axes = "setting step worker coordinate"
        runs.agree(info.updates, uncompressed, "the update is not -α g", axes=axes, hint=OWN_UPDATES)
        return
    compressor: compressors.Compressor = case.arguments["compressor"]
    kept = compressor.contraction_factor(settings.params())
    assert kept is not None
    residual, total = np.sum((info.updates - uncompressed) ** 2, -1), np.sum(uncompressed**2, -1)
    if compressor.is_pathwise:
        assert np.all(residual <= (1 - kept) * total + runs.ROUNDING), "more is lost than the compressor may lose"
    else:
        noise = (residual - (1 - kept) * total)[runs.BOUNDED :].mean((1, 2))
        assert noise.mean() <= runs.Z * noise.std() / math.sqrt(noise.size), "more is lost than the compressor may lose"
    assert np.any(residual > runs.ROUNDING), "nothing is lost: this is not C(-α g)"
    unravel = ravel_pytree(settings.params())[1]
    flat = uncompressed[runs.FIRST_SAMPLES].reshape(-1, settings.DIMENSION)
    rows = jax.vmap(unravel)(jnp.asarray(flat))
    first, second = (
        settings.flatten_rows(
            compressors.compress_rows(compressor, jax.random.split(jax.random.key(seed), len(flat)), rows)
        )
        for seed in (0, 1)
    )
    if np.array_equal(first, second):  # the compressor is deterministic
        runs.agree(info.updates[runs.FIRST_SAMPLES].reshape(flat.shape), first, "the update is not C(-α g)")


def _needs_plain_sgd(case: Case) -> None:
    if not case.is_plain:
        raise DoesNotApply("the optimiser is not SGD with a constant step size")
    if (rule := case.build().update_rule) is not None:
        raise DoesNotApply(f"the updates are not -α g, but {rule}")


def _updates_by_layers(case: Case, updates: np.ndarray, whole: np.ndarray) -> None:
    """Each layer is -α g times a factor: 0 up to some layer, then 1, or a common factor with mean 1."""
    factors = _layers(updates * whole).sum(-1) / _layers(whole**2).sum(-1)
    sizes = [leaf.size for leaf in jax.tree.leaves(settings.params())]
    runs.agree(updates, np.repeat(factors, sizes, axis=-1) * whole, "a layer of the update is not a multiple of -α g")
    is_reached = factors != 0
    assert np.all(is_reached[..., 1:] >= is_reached[..., :-1]), "a layer is reached before one that comes after it"
    assert not is_reached.all(), "nothing is missing: these are not layers"
    if case.loses_mass:
        runs.agree(factors, is_reached, "a layer that is reached is not -α g")
        return
    largest_factors = factors.max(axis=2, keepdims=True)
    runs.agree(
        factors, np.where(is_reached, largest_factors, 0.0), "workers that reached a layer have different factors"
    )
    _is_mean(factors.mean(axis=2).reshape(-1, len(sizes)), 1.0, "the factor of a layer is not 1 on average")


def _layers(flat: np.ndarray) -> np.ndarray:
    """Split [..., d] into layers [..., L, size of the largest], padded with 0."""
    sizes = [leaf.size for leaf in jax.tree.leaves(settings.params())]
    parts = np.split(flat, np.cumsum(sizes)[:-1], axis=-1)
    pads = [[(0, 0)] * (flat.ndim - 1) + [(0, max(sizes) - size)] for size in sizes]
    return np.stack([np.pad(part, pad) for part, pad in zip(parts, pads, strict=True)], axis=-2)


def _is_mean(values: np.ndarray, expected: Any, law: str) -> None:
    """Raise an error unless the mean over the first axis is within runs.Z standard errors of the expected value."""
    errors = values.std(axis=0) / math.sqrt(len(values))
    off = np.abs(values.mean(axis=0) - expected)
    assert np.all(off <= runs.Z * errors + runs.ROUNDING), (
        f"{law}: off by {off.max():.3g}, {runs.Z} standard errors {errors.max():.3g}"
    )


def law_mass(case: Case) -> None:
    """The weighted updates of all workers and the shifts add up to x: nothing is lost or counted twice.

    Each worker moves its own coordinate. If gradients enter by layers, the law holds on average: for constant gradients
    g, x_T is x_0 - α T g.
    """
    _needs_plain_sgd(case)
    if case.loses_mass:
        raise DoesNotApply("the variant declares that updates are partly lost, by a compressor or missing layers")
    if case.is_by_layers:
        drift = runs.BOUNDED + runs.NUM_SEEDS * [name for name, *_ in settings.bounded(case.num_workers)].index("drift")
        params, info = jax.tree.map(lambda leaf: leaf[drift : drift + runs.NUM_SEEDS], runs.run(case))
        generated = STEP_SIZE * runs.NUM_STEPS * info.grads[0, 0, 0]
        assert np.all(generated != 0), "no worker has contributed"
        _is_mean(params[:, -1], -generated, "mass on average")
        return
    params, info = runs.run(case).batch(runs.ROLL_CALL)
    generated, shifted = np.zeros(settings.DIMENSION), np.zeros(settings.DIMENSION)
    for t in range(runs.NUM_STEPS):
        np.add.at(generated, info.workers[t], info.weights[t])
        shifted += info.shift[t]
        runs.agree(params[t + 1], shifted - generated, f"mass after step {t + 1}", hint=OWN_UPDATES)
    assert np.all(generated[: case.num_workers] >= 0)
    if not generated.any():
        assert runs.run(case).info.weights.any(), "no worker has contributed"
        raise DoesNotApply(f"x waits for a slow worker, and has not moved in the first {runs.NUM_STEPS} steps")


def law_consistency(case: Case) -> dict[str, float]:
    """E‖x_t - v_t^i‖² <= `consistency_bound` in three settings.

    Returns:
        The ratio of measured value and bound in each setting.
    """
    algorithm = case.build()
    params, info = runs.run(case)
    distances = np.sum((params[:, :-1, None] - info.views) ** 2, -1)
    ratios = {}
    for index, (name, _, constants) in enumerate(settings.bounded(case.num_workers)):
        bound = algorithm.consistency_bound(constants, settings.params())
        if bound is None:
            raise DoesNotApply("the variant does not have a bound here")
        seeds = slice(runs.BOUNDED + index * runs.NUM_SEEDS, runs.BOUNDED + (index + 1) * runs.NUM_SEEDS)
        mean, error = distances[seeds].mean(0), distances[seeds].std(0) / math.sqrt(runs.NUM_SEEDS)
        assert np.all(mean - runs.Z * error <= bound + runs.ROUNDING), (
            f"{name}: E‖x - v‖² = {mean.max():.4g} is above the bound {bound:.4g}"
        )
        ratios[name] = float(mean.max() / bound) if bound > 0 else 1.0
    assert max(ratios.values()) > 1e-3, f"the bound is vacuous: measured / bound = {ratios}"
    return ratios


# Laws about reads and messages: ages of views, delays, periods, bits.


def law_ages(case: Case) -> None:
    """If a view is a past x_s, its `staleness` is t - s.

    Gradients are noisy and differ between workers, so a view does not equal a past x_s by chance. There are two
    exceptions. A view that misses a coordinate of an old write looks younger if that write did not change it. And a
    view looks older if workers have sent nothing since x_s, because x has moved only by what they keep.
    """
    params, info = runs.run(case).batch(runs.FIRST_SAMPLES)
    judged = 0
    for t, (views, staleness) in enumerate(zip(info.views, info.staleness, strict=True)):
        assert np.all((staleness >= 0) & (staleness <= t)), f"step {t}: staleness {staleness}"
        distances = np.abs(params[: t + 1] - views[:, None]).max(-1)
        for age, is_past in zip(staleness, distances <= runs.ROUNDING * (1 + t), strict=True):
            shown = t - np.flatnonzero(is_past)
            if not shown.size or (age > shown.max() and np.any(params[t - age + 1] == params[t - age])):
                continue
            if age < shown.min() and not info.bits_sent[t - shown.min() : t - age].any():
                continue
            assert age in shown, (
                f"step {t}: staleness {age}, the view shows {shown}; pass the ages of views in steps to `base.info` as "
                "`staleness`"
            )
            judged += 1
    if not judged:
        raise DoesNotApply("no view is a past x, so ages cannot be determined")


def law_marks(case: Case) -> None:
    """If views differ from x_t, a field of `State` is marked with the reason, and the views are what the mark says.

    This is checked for views that are earlier x, as a whole or leaf by leaf, and for those whose mean is x.
    """
    params, info = runs.run(case).batch(runs.FIRST_SAMPLES)
    is_used = info.workers >= 0
    if np.all(np.abs(info.views - params[:-1, None])[is_used] <= runs.ROUNDING):
        raise DoesNotApply("all views are x_t")
    reasons = view_gaps.with_params(case.build(), settings.params())
    if instruction := view_gaps.unmarked(reasons):
        raise DoesNotApply(instruction)
    if reasons == {base.mark(base.Late)}:
        past = params[np.maximum(np.arange(runs.NUM_STEPS)[:, None] - info.staleness, 0)]
        runs.agree(info.views[is_used], past[is_used], "a view is not x of `staleness` steps ago, as `Late` says")
    elif reasons == {base.mark(base.LateLeaves)}:
        _has_late_leaves(params, info)
    elif reasons == {base.mark(base.Unmixed)} and info.workers.shape[1] == case.num_workers and is_used.all():
        mean = np.einsum("tk,tkd->td", info.weights, info.views)
        runs.agree(mean, params[:-1], "x is not the mean of the views, as `Unmixed` says", axes="step coordinate")
    else:
        raise DoesNotApply("views with these marks are checked by `elastic-jax prove` and `train --prove`")


def _has_late_leaves(params: np.ndarray, info: base.Info) -> None:
    """Raise an error unless each leaf of a view is that of an earlier x, the oldest one of `staleness` steps ago."""
    for t, (views, staleness) in enumerate(zip(info.views, info.staleness, strict=True)):
        distances = np.abs(_layers(params[t::-1, None] - views)).max(-1)  # by age, worker and leaf
        is_past = distances <= runs.ROUNDING * (1 + t)
        for age, leaves in zip(staleness, is_past.swapaxes(0, 1), strict=True):
            assert leaves[: age + 1].any(axis=0).all(), (
                f"step {t}: a leaf of a view is not that of the last {age} steps, as `LateLeaves` says"
            )
            assert leaves[age].any(), f"step {t}: no leaf of a view is `staleness` = {age} steps old"


def law_unused_slots(case: Case) -> int:
    """An unused slot has weight, staleness and bits 0, and the view x_t.

    Returns:
        The number of unused slots.
    """
    params, info = runs.run(case)
    is_unused = info.workers < 0
    assert np.all(info.workers[is_unused] == -1), "a worker has a number below -1"
    for name in ("weights", "staleness", "bits_sent", "num_failures"):
        assert not np.any(getattr(info, name)[is_unused]), f"{name} of an unused slot is not 0"
    runs.agree((info.views - params[:, :-1, None])[is_unused], 0.0, "the view of an unused slot is not x")
    assert not np.all(is_unused, axis=-1).any(), "a step without active workers"
    if not is_unused.any():
        raise DoesNotApply("all slots are used in every step")
    return int(is_unused.sum())


def law_delays(case: Case) -> None:
    """The oldest view or unseen write is τ steps old; with a constant delay, all are, after the first steps."""
    model = case.arguments.get("delays", case.arguments.get("reads"))
    if model is None:
        raise DoesNotApply("the variant does not have a delay model here")
    staleness = runs.run(case).info.staleness
    assert staleness.max() == model.max_delay, f"the largest staleness is {staleness.max()}, not {model.max_delay}"
    if getattr(model, "mean", None) == model.max_delay:
        assert np.all(staleness[:, model.max_delay :] == model.max_delay), "a constant delay is not constant"


def law_period(case: Case) -> None:
    """A worker sees the updates of others after its own steps H, 2H, ... and never in between.

    If a variant marks a field of its `State` as `Learnt`, it keeps adding what it learnt then, by the same amount in
    each step. Fragments and overlap move these steps by ⌊f H / F⌋ + D, and with `first_exchange` they begin at that
    step. Gradients that are averaged, in a warm-up or in a group, are seen at once. A worker's own updates may have
    traces of others at any time, for example from moments that are averaged with other periods.
    """
    given = dict(case.arguments)
    if given.keys() & {"first_exchange", "fragments", "warmup_steps", "group_size"}:
        given = base.hyper_parameters(case.build()) | given  # with the defaults, and what follows from these
    period = given.get("period", given.get("local_steps"))
    first, size = given.get("first_group_exchange") or given.get("first_exchange"), given.get("group_size", 1)
    if period is None:
        raise DoesNotApply("the variant does not have a period here")
    info = runs.run(case).batch(runs.ROLL_CALL).info
    goes_on = case.has_mark(base.Learnt)
    changes, exchanges = set[tuple[int, int]](), set[tuple[int, int]]()
    for worker in range(case.num_workers):
        group, is_own = worker // size * size + np.arange(size), info.workers == worker
        views, updates = (np.delete(rows[is_own], group, axis=1) for rows in (info.views, info.updates))
        moves = np.diff(views, axis=0)
        seen = {own for own in _changes(moves, goes_on=goes_on) if own > given.get("warmup_steps", 0)}
        changes |= {(worker, own) for own in seen}
        unexplained = (moves - updates[:-1]) / np.abs(views).max(initial=1)
        exchanges |= {(worker, own) for own in _changes(unexplained, goes_on=goes_on) if own in seen}
    changes = exchanges or changes  # if updates are the only way in which others are seen, they must keep the period
    if isinstance(period, periods.Period):
        ends = periods.averagings(period, runs.NUM_STEPS, first_exchange=first)
        early = sorted((worker, own) for worker, own in changes if own not in ends and own - goes_on not in ends)
        what = f"in {ends}"
    else:
        lengths, what = np.broadcast_to(period, case.num_workers), f"multiples of {period}"
        parts, overlap = given.get("num_fragments", 1), given.get("overlap", 0)
        arrivals = np.arange(1, parts + 1)[:, None] * lengths // parts + overlap
        if first is not None:
            arrivals, what = arrivals - lengths // parts + first, f"{first} plus {what}"
        since = {(i, own): own - arrivals[:, i] for i, own in changes}
        early = sorted(at for at, steps in since.items() if np.all((steps < 0) | (steps % lengths[at[0]] > goes_on)))
        needed = lengths + (first or 0)
        num_taken = np.bincount(info.workers[info.workers >= 0], minlength=case.num_workers)
        if not changes and np.sum(num_taken > needed) < min(2, case.num_workers):
            raise DoesNotApply(f"fewer than two workers take more than {needed.min()} of the {runs.NUM_STEPS} steps")
    assert not early, (
        f"others become visible to (worker, after its steps) {early}, which are not {what}; in between, a view may "
        "move only by the worker's `updates` in `base.info`, and by a constant from a field marked `Learnt[...]`"
    )
    assert changes or case.num_workers == 1 or given.get("merge") == 1, "workers never learn of each other"


def _changes(moves: np.ndarray, *, goes_on: bool) -> list[int]:
    """Return the steps whose moves [t, d] are not 0, or, with `goes_on`, differ from those of the step before."""
    if goes_on:
        moves = np.diff(moves, axis=0, prepend=0 * moves[:1])
    return [int(step) + 1 for step in np.flatnonzero(np.any(~(np.abs(moves) <= runs.ROUNDING), axis=1))]


def law_bits(case: Case) -> None:
    """In each step, a worker sends a whole number of messages with exactly the declared number of bits.

    If messages are sent in fragments, one after the other, `num_fragments` of them form a message. Variants declare the
    bits that they send in addition to the parameters as `BITS_BESIDE`. If gradients enter by layers, a message consists
    of exactly these layers. If the module declares that `bits_sent` depends on the gradients, and does not declare
    `message_bits`, messages may have any size. A compressor acts after `warmup_steps`.
    """
    message_bits = case.build().message_bits
    if "bits_sent" in case.adaptive_fields and message_bits is None:
        bits = runs.run(case).info.bits_sent
        assert np.all((bits >= 0) & (bits == np.round(bits))), f"{np.unique(bits)} are not numbers of bits"
        assert bits.any(), "nothing is ever sent; pass the bits of each worker to `base.info` as `bits_sent`"
        return
    if case.is_by_layers:
        results = runs.run(case).info
        sizes = np.array([8 * leaf.nbytes for leaf in jax.tree.leaves(settings.params())])
        expected = np.any(_layers(results.updates[runs.BOUNDED :]), axis=-1) @ sizes
        np.testing.assert_array_equal(
            results.bits_sent[runs.BOUNDED :], expected, "bits are not those of the layers sent"
        )
        return
    compressor = case.arguments.get("compressor", case.arguments.get("quantizer", compressors.identity()))
    bits = runs.run(case).info.bits_sent.astype(float)
    if "compressor" in case.arguments and (warmup_steps := case.arguments.get("warmup_steps", 0)):
        first, bits = bits[:, :warmup_steps], bits[:, warmup_steps:]
        assert np.all(first == compressors.identity().bits(settings.params())), "the warm-up is not uncompressed"
    bits_per_message = compressor.bits(settings.params()) + getattr(case.module, "BITS_BESIDE", 0)
    if message_bits is not None:
        bits_per_message = message_bits(settings.params())
    num_fragments = case.arguments.get("num_fragments", 1)
    if case.arguments.get("fragments") is not None:  # rows of a leaf are compressed as a leaf of their own
        choice, num_fragments = cuts.check(case.arguments["fragments"], num_fragments)
        leaves = jax.tree.leaves(settings.params())
        bits_per_message = sum(
            compressor.bits([leaves[index] if rows is None else leaves[index][rows] for index, rows in pieces.items()])
            for pieces in cuts.pieces(settings.params(), choice, num_fragments)
        )
    if num_fragments > 1:
        sendings = bits[np.any(bits, axis=(1, 2))][:, np.any(bits, axis=(0, 2))]
        num_complete = sendings.shape[1] // num_fragments * num_fragments
        bits = sendings[:, :num_complete].reshape(len(sendings), -1, num_fragments, bits.shape[2])
        assert bits.all(), "a fragment is missing"
        bits = bits.sum(axis=2)
    messages = bits / bits_per_message
    assert np.all(messages == np.round(messages)), (
        f"{np.unique(bits)} bits are not multiples of {bits_per_message}; if messages have another size, pass "
        "`message_bits` to `base.bind`, or declare the bits in addition to the parameters in the module: BITS_BESIDE"
    )
    assert messages.min() >= 0
    assert messages.max() <= max(1, case.num_workers), f"{messages.max()} messages of one worker in one step"
    assert messages.max() > 0, "nothing is ever sent; pass the bits of each worker to `base.info` as `bits_sent`"


def law_dependence(case: Case) -> None:
    """A step in which the state of a worker begins to depend on another worker has sent bits, and enough of them.

    One worker's gradients are changed, and the views of the others and their rows of all `Stacked` fields are watched.
    These stay the same until bits are sent, and then change in no more independent ways than the bits have room for
    numbers. So a field that is averaged without being counted is found even if others are sent in the same step.
    """
    if case.build().num_workers == 1:
        raise DoesNotApply("there is only one worker")
    fault = next(dependence.faults(case), None)
    assert fault is None, f"{fault}; add all that a worker sends to `bits_sent` of `base.info`"


def law_traffic(case: Case) -> None:
    """On a mesh, devices exchange what the method sends, or one dense average, however many workers there are.

    In a step in which the method sends nothing, nothing large moves between workers. An algorithm for which this is
    impossible gives the reason as `extra_traffic`; if it does so without need, the law is broken, too.
    """
    faults = list(traffic.faults(case))
    for fault, reason in faults:
        assert reason, (
            f"{fault} (P: its share of the parameters). Mark the fields of `State` with a row for each worker as "
            "`Stacked`; if the traffic cannot be avoided, say why: base.bind(..., extra_traffic=...)"
        )
    if faults:
        raise DoesNotApply(f"extra traffic is declared: {faults[0][1]}")
    reason = case.build().extra_traffic
    assert not reason, f"extra_traffic = {reason!r} is declared, but devices exchange no more than they may"


def law_cost(case: Case) -> None:
    """A step costs what its gradients and messages need, however many workers wait and however long delays may be.

    Its bytes and operations do not grow like n, or like the longest delay, times the size of the model; also with
    metrics and seeds. An algorithm that needs such work gives the reason as `extra_cost`; if it does so without need,
    the law is broken, too.
    """
    reason = None
    for fault, reason in cost.faults(case):
        assert reason, f"{fault}. {cost.ADVICE}"
    if reason:
        raise DoesNotApply(f"extra cost is declared: {reason}")
    reason = cost.measure(case, cost.WORKERS[1]).algorithm.extra_cost
    has_fixed_delay = case.arguments.keys() & cost.LATE.keys()  # which may be what the declaration is about
    assert not reason or has_fixed_delay, f"extra_cost = {reason!r} is declared, but a step costs no more than it may"


# Half precision: rounding errors do not accumulate.

START = 1.5
"""Initial value of all parameters, in the middle of a range in which bfloat16 numbers are equally spaced."""
MANY_STEPS = 400
MEAN_TOLERANCE = 0.02
"""Tolerance for a mean over 500 parameters: three times the error from rounding to bfloat16 in each step."""


def law_half_precision(case: Case) -> None:
    """If gradients are 0 on average, parameters in bfloat16 stay as close to the start as those in float32."""
    narrow, wide = (_mean_after(case, dtype) for dtype in (jnp.bfloat16, jnp.float32))
    assert abs(narrow - wide) <= MEAN_TOLERANCE, (
        f"half precision: parameters of {START} are {narrow:.3g} on average after {MANY_STEPS} steps in bfloat16, and "
        f"{wide:.3g} in float32"
    )


def _mean_after(case: Case, dtype: jnp.dtype) -> float:
    # 1/3 is not exact in half precision, unlike 1/4
    algorithm = case.build(_noise, step_size=0.01, num_workers=3)

    def after(params: jax.Array) -> jax.Array:
        state = algorithm.init(quick_keys.quick_key(1), params)
        state = lax.fori_loop(0, MANY_STEPS, lambda t, state: algorithm.step(_step_key(t), state, ())[0], state)
        return jnp.mean(algorithm.global_params(state).astype(jnp.float32))

    return float(jit_fast_compile(after)(jnp.full(500, START, dtype)))


def _step_key(t: jax.Array) -> jax.Array:
    return base.step_key(quick_keys.quick_key(2), t)


def _noise(keys: jax.Array, views: jax.Array, data: tuple[()], workers: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return gradients with mean 0, as a stacked oracle."""
    del data
    draws = jax.vmap(lambda key: jax.random.normal(key, views.shape[1:], jnp.float32))(keys)
    return jnp.zeros(workers.shape, jnp.float32), draws.astype(views.dtype)


ON_DEFAULTS = (
    law_traces_once,
    law_nothing_hidden,
    law_vmaps_over_seeds,
    law_strategies,
    law_cooperative,
    law_half_precision,
)
"""Laws that compile their own programs. They are only checked on a variant's defaults."""
IN_ALL_CASES = (
    law_types,
    *(
        law_global_step,
        law_updates,
        law_mass,
        law_consistency,
        law_ages,
        law_marks,
        law_unused_slots,
        law_delays,
        law_period,
    ),
    *(law_oblivious_schedule, law_bits, law_dependence, law_bytes),
)
