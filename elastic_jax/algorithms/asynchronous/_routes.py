"""Routes that belong to a single asynchronous variant.

They are written separately from the steps, so that one mistake does not end up in both.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import reads as read_models, stacked
from elastic_jax._methods import stages
from elastic_jax.compressors import Compressor
from elastic_jax.invariants import Views
from elastic_jax.routes import Accounts, Flow, Step, lengths, route
from elastic_jax.routes._delays import OF_SERVERS, SNAPSHOTS, is_arriving, recent_moves, serve
from elastic_jax.routes._messages import missing_shares, send
from elastic_jax.routes._outer import optimize, rounding_of_mean, with_slack
from elastic_jax.routes._route import include_idle, length


@route(
    "messages",
    "due_steps",
    optional=("lost_params", "num_lost", "received_params", "memories"),
    views=Views("in_flight", {name: name for name in ("messages", "due_steps", "lost_params")}),
    shapes=lambda max_delay, num_workers: [(max_delay + 1, num_workers), num_workers, num_workers],
)
def messages(
    step: Step,
    *,
    delays: Any,
    max_delay: int,
    fifo: bool,
    drops: Any,
    max_lost: int | None,
    compressor: Compressor,
    substitute: bool,
) -> Flow:
    """The route of message passing.

    A view misses the messages that are not yet due, the lost messages, and the mean of
    the memories.
    """
    state = step.state
    t = step.num_steps
    num_slots, n, _ = state.due_steps.shape
    sent, memories, held = send(step, compressor, state.memories, jnp.arange(n, dtype=jnp.int32))
    params = {"memories": memories, "messages": stacked.put_row(state.messages, t % num_slots, stacked.pool(sent))}
    due = t + 1 + delays.draw_pairs(step.keys.schedule, t, jnp.sqrt(stacked.norms_sq(sent)))
    if fifo:
        due = jnp.maximum(due, jnp.max(state.due_steps, axis=0))

    # [receiver, slot, sender]
    missing = jax.vmap(missing_shares, (0, None), 1)(state.due_steps > t, substitute)
    ages = (t - 1 - jnp.arange(num_slots)) % num_slots + 1

    def read(ring: Array) -> Array:
        # a state that keeps a message for longer than declared must not raise the bound
        sizes = (ages <= max_delay)[:, None] * ring[(t - ages) % len(ring)]
        return jnp.sum(abs(missing) * sizes[None], axis=(1, 2))

    is_written = jnp.arange(max_delay + 1)[:, None] == t % (max_delay + 1)
    in_flight = Accounts(~is_written, is_written * lengths(sent)[None], read)

    lost = Accounts(1.0, 0.0)
    views = None
    counters = {}
    if drops.max_consecutive != 0:
        is_lost = ~drops.draw(step.keys.schedule, t, n)
        if max_lost is not None:
            is_lost &= state.num_lost[:, None] + jnp.cumsum(is_lost, axis=1) <= max_lost
        due = jnp.where(is_lost, -1, due)
        shares = missing_shares(is_lost, substitute)
        lost = Accounts(1.0, lengths(stacked.weighted_sum(shares, sent)))
        counters["num_lost"] = state.num_lost + jnp.sum(is_lost, axis=1)

        # The state does not keep what is lost, so views are compared with what arrives. Negative shares are stand-ins.
        arriving = jnp.where(state.due_steps == t, 1 / n, 0.0).swapaxes(0, 1)
        received = stacked.add(state.received_params, stacked.pooled_sum(arriving, state.messages, num_axes=2))
        views = stacked.subtract(received, stacked.pooled_sum(jnp.minimum(missing, 0), state.messages, num_axes=2))
        params["received_params"] = stacked.subtract(received, stacked.scale_rows(jnp.diag(shares), sent))
    counters["due_steps"] = state.due_steps.at[t % num_slots].set(due)
    return Flow([in_flight, held, lost], views, params, schedule=counters, info={"weights": 1 / n})


@route(
    "writes",
    "memories",
    "params",
    views=Views("unseen_writes", {"params": "params"}),
    shapes=lambda max_delay, num_workers: [max_delay + 1, num_workers],
)
def shared_memory(step: Step, *, reads: Any, max_delay: int, compressor: Compressor, num_workers: int) -> Flow:
    """The route of shared memory.

    A view misses the sum of the memories, and some coordinates of recent writes. The
    missed part of a write is at most as long as the whole write.
    """
    state = step.state
    workers = jax.random.randint(jax.random.fold_in(step.keys.schedule, 1 << 30), (1,), 0, num_workers, jnp.int32)
    sent, memories, held = send(step, compressor, stacked.take_rows(state.memories, workers), workers)
    held = replace(include_idle(held, workers, num_workers, 0.0), read=jnp.sum)
    writes = read_models.newest_first(state.writes, step.num_steps, max_delay=max_delay)
    oldest = read_models.staleness(
        reads.draw(step.keys.schedule, step.num_steps, writes), step.num_steps, max_delay=max_delay
    )
    return Flow(
        [recent_moves(step, max_delay + 1, length(sent), lambda ages: ages <= oldest), held],
        params={"params": stacked.add(state.params, stacked.first(sent))},
        rows={"memories": (workers, memories)},
        info={"workers": workers, "staleness": oldest},
    )


@route(
    "history", views=Views("late_leaves"), shapes=lambda leaf_delays, params: [stages.longest(leaf_delays, params) + 1]
)
def pipeline(step: Step, *, leaf_delays: stages.LeafDelays, prediction: float, num_workers: int) -> Flow:
    """The route of a pipeline.

    Each leaf of a view misses its part of the last τ moves. Prediction adds p τ times
    the leaf's part of the move before those τ moves.
    """
    delays = jax.tree.leaves(leaf_delays(step.params))

    def largest_factor(ages: Array) -> Array:
        return jnp.maximum(ages <= max(delays), jnp.isin(ages - 1, jnp.array(delays)) * prediction * (ages - 1))

    return Flow(
        [recent_moves(step, max(delays) + 1, length(step.move), largest_factor)], info={"weights": 1 / num_workers}
    )


@route(*OF_SERVERS, "num_come", "num_awaited", views=SNAPSHOTS)
def buffered_server(step: Step, *, waiting: str) -> Flow:
    """Like `routes.server`, but waiting workers read only after K gradients arrive."""
    state = step.state
    is_full = state.num_come + 1 >= state.num_awaited
    is_reading = is_arriving(step)
    if waiting != "k_batch_async":
        is_reading = is_full & (is_reading | jnp.isinf(state.jobs.remaining_times) | (waiting != "k_async"))
    return serve(step, is_reading, num_come=jnp.where(is_full, 0, state.num_come + 1))


@route(*OF_SERVERS, "read_updates", "num_updates", views=SNAPSHOTS)
def server_with_threshold(step: Step, *, largest_delay: int, stops: bool) -> Flow:
    """Like `routes.server`, but a gradient that is too old is discarded.

    With `stops`, its worker reads again before that happens.
    """
    state = step.state
    is_used = jnp.any(is_arriving(step) & (state.num_updates - state.read_updates <= largest_delay))
    num_updates = state.num_updates + is_used
    is_reading = is_arriving(step) | (stops & (num_updates - state.read_updates > largest_delay))
    flow = serve(
        step, is_reading, num_updates=num_updates, read_updates=jnp.where(is_reading, num_updates, state.read_updates)
    )
    return replace(flow, info={**flow.info, "weights": is_used})


@route(*OF_SERVERS, "has_read", "num_grads", views=SNAPSHOTS)
def server_with_rounds(step: Step) -> Flow:
    """Like `routes.server`, but each worker reads only once in a round.

    No worker reads until all workers have sent a gradient.
    """
    num_grads = step.state.num_grads + is_arriving(step)
    is_reading = is_arriving(step) & ~step.state.has_read & jnp.all(step.state.has_read | (num_grads > 0))
    has_read = step.state.has_read | is_reading
    return serve(step, is_reading, has_read=has_read & ~jnp.all(has_read), num_grads=~is_reading * num_grads)


@route("params", "outer_opt_state")
def server_step(step: Step, *, outer_optimizer: Any) -> Flow:
    """The equations of the server's step, x = x + outer(-Σ_k w_k u_k).

    The sum runs over all local steps of the jobs that have arrived.
    """
    weights = step.info.weights
    updates = stacked.only_rows(step.info.workers >= 0, step.updates)
    outer = optimize(outer_optimizer, step.state.outer_opt_state, step.params)
    delta = stacked.weighted_sum(-weights, updates)
    (params, opt_state), (slack, state_slack) = with_slack(outer, delta, rounding_of_mean(weights, updates))
    return Flow(
        params={"params": params},
        schedule={"outer_opt_state": opt_state},
        info={"shift": stacked.add(stacked.subtract(params, step.params), delta)},
        slack={"params": slack, "outer_opt_state": state_slack, "shift": slack},
    )
