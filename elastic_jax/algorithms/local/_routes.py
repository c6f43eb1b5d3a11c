"""Routes that each belong to a single local variant.

The routes are written separately from the steps, so that the same mistake is not made
in both.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import compressors, mixings, schedules, stacked
from elastic_jax._methods import cuts
from elastic_jax.routes import Accounts, Flow, Step, lengths, outer, route
from elastic_jax.routes._averaging import (
    OWN_PARAMS,
    add_to_all,
    average,
    local_steps,
    measure_mixing,
    mix_to,
    pull,
    uncovered_options,
)
from elastic_jax.routes._route import distances, include_idle, length
from elastic_jax.routes._timetable import is_exchange


@route("local_params", "participants", views=OWN_PARAMS, shapes=lambda num_sampled: [num_sampled])
def sampled_rounds(
    step: Step,
    *,
    period: int,
    first_exchange: int | None,
    worker_weights: Any,
    num_sampled: int,
    server_optimizer: Any,
    local_steps: Any = None,
) -> Flow:
    """Follow `routes.outer` among a round's participants, then draw new participants."""
    return _of_participants(
        step, period, first_exchange, worker_weights, num_sampled, local_steps, has_shift=server_optimizer is not None
    )


@route("local_params", "participants", views=OWN_PARAMS, shapes=lambda num_sampled: [num_sampled])
def shifted_rounds(
    step: Step, *, period: int, first_exchange: int | None, worker_weights: Any, num_sampled: int, local_steps: Any
) -> Flow:
    """Follow `sampled_rounds` for a server that always shifts the average."""
    return _of_participants(step, period, first_exchange, worker_weights, num_sampled, local_steps, has_shift=True)


def _of_participants(
    step: Step,
    period: int,
    first_exchange: int | None,
    worker_weights: Any,
    num_sampled: int,
    client_steps: Any,
    *,
    has_shift: bool,
) -> Flow:
    workers = step.state.participants
    weights = jnp.asarray(worker_weights)[workers]
    is_due = is_exchange(step.num_steps, period, first_exchange)
    flow = average(step, is_due, weights / jnp.sum(weights), has_shift=has_shift)

    def draw() -> Array:
        return mixings.draw_participants(step.keys.schedule, num_sampled=num_sampled, num_workers=len(worker_weights))

    participants = stacked.if_due(is_due, draw, lambda: workers)
    info = {**flow.info, "workers": workers}
    if client_steps is not None:
        waits = ~is_due & (step.num_steps % period + 1 >= jnp.asarray(client_steps)[workers])
        info = {"workers": jnp.where(waits, -1, workers), "weights": jnp.where(waits, 0, info["weights"])}
    return replace(flow, schedule={"participants": participants}, info=info)


