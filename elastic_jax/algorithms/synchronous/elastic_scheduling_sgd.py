"""Elastic scheduling SGD: workers continue before a round is complete, and add late updates one step later.

    v_t^i     = y_t^i                           the view: everything received when the barrier opened, `received_params`
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`, sent to all
    R_t^i     = the part received when the barrier of worker i opens
    x_{t+1}   = x_t + (1/n) Σ_j u_t^j           the complete round, received before the next barrier opens
    y_{t+1}^i = x_{t+1} - (1/n) Σ_{j not in R_t^i} u_t^j                       over workers
    y_{t+1}^i = x_{t+1} - P_t^i (1/n) Σ_j u_t^j                                over layers, P_t^i: those not received
    with `substitute`, the worker's own update replaces each late one: u_t^j - u_t^i instead of u_t^j

View: the global parameters without the late updates, in the norm-bounded scheduler. In
the variance-bounded scheduler, the worker's own updates replace the late updates. No
update is more than one step late.

Global parameters: x_t, which every machine stores once the round is complete.

Optimiser: one per worker, acting on the worker's own gradients.

Limit: with a barrier that waits for everything, the method is synchronous SGD.

Source: Nadiradze, Markov, Chatterjee, Kungurtsev, Alistarh, Elastic Consistency, AAAI
2021, arXiv 2001.05918 (recalled), the elastic scheduler; the rule over layers comes
from the authors' public code.

Departures: a barrier's rule is evaluated when all norms of a round are known, whereas
the public code compares with a running sum. The order in which pieces arrive is part of
the barrier. The step size is folded into the messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import barriers as barrier_models, base, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import layers, worker_optimizers
from elastic_jax.algorithms.synchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, Pooled, PyTree, Stacked, StepSize, Undelivered

_EXTRA_COST = "each worker adds up its own selection of the n updates, those that are late for it"


class State(NamedTuple):
    """State of elastic scheduling SGD. Bytes: 4 + P + n * P + n * O + 4 * n."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Pooled[Params]
    """[...], parameter units. x_t, which contains all complete rounds."""
    received_params: Undelivered[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Each worker's view y_t^i.

    The view contains everything that worker i had received when its barrier opened.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    num_late: Stacked[Array]
    """int32[n]. Number of pieces of the last round that were late for each worker.

    A piece is late if it had not arrived when the worker continued.
    """


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: all machines have `params` [...]; nothing is late."""
    params = arguments.float_params("params", params)
    received = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        received_params=received,
        opt_states=stacked.init_optimizers(optimizer, received, key),
        num_late=jnp.zeros(num_workers, jnp.int32),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    barrier: barrier_models.Barrier,
    substitute: bool,
    num_workers: int,
    leaf_order: str = "forward",
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = y^i
    views = stacked.unpool(state.received_params)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: R^i, and the sum of the late updates
    order = partial(layers.order, oracle, state.params, data, leaf_order)
    is_late = ~layers.received(barrier, key_schedule, state.num_steps, updates, order)
    sent = stacked.pool(updates)
    late = (_late_workers if barrier.over == "workers" else _late_layers)(is_late, sent, substitute=substitute)

    # apply: x = x + (1/n) Σ u^j, y^i = x - (1/n) Σ of the late updates
    weights = jnp.full(num_workers, 1.0 / num_workers)
    new_params = stacked.add(state.params, stacked.weighted_sum(weights, sent))
    new_state = State(
        num_steps=state.num_steps + 1,
        params=new_params,
        received_params=jax.tree.map(lambda whole, part: whole[None] - part, new_params, late),
        opt_states=opt_states,
        num_late=jnp.sum(is_late, axis=1, dtype=jnp.int32),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=jnp.minimum(state.num_late, 1),
        bits_sent=8 * stacked.num_bytes(new_params),
    )


def global_params(state: State) -> Params:
    """Return x_t, the parameters after all complete rounds."""
    return state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    barrier: barrier_models.Barrier,
    substitute: bool,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² B².

    At most one round is late, and only the part of that round that the barrier does not
    wait for. See arXiv 2001.05918 (recalled), Table 1.

    Let q = (n - 1)/n. For barriers over layers, let s = √(σ²(1 - 1/n) + (2 L α q M)²).
    If all f_i are the same, then s >= ‖ḡ - g^i‖.

    B is the smallest known value in this table. The rows say whether late updates are
    absent from the view or substituted:

        absent, over workers   q M; β M if the barrier keeps the missing norm below a β-fraction
        absent, over layers    M; β M as above; c M + s if the late layers hold a c-fraction of the own norm
        substituted            2 q M; if all f_i are the same and α <= 1/(6 L q), also 1.5 q σ, half of the recalled
                               3 σ; over layers 1.061 √(1 - 1/n) σ

    Which updates are late may depend on the gradients, so the bounds count every update
    that could be late.

    The result is None if the optimiser is not SGD with a constant step size, or if the
    constants are unknown.
    """
    q = (num_workers - 1) / num_workers
    if barrier.missing_of_all == 0 or (num_workers == 1 and (substitute or barrier.over == "workers")):
        return 0.0
    if not isinstance(step_size, float):
        return None

    over_layers = barrier.over == "layers"
    second_moment = constants.grad_second_moment
    drift = None
    variance = constants.grad_variance
    if constants.heterogeneity == 0 and constants.smoothness is not None:
        drift = 2 * constants.smoothness * step_size * q  # times B: the maximum distance of ∇f at the views

    bounds = []
    if substitute:
        if second_moment is not None:
            bounds.append((2 * q) ** 2 * second_moment)
        if drift is not None and variance is not None and 3 * drift <= 1:
            bounds.append(9 / 8 * q * variance if over_layers else (1.5 * q) ** 2 * variance)
    elif second_moment is not None:
        bounds.append(min(1.0 if over_layers else q, barrier.missing_of_all) ** 2 * second_moment)
        if barrier.missing_of_own is not None and drift is not None and variance is not None:
            late_fraction = barrier.missing_of_own(len(jax.tree.leaves(params)))
            bounds.append((late_fraction * second_moment**0.5 + (variance * q + drift**2 * second_moment) ** 0.5) ** 2)
    return step_size**2 * min(bounds) if bounds else None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    barrier: barrier_models.Barrier | None = None,
    substitute: bool = False,
    leaf_order: str = "forward",
    own_optimizers: bool = False,
) -> Algorithm:
    """Build elastic scheduling SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        barrier: a barrier from `barriers`, which says what a worker waits for. By
            default a worker waits for half of the messages, in any order and with any
            norms. `own_norm_squared` is the paper's rule, as recalled, and
            `own_norm_sum` is the rule in the paper's code.
        substitute: whether a worker uses its own updates instead of the late updates.
        leaf_order: the order of the layers, "forward" or "names", as in
            `layerwise_straggler_sgd`. The order matters for a barrier at which layers
            arrive from the last to the first.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import barriers, oracles
        >>> from elastic_jax.algorithms import elastic_scheduling_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = elastic_scheduling_sgd.build(oracle, num_workers=2, step_size=0.5,
        ...     barrier=barriers.number(0.5))
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.views[:, 0], info.staleness, algorithm.global_params(state))
        [0. 0.] [0 0] [1.]
        [0.25 0.75] [1 1] [1.75]
        [1.1875 1.5625] [1 1] [2.0625]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    barrier = barrier_models.number(0.5) if barrier is None else barrier
    barrier = barrier_models.check_fits(barrier, num_workers=num_workers)
    arguments.flag("substitute", substitute)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        barrier=barrier,
        substitute=substitute,
        leaf_order=arguments.one_of("leaf_order", leaf_order, layers.ORDERS),
        step_size=size,
        communication=base.Communication(waits=partial(_waits, barrier=barrier), max_wait=1),
        extra_cost=_EXTRA_COST if barrier.over == "workers" else None,
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {"barrier": barrier_models.everything()}

ROUTE = _routes.barrier.on("num_late")
INVARIANTS = (invariants.optimizer_states("opt_states"),)

CORRECTED: Mapping[str, Any] = {"leaf_order": "names"}
"""Runs that were stored without `leaf_order` ordered the layers by their names."""


def _late_workers(is_late: Array, updates: PyTree, *, substitute: bool) -> PyTree:
    """Return (1/n) Σ_{j late} u^j for every worker i.

    With `substitute`, the sum is over u^j - u^i instead. The shapes are bool[n, n] and
    [n, ...] -> [n, ...].
    """
    n = is_late.shape[0]
    late = jnp.where(is_late, 1.0 / n, 0.0)
    if substitute:
        late = late - jnp.diag(jnp.sum(late, axis=1))
    return stacked.pooled_sum(late, updates)


def _late_layers(is_late: Array, updates: PyTree, *, substitute: bool) -> PyTree:
    """Return the late layers of the mean, P^i (1/n) Σ_j u^j, for every worker i.

    With `substitute`, the result is P^i ((1/n) Σ_j u^j - u^i). The shapes are
    bool[n, m] and [n, ...] -> [n, ...].
    """
    leaves, treedef = jax.tree.flatten(updates)
    means = jax.tree.leaves(stacked.worker_mean(updates))
    parts = []
    for layer, (leaf, mean) in enumerate(zip(leaves, means, strict=True)):
        late = mean[None] - leaf if substitute else jnp.broadcast_to(mean, leaf.shape)
        column = is_late[:, layer].reshape(-1, *[1] * (leaf.ndim - 1))
        parts.append(jnp.where(column, late, jnp.zeros((), leaf.dtype)))
    return jax.tree.unflatten(treedef, parts)


def _waits(moment: Any, *, barrier: barrier_models.Barrier) -> Array:
    """Return 0 for workers whose messages open the barrier, and 1 for late workers.

    A worker that has received any layer of the mean has waited for all workers.
    """
    received = barrier.received(base.split_key(moment.key).schedule, moment.num_steps, moment.info.updates)
    if barrier.over == "layers":
        received = jnp.broadcast_to(jnp.any(received, axis=1, keepdims=True), (received.shape[0],) * 2)
    return jnp.where(received, 0, 1)
