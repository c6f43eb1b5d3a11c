"""Routes that each belong to a single synchronous variant.

The routes are written separately from the steps, so that the same mistake is not made
in both.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import base, compressors, invariants, stacked
from elastic_jax._methods import layers
from elastic_jax.compressors import low_rank
from elastic_jax.invariants import Views
from elastic_jax.routes import Accounts, Flow, Step, lengths, route
from elastic_jax.routes._averaging import add_to_all
from elastic_jax.routes._messages import hold_back, missing_shares
from elastic_jax.routes._outer import optimize, rounding_of_mean, with_slack


@route("params", "opt_state", "factors", "grad_memories")
def all_reduce(
    step: Step, *, optimizer: Any, compressor: compressors.Compressor, error_feedback: bool, warmup_steps: int
) -> Flow:
    """After the warm-up, the optimiser receives (1/n) Σ_i C(e^i + g^i).

    The memories e^i keep what C leaves out.
    """
    state = step.state
    info = step.info
    unsent = stacked.add(state.grad_memories, info.grads) if error_feedback else info.grads
    if compressor.all_reduce is None:
        sent = compressors.compress_rows(compressor, stacked.worker_keys(step.keys.messages, info.workers), unsent)
        compressed = stacked.worker_mean(sent), sent, state.factors
    else:
        compressed = compressor.all_reduce.mean(unsent, state.factors, step.num_steps)
    if warmup_steps:
        uncompressed = stacked.worker_mean(unsent), unsent, state.factors
        compressed = stacked.where(step.num_steps < warmup_steps, uncompressed, compressed)
    mean, sent, factors = compressed

    error = rounding_of_mean(info.weights, unsent)
    apply = optimize(optimizer, state.opt_state, step.params, jnp.mean(info.losses))
    (params, opt_state), (slack, state_slack) = with_slack(apply, mean, stacked.like(error, mean))
    shift = stacked.subtract(stacked.subtract(params, step.params), stacked.weighted_sum(info.weights, step.updates))
    # the memories are in gradient units, so they are rounded like the gradients, and not like x
    memories = {"grad_memories": stacked.subtract(unsent, sent)} if error_feedback else {}
    memory_slack = stacked.scale(len(info.workers), stacked.broadcast(error, len(info.workers)))
    return Flow(
        params={"params": params},
        schedule={"opt_state": opt_state, "factors": factors, **memories},
        info={"shift": shift},
        slack={"params": slack, "opt_state": state_slack, "shift": slack, "grad_memories": memory_slack},
    )


@route("memories", "factors", views=invariants.unsent())
def shared_factors(step: Step, *, rank: int) -> Flow:
    """Error feedback, with the projection onto the shared factors as the compressor."""
    unsent = stacked.add(step.state.memories, step.updates)
    _, messages, factors = low_rank.shared_step(unsent, step.state.factors, rank=rank)
    memories, held = hold_back(step, unsent, messages)
    return Flow([held], params={"memories": memories}, schedule={"factors": factors})


def _missed_updates(step: Step, is_missing: Array, substitute: bool) -> base.PyTree:
    """Return (1/n) Σ_j u^j over the updates that each worker i misses, [n, ...].

    `is_missing` is bool[i, j]. With `substitute`, the sum is over u^j - u^i instead.
    """
    return stacked.pooled_sum(missing_shares(is_missing, substitute), stacked.pool(step.updates))


@route("is_alive", views=Views("unheard", {"is_alive": "is_alive"}))
def crashes(step: Step, *, crashes: Any, substitute: bool, num_workers: int) -> Flow:
    """A survivor permanently misses a crashed worker's last update if it was not delivered.

    Only updates that x contains count as missing.
    """
    is_alive = step.state.is_alive
    is_dying, reaches = crashes.draw(step.keys.schedule, step.num_steps, is_alive)
    is_survivor = is_alive & ~is_dying
    is_counted = is_alive & (is_survivor | substitute | jnp.any(reaches & is_survivor[:, None], axis=0))
    missed = _missed_updates(step, (is_counted & is_dying)[None] & ~reaches, substitute)
    info = {"weights": jnp.where(is_counted, 1 / num_workers, 0.0)}
    return Flow([Accounts(1.0, lengths(missed))], schedule={"is_alive": is_survivor}, info=info)


@route(
    "num_missing",
    "pendings",
    views=Views("dropped", {"num_missing": "num_missing", "pendings": "pendings"}),
    shapes=lambda piggyback, num_workers: [(num_workers, num_workers) if piggyback else num_workers],
)
def drops(
    step: Step, *, drops: Any, piggyback: bool, substitute: bool, max_missing: int | None, num_workers: int
) -> Flow:
    """A dropped update stays in the account of its receiver.

    With `piggyback`, the update instead stays in the account of its channel, until the
    channel works again.
    """
    counts = step.state.num_missing
    is_dropped = ~drops.draw(step.keys.schedule, step.num_steps, num_workers)
    resent, lost = (counts, 0 * counts) if piggyback else (0 * counts, counts)
    if max_missing is not None:  # the first senders use up a receiver's budget
        is_dropped &= jnp.cumsum(is_dropped * (resent + 1), axis=1) + lost.sum(axis=1, keepdims=True) <= max_missing
    flow = partial(
        Flow, schedule={"num_missing": jnp.where(is_dropped, counts + 1, lost)}, info={"weights": 1 / num_workers}
    )
    if not piggyback:
        return flow([Accounts(1.0, lengths(_missed_updates(step, is_dropped, substitute)))])
    sizes = lengths(step.updates)
    channels = Accounts(is_dropped, is_dropped * (sizes[None] + substitute * sizes[:, None]), partial(jnp.mean, axis=1))
    pendings = jax.vmap(stacked.only_rows)(is_dropped, add_to_all(step.state.pendings, stacked.pool(step.updates)))
    return flow([channels], params={"pendings": pendings})


@route("num_late", views=Views("late_at_barrier"))
def barrier(
    step: Step, *, barrier: Any, substitute: bool, oracle: base.Oracle, leaf_order: str, num_workers: int
) -> Flow:
    """A view misses the updates or layers that were late at its last barrier.

    Nothing older than the last round is missing.
    """
    order = partial(layers.order, oracle, step.params, step.data, leaf_order)
    is_late = ~layers.received(barrier, step.keys.schedule, step.num_steps, step.updates, order)
    if barrier.over == "workers":
        missed = _missed_updates(step, is_late, substitute)
    else:
        missed = stacked.scale_layers(is_late, add_to_all(stacked.scale(-float(substitute), step.updates), step.move))
    counters = {"num_late": jnp.sum(is_late, axis=1)}
    return Flow([Accounts(0.0, lengths(missed))], schedule=counters, info={"weights": 1 / num_workers})
