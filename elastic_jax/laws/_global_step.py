"""Laws about the global parameters.

They cover the SGD limit, the global step, conservation of mass, and the distance of the
views from x_t.
"""

from __future__ import annotations

import functools
import math
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.flatten_util import ravel_pytree

from elastic_jax import algorithms, base, compressors, stacked
from elastic_jax._core.tracing import usual_keys
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._methods import roles
from elastic_jax.laws import cases, dependence, runs, settings
from elastic_jax.laws.cases import Case
from elastic_jax.laws.runs import DoesNotApply
from elastic_jax.laws.settings import STEP_SIZE


def law_sgd_limit(case: Case) -> None:
    """At its limit, the variant equals synchronous SGD, step by step, in all settings.

    A case with `cases.MOMENTUM` or `cases.SCHEDULE` is compared with synchronous SGD
    with the same momentum or schedule.
    """
    optimizer = case.arguments.get("optimizer")
    momentum = cases.DECAY if optimizer is cases.MOMENTUM else 0.0
    is_shrinking = optimizer is cases.SCHEDULE or case.arguments.get("step_size") is cases.shrinking
    expected = _synchronous_sgd(case.num_workers, momentum, is_shrinking, usual_keys.value)
    hint = "pass the optimiser's new state on to the next step" if momentum or is_shrinking else ""
    law = "the limit is not synchronous SGD"
    runs.agree(runs.run(case).params[:, 1:], expected, law, axes="setting step", hint=hint)


@functools.cache
def _synchronous_sgd(num_workers: int, momentum: float, is_shrinking: bool, _kind_of_keys: bool) -> np.ndarray:
    """Return x_1, ..., x_T of an independent synchronous SGD.

        m_{t+1} = β m_t + (1/n) Σ_i g_t^i           β is `momentum`
        x_{t+1} = x_t - α_t m_{t+1}                 α_t = α / (1 + t) if `is_shrinking`

    The result is [b, T, d], for the batch of `run`.
    """
    keys, data = runs.batch_of(num_workers)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    unravel = jax.vmap(ravel_pytree(settings.params())[1])

    def trajectory(keys: jax.Array, data: Any) -> jax.Array:
        def step(carry: tuple[jax.Array, jax.Array], t: jax.Array) -> tuple[Any, jax.Array]:
            params, velocity = carry
            key = base.split_key(base.step_key(keys, t)).samples
            views = unravel(jnp.tile(params, (num_workers, 1)))
            _, grads = settings.oracle(stacked.worker_keys(key, workers), views, data, workers)
            velocity = momentum * velocity + sum(settings.flatten_rows(grads)) / num_workers
            new_params = params - (cases.shrinking(t) if is_shrinking else STEP_SIZE) * velocity
            return (new_params, velocity), new_params

        steps = jnp.arange(runs.NUM_STEPS, dtype=jnp.int32)
        return lax.scan(step, (jnp.zeros(settings.DIMENSION),) * 2, steps)[1]

    return np.asarray(jit_fast_compile(jax.vmap(trajectory))(keys, data))


def law_cooperative(case: Case) -> None:
    """With the arguments in `COOPERATIVE`, the variant equals `cooperative_sgd`, row by row and step by step."""
    if not case.declarations.cooperative:
        raise DoesNotApply("the variant does not declare when it equals `cooperative_sgd`")

    keys, data = runs.first_samples(case)
    common = {"num_workers": case.num_workers, "step_size": STEP_SIZE}
    for arguments, reference_arguments in case.declarations.cooperative:
        variant = case.module.build(settings.oracle, **common, **arguments)
        reference = algorithms.variant("cooperative_sgd").build(
            settings.oracle, **common, **reference_arguments(case.num_workers)
        )
        variant_run = _simulate_rows(variant, keys, data)
        reference_run = _simulate_rows(reference, keys, data)
        for quantity, actual, expected in zip(("rows", "x", "weights"), variant_run, reference_run, strict=True):
            runs.agree(actual, expected, f"{quantity} of {case.name} at {arguments}")
        assert np.abs(np.diff(variant_run[0], axis=0)).max() > 0, "nothing moves"


