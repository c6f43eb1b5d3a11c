"""Lossy SGD: synchronous SGD over a network that drops messages, which are sent again or permanently lost.

    v_t^i       = y_t^i                         the view: everything that worker i received
    g_t^i       = g_i(v_t^i, ξ_t^i)             `grads`
    u_t^i       = -α g_t^i                      `updates`
    P̂^ij        = P_t^ij + u_t^j                what j still has to send to i: dropped updates go with the next one
    y_{t+1}^i   = y_t^i + (1/n) Σ_{j in R} P̂^ij R = R_t^i: workers whose channel to i works, and i
    P_{t+1}^ij  = 0 if j in R, else P̂^ij        `pendings`
    x_t         = y_t^i + (1/n) Σ_j P_t^ij      the same for every i

View: the worker's own copy of the parameters, which misses the dropped messages. With
substitution, the worker's own updates from the same steps replace the dropped messages,
until those messages arrive or permanently. Staleness is the age of the oldest missing
message that will still arrive. Lost messages do not count.

Global parameters: x_t, a virtual iterate that contains all updates. With `piggyback`,
x_t is what a worker would have if all pending messages were delivered. Without
`piggyback`, the state stores x_t.

Optimiser: one per worker, acting on the worker's own gradients.

Limit: without drops, the method is synchronous SGD.

Source: Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
synchronous message passing with message drops, in its norm-bounded and its
variance-bounded (substitution) form.

Departures: a dropped message is sent again with the next message, unless
`piggyback=False`. Senders know which messages were delivered. For the count of bits, a
worker sends one message to all receivers that have no pending updates, and a separate
message to each other receiver.

Options: with `substitute`, a worker's own updates replace the updates that are pending:

    v_t^i       = y_t^i + (1/n) Σ_j S_t^ij
    S_{t+1}^ij  = 0 if j in R, else S_t^ij + u_t^i              `stand_ins`

Without `piggyback`, undelivered updates are lost:

    y_{t+1}^i   = y_t^i + (1/n) Σ_{j in R} u_t^j + (1 - |R|/n) u_t^i        the last term with `substitute`
    x_{t+1}     = x_t + (1/n) Σ_j u_t^j
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, drops as drop_models, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import worker_optimizers
from elastic_jax.algorithms.synchronous import _routes
from elastic_jax.base import (
    Algorithm,
    Constants,
    Info,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Stacked,
    StepSize,
    Substituted,
    Undelivered,
)


class State(NamedTuple):
    """State of lossy SGD.

    Bytes: 4 + n * (P + O + 4 * n) + (piggyback == 0) * P +
    piggyback * (1 + substitute) * n * n * P.
    """

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Pooled[Params]
    """[...], parameter units. The virtual iterate x_t; () with `piggyback`."""
    received_params: Undelivered[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Each worker's own copy y_t^i of the parameters.

    The copy contains every update that worker i has received.
    """
    pendings: Pooled[Stacked[PyTree]]
    """[n receiver, n sender, ...], parameter units. The pending updates P_t^ij.

    P_t^ij is what worker j still has to send to worker i. The field is () without
    `piggyback`.
    """
    stand_ins: Substituted[Pooled[Stacked[PyTree]]]
    """[n receiver, n sender, ...], parameter units. The substituted updates S_t^ij.

    Worker i uses S_t^ij instead of the pending updates of worker j. The field is ()
    unless both `piggyback` and `substitute` are set.
    """
    num_missing: Stacked[Array]
    """int32[n receiver, n sender]. Number of messages from j that worker i is missing."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    piggyback: bool,
    substitute: bool,
    num_workers: int,
) -> State:
    """Return the initial state: all workers have `params` [...]; nothing is missing."""
    params = arguments.float_params("params", params)
    received_params = stacked.broadcast(params, num_workers)
    zeros = stacked.broadcast(stacked.zeros(received_params, is_wide=False), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=() if piggyback else params,
        received_params=received_params,
        pendings=zeros if piggyback else (),
        stand_ins=jax.tree.map(jnp.copy, zeros) if piggyback and substitute else (),
        num_missing=jnp.zeros((num_workers, num_workers), jnp.int32),
        opt_states=stacked.init_optimizers(optimizer, received_params, key),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    drops: drop_models.DropModel,
    piggyback: bool,
    substitute: bool,
    max_missing: int | None,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    keys = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = y^i + (1/n) Σ_j S^ij
    views = state.received_params
    if piggyback and substitute:
        views = stacked.add(views, jax.vmap(stacked.worker_mean)(state.stand_ins))
    views = stacked.unpool(views)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: R^i, with at most `max_missing` drops
    is_delivered = drops.draw(keys.schedule, state.num_steps, num_workers)
    is_delivered = _limit_drops(is_delivered, state.num_missing, piggyback=piggyback, max_missing=max_missing)
    num_messages = _num_messages(state.num_missing).astype(jnp.float32) if piggyback else 1.0

    # apply: y^i = y^i + (1/n) Σ_R u^j, and what was dropped is sent again or lost
    deliver = _deliver_or_queue if piggyback else _deliver_or_lose
    new_state = deliver(state, stacked.pool(updates), is_delivered, substitute=substitute)
    return new_state._replace(num_steps=state.num_steps + 1, opt_states=opt_states), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        staleness=jnp.max(state.num_missing, axis=1) if piggyback else None,
        bits_sent=8.0 * stacked.num_bytes(stacked.first(views)) * num_messages,
    )


def _deliver_or_queue(state: State, updates: PyTree, is_delivered: Array, *, substitute: bool) -> State:
    """Deliver the updates whose channels work, and queue the other updates.

    Delivery sets y^i = y^i + (1/n) Σ_R (P^ij + u^j). For j outside R, P^ij = P^ij + u^j
    and S^ij = S^ij + u^i.
    """
    shares = jnp.where(is_delivered, 1.0 / len(is_delivered), 0.0)
    # two sums, so that P^ij + u^j is computed only once, to be stored
    resent = jax.vmap(stacked.weighted_sum)(shares, state.pendings)
    sent = stacked.pooled_sum(shares, updates)
    pendings = jax.tree.map(lambda old, new: old + new[None], state.pendings, updates)
    stand_ins = jax.tree.map(lambda old, new: old + new[:, None], state.stand_ins, updates) if substitute else ()
    return state._replace(
        received_params=stacked.add(state.received_params, stacked.add(resent, sent)),
        pendings=_mask_channels(~is_delivered, pendings),
        stand_ins=_mask_channels(~is_delivered, stand_ins),
        num_missing=jnp.where(is_delivered, 0, state.num_missing + 1),
    )


def _deliver_or_lose(state: State, updates: PyTree, is_delivered: Array, *, substitute: bool) -> State:
    """y^i = y^i + (1/n) Σ_R u^j + (1 - |R|/n) u^i, x = x + (1/n) Σ_j u^j."""
    n = len(is_delivered)
    shares = jnp.where(is_delivered, 1.0 / n, 0.0)
    own_shares = jnp.diag(jnp.sum(1.0 / n - shares, axis=1)) if substitute else 0.0
    return state._replace(
        params=stacked.add(state.params, stacked.worker_mean(updates)),
        received_params=stacked.add(state.received_params, stacked.pooled_sum(shares + own_shares, updates)),
        num_missing=jnp.where(is_delivered, state.num_missing, state.num_missing + 1),
    )


def global_params(state: State, *, piggyback: bool) -> Params:
    """Return x_t, which contains all updates.

    With `piggyback`, x_t = y_t^0 + (1/n) Σ_j P_t^0j. Worker 0 would have these
    parameters if every message were delivered.
    """
    if not piggyback:
        return state.params
    return stacked.add(stacked.first(state.received_params), stacked.worker_mean(stacked.first(state.pendings)))


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    drops: drop_models.DropModel,
    piggyback: bool,
    substitute: bool,
    max_missing: int | None,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² E[K²] M² / n².

    K is the number of messages that are missing from a view. E[K²] is bounded in three
    cases:

    - With `max_missing` = f, K <= f.
    - With `piggyback` and at most h consecutive drops, K <= (n - 1) h.
    - With `piggyback` and independent drops of rate q, the number of consecutive drops
      is geometric. Then E[K²] = ((n - 1) q + (n - 1)² q²) / (1 - q)², and the bound
      holds on average over the schedules.

    With substitution, K differences of two gradients are missing instead. So 4 E[K²] M²
    replaces E[K²] M².

    Now also assume identical workers (ζ = 0), K <= k, a schedule that does not depend
    on the samples, and α <= n / (6 L k). Then 1.5² k² σ² replaces E[K²] M². The
    constant is 1.5 instead of the 3 in arXiv 2001.05918 (recalled), Table 1.

    The result is the smallest known bound. It is None if the optimiser is not SGD with
    a constant step size, or if the constants are unknown. It is also None if messages
    are lost and `max_missing` is not set, because ‖x_t - v_t‖ then grows without limit.
    """
    del params
    others = num_workers - 1
    limits = [] if max_missing is None else [max_missing]
    if drops.rate == 0 or others == 0:
        limits.append(0)
    if piggyback and drops.max_consecutive is not None:
        limits.append(others * drops.max_consecutive)
    squares = [float(limit) ** 2 for limit in limits]
    if piggyback and drops.rate is not None:
        squares.append((others * drops.rate + (others * drops.rate) ** 2) / (1 - drops.rate) ** 2)
    if min(squares, default=1.0) == 0:
        return 0.0
    if not isinstance(step_size, float):
        return None

    bounds = []
    if squares and constants.grad_second_moment is not None:
        bounds.append((1 + substitute) ** 2 * min(squares) * constants.grad_second_moment)
    smoothness = constants.smoothness
    variance = constants.grad_variance
    is_identical = constants.heterogeneity == 0 and not drops.is_adaptive
    if limits and substitute and is_identical and smoothness is not None and variance is not None:  # noqa: SIM102
        if 6 * step_size * smoothness * min(limits) <= num_workers:
            bounds.append((1.5 * min(limits)) ** 2 * variance)
    return (step_size / num_workers) ** 2 * min(bounds) if bounds else None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    drops: drop_models.DropModel | None = None,
    piggyback: bool = True,
    substitute: bool = False,
    max_missing: int | None = None,
    own_optimizers: bool = False,
) -> Algorithm:
    """Build synchronous SGD with n workers, over channels that drop messages.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        drops: a model from `drops`. By default, each message is dropped with
            probability 0.1.
        piggyback: whether undelivered updates are sent with the next message. Otherwise
            they are lost.
        substitute: whether a worker uses its own updates instead of the missing
            updates.
        max_missing: the largest number f >= 0 of messages that can be missing from a
            view. Further drops do not happen. Without `piggyback`, f is the number of
            messages that a receiver can lose in the whole run. Default no limit.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import drops, oracles
        >>> from elastic_jax.algorithms import lossy_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = lossy_sgd.build(oracle, num_workers=2, step_size=0.5, drops=drops.alternating())
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(2):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(state.received_params[:, 0], state.pendings[..., 0].tolist(), algorithm.global_params(state))
        [0.25 0.75] [[0.0, 1.5], [0.5, 0.0]] [1.]
        [1.75 1.75] [[0.0, 0.0], [0.0, 0.0]] [1.75]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    drops = drop_models.random(0.1) if drops is None else drops
    num_workers = drop_models.check_fits(drops, num_workers=num_workers)
    arguments.flag("piggyback", piggyback)
    arguments.flag("substitute", substitute)
    if max_missing is not None:
        max_missing = arguments.integer("max_missing", max_missing, low=0)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        drops=drops,
        piggyback=piggyback,
        substitute=substitute,
        max_missing=max_missing,
        step_size=size,
        extra_cost="each worker adds up its own selection of the n updates, those that were not dropped on their way",
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {"drops": drop_models.none()}

ROUTE = _routes.drops.on("num_missing", "pendings")
INVARIANTS = (invariants.budget("num_missing", "max_missing"), invariants.optimizer_states("opt_states"))


def _limit_drops(is_delivered: Array, num_missing: Array, *, piggyback: bool, max_missing: int | None) -> Array:
    """Return which messages are delivered, bool[n, n].

    A drop does not happen if it would take its receiver beyond `max_missing`.
    """
    if max_missing is None:
        return is_delivered
    if piggyback:
        num_after = jnp.cumsum(jnp.where(is_delivered, 0, num_missing + 1), axis=1)
    else:
        num_after = jnp.sum(num_missing, axis=1, keepdims=True) + jnp.cumsum(~is_delivered, axis=1)
    return is_delivered | (num_after > max_missing)


def _num_messages(num_missing: Array) -> Array:
    """Return the number of messages that each worker sends, int32[n].

    One message goes to all receivers with nothing pending, and a separate message goes
    to each other receiver.
    """
    is_other = ~jnp.eye(num_missing.shape[0], dtype=bool)
    num_pending = jnp.sum((num_missing > 0) & is_other, axis=0, dtype=jnp.int32)
    return num_pending + jnp.any((num_missing == 0) & is_other, axis=0).astype(jnp.int32)


def _mask_channels(is_kept: Array, rows: PyTree) -> PyTree:
    """Return rows [n, n, ...] where `is_kept`, bool[n, n], else 0."""
    return jax.tree.map(
        lambda leaf: jnp.where(is_kept.reshape(*is_kept.shape, *[1] * (leaf.ndim - 2)), leaf, jnp.zeros_like(leaf)),
        rows,
    )
