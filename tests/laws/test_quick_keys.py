"""The fast hash that replaces JAX's random bits in laws and proofs is random enough for them."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax.laws import quick_keys
from elastic_jax.laws.quick_keys import quick_key

pytestmark = pytest.mark.slow


NUM_KEYS = 1 << 12
NUM_BINS = 16
MOST = 364.0
"""Value that one of twelve χ² with 255 degrees of freedom exceeds by chance once in 10,000 draws."""


def neighbours(key):
    """Return keys as they are derived in practice: split, folded in, split again."""
    numbers = jnp.arange(NUM_KEYS, dtype=jnp.int32)
    split = jax.random.split(key, NUM_KEYS)
    return {
        "seeds": jax.vmap(quick_key)(numbers),
        "split": split,
        "folded": jax.vmap(lambda number: jax.random.fold_in(key, number))(numbers),
        "split again": jax.vmap(lambda each: jax.random.split(each)[1])(split),
    }


def chi_squared(one, other):
    """Return χ² for pairs of numbers in [0, 1), counted in NUM_BINS² squares."""
    counts = np.histogram2d(np.ravel(one), np.ravel(other), NUM_BINS, [[0, 1], [0, 1]])[0]
    expected = counts.sum() / NUM_BINS**2
    return np.sum((counts - expected) ** 2 / expected)


def draw(keys):
    return np.asarray(jax.vmap(lambda key: jax.random.uniform(key, (8,), jnp.float64))(keys))


def worst():
    """Return (where, the largest χ²) over all pairs that a run could use together."""
    found = {}
    for how, keys in neighbours(quick_key(3)).items():
        drawn, child = draw(keys), draw(jax.vmap(lambda key: jax.random.fold_in(key, 0))(keys))
        found[f"{how}, one key"] = chi_squared(drawn[:, :-1], drawn[:, 1:])
        found[f"{how}, the next key"] = chi_squared(drawn[:-1], drawn[1:])
        found[f"{how}, a key of that key"] = chi_squared(drawn, child)
    return max(found.items(), key=lambda item: item[1])


def test_neighbouring_draws_are_independent():
    where, value = worst()
    assert value < MOST, where


def test_a_hash_that_mixes_too_little_is_noticed(monkeypatch):
    monkeypatch.setattr(quick_keys, "_mix", lambda bits: bits * jnp.uint32(0x21F0AAAD))
    jax.clear_caches()
    with pytest.raises(AssertionError):
        test_neighbouring_draws_are_independent()
    jax.clear_caches()
