"""K-async SGD: each update uses the first K workers to finish; the others continue with their current gradients.

    I_t     = the first K workers to finish; they wait for each other
    v_t^i   = s_t^i, i ∈ I_t                    the view: what the worker read at its last arrival
    g_t^i   = g_i(v_t^i, ξ_t^i)                 `grads`
    α_t^i   = min(C/‖x_t - v_t^i‖², α)          with `staleness_compensation` = C; otherwise α
    u_t^i   = -α g_t^i                          `updates`, with weights α_t^i/(α K)
    x_{t+1} = x_t - (1/K) Σ_{i ∈ I_t} α_t^i g_t^i           the global step
    s_{t+1}^i = x_{t+1}, i ∈ I_t                these workers read again; the others do not change

View: the parameters at the worker's last arrival. The other workers have moved x since.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the mean of the K
gradients.

Limit: with K = n this is synchronous SGD.

Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
arXiv 1803.01113 (read), K-async SGD, and its variable step size (11)-(13).

Departures: the source defines the variable step size for K = 1. Here each of the K
gradients has its own step size. A gradient is computed when it arrives, from the
worker's view and sample. The result is the same, and no unused gradient is computed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of K-async SGD.

    Bytes: 4 + P + O + n * P * (schedule.num_slots > 0) + schedule.state_bytes.
    """

    num_steps: Array
    """int32[]. Number of updates."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[PyTree]]
    """[n, ...], parameter units. s_t^i: what each worker has read; () if K = n."""
    schedule_state: PyTree
    """The current job of each worker, and when it read its view."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
) -> State:
    """Return the initial state, in which every worker starts from `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        snapshots=stacked.broadcast(params, schedule.num_slots) if schedule.num_slots else (),
        schedule_state=schedule.init(key, links.round_trip_seconds(link, params)),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
    compensation: schedules.Compensation | None,
) -> tuple[State, Info]:
    """Make one update, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    t = state.num_steps
    params = state.params

    # read: I, v^i = s^i
    message_seconds = links.round_trip_seconds(link, params)
    schedule_state, done = schedule.next_round(key_schedule, state.schedule_state, t, message_seconds)
    views = schedules.read(schedule, done, t, params, state.snapshots)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, α^i
    losses, grads = schedules.gradients(oracle, key_samples, schedule, done, views, data)
    weights = jnp.full(schedule.num_awaited, 1.0 / schedule.num_awaited)
    if compensation is not None:
        weights = weights * compensation.shares(stacked.distances_sq(views, params))
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, params, losses
    )

    # apply: x = x - (1/K) Σ α^i g^i, s^i = x
    new_params = stacked.add(params, update)
    new_state = State(
        num_steps=t + 1,
        params=new_params,
        opt_state=opt_state,
        snapshots=schedules.keep(schedule, done, t, params, new_params, state.snapshots),
        schedule_state=schedule_state,
    )
    return new_state, base.info(
        workers=done.workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=t - done.read_steps,
        bits_sent=8 * stacked.num_bytes(params),
        elapsed=done.elapsed,
        shift=shift,
    )


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, schedule: schedules.Schedule
) -> float | None:
    """Return the bound E‖x_t - v_t^k‖² <= α² E[s²] M², where s is the staleness.

    A view misses s updates, and each update is a mean of K gradients.

    `staleness_compensation` can only make steps shorter.

    The result is None if E[s²] is unknown for the clock, if messages take time, if the
    optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    return bounds.of_staleness(schedule.staleness_second_moment, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    num_awaited: int = 1,
    staleness_compensation: float | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """K-async SGD with n workers.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = K.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the K gradients.
        num_awaited: the number of workers that an update waits for, K in [1, n]. K = n
            is synchronous SGD.
        staleness_compensation: the constant C > 0 of the variable step size, in
            parameter units squared times the units of α. Gradient k then has the step
            size min(C/‖x_t - v_t^k‖², α), and α must be a number. With None, the step
            size is always α.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import k_async_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [5.0], [2.0]])
        >>> algorithm = k_async_sgd.build(oracle, num_workers=3, step_size=0.5, num_awaited=2, clock=clock)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0], [5.0]]))
        ...     print(info.workers, info.staleness, info.elapsed, state.params)
        [0 2] [0 0] 2.0 [1.5]
        [0 2] [0 0] 2.0 [2.25]
        [0 1] [0 2] 1.0 [2.6875]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    schedule = schedules.k_async(num_workers, num_awaited, clock=clock)
    link = links.check(link)
    schedule = schedule.with_link(link)
    compensation = schedules.Compensation.of(staleness_compensation, size, step_size, optimizer)
    limit = None if compensation is None else compensation.limit
    clock = clocks.check(clock, num_workers=num_workers)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        schedule=schedule,
        link=link,
        compensation=compensation,
        step_size=size,
        asked={"num_awaited": schedule.num_awaited, "clock": clock, "staleness_compensation": limit},
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.scheduled.on("schedule_state")
INVARIANTS = (invariants.optimizer_states("opt_state"),)

LIGHTER_BY = ("compensation",)
"""With compensation, gradients computed far from x have a smaller weight."""
