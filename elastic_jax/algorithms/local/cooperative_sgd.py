"""Cooperative SGD: the general form of local, elastic and gossip averaging, with any mixing matrix.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step of workers i < n; y_t^i = x_t^i of auxiliary rows
    x_{t+1}^i = Σ_j W_{k,ij} y_t^j              if t + 1 = (k + 1) H, all n + v rows
              = y_t^i                           otherwise

View: the local parameters. They drift apart between two mixings, and still differ after
a mixing unless W = J.

Global parameters: x_t = (1/(n + v)) Σ_i x_t^i, the mean over all rows, which is a
virtual iterate. W is doubly stochastic, so mixing does not change x. Each update enters
x with weight 1/(n + v).

Optimiser: one per worker. The optimiser's state stays with the worker and is not mixed.

Limit: with H = 1, W = J and no auxiliary rows, the method is synchronous SGD.

Source: Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read): A(τ, W, v)
with τ = H. Local SGD, elastic averaging and gossip are special cases. Each special case
has its own module, which equals this variant row by row.

Departures: W_k may be drawn at random for each mixing. W_k must be doubly stochastic,
but need not be symmetric.

Options: with T = `first_exchange`, workers exchange after steps T, T + H, ... instead
of H, 2 H, ....
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.base import (
    Algorithm,
    Anchored,
    Constants,
    Info,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Stacked,
    StepSize,
    Unmixed,
)


class State(NamedTuple):
    """State of cooperative SGD. Bytes: 4 + n * (P + O) + num_auxiliary * P."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    auxiliary_params: Anchored[Pooled[PyTree]]
    """[v, ...], parameter units. The rows that compute no gradients; () if v = 0."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    num_auxiliary: int,
    num_workers: int,
) -> State:
    """Return the initial state: all rows start from `params` [...]."""
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        auxiliary_params=stacked.broadcast(params, num_auxiliary) if num_auxiliary else (),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("auxiliary_params", "local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    mixing: mixings.Mixing,
    num_auxiliary: int,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and mix the rows if that is due.

    The equations are in the module's docstring.
    """
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped = stacked.add(state.local_params, updates), state.auxiliary_params

    # communicate: x^i = Σ_j W_{k,ij} y^j if t + 1 is a multiple of H, else y^i
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    num_mixings = timetables.num_exchanges(state.num_steps, period, first_exchange)
    mix = partial(_mix_with_auxiliary, partial(mixing.mix, key_schedule, num_mixings))

    # apply
    local_params, auxiliary_params = stacked.if_due(is_due, mix, lambda *same: same, *stepped, is_buffered=True)
    new_state = State(
        num_steps=state.num_steps + 1,
        auxiliary_params=auxiliary_params,
        local_params=local_params,
        opt_states=opt_states,
    )
    messages = mixing.num_messages(key_schedule, num_mixings)[:num_workers]
    bits = 8.0 * stacked.num_bytes(stacked.first(views)) * messages.astype(jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / (num_workers + num_auxiliary)),
        bits_sent=jnp.where(is_due, bits, 0.0),
    )


@frozen.read_from("local_params")
def global_params(state: State, *, num_auxiliary: int) -> Params:
    """Return the mean over all rows, x_t = (1/(n + v)) Σ_i x_t^i."""
    if not num_auxiliary:
        return stacked.worker_mean(state.local_params)
    n = stacked.num_rows(state.local_params)
    worker_weights = jnp.full(n, 1.0 / (n + num_auxiliary))
    auxiliary_weights = jnp.full(num_auxiliary, 1.0 / (n + num_auxiliary))
    return stacked.add(
        stacked.weighted_sum(worker_weights, state.local_params),
        stacked.weighted_sum(auxiliary_weights, state.auxiliary_params),
    )


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    mixing: mixings.Mixing,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= (α c M)², with c from `mixings.spread`.

    The constant c is the time that mixing takes to bring in the other workers'
    gradients.

    The result is None if the optimiser is not SGD with a constant step size, if M is
    unknown, or if the mixing does not make all workers converge to their mean.
    """
    del params
    missing = mixings.spread(mixing, period=timetables.longest(period, first_exchange), num_workers=num_workers)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    mixing: mixings.Mixing | Callable[[int], mixings.Mixing] = mixings.average,
    num_auxiliary: int = 0,
    period: int = 4,
    first_exchange: int | None = None,
) -> Algorithm:
    """Build Cooperative SGD with n workers and v auxiliary rows.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1. The
            global parameters move by α n / (n + v) times the mean gradient, so compare
            methods at equal effective step sizes.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        mixing: the matrices W_k on n + v rows, as a mixing from `mixings` or a function
            that builds a mixing from n + v. Default the average of all rows.
        num_auxiliary: the number v >= 0 of rows that compute no gradients. These rows
            start from the same parameters as the workers.
        period: the number of steps H >= 1 between mixings.
        first_exchange: the step T >= 1 after which the first exchange happens. Later
            exchanges follow every H steps. Default H.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import mixings, oracles, topologies
        >>> from elastic_jax.algorithms import cooperative_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> line = mixings.constant(topologies.from_matrix([[0.75, 0.25], [0.25, 0.75]]))
        >>> algorithm = cooperative_sgd.build(oracle, num_workers=2, step_size=0.5, mixing=line, period=1)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(state.local_params.tolist(), algorithm.global_params(state))
        [[0.75], [1.25]] [1.]
        [[1.1875], [1.8125]] [1.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    num_auxiliary = arguments.integer("num_auxiliary", num_auxiliary, low=0)
    mixing = mixings.check(mixing, num_rows=num_workers + num_auxiliary)
    period = arguments.positive_integer("period", period)
    first_exchange = timetables.check(first_exchange)
    communication = timetables.moved(mixings.communication(mixing, period=period), period, first_exchange)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        mixing=mixing,
        num_auxiliary=num_auxiliary,
        period=period,
        first_exchange=first_exchange,
        step_size=size,
        communication=None if num_auxiliary else communication,
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1}

ROUTE = routes.gossip
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))


def _mix_with_auxiliary(mix: Callable[[PyTree], PyTree], rows: PyTree, auxiliary: PyTree) -> tuple[PyTree, PyTree]:
    """Mix the workers' rows [n, ...] with the auxiliary rows [v, ...], or with ()."""
    if not jax.tree.leaves(auxiliary):
        return mix(rows), auxiliary
    mixed, auxiliary = stacked.split(mix(stacked.concatenate(stacked.pool(rows), auxiliary)), stacked.num_rows(rows))
    return stacked.unpool(mixed), auxiliary
