"""Facts that are read from traced programs, and what rounding can do to their results."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from proofs_check import rounding, traced
from proofs_check.traced import ANY

pytestmark = pytest.mark.slow


X = np.ones(3)


def looped(step, length=5):
    return lambda x: lax.scan(lambda carry, _: (step(carry, x), carry), jnp.ones(3), length=length)[1]


@pytest.mark.parametrize(
    ("function", "degree"),
    [
        (lambda _: jnp.arange(3.0) ** 5, 0),
        (lambda x: jnp.cumsum(x[::-1]) / 3 + 1, 1),
        (lambda x: jnp.where(jnp.arange(3) > 0, x, 0.0), 1),
        (lambda x: x @ x + (x**2).sum(), 2),
        (lambda x: x**2 * x, ANY),
        (lambda x: 1 / x, ANY),
        (lambda x: jnp.clip(x, -1e30, 1e30), ANY),
        (lambda x: jnp.where(x > 1e30, 0.0, x), ANY),
        (lambda x: x.astype(jnp.float16).astype(float), ANY),
        (lambda x: x[jnp.argmax(x)], ANY),
        (lambda x: lax.cond(x[0] > 1e30, lambda: 0.0, lambda: 1.0), ANY),
        (lambda x: lax.while_loop(lambda y: y < x[0], lambda y: y + 1, 0.0), ANY),
        (lambda _: jax.pure_callback(np.random.random, jax.ShapeDtypeStruct((), float)), ANY),
        (looped(lambda carry, x: carry + x), 1),
        (looped(lambda carry, x: carry * x), ANY),
        (looped(lambda carry, x: carry * x, length=1), 0),
        (lambda x: jnp.concatenate([jnp.ones((1, 3)), jnp.sin(x)[None]])[0].sum(), 0),
        (lambda x: jnp.concatenate([jnp.ones((1, 3)), x[None]]).T.reshape(-1)[1], 1),
    ],
)
def test_degrees(function, degree):
    assert traced.degrees(function, [X], [1]) == degree


def test_each_entry_of_an_argument_can_have_its_own_degree():
    def halves(pairs):
        return lax.scan(lambda carry, pair: (carry, (pair[0], pair[1])), 0.0, pairs)[1]

    assert traced.degrees(halves, [np.ones((4, 2))], [np.array([[0, 1]])]) == (0, 1)


@pytest.mark.parametrize(
    ("function", "is_nonnegative"),
    [
        (lambda x: ((x - 1) ** 2).max() / 3 + x @ x, True),
        (lambda x: jnp.linalg.norm(x) * jnp.maximum(x, 0.0), True),
        (lambda x: x @ x - 1e-30, False),
        (lambda x: -1e-30 * (x @ x), False),
        (lambda x: jnp.outer(x, x), False),
        (lambda x: jnp.outer(x, x[::-1]) @ jnp.outer(x, x[::-1]), False),
        (lambda x: x**3, False),
    ],
)
def test_signs(function, is_nonnegative):
    assert traced.are_nonnegative(function, X) == is_nonnegative


@pytest.mark.parametrize(
    ("function", "exact"),
    [
        (lambda x: (x + 1e-20) - x, 1e-20),  # the step is lost in the parameter
        (lambda x: jnp.stack([x + 1e-20, 1e-20 - x]).sum(), 2e-20),
        (lambda x: jnp.diff(x + jnp.array([1e-20, 3e-20]))[0], 2e-20),
        (lambda x: (1 / (jnp.arange(3, dtype=jnp.int32) + 1)).astype(float)[2] * x - x / 3, 0.0),  # a float32 step size
        (lambda x: lax.scan(lambda y, _: (4 * y - 3 * x, y), x, length=20)[0] - x, 0.0),  # errors grow in each step
    ],
)
def test_shaking_moves_a_result_further_than_its_error(function, exact):
    x = jnp.asarray(0.7)
    moved = jax.jit(jax.vmap(lambda salt: rounding.shaken(function)(x, salt=salt)))(jnp.arange(8))
    assert np.abs(moved - function(x)).max() > 4 * abs(function(x) - exact)


def test_shaking_keeps_the_digits_of_small_results_without_cancellation():
    def contracted(x):
        return lax.scan(lambda y, _: (y - 0.5 * y, y), x, length=200)[0]

    assert rounding.shaken(contracted)(jnp.asarray(1.0)) == pytest.approx(0.5**200, rel=1e-10, abs=0)
