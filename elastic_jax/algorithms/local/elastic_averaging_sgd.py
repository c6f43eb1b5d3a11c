"""Elastic averaging SGD: workers keep their own parameters and are pulled towards a shared anchor.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step
    x_{t+1}^i = y_t^i - a (y_t^i - z_t)         if t + 1 is a multiple of H, else y_t^i
    z_{t+1}   = z_t + a Σ_i (y_t^i - z_t)       if t + 1 is a multiple of H, else z_t; both with the old y and z

View: the local parameters, which stay close to the anchor but never become equal.

Global parameters: x_t = (z_t + Σ_i x_t^i)/(n + 1), the mean of the workers and the
anchor, which is a virtual iterate. The elastic forces do not change x. Each update
enters x with weight 1/(n + 1).

Optimiser: one per worker. The optimiser's state stays with the worker. The anchor has
no optimiser.

Limit: none; see `SGD_LIMIT`.

Source: Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS
2015, arXiv 1412.6651 (second hand), the synchronous form with their elasticity a = α ρ;
A(τ, W_a, 1) with τ = H in Wang, Joshi, Cooperative SGD, JMLR 2021,
arXiv 1808.07576 (read), whose best a = 2/(n + 2) is the default.

Departures: a worker takes its local step first and is pulled afterwards (adapt, then
combine), as in Cooperative SGD. The original method computes the elastic force at
x_t^i. Pass `combine_first=True` for that order.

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

from elastic_jax import base, invariants, mixings, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.algorithms.local import _routes
from elastic_jax.base import Algorithm, Anchored, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of elastic averaging SGD. Bytes: 4 + P + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    anchor_params: Anchored[Params]
    """[...], parameter units. The anchor z_t."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: workers and anchor start from `params` [...]."""
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        anchor_params=params,
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("anchor_params", "local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    elasticity: float,
    period: int,
    first_exchange: int | None = None,
    combine_first: bool = False,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and apply the elastic forces if due.

    The equations are in the module's docstring.
    """
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    pulled = views if combine_first else stacked.add(views, updates)

    # communicate: x^i = y^i - a (y^i - z), z = z + a Σ_i (y^i - z) if t + 1 is a multiple of H
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    pull = partial(_pull, elasticity=elasticity)
    local_params, anchor_params = stacked.if_due(is_due, pull, timetables.skip, pulled, state.anchor_params)

    # apply
    new_state = State(
        num_steps=state.num_steps + 1,
        anchor_params=anchor_params,
        local_params=stacked.add(local_params, updates) if combine_first else local_params,
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / (num_workers + 1)),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(state.anchor_params), 0.0),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of workers and anchor, x_t = (z_t + Σ_i x_t^i)/(n + 1)."""
    n = stacked.num_rows(state.local_params)
    total = stacked.weighted_sum(jnp.full(n, 1.0 / (n + 1)), state.local_params)
    return stacked.add(total, stacked.scale(1.0 / (n + 1), state.anchor_params))


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    elasticity: float,
    period: int,
    first_exchange: int | None = None,
    combine_first: bool = False,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= (α c M)², with c from `mixings.spread`.

    The constant c is the time that gradients take to pass through the anchor.

    The result is None if the optimiser is not SGD with a constant step size, or if M is
    unknown.
    """
    del params
    mixing = mixings.elastic(num_workers, elasticity)
    longest = timetables.longest(period, first_exchange)
    missing = mixings.spread(mixing, period=longest, num_workers=num_workers, is_late=combine_first)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    elasticity: float | None = None,
    period: int = 4,
    first_exchange: int | None = None,
    combine_first: bool = False,
) -> Algorithm:
    """Build elastic averaging SGD with n workers and an anchor.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1. The
            global parameters move by α n / (n + 1) times the mean gradient, so compare
            methods at equal effective step sizes.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        elasticity: the strength a of the pull, with 0 < a < 2/(n + 1). Larger values
            make the workers and the anchor overshoot. Default 2/(n + 2), which averages
            fastest.
        period: the number of steps H >= 1 between pulls.
        first_exchange: the step T >= 1 after which the first exchange happens. Later
            exchanges follow every H steps. Default H.
        combine_first: whether to compute the force at x^i and add the update
            afterwards, as in the source.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import elastic_averaging_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = elastic_averaging_sgd.build(oracle, num_workers=2, step_size=0.5, period=1)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(state.local_params.tolist(), state.anchor_params, algorithm.global_params(state))
        [[1.0], [2.0]] [3.] [2.]
        [[2.75], [4.0]] [3.75] [3.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    elasticity = mixings.stable_elasticity(elasticity, num_workers=num_workers)
    period = arguments.positive_integer("period", period)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        elasticity=elasticity,
        period=period,
        first_exchange=timetables.check(first_exchange),
        combine_first=arguments.flag("combine_first", combine_first),
        step_size=size,
        communication=base.Communication(is_sent_first=combine_first),
    )


SGD_LIMIT = None
"""No arguments turn this variant into synchronous SGD with the same α.

The reason is that x moves by α n/(n + 1) times the mean gradient. In general, this
variant is `cooperative_sgd` with one auxiliary row.
"""

ROUTE = _routes.anchor
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    ({"period": 2}, lambda n: {"period": 2, "num_auxiliary": 1, "mixing": mixings.elastic(n)}),
    ({"period": 1, "elasticity": 0.3}, lambda n: {"period": 1, "num_auxiliary": 1, "mixing": mixings.elastic(n, 0.3)}),
)
"""Pairs of arguments with which this variant equals `cooperative_sgd`, row by row.

Each pair has the arguments of this variant, and a function that gives the arguments of
`cooperative_sgd` for n workers.
"""


def _pull(local_params: PyTree, anchor_params: PyTree, *, elasticity: float) -> tuple[PyTree, PyTree]:
    """Pull each worker and the anchor towards each other by the same force."""
    forces = jax.tree.map(lambda rows, anchor: elasticity * (rows - anchor[None]), local_params, anchor_params)
    total = stacked.weighted_sum(jnp.ones(stacked.num_rows(local_params)), forces)
    return stacked.subtract(local_params, forces), stacked.add(anchor_params, total)
