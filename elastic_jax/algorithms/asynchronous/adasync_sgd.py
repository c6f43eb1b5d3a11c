"""AdaSync SGD: the server waits for few gradients at first, and for more as the loss falls; each arrival is a step.

    i       = argmin_j r^j                      the worker that finishes next
    v_t     = s^i                               the view: what it has read; x_t if the others are stopped
    g_t     = g_i(v_t, ξ_t)                     `grads`
    b, m    = b + g_t, m + 1                    the buffer
    u_t     = -α g_t                            `updates`; g_t has weight 1/K in x, and the rest of b is `shift`
    x_{t+1} = x_t - (α/K) b, b = m = 0          if m = K: an update; else x_{t+1} = x_t
    K       = max(K, K(F(x_0)/F(x_{t+1})))      at the first update after each window, see `schedules.growing`

View: x_t for `k_sync` and `k_batch_sync`. Otherwise the view is the parameters that the
worker read when it started, some arrivals ago. F is the mean loss of all workers at x
on fixed batches, which are drawn from the run's data with fixed keys. If a step
receives a batch instead of a data set, F is the loss on that batch.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the mean of the K
gradients.

Limit: with one worker this is SGD.

Source: Dutta, Wang, Joshi, Slow and Stale Gradients Can Win the Race, 2020,
arXiv 2003.10579 (second hand), AdaSync.

Departures: K changes at the first update after the end of a window, when the buffer is
empty. K is part of the state, so nothing is recompiled. Only gradients that are used
are computed. F costs n losses per window. Under `vmap`, F is computed in every step,
because `vmap` evaluates both branches of a condition.

Options: `waiting` decides which workers read x and start again.

                      a worker that arrives         after an update
    `k_sync`          waits                         all workers stop, read x_{t+1} and start again
    `k_batch_sync`    starts again at x_t           the same
    `k_async`         waits                         the K workers read x_{t+1} and start again; the others continue
    `k_batch_async`   reads x_{t+1}, starts again   nothing
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import base, clocks, invariants, links, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import arrivals, bounds
from elastic_jax.algorithms.asynchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of AdaSync SGD.

    Bytes: 20 + 2 * P + O + n * P * (waiting != 'k_sync') * (waiting != 'k_batch_sync') + 12 * n.
    """

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    num_awaited: Array
    """int32[]. K: the number of gradients that an update waits for."""
    num_come: Array
    """int32[]. m: the number of gradients in the buffer."""
    first_loss: Array
    """float32[]. F(x_0); NaN until it is known."""
    window_seconds: Array
    """float32[], simulated seconds since F was last computed."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    grad_sum: PyTree
    """[...], gradient units. b: the sum of the gradients in the buffer."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[PyTree]]
    """[n, ...], parameter units. s^i: the parameters that each worker has read.

    The field is () if all workers compute at x_t.
    """
    read_steps: Stacked[Array]
    """int32[n], steps. The step at which each worker read its snapshot."""
    jobs: Stacked[schedules.Jobs]
    """The current job of each worker; a resting worker has a remaining time of ∞."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    growth: schedules.Growth,
    waiting: str,
    num_workers: int,
) -> State:
    """Return the initial state, in which every worker starts from `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        num_awaited=jnp.full((), growth.num_awaited, jnp.int32),
        num_come=jnp.zeros((), jnp.int32),
        first_loss=jnp.full((), jnp.nan, jnp.float32),
        window_seconds=jnp.zeros((), jnp.float32),
        params=params,
        grad_sum=stacked.zeros(params),
        opt_state=stacked.init_optimizer(optimizer, params, key),
        snapshots=stacked.broadcast(params, num_workers) if waiting.endswith("_async") else (),
        read_steps=jnp.zeros(num_workers, jnp.int32),
        jobs=schedules.start(key, clock, num_workers, message_seconds=links.round_trip_seconds(link, params)),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    growth: schedules.Growth,
    waiting: str,
    window: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    keys = base.split_key(key)
    x = state.params
    is_late = waiting.endswith("_async")

    # read: i = argmin r, v = s^i
    arrival = arrivals.earliest(state, is_late=is_late)
    views = stacked.take_rows(state.snapshots, arrival.workers) if is_late else stacked.broadcast(x, 1)

    # compute: g = g_i(v, ξ), b = b + g, m = m + 1
    losses, grads = oracle(stacked.worker_keys(keys.samples, arrival.workers), views, data, arrival.workers)
    grad_sum = stacked.add(state.grad_sum, stacked.first(grads))
    num_come = state.num_come + 1

    # apply: x = x - (α/K) b and b = m = 0, if m = K
    is_full = num_come >= state.num_awaited
    share = 1 / state.num_awaited.astype(float)
    apply_optimizer = partial(stacked.update_optimizer, optimizer, opt_state=state.opt_state, params=x, loss=losses[0])
    update, opt_state = apply_optimizer(stacked.like(stacked.scale(share, grad_sum), x))
    new_x, opt_state = stacked.where(is_full, (stacked.add(x, update), opt_state), (x, state.opt_state))
    grad_sum, num_come = stacked.where(is_full, (stacked.zeros(grad_sum), 0), (grad_sum, num_come))

    # adapt: K = max(K, K(F(x_0)/F(x))), at the first update after each window
    is_first = state.num_steps == 0
    seconds = state.window_seconds + arrival.elapsed
    is_over = is_full & (seconds >= window) & ~is_first
    loss_at = partial(_loss, oracle, stacked.where(is_first, x, new_x), data, num_workers)
    loss = lax.cond(is_first | is_over, loss_at, lambda: jnp.float32(jnp.nan))
    first_loss = jnp.where(is_first, loss, state.first_loss)
    num_awaited = growth.awaited(first_loss, loss, state.num_awaited)
    seconds = jnp.where(is_over, 0.0, seconds)

    # read again: as the rule of waiting says
    new_state = state._replace(num_awaited=num_awaited, first_loss=first_loss, window_seconds=seconds)
    new_state = new_state._replace(params=new_x, opt_state=opt_state, grad_sum=grad_sum, num_come=num_come)
    new_state = _read_again(keys.schedule, new_state, arrival, is_full, clock=clock, link=link, waiting=waiting)
    updates = jax.vmap(lambda grad: apply_optimizer(grad)[0])(grads)
    weight = jnp.where(is_full, share, 0.0)
    applied = stacked.where(is_full, update, stacked.scale(0.0, update))
    shift = stacked.subtract(applied, stacked.weighted_sum(weight[None], updates))  # exactly 0 if K = 1
    taken = arrivals.Step(new_x, opt_state, stacked.first(updates), weight, shift)
    return new_state, arrival.info(views, losses, grads, taken)


def _read_again(
    key: Array,
    state: State,
    arrival: arrivals.Arrival,
    is_full: Array,
    *,
    clock: clocks.Clock,
    link: links.Link,
    waiting: str,
) -> State:
    """End the step: some workers read x_{t+1} and start a new gradient.

    The table in the module's docstring says which workers do.
    """
    n = len(state.read_steps)
    seconds = links.round_trip_seconds(link, state.params)
    jobs = stopped = schedules.wait(state.jobs, arrival.elapsed)
    is_begun = jnp.arange(n, dtype=jnp.int32) == arrival.worker
    if waiting.startswith("k_batch"):
        jobs = arrival.restart(key, state.jobs, clock, seconds)
    else:
        jobs = stopped = jobs._replace(remaining_times=jnp.where(is_begun, jnp.inf, jobs.remaining_times))
    if waiting != "k_batch_async":
        resting = jnp.isinf(jobs.remaining_times) if waiting == "k_async" else jnp.ones(n, bool)
        restart_resting = partial(
            schedules.begin, jax.random.fold_in(key, n), stopped, clock, resting, message_seconds=seconds
        )
        is_begun = is_full & resting
        jobs = lax.cond(is_full, restart_resting, lambda: jobs)
    return state._replace(
        num_steps=state.num_steps + 1,
        snapshots=stacked.fill_rows(state.snapshots, is_begun, state.params) if waiting.endswith("_async") else (),
        read_steps=jnp.where(is_begun, state.num_steps + 1, state.read_steps),
        jobs=jobs,
    )


def _loss(oracle: Oracle, params: Params, data: PyTree, num_workers: int) -> Array:
    """Return F(x), float32[]."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    keys = stacked.worker_keys(jax.random.key(0), workers)
    return jnp.mean(oracle(keys, stacked.broadcast(params, num_workers), data, workers)[0]).astype(jnp.float32)


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    clock: clocks.Clock,
    link: links.Link,
    growth: schedules.Growth,
    waiting: str,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² E[s²] M².

    s is the number of updates that a view misses for K = K_0. With a larger K, views
    miss fewer updates. The bound is 0 if all workers compute at x_t.

    The result is None if E[s²] is unknown for the clock, if messages take time, if
    workers take turns under k_async (their groups change with K), if the optimiser is
    not SGD with a constant step size, or if M is unknown.
    """
    del params
    moment = clock.staleness_second_moment(num_workers, num_awaited=growth.num_awaited, rule=waiting)
    if moment == 0 and (growth.num_awaited == num_workers or not waiting.endswith("_async")):
        return 0.0
    if link.takes_time or (waiting == "k_async" and clock.order == "in turn"):
        return None
    return bounds.of_staleness(moment, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    num_awaited: int = 1,
    waiting: str = "k_async",
    window: float = 10.0,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """AdaSync SGD with n workers; each arrival is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1, and with k = n for F.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the number of updates, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the K gradients.
        num_awaited: the initial K, K_0 in [1, n]. Once K = n, it never changes.
        waiting: what workers do after an arrival and an update: "k_sync",
            "k_batch_sync", "k_async" or "k_batch_async".
        window: the number of simulated seconds, > 0, after which F is computed again.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second. k_sync and k_async need a clock with known E X_{K:P}, so recorded
            times do not work.
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import adasync_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = adasync_sgd.build(
        ...     oracle, num_workers=4, step_size=0.2, waiting="k_batch_async", window=1.0, clock=clocks.constant()
        ... )
        >>> state = algorithm.init(jax.random.key(0), jnp.ones(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(12):
        ...     state, info = step(jax.random.key(t), state, jnp.zeros((4, 1)))
        ...     if t % 3 == 2:
        ...         print(info.workers, info.weights, state.num_awaited, f"{float(state.params[0]):.3f}")
        [2] [0.] 2 0.600
        [1] [0.5] 4 0.260
        [0] [0.] 4 0.260
        [3] [0.] 4 0.177
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    waiting = arguments.one_of("waiting", waiting, schedules.growing.RULES)
    window = arguments.positive_real("window", window)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    growth = schedules.growth(clock, num_workers, num_awaited, rule=waiting)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        window=window,
        step_size=size,
        clock=clock,
        link=link,
        growth=growth,
        waiting=waiting,
        asked={"num_awaited": growth.num_awaited},
        extra_cost="after each window, the loss of all n workers is computed",
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = _routes.buffered_server.on("snapshots", "read_steps", "jobs", "num_come", "num_awaited")
INVARIANTS = (invariants.carried_states("opt_state"),)

LIGHTER_BY = ("growth",)
"""Buffered gradients have weight 0, and the last gradient of an update has weight 1/K."""
