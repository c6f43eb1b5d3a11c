"""A gradient that the optimiser skips leaves nothing of itself in a method's state."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax.tree_utils import tree_get
from trees import assert_close
from wording import says

import elastic_jax as ej
import proofs_check
from elastic_jax._core import skips

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow]

START = {"bias": np.ones(3, "float32"), "kernel": np.linspace(-1, 1, 64, dtype="float32").reshape(8, 8)}
SGD = optax.sgd(0.05, momentum=0.5)
SKIPPING = optax.apply_if_finite(SGD, 3)
KEY = jax.random.key(0)
TOP_K = functools.partial(ej.presets.ddp, compressor=ej.compressors.top_k(0.5), error_feedback=True)
METHODS = {name: module.build for name, module in ej.algorithms.variants().items()} | {
    "top-k": TOP_K,
    "random-k": functools.partial(TOP_K, compressor=ej.compressors.random_k(0.25)),
    "PowerSGD hook": functools.partial(ej.presets.ddp, compressor=ej.compressors.power_sgd(1)),
    "top-k without memories": functools.partial(TOP_K, error_feedback=False),
    "fedavg": functools.partial(ej.presets.fedavg, period=3),
}
KEEPERS = {
    *("top-k", "random-k", "PowerSGD hook", "ef21_sgd", "demo_sgd", "gradient_tracking_sgd"),
    *("adasync_sgd", "adsaga_sgd", "ia2_sgd", "malenia_sgd", "ringleader_sgd"),
}
"""The methods that keep gradients before their optimiser sees them."""


def oracle(keys, views, added, workers):
    """Return gradients of quadratics, with the number `added` in one entry of the first row."""
    del keys

    def of_worker(view, worker):
        return jax.tree.map(lambda leaf: leaf - jnp.sin(1.0 * worker + jnp.arange(leaf.size).reshape(leaf.shape)), view)

    grads = jax.vmap(of_worker)(views, workers)
    grads["kernel"] = grads["kernel"].at[0, 1, 1].add(added)
    return ej.stacked.norms_sq(grads), grads


def overflows(value, steps=(0, 6, 7), num_steps=24):
    return np.where(np.isin(np.arange(num_steps), steps), value, 0).astype("float32")


def simulator(build, optimizer=SKIPPING):
    algorithm = build(oracle, num_workers=4, optimizer=optimizer)

    def step(state, key_and_added):
        return algorithm.step(key_and_added[0], state, key_and_added[1])[0], None

    return jax.jit(lambda keys, added: jax.lax.scan(step, algorithm.init(KEY, START), (keys, added))[0])


def without_counts(state):
    counts = ("notfinite_count", "last_finite", "total_notfinite", "skip_state")
    leaves = jax.tree.leaves_with_path(state)
    return [leaf for path, leaf in leaves if not any(name in jax.tree_util.keystr(path) for name in counts)]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.ci] * (name in ("top-k", "ia2_sgd", "fedavg"))) for name in METHODS]
)
def test_no_method_keeps_anything_of_an_overflow(name):
    simulate = simulator(METHODS[name])
    keys = jax.random.split(KEY, 24)
    state = simulate(keys, overflows(np.inf))
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(state) if leaf.shape[-2:] == (8, 8))
    if name != "top-k without memories":  # there, whether a NaN is sent depends on the compressor
        jax.tree.map(np.testing.assert_array_equal, state, simulate(keys, overflows(np.nan)))

    assert state.num_steps == (21 if name in KEEPERS else 24)
    if name in KEEPERS:
        is_taken = overflows(1) == 0
        never_happened = simulate(keys[is_taken], overflows(0)[is_taken])
        assert_close(without_counts(state), without_counts(never_happened), rtol=1e-6, atol=1e-6)
        assert np.all(tree_get(state, "total_notfinite") == 3)


def test_without_the_guard_an_overflow_stays(monkeypatch):
    """Negative control."""
    monkeypatch.setattr(skips, "guard", lambda _init, step, *_: step)
    state = simulator(TOP_K)(jax.random.split(KEY, 24), overflows(np.inf))
    assert not np.isfinite(state.grad_memories["kernel"]).all()


@pytest.mark.parametrize(
    ("should_skip", "value"),
    [(optax.skip_not_finite, np.inf), (functools.partial(optax.skip_large_updates, max_squared_norm=1e4), 1e4)],
)
def test_multi_steps_that_skips(should_skip, value):
    simulate = simulator(TOP_K, optax.MultiSteps(SGD, 2, should_skip_update_fn=should_skip))
    keys = jax.random.split(KEY, 24)
    state = simulate(keys, overflows(value))
    assert_close(without_counts(state), without_counts(simulate(keys[:21], overflows(0)[:21])), rtol=1e-6, atol=1e-6)


def test_an_overflow_that_is_clipped_is_not_kept_either():
    state = simulator(TOP_K, optax.chain(optax.clip(1.0), SKIPPING))(jax.random.split(KEY, 24), overflows(np.inf))
    assert state.num_steps == 21
    assert np.isfinite(state.grad_memories["kernel"]).all()


def test_an_overflow_in_a_frozen_leaf_does_not_stop_the_others():
    optimizer = optax.selective_transform(SKIPPING, freeze_mask={"bias": False, "kernel": True})
    assert simulator(TOP_K, optimizer)(jax.random.split(KEY, 24), overflows(np.inf)).num_steps == 24


@pytest.mark.parametrize("dtype", [jnp.float16, jnp.bfloat16])
@pytest.mark.parametrize("accumulated", [1, 2])
def test_apply_if_finite_around_half_precision(dtype, accumulated):
    tx = ej.as_optax(ej.presets.diloco, num_workers=4, period=3, optimizer=SGD)
    inner = optax.MultiSteps(tx, 2) if accumulated > 1 else tx

    def train(outermost, added):
        def step(carry, added):
            grads = ej.stacked.like(oracle(None, carry[0], added, jnp.arange(4))[1], carry[0])
            updates, opt_state = outermost.update(grads, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), opt_state), None

        params = tx.replicate(jax.tree.map(dtype, START))
        return ej.stacked.wide(jax.lax.scan(step, (params, outermost.init(params)), added.astype(dtype))[0][0])

    skipping = train(optax.apply_if_finite(inner, 3), overflows(np.inf))
    assert_close(skipping, train(inner, overflows(0)[:21]), rtol=0, atol=8 * float(jnp.finfo(dtype).eps))


@pytest.mark.parametrize("should_skip", ["apply_if_finite", optax.skip_not_finite, None])
def test_a_wrapper_that_lets_devices_skip_alone_gets_a_warning(should_skip):
    tx = ej.as_optax(ej.presets.ddp, num_workers=4, axis_name="batch")
    is_named = isinstance(should_skip, str)
    wrapped = optax.apply_if_finite(tx, 3) if is_named else optax.MultiSteps(tx, 2, should_skip_update_fn=should_skip)
    step = jax.pmap(lambda grads: wrapped.update(grads, wrapped.init(START), START)[0], axis_name="batch")
    with pytest.warns(UserWarning, match="device's own gradient") if should_skip else contextlib.nullcontext():
        assert jax.eval_shape(step, tx.replicate(START))["bias"].shape == (4, 3)


def test_an_optimiser_with_a_mask_is_guarded_too():
    optimizer = optax.apply_if_finite(optax.adamw(0.1, mask={"bias": False, "kernel": True}), 3)
    assert simulator(TOP_K, optimizer)(jax.random.split(KEY, 24), overflows(np.inf)).num_steps == 21


@pytest.mark.parametrize("name", ["top-k", "malenia_sgd"])
def test_the_optimiser_gives_up_after_too_many_overflows_in_a_row_only(name):
    simulate = simulator(METHODS[name])
    keys = jax.random.split(KEY, 24)
    assert np.isfinite(simulate(keys, overflows(np.inf, (0, 1, 2, 4, 5, 6))).params["kernel"]).all()
    assert simulate(keys[:4], overflows(np.inf, range(4), 4)).num_steps == 1


def run(build, added, **options):
    algorithm = build(
        lambda keys, views, batch, workers: oracle(keys, views, batch[0], workers), num_workers=4, optimizer=SKIPPING
    )
    batches = (np.full(4, each) for each in added)
    return proofs_check.check_run(algorithm, START, batches, num_steps=len(added), key=KEY, every=4, **options)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "answer"),
    [("top-k", "Yes, as far as checked"), ("ia2_sgd", "Yes, as far as checked"), ("fedavg", "Yes, all 24 steps")],
)
def test_a_run_goes_on_and_the_checks_count_the_skips(name, answer):
    steps, *others = run(METHODS[name], overflows(np.inf)).answer.parts().values()
    assert steps.startswith(answer)
    assert says(steps, "skipped … 3 of the 24 steps")
    assert ("as a whole" in steps) == (name in KEEPERS)
    assert not any(word in " ".join(others) for word in ("nan", "inf", "blew up", "diverged"))
    assert "skipped" not in str(run(METHODS[name], overflows(0)))


def test_a_run_that_overflows_for_good_is_not_silent():
    for name in ("local_sgd", "fedavg"):  # the second resets its optimiser
        with pytest.raises(ej.run.Diverged, match="step 13"):
            run(METHODS[name], overflows(np.nan, range(10, 24)), watch=None)
    run(TOP_K, overflows(np.nan, (22, 23)))


def test_steps_after_the_optimiser_gave_up_do_not_count_as_skipped():
    summary = run(ej.presets.ddp, overflows(np.nan, range(24)), watch=None, on_divergence="continue")
    assert "a gradient in 3 of the 24 steps" in " ".join(str(summary).split())


@pytest.mark.parametrize("is_around", [False, True])
def test_the_checks_of_an_own_loop_count_the_skips(is_around):
    tx = proofs_check.checked(ej.as_optax(TOP_K, num_workers=4, optimizer=SGD if is_around else SKIPPING))
    outermost = optax.apply_if_finite(tx, 3) if is_around else tx

    def step(carry, added):
        losses, grads = oracle(None, carry[0], added, jnp.arange(4))
        updates, opt_state = outermost.update(grads, carry[1], carry[0], value=losses)
        return (optax.apply_updates(carry[0], updates), opt_state), None

    params = tx.replicate(START)
    _, opt_state = jax.lax.scan(step, (params, outermost.init(params)), overflows(np.inf))[0]
    answer = " ".join(str(tx.summary(opt_state)).split())
    assert ("around tx skipped 3 further steps" if is_around else "a gradient in 3 of the 24 steps") in answer
    assert "violated" not in answer


def test_what_the_guard_cannot_help_is_named():
    zeroing = optax.chain(optax.zero_nans(), SGD)
    with pytest.raises(ValueError, match=r"error feedback.*`optax.zero_nans`"):
        TOP_K(oracle, num_workers=4, optimizer=zeroing)
    with pytest.raises(ValueError, match=r"before `optax\.zero_nans`"):  # a mask hides it until the first step
        simulator(TOP_K, optax.masked(zeroing, {"bias": True, "kernel": True}))(KEY[None], overflows(0)[:1])
    with pytest.raises(ValueError, match=r"outer_optimizer of outer_optimizer_sgd would skip.*`optimizer`"):
        ej.presets.diloco(oracle, num_workers=4, outer_optimizer=SKIPPING)
    ej.presets.ddp(oracle, num_workers=4, optimizer=zeroing)
    ej.presets.diloco(oracle, num_workers=4, optimizer=SKIPPING, outer_optimizer=SKIPPING)
