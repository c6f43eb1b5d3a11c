"""Methods that divide by the step size stay at the optimum when it changes, however it is given."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import oracles
from elastic_jax.algorithms import exact_diffusion_sgd, fedbuff_sgd, lead_sgd, scaffnew_sgd, scaffold_sgd

CENTRES = {name: 3 * np.random.default_rng(seed).normal(size=(4, 2)) for seed, name in enumerate("ab")}
ORACLE = oracles.from_loss(lambda x, centres: sum(jnp.sum((x[name] - centres[name]) ** 2) / 2 for name in x))
METHODS = {
    "scaffold": (scaffold_sgd, {"period": 3, "num_sampled": 2}),
    "scaffnew": (scaffnew_sgd, {"mean_period": 3}),
    "lead": (lead_sgd, {}),
    "exact_diffusion": (exact_diffusion_sgd, {"period": 2}),
}
pytestmark = pytest.mark.usefixtures("as_users_run")
SETTLED = 500
SCHEDULE = optax.join_schedules(
    [
        optax.linear_schedule(0, 0.1, 10, transition_begin=6),
        optax.constant_schedule(0.01),
        optax.cosine_decay_schedule(0.1, 40),
        optax.constant_schedule(0.1),
    ],
    [SETTLED, SETTLED + 20, SETTLED + 80],
)
"""It waits at 0, warms up, drops, decays to 0, and restarts."""
FORMS = {
    "step_size": {"step_size": SCHEDULE},
    "sgd": {"optimizer": optax.sgd(SCHEDULE)},
    "momentum, then scaled": {
        "optimizer": optax.chain(optax.sgd(0.7, momentum=0.3), optax.scale_by_schedule(SCHEDULE))
    },
    "injected": {"optimizer": optax.inject_hyperparams(optax.sgd)(SCHEDULE)},
    "for one leaf": {
        "optimizer": optax.partition({"a": optax.sgd(SCHEDULE), "b": optax.sgd(0.1)}, {"a": "a", "b": "b"})
    },
}


def errors(method, change=lambda state, _: state, **arguments):
    """Return how far x is from the optimum in each step after it has settled."""
    module, own = METHODS[method]
    algorithm = module.build(ORACLE, num_workers=4, **own, **arguments)

    def step(state, t):
        state, _ = algorithm.step(jax.random.key(t), change(state, t), CENTRES)
        x = algorithm.global_params(state)
        return state, jnp.array([jnp.abs(x[name] - CENTRES[name].mean(0)) for name in x]).max()

    state = algorithm.init(jax.random.key(0), {name: jnp.zeros(2) for name in CENTRES})
    return np.asarray(jax.lax.scan(step, state, jnp.arange(SETTLED + 120))[1][SETTLED - 1 :])


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("method", METHODS)
def test_x_stays_at_the_optimum(method, form):
    assert errors(method, **FORMS[form]).max() < 1e-4


def test_a_step_size_may_be_set_by_hand():
    def lower(state, t):
        return optax.tree_utils.tree_set(state, learning_rate=jnp.full(4, jnp.where(t < SETTLED, 0.1, 0.01)))

    assert errors("scaffold", lower, optimizer=optax.inject_hyperparams(optax.sgd)(0.1)).max() < 1e-4


def test_corrections_that_ignore_the_schedule_throw_x_off():
    assert errors("scaffold", **FORMS["sgd"], follows_schedule=False).max() > 0.1


@pytest.mark.filterwarnings("ignore:the correction of")
@pytest.mark.parametrize(
    "optimizer",
    [optax.MultiSteps(optax.sgd(SCHEDULE), 2), optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau())],
)
def test_a_step_size_that_cannot_be_followed_is_refused(optimizer):
    with pytest.raises(ValueError, match="must follow the step size"):
        errors("lead", optimizer=optimizer)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_schedules_of_fedbuff_count_the_servers_updates(restarts):
    algorithm = fedbuff_sgd.build(
        ORACLE, num_workers=4, local_steps=2, step_size=lambda t: 0.01 * t, restarts_schedules=restarts
    )
    state, step = algorithm.init(jax.random.key(0), {name: jnp.zeros(2) for name in CENTRES}), jax.jit(algorithm.step)
    for t in range(4):
        state, info = step(jax.random.key(t), state, CENTRES)
    np.testing.assert_allclose(
        -info.updates["a"][:, 0] / info.grads["a"][:, 0], [0, 0.01] if restarts else [0.03] * 2, rtol=1e-5
    )
