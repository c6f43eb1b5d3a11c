"""Clipped local SGD: workers take steps of bounded length on their own parameters and average them every H steps.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -min(α, γ / ‖g_t^i‖) g_t^i      `updates`: never longer than γ
    y_t^i     = x_t^i + u_t^i                   the local step
    x_{t+1}^i = (1/n) Σ_j y_t^j                 if t + 1 is a multiple of H
              = y_t^i                           otherwise

View: the local parameters, which drift apart between two averagings.

Global parameters: x_t = (1/n) Σ_i x_t^i, which is a virtual iterate except right after
an averaging.

Optimiser: one per worker.

Limit: with H = 1 and a γ larger than all updates, the method is synchronous SGD.

Source: Liu, Zhuang, Lei, Liao, A Communication-Efficient Distributed Gradient Clipping
Algorithm for Training Deep Neural Networks, NeurIPS 2022,
arXiv 2205.05040 (second hand).

Departures: any optimiser can be used, and the optimiser's update is clipped. With plain
SGD this gives the u_t^i above. With momentum, the authors' code instead shortens the
step according to the norm of the raw gradient.

Options: with T = `first_exchange`, workers exchange after steps T, T + H, ... instead
of H, 2 H, ....

Use this variant if some gradients are much longer than usual, as in recurrent networks
and language models.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import frozen, timetables
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of clipped local SGD. Bytes: 4 + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: every worker starts from `params` [...]."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    max_length: float,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one clipped local step on all n workers, and average if that is due.

    The equations are in the module's docstring.
    """
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -min(α, γ / ‖g^i‖) g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    updates = _clip(updates, max_length)
    stepped_params = stacked.add(state.local_params, updates)

    # communicate: x^i = (1/n) Σ_j y^j if it is due, else y^i
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    local_params = stacked.if_due(is_due, _average, timetables.skip, stepped_params)

    # apply
    new_state = State(num_steps=state.num_steps + 1, local_params=local_params, opt_states=opt_states)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(stepped_params)), 0.0),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return x_t = (1/n) Σ_i x_t^i, the result that an averaging would have now."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    max_length: float,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> float:
    """Return the bound E‖x_t - v_t^i‖² <= (2 (1 - 1/n) (H - 1) l)².

    Here l = min(γ, α M), or l = γ if α M is unknown. H is the length of the longest
    round, which may be the first round.

    The distance is x_t - x_t^i = Σ_s Σ_j (1/n - [i = j]) u_s^j, where s runs over the
    at most H - 1 steps since the last averaging.

    In each step, the coefficients add up to Σ_j |1/n - [i = j]| = 2 (1 - 1/n).
    """
    del params
    longest_sq = max_length**2
    if isinstance(step_size, float) and constants.grad_second_moment is not None:
        longest_sq = min(longest_sq, step_size**2 * constants.grad_second_moment)
    return (2 * (1 - 1 / num_workers) * (timetables.longest(period, first_exchange) - 1)) ** 2 * longest_sq


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    max_length: float = 1.0,
    period: int = 4,
    first_exchange: int | None = None,
) -> Algorithm:
    """Build clipped local SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        max_length: the largest norm γ > 0 of an update, over all its leaves, in
            parameter units.
        period: the number of steps H >= 1 between averagings.
        first_exchange: the step T >= 1 after which the first exchange happens. Later
            exchanges follow every H steps. Default H.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import clipped_local_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = clipped_local_sgd.build(oracle, num_workers=2, step_size=0.5, max_length=1.0, period=2)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [30.0]]))
        ...     print(info.updates.tolist(), state.local_params.tolist())
        [[0.5], [1.0]] [[0.5], [1.0]]
        [[0.25], [1.0]] [[1.375], [1.375]]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        update_rule="clipped to max_length",
        optimizer=optimizer,
        max_length=arguments.positive_real("max_length", max_length),
        period=arguments.positive_integer("period", period),
        first_exchange=timetables.check(first_exchange),
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1, "max_length": 1e9}

ROUTE = routes.local
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))


def _clip(updates: PyTree, max_length: float) -> PyTree:
    """Scale rows [n, ...] that are longer than `max_length` to this length."""
    lengths = jnp.sqrt(stacked.norms_sq(updates))
    return stacked.scale_rows(max_length / jnp.maximum(lengths, max_length), updates)


def _average(rows: PyTree) -> PyTree:
    """Replace every row by the mean."""
    return stacked.broadcast(stacked.worker_mean(rows), stacked.num_rows(rows))
