"""Compare trees of arrays: "same" is bit for bit, and "close" has its tolerance at the call."""

import jax
import jax.numpy as jnp
import numpy as np


def assert_same(found, expected):
    """Check that two trees have the same structure, shapes, dtypes and bits."""
    for path, one, other in _pairs(found, expected):
        np.testing.assert_array_equal(_comparable(one), _comparable(other), err_msg=path)
        assert one.tobytes() == other.tobytes(), f"{path}: equal numbers with other bits, such as 0.0 and -0.0"


def assert_close(found, expected, *, rtol=0.0, atol=0.0, of_largest=0.0):
    """Check that two trees have the same structure, shapes and dtypes, and that only their floats differ.

    They may differ by `atol`, plus `rtol` times the expected entry, plus `of_largest` times the largest expected entry
    of their leaf. NaN equals NaN; with `of_largest`, all must be finite.
    """
    for path, one, other in _pairs(found, expected):
        if not jnp.issubdtype(other.dtype, jnp.inexact):
            np.testing.assert_array_equal(one, other, err_msg=path)
            continue
        one, other = _comparable(one), _comparable(other)
        assert not of_largest or np.isfinite(other).all(), f"{path}: the largest expected entry is not finite"
        allowed = atol + (of_largest and of_largest * np.abs(other).max())
        np.testing.assert_allclose(one, other, rtol, allowed, err_msg=path)


def assert_same_run(found, expected):
    """Check that two results of `run.run` agree bit for bit in state, parameters and measurements."""
    assert_same(*((each.num_steps, each.state, each.params, each.history) for each in (found, expected)))


def _pairs(found, expected):
    """Yield the path and both leaves, on the host."""
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for (place, one), other in zip(jax.tree.leaves_with_path(found), jax.tree.leaves(expected), strict=True):
        path = jax.tree_util.keystr(place)
        if isinstance(other, jax.Array) and jnp.issubdtype(other.dtype, jax.dtypes.prng_key):
            assert one.dtype == other.dtype, path
            one, other = jax.random.key_data(one), jax.random.key_data(other)
        one, other = np.asarray(one), np.asarray(other)
        assert (one.shape, one.dtype) == (other.shape, other.dtype), path
        yield path, one, other


def _comparable(leaf):
    """Return floats as float64, since NumPy does not recognise the NaN of bfloat16."""
    return leaf.astype(np.float64) if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf
