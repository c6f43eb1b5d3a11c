"""Channels between all pairs of workers: messages in flight, stored once for all receivers, and messages that are lost.

The functions read `messages` [slot, sender, ...] and `due_steps` int32[slot, receiver, sender] of a state. A message of
step s is at slot s mod (τ + 1), and a lost one is due in step -1. All rows of parameters are pooled.
"""

from __future__ import annotations

from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax.base import PyTree
from elastic_jax.drops import DropModel


def total(state: Any, is_chosen: Array) -> PyTree:
    """Return (1/n) Σ_{(s,j) chosen} m_s^j for every receiver: bool[slot, receiver, sender] -> [n, ...]."""
    weights = jnp.where(is_chosen.transpose(1, 0, 2), 1.0 / is_chosen.shape[1], 0.0)
    return stacked.pooled_sum(weights, state.messages, num_axes=2)


def stand_ins(state: Any) -> PyTree:
    """Return (1/n) Σ_{(s,j) missing} m_s^i, the receiver's own messages in place of those in flight: [n, ...]."""
    num_missing = jnp.sum(state.due_steps > state.num_steps, axis=2)
    return stacked.weighted_sums(num_missing.astype(float) / num_missing.shape[1], state.messages)


def staleness(state: Any) -> Array:
    """Return int32[n], steps: the age of the oldest message in flight to each worker."""
    t, num_slots = state.num_steps, len(state.due_steps)
    ages = (t - jnp.arange(num_slots, dtype=jnp.int32) - 1) % num_slots + 1
    return jnp.max(jnp.where(jnp.any(state.due_steps > t, axis=2), ages[:, None], 0), axis=0)


def can_drop(drops: DropModel) -> bool:
    """Return whether any message can be lost."""
    return drops.max_consecutive != 0


def lose(key: Array, state: Any, messages: PyTree, *, drops: DropModel, max_lost: int | None, substitute: bool) -> Any:
    """Return the state after a step, without some of its `messages` [n, ...]; a substitute then stays for good.

    The messages are an argument because the state has them rounded to the dtype of the parameters.
    """
    if not can_drop(drops):
        return state
    t, (num_slots, n, _) = state.num_steps - 1, state.due_steps.shape
    is_lost = ~drops.draw(key, t, n)
    if max_lost is not None:  # by sender, until the receiver has lost `max_lost`
        is_lost &= state.num_lost[:, None] + jnp.cumsum(is_lost.astype(jnp.int32), axis=1) <= max_lost
    received, shares = state.received_params, jnp.where(is_lost, 1.0 / n, 0.0)
    if substitute:
        own_shares = jnp.diag(jnp.sum(shares, axis=1))
        received, shares = stacked.add(received, stacked.pooled_sum(own_shares, messages)), shares - own_shares
    due = jnp.where(is_lost, -1, stacked.take_row(state.due_steps, t % num_slots))
    return state._replace(
        due_steps=stacked.put_row(state.due_steps, t % num_slots, due),
        lost_params=stacked.add(state.lost_params, stacked.weighted_sum(shares[0], messages)),
        received_params=received,
        num_lost=state.num_lost + jnp.sum(is_lost, axis=1, dtype=jnp.int32),
    )
