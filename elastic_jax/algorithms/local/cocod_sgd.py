"""CoCoD-SGD: local SGD that continues while the last round is being averaged, and adds the correction afterwards.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step
    if t + 1 is a multiple of H:
    x_{t+1}^i = (1/n) Σ_j z_t^j + y_t^i - z_t^i         the average at the start of the round, plus own changes
    z_{t+1}^i = x_{t+1}^i                       averaged during the next round
    otherwise x_{t+1}^i = y_t^i, z_{t+1}^i = z_t^i

View: the local parameters. They differ between workers by the steps of the current
round and the previous round.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. The corrections sum to
zero, so they do not change x.

Optimiser: one per worker. The optimiser's state stays with the worker.

Limit: with one worker, the method is SGD.

Source: Shen, Xu, Cheng, Liu, Luo, Faster Distributed Deep Net Training: Computation and
Communication Decoupled Stochastic Gradient Descent, IJCAI 2019,
arXiv 1906.12043 (recalled).

Departures: none.

Options: with T = `first_exchange`, workers exchange after steps T, T + H, ... instead
of H, 2 H, ....
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.algorithms.local import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of CoCoD-SGD. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    round_params: Stacked[Params]
    """[n, ...], parameter units. Each worker's parameters z_t^i at the round's start.

    These parameters are in flight to the other workers.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: every worker starts from `params` [...]."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        round_params=jax.tree.map(jnp.copy, local_params),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "round_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and apply the correction if a round ends.

    The equations are in the module's docstring.
    """
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped_params = stacked.add(state.local_params, updates)

    # communicate: x^i = (1/n) Σ_j z^j + y^i - z^i, z^i = x^i if t + 1 is a multiple of H
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    local_params, round_params = stacked.if_due(is_due, _correct, timetables.skip, stepped_params, state.round_params)

    # apply
    new_state = State(
        num_steps=state.num_steps + 1,
        local_params=local_params,
        round_params=round_params,
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(views) / num_workers, 0.0),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean over workers, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² (2 (1 - 1/n) (2 H - 1) M)².

    At the end of a round, x^i - x is the worker's own change during the round minus the
    mean change. So the distance contains the steps of two rounds, except for the
    current step. A longer first round adds T - H steps.

    The rest of the argument is the same as in `local_sgd`.

    The result is None if the optimiser is not SGD with a constant step size, or if M is
    unknown.
    """
    del params
    two_rounds = period + timetables.longest(period, first_exchange)
    return bounds.of_missing_updates(2 * (1 - 1 / num_workers) * (two_rounds - 1), step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    period: int = 4,
    first_exchange: int | None = None,
) -> Algorithm:
    """Build CoCoD-SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        period: the number of steps H >= 1 per round. The parameters from the start of a
            round are averaged during that round.
        first_exchange: the step T >= 1 after which the first exchange happens. Later
            exchanges follow every H steps. Default H.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import cocod_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = cocod_sgd.build(oracle, num_workers=2, step_size=0.5, period=1)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(state.local_params.tolist(), algorithm.global_params(state))
        [[2.0], [4.0]] [3.]
        [[4.0], [5.0]] [4.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    period = arguments.positive_integer("period", period)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        period=period,
        first_exchange=timetables.check(first_exchange),
        step_size=size,
        communication=base.Communication(max_wait=period),
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = _routes.late_average.on("local_params", "round_params")
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))


def _correct(local_params: PyTree, round_params: PyTree) -> tuple[PyTree, PyTree]:
    """Add each worker's change during the round to the average, which has arrived."""
    old = stacked.wide(round_params)
    means = stacked.broadcast(stacked.worker_mean(old), stacked.num_rows(old))
    local_params = stacked.like(stacked.add(means, stacked.subtract(stacked.wide(local_params), old)), round_params)
    return local_params, local_params
