"""Overlap local SGD: workers are pulled towards the average of the previous round, so they never wait for it.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step
    if t + 1 is a multiple of H, with pull a and momentum β of the anchor:
    x_{t+1}^i = (1 - a) y_t^i + a z_t           the anchor sent a round ago has arrived
    m_{t+1}   = β m_t + z_t - (1/n) Σ_i x_{t+1}^i
    z_{t+1}   = z_t - m_{t+1}                   the next one; with β = 0 the mean (1/n) Σ_i x_{t+1}^i
    otherwise x_{t+1}^i = y_t^i, and anchor and momentum do not change

View: the local parameters. Each round shrinks the differences between workers by the
factor 1 - a.

Global parameters: x_t = (1 - a) (1/n) Σ_i x_t^i + a z_t, a virtual iterate. This is the
mean that the workers would have if they were pulled now. Each update enters x with
weight (1 - a)/n, so x takes shorter steps than in local SGD. `shift` is -a β m_t if
t + 1 is a multiple of H.

Optimiser: one per worker. The optimiser's state stays with the worker.

Limit: none; see `SGD_LIMIT`.

Source: Wang, Liang, Joshi, Overlap Local-SGD, ICASSP 2020,
arXiv 2002.09539 (second hand).

Departures: the momentum m is in parameter units, like all messages. The source divides
m by the step size, and later multiplies by the step size again.

Options: with T = `first_exchange`, workers exchange after steps T, T + H, ... instead
of H, 2 H, ....
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.algorithms.local import _routes
from elastic_jax.base import Algorithm, Anchored, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of overlap local SGD. Bytes: 4 + 2 * P + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    anchor_params: Anchored[Params]
    """[...], parameter units. The anchor z_t, in flight until the round ends."""
    anchor_momentum: Params
    """[...], parameter units. The anchor's momentum m_t."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: workers and anchor start from `params` [...].

    The anchor's momentum starts at 0.
    """
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        anchor_params=params,
        anchor_momentum=stacked.zeros(params),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("anchor_params", "anchor_momentum", "local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    pull: float,
    anchor_decay: float,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and pull them if a round ends.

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

    # communicate: x^i = (1 - a) y^i + a z, m = β m + z - x̄, z = z - m if t + 1 is a multiple of H
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    meet = partial(_meet, pull=pull, anchor_decay=anchor_decay)
    new_rows = stacked.if_due(is_due, meet, timetables.skip, stepped_params, state.anchor_params, state.anchor_momentum)

    # apply
    local_params, anchor_params, anchor_momentum = new_rows
    new_state = State(
        num_steps=state.num_steps + 1,
        anchor_params=anchor_params,
        anchor_momentum=anchor_momentum,
        local_params=local_params,
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, (1.0 - pull) / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(state.anchor_params), 0.0),
        shift=stacked.scale(jnp.where(is_due, -pull * anchor_decay, 0.0), state.anchor_momentum),
    )


@frozen.read_from("local_params")
def global_params(state: State, *, pull: float) -> Params:
    """Return the global parameters x_t = (1 - a) (1/n) Σ_i x_t^i + a z_t."""
    mean = stacked.worker_mean(state.local_params)
    return stacked.add(stacked.scale(1.0 - pull, mean), stacked.scale(pull, state.anchor_params))


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    pull: float,
    anchor_decay: float,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= (α c M)².

    The constant is c = (H - 1) (1 + (1 - a) (1 - 2/n)) + 2 H (1 - 1/n) (1 - a) / a. H
    is the length of the longest round, which may be the first round.

    The first term comes from the current round, which has at most H - 1 gradients per
    worker. Each such gradient has weight (1 - a)/n in x. In x^i, the gradient has
    weight 1 if worker i computed it, and weight 0 otherwise.

    The second term comes from earlier rounds. A gradient from m rounds ago has the same
    weight in x as in the mean of all workers. The parameters x^i differ from this mean
    by (1 - a)^m times the original difference.

    The result is None if the anchor has momentum, if the optimiser is not SGD with a
    constant step size, or if M is unknown.
    """
    del params
    if anchor_decay > 0:
        return None
    n = num_workers
    period = timetables.longest(period, first_exchange)
    in_round = 1 - (1 - pull) / n + (n - 1) * (1 - pull) / n
    missing = (period - 1) * in_round + 2 * period * (1 - 1 / n) * (1 - pull) / pull
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    pull: float = 0.6,
    anchor_decay: float = 0.0,
    period: int = 4,
    first_exchange: int | None = None,
) -> Algorithm:
    """Build overlap local SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1. The
            global parameters move by (1 - a) α times the mean gradient, so compare
            methods at equal effective step sizes.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        pull: the fraction a in (0, 1) of the distance to the anchor by which each
            worker is pulled.
        anchor_decay: the momentum β in [0, 1) of the anchor.
        period: the number of steps H >= 1 per round. The parameters of the previous
            round are averaged during these steps.
        first_exchange: the step T >= 1 after which the first exchange happens. Later
            exchanges follow every H steps. Default H.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import overlap_local_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = overlap_local_sgd.build(oracle, num_workers=2, step_size=0.5, pull=0.5, period=1)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(state.local_params.tolist(), state.anchor_params, algorithm.global_params(state))
        [[1.0], [2.0]] [1.5] [1.5]
        [[2.0], [3.25]] [2.625] [2.625]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    pull = arguments.real("pull", pull, above=0.0, below=1.0)
    anchor_decay = arguments.decay_factor("anchor_decay", anchor_decay)
    period = arguments.positive_integer("period", period)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        pull=pull,
        anchor_decay=anchor_decay,
        period=period,
        first_exchange=timetables.check(first_exchange),
        step_size=size,
        communication=base.Communication(max_wait=period),
    )


SGD_LIMIT = None
"""No arguments turn this variant into synchronous SGD with the same α.

One worker with H = 1 takes steps of size (1 - a) α. `cocod_sgd` is a similar method
that does have such a limit.
"""

ROUTE = _routes.late_anchor.on("local_params", "anchor_params", "anchor_momentum")
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))


def _meet(
    local_params: PyTree, anchor_params: PyTree, anchor_momentum: PyTree, *, pull: float, anchor_decay: float
) -> tuple[PyTree, PyTree, PyTree]:
    """Pull the workers towards the anchor that arrived, and compute the next anchor."""
    rows, anchor = stacked.wide((local_params, anchor_params))
    rows = jax.tree.map(lambda rows, one: (1.0 - pull) * rows + pull * one[None], rows, anchor)
    pseudo_gradient = stacked.subtract(anchor, stacked.worker_mean(rows))
    anchor_momentum = stacked.add(stacked.scale(anchor_decay, anchor_momentum), pseudo_gradient)
    return stacked.like(rows, local_params), stacked.subtract(anchor_params, anchor_momentum), anchor_momentum
