"""An option of local SGD: workers average their gradients before their optimisers run.

PyTorch's post-local SGD works this way:

    G(i)  = all workers in the first w steps, and then the group of consecutive workers to which i belongs
    ḡ^i   = Σ_{j in G(i)} p_j g^j / Σ_{j in G(i)} p_j           what the optimiser of worker i gets instead of g^i

During the warm-up, all optimisers receive the same gradients. So their states are equal
when the local steps begin.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import arguments, pooling, products, sparse_matrices
from elastic_jax._methods.options import Step
from elastic_jax.base import Communication, Info, Oracle, PyTree
from elastic_jax.members import MemberModel


def check(warmup_steps: int, group_size: int, members: MemberModel, *, num_workers: int) -> tuple[int, int]:
    """Check and return the arguments `warmup_steps` and `group_size` of a `build`."""
    warmup_steps = arguments.integer("warmup_steps", warmup_steps, low=0, high=2**31 - 1)
    group_size = arguments.integer("group_size", group_size, low=1, high=num_workers)
    if num_workers % group_size:
        raise ValueError(f"group_size = {group_size} is not a divisor of num_workers = {num_workers}; it must be one")
    if members.is_changing and (warmup_steps or group_size > 1):
        option = f"warmup_steps = {warmup_steps}" if warmup_steps else f"group_size = {group_size}"
        raise ValueError(f"{option} does not work with members; workers that average gradients must always be present")
    return warmup_steps, group_size


def around_local_step(
    step: Step,
    key: Array,
    state: Any,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    worker_weights: tuple[float, ...],
    warmup_steps: int = 0,
    group_size: int = 1,
) -> tuple[Any, Info]:
    """Take a step of local SGD with the averaged gradients ḡ^i.

    The returned `Info` holds the workers' own gradients g^i, and the update that each
    g^i would give alone.
    """
    if not warmup_steps and group_size == 1:
        return step(key, state, data)
    views = state.local_params
    workers = jnp.arange(len(worker_weights), dtype=jnp.int32)
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)

    # losses are averaged too: an optimiser that reads them must not tell the workers of a group apart
    is_warmup = state.num_steps < warmup_steps
    average_all, average_groups = (partial(_means, worker_weights, size) for size in (len(workers), group_size))
    means = lax.cond(is_warmup, average_all, average_groups, (losses, grads))
    new_state, info = step(key, state, data, oracle=lambda *_: means)

    updates = stacked.like(stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)[0], views)
    shift = stacked.weighted_sum(info.weights, stacked.subtract(info.updates, updates))
    bits = jnp.where(is_warmup | (group_size > 1), jnp.float32(8.0 * stacked.num_bytes(grads) / len(workers)), 0)
    return new_state, info._replace(
        losses=losses, grads=grads, updates=updates, shift=shift, bits_sent=info.bits_sent + bits
    )


def _means(worker_weights: tuple[float, ...], size: int, rows: PyTree) -> PyTree:
    """Replace each row by the weighted mean of its group: [n, ...] -> [n, ...].

    A group consists of `size` consecutive rows.
    """
    if size == 1:
        return rows
    groups = np.arange(len(worker_weights), dtype=np.int32) // size
    weights = np.reshape(worker_weights, (-1, size))
    weights = weights / weights.sum(axis=1, keepdims=True)

    def means(rows: PyTree) -> PyTree:
        if sparse_matrices.is_sparse(len(groups), len(weights) * len(groups)):
            return jax.tree.map(lambda leaf: jnp.repeat(products.group_sums(weights, leaf), size, axis=0), rows)
        matrix = np.where(groups == np.unique(groups)[:, None], weights.ravel(), 0.0)
        return stacked.take_slots(stacked.weighted_sum(jnp.asarray(matrix), rows), jnp.asarray(groups))

    return (
        pooling.combine(means, rows)
        if pooling.reduces_traffic(rows, len(groups), instead_of=2 * len(weights))
        else means(rows)
    )


def communication(warmup_steps: int, group_size: int, *, num_workers: int) -> Communication:
    """Return the `Communication` that says which workers wait for each other.

    Gradients and parameters that all workers average count as one message.
    """
    if group_size in (1, num_workers):
        return Communication()
    return Communication(levels=partial(_levels, warmup_steps=warmup_steps, group_size=group_size))


def _levels(moment: Any, *, warmup_steps: int, group_size: int) -> list[tuple[int, Array]]:
    """Return `Communication.levels`: each group's gradients, then all other bits."""
    bits = moment.info.bits_sent
    gradient_bits = jnp.float32(8.0 * stacked.num_bytes(moment.info.grads) / len(bits))
    group_bits = jnp.where(moment.num_steps < warmup_steps, 0, jnp.full_like(bits, gradient_bits))
    return [(group_size, group_bits), (len(bits), jnp.where(bits > group_bits, bits - group_bits, -1))]