def first_sending(index: int, period: Any, num_fragments: int, first_exchange: int | None) -> int | None:
    """Return the step after which a fragment is first sent.

    The fragments divide the period evenly, with steps rounded down.
    """
    if not isinstance(period, int):
        return first_exchange
    ends = [period * number // num_fragments for number in range(1, num_fragments + 1)]
    return ends[index] - ends[0] + (first_exchange or ends[0])


@route("local_params", uncovered=uncovered_options, views=OWN_PARAMS, optional=("next_averaging",))
def outer_in_fragments(
    step: Step,
    *,
    period: Any,
    first_exchange: int | None,
    merge: float,
    fragments: cuts.Choice,
    num_fragments: int,
    overlap: int,
    num_workers: int,
) -> Flow:
    """Follow `routes.outer` for each fragment, `overlap` steps after it is sent.

    With several fragments, ρ is measured.
    """

    def fragment_flow(index: int) -> Flow:
        sending = first_sending(index, period, num_fragments, first_exchange)
        arrival = sending and sending + overlap
        return outer.flow(step, period=period, num_workers=num_workers, first_exchange=arrival, merge=merge)

    if num_fragments == 1:
        return fragment_flow(0)
    leaves, treedef = jax.tree.flatten(step.state.local_params)
    for index, pieces in enumerate(cuts.pieces(step.params, fragments, num_fragments)):
        merged = jax.tree.leaves(fragment_flow(index).params)
        for leaf, rows in pieces.items():
            leaves[leaf] = merged[leaf] if rows is None else leaves[leaf].at[:, rows].set(merged[leaf][:, rows])
    return mix_to(step, jax.tree.unflatten(treedef, leaves))


@route(
    "local_params",
    views=OWN_PARAMS,
    shapes=lambda num_workers: [num_workers, num_workers],
    uncovered=lambda is_plain: {"group_optimizer": not is_plain},
)
def two_levels(
    step: Step,
    *,
    num_groups: int,
    period: int,
    global_period: int,
    first_exchange: int | None,
    first_group_exchange: int | None,
    merge: float,
    num_workers: int,
) -> Flow:
    """Keep two accounts, one within the groups and one between the groups.

    The first account is a worker's distance from its group's mean, as in `local`. The
    second account is the distance of the group's mean from x.
    """
    size = num_workers // num_groups
    is_due = is_exchange(step.num_steps, period, first_group_exchange)
    is_global = is_exchange(step.num_steps, period * global_period, first_exchange)

    def group_means(rows: Any) -> Any:
        shares = jnp.asarray(np.repeat(np.eye(num_groups), size, axis=1) / size)
        return stacked.unpool(
            stacked.take_slots(stacked.pooled_sum(shares, stacked.pool(rows)), jnp.arange(num_workers) // size)
        )

    stepped = local_steps(step)
    rows = stacked.where(is_due, group_means(stepped), stepped)
    merged = add_to_all(stacked.add(rows, pull(1 - merge, rows, stacked.worker_mean(stepped))), step.shift)
    group_updates = group_means(step.updates)
    retention = jnp.where(is_global, merge, 1.0)
    within = Accounts(~is_due, ~is_due * lengths(stacked.subtract(step.updates, group_updates)))
    between = Accounts(retention, retention * distances(group_updates, stacked.worker_mean(step.updates)))
    return Flow([within, between], params={"local_params": stacked.where(is_global, merged, rows)})


@route("local_params", "anchor_params", views=OWN_PARAMS)
def anchor(step: Step, *, elasticity: float, period: int, first_exchange: int | None, combine_first: bool) -> Flow:
    """Every H steps, each worker moves the fraction a of the way to the anchor.

    The anchor moves by the opposite of the workers' moves.
    """
    stepped = local_steps(step)
    share = elasticity * is_exchange(step.num_steps, period, first_exchange)
    forces = pull(share, step.state.local_params if combine_first else stepped, step.state.anchor_params)
    total = stacked.weighted_sum(jnp.ones(stacked.num_rows(forces)), forces)
    return mix_to(step, stacked.add(stepped, forces), anchor_params=stacked.subtract(step.state.anchor_params, total))


@route("local_params", "anchor_params", "jobs", "num_local_steps", views=OWN_PARAMS)
def anchor_in_turn(step: Step, *, elasticity: float, period: int, first_exchange: int | None, num_workers: int) -> Flow:
    """Follow `anchor` for the worker whose job ends first, counting its own steps."""
    state = step.state
    workers = schedules.next_done(state.jobs)[0][None]
    counts = state.num_local_steps.at[workers].add(1)
    views = stacked.take_rows(state.local_params, workers)
    forces = pull(elasticity * is_exchange(counts[workers[0]] - 1, period, first_exchange), views, state.anchor_params)
    rows = stacked.add(stacked.add(views, forces), step.updates)
    return Flow(
        [include_idle(measure_mixing(step, views, rows), workers, num_workers, length(step.move))],
        params={"anchor_params": stacked.subtract(state.anchor_params, stacked.first(forces))},
        rows={"local_params": (workers, rows)},
        schedule={"num_local_steps": counts},
        info={"workers": workers},
    )


@route("local_params", "anchor_params", "anchor_momentum", views=OWN_PARAMS)
def late_anchor(step: Step, *, pull: float, anchor_decay: float, period: int, first_exchange: int | None) -> Flow:
    """Every H steps, the workers are pulled towards the anchor.

    The anchor then moves to the workers' mean, and further by its momentum.
    """
    old = step.state.anchor_params
    stepped = local_steps(step)
    rows = add_to_all(stacked.scale(1 - pull, stepped), stacked.scale(pull, old))
    new = stacked.subtract(stacked.worker_mean(rows), stacked.scale(anchor_decay, step.state.anchor_momentum))
    is_due = is_exchange(step.num_steps, period, first_exchange)
    momentum = stacked.where(is_due, stacked.subtract(old, new), step.state.anchor_momentum)
    rows, new = stacked.where(is_due, (rows, new), (stepped, old))
    return mix_to(step, rows, anchor_params=new, anchor_momentum=momentum)


@route("local_params", "round_params", views=OWN_PARAMS)
def late_average(step: Step, *, period: int, first_exchange: int | None) -> Flow:
    """Every H steps, subtract each worker's offset from the mean at the round's start."""
    starts = step.state.round_params
    is_due = is_exchange(step.num_steps, period, first_exchange)
    rows = stacked.add(local_steps(step), pull(is_due, starts, stacked.worker_mean(starts)))
    return mix_to(step, rows, round_params=stacked.where(is_due, rows, starts))


@route("local_params", views=OWN_PARAMS)
def random_entries(step: Step, *, fraction: float) -> Flow:
    """In every step, workers average the entries that `random_k` draws."""
    stepped = local_steps(step)
    drawn = compressors.compress(
        compressors.random_k(fraction), step.keys.schedule, jax.tree.map(jnp.ones_like, step.params)
    )
    forces = jax.tree.map(lambda mask, rows: mask[None] * rows, drawn, pull(1.0, stepped, stacked.worker_mean(stepped)))
    return mix_to(step, stacked.add(stepped, forces))
