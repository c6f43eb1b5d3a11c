"""Routes on which a view is x_t or an earlier x, and so misses the latest moves of x."""

from __future__ import annotations

from collections.abc import Callable

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import invariants, links, schedules, stacked
from elastic_jax.delays import DelayModel
from elastic_jax.routes._route import Accounts, Flow, Step, length, lengths, route

OF_SERVERS = "snapshots", "read_steps", "jobs"
"""The state fields of every server at which gradients arrive one by one."""
SNAPSHOTS = invariants.snapshots("read_steps")


@route(shapes=list, views=invariants.at_x())
def fresh(step: Step) -> Flow:
    """The route on which views miss nothing: v_t^i = x_t."""
    return Flow(views=stacked.broadcast(step.params, stacked.num_rows(step.updates)))


def recent_moves(step: Step, size: int, newest: Array, missed: Callable[[Array], Array]) -> Accounts:
    """Return a ring buffer of accounts, one for each of the latest moves of x.

    Args:
        step: the inputs of the route in this step.
        size: the number of accounts.
        newest: float[], the norm of this step's move.
        missed: a function `missed(ages int32[1, size]) -> [k, size]` that gives the
            factor with which a view misses a move of age >= 1.
    """
    ages = (step.num_steps - 1 - jnp.arange(size)) % size + 1
    is_oldest = ages == size
    return Accounts(~is_oldest, is_oldest * newest, lambda moves: jnp.sum(missed(ages[None]) * moves[None], axis=1))


@route("history", shapes=lambda delays: [delays.max_delay + 1], views=invariants.ring())
def delayed(step: Step, *, delays: DelayModel, num_workers: int) -> Flow:
    """The route on which all workers read an earlier x: v_t^i = x_{t - τ}.

    The delay τ is drawn from `delays`, and the view is read from the ring buffer
    `history`.
    """
    worker_delays = delays.draw(step.keys.schedule, step.num_steps, jnp.arange(num_workers, dtype=jnp.int32))
    if delays.mean == delays.max_delay:  # the model declares a constant delay, so its draws need not be trusted
        worker_delays = jnp.full_like(worker_delays, delays.max_delay)
    moves = recent_moves(step, delays.max_delay + 1, length(step.move), lambda ages: ages <= worker_delays[:, None])
    return Flow([moves], info={"staleness": jnp.minimum(worker_delays, step.num_steps), "weights": 1 / num_workers})


def is_arriving(step: Step) -> Array:
    """Return bool[n], true for the worker whose job ends first."""
    return jnp.arange(len(step.state.read_steps)) == schedules.next_done(step.state.jobs)[0]


def serve(step: Step, is_reading: Array, **counters: Array) -> Flow:
    """Return the flow of one arrival at a server.

    After the arrival, the workers selected by `is_reading`, bool[n], read x_{t+1}.
    """
    workers = jnp.argmax(is_arriving(step), keepdims=True)
    unread = Accounts(~is_reading, ~is_reading * length(step.move), lambda accounts: accounts[workers])
    read_steps = jnp.where(is_reading, step.num_steps + 1, step.state.read_steps)
    return Flow([unread], schedule={"read_steps": read_steps, **counters}, info={"workers": workers})


@route(*OF_SERVERS, views=SNAPSHOTS)
def server(step: Step) -> Flow:
    """The route of a parameter server at which gradients arrive one by one.

    The worker whose job ends first arrives, and reads x_{t+1}. Its view misses all
    moves of x since its previous arrival.
    """
    return serve(step, is_arriving(step))


@route(
    "schedule_state",
    shapes=lambda schedule: [max(schedule.num_slots, 1)],
    views=invariants.on_schedule("schedule_state"),
)
def scheduled(
    step: Step, *, schedule: schedules.Schedule, link: links.Link, local_steps: int | tuple[int, ...] = 1
) -> Flow:
    """The route on which `schedule` decides which worker reads x, and when.

    A view misses all moves of x since it was read. In turn, x misses the worker's
    `local_steps`.
    """
    t = step.num_steps
    seconds = links.round_trip_seconds(link, step.params)
    schedule_state, arrivals = schedule.next_round(step.keys.schedule, step.state.schedule_state, t, seconds)

    # a slot that is written twice keeps the later parameters
    is_written = jnp.arange(max(schedule.num_slots, 1))[:, None] == arrivals.kept_slots[None]
    read_steps = jnp.max(jnp.where(is_written, arrivals.next_reads[None], -1), axis=1, initial=-1)
    local_step_lengths = lengths(step.updates).reshape(-1, np.max(local_steps))

    def read(slots: Array) -> Array:
        unread = jnp.where(arrivals.read_steps < t, slots[arrivals.slots], 0)
        return jnp.cumsum(jnp.column_stack([unread, local_step_lengths[:, :-1]]), axis=1).ravel()

    slots = Accounts(read_steps < 0, (read_steps <= t) * length(step.move), read)
    return Flow([slots], schedule={"schedule_state": schedule_state})