def _simulate_rows(algorithm: base.Algorithm, keys: jax.Array, data: Any) -> list[np.ndarray]:
    """Return all rows [T, r, d], x_t [T, d] and the weights [T, n] of a run.

    Anchors and auxiliary rows come last among the rows.
    """

    def body(state: Any, t: jax.Array) -> tuple[Any, Any]:
        state, info = algorithm.step(base.step_key(keys, t), state, data)
        fields = [getattr(state, name) for mark in (base.Unmixed, base.Anchored) for name in roles.marked(state, mark)]
        rows = [_as_rows(field) for field in fields if jax.tree.leaves(field)]
        return state, (jnp.concatenate(rows), settings.flatten(algorithm.global_params(state)), info.weights)

    start = algorithm.init(keys[0], settings.params())
    compiled = jit_fast_compile(lambda state: lax.scan(body, state, jnp.arange(runs.NUM_STEPS)))
    return [np.asarray(leaf) for leaf in compiled(start)[1]]


def _as_rows(field: Any) -> jax.Array:
    """Flatten a field like the parameters, [...] or [r, ...], to [1, d] or [r, d]."""
    num_rows = stacked.num_elements(field) // settings.DIMENSION
    return settings.flatten_rows(jax.tree.map(lambda leaf: leaf.reshape(num_rows, -1), field))


def law_gradients(case: Case) -> None:
    """Each gradient is computed at the view that is reported for it, and by its worker: g = g_i(v)."""
    if own := case.invariants.first("own_grads"):
        raise DoesNotApply(f"the gradients are {own.text}")
    setting = settings.quadratics(case.num_workers)
    info = next(runs.run_settings(case, [setting._replace(noise=0 * setting.noise)])).info
    expected = setting.pull[info.workers][..., None] * (info.views - setting.target[info.workers])
    hint = (
        "pass the oracle's own `views` and `grads` to `base.info`; if your gradients are others, say how: "
        'INVARIANTS = (invariants.own_grads("..."),)'
    )
    is_used = (info.workers >= 0)[..., None]
    law = "a gradient is not the oracle's at its view"
    runs.agree(is_used * info.grads, is_used * expected, law, axes="seed step worker coordinate", hint=hint)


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


OWN_UPDATES = (
    "if that is your method, describe its updates in `base.bind(..., update_rule=...)`, or declare "
    "`invariants.compressed_updates`"
)
"""The remedy if updates are not -α g."""


def law_updates(case: Case) -> None:
    """Updates are -α times the gradients, or C of that with a lossy compressor, whose error is within its δ."""
    _require_plain_sgd(case)
    info = runs.run(case).info
    uncompressed = -STEP_SIZE * info.grads
    if case.is_by_layers:
        _check_layerwise_updates(case, info.updates[runs.BOUNDED :], uncompressed[runs.BOUNDED :])
        return
    if not case.loses_mass:
        axes = "setting step worker coordinate"
        runs.agree(info.updates, uncompressed, "the update is not -α g", axes=axes, hint=OWN_UPDATES)
        return

    compressor: compressors.Compressor = case.invariants.lossy_compressor()
    contraction = compressor.contraction_factor(settings.params())
    if contraction is None:
        raise DoesNotApply("the compressor is not a contraction")
    residual = np.sum((info.updates - uncompressed) ** 2, -1)
    total = np.sum(uncompressed**2, -1)
    if compressor.is_pathwise:
        assert np.all(residual <= (1 - contraction) * total + runs.ROUNDING), (
            "more is lost than the compressor may lose"
        )
    else:
        excess = (residual - (1 - contraction) * total)[runs.BOUNDED :].mean((1, 2))
        assert excess.mean() <= runs.Z * excess.std() / math.sqrt(excess.size), (
            "more is lost than the compressor may lose"
        )
    assert np.any(residual > runs.ROUNDING), "nothing is lost: this is not C(-α g)"

    # only a deterministic compressor can be compared exactly; two seeds show whether it is one
    unravel = ravel_pytree(settings.params())[1]
    flat = uncompressed[runs.FIRST_SAMPLES].reshape(-1, settings.DIMENSION)
    rows = jax.vmap(unravel)(jnp.asarray(flat))
    first, second = (
        settings.flatten_rows(
            compressors.compress_rows(compressor, jax.random.split(jax.random.key(seed), len(flat)), rows)
        )
        for seed in (0, 1)
    )
    if np.array_equal(first, second):
        runs.agree(info.updates[runs.FIRST_SAMPLES].reshape(flat.shape), first, "the update is not C(-α g)")


