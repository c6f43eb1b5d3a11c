"""The mean of sparse messages: over all workers, or for each entry over the workers that sent it.

    "workers"   m̄_j = Σ_i p_i m_j^i
    "senders"   m̄_j = Σ_i p_i m_j^i / Σ_{i sent j} p_i          0 if no worker sent entry j

An entry that one of n workers sends is n times as large in the second mean, which is that of the authors' code of DeMo
(github.com/bloc97/DeMo) and SparseLoCo. A selected entry that is exactly 0 counts as not sent.
"""

from __future__ import annotations

from functools import partial

import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import _engine, stacked
from elastic_jax._core.layouts import AXIS
from elastic_jax.base import PyTree
from elastic_jax.compressors import Compressor, split

MEANS = ("workers", "senders")


def mean(shares: Array, messages: PyTree, *, compressor: Compressor, mean_over: str) -> PyTree:
    """Return the mean of `messages` [n, ...] with the weights `shares` float[n], which add up to 1: [...]."""
    if mean_over == "workers" or not compressor.is_sparse:  # a quantiser sends its zeros, too
        return stacked.weighted_sum(shares, messages)
    if split.has_groups(messages):
        return split.over_workers(partial(_sharded_mean, shares), messages)
    return _engine.kernels.map_tree(lambda rows: _safe_divide(*_total_and_sender_share(shares, rows)), messages)


def _total_and_sender_share(shares: Array, rows: Array) -> tuple[Array, Array]:
    return stacked.weighted_sum(shares, rows), stacked.weighted_sum(shares, (rows != 0).astype(rows.dtype))


def _safe_divide(total: Array, share: Array) -> Array:
    return total / jnp.where(share > 0, share, 1)


def _sharded_mean(shares: Array, local_rows: Array) -> Array:
    """Return a device's part of the mean. Two all-reduces would cost twice as much as the mean of dense messages."""
    if len(local_rows) == 1:
        return _safe_divide(*_total_and_sender_share(shares, split.parts(local_rows)))
    sums = jnp.stack(
        _total_and_sender_share(shares.reshape(-1, len(local_rows))[lax.axis_index(AXIS)], stacked.wide(local_rows))
    )
    parts = split.parts(sums).reshape(lax.axis_size(AXIS), 2, -1)
    return _safe_divide(*stacked.weighted_sum(jnp.ones(len(parts)), parts).astype(local_rows.dtype))
