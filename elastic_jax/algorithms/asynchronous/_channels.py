"""Channels between all pairs of workers, with messages that are in flight or lost.

A message in flight is stored once for all receivers. The functions read two fields of a
state: `messages` [slot, sender, ...] and `due_steps` int32[slot, receiver, sender].

A message of step s is stored at slot s mod (τ + 1). A lost message is due in step -1.
All rows of parameters are pooled.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax._core import layouts, platforms
from elastic_jax.base import PyTree
from elastic_jax.drops import DropModel

FEW_SLOTS, FEW_ENTRIES = 6, 512
"""Up to this many slots or message entries, a product over all slots beats a loop."""


def due(state: Any) -> PyTree:
    """Return (1/n) Σ_{(s,j) due} m_s^j for every receiver: [n, ...].

    About n² messages are due, however many slots there are. With many slots, a CPU
    therefore adds the due messages one by one. An accelerator would wait for the host
    after each message, and a mesh might send each message to all devices.
    """
    is_due = state.due_steps == state.num_steps
    messages = state.messages
    is_large = len(is_due) > FEW_SLOTS and stacked.num_elements(state.received_params) > FEW_ENTRIES * len(is_due[0])
    is_on_one_cpu = platforms.is_cpu() and layouts.mesh_of(messages) is None
    return _one_by_one(is_due, messages) if is_large and is_on_one_cpu else _sum_due_by_product(is_due, messages)


def missing(state: Any) -> PyTree:
    """Return (1/n) Σ_{(s,j) due now or later} m_s^j for receiver 0: [...]."""
    weights = jnp.where(state.due_steps[:, 0] >= state.num_steps, 1.0 / state.due_steps.shape[1], 0.0)
    return stacked.pooled_sum(weights, state.messages, num_axes=2)


def stand_ins(state: Any) -> PyTree:
    """Return the substituted messages (1/n) Σ_{(s,j) missing} m_s^i: [n, ...].

    Each receiver uses its own messages instead of the messages that are in flight.
    """
    num_missing = jnp.sum(state.due_steps > state.num_steps, axis=2)
    return stacked.weighted_sums(num_missing.astype(float) / num_missing.shape[1], state.messages)


def staleness(state: Any) -> Array:
    """Return int32[n], steps: the age of the oldest message in flight to each worker."""
    t = state.num_steps
    num_slots = len(state.due_steps)
    ages = (t - jnp.arange(num_slots, dtype=jnp.int32) - 1) % num_slots + 1
    return jnp.max(jnp.where(jnp.any(state.due_steps > t, axis=2), ages[:, None], 0), axis=0)


def can_drop(drops: DropModel) -> bool:
    """Return whether any message can be lost."""
    return drops.max_consecutive != 0


def lose(key: Array, state: Any, messages: PyTree, *, drops: DropModel, max_lost: int | None, substitute: bool) -> Any:
    """Return the state after a step, with some of its `messages` [n, ...] lost.

    The substitute for a lost message stays permanently.

    The messages are an argument because the state holds them rounded to the dtype of
    the parameters.
    """
    if not can_drop(drops):
        return state
    t = state.num_steps - 1
    num_slots, n, _ = state.due_steps.shape
    is_lost = ~drops.draw(key, t, n)
    if max_lost is not None:  # by sender, until the receiver has lost `max_lost`
        is_lost &= state.num_lost[:, None] + jnp.cumsum(is_lost.astype(jnp.int32), axis=1) <= max_lost

    received = state.received_params
    shares = jnp.where(is_lost, 1.0 / n, 0.0)
    if substitute:
        own_shares = jnp.diag(jnp.sum(shares, axis=1))
        received = stacked.add(received, stacked.pooled_sum(own_shares, messages))
        shares = shares - own_shares

    due = jnp.where(is_lost, -1, stacked.take_row(state.due_steps, t % num_slots))
    return state._replace(
        due_steps=stacked.put_row(state.due_steps, t % num_slots, due),
        lost_params=stacked.add(state.lost_params, stacked.weighted_sum(shares[0], messages)),
        received_params=received,
        num_lost=state.num_lost + jnp.sum(is_lost, axis=1, dtype=jnp.int32),
    )


def _sum_due_by_product(is_due: Array, messages: PyTree) -> PyTree:
    weights = jnp.where(is_due.transpose(1, 0, 2), 1.0 / is_due.shape[1], 0.0)
    return stacked.pooled_sum(weights, messages, num_axes=2)


@jax.custom_jvp
def _one_by_one(is_due: Array, messages: PyTree) -> PyTree:
    num_due = jnp.sum(is_due)
    slots, receivers, senders = jnp.nonzero(is_due, size=is_due.size)

    def add(k: Array, sums: Array, ring: Array) -> Array:
        message = jnp.where(k < num_due, ring[slots[k], senders[k]], 0).astype(sums.dtype)
        return lax.dynamic_update_index_in_dim(sums, sums[receivers[k]] + message, receivers[k], 0)

    sums = stacked.zeros(stacked.first(messages))
    sums = lax.fori_loop(0, _of_all_seeds(num_due), lambda k, sums: jax.tree.map(partial(add, k), sums, messages), sums)
    return stacked.like(stacked.scale(1.0 / is_due.shape[1], sums), messages)


# JAX cannot differentiate a loop of unknown length in reverse mode
_one_by_one.defjvp(lambda primals, tangents: (_one_by_one(*primals), _sum_due_by_product(primals[0], tangents[1])))


@jax.custom_batching.custom_vmap
def _of_all_seeds(number: Array) -> Array:
    """Return `number`, or its maximum over the batch under `vmap`.

    Under `vmap`, a loop whose length varies would copy its carry in each iteration.
    """
    return number


_of_all_seeds.def_vmap(lambda _size, _is_batched, numbers: (_of_all_seeds(jnp.max(numbers)), False))
