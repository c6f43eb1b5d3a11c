"""Variants compute some sums in another way at sizes that the tiny problem of `in_numpy` does not have."""

import jax
import numpy as np

from elastic_jax.algorithms.asynchronous import _channels
from elastic_jax.algorithms.synchronous import crash_sgd


def test_messages_are_added_one_by_one_if_there_are_many_slots():
    random = np.random.default_rng(0)
    is_due, messages = random.random((7, 3, 3)) < 0.3, random.normal(size=(7, 3, 2))
    expected = np.einsum("sij,sjd->id", is_due, messages) / 3
    np.testing.assert_allclose(jax.jit(_channels._one_by_one)(is_due, messages), expected)


def test_many_survivors_share_one_sum_unless_a_worker_crashes():
    rows, updates = np.random.default_rng(0).normal(size=(2, 33, 2))
    is_alive = np.arange(33) > 0
    shares = np.outer(is_alive, is_alive) / 33
    for has_crash, own in ((False, shares), (True, np.tril(shares))):
        found = jax.jit(crash_sgd._receive)(rows, own, updates, shares[1] @ updates, has_crash=has_crash)
        np.testing.assert_allclose(found, rows + own @ updates)
