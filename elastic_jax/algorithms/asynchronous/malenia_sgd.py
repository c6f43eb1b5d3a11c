"""Malenia SGD: all workers compute at x_t until the mean over workers of their mean gradients is accurate enough.

    i_t     = argmin_i r_t^i                    the worker that finishes next
    v_t     = x_t                               the view of all workers
    g_t     = g_{i_t}(v_t, ξ_t)                 `grads`
    m^i     = mean of the b^i gradients that worker i has computed at x_t, with g_t
    if 1/((1/n) Σ_j 1/b^j) >= S/n:
        x_{t+1} = x_t - α (1/n) Σ_j m^j         the global step: `shift` has the part of the gradients before g_t
        all b^j = 0                             all workers start again at x_{t+1}
    otherwise x_{t+1} = x_t, and i_t starts another gradient at x_t

The variance of the mean of the m^j is at most σ²/S, however much the workers' speeds
differ.

View: x_t, without staleness.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, which uses the mean of the m^j as the
gradient. `updates` are computed from g alone.

Limit: with one worker and S = 1 this is SGD. With S = n and equal compute times, n
steps equal one step of synchronous SGD.

Source: Tyurin, Richtárik, Optimal Time Complexities of Parallel Stochastic Optimization
Methods Under a Fixed Computation Model, NeurIPS 2023, arXiv 2305.12387 (second hand),
for heterogeneous data. For homogeneous data, the paper proposes `rennala_sgd`.

Departures: workers that are still computing when x moves are stopped.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import arrivals, mean_grads
from elastic_jax.base import Algorithm, Constants, Corrected, Info, Oracle, Params, PyTree, Stacked, StepSize

ROUNDING = 1e-5
"""The relative tolerance for the sum of 1/b^j.

Without it, rounding could make a step wait for one more gradient.
"""


class State(NamedTuple):
    """State of Malenia SGD. Bytes: 4 + 2 * P + O + n * (P + 12)."""

    num_steps: Array
    """int32[]. Steps taken, one per arrival."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    mean_grad: Params
    """[...], gradient units. (1/n) Σ_j m^j, with 0 for workers without a gradient."""
    grad_means: Corrected[Stacked[Params]]
    """[n, ...], gradient units. m^i: the mean gradient of each worker at x_t."""
    num_grads: Stacked[Array]
    """int32[n]. b^i, the number of gradients in m^i. If it is 0, m^i does not count."""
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
        grad_means=stacked.broadcast(stacked.zeros(params), num_workers),
        num_grads=jnp.zeros(num_workers, jnp.int32),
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
    batch_size: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Process one arrival, following the module's equations in order."""
    keys = base.split_key(key)

    # read: i = argmin r, v = x
    arrival = arrivals.earliest(state, is_late=False)
    worker = arrival.worker
    views = stacked.broadcast(state.params, 1)

    # compute: g = g_i(v, ξ)
    losses, grads = oracle(stacked.worker_keys(keys.samples, arrival.workers), views, data, arrival.workers)
    grad = stacked.first(grads)

    # communicate: m^i and the mean over workers
    num_grads = state.num_grads.at[worker].add(1)
    grad_means, change = mean_grads.add_grad(state.grad_means, worker, grad, num_grads[worker])
    mean_grad = stacked.add(state.mean_grad, stacked.scale(1.0 / num_workers, change))

    # apply: x = x - α (1/n) Σ m^j and all b^j = 0, if 1/((1/n) Σ 1/b^j) >= S/n
    inverses = jnp.where(num_grads > 0, 1.0 / jnp.maximum(num_grads, 1).astype(float), jnp.inf)
    is_enough = batch_size * jnp.sum(inverses) <= num_workers**2 * (1 + ROUNDING)
    weight = inverses[worker] / num_workers
    taken = arrivals.take_step(optimizer, state, is_enough, mean_grad, grad=grad, weight=weight, loss=losses[0])
    mean_grad, num_grads = stacked.where(is_enough, (stacked.zeros(mean_grad), 0), (mean_grad, num_grads))

    # read again: all workers after a global step, otherwise only i
    is_begun = is_enough | (jnp.arange(num_workers, dtype=jnp.int32) == worker)
    seconds = mean_grads.message_seconds(link, state.params, is_enough)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=taken.params,
        opt_state=taken.opt_state,
        mean_grad=mean_grad,
        grad_means=grad_means,
        num_grads=num_grads,
        jobs=arrival.restart(keys.schedule, state.jobs, clock, seconds, is_begun),
    )
    return new_state, arrival.info(views, losses, grads, taken)


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float:
    """Return 0 for any step size, because all gradients are computed at x_t."""
    del constants, params, step_size
    return 0.0


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    batch_size: int | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Malenia SGD with n workers; each arrival is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = 1.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the updates of x, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean over all workers.
        batch_size: the effective batch size, S >= 1. An update has at most the variance
            of a mean of S gradients. With the default n, an update waits until every
            worker has a gradient. Smaller values behave like n.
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
        >>> from elastic_jax.algorithms import malenia_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [2.5]])
        >>> algorithm = malenia_sgd.build(oracle, num_workers=2, step_size=0.5, clock=clock)
        >>> state, seconds = algorithm.init(jax.random.key(0), jnp.zeros(1)), 0.0
        >>> for t in range(6):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [8.0]]))
        ...     seconds += float(info.elapsed)
        ...     print(seconds, info.workers, info.weights, state.params)
        1.0 [0] [0.] [0.]
        2.0 [0] [0.] [0.]
        2.5 [1] [0.5] [2.]
        3.5 [0] [0.] [2.]
        4.5 [0] [0.] [2.]
        5.0 [1] [0.5] [3.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    batch_size = num_workers if batch_size is None else arguments.positive_integer("batch_size", batch_size)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        clock=clock,
        link=link,
        batch_size=batch_size,
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.fresh
INVARIANTS = (invariants.carried_states("opt_state"),)

EXACT: tuple[Mapping[str, Any], ...] = ({},)

LIGHTER_BY = ("num_workers",)
"""Each gradient is only one term of a mean over workers, so it has a smaller weight."""