def _require_plain_sgd(case: Case) -> None:
    if not case.is_plain:
        raise DoesNotApply("the optimiser is not SGD with a constant step size")
    if (rule := case.build().update_rule) is not None:
        raise DoesNotApply(f"the updates are not -α g, but {rule}")


def _check_layerwise_updates(case: Case, updates: np.ndarray, full_updates: np.ndarray) -> None:
    """Check that each layer of an update is -α g times a factor.

    The factor is 0 up to some layer. After that it is 1, or a common factor with mean
    1.
    """
    factors = split_layers(updates * full_updates).sum(-1) / split_layers(full_updates**2).sum(-1)
    sizes = [leaf.size for leaf in jax.tree.leaves(settings.params())]
    runs.agree(
        updates, np.repeat(factors, sizes, axis=-1) * full_updates, "a layer of the update is not a multiple of -α g"
    )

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
    _check_mean(factors.mean(axis=2).reshape(-1, len(sizes)), 1.0, "the factor of a layer is not 1 on average")


def split_layers(flat: np.ndarray) -> np.ndarray:
    """Split [..., d] into layers [..., L, size of the largest], padded with 0."""
    sizes = [leaf.size for leaf in jax.tree.leaves(settings.params())]
    parts = np.split(flat, np.cumsum(sizes)[:-1], axis=-1)
    pads = [[(0, 0)] * (flat.ndim - 1) + [(0, max(sizes) - size)] for size in sizes]
    return np.stack([np.pad(part, pad) for part, pad in zip(parts, pads, strict=True)], axis=-2)


def _check_mean(values: np.ndarray, expected: Any, law: str) -> None:
    """Assert that the mean over axis 0 is within runs.Z standard errors of `expected`."""
    errors = values.std(axis=0) / math.sqrt(len(values))
    deviation = np.abs(values.mean(axis=0) - expected)
    assert np.all(deviation <= runs.Z * errors + runs.ROUNDING), (
        f"{law}: off by {deviation.max():.3g}, {runs.Z} standard errors {errors.max():.3g}"
    )


def law_mass(case: Case) -> None:
    """The weighted updates of all workers and the shifts add up to x: nothing is lost or counted twice.

    In the test, each worker moves only its own coordinate. If gradients enter by
    layers, the law holds on average: for constant gradients g, x_T is x_0 - α T g.
    """
    _require_plain_sgd(case)
    if case.loses_mass:
        raise DoesNotApply("the variant declares that updates are partly lost, by a compressor or missing layers")
    if case.is_by_layers:
        start = runs.BOUNDED + runs.NUM_SEEDS * [name for name, *_ in settings.bounded(case.num_workers)].index("drift")
        params, info = runs.run(case).batch(slice(start, start + runs.NUM_SEEDS))
        generated = STEP_SIZE * runs.NUM_STEPS * info.grads[0, 0, 0]
        assert np.all(generated != 0), "no worker has contributed"
        _check_mean(params[:, -1], -generated, "mass on average")
        return

    params, info = runs.run(case).batch(runs.ROLL_CALL)
    generated = np.zeros(settings.DIMENSION)
    shifted = np.zeros(settings.DIMENSION)
    for t in range(runs.NUM_STEPS):
        np.add.at(generated, info.workers[t], info.weights[t])
        shifted += info.shift[t]
        runs.agree(params[t + 1], shifted - generated, f"mass after step {t + 1}", hint=OWN_UPDATES)
    assert np.all(generated[: case.num_workers] >= 0)
    if not generated.any():
        assert runs.run(case).info.weights.any(), "no worker has contributed"
        raise DoesNotApply(f"x waits for a slow worker, and has not moved in the first {runs.NUM_STEPS} steps")


