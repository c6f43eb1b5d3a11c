"""SGD on a schedule: you choose which worker computes when, and which gradients form an update.

    (i_k, s_k), k = 1, ..., K                   from the schedule: workers, and the step at which each read
    v_t^k   = x_{s_k}                           the view, s_k <= t
    g_t^k   = g_{i_k}(v_t^k, ξ_t^k)             `grads`, each on its own sample
    u_t^k   = -α g_t^k                          `updates`
    x_{t+1} = x_t + (1/K) Σ_k u_t^k             the global step

View: the parameters at the time when the job was assigned. They are stored for every
current job.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the mean of the K
gradients.

Limit: with one worker this is SGD. With `schedules.k_sync(n, n)`, it is synchronous
SGD. With the other schedules for a server that waits, it is the variant of the same
name. `pure` with K = 1 is parameter-server SGD, with different random draws. `shuffled`
and `shuffled_once` with one job at a time are random reshuffling and shuffle-once of
the workers' data.

Source: Islamov, Safaryan, Alistarh, AsGrad, AISTATS 2024, arXiv 2310.20452 (read),
where α is the step size per job. Here α is the step size of an update, which is the
mean of K gradients.

Departures: the gradient of a job is computed together with its update, on the data of
its worker. `Info` lists the gradients by worker.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of SGD on a schedule.

    Bytes: 4 + P + O + schedule.num_slots * P + schedule.state_bytes.
    """

    num_steps: Array
    """int32[]. Number of updates."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[PyTree]]
    """[c, ...], parameter units. The parameters that were read for the current jobs.

    The field is () if all jobs start at x_t.
    """
    schedule_state: PyTree
    """The current jobs and their workers."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
) -> State:
    """Return the initial state, in which the first jobs start at `params` [...]."""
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
) -> tuple[State, Info]:
    """Make one update, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    t = state.num_steps
    params = state.params

    # read: i_k, s_k, v^k = x_{s_k}
    message_seconds = links.round_trip_seconds(link, params)
    schedule_state, done = schedule.next_round(key_schedule, state.schedule_state, t, message_seconds)
    views = schedules.read(schedule, done, t, params, state.snapshots)

    # compute: g^k = g_{i_k}(v^k, ξ^k), u^k = -α g^k
    losses, grads = schedules.gradients(oracle, key_samples, schedule, done, views, data)
    weights = jnp.full(schedule.num_awaited, 1.0 / schedule.num_awaited)
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, params, losses
    )

    # apply: x = x + (1/K) Σ u^k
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

    The result is None if E[s²] is unknown for the schedule, if messages take time, if
    the optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    return bounds.of_staleness(schedule.staleness_second_moment, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    schedule: schedules.Schedule | Callable[[int], schedules.Schedule] = schedules.shuffled,
    link: links.Link | None = None,
) -> Algorithm:
    """SGD with n workers on a schedule.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = K. If K = n > 1 and a worker can appear twice, it is called twice, with
            half of the gradients each time.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the K gradients.
        schedule: a schedule for n workers from `schedules`, or a function that builds
            the schedule from n; default `schedules.shuffled`.
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles, schedules
        >>> from elastic_jax.algorithms import scheduled_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> schedule = schedules.pure(2, clock=clocks.recorded([[1.0], [2.5]]))
        >>> algorithm = scheduled_sgd.build(oracle, num_workers=2, step_size=0.5, schedule=schedule)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(3):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.workers, info.staleness, info.elapsed, state.params)
        [0] [0] 1.0 [0.5]
        [0] [0] 1.0 [0.75]
        [1] [2] 0.5 [2.25]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    schedule = schedules.check(schedule, num_workers=num_workers)
    link = links.check(link)
    schedule = schedule.with_link(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        schedule=schedule,
        link=link,
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.scheduled.on("schedule_state")
INVARIANTS = (invariants.optimizer_states("opt_state"),)
