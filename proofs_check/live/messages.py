"""Check x_t - v_t^i for views that are missing messages.

A message can be pending, in flight, dropped, late at a barrier, or sent by a crashing
worker. If the state keeps the missing messages, a check compares their sum with
x_t - v_t^i. Otherwise the check compares only what this step adds to that difference.

Below, y^i are the parameters with the updates that worker i has received. The fields of
the state are read by their roles. The routes that name these checks have an argument
`substitute`, which says whether a worker substitutes its own update for a missing
message.
"""

from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._methods import layers
from elastic_jax.barriers import Barrier
from elastic_jax.base import PyTree
from elastic_jax.crashes import CrashModel
from proofs_check.live import rounding
from proofs_check.live.rounding import Step, StepComparison


def differs_by(step: Step, missing: PyTree | None, *, drift: Array | float = 0.0) -> StepComparison:
    """Check that x_t - v_t^i = `missing` [k, ...] in every used slot. None means 0."""
    difference = jax.tree.map(lambda x, views: x[None] - views, step.params, step.info.views)
    num_terms = 0.0
    if missing is not None:
        difference = stacked.subtract(difference, missing)
        num_terms = step.num_terms
    return rounding.close(step, rounding.only_used(step.info.workers, difference), num_terms=num_terms, drift=drift)


def unapplied(state: Any, shares: Array) -> PyTree:
    """Return the updates that each receiver has not applied yet, [n, ...].

    The result is the sum over slots and senders of
    shares[slot, receiver, sender] · messages[slot, sender], plus the mean error memory.
    """
    num_slots, n, _ = shares.shape
    rows = jax.tree.map(lambda leaf: leaf.reshape(num_slots * n, *leaf.shape[2:]), state.messages)
    total = stacked.weighted_sum(shares.transpose(1, 0, 2).reshape(n, num_slots * n), rows)
    if not jax.tree.leaves(state.memories):
        return total
    return jax.tree.map(lambda rows, row: rows + row[None], total, stacked.worker_mean(state.memories))


def pending(step: Step) -> StepComparison:
    """Check that the views are missing exactly the pending messages.

    x_t - v_t^i must be the mean of the pending messages to worker i, minus the mean of
    their substitutes. The substitute for a missing message must grow by the worker's
    own update. For all other messages it must be 0.
    """
    state = step.state
    new_state = step.new_state
    missing = jax.vmap(stacked.worker_mean)(state.pendings)
    if not jax.tree.leaves(state.stand_ins):
        return differs_by(step, missing, drift=step.drift)
    missing = stacked.subtract(missing, jax.vmap(stacked.worker_mean)(state.stand_ins))
    is_missing = new_state.num_missing > 0

    def stand_in_error(old: Array, new: Array, update: Array) -> Array:
        return new - jnp.where(is_missing.reshape(*is_missing.shape, *[1] * (old.ndim - 2)), old + update[:, None], 0)

    errors = jax.tree.map(stand_in_error, state.stand_ins, new_state.stand_ins, step.info.updates)
    return rounding.worst(differs_by(step, missing, drift=step.drift), rounding.close(step, errors))


def in_flight(step: Step) -> StepComparison:
    """Check that the views are missing exactly the messages in flight.

    x_t - v_t^i must be 1/n times the sum of the messages that are due after this step,
    each minus its substitute, plus the mean of the error memories.

    If messages can be lost, only worker 0 is checked, because the state keeps the lost
    messages of that worker alone.
    """
    state = step.state
    is_missing = state.due_steps > step.num_steps
    shares = jnp.where(is_missing, 1.0 / is_missing.shape[1], 0.0)
    if _has_stand_ins(step):
        shares = shares - jax.vmap(jnp.diag)(jnp.sum(shares, axis=2))
    missing = unapplied(state, shares)
    if not jax.tree.leaves(state.lost_params):
        return differs_by(step, missing, drift=step.drift)
    expected = stacked.add(stacked.first(missing), state.lost_params)
    error = stacked.subtract(stacked.subtract(step.params, stacked.first(step.info.views)), expected)
    return rounding.close(step, error, num_terms=step.num_terms, drift=step.drift)


