"""Synchronous and asynchronous local SGD are compared with equal inner optimisers, data and numbers of gradients."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from claim_rules import is_met

from elastic_jax.algorithms import fedbuff_sgd, outer_optimizer_sgd
from elastic_jax.problems import quadratic
from experiments import asynchronous_outer_steps as experiment
from experiments.parts import clusters
from experiments.parts.experiment import Results
from experiments.parts.inner_optimizers import renewed, scheduled

pytestmark = pytest.mark.slow


NOISE = np.array([-0.01, 0.0, 0.01])


def results(losses):
    """Return results with these mean losses, and 1 for all other settings."""
    rows = []
    for name, setting in experiment.SETTINGS.items():
        measured = {"loss": losses.get(name, 1.0) + NOISE, "update_cosine": 0.1 + NOISE}
        rows.append({"name": name, **setting._asdict(), **measured})
    return Results(rows)


@pytest.mark.parametrize(
    ("losses", "failing"),
    [
        ({}, {0, 1, 5, 7, 8}),
        ({"asynchronous": 0.8, "synchronous, ε = 2": 0.8, "one after the other": 0.8}, {5, 7, 8}),
        ({"asynchronous": 0.8}, {1, 3, 5, 6, 7, 8}),
    ],
)
def test_claims_follow_the_losses(losses, failing):
    """The outer step explains the difference in the second case, and staleness in the third."""
    claims = list(experiment.claims(results(losses), experiment.Config()))
    assert {number for number, each in enumerate(claims) if not is_met(each)} == failing


def test_inner_optimisers_are_new_in_every_round():
    """With one worker, both methods take the same steps, whose rate depends on the step of the server."""
    problem = quadratic.build(num_workers=1, noise=0.0)
    start, ends = problem.init(jax.random.key(0)), []

    def by_rounds(step):
        optimizer = renewed(optax.adamw(0.1 / (1.0 + (step // 3).astype(float))), 3)
        build = outer_optimizer_sgd.build
        return build(problem.oracle, num_workers=1, period=3, optimizer=optimizer, outer_optimizer=optax.sgd(0.5))

    def by_jobs(step):
        optimizer, outer_optimizer = optax.adamw(0.1 / (1.0 + step.astype(float))), optax.sgd(0.5)
        build = fedbuff_sgd.build
        return build(problem.oracle, num_workers=1, local_steps=3, optimizer=optimizer, outer_optimizer=outer_optimizer)

    for build, num_steps in ((by_rounds, 9), (by_jobs, 3)):
        algorithm = scheduled(build)
        state, step = algorithm.init(jax.random.key(1), start), jax.jit(algorithm.step)
        for number in range(num_steps):
            state, _ = step(jax.random.key(number), state, problem.data)
        ends.append(algorithm.global_params(state))
    np.testing.assert_allclose(ends[0], ends[1], rtol=1e-6)
    assert np.linalg.norm(ends[0] - start) > 0.1


def test_all_settings_use_equally_many_gradients():
    """Slow workers with fewer steps per job make up for them with more jobs."""
    config = experiment.SIZES["smoke"]
    total = config.num_rounds * config.period * len(experiment.SECONDS)
    for setting in experiment.SETTINGS.values():
        algorithm, num_steps = experiment.algorithm(config, quadratic.build(num_workers=4).oracle, setting)
        per_step = 4 if setting.method == experiment.SYNCHRONOUS else config.period
        if not setting.by_speed:
            assert num_steps * per_step == total
        else:
            assert num_steps * per_step > 1.5 * total
        assert algorithm.num_workers == (1 if setting.method == experiment.NEVER_STALE else 4)


def test_clusters_are_around_unit_vectors():
    """The classes have equally many, and an example is closest to one of its own."""
    dataset = clusters.build(num_examples=2000, num_test=100, dim=64, num_classes=2, clusters_per_class=3, seed=0)
    assert dataset.train_inputs.shape == (2000, 64)
    assert dataset.test_inputs.dtype == np.float32
    assert np.bincount(dataset.train_targets) == pytest.approx([1000, 1000], rel=0.1)
    centre_sq = 1 + clusters.SPREAD**2 * 64
    assert np.mean(np.sum(dataset.train_inputs**2, axis=1)) == pytest.approx(centre_sq, rel=0.02)
    assert jnp.unique(dataset.test_targets).tolist() == [0, 1]
