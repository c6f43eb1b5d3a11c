"""A method that corrects for different data warns if, and only if, its optimiser misses the optimum."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, oracles
from elastic_jax.laws import cases

pytestmark = pytest.mark.slow

CENTRES = np.array([[1, -2], [2, 0.5], [3, 1], [6, -1]])
CURVATURES = np.array([[1, 2], [0.5, 1], [2, 0.3], [1, 1]])
NUM_STEPS = 8000
SCHEDULE = optax.cosine_decay_schedule(0.02, NUM_STEPS)
OPTIMIZERS = {
    "momentum": optax.sgd(SCHEDULE, 0.3),
    "adam": optax.adam(SCHEDULE),
    "clipping": optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(SCHEDULE)),
}
CORRECTED = {name: module.EXACT[0] for name, module in algorithms.variants().items() if hasattr(module, "EXACT")}
CORRECTED |= {"adsaga_sgd": {}, "inexact_admm_sgd": {}, "decentlam_sgd": {}}


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("name", CORRECTED)
def test_the_warning_says_whether_the_optimum_is_missed(name, optimizer):
    oracle = oracles.from_loss(lambda x, own: jnp.sum(own[1] * (x - own[0]) ** 2) / 2)
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        build = algorithms.variant(name).build
        algorithm = build(oracle, num_workers=4, optimizer=OPTIMIZERS[optimizer], **CORRECTED[name])

    def step(state, key):
        return algorithm.step(key, state, (jnp.array(CENTRES), jnp.array(CURVATURES)))[0], None

    key = jax.random.key(0)
    state, _ = jax.lax.scan(step, algorithm.init(key, jnp.zeros(2)), jax.random.split(key, NUM_STEPS))
    error = np.abs(algorithm.global_params(state) - np.average(CENTRES, 0, CURVATURES)).max()
    assert [warning.filename for warning in seen if "fixed point" in str(warning.message)] == [__file__] * len(seen)
    assert error > 0.5 if seen else error < 1e-3


def test_the_laws_do_not_warn_of_the_optimisers_that_they_choose():
    with warnings.catch_warnings(action="error"):
        cases.Case("Adam", algorithms.scaffold_sgd, {"optimizer": optax.adam(0.1)}).build()
