"""The experiments' data-parallel training, an outer Adam with H = 1, takes the steps of `data_parallel_sgd`."""

import jax
import numpy as np
import optax
import pytest

from elastic_jax import base
from elastic_jax.algorithms import data_parallel_sgd, synchronous_sgd
from elastic_jax.problems import quadratic
from experiments import outer_momentum, translation
from experiments.parts import language_training, outer_training

NUM_STEPS = 12


def of_language_models():
    problem, adam = quadratic.build(num_workers=4), optax.adamw(0.01, weight_decay=0.1)
    own = language_training.Setting(language_training.DATA_PARALLEL, problem.num_workers, 20)
    return problem, adam, language_training.WAYS[own.way].build(problem.oracle, own, None, {"optimizer": adam}, None)


def of_outer_momentum():
    sizes = outer_momentum.Config()
    problem, own = quadratic.build(num_workers=sizes.num_workers), outer_training.Setting(outer_training.SYNCHRONOUS)
    algorithm = outer_training.build(problem.oracle, sizes, own, outer_training.Rates(0.01))
    return problem, optax.adamw(0.01, weight_decay=sizes.weight_decay), algorithm


def of_translation():
    config = translation.Config(num_steps=NUM_STEPS, warm_up=3, step_size=0.01)
    problem = quadratic.build(num_workers=config.num_workers)
    adam = optax.adam(optax.warmup_cosine_decay_schedule(0.0, 0.01, 3, NUM_STEPS), b2=0.98, eps=1e-9)
    return problem, adam, translation.build(config, problem, translation.LARGE_BATCH).algorithm


def trajectory(algorithm, problem):
    key, step = jax.random.key(0), jax.jit(algorithm.step)
    state, found = algorithm.init(key, problem.init(key)), []
    for number in range(NUM_STEPS):
        state, _ = step(base.step_key(key, number), state, problem.data)
        found.append(algorithm.global_params(state))
    return np.array(found)


@pytest.mark.slow
@pytest.mark.parametrize("baseline", [of_language_models, of_outer_momentum, of_translation])
def test_the_baseline_has_one_optimiser_for_the_mean_gradient(baseline):
    problem, adam, algorithm = baseline()
    given = {"num_workers": problem.num_workers, "optimizer": adam}
    one = trajectory(data_parallel_sgd.build(problem.oracle, **given), problem)
    each = trajectory(synchronous_sgd.build(problem.oracle, own_optimizers=True, **given), problem)
    found = trajectory(algorithm, problem)
    np.testing.assert_allclose(found, one, rtol=0, atol=1e-12)
    assert np.abs(found - each).max() > 1e-3
