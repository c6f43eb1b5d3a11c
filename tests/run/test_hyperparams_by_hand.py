"""Values of `optax.inject_hyperparams` that a user sets in the state of `as_optax`."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from optax.tree_utils import tree_get, tree_set
from trees import assert_close

import elastic_jax as ej
import proofs_check
from elastic_jax._methods.given import RefusedError

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow]

START = {"kernel": np.linspace(-1, 1, 8, dtype="float32").reshape(2, 4)}
LOCAL = functools.partial(ej.algorithms.local_sgd.build, period=3)
COMING_AND_GOING = ej.members.random(3, 2)
RESETTING = {
    "fedavg": functools.partial(ej.presets.fedavg, period=3),
    "sampled fedavg": functools.partial(ej.presets.fedavg, period=3, num_sampled=2),
    "reset at averagings": functools.partial(LOCAL, opt_states_at_averaging="reset"),
    "reset at return": functools.partial(LOCAL, members=COMING_AND_GOING, opt_states_at_return="reset"),
    "copied at return": functools.partial(LOCAL, members=COMING_AND_GOING, opt_states_at_return="copied"),
}
VARIANTS = {name: module.build for name, module in ej.algorithms.variants().items()}


def injected(rate):
    return optax.inject_hyperparams(optax.sgd)(learning_rate=rate)


def start(build, optimizer):
    tx = ej.as_optax(build, num_workers=4, optimizer=optimizer, check_params=False)
    params = tx.replicate(START)
    return tx, params, tx.init(params)


def train(tx, params, opt_state):
    def step(carry, _):
        updates, opt_state = tx.update(jax.tree.map(jnp.cos, carry[0]), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), opt_state), None

    return jax.lax.scan(step, (params, opt_state), length=10)[0]


@pytest.mark.parametrize("name", [*(pytest.param(name, marks=pytest.mark.ci) for name in RESETTING), *VARIANTS])
def test_a_scalar_that_is_set_acts_like_one_that_was_given(name):
    build = (RESETTING | VARIANTS)[name]
    try:
        tx, params, opt_state = start(build, injected(0.5))
    except RefusedError:
        assert name in ("fedbuff_sgd", "adasync_sgd")
        return
    changed = train(tx, params, tree_set(opt_state, learning_rate=0.01))
    assert_close(changed, train(*start(build, injected(0.01))), rtol=1e-6, atol=1e-7)


@pytest.mark.ci
@pytest.mark.parametrize("name", RESETTING)
def test_each_worker_keeps_its_own_value_and_the_checks_agree(name):
    tx = proofs_check.checked(start(RESETTING[name], injected(0.5))[0])
    params = tx.replicate(START)
    rates = jnp.float32([0.1, 0.2, 0.3, 0.4])
    _, opt_state = train(tx, params, tree_set(tx.init(params), learning_rate=rates))
    np.testing.assert_array_equal(tree_get(opt_state, "learning_rate"), rates)
    assert {each.id: each.verdict for each in tx.summary(opt_state).verdicts}["optimizers"] == "holds"


@pytest.mark.ci
def test_a_state_keeps_its_shapes_for_wrappers_and_checkpoints(tmp_path):
    optimizer = optax.partition({"all": injected(0.5)}, {"kernel": "all"})
    tx, params, _ = start(RESETTING["fedavg"], optimizer)
    wrapped = optax.apply_if_finite(tx, 3)
    fresh = wrapped.init(params)
    changed = tree_set(fresh, learning_rate=0.01)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "saved", changed)
        checkpointer.wait_until_finished()
        restored = checkpointer.restore(tmp_path / "saved", fresh)
    updates, _ = wrapped.update(jax.tree.map(jnp.ones_like, params), restored, params)
    np.testing.assert_allclose(updates["kernel"], -0.01, rtol=1e-4)


@pytest.mark.parametrize("value", [1, 1.0, np.float64(1), jnp.float32(1)])
def test_an_entry_may_be_assigned_in_any_type(value):
    tx, params, opt_state = start(RESETTING["fedavg"], injected(0.5))
    opt_state.variant.opt_states.hyperparams["learning_rate"] = value
    updates, opt_state = tx.update(jax.tree.map(jnp.ones_like, params), opt_state, params)
    np.testing.assert_allclose(updates["kernel"], -1, rtol=1e-6)
    assert tree_get(opt_state, "learning_rate").dtype == jnp.float32


def test_a_vector_reaches_each_device_of_pmap():
    tx = ej.as_optax(RESETTING["fedavg"], num_workers=4, optimizer=injected(0.5), axis_name="batch")
    params, opt_state = ej.stacked.broadcast((START, tx.init(START)), 4)
    rates = jnp.float32([0.1, 0.2, 0.3, 0.4])
    updates, _ = jax.pmap(tx.update, "batch")(params, tree_set(opt_state, learning_rate=rates), params)
    np.testing.assert_allclose(updates["kernel"], -rates[:, None, None] * params["kernel"], rtol=1e-5)


def test_a_vector_for_a_shared_optimiser_is_refused():
    tx, params, opt_state = start(ej.presets.ddp, injected(0.5))
    with pytest.raises(ValueError, match=r"learning_rate'\] .*\(4,\).*scalar"):
        tx.update(params, tree_set(opt_state, learning_rate=jnp.ones(4)), params)
