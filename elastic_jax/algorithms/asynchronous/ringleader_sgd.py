"""Ringleader ASGD: asynchronous SGD for non-IID data, with one step of x for each worker in a round.

    i_t     = argmin_i r_t^i                    the worker that finishes next
    v_t     = s_t^{i_t}                         the view: what that worker holds
    g_t     = g_{i_t}(v_t, ξ_t)                 `grads`
    m^i     = mean of the b^i gradients that worker i has computed at s^i, with g_t
    m̄       = (1/n) Σ_j m^j                     `mean_grad`; of workers that have read in this round, m^j is the mean
                                                with which they read, and their new one is for the next round
    if i_t has not read in this round, and every worker has an m^j:
        x_{t+1}       = x_t - α m̄               the global step: `shift` has the part of the gradients before g_t
        s_{t+1}^{i_t} = x_{t+1}, b^{i_t} = 0    the worker reads; when all have read, the next round begins
    otherwise x_{t+1} = x_t, and i_t continues at s^{i_t}

A round first waits until every worker has a gradient. It then takes n steps, one for
each worker as it arrives. All gradients in m^i are computed at the same parameters.

View: the parameters that the worker has read in the previous or the current round.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, which uses m̄ as the gradient. `updates`
are computed from g alone.

Limit: with one worker this is SGD.

Source: Maranjyan, Richtárik, Ringleader ASGD, 2025, arXiv 2509.22860 (second hand).

Departures: the source stores two tables, with the gradients of this round and of the
next round. A worker has gradients for the next round only after it has read, and by
then its gradients for this round no longer change. So one table is enough here,
together with the mean m̄ of each round.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import arrivals, bounds, mean_grads
from elastic_jax.algorithms.asynchronous import _routes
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
    """State of Ringleader ASGD. Bytes: 4 + 3 * P + O + n * (2 * P + 17)."""

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    params: Pooled[Params]
    """[...], parameter units. x_t, stored at the server."""
    opt_state: Pooled[PyTree]
    """The state of the server's optimiser."""
    mean_grad: Pooled[Params]
    """[...], gradient units. m̄: the mean of this round."""
    next_mean_grad: Pooled[Params]
    """[...], gradient units. The part of the next round's m̄ that has already arrived."""
    grad_means: Corrected[Pooled[Stacked[Params]]]
    """[n, ...], gradient units. m^i: the mean gradient of each worker at its snapshot."""
    num_grads: Stacked[Array]
    """int32[n]. b^i, the number of gradients in m^i. If it is 0, m^i does not count."""
    has_read: Stacked[Array]
    """bool[n]. Whether each worker has read x in this round."""
    snapshots: Late[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. s_t^i: the parameters that each worker holds."""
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
        next_mean_grad=stacked.zeros(params),
        grad_means=stacked.broadcast(stacked.zeros(params), num_workers),
        num_grads=jnp.zeros(num_workers, jnp.int32),
        has_read=jnp.zeros(num_workers, bool),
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
    grad = stacked.first(grads)

    # communicate: m^i, and m̄ of this round or of the next one
    num_grads = state.num_grads.at[worker].add(1)
    has_read = state.has_read[worker]
    grad_means, change = mean_grads.add_grad(state.grad_means, worker, grad, num_grads[worker])
    share = jnp.where(has_read, 0.0, 1.0 / num_workers)
    next_share = jnp.where(has_read, 1.0 / num_workers, 0.0)
    mean_grad = stacked.add(state.mean_grad, stacked.scale(share, change))
    next_mean_grad = stacked.add(state.next_mean_grad, stacked.scale(next_share, change))

    # apply: x = x - α m̄, if it is the worker's turn
    reads = ~has_read & jnp.all(state.has_read | (num_grads > 0))
    weight = 1.0 / (num_workers * num_grads[worker]).astype(float)
    taken = arrivals.take_step(optimizer, state, reads, mean_grad, grad=grad, weight=weight, loss=losses[0])

    # read again: s^i = x, b^i = 0; if all have read, the next round begins
    is_reader = reads & (jnp.arange(num_workers, dtype=jnp.int32) == worker)
    all_read = jnp.all(state.has_read | is_reader)
    held = stacked.where(reads, taken.params, stacked.first(views))
    new_state = State(
        num_steps=state.num_steps + 1,
        params=taken.params,
        opt_state=taken.opt_state,
        mean_grad=stacked.where(all_read, next_mean_grad, mean_grad),
        next_mean_grad=stacked.where(all_read, stacked.zeros(next_mean_grad), next_mean_grad),
        grad_means=grad_means,
        num_grads=jnp.where(is_reader, 0, num_grads),
        has_read=(state.has_read | is_reader) & ~all_read,
        snapshots=stacked.put_row(state.snapshots, worker, held),
        read_steps=jnp.where(is_reader, state.num_steps + 1, state.read_steps),
        jobs=arrival.restart(keys.schedule, state.jobs, clock, mean_grads.message_seconds(link, state.params, reads)),
    )
    return new_state, arrival.info(views, losses, grads, taken)


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, num_workers: int
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² (2 n - 2)² M², for any clock and link.

    A worker reads once in each round of n steps. Between two of its reads lie at most
    the other n - 1 steps of each of the two rounds.

    A step is a mean of means of gradients, so its length is at most α M.

    The result is None if the optimiser is not SGD with a constant step size, or if M is
    unknown.
    """
    del params
    return bounds.of_missing_updates(2 * num_workers - 2, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Ringleader ASGD with n workers; each arrival is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the updates of x, in parameter / gradient units; default 0.1. An update uses
            the mean over all workers, as in a synchronous method. A round has n
            updates.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean over all workers.
        clock: a model of compute times from `clocks`; default exponential with mean 1
            second.
        link: a model of the time per message from `links`. Each gradient, and each read
            of new parameters, costs one message with all parameters. By default,
            messages take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import ringleader_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [2.5]])
        >>> algorithm = ringleader_sgd.build(oracle, num_workers=2, step_size=0.5, clock=clock)
        >>> state, seconds = algorithm.init(jax.random.key(0), jnp.zeros(1)), 0.0
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(6):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[0.0], [8.0]]))
        ...     seconds += float(info.elapsed)
        ...     print(seconds, info.workers, info.weights, state.params)
        1.0 [0] [0.] [0.]
        2.0 [0] [0.] [0.]
        2.5 [1] [0.5] [2.]
        3.0 [0] [0.16666667] [4.]
        4.0 [0] [0.] [4.]
        5.0 [0] [0.] [4.]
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

ROUTE = _routes.server_with_rounds.on("snapshots", "read_steps", "jobs", "has_read", "num_grads")
INVARIANTS = (invariants.carried_states("opt_state"),)

EXACT: tuple[Mapping[str, Any], ...] = ({},)

LIGHTER_BY = ("num_workers",)
"""Each gradient is only one term of a mean over workers, so it has a smaller weight."""
