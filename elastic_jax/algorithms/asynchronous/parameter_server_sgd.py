"""Parameter-server SGD: the server applies each gradient as it arrives; its sender then reads the new parameters.

    i_t     = argmin_i r_t^i                    the worker that finishes next
    v_t     = s_t^{i_t}                         the view: what that worker read at its last arrival
    g_t     = g_{i_t}(v_t, ξ_t)                 `grads`
    u_t     = -α g_t                            `updates`
    x_{t+1} = x_t + u_t                         the global step, with one gradient and without 1/n
    s_{t+1}^{i_t} = x_{t+1}                     the worker reads again; the others do not change
    r_{t+1}^i = r_t^i - r_t^{i_t}, and for i_t a new compute time plus that of its messages

View: the parameters at the worker's previous arrival. The other workers have moved x
since.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to gradients in their order
of arrival.

Limit: with one worker this is SGD.

Source: Dutta, Joshi, Ghosh, Dube, Nagpurkar, Slow and Stale Gradients, AISTATS 2018,
arXiv 1803.01113 (read), asynchronous SGD (K-async with K = 1); the single-step model of
Nadiradze et al., arXiv 2001.05918 (recalled).

Departures: a gradient is computed when it arrives, from the worker's view and sample.
The result is the same, and no unused gradient is computed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, compensations, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of parameter-server SGD. Bytes: 4 + P + O + n * (P + 12)."""

    num_steps: Array
    """int32[]. Steps taken, one per gradient."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[Params]]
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
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        snapshots=stacked.broadcast(params, num_workers),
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
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)

    # read: i = argmin r, v = s^i
    worker, elapsed = schedules.next_done(state.jobs)
    workers = worker[None]
    views = stacked.take_rows(state.snapshots, workers)

    # compute: g = g_i(v, ξ), u = -α g
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    missing = stacked.subtract(state.params, stacked.first(views))
    update, opt_state = stacked.update_optimizer(
        optimizer, stacked.first(grads), state.opt_state, state.params, losses[0], missing
    )

    # apply: x = x + u, s^i = x, r = r - r^i and a new compute time for i
    later = schedules.wait(state.jobs, elapsed)
    message_seconds = links.round_trip_seconds(link, update)
    new_params = stacked.add(state.params, update)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=new_params,
        opt_state=opt_state,
        snapshots=stacked.put_row(state.snapshots, workers[0], new_params),
        read_steps=stacked.put_row(state.read_steps, workers[0], state.num_steps + 1),
        jobs=schedules.begin_one(key_schedule, later, clock, worker, message_seconds=message_seconds),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=stacked.broadcast(update, 1),
        weights=jnp.ones(1),
        staleness=state.num_steps - stacked.take_rows(state.read_steps, workers),
        bits_sent=8 * stacked.num_bytes(new_params),
        elapsed=elapsed,
    )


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
    compensation: compensations.Compensation | None = None,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² E[s²] M², where s is the staleness.

    A view misses s gradients. The bound follows arXiv 2001.05918 (recalled), Table 1
    (single steps). Instead of the maximum delay τ, it uses the second moment of the
    staleness, which is computed from the clock.

    The result is None if the clock does not have a closed form, if messages take time,
    if the optimiser is not SGD with a constant step size, if gradients are compensated,
    or if M is unknown.
    """
    del params
    second_moment = clock.staleness_second_moment(num_workers)
    if link.takes_time and second_moment != 0:
        return None
    return bounds.of_staleness(second_moment, None if compensation else step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
    compensation: compensations.Compensation | None = None,
) -> Algorithm:
    """Parameter-server SGD with n workers; each gradient is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1. A step
            applies one whole gradient, so compare with a synchronous method at α / n,
            or at equal numbers of gradients.
        optimizer: an optax optimiser that the server uses instead of plain SGD.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.
        compensation: a correction from `compensations`, applied to late gradients
            before the optimiser; default none.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import parameter_server_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = parameter_server_sgd.build(oracle, num_workers=2, step_size=0.5, clock=clocks.constant())
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.workers, info.staleness, info.views[0], algorithm.global_params(state))
        [0] [0] [0.] [0.5]
        [1] [1] [0.] [2.]
        [0] [1] [0.5] [2.25]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=compensations.before(optimizer, compensation),
        clock=clock,
        link=link,
        compensation=compensation,
        step_size=size,
        update_rule=compensations.update_rule(compensation),
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.server.on("snapshots", "read_steps", "jobs")
INVARIANTS = (invariants.carried_states("opt_state"),)
