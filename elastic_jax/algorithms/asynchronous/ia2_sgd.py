"""IA²SGD, incremental aggregated asynchronous SGD: each step uses the mean of the last gradients of all workers.

    i_t     = argmin_i r_t^i                    the worker that finishes next
    v_t     = s_t^{i_t}                         the view: what that worker read at its last arrival
    g_t     = g_{i_t}(v_t, ξ_t)                 `grads`
    ḡ       = ḡ + (g_t - g^{i_t})/n             `mean_grad`: the mean of all workers' last gradients
    g^{i_t} = g_t                               `old_grads`
    x_{t+1} = x_t - α ḡ                         the global step: u_t/n and the `shift`, if every worker has arrived once
            = x_t                               before
    s_{t+1}^{i_t} = x_{t+1}                     the worker reads again; the others do not change

View: the parameters at the worker's previous arrival. The other workers have moved x
since.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, which uses ḡ as the gradient. `updates`
are computed from g alone.

Limit: with one worker this is SGD.

The gradient of a slow worker is reused in every step until that worker arrives again,
so its speed limits the step size. If the loss of the slow worker has a large curvature,
`ringleader_sgd` allows far larger steps.

Source: Wang, Sun, Wai, Zhang, 2024, arXiv 2405.16966 (recalled), DuDe-ASGD, where the
first step waits for all workers.

Departures: a gradient is computed when it arrives, from the worker's view and sample.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import arrivals, bounds, mean_grads
from elastic_jax.base import (
    Algorithm,
    Constants,
    Corrected,
    Info,
    Late,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Stacked,
    StepSize,
)


class State(NamedTuple):
    """State of IA²SGD. Bytes: 4 + 2 * P + O + n * (2 * P + 12)."""

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    params: Pooled[Params]
    """[...], parameter units. x_t, stored at the server."""
    opt_state: Pooled[PyTree]
    """The state of the server's optimiser."""
    mean_grad: Pooled[Params]
    """[...], gradient units. ḡ: the mean of `old_grads`."""
    old_grads: Corrected[Pooled[Stacked[Params]]]
    """[n, ...], gradient units. g^i: each worker's last gradient, initially 0."""
    snapshots: Late[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. s_t^i: the x that each worker read at its last arrival."""
    read_steps: Stacked[Array]
    """int32[n], steps. The step at which each worker last read x."""
    jobs: Stacked[schedules.Jobs]
    """The current job of each worker; `remaining_times` holds r_t^i."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    num_workers: int,
) -> State:
    """Return the initial state, in which every worker starts from `params` [...]."""
    params = arguments.float_params("params", params)
    seconds = links.round_trip_seconds(link, params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        mean_grad=stacked.zeros(params),
        old_grads=stacked.broadcast(stacked.zeros(params, is_wide=False), num_workers),
        snapshots=stacked.broadcast(params, num_workers),
        read_steps=jnp.zeros(num_workers, jnp.int32),
        jobs=schedules.start(key, clock, num_workers, message_seconds=seconds),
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
    num_workers: int,
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    keys = base.split_key(key)

    # read: i = argmin r, v = s^i
    arrival = arrivals.earliest(state)
    worker = arrival.worker
    views = stacked.take_rows(state.snapshots, arrival.workers)

    # compute: g = g_i(v, ξ)
    losses, grads = oracle(stacked.worker_keys(keys.samples, arrival.workers), views, data, arrival.workers)

    # communicate: ḡ = ḡ + (g - g^i)/n, g^i = g
    has_old = state.jobs.numbers > 1
    grad = stacked.first(grads)
    old, old_grads = stacked.swap_row(state.old_grads, worker, grad)
    change = mean_grads.subtract_old(grad, old, has_old=has_old[worker])
    mean_grad = stacked.add(state.mean_grad, stacked.scale(1.0 / num_workers, change))

    # apply: x = x - α ḡ, if every worker has arrived
    is_complete = jnp.all(has_old.at[worker].set(True))
    weight = 1.0 / num_workers
    taken = arrivals.take_step(optimizer, state, is_complete, mean_grad, grad=grad, weight=weight, loss=losses[0])
    new_state = state._replace(params=taken.params, opt_state=taken.opt_state, mean_grad=mean_grad, old_grads=old_grads)

    # read again: s^i = x
    return arrival.read_again(keys.schedule, new_state, clock, link), arrival.info(views, losses, grads, taken)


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
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² E[s²] M², where s is the staleness.

    A view misses s steps, and each step has a length of at most α M.

    The result is None if the clock does not have a closed form, if messages take time,
    if the optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    second_moment = clock.staleness_second_moment(num_workers)
    if link.takes_time and second_moment != 0:
        return None
    return bounds.of_staleness(second_moment, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """IA²SGD with n workers; each arrival is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the updates of x, in parameter / gradient units; default 0.1. An update uses
            the mean over all workers, as in a synchronous method. There is one update
            for each gradient.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to ḡ.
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
        >>> from elastic_jax.algorithms import ia2_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [2.5]])
        >>> algorithm = ia2_sgd.build(oracle, num_workers=2, step_size=0.5, clock=clock)
        >>> state, seconds = algorithm.init(jax.random.key(0), jnp.zeros(1)), 0.0
        >>> for t in range(6):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [8.0]]))
        ...     seconds += float(info.elapsed)
        ...     print(seconds, info.workers, info.weights, state.params)
        1.0 [0] [0.] [0.]
        2.0 [0] [0.] [0.]
        2.5 [1] [0.5] [2.]
        3.0 [0] [0.5] [4.]
        4.0 [0] [0.5] [5.]
        5.0 [0] [0.5] [5.75]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        clock=clock,
        link=link,
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.server.on("snapshots", "read_steps", "jobs")
INVARIANTS = (invariants.carried_states("opt_state"),)

EXACT: tuple[Mapping[str, Any], ...] = ({},)

LIGHTER_BY = ("num_workers",)
"""Each gradient is only one term of a mean over workers, so it has a smaller weight."""
