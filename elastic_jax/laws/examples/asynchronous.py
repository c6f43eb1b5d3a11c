"""Asynchronous SGD as a template for a new variant: the server applies each gradient as it arrives.

i_t       = the worker that finishes next
v_t       = s^i_t                           read: the parameters that worker i read when it began
g_t       = g(v_t, ξ^i_t)                   compute: one stochastic gradient
u_t       = -α g_t                          communicate: what worker i sends
x_{t+1}   = x_t + u_t                       apply: the global step
s^i_{t+1} = x_{t+1}                         worker i reads again and begins its next gradient
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, routes, schedules, stacked
from elastic_jax.base import Late, Stacked


class State(NamedTuple):
    """The state between steps. Bytes: 4 + P + O + n * (P + 12)."""

    num_steps: Array
    params: base.Params
    """[...]: x_t."""
    snapshots: Late[Stacked[base.Params]]
    """[n, ...]: s^i_t, the parameters that each worker last read.

    `Late` says that views differ from x_t because they are the parameters of an earlier
    step.
    """
    read_steps: Stacked[Array]
    """int32[n]: the step at which each worker read its snapshot."""
    jobs: Stacked[schedules.Jobs]
    """When each worker will finish."""
    opt_state: base.PyTree = ()
    """The state of the optimiser, which turns g into u.

    For plain SGD, u = -α g.
    """


def init(
    key: Array, params: base.Params, *, num_workers: int, clock: clocks.Clock, optimizer: optax.GradientTransformation
) -> State:
    """Return the state before the first step."""
    return State(
        jnp.int32(0),
        jax.tree.map(jnp.array, params),
        stacked.broadcast(params, num_workers),
        jnp.zeros(num_workers, jnp.int32),
        schedules.start(key, clock, num_workers),
        stacked.init_optimizer(optimizer, params, key),
    )


def step(
    key: Array,
    state: State,
    data: Any,
    *,
    oracle: base.Oracle,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
) -> tuple[State, base.Info]:
    """Take one step, line by line as in the equations above."""
    key_schedule, key_samples, _ = base.split_key(key)
    worker, seconds = schedules.next_done(state.jobs)
    workers = worker[None]

    # read: v_t = s^i_t
    views = stacked.take_rows(state.snapshots, workers)

    # compute: g_t = g(v_t, ξ^i_t)
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)

    # communicate: u_t = -α g_t
    update, opt_state = stacked.update_optimizer(
        optimizer, stacked.first(grads), state.opt_state, state.params, losses[0]
    )

    # apply: x_{t+1} = x_t + u_t, s^i_{t+1} = x_{t+1}
    params = stacked.add(state.params, update)
    new_state = State(
        state.num_steps + 1,
        params,
        stacked.put_row(state.snapshots, worker, params),
        stacked.put_row(state.read_steps, worker, state.num_steps + 1),
        schedules.begin_one(key_schedule, schedules.wait(state.jobs, seconds), clock, worker),
        opt_state,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=stacked.broadcast(update, 1),
        weights=jnp.ones(1),
        staleness=state.num_steps - stacked.take_rows(state.read_steps, workers),
        bits_sent=8.0 * stacked.num_bytes(params),
        elapsed=seconds,
    )


def global_params(state: State) -> base.Params:
    """Return x_t."""
    return state.params


def consistency_bound(
    constants: base.Constants,
    params: base.Params,
    *,
    num_workers: int,
    step_size: base.StepSize | None,
    clock: clocks.Clock,
) -> float | None:
    """Return the bound on E‖x_t - v_t‖² from your theory, or None.

    Here it is α² E[s²] M², because a view that is s steps old misses s gradients.
    """
    del params
    staleness_sq = clock.staleness_second_moment(num_workers)
    if staleness_sq is None or constants.grad_second_moment is None or not isinstance(step_size, float):
        return None
    return step_size**2 * staleness_sq * constants.grad_second_moment


def build(
    oracle: base.Oracle,
    *,
    num_workers: int,
    step_size: base.StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    clock: clocks.Clock | None = None,
) -> base.Algorithm:
    """Build the algorithm; add your own arguments here."""
    step_size, optimizer = base.make_optimizer(step_size, optimizer)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        step_size=step_size,
        optimizer=optimizer,
        clock=clocks.check(clock, num_workers=num_workers),
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}
"""With these arguments of `build`, the variant equals synchronous SGD."""

ROUTE = routes.server.on("snapshots", "read_steps", "jobs")
"""The route from updates to views. `train --prove` checks every step against it.

If your updates travel differently, change or delete this line.
"""

INVARIANTS = (invariants.optimizer_states("opt_state"),)
"""Further checks: the server's optimiser keeps its state, and moves x.

If you change that, delete the entry. `elastic_jax.invariants` has more, for example
that corrections add up to 0.
"""
