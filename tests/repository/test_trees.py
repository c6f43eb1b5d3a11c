"""The comparisons that all tests share notice each kind of difference."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trees import assert_close, assert_same

pytestmark = [pytest.mark.slow, pytest.mark.ci]


ONES = np.ones(2, np.float32)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ([ONES], (ONES,)),
        (ONES[:1], ONES),
        (ONES.astype(jnp.bfloat16), ONES),
        (ONES + 0.01, ONES),
        (ONES * np.nan, ONES),
        (10**6 + 1, 10**6),
        ("holds", "fails"),
    ],
)
def test_a_difference_is_noticed(found, expected):
    assert_same(found, found)
    assert_close(found, found)
    with pytest.raises(AssertionError):
        assert_same(found, expected)
    for name in ("rtol", "atol", "of_largest"):
        with pytest.raises(AssertionError):
            assert_close(found, expected, **{name: 1e-3})


def test_the_same_means_bit_for_bit():
    assert_same(jax.random.key(0), jax.random.key(0))
    for pair in ((0.0, -0.0), (jax.random.key(0), jax.random.key(1))):
        with pytest.raises(AssertionError):
            assert_same(*pair)


def test_each_tolerance_has_its_own_scale():
    found, expected = np.array([1e-2, 100]), np.array([0.0, 100])
    assert_close(found, expected, of_largest=2e-4)
    for given in ({"rtol": 2e-4}, {"atol": 2e-4}):
        with pytest.raises(AssertionError):
            assert_close(found, expected, **given)
    with pytest.raises(AssertionError):
        assert_close(ONES * np.nan, ONES * np.nan, of_largest=1.0)
