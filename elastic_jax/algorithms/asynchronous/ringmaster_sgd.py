"""Ringmaster ASGD: asynchronous SGD that discards gradients that are too old.

    i_t     = argmin_i r_t^i                    the worker that finishes next
    v_t     = s_t^{i_t}, δ_t = k_t - k(i_t)     the view, and the number of updates since it was read
    g_t     = g_{i_t}(v_t, ξ_t)                 `grads`
    u_t     = -α g_t                            `updates`
    x_{t+1} = x_t + u_t, k_{t+1} = k_t + 1      if δ_t < R; with `is_strict=False` if δ_t <= R
            = x_t,       k_{t+1} = k_t          otherwise: the gradient is discarded, with weight 0
    s_{t+1}^{i_t} = x_{t+1}, k(i_t) = k_{t+1}   the worker reads again, in either case

View: the parameters at the worker's previous arrival, or when it was stopped. Staleness
counts all steps. δ counts only the steps that changed x, so it leaves out discarded
gradients.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, which does not see discarded gradients.

Limit: with one worker this is SGD. With R = 1, only gradients at the current x_t are
applied.

Source: Maranjyan, Tyurin, Richtárik, Ringmaster ASGD, ICML 2025,
arXiv 2501.16168 (second hand), with stops and without.

Departures: sources differ on whether a gradient with δ = R is applied, so `is_strict`
lets you choose. Discarded gradients are computed, too, because all steps run the same
program.

Options: with `stops`, all workers that would arrive too late also read x_{t+1}, and
start again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import arrivals, bounds
from elastic_jax.algorithms.asynchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of Ringmaster ASGD. Bytes: 8 + P + O + n * (P + 16)."""

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    num_updates: Array
    """int32[]. k_t, the number of applied gradients."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[Params]]
    """[n, ...], parameter units. s_t^i: what each worker has read."""
    read_steps: Stacked[Array]
    """int32[n], steps. The step at which each worker last read x."""
    read_updates: Stacked[Array]
    """int32[n]. k(i), the number of applied gradients at that step."""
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
        num_updates=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        snapshots=stacked.broadcast(params, num_workers),
        read_steps=jnp.zeros(num_workers, jnp.int32),
        read_updates=jnp.zeros(num_workers, jnp.int32),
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
    largest_delay: int,
    stops: bool,
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    keys = base.split_key(key)

    # read: i = argmin r, v = s^i, δ
    arrival = arrivals.earliest(state)
    views = stacked.take_rows(state.snapshots, arrival.workers)
    is_used = state.num_updates - state.read_updates[arrival.worker] <= largest_delay

    # compute: g = g_i(v, ξ), u = -α g
    losses, grads = oracle(stacked.worker_keys(keys.samples, arrival.workers), views, data, arrival.workers)
    grad = stacked.first(grads)
    update, opt_state = stacked.update_optimizer(optimizer, grad, state.opt_state, state.params, losses[0])

    # apply: x = x + u and k = k + 1, if δ < R
    used = stacked.add(state.params, update), opt_state, state.num_updates + 1
    params, opt_state, k = stacked.where(is_used, used, (state.params, state.opt_state, state.num_updates))

    # read again: s^i = x, k(i) = k; with `stops`, so do all workers that would arrive too late
    is_begun = jnp.arange(len(state.read_steps), dtype=jnp.int32) == arrival.worker
    is_begun |= (k - state.read_updates > largest_delay) & stops
    read_updates = jnp.where(is_begun, k, state.read_updates)
    new_state = state._replace(num_updates=k, params=params, opt_state=opt_state, read_updates=read_updates)
    new_state = arrival.read_again(keys.schedule, new_state, clock, link, is_begun if stops else None)
    taken = arrivals.Step(params, opt_state, update, weight=jnp.where(is_used, 1.0, 0.0))
    return new_state, arrival.info(views, losses, grads, taken)


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, largest_delay: int, stops: bool
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² δ² M², for the largest δ that is applied.

    Applied gradients have δ < R, or δ <= R with `is_strict=False`. With `stops`, all
    gradients are applied.

    The result is None without `stops`, because the views of discarded gradients can be
    older. It is also None if the optimiser is not SGD with a constant step size, or if
    M is unknown.
    """
    del params
    return bounds.of_missing_updates(largest_delay if stops else None, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    threshold: int | None = None,
    is_strict: bool = True,
    stops: bool = False,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Ringmaster ASGD with n workers; each arrival is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser that the server uses instead of plain SGD.
        threshold: the limit on the delay of a gradient, R >= 1 updates; default n.
        is_strict: whether a gradient needs δ < R to be applied. With False, δ <= R is
            enough.
        stops: whether workers whose gradients would be discarded are stopped and start
            again.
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
        >>> from elastic_jax.algorithms import ringmaster_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [2.5]])
        >>> algorithm = ringmaster_sgd.build(oracle, num_workers=2, step_size=0.5, threshold=2, clock=clock)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.workers, info.staleness, info.weights, state.params)
        [0] [0] [1.] [0.5]
        [0] [0] [1.] [0.75]
        [1] [2] [0.] [0.75]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    threshold = num_workers if threshold is None else arguments.positive_integer("threshold", threshold)
    largest = threshold - 1 if arguments.flag("is_strict", is_strict) else threshold
    arguments.flag("stops", stops)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        clock=clock,
        link=link,
        largest_delay=largest,
        stops=stops,
        step_size=size,
        asked={"threshold": threshold, "is_strict": is_strict},
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = _routes.server_with_threshold.on("snapshots", "read_steps", "jobs", "read_updates", "num_updates")
INVARIANTS = (invariants.carried_states("opt_state"),)

LIGHTER_BY = ("largest_delay",)
"""Gradients that are too old have weight 0."""
