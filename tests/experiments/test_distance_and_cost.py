"""The twins are synchronous and see the same samples, and the rule is applied as it is stated."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, base, stacked
from experiments import distance_and_cost as script
from experiments.parts.experiment import Results


def noise(keys, views, data, workers):
    return jnp.zeros(len(workers)), jax.vmap(lambda key: jax.random.normal(key, (40,), views.dtype))(keys)


def steps_of(family, strength):
    variant, _, arguments = script.FAMILIES[family]
    algorithm = algorithms.variant(variant).build(noise, num_workers=4, optimizer=optax.sgd(0.1), **arguments(strength))

    def step(state, t):
        new_state, info = algorithm.step(base.step_key(jax.random.key(1), t), state, ())
        return new_state, (
            algorithm.global_params(new_state),
            stacked.distances_sq(info.views, algorithm.global_params(state)),
        )

    return jax.lax.scan(step, algorithm.init(jax.random.key(0), jnp.zeros(40)), jnp.arange(12, dtype=jnp.int32))[1]


@pytest.mark.slow
@pytest.mark.parametrize("family", script.FAMILIES)
def test_x_is_the_twins_if_gradients_do_not_depend_on_the_view(family):
    """So both have the same samples and step size, and x has every update that was generated."""
    twin = (family, 0) if family == script.SHARED_MEMORY else ("local steps", 1)
    twin_params, twin_distances = steps_of(*twin)
    params, distances = steps_of(family, script.FAMILIES[family][1][-1])
    np.testing.assert_allclose(params, twin_params, atol=1e-12)
    assert twin_distances.max() < 1e-20 < 1e-4 < distances.max()


def results_with(excesses, estimates):
    rows = [
        {"optimiser": "SGD", "family": "ab"[index % 2], "twin": np.ones(2), "excess": np.full(2, excess)}
        | {"α²B²": np.full(2, -float(index)), "C": np.full(2, estimate)}
        for index, (excess, estimate) in enumerate(zip(excesses, estimates, strict=True))
    ]
    return Results(rows)


@pytest.mark.parametrize(
    ("estimates", "share"),
    [([0, 0, 0.03, 0.2, 0.3, 1.5, 9, 1], 0.8), ([0, 0, 0.02, 0.2, 0.3, 1.5, 9, 1], 0.6)],
)
def test_only_harmful_settings_count_for_the_factor_and_diverged_ones_for_nothing(estimates, share):
    results = results_with([-0.1, 0.04, 0.1, 0.2, 0.3, 0.4, 0.5, np.nan], estimates)
    by_distance, by_curvature, within = script.claims(results, script.Config())
    assert (by_distance.measured, by_distance.holds, by_curvature.holds) == (pytest.approx(-1), False, True)
    assert (within.measured, within.holds) == (pytest.approx(share), share >= 0.8)


def test_families_on_parallel_lines_differ_by_their_factor():
    estimates = np.repeat([0.1, 0.4, 2.0], 2)
    results = results_with(estimates * np.tile([1, 3], 3), estimates)
    assert script.factor_between_families(results, "C") == pytest.approx(3)
