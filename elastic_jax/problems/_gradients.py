"""The oracle of a finite sum, which computes mini-batch gradients or full gradients."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import data, oracles, stacked
from elastic_jax._core import arguments
from elastic_jax.base import Oracle, Params, Shards
from elastic_jax.data import splits
from elastic_jax.problems import _means
from elastic_jax.problems.finite_sum import Loss

_SPLIT_ARGUMENTS = "num_workers", "split", "alpha", "seed"
_ORACLE_ARGUMENTS = "strategy", "chunk", "num_microbatches", "mesh"


def check_batch_size(batch_size: Any, num_examples: int, num_workers: int) -> int | None:
    """Return `batch_size`, which must be in [1, m], or None for full gradients."""
    if batch_size is None:
        return None
    try:
        return data.check_batch_size(batch_size, num_examples, num_workers)
    except (TypeError, ValueError) as error:
        if num_workers > num_examples:
            raise
        raise type(error)(f"{error}, or None for full gradients") from None


def shards_and_oracle(
    loss: Loss, examples: tuple[Any, Any], labels: Any, given: Mapping[str, Any]
) -> tuple[Shards, Oracle, int | None]:
    """Split the examples over the workers, and build the oracle that draws from them.

    Args:
        loss: the loss of a batch.
        examples: features [m, d] and targets [m].
        labels: the labels [m] for splits that need them, or None.
        given: the `locals()` of a problem's `build`.

    Returns:
        The shards, the oracle and the checked batch size.
    """
    size = check_batch_size(given["batch_size"], len(examples[0]), given["num_workers"])
    dataset = given["dataset"]
    if isinstance(dataset, data.Dataset) and dataset.workers is not None:
        labels = splits.labels_of(dataset, given["split"])
    elif given["split"] == "by_worker":
        name = getattr(dataset, "name", "the data set")
        raise ValueError(f"{name} does not have owners, which split = 'by_worker' needs. {splits.NAME_OWNERS}")
    shards = data.shard(examples, labels=labels, **{name: given[name] for name in _SPLIT_ARGUMENTS})
    made: Any = oracle(loss, batch_size=size, **{name: given[name] for name in _ORACLE_ARGUMENTS})
    made.keywords["value_and_grad"].shard_sizes = tuple(shards.sizes.tolist())
    return shards, made, size


def shared(given: Mapping[str, Any]) -> dict[str, Any]:
    """Select the arguments of `supervised.build` from a network builder's `locals()`."""
    return {name: given[name] for name in ("dataset", "batch_size", *_SPLIT_ARGUMENTS, *_ORACLE_ARGUMENTS)}


def oracle(loss: Loss, *, batch_size: int | None, num_microbatches: int = 1, **options: Any) -> Oracle:
    """Return the oracle of `loss` on `base.Shards`.

    Args:
        loss: the loss of a batch.
        batch_size: the size of a mini-batch, >= 1, or None for the full gradient ∇f_i.
        num_microbatches: see `oracles.from_loss`. Must be 1 for full gradients.
        options: other arguments of `oracles.from_loss`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    if batch_size is not None:
        return oracles.from_loss(loss, batch_size=batch_size, num_microbatches=num_microbatches, **options)
    if arguments.positive_integer("num_microbatches", num_microbatches) != 1:
        raise ValueError(
            f"num_microbatches = {num_microbatches} with batch_size = None; it must be 1 for full gradients. To save "
            "memory, give chunk"
        )
    return oracles.from_loss(partial(_of_shard, loss=loss), **options)


def _of_shard(params: Params, shard: Shards, *, loss: Loss) -> Array:
    """Return f_i(params) for one worker's row of the shards, without its padding."""
    losses = _means.example_losses(loss, params, shard.examples)
    is_real = jnp.arange(len(losses), dtype=jnp.int32) < shard.sizes
    total = jnp.sum(jnp.where(is_real, stacked.wide(losses), 0))
    return (total / shard.sizes.astype(total.dtype)).astype(losses.dtype)
