"""Communication hooks, which compute the mean of the workers' compressed gradients.

Most compressors act on each worker's message separately, and the messages are then
gathered. A compressor with its own `all_reduce` adds up the messages in transit, and
may keep factors that all workers share.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import compressors, stacked
from elastic_jax._methods import communications
from elastic_jax.base import Communication, Params, PyTree
from elastic_jax.compressors import Compressor


class Averaged(NamedTuple):
    """The result of a hook."""

    mean: PyTree
    """[...]. The mean that every worker receives."""
    sent: PyTree
    """[n, ...]. The part of each worker's row that is in the mean."""
    factors: tuple[Array, ...]
    """The shared factors for the next step."""
    bits: Array
    """float32[]. Number of bits that each worker sent."""


def start(key: Array, params: Params, compressor: Compressor) -> tuple[Array, ...]:
    """Return the factors before the first step."""
    return () if compressor.all_reduce is None else compressor.all_reduce.init(key, params)


def average(key: Array, rows: PyTree, state: Any, compressor: Compressor, warmup_steps: int) -> Averaged:
    """Average `rows` [n, ...], without compression in the first `warmup_steps` steps.

    `state` must have the fields `num_steps`, `params` and `factors`.
    """

    def average_with(hook: Compressor) -> Averaged:
        if hook.all_reduce is None:
            workers = jnp.arange(stacked.num_rows(rows), dtype=jnp.int32)
            sent = compressors.compress_rows(hook, stacked.worker_keys(key, workers), rows)
            mean = stacked.worker_mean(sent)
            factors = state.factors
        else:
            mean, sent, factors = hook.all_reduce.mean(rows, state.factors, state.num_steps)
        return Averaged(stacked.like(mean, state.params), sent, factors, jnp.float32(hook.bits(state.params)))

    if not warmup_steps:
        return average_with(compressor)
    return lax.cond(
        state.num_steps < warmup_steps, lambda: average_with(compressors.identity()), lambda: average_with(compressor)
    )


def communication(compressor: Compressor) -> Communication:
    """Return the collective operations of a step."""
    if compressor.all_reduce is None:
        return communications.of_compressor(compressor)
    return Communication(num_rounds=2 if compressor.all_reduce.has_factors else 1)
