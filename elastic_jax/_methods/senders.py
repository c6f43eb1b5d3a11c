"""The mean of sparse messages, over all workers or over the senders of each entry.

    "workers"   m̄_j = Σ_i p_i m_j^i
    "senders"   m̄_j = Σ_i p_i m_j^i / Σ_{i sent j} p_i          0 if no worker sent entry j

If one of n workers sends an entry, that entry is n times as large in the mean over
senders. The authors' code of DeMo (github.com/bloc97/DeMo) and of SparseLoCo uses the
mean over senders. A selected entry that is exactly 0 counts as not sent.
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
    """Return the weighted mean [...] of `messages` [n, ...].

    The weights `shares`, float[n], must sum to 1.
    """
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
    """Return one device's part of the mean.

    Two all-reduces instead would cost twice as much as the mean of dense messages.
    """
    if len(local_rows) == 1:
        return _safe_divide(*_total_and_sender_share(shares, split.parts(local_rows)))
    sums = jnp.stack(
        _total_and_sender_share(shares.reshape(-1, len(local_rows))[lax.axis_index(AXIS)], stacked.wide(local_rows))
    )
    parts = split.parts(sums).reshape(lax.axis_size(AXIS), 2, -1)
    return _safe_divide(*stacked.weighted_sum(jnp.ones(len(parts)), parts).astype(local_rows.dtype))
