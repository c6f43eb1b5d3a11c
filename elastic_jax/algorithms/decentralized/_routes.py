"""Routes that belong to individual decentralised variants.

The routes are written separately from the steps, so that the same mistake is not made
in both.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import compressors, invariants, schedules, stacked, topologies
from elastic_jax._core import products
from elastic_jax.algorithms.decentralized import _exchanges, _meetings
from elastic_jax.invariants import Views
from elastic_jax.routes import Flow, Step, route
from elastic_jax.routes._averaging import OWN_PARAMS, local_steps as take_local_steps, measure_mixing, mix_to
from elastic_jax.routes._matrices import keep_and_receive, multiply
from elastic_jax.routes._route import include_idle, length
from elastic_jax.routes._timetable import count_exchanges, is_exchange


@route(
    "next_workers",
    "next_partners",
    "remaining_steps",
    "local_params",
    "base_params",
    "last_batches",
    "distances",
    views=invariants.own_params(active="next_workers", tables=("base_params", "last_batches")),
)
def swarm(
    step: Step,
    *,
    meeting: _meetings.Meetings,
    local_steps: int,
    distribution: str,
    mode: str,
    quantizer: compressors.Compressor | None,
    resend: bool,
    step_weights: tuple[float, ...] | None,
    num_workers: int,
) -> Flow:
    """After their local steps, partners average the parameters that `mode` selects.

    The partner's parameters are as `quantizer` decodes them. Idle rows are not read.
    """
    state = step.state
    workers = state.next_workers
    partners = state.next_partners
    views, bases, batches, radii = (
        stacked.take_rows(table, None if meeting.all_active else workers)
        for table in (state.local_params, state.base_params, state.last_batches, state.distances)
    )
    if step_weights is not None:
        step = replace(step, updates=stacked.scale_rows(jnp.asarray(step_weights)[workers], step.updates))
    stepped = stacked.add(views, step.updates)
    radii = _exchanges.moved(radii, step.updates, quantizer=quantizer)
    unmet = {"local_params": stepped, "base_params": bases, "last_batches": batches}

    def meet() -> dict[str, Any]:
        references = stepped if mode == "blocking" else bases
        sent = stacked.subtract(references, batches) if mode == "lagged" else references
        if quantizer is None:
            is_met = partners != jnp.arange(len(partners))
            received = stacked.where_rows(is_met, products.permute_rows(sent, partners), references)
        else:
            keys = stacked.worker_keys(step.keys.messages, workers)
            is_resent = resend and _exchanges.has_distances(quantizer)
            received = _exchanges.exchange(
                keys, sent, references, radii, partners, quantizer=quantizer, resend=is_resent
            ).rows
        mean = stacked.scale(0.5, stacked.add(references, received))
        if mode == "blocking":
            return unmet | {"local_params": mean}
        batch = stacked.subtract(stepped, bases)
        rows = stacked.add(mean, batch)
        if mode == "lagged":
            return {"local_params": rows, "base_params": rows, "last_batches": batch}
        commits = _meetings.pick_one_per_pair(jax.random.fold_in(step.keys.schedule, 2), partners)
        return unmet | {"local_params": rows, "base_params": stacked.where_rows(commits, rows, mean)}

    longest = jnp.max(state.remaining_steps)
    fields = stacked.if_due(longest == 1, meet, lambda: unmet)
    return Flow(
        [include_idle(measure_mixing(step, views, fields["local_params"]), workers, num_workers, length(step.move))],
        params=fields if meeting.all_active else {},
        rows={} if meeting.all_active else {name: (workers, rows) for name, rows in fields.items()},
        schedule=_meetings.advance(step.keys.schedule, state, meeting, local_steps, distribution)[2],
        info={"workers": jnp.where(state.remaining_steps == longest, workers, -1)},
    )


@route("read_params", "local_params", "read_steps", "jobs", views=OWN_PARAMS)
def gossip_in_turn(step: Step, *, topology: topologies.Topology, num_workers: int) -> Flow:
    """The worker whose job ends first averages with a random neighbour.

    That worker then adds its update, and reads the result.
    """
    worker = schedules.next_done(step.state.jobs)[0]
    degrees = jnp.asarray(topologies.degrees(topology), jnp.int32)
    choice = jax.random.randint(jax.random.fold_in(step.keys.schedule, 1), (), 0, degrees[worker], jnp.int32)
    neighbours = jnp.asarray(np.concatenate(topologies.neighbours(topology)), jnp.int32)
    pair = jnp.stack([worker, neighbours[(jnp.cumsum(degrees) - degrees)[worker] + choice]])
    mean = stacked.broadcast(stacked.worker_mean(stacked.take_rows(step.state.local_params, pair)), 1)
    new_params = stacked.add(mean, step.updates)
    views, _ = stacked.take_rows((step.state.read_params, step.state.read_steps), worker[None])
    return Flow(
        [include_idle(measure_mixing(step, views, new_params), worker[None], num_workers, length(step.move))],
        rows={"local_params": (pair, stacked.concatenate(new_params, mean))},
        info={"workers": worker},
    )


_OF_PUSHES = "push_weights", "messages", "message_weights"


@route("pushed_params", *_OF_PUSHES, views=Views("pushed", {name: name for name in _OF_PUSHES}))
def push_sum(step: Step, *, shares: Any, delay: int) -> Flow:
    """Numerators and weights are pushed alike, and arrive `delay` steps later.

    A view is the quotient of a numerator and its weight.
    """
    state = step.state
    stepped = stacked.add(state.pushed_params, step.updates), state.push_weights
    retained, sent = keep_and_receive(shares.matrix, step.keys.schedule, step.num_steps, stepped)
    in_flight = state.messages, state.message_weights
    slot = step.num_steps % max(delay, 1)
    numerators, weights = stacked.add(retained, stacked.take_row(in_flight, slot) if delay else sent)
    messages, message_weights = stacked.put_row(in_flight, slot, sent) if delay else in_flight
    views = stacked.scale_rows(1 / state.push_weights, state.pushed_params)
    return Flow(
        [measure_mixing(step, views, stacked.scale_rows(1 / weights, numerators))],
        params={"pushed_params": numerators, "messages": messages},
        schedule={"message_weights": message_weights},
    )


@route("local_params", "outer_params", "velocities", views=OWN_PARAMS)
def pairs_with_momentum(
    step: Step, *, pairs: Any, period: int, first_exchange: int | None, outer_step_size: float, momentum: float
) -> Flow:
    """Every H steps, a worker moves towards the mean with its partner, with momentum.

    The move starts from the worker's parameters at the start of the round.
    """
    state = step.state
    stepped = take_local_steps(step)
    means = multiply(pairs.matrix, step.keys.schedule, count_exchanges(step.num_steps, period, first_exchange), stepped)
    forces = stacked.scale(outer_step_size, stacked.subtract(means, state.outer_params))
    velocities = stacked.add(stacked.scale(momentum, state.velocities), forces)
    rows = stacked.add(state.outer_params, velocities)
    is_due = is_exchange(step.num_steps, period, first_exchange)
    rows, starts, velocities = stacked.where(
        is_due, (rows, rows, velocities), (stepped, state.outer_params, state.velocities)
    )
    return mix_to(step, rows, outer_params=starts, velocities=velocities)
