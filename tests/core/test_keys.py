"""Unrolled keys draw the same bits as JAX's own keys, and are only used where they help."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import keys, run
from elastic_jax._engine import threefry
from elastic_jax.algorithms import local_sgd
from elastic_jax.problems import quadratic

pytestmark = pytest.mark.slow


DRAWS = {
    "normal": lambda key: jax.random.normal(key, (8, 33)),
    "normal in float32": lambda key: jax.random.normal(key, (17,), jnp.float32),
    "uniform of no dimension": jax.random.uniform,
    "integers": lambda key: jax.random.randint(key, (9,), 0, 1000),
    "no numbers": lambda key: jax.random.uniform(key, (0, 3)),
    "exponential": lambda key: jax.random.exponential(key, (5,)),
    "a permutation": lambda key: jax.random.permutation(key, 40),
    "coins": lambda key: jax.random.bernoulli(key, 0.3, (6, 2)),
    "a loop of draws": lambda key: jax.random.gamma(key, 1.5, (4,)),
    "split": lambda key: jax.random.key_data(jax.random.split(key, (3, 2))),
    "folded": lambda key: jax.random.key_data(jax.random.fold_in(key, 2**32 - 1)),
    "folded for workers": lambda key: jax.random.key_data(jax.vmap(jax.random.fold_in, (None, 0))(key, jnp.arange(5))),
    "drawn by workers": lambda key: jax.vmap(lambda each: jax.random.normal(each, (3,)))(jax.random.split(key, 4)),
    **{
        f"{width} bits": lambda key, width=width: jax.random.bits(key, (13,), f"uint{width}")
        for width in (8, 16, 32, 64)
    },
}


@pytest.mark.parametrize("draw", DRAWS.values(), ids=DRAWS)
def test_unrolled_keys_draw_the_same_numbers(draw):
    for key, for_init in ((jax.random.key(0), False), (jax.random.key(2**40 + 7), False), (jax.random.key(1), True)):
        unrolled = keys.unrolled(key, for_init=for_init)
        assert jax.random.key_impl(unrolled) != jax.random.key_impl(key)
        np.testing.assert_array_equal(jax.jit(draw)(unrolled), draw(key))


def test_a_wrong_rotation_is_noticed(monkeypatch):
    """Negative control for the test above."""
    key = jax.random.key(0)
    jax.clear_caches()
    with monkeypatch.context() as planted:
        planted.setattr(threefry, "ROTATIONS", (threefry.ROTATIONS[0], (17, 29, 16, 25)))
        assert not np.array_equal(jax.random.bits(keys.unrolled(key), (4,)), jax.random.bits(key, (4,)))
    jax.clear_caches()
    assert np.array_equal(jax.random.bits(keys.unrolled(key), (4,)), jax.random.bits(key, (4,)))


def test_a_new_unrolled_key_has_the_data_of_its_seed():
    for seed in (0, 5, 2**40 + 7):
        made = jax.random.key(seed, impl=threefry.UNROLLED)
        np.testing.assert_array_equal(jax.random.key_data(made), jax.random.key_data(jax.random.key(seed)))


def test_other_keys_are_unchanged(monkeypatch):
    """These are keys of other generators, keys that are unrolled already, and all keys on an accelerator."""
    key = jax.random.key(0)
    for other in (jax.random.key(0, impl="rbg"), keys.unrolled(key)):
        assert keys.unrolled(other) is other
    with jax.threefry_partitionable(False):
        assert keys.unrolled(key) is key
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert keys.unrolled(key) is key


def test_a_run_does_not_depend_on_the_kind_of_its_key(monkeypatch):
    """Both kinds of keys give the same final parameters."""
    problem = quadratic.build(num_workers=3, dim=5)
    algorithm = local_sgd.build(problem.oracle, num_workers=3)
    start = problem.init(jax.random.key(0))

    def final(key):
        return np.asarray(run.run(algorithm, start, problem.data, num_steps=20, key=key, progress=False).params)

    for key in (jax.random.key(1), jax.random.split(jax.random.key(2))):
        fast = final(key)
        with monkeypatch.context() as slow:
            slow.setattr(keys, "unrolled", lambda key: key)
            np.testing.assert_array_equal(final(key), fast)
