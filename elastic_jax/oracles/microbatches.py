"""Evaluate one worker's batch in m micro-batches, to save memory.

The micro-batches run one after the other, so only one of them holds activations at a
time. Their results are averaged:

    loss = Σ_j w_j loss_j / Σ_j w_j,    grad = Σ_j w_j grad_j / Σ_j w_j

Micro-batch j has the examples j, j + m, j + 2 m, ... Its weight w_j is 1, unless the
loss returns a `Weighted`, which gives the weight.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import _engine, stacked
from elastic_jax._core import arguments, faults, products
from elastic_jax.base import Params, PyTree

OfBatch = Callable[..., tuple[Array, Params, Array | None]]
"""A function `of_batch(params, batch[, key]) -> (loss, grad, weight)`.

The weight is None unless the loss is a `Weighted`.
"""


def mean(
    of_batch: OfBatch, num_microbatches: int, params: Params, batch: PyTree, *key: Array, allowed: Collection[str] = ()
) -> tuple[Array, Params]:
    """Return the loss and gradient of a batch, as the mean over its micro-batches."""
    if num_microbatches == 1:
        return of_batch(params, batch, *key)[:2]

    # Interleaved, not consecutive: if the batch is split over devices, each keeps its own examples of every part.
    size = _part_size(batch, num_microbatches)
    parts = jax.tree.map(lambda leaf: leaf.reshape(size, num_microbatches, *leaf.shape[1:]).swapaxes(0, 1), batch)
    _check_independent(of_batch, num_microbatches, params, stacked.first(parts), allowed, takes_key=bool(key))

    def accumulate(total: Params, inputs: tuple[Any, ...]) -> tuple[Params, tuple[Array, Array]]:
        loss, grad, weight = of_batch(params, *inputs)
        weight = jnp.asarray(1 if weight is None else weight).astype(products.wide_dtype(loss.dtype))
        total = jax.tree.map(lambda old, new: old + weight.astype(old.dtype) * new.astype(old.dtype), total, grad)
        return total, (loss, weight)

    keys = [jax.random.split(batch_key, num_microbatches) for batch_key in key]
    total, (losses, weights) = lax.scan(accumulate, stacked.zeros(params), (parts, *keys))
    divisor = jnp.where(weights.sum() == 0, 1, weights.sum())
    loss = jnp.sum(weights * losses.astype(weights.dtype)) / divisor
    grad = jax.tree.map(lambda leaf: leaf / divisor.astype(leaf.dtype), total)
    return loss.astype(losses.dtype), stacked.like(grad, params)


def check_size(num_microbatches: int, batch_size: int) -> None:
    """Raise a `ValueError` unless the batch can be cut into equal micro-batches."""
    if batch_size % num_microbatches or not batch_size:
        raise ValueError(
            f"num_microbatches = {num_microbatches} is out of range; it must divide the {batch_size} examples of a "
            "worker's batch"
        )


def _part_size(batch: PyTree, num_microbatches: int) -> int:
    """Return the number of examples in a part."""
    lengths = {jnp.shape(leaf)[:1] for leaf in jax.tree.leaves(batch)}
    if len(lengths) != 1 or () in lengths:
        raise ValueError(
            f"num_microbatches = {num_microbatches} needs a batch whose leaves all have the same axis of examples "
            f"first, [b, ...]; a worker's batch is {arguments.describe(batch)}"
        )
    size = lengths.pop()[0]
    check_size(num_microbatches, size)
    return size // num_microbatches


def _check_independent(
    of_batch: OfBatch, num_microbatches: int, params: Params, part: PyTree, allowed: Collection[str], *, takes_key: bool
) -> None:
    """Refuse flax's batch normalisation, and a masked mean that does not give its weight.

    In both cases, micro-batches would train a different model than the whole batch.
    """
    traced = _engine.forward_pass.trace(of_batch, params, part, takes_key=takes_key)
    if traced is None:
        return
    if _engine.forward_pass.normalises_by_batch(traced):
        raise ValueError(
            f"num_microbatches = {num_microbatches} cannot be combined with batch normalisation: each part would be "
            "normalised by its own statistics, which gives another gradient. It must be 1; or normalise by groups or "
            "layers"
        )
    if traced.result[2] is None and _engine.forward_pass.divides_by_data(traced, ()):
        description = (
            f"the loss divides by a total of its batch, so num_microbatches = {num_microbatches} gives another "
            "gradient than the whole batch, unless all parts have the same total; return oracles.Weighted(mean, that "
            "total) from the loss"
        )
        faults.refuse("unweighted_microbatches", description, allowed)
