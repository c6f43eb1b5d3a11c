"""Rennala SGD: each update uses the first B gradients computed at the current parameters; older ones are discarded.

    i_1, ..., i_B = the workers of the first B gradients that were started at x_t
    v_t^k   = x_t                               the view of all gradients that are used
    g_t^k   = g_{i_k}(v_t^k, ξ_t^k)             `grads`, each on its own sample
    u_t^k   = -α g_t^k                          `updates`
    x_{t+1} = x_t + (1/B) Σ_k u_t^k             the global step

With `stops`, all workers start again at x_{t+1}. Otherwise, a worker finishes its older
gradient, which is then discarded.

View: x_t, without staleness. Fast workers contribute more. `Info` lists the gradients
by worker.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the mean of the B
gradients.

Limit: with one worker and B = 1 this is SGD.

Source: Tyurin, Richtárik, Optimal Time Complexities of Parallel Stochastic Optimization
Methods Under a Fixed Computation Model, NeurIPS 2023, arXiv 2305.12387 (second hand).
With `stops` it is `k_batch_sync_sgd` with K = B.

Departures: the source never stops a worker. Discarded gradients are not evaluated here.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments, limits
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, StepSize


class State(NamedTuple):
    """State of Rennala SGD. Bytes: 4 + P + O + schedule.state_bytes."""

    num_steps: Array
    """int32[]. Number of updates."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    schedule_state: PyTree
    """The current job of each worker."""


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
) -> tuple[State, Info]:
    """Make one update, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)

    # read: i_k, v^k = x
    message_seconds = links.round_trip_seconds(link, state.params)
    schedule_state, done = schedule.next_round(key_schedule, state.schedule_state, state.num_steps, message_seconds)
    views = stacked.broadcast(state.params, schedule.num_awaited)

    # compute: g^k = g_{i_k}(v^k, ξ^k), u^k = -α g^k
    losses, grads = schedules.gradients(oracle, key_samples, schedule, done, views, data)
    weights = jnp.full(schedule.num_awaited, 1.0 / schedule.num_awaited)
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, state.params, losses
    )

    # apply: x = x + (1/B) Σ u^k
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, update),
        opt_state=opt_state,
        schedule_state=schedule_state,
    )
    return new_state, base.info(
        workers=done.workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=8 * stacked.num_bytes(state.params),
        elapsed=done.elapsed,
        shift=shift,
    )


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float:
    """Return 0 for any step size: all gradients of an update are computed at x_t."""
    del constants, params, step_size
    return 0.0


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    batch_size: int = 1,
    stops: bool = False,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Rennala SGD with n workers.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = B. If B = n > 1, it is called twice, with half of the gradients each
            time.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the B gradients.
        batch_size: the number of gradients per update, B >= 1.
        stops: whether workers that are still computing older gradients are stopped.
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
        >>> from elastic_jax.algorithms import rennala_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [5.0], [2.0]])
        >>> algorithm = rennala_sgd.build(oracle, num_workers=3, step_size=0.5, batch_size=2, clock=clock)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0], [5.0]]))
        ...     print(info.workers, info.elapsed, state.params)
        [0 0] 2.0 [0.5]
        [0 0] 2.0 [0.75]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    batch_size = arguments.integer("batch_size", batch_size, low=1, high=limits.MOST_IN_STEP)
    make = schedules.k_batch_sync if arguments.flag("stops", stops) else schedules.k_batch_fresh
    schedule = make(num_workers, batch_size, clock=clock)
    link = links.check(link)
    clock = clocks.check(clock, num_workers=num_workers)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        schedule=schedule,
        link=link,
        step_size=size,
        asked={"batch_size": batch_size, "stops": stops, "clock": clock},
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.fresh
INVARIANTS = (invariants.on_schedule("schedule_state"), invariants.optimizer_states("opt_state"))