def unheard(step: Step, *, crashes: CrashModel) -> StepComparison:
    """Check that the survivors are missing exactly the messages lost in crashes.

    For each survivor i, x - y^i must grow by the updates of crashing workers that i did
    not receive. With substitution, it grows by the difference between each such update
    and the worker's own update. Without substitution, x leaves out an update that no
    survivor received.

    The crashes are drawn again from the key of the step, and must leave the same
    workers alive.
    """
    is_alive = step.state.is_alive
    is_dying, reaches = crashes.draw(step.schedule_key, step.num_steps, is_alive)
    is_survivor = is_alive & ~is_dying
    hears = is_survivor[None, :] | (is_alive & is_dying)[None, :] & reaches
    enters_x = is_alive if _has_stand_ins(step) else jnp.any(hears & is_survivor[:, None], axis=0)
    added = _missing_updates(step, enters_x[None, :] & ~hears & is_survivor[:, None])
    has_right_survivors = rounding.holds(jnp.all(is_survivor == step.new_state.is_alive))
    return rounding.worst(_views_match_received(step), _gap_grows_by(step, added, is_survivor), has_right_survivors)


def dropped(step: Step) -> StepComparison:
    """Check that x - y^i grows by the updates that worker i loses in this step.

    An update is lost permanently where `num_missing` grows.
    """
    num_missing = step.state.num_missing
    added = _missing_updates(step, step.new_state.num_missing > num_missing)
    return rounding.worst(_views_match_received(step), _gap_grows_by(step, added, jnp.ones(num_missing.shape[0], bool)))


def late(step: Step, *, barrier: Barrier) -> StepComparison:
    """Check that the workers are missing exactly the updates late at the barrier.

    x_{t+1} - y_{t+1}^i must consist of the updates of this round that are late for
    worker i, since all earlier rounds are complete. The barrier computes again which
    updates are late, from the key of the step.
    """
    is_late = ~layers.received(barrier, step.schedule_key, step.num_steps, step.info.updates, step.layer_order)
    missing = _missing_updates(step, is_late) if barrier.over == "workers" else _missing_layer_updates(step, is_late)
    difference = jax.tree.map(lambda x, rows: x[None] - rows, step.new_params, step.new_state.received_params)
    errors = stacked.subtract(difference, missing)
    return rounding.worst(_views_match_received(step), rounding.close(step, errors, num_terms=step.num_terms))


def _has_stand_ins(step: Step) -> bool:
    return bool(step.declared.get("substitute"))


def _missing_layer_updates(step: Step, is_late: Array) -> PyTree:
    """Return the mean update in the layers that are late for each worker, [n, ...].

    With substitution, the worker's own update is subtracted.
    """
    updates = step.info.updates
    means = stacked.worker_mean(updates)
    missing = []
    for layer, (mean, update) in enumerate(zip(jax.tree.leaves(means), jax.tree.leaves(updates), strict=True)):
        column = is_late[:, layer].reshape(-1, *[1] * mean.ndim)
        missing.append(jnp.where(column, mean[None] - (update if _has_stand_ins(step) else jnp.zeros_like(update)), 0))
    return jax.tree.unflatten(jax.tree.structure(updates), missing)


def _missing_updates(step: Step, is_missing: Array) -> PyTree:
    """Return (1/n) Σ_j u^j over the updates that each worker i is missing, [n, ...].

    `is_missing` [i, j] marks these updates. With substitution, the terms are u^j - u^i.
    """
    shares = jnp.where(is_missing, 1.0 / is_missing.shape[0], 0.0)
    if _has_stand_ins(step):
        shares = shares - jnp.diag(jnp.sum(shares, axis=1))
    return stacked.weighted_sum(shares, rounding.only_used(step.info.workers, step.info.updates))


def _gap_grows_by(step: Step, added: PyTree, applies_to: Array) -> StepComparison:
    """Check that (x_{t+1} - y_{t+1}^i) - (x_t - y_t^i) = `added` [n, ...].

    Only the workers in `applies_to`, bool[n], are compared.
    """
    errors = jax.tree.map(
        lambda moved, new, old, expected: moved[None] - (new - old) - expected,
        stacked.subtract(step.new_params, step.params),
        step.new_state.received_params,
        step.state.received_params,
        added,
    )
    applicable = rounding.only_used(jnp.where(applies_to, 0, -1), errors)
    return rounding.close(step, applicable, num_terms=step.num_terms)


def _views_match_received(step: Step) -> StepComparison:
    """Check that v_t^i = y_t^i in every used slot: a view is what was received."""
    difference = stacked.subtract(step.info.views, step.state.received_params)
    return rounding.close(step, rounding.only_used(step.info.workers, difference))
