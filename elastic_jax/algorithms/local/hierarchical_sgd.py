"""Hierarchical SGD: groups of workers average often, and all groups now and then (DiLoCo in two levels).

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`, by the inner optimiser
    y_t^i     = x_t^i + u_t^i                   the local step
    if t + 1 is a multiple of H₁, for the groups q = 1, ..., G of n/G workers each:
    z_q       = z_q + group((G/n) Σ_{i in q} (z_q - y_t^i))     the mean of the group for plain SGD of step size 1
    if t + 1 is also a multiple of H₁ H₂:
    w         = w + outer((1/G) Σ_q (s_q - z_q))                s_q: z_q after the last exchange between groups
    z_q       = b z_q + (1 - b) w,  s_q = z_q                   b = `merge`, the weight of the own parameters
    in both cases x_{t+1}^i = z_q for i in q; otherwise x_{t+1}^i = y_t^i

View: the local parameters, which drift apart for H₁ steps within a group, and for H₁ H₂
steps between groups.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. `shift` is the change of x
that the group optimisers and the outer optimiser cause.

Optimiser: one inner optimiser per worker, one optimiser per group, and one outer
optimiser for w. The inner optimiser's state stays with the worker.

Limit: with H₁ = H₂ = 1, b = 0 and plain SGD of step size 1 at both levels, the method
is synchronous SGD. The method is `outer_optimizer_sgd` in two cases. The first case is
H₂ = 1, b = 0 and plain SGD in the groups. The second case is one group, b = 0 and plain
SGD as the outer optimiser.

Source: Kim et al., HALoS: Hierarchical Asynchronous Local SGD over Slow Networks, ICML
2025, arXiv 2506.04531 (second hand), for optimisers in both levels and b = 3/4; Wang,
Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), for plain averages.

Departures: in HALoS, neither workers nor groups wait for each other, and each worker or
group sends its own pseudo-gradient.

Options: with T = `first_exchange`, all groups exchange after steps T, T + H₁ H₂, ....
Each group averages every H₁ steps, before and after T, but not before step
`first_group_exchange`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked
from elastic_jax._core import arguments, products, sparse_matrices
from elastic_jax._methods import averagings, bounds, frozen, timetables
from elastic_jax.algorithms.local import _outer_steps, _routes
from elastic_jax.base import (
    Algorithm,
    Constants,
    Info,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Served,
    Stacked,
    StepSize,
    Unmixed,
)

OUTER_STEP_SIZE, OUTER_DECAY = 0.7, 0.9
"""Step size and momentum of the default outer optimiser, as in DiLoCo."""


class State(NamedTuple):
    """State of hierarchical SGD.

    Bytes: 4 + P + outer_O + num_groups * (2 * P + group_O) + n * (P + O).
    """

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    outer_params: Served[Pooled[Params]]
    """[...], parameter units. The outer parameters w."""
    outer_opt_state: Pooled[PyTree]
    """The state of the outer optimiser."""
    group_params: Pooled[PyTree]
    """[G, ...], parameter units. Each group's parameters z_q."""
    base_params: Pooled[PyTree]
    """[G, ...], parameter units. s_q: z_q after the last exchange between groups."""
    group_opt_states: Pooled[PyTree]
    """[G, ...]. The state of each group's optimiser."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's inner optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    group_optimizer: optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation,
    num_groups: int,
    num_workers: int,
) -> State:
    """Return the initial state: workers, groups and w start from `params` [...]."""
    params = arguments.float_params("params", params)
    group_params = stacked.broadcast(params, num_groups)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        outer_params=params,
        outer_opt_state=stacked.init_optimizer(outer_optimizer, params, key),
        group_params=group_params,
        base_params=stacked.broadcast(params, num_groups),
        group_opt_states=stacked.init_optimizers(group_optimizer, group_params, key),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("outer_params", "group_params", "base_params", "local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    group_optimizer: optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation,
    num_groups: int,
    period: int,
    global_period: int,
    first_exchange: int | None = None,
    first_group_exchange: int | None = None,
    merge: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on all n workers, and the group and outer steps if due.

    The equations are in the module's docstring.
    """
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    num_steps = state.num_steps + 1
    size = num_workers // num_groups
    is_due = timetables.is_due(num_steps, period, first_group_exchange)
    is_global = timetables.is_due(num_steps, period * global_period, first_exchange)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    stepped = state._replace(num_steps=num_steps, local_params=stacked.add(views, updates), opt_states=opt_states)

    # communicate, every H₁ steps: z_q = z_q + group(z_q - the mean of y^i in q), and at the end x^i = z_q
    def group_step(now: State) -> State:
        starts = stacked.take_slots(stacked.wide(now.group_params), workers // size)
        y = stacked.pool(now.local_params)
        deltas = _group_means(stacked.subtract(starts, y), num_groups)  # exactly 0 where nothing moved
        moves, new_states = stacked.update_optimizers(group_optimizer, deltas, now.group_opt_states, now.group_params)
        now = now._replace(group_params=stacked.add(now.group_params, moves), group_opt_states=new_states)
        now = stacked.if_due(is_global, outer_step, lambda same: same, now)
        return now._replace(local_params=stacked.unpool(stacked.take_slots(now.group_params, workers // size)))

    # every H₁ H₂ steps: w = w + outer(the mean of s_q - z_q), s_q = z_q = b z_q + (1 - b) w
    def outer_step(now: State) -> State:
        delta = stacked.worker_mean(stacked.subtract(now.base_params, now.group_params))
        move, opt_state = stacked.update_optimizer(outer_optimizer, delta, now.outer_opt_state, now.outer_params)
        w = stacked.add(now.outer_params, move)
        z = averagings.merged(merge, now.group_params, w)
        return now._replace(outer_params=w, outer_opt_state=opt_state, group_params=z, base_params=z)

    # apply; the first worker of each group also sends for its group
    new_state = stacked.if_due(is_due, group_step, lambda same: same, stepped, is_buffered=True)
    num_messages = is_due.astype(jnp.float32) + (is_global & (workers % size == 0)).astype(jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=8.0 * stacked.num_bytes(state.outer_params) * num_messages,
        shift=stacked.subtract(global_params(new_state), global_params(stepped)),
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
    is_plain: bool,
    num_groups: int,
    period: int,
    global_period: int,
    first_exchange: int | None = None,
    first_group_exchange: int | None = None,
    merge: float,
    num_workers: int,
) -> float | None:
    """Return a bound on the distance between the views and the global parameters.

    E‖x_t - v_t^i‖² <= α² (2 (1 - 1/G) (H₁ H₂ / (1 - b) - H₁) + 2 (1 - 1/n) (H₁ - 1))²
    M².

    A step that has not been averaged yet has weight 1 in its own row, and weight 1/n in
    x. Such a step contributes Σ_j |1/n - [i = j]| = 2 (1 - 1/n), and there are at most
    H₁ - 1 such steps.

    A step that has been averaged within its group has weight G/n in the rows of that
    group. Such a step contributes 2 (1 - 1/G), and there are at most H₁ H₂ - H₁ such
    steps.

    Every exchange between groups multiplies the differences between groups by b, and
    the outer optimiser moves all groups equally. So the older steps add H₁ H₂ b/(1 - b)
    to that count.

    Workers that push in different directions attain the bound.

    With a later first exchange, T replaces H₁ H₂ / (1 - b) if T is larger. Likewise,
    `first_group_exchange` replaces H₁.

    The result is None in these cases:

    - b = 1, because the groups then never learn from each other.
    - There are several groups, and their optimiser is not SGD of step size 1. Such an
      optimiser can drive the groups apart.
    - The inner optimiser is not SGD with a constant step size, or M is unknown.
    """
    del params
    if merge == 1 or (num_groups > 1 and not is_plain):
        return None
    group_steps = timetables.longest(period, first_group_exchange)
    global_steps = max(period * global_period / (1 - merge), first_exchange or 0)
    missing = 2 * (1 - 1 / num_groups) * (global_steps - group_steps) + 2 * (1 - 1 / num_workers) * (group_steps - 1)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    group_optimizer: optax.GradientTransformation | None = None,
    outer_optimizer: optax.GradientTransformation | None = None,
    num_groups: int | None = None,
    period: int = 4,
    global_period: int = 4,
    first_exchange: int | None = None,
    first_group_exchange: int | None = None,
    merge: float = 0.0,
) -> Algorithm:
    """Build hierarchical SGD with n workers in G groups.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 if the inner optimiser is plain SGD, in
            parameter / gradient units. A float, or an optax schedule over the steps of
            the run. Default 0.1.
        optimizer: an optax optimiser to use as the inner optimiser instead of plain
            SGD. Each worker has its own copy, and keeps its state between rounds.
        group_optimizer: an optax optimiser for the pseudo-gradients of a group. Default
            SGD with step size 1, which averages the group. Momentum both here and in
            `outer_optimizer` drives the groups apart.
        outer_optimizer: an optax optimiser for the pseudo-gradients of all groups.
            Default SGD with step size 0.7 and Nesterov momentum 0.9.
        num_groups: the number of groups G >= 1, a divisor of n. The workers of a group
            have consecutive indices. Default 2, or 1 if n is odd.
        period: the number of steps H₁ >= 1 between averagings within the groups.
        global_period: the number H₂ >= 1 of averagings within the groups per exchange
            between the groups.
        first_exchange: the step T >= 1 after which the groups first exchange with each
            other. Later exchanges follow every H₁ H₂ steps. Default H₁ H₂.
        first_group_exchange: the step after which each group first averages. It must be
            T, or a multiple of H₁ steps before T. Default the earliest such step.
        merge: the weight b in [0, 1] of a group's own parameters when the group
            receives the outer parameters. HALoS uses 0.75.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> import optax
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import hierarchical_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = hierarchical_sgd.build(
        ...     oracle, num_workers=4, step_size=0.5, period=1, global_period=2, outer_optimizer=optax.sgd(1.0)
        ... )
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [4.0], [8.0], [12.0]]))
        ...     print(state.local_params.ravel(), algorithm.global_params(state))
        [1. 1. 5. 5.] [3.]
        [4.5 4.5 4.5 4.5] [4.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    is_plain = group_optimizer is None
    group_optimizer = arguments.optimizer("group_optimizer", optax.sgd(1.0) if is_plain else group_optimizer)
    if outer_optimizer is None:
        outer_optimizer = optax.sgd(OUTER_STEP_SIZE, momentum=OUTER_DECAY, nesterov=True)
    outer_optimizer = arguments.optimizer("outer_optimizer", outer_optimizer)
    if num_groups is None:
        num_groups = 1 if num_workers % 2 else 2
    num_groups = arguments.integer("num_groups", num_groups, low=1, high=num_workers)
    if num_workers % num_groups:
        raise ValueError(f"num_groups = {num_groups} is not a divisor of num_workers = {num_workers}; it must be one")
    period = arguments.positive_integer("period", period)
    global_period = arguments.positive_integer("global_period", global_period)
    merge = arguments.zero_to_one("merge", merge)
    first_exchange = timetables.check(first_exchange)
    first_group_exchange = _check_group_exchange(first_group_exchange, first_exchange, period, global_period)
    levels = partial(_levels, size=num_workers // num_groups, every=period * global_period, first=first_exchange)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        group_optimizer=group_optimizer,
        outer_optimizer=outer_optimizer,
        num_groups=num_groups,
        period=period,
        first_exchange=first_exchange,
        first_group_exchange=first_group_exchange,
        global_period=global_period,
        merge=merge,
        step_size=size,
        is_plain=is_plain,
        communication=base.Communication(levels=levels, cycle=period * global_period),
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1, "global_period": 1, "outer_optimizer": optax.sgd(1.0)}

ROUTE = _routes.two_levels
INVARIANTS = (
    invariants.rounds("period", first="first_exchange", first_in_group="first_group_exchange", merge="merge"),
    _outer_steps.outer_steps.on("outer_params", "outer_opt_state", "group_params", "base_params", "group_opt_states"),
    invariants.optimizer_states("opt_states"),
    invariants.carried_states("group_opt_states", "group_optimizer"),
    invariants.carried_states("outer_opt_state", "outer_optimizer"),
)

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    (
        {"num_groups": 2, "period": 2, "global_period": 3, "outer_optimizer": optax.sgd(1.0)},
        lambda n: {"period": 2, "mixing": mixings.hierarchical(2, n // 2, every=3)},
    ),
)
"""Pairs of arguments with which this variant equals `cooperative_sgd`, row by row.

Each pair has the arguments of this variant, and a function that gives the arguments of
`cooperative_sgd` for n workers.
"""


def _check_group_exchange(
    requested: int | None, first_exchange: int | None, period: int, global_period: int
) -> int | None:
    """Check and return `first_group_exchange`, or return its default.

    Without T, the default is None, which stands for H₁.
    """
    first = timetables.check(requested, "first_group_exchange")
    if first is None:
        return None if first_exchange is None else (first_exchange - 1) % period + 1
    last = first_exchange or period * global_period
    if first > last or (last - first) % period:
        raise ValueError(
            f"first_group_exchange = {first} does not fit first_exchange = {last}; it must be that step, or a multiple "
            f"of period = {period} steps before it"
        )
    return first


def _levels(moment: Any, *, size: int, every: int, first: int | None) -> list[tuple[int, Array]]:
    """Return `Communication.levels`: an all-reduce in each group, then between groups.

    The first worker of each group takes part in the second all-reduce, and all workers
    wait for its result.
    """
    bits = moment.info.bits_sent
    is_first = moment.info.workers % size == 0
    between = jnp.where(is_first & timetables.is_due(moment.num_steps + 1, every, first), bits / 2, 0)
    return [(size, bits - between), (len(bits), between)]


def _group_means(rows: PyTree, num_groups: int) -> PyTree:
    """Return the mean of each group of consecutive rows: [n, ...] -> [G, ...]."""
    n = stacked.num_rows(rows)
    if sparse_matrices.is_sparse(n, num_groups * n):
        return jax.tree.map(partial(products.group_sums, np.full((num_groups, n // num_groups), num_groups / n)), rows)
    return stacked.pooled_sum(jnp.asarray(np.kron(np.eye(num_groups), np.full(n // num_groups, num_groups / n))), rows)