def law_rest(case: Case) -> None:
    """From equal parameters and without gradients, x stays where it is.

    Unlike the law of mass, this also judges what a step reports as `shift`. A variant
    for which it is false gives the reason, as in `RESTLESS = "it decays its weights"`.
    """
    algorithm = case.build()
    keys, data = runs.first_samples(case)
    unravel = ravel_pytree(settings.params())[1]
    start = np.linspace(1, 2, settings.DIMENSION)

    def iterates(data: settings.Setting) -> jax.Array:
        def advance(state: Any, t: jax.Array) -> tuple[Any, jax.Array]:
            state, _ = algorithm.step(base.step_key(keys, t), state, data)
            return state, settings.flatten(algorithm.global_params(state))

        steps = jnp.arange(dependence.two_periods(case), dtype=jnp.int32)
        return lax.scan(advance, algorithm.init(keys[0], unravel(jnp.asarray(start))), steps)[1]

    if reason := case.declarations.restless:
        raise DoesNotApply(f"x moves without gradients, as declared: {reason}")
    found = np.asarray(jit_fast_compile(iterates)(jax.tree.map(np.zeros_like, data)))
    hint = 'if the method moves x without gradients, as weight decay does, say why: RESTLESS = "..."'
    runs.agree(found, np.broadcast_to(start, found.shape), "x without gradients", axes="step entry", hint=hint)


class LooseBoundWarning(UserWarning):
    """Warns that a `consistency_bound` holds, but is too loose for a meaningful test."""


def law_consistency(case: Case) -> dict[str, float]:
    """E‖x_t - v_t^i‖² <= `consistency_bound` in three settings, and where some gradients are 0 or tiny.

    Returns:
        The ratio of the measured value to the bound in each of the three settings. If
        all ratios are below 0.001, a `LooseBoundWarning` is issued.
    """
    algorithm = case.build()
    ratios = {}
    for index, (name, _, constants) in enumerate(settings.bounded(case.num_workers)):
        bound = algorithm.consistency_bound(constants, settings.params())
        if bound is None:
            raise DoesNotApply("the variant does not have a bound here")
        start = runs.BOUNDED + index * runs.NUM_SEEDS
        ratios[name] = _check_bound(name, runs.run(case).batch(slice(start, start + runs.NUM_SEEDS)), bound)

    bound = algorithm.consistency_bound(settings.UNEVEN_CONSTANTS, settings.params())
    if bound is not None:
        uneven = settings.uneven(case.num_workers)
        for name, run in zip(uneven, runs.run_settings(case, list(uneven.values())), strict=True):
            _check_bound(name, run, bound)
    if (closest := max(ratios.values())) <= 1e-3:
        text = (
            f"the bound is loose: the measured E‖x - v‖² is at most {closest:.2g} of it, so these runs hardly test it"
        )
        warnings.warn(text, LooseBoundWarning, stacklevel=2)
    return ratios


def _check_bound(name: str, run: runs.Run, bound: float) -> float:
    """Assert that the batch mean of ‖x_t - v_t^i‖² is within the bound.

    Return the largest ratio of that mean to the bound.
    """
    distances = np.sum((run.params[:, :-1, None] - run.info.views) ** 2, -1)
    mean = distances.mean(0)
    error = distances.std(0) / math.sqrt(len(distances))
    assert np.all(mean - runs.Z * error <= bound + runs.ROUNDING), (
        f"{name}: E‖x - v‖² = {mean.max():.4g} is above the bound {bound:.4g}"
    )
    return float(mean.max() / bound) if bound > 0 else 1.0
