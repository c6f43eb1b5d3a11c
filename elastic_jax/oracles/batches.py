"""Draw each worker's batch: a mini-batch from its shard, or its row of the data.

Only the examples in the batch are read, never a whole shard. If the data are split over
devices and all workers are active, no data move between devices.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, frozen_weights
from elastic_jax._engine import packing
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax.base import PyTree, Shards
from elastic_jax.oracles import epochs


def draw(
    keys: Array,
    data: PyTree,
    workers: Array | None,
    places: epochs.Places | None = None,
    *,
    batch_size: int | None,
    takes_key: bool,
) -> tuple[PyTree, ...]:
    """Draw the arguments that a worker's function takes after the parameters.

    Args:
        keys: key[k], one key per worker.
        data: a pytree with leaves [n, ...]. Must be a `base.Shards` if there is a batch
            size.
        workers: int32[k], the indices of the workers. None, or k = n, selects all
            workers in order.
        places: where the workers are in their epochs. None draws with replacement.
        batch_size: the number of examples per mini-batch, or None for the worker's row.
        takes_key: whether the function takes a key.

    Returns:
        (batches,) or (batches, keys), stacked over the k workers along the first axis.
    """
    if workers is not None and workers.shape[0] == count_workers(data):
        workers = None
    if batch_size is None:
        batches = packing.pad_shards(data) if workers is None else _take_rows(data, workers)
        return (batches, keys) if takes_key else (batches,)

    shards = _check_shards(data, batch_size)
    key_pairs = jax.vmap(jax.random.split)(keys) if takes_key else None
    keys_batch = keys if key_pairs is None else key_pairs[:, 0]
    sizes = shards.sizes if workers is None else _take_rows(shards.sizes, workers)
    if places is None:
        draw_indices = jax.vmap(lambda key, size: jax.random.randint(key, (batch_size,), 0, size, dtype=jnp.int32))
        indices = draw_indices(keys_batch, sizes)
    else:
        indices = epochs.indices(places, sizes, batch_size)

    if isinstance(shards, packing.Packed):
        offsets = shards.firsts
        if workers is not None:  # a worker that is out of range reads past the end of the pool
            offsets = jnp.asarray(offsets).at[workers].get(mode="fill", fill_value=shards.shape[1])
        pool_indices = offsets[:, None] + indices
        batches = jax.tree.map(lambda leaf: jnp.asarray(leaf).at[pool_indices].get(mode="fill"), shards.pool)
    else:
        batches = jax.tree.map(lambda leaf: _take_examples(leaf, workers, indices), shards.examples)
    return (batches,) if key_pairs is None else (batches, key_pairs[:, 1])


def check(data: PyTree, *, batch_size: int | None, num_workers: int) -> None:
    """Raise an error unless `data` has a row or a shard for each worker.

    Empty data are accepted.
    """
    data = frozen_weights.detach(data)
    num_rows = count_workers(data)
    if num_rows not in (None, num_workers):
        is_whole_batch = batch_size is None and num_rows is not None and num_rows % num_workers == 0
        hint = f". To deal the batches of a loader to the workers, pass data.torch_batches(loader, {num_workers=})"
        raise ValueError(
            f"data = {arguments.describe(data)} is for {num_rows} workers; it must be for num_workers = {num_workers}, "
            f"every leaf [num_workers, ...]{hint if is_whole_batch else ''}"
        )
    if batch_size is not None:
        _check_shards(data, batch_size)


def count_workers(data: PyTree) -> int | None:
    """Return n, the common number of rows of all leaves, or None if there are no leaves.

    Raises:
        ValueError: if leaves have different numbers of rows, or are scalars.
    """
    data = packing.shapes(arguments.arrays("data", data))
    rows = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(data)}
    if len(rows) > 1 or () in rows:
        shapes = jax.tree.map(jnp.shape, data)
        raise ValueError(f"data has leaves of shapes {shapes}; every leaf must have the worker axis first, [n, ...]")
    return rows.pop()[0] if rows else None


def _take_rows(data: PyTree, workers: Array) -> PyTree:
    """Return leaf[workers] of each leaf; a worker that is out of range reads NaN."""

    def take(leaf: Any) -> Any:
        if isinstance(leaf, packing.Packed):
            return leaf.select(take(leaf.firsts), take(leaf.sizes))
        return jnp.asarray(leaf).at[workers].get(mode="fill")

    return jax.tree.map(take, data, is_leaf=packing.is_packed)


def _take_examples(leaf: Array, workers: Array | None, indices: Array) -> Array:
    """Return leaf[worker, indices[worker]]: [n, m, ...] and int32[k, b] -> [k, b, ...]."""
    if workers is None:
        # gather from each worker's own row, which needs no communication if rows are on different devices
        return jax.vmap(lambda row, index: row.at[index].get(mode="promise_in_bounds"))(leaf, indices)
    return leaf.at[workers[:, None], indices].get(mode="fill")


def _check_shards(data: PyTree, batch_size: int) -> Shards:
    expected = "a base.Shards: examples [n, m, ...] and sizes int32[n]"
    if not isinstance(data, Shards):  # the message omits the values, which may be gigabytes
        raise TypeError(
            f"data is a {type(data).__name__}; with a batch_size the oracle draws from {expected}. For "
            "batches from the host, build the problem, or the oracle, with batch_size=None"
        )
    lengths = {jnp.shape(leaf)[1:2] for leaf in jax.tree.leaves(packing.shapes(data).examples)}
    has_integer_sizes = jnp.ndim(data.sizes) == 1 and jnp.issubdtype(data.sizes.dtype, jnp.integer)
    if len(lengths) != 1 or () in lengths or not has_integer_sizes:
        raise ValueError(f"data = {arguments.describe(data)}; it must be {expected}, every leaf with the same m")
    longest = lengths.pop()[0]
    if longest == 1:  # as in ADSAGA; a larger batch would only repeat the example
        arguments.integer("batch_size", batch_size, low=1, high=1)

    # the sizes are unknown under jit, and no process knows all of them if there are several
    is_concrete = not isinstance(data.sizes, (Tracer, jax.ShapeDtypeStruct))
    if is_concrete and getattr(data.sizes, "is_fully_addressable", True):
        sizes = np.asarray(data.sizes)
        if sizes.min() < 1 or sizes.max() > longest:
            raise ValueError(
                f"data.sizes has sizes from {sizes.min()} to {sizes.max()}; they must be in [1, {longest}]"
            )
    return data
