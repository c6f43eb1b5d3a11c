"""`as_optax` warns of an optimiser as `run.run` does."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from wording import says

import elastic_jax as ej

pytestmark = [pytest.mark.usefixtures("as_users_run"), pytest.mark.slow, pytest.mark.ci]

WEIGHTS = np.random.default_rng(0).normal(size=500).astype("float32")
SINGLE = {"kernel": WEIGHTS, "bias": WEIGHTS[:2].copy()}
HALF = jax.tree.map(jnp.bfloat16, SINGLE)
FEDAVG = functools.partial(ej.presets.fedavg, period=4)
DILOCO = functools.partial(ej.presets.diloco, period=4)
CASES = {
    "schedule": (DILOCO, optax.sgd(optax.linear_schedule(0.1, 0, 20)), SINGLE, "stood still … 50%"),
    "small updates": (DILOCO, optax.adam(1e-5), HALF, None),
    "skips": (FEDAVG, optax.chain(optax.scale(np.inf), optax.apply_if_finite(optax.sgd(0.1), 99)), SINGLE, "skipped"),
    "healthy": (FEDAVG, optax.MultiSteps(optax.sgd(optax.linear_schedule(0.1, 0, 20)), 2), SINGLE, None),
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

    said = [[str(each.message) for each in caught] for caught in (of_run, of_loop)]
    assert said[0] == said[1]
    assert [says(text, expected) for text in said[1]] == ([True] if expected else [])
    assert all(each.filename == __file__ for each in of_loop)


def test_a_loop_refuses_a_reset_between_two_accumulated_updates():
    tx = ej.as_optax(FEDAVG, num_workers=2, optimizer=optax.MultiSteps(optax.sgd(0.1), 5))
    with pytest.raises(ValueError, match=r"period = 4, .*MultiSteps"):
        tx.init(tx.replicate(SINGLE))


def test_apply_if_finite_gives_up_across_resets():
    optimizer = optax.chain(optax.scale(np.inf), optax.apply_if_finite(optax.sgd(0.1), 5))
    algorithm = FEDAVG(ej.oracles.from_loss(loss), num_workers=2, optimizer=optimizer)
    with pytest.raises(ej.run.Diverged):
        ej.run.run(algorithm, SINGLE, np.full(2, 5.0, "float32"), num_steps=40, key=jax.random.key(0))
