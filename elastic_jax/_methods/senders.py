"""The mean of sparse messages: over all workers, or for each entry over the workers that sent it.

    "workers"   m̄_j = Σ_i p_i m_j^i
    "senders"   m̄_j = Σ_i p_i m_j^i / Σ_{i sent j} p_i          0 if no worker sent entry j

An entry that one of n workers sends is n times as large in the second mean, which is that of the authors' code of DeMo
(github.com/bloc97/DeMo) and SparseLoCo. A selected entry that is exactly 0 counts as not sent.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import PyTree
from elastic_jax.compressors import Compressor

MEANS = ("workers", "senders")


def mean(shares: Array, messages: PyTree, *, compressor: Compressor, mean_over: str) -> PyTree:
    """Return the mean of `messages` [n, ...] with the weights `shares` float[n], which add up to 1: [...]."""
    total = stacked.weighted_sum(shares, messages)
    if mean_over == "workers" or not compressor.is_sparse:  # a quantiser sends its zeros, too
        return total
    sent = stacked.weighted_sum(shares, jax.tree.map(lambda rows: (rows != 0).astype(rows.dtype), messages))
    return jax.tree.map(lambda leaf, share: leaf / jnp.where(share > 0, share, 1), total, sent)
