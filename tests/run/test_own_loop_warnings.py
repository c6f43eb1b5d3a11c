"""`as_optax` warns of an optimiser and of half precision as `run.run` does."""

import functools
import re
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization
from wording import says

import elastic_jax as ej

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow, pytest.mark.ci]

WEIGHTS = np.random.default_rng(0).normal(size=500).astype("float32")
SINGLE = {"kernel": WEIGHTS, "bias": WEIGHTS[:2].copy()}
HALF = jax.tree.map(jnp.bfloat16, SINGLE)
FEDAVG = functools.partial(ej.presets.fedavg, period=4)
DILOCO = functools.partial(ej.presets.diloco, period=4)
FROZEN = optax.selective_transform(optax.adam(0.1), freeze_mask={"kernel": True, "bias": False})
CASES = {
    "accumulation": (FEDAVG, optax.MultiSteps(optax.sgd(0.1), 5), SINGLE, "never applies"),
    "schedule": (DILOCO, optax.sgd(optax.linear_schedule(0.1, 0, 20)), SINGLE, "stood still … 50%"),
    "precision": (ej.presets.ddp, optax.adam(1e-5), HALF, "most of the model"),
    "precision of a server": (DILOCO, optax.adam(1e-5), HALF, "of the server's model"),
    "skips": (FEDAVG, optax.chain(optax.scale(np.inf), optax.apply_if_finite(optax.sgd(0.1), 5)), SINGLE, "skipped"),
    "healthy": (FEDAVG, optax.MultiSteps(optax.sgd(optax.linear_schedule(0.1, 0, 20)), 2), SINGLE, None),
    "last updates round away": (DILOCO, optax.adam(optax.cosine_decay_schedule(0.1, 40)), HALF, None),
    "frozen": (DILOCO, FROZEN, HALF, None),
}


def loss(params, centre):
    return sum(jnp.sum((leaf.astype("float32") - centre) ** 2) for leaf in params.values())


def train(tx, params, opt_state, num_steps=40):
    def step(carry, _):
        updates, opt_state = tx.update(jax.vmap(jax.grad(loss))(carry[0], jnp.full(2, 5.0)), carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), opt_state), None

    return jax.lax.scan(step, (params, opt_state), length=num_steps)[0]


@pytest.mark.parametrize("name", CASES)
def test_both_give_the_same_warning_once(name):
    build, optimizer, start, expected = CASES[name]
    with warnings.catch_warnings(record=True, action="always") as of_run:
        algorithm = build(ej.oracles.from_loss(loss), num_workers=2, optimizer=optimizer)
        ej.run.run(algorithm, start, np.full(2, 5.0, "float32"), num_steps=40, key=jax.random.key(0))
    with warnings.catch_warnings(record=True, action="always") as of_loop:
        tx = ej.as_optax(build, num_workers=2, optimizer=optimizer)
        params = tx.replicate(start)
        _, opt_state = train(tx, params, tx.init(params))
        for read in (tx.model_params, tx.global_params, jax.jit(tx.stored_params)):
            read(opt_state)

    # the share of unmoved entries is estimated from a sample
    said = [[re.sub(r"\d+% of its b", "", str(each.message)) for each in caught] for caught in (of_run, of_loop)]
    assert said[0] == said[1]
    assert [says(text, expected) for text in said[1]] == ([True] if expected else [])
    assert all(each.filename == __file__ for each in of_loop)


@pytest.mark.parametrize(("build", "rate"), [(DILOCO, 0.1), (ej.presets.ddp, optax.linear_schedule(0, 0.1, 10**6))])
def test_a_model_that_is_read_in_its_first_round_or_its_warm_up_gets_no_warning(build, rate):
    tx = ej.as_optax(build, num_workers=2, optimizer=optax.adam(rate))
    params = tx.replicate(HALF)
    opt_state = tx.init(params)
    for each in (opt_state, train(tx, params, opt_state, 3)[1]):
        np.testing.assert_array_equal(tx.model_params(each)["kernel"], HALF["kernel"])


def test_the_start_is_saved_with_the_state_unless_that_is_of_version_0_5():
    tx = ej.as_optax(ej.presets.ddp, num_workers=2, optimizer=optax.adam(1e-5))
    params = tx.replicate(HALF)
    fresh = tx.init(params)
    old = fresh._replace(samples=jnp.stack([fresh.samples[0]] * 2))
    tx.model_params(train(tx, params, old)[1])

    saved = serialization.to_bytes(train(tx, params, fresh)[1])
    with pytest.warns(UserWarning, match="bfloat16 entries are unchanged"):
        tx.model_params(serialization.from_bytes(tx.init(jax.tree.map(jnp.zeros_like, params)), saved))
