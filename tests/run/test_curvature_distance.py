"""The distance weighted by curvature, C."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, compressors, delays, metrics, periods, run

N, DIM = 4, 6
_roots = np.random.default_rng(0).normal(size=(N, DIM, DIM))
HESSIANS = _roots @ _roots.transpose(0, 2, 1) / DIM


def oracle(keys, views, data, workers):
    """A quadratic with a Hessian for each worker, and noise that only the same keys cancel."""
    noise = jax.vmap(lambda key: jax.random.normal(key, (DIM,), views.dtype))(keys)
    grads = jnp.einsum("kij,kj->ki", data[workers], views)
    return jnp.sum(views * grads, axis=1) / 2, grads + 3 * noise


METHODS = {
    "local": ("local_sgd", {"period": 5, "step_size": 0.05}),
    "local with AdamW": ("local_sgd", {"period": 5, "optimizer": optax.adamw(optax.cosine_decay_schedule(0.1, 50))}),
    "asynchronous": ("parameter_server_sgd", {"step_size": 0.05}),
    "compressed": (
        "synchronous_sgd",
        {"compressor": compressors.top_k(0.3), "error_feedback": True, "step_size": 0.05},
    ),
}


def measure(algorithm, **options):
    seen = metrics.metric(lambda moment: (moment.params, moment.info.views, moment.info.workers), 3)
    measured = {"C": metrics.curvature_distance(3), "seen": seen}
    data = jnp.asarray(HESSIANS)
    return run.run(algorithm, jnp.ones(DIM), data, num_steps=30, key=jax.random.key(1), metrics=measured, **options)


@pytest.mark.parametrize(("name", "arguments"), METHODS.values(), ids=METHODS)
def test_it_equals_its_closed_form_on_a_quadratic(name, arguments):
    history = measure(algorithms.variant(name).build(oracle, num_workers=N, **arguments)).history
    params, views, workers = history["seen"][1]
    offsets = views - params[:, None]
    expected = np.einsum("tki,tkij,tkj->tk", offsets, HESSIANS[workers], offsets).mean(axis=1) / 2
    assert expected.max() > 1e-3
    np.testing.assert_allclose(history["C"][1], expected, rtol=1e-9, atol=1e-14)


@pytest.mark.slow
def test_it_is_the_same_with_a_jitted_step_and_without_the_engine():
    algorithm = algorithms.local_sgd.build(oracle, num_workers=N, period=5)
    expected = measure(algorithm, seeds=2).history["C"][1]
    for result in (
        measure(algorithm._replace(step=jax.jit(algorithm.step)), seeds=2),
        measure(algorithm, seeds=2, engine=False),
    ):
        np.testing.assert_allclose(result.history["C"][1], expected, rtol=1e-9, atol=1e-14)


@pytest.mark.slow
def test_it_is_nan_if_the_step_calls_another_oracle():
    algorithm = algorithms.local_sgd.build(oracle, num_workers=N, period=5)
    own = algorithm._replace(step=lambda *inputs: algorithm.step(*inputs, oracle=oracle))
    assert np.isnan(measure(own).history["C"][1]).all()


@pytest.mark.parametrize(
    ("name", "arguments", "period", "expected"),
    [
        ("local_sgd", {"period": 8}, 8, 13),
        ("local_sgd", {"period": 26}, 26, 17),
        ("local_sgd", {"period": periods.post_local(13 * 17, start=5)}, 13 * 17, 19),
        ("delayed_sgd", {"delays": delays.alternating(13)}, 13, 17),
    ],
)
def test_its_interval_has_no_common_divisor_with_a_period(name, arguments, period, expected):
    every = metrics.coprime_interval(algorithms.variant(name).build(oracle, num_workers=N, **arguments))
    assert (every, math.gcd(every, period)) == (expected, 1)
