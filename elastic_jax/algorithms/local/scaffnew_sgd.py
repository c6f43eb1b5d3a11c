"""Scaffnew (ProxSkip): corrected local steps with averaging at random steps; exact even if the workers' data differ.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i - α π_t^i         the local step, corrected
    with probability 1/H, for all workers at once:
    x_{t+1}^i = (1/n) Σ_j y_t^j
    π_{t+1}^i = π_t^i + (y_t^i - x_{t+1}^i)/(α H)           `duals`
    otherwise x_{t+1}^i = y_t^i, π_{t+1}^i = π_t^i

View: the local parameters, which drift apart between two averagings.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Averaging does not change
x. The duals sum to 0, so they do not change x either.

Optimiser: one per worker. The optimiser's state stays with the worker.

Limit: with H = 1, the method is synchronous SGD.

Source: Mishchenko, Malinovsky, Stich, Richtárik, ProxSkip, ICML 2022,
arXiv 2202.09357 (read), where π^i is written -h_i.

Departures: none. If the workers averaged after exactly H steps, the method would be
`scaffold_sgd` with all workers participating.

Use this variant if the workers' data are heterogeneous and communication is expensive.
On a strongly convex f with condition number κ, Scaffnew needs as many steps as gradient
descent, for all H up to √κ.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import duals, frozen, timetables, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Learnt, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of Scaffnew. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    duals: Learnt[Stacked[Params]]
    """[n, ...], gradient units. The dual variables π_t^i, which sum to 0."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: all workers start from `params` [...], with duals 0."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        duals=stacked.zeros(local_params),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "duals")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    mean_period: float,
    num_workers: int,
    follows_schedule: bool,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and average with probability 1/H.

    The equations are in the module's docstring.
    """
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    alpha = duals.step_size_of(step_size, optimizer, state.opt_states, state.local_params, follows_schedule)
    size = duals.step_size_now(alpha, state.num_steps)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i - α π^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    corrected_params = duals.corrected(views, updates, state.duals, size)

    # communicate: x^i = (1/n) Σ_j y^j and π^i = π^i + (y^i - x^i)/(α H), with probability 1/H
    is_due = jax.random.bernoulli(key_schedule, 1.0 / mean_period)
    average = partial(_average, step_size=jax.tree.map(lambda size: size * mean_period, size))
    local_params, new_duals = stacked.if_due(is_due, average, timetables.skip, corrected_params, state.duals)

    # apply
    new_state = State(num_steps=state.num_steps + 1, local_params=local_params, duals=new_duals, opt_states=opt_states)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)), 0.0),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean over workers, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(constants: Constants, params: Params, *, mean_period: float) -> float | None:
    """Return 0 for H = 1, and None otherwise.

    For H > 1, the number of steps between two averagings is unbounded.
    """
    del constants, params
    return 0.0 if mean_period == 1 else None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    mean_period: float = 8.0,
    follows_schedule: bool = True,
) -> Algorithm:
    """Build Scaffnew with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1. It
            should be at most 1/L.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy. A nonlinear optimiser, such as Adam, moves the fixed point and
            gives a warning.
        mean_period: the mean number of steps H >= 1 between averagings. Each step ends
            in an averaging with probability 1/H.
        follows_schedule: whether the corrections follow a schedule inside `optimizer`.
            Otherwise a change of its step size throws x off the optimum.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import scaffnew_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = scaffnew_sgd.build(oracle, num_workers=2, step_size=0.5, mean_period=2)
        >>> state, step = algorithm.init(jax.random.key(0), jnp.zeros(1)), jax.jit(algorithm.step)
        >>> for t in range(100):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        >>> print(jnp.abs(state.local_params - 6.0).max() < 1e-4, state.duals.round(3).tolist())
        True [[-2.0], [2.0]]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        mean_period=arguments.real("mean_period", mean_period, low=1.0),
        follows_schedule=arguments.flag("follows_schedule", follows_schedule),
        step_size=size,
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {"mean_period": 1.0}

INVARIANTS = (
    invariants.own_params(),
    invariants.same_mean("duals", text="Σ_i π^i = 0"),
    invariants.optimizer_states("opt_states"),
)

CORRECTED: Mapping[str, Any] = {"follows_schedule": False}
"""Runs that were stored without this argument ignored a schedule inside `optimizer`."""

EXACT: tuple[Mapping[str, Any], ...] = ({"mean_period": 4.0},)
"""Arguments with which exact gradients lead to the optimum on heterogeneous data."""


def _average(rows: PyTree, old_duals: PyTree, *, step_size: Any) -> tuple[PyTree, PyTree]:
    """Replace the rows by their mean, and update the duals by what this removes."""
    removed = stacked.centered(stacked.wide(rows))  # the rounding error of the mean would accumulate in the duals
    return duals.exchanged(rows, removed, old_duals, step_size)
