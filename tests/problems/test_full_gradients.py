"""Without a batch size, the oracle of a finite sum returns each worker's exact gradient."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax._core.jax_internals import jit_fast_compile
from elastic_jax._methods.packing import Packed
from elastic_jax.problems import finite_sum, log_cosh, logistic, nonconvex_logistic

UNEVEN = {"num_workers": 3, "num_examples": 8, "dim": 2, "split": "in_order"}
PACKED = {"num_workers": 17, "num_examples": 60, "dim": 2, "split": "dirichlet", "alpha": 0.1, "reg": 0.0}
CASES = {
    "binary": (logistic.build, {**UNEVEN, "reg": 0.0}),
    "multinomial": (logistic.build, {**UNEVEN, "reg": 0.1, "num_classes": 3}),
    "non-convex": (nonconvex_logistic.build, UNEVEN),
    "log-cosh": (log_cosh.build, UNEVEN),
    "stored without padding": (logistic.build, PACKED),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_full_gradient_is_the_mean_over_the_workers_examples(name):
    """Shards differ in size, so padding must not count."""
    build, given = CASES[name]
    full, sampled = build(**given, batch_size=None), build(**given)
    assert isinstance(full.data, Packed) == (given is PACKED)
    params = full.init(jax.random.key(0)) + 0.3
    expected, found = (jit_fast_compile(lambda x, p=each: finite_sum.moments(p, x))(params) for each in (sampled, full))
    np.testing.assert_allclose(found.mean, expected.mean, atol=1e-14)
    assert not np.any(found.variance)
    assert full.constants.grad_variance == 0
    for workers in (np.arange(full.num_workers, dtype=np.int32), np.array([2, 0], np.int32)):
        keys, views = jax.random.split(jax.random.key(1), len(workers)), jnp.stack([params] * len(workers))
        _, grads = jit_fast_compile(full.oracle)(keys, views, full.data, workers)
        np.testing.assert_allclose(grads, np.asarray(expected.mean)[workers], atol=1e-14)


def test_errors_say_how_to_ask_for_full_gradients():
    with pytest.raises(TypeError, match=r"batch_size = 'full'.*or None for full gradients"):
        nonconvex_logistic.build(**UNEVEN, batch_size="full")
    with pytest.raises(ValueError, match="num_microbatches = 2 with batch_size = None"):
        nonconvex_logistic.build(**UNEVEN, batch_size=None, num_microbatches=2)
