"""K-batch-sync SGD: all workers start together, and each update uses the first K gradients to arrive.

    i_1, ..., i_K = the workers of the first K gradients; a worker that finishes one starts another at x_t
    v_t^k   = x_t                               the view of all workers
    g_t^k   = g_{i_k}(v_t^k, ξ_t^k)             `grads`, each on its own sample
    u_t^k   = -α g_t^k                          `updates`
    x_{t+1} = x_t + (1/K) Σ_k u_t^k             the global step; then all workers stop and start again at x_{t+1}

View: x_t, without staleness. Fast workers contribute more, so with non-IID data, x is
biased towards the data of the fast workers. `Info` lists the gradients by worker.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the mean of the K
gradients.

Limit: with one worker and K = 1 this is SGD.

Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
arXiv 1803.01113 (read), K-batch-sync SGD; with K = B it is Rennala SGD, Tyurin,
Richtárik, 2023, arXiv 2305.12387 (second hand).

Departures: none.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, StepSize


class State(NamedTuple):
    """State of K-batch-sync SGD. Bytes: 4 + P + O + schedule.state_bytes."""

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

    # read: I, v^i = x
    message_seconds = links.round_trip_seconds(link, state.params)
    schedule_state, done = schedule.next_round(key_schedule, state.schedule_state, state.num_steps, message_seconds)
    views = stacked.broadcast(state.params, schedule.num_awaited)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = schedules.gradients(oracle, key_samples, schedule, done, views, data)
    weights = jnp.full(schedule.num_awaited, 1.0 / schedule.num_awaited)
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, state.params, losses
    )

    # apply: x = x + (1/K) Σ u^i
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
    num_awaited: int = 1,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """K-batch-sync SGD with n workers.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = K. If K = n > 1, it is called twice, with half of the gradients each
            time.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the K gradients.
        num_awaited: the number of gradients per update, K >= 1.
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
        >>> from elastic_jax.algorithms import k_batch_sync_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [5.0], [2.0]])
        >>> algorithm = k_batch_sync_sgd.build(oracle, num_workers=3, step_size=0.5, num_awaited=2, clock=clock)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> state, info = algorithm.step(jax.random.key(1), state, jnp.array([[1.0], [3.0], [5.0]]))
        >>> print(info.workers, info.elapsed, state.params)
        [0 0] 2.0 [0.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    schedule = schedules.k_batch_sync(num_workers, num_awaited, clock=clock)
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
        asked={"num_awaited": schedule.num_awaited, "clock": clock},
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.fresh
INVARIANTS = (invariants.on_schedule("schedule_state"), invariants.optimizer_states("opt_state"))
