"""A half-precision model is trained with a float32 state, and counted and returned in its own dtypes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import by_names
from flax import serialization

import elastic_jax as ej
import proofs_check
from elastic_jax import algorithms, compressors, metrics, oracles, presets, run
from elastic_jax._methods import master_weights

pytestmark = pytest.mark.usefixtures("as_users_run")
START = {
    "half": jnp.ones((4, 6), jnp.bfloat16),
    "single": jnp.ones((4, 6), jnp.float32),
    "small": jnp.ones(8, jnp.float16),
}
CENTRES = np.full(2, 2, np.float32)
ADAM = optax.adam(1e-3)


def loss(params, centre):
    assert jax.tree.map(jnp.result_type, params) == jax.tree.map(jnp.result_type, START)
    return sum(jnp.sum((leaf.astype(jnp.float32) - centre) ** 2) / 2 for leaf in params.values())


ORACLE = oracles.from_loss(loss)


def train(algorithm, num_steps=200, **options):
    return run.run(algorithm, START, CENTRES, num_steps=num_steps, key=jax.random.key(0), progress=False, **options)


def assert_trained(params):
    assert jax.tree.map(jnp.result_type, params) == jax.tree.map(jnp.result_type, START)
    assert params["single"].min() > 1.15
    np.testing.assert_allclose(params["half"].astype(float), params["single"], atol=2**-7)


def test_small_updates_add_up():
    result = train(presets.diloco(ORACLE, num_workers=2, period=4, optimizer=ADAM, outer_optimizer=optax.sgd(1.0)))
    for params in (result.params, result.model_params, result.stored_params):
        assert_trained(params)


def test_in_pure_half_precision_they_round_away_and_a_folder_keeps_its_precision(tmp_path):
    algorithm = presets.ddp(ORACLE, num_workers=2, optimizer=ADAM)
    with pytest.warns(UserWarning, match="never moved"):
        result = train(algorithm._replace(pure_half_precision=True), 3, run_dir=tmp_path)
    assert np.all(result.params["half"] == 1)
    with pytest.raises(run.ConfigMismatch, match="pure_half_precision=True"):
        train(algorithm, run_dir=tmp_path)


def loop(tx, params, state, num_steps):
    def step(carry, _):
        params, state = carry
        updates, state = tx.update(jax.vmap(jax.grad(loss))(params, CENTRES), state, params)
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (params, state), length=num_steps)[0]


@pytest.mark.slow
def test_a_checked_loop_continues_a_pure_state_in_float32():
    pure, tx = (
        proofs_check.checked(ej.as_optax(presets.ddp, num_workers=2, optimizer=ADAM, pure_half_precision=is_pure))
        for is_pure in (True, False)
    )
    params = pure.replicate(START)
    params, old = loop(pure, params, pure.init(params), 2)
    with pytest.raises(ValueError, match=r"own_loop\.upgraded"):
        loop(tx, params, old, 1)

    saved = serialization.msgpack_restore(serialization.to_bytes(old))
    params, state = loop(tx, params, ej.own_loop.upgraded(saved, tx.init(tx.replicate(START))), 200)
    assert_trained(tx.model_params(state))
    assert_trained(jax.tree.map(lambda leaf: leaf[0], params))
    assert {check.verdict for check in tx.summary(state).verdicts} <= {"holds", "skipped", "vacuous"}

    del saved["variant"]["params"]["half"]
    with pytest.raises(ValueError, match=r"variant\.params\.half is missing"):
        ej.own_loop.upgraded(saved, state)


@pytest.mark.slow
def test_the_checks_hold_and_metrics_get_the_models_dtypes():
    algorithm = algorithms.local_sgd.build(ORACLE, num_workers=2, period=2, step_size=1e-3)
    problem = ej.base.Problem(ORACLE, None, CENTRES, lambda x, data: loss(x, data[0]), None, ej.base.Constants(), 2)
    checks = proofs_check.live.checks(algorithm, START)
    result = train(
        algorithm, 8, metrics={"f": metrics.objective(problem, 4), "proofs": proofs_check.live.metric(checks)}
    )
    verdicts = proofs_check.live.verdicts(checks, result.history["proofs"][1])
    assert {check.verdict for check in verdicts} <= {"holds", "skipped", "vacuous"}
    assert result.final["f"] == pytest.approx(float(loss(result.params, 2.0)))


PARTS = {
    "top_k": compressors.top_k(0.25),
    "whole": compressors.top_k(0.25, scope="model"),
    "low rank": compressors.power_sgd(1),
    "qsgd": compressors.qsgd(4),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "arguments"),
    [(name, {}) for name in algorithms.variants()]
    + [("data_parallel_sgd", {"compressor": each}) for each in PARTS.values()],
    ids=[*algorithms.variants(), *PARTS],
)
def test_bits_are_counted_as_in_pure_half_precision(name, arguments):
    module = algorithms.variant(name)
    algorithm = module.build(ORACLE, num_workers=4, **arguments, **by_names(module))

    def bits(algorithm):
        def step(state, t):
            state, info = algorithm.step(jax.random.key(t), state, jnp.full(4, 2.0))
            return state, info.bits_sent

        return jax.lax.scan(step, algorithm.init(jax.random.key(0), START), jnp.arange(16))[1]

    np.testing.assert_array_equal(*jax.jit(lambda: (bits(master_weights.kept(algorithm, START)), bits(algorithm)))())


def test_a_transformation_for_two_models_rounds_neither_into_the_others_dtype():
    tx = ej.as_optax(presets.ddp, num_workers=2)
    single = tx.init(tx.replicate(jnp.full(3, 1.001)))
    tx.init(tx.replicate(jnp.ones(3, jnp.bfloat16)))
    np.testing.assert_array_equal(tx.global_params(single), jnp.full(3, 1.001))


@pytest.mark.slow
def test_the_footprint_counts_the_float32_state():
    algorithm = presets.ddp(ORACLE, num_workers=2)
    wide, pure = (run.footprint(algorithm._replace(pure_half_precision=each), START, CENTRES) for each in (False, True))
    assert wide.state - pure.state == 2 * (24 + 8)
