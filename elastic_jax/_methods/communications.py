"""`Communication` patterns for compressed messages and for gossip on a graph."""

from __future__ import annotations

from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base
from elastic_jax._core import sparse_matrices
from elastic_jax.base import Communication
from elastic_jax.compressors import Compressor, is_identity
from elastic_jax.shares import Shares
from elastic_jax.topologies import Topology


def of_compressor(compressor: Compressor, *, max_wait: int = 0) -> Communication:
    """Return the pattern in which all workers wait for all messages.

    Compressed messages cannot be added up in transit, so they need an all-gather.
    """
    return Communication("all_reduce" if is_identity(compressor) else "all_gather", max_wait=max_wait)


def of_topology(topology: Topology, *, is_sent_first: bool = False) -> Communication:
    """Return the pattern in which each worker waits for its neighbours in a fixed graph."""
    return Communication(waits=partial(_for_neighbours, topology=topology), is_sent_first=is_sent_first)


def of_shares(shares: Shares, *, delay: int) -> Communication:
    """Return the pattern in which each worker waits for the workers that push to it.

    Worker j pushes to worker i if P_t,ij != 0. The messages are used `delay` steps
    later.
    """
    waits = None if shares.is_all_reduce else partial(_until_pushed, shares=shares, delay=delay)
    return Communication(waits=waits, max_wait=delay)


def _messages_of_neighbours(moment: Any, *, topology: Topology) -> sparse_matrices.Entries | None:
    del moment
    entries = sparse_matrices.union_entries(np.asarray(topology.mixing_matrix)[None])
    return entries and entries._replace(values=jnp.zeros(len(entries.rows), jnp.int32))


@sparse_matrices.listed_by(_messages_of_neighbours)
def _for_neighbours(moment: Any, *, topology: Topology) -> Array:
    del moment
    # not when the algorithm is built: graphs can have 32,768 workers, and few runs measure simulated seconds
    return jnp.asarray(np.where(np.asarray(topology.mixing_matrix) != 0, 0, -1), jnp.int32)


def _messages_until_pushed(moment: Any, *, shares: Shares, delay: int) -> sparse_matrices.Entries | None:
    entries = sparse_matrices.list_entries(shares.matrix, base.split_key(moment.key).schedule, moment.num_steps)
    return entries and entries._replace(values=jnp.where(entries.values != 0, delay, -1))


@sparse_matrices.listed_by(_messages_until_pushed)
def _until_pushed(moment: Any, *, shares: Shares, delay: int) -> Array:
    return jnp.where(shares.matrix(base.split_key(moment.key).schedule, moment.num_steps) != 0, delay, -1)
