"""Crash SGD: synchronous SGD in which workers crash one by one, and the others continue without them.

    v_t^i     = y_t^i                           the view: what worker i has received
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_{t+1}^i = y_t^i + (1/n) Σ_{j in R_t^i} u_t^j
                                                R_t^i: senders whose messages reach i in step t, and i
    x_{t+1}   = x_t + (1/n) Σ_{j in H_t} u_t^j  H_t: workers whose update reaches a survivor

View: the worker's own copy of the parameters. If the last update of a crashed worker
did not reach this worker, the view misses that update permanently. With substitution,
the worker's own update from the same step replaces the missing update. Lost messages do
not count as late, so the staleness is 0.

Global parameters: x_t, a virtual iterate that the state stores. It contains every
update that reached at least one worker that survived that step. With substitution, x_t
contains all updates of the workers that were alive.

Optimiser: one per worker, acting on the worker's own gradients.

Limit: without crashes, the method is synchronous SGD.

Source: Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
synchronous message passing with crash faults, in its norm-bounded and its
variance-bounded (substitution) form.

Departures: survivors notice a crash immediately. A gradient that no survivor received
counts as never computed. The exception is substitution, where every survivor has
replaced that gradient.

Options: let A_t be the workers that are alive at the start of step t. With
`substitute`, the updates are

    y_{t+1}^i = y_t^i + (1/n) Σ_{j in R_t^i} u_t^j + (1/n) (|A_t| - |R_t^i|) u_t^i      own updates stand in
    x_{t+1}   = x_t + (1/n) Σ_{j in A_t} u_t^j
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import base, crashes as crash_models, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import worker_optimizers
from elastic_jax.algorithms.synchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, Pooled, PyTree, Stacked, StepSize, Undelivered

_FEW = 32
"""The largest n for which n sums of n updates cost less than a `cond` to avoid them."""
_EXTRA_COST = "in a step with a crash, each survivor adds up its own selection of the n updates"


class State(NamedTuple):
    """State of crash SGD. Bytes: 4 + P + n * (1 + P + O)."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Pooled[Params]
    """[...], parameter units. The global parameters x_t, a virtual iterate."""
    is_alive: Stacked[Array]
    """bool[n]. Whether each worker is still running."""
    received_params: Undelivered[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Each worker's own copy y_t^i of the parameters.

    The copy contains every update that worker i has received.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: every worker is alive and starts from `params` [...]."""
    params = arguments.float_params("params", params)
    received_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        is_alive=jnp.ones(num_workers, bool),
        received_params=received_params,
        opt_states=stacked.init_optimizers(optimizer, received_params, key),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    crashes: crash_models.CrashModel,
    substitute: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of the live workers, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    is_alive = state.is_alive

    # read: v^i = y^i; the row of a crashed worker is x
    held = stacked.where_rows(is_alive, state.received_params, stacked.broadcast(state.params, num_workers))
    views = stacked.unpool(held)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    losses, grads, updates = stacked.only_rows(is_alive, (losses, grads, updates))

    # communicate: R^i, for surviving i only; H, or A with substitution
    is_dying, reaches = crashes.draw(key_schedule, state.num_steps, is_alive)
    is_survivor = is_alive & ~is_dying
    hears = is_survivor[:, None] & (is_survivor[None, :] | (is_alive & is_dying)[None, :] & reaches)
    is_generated = is_alive if substitute else jnp.any(hears, axis=0)

    # apply: y^i = y^i + (1/n) Σ_{R^i} u^j + (1/n) (|A| - |R^i|) u^i, x = x + (1/n) Σ_{H or A} u^j
    shares = jnp.where(hears, 1.0 / num_workers, 0.0)
    if substitute:
        num_missing = jnp.where(is_survivor, jnp.sum(is_alive[None, :] & ~hears, axis=1), 0)
        shares = shares + jnp.diag(num_missing.astype(shares.dtype) / num_workers)
    weights = jnp.where(is_generated, 1.0 / num_workers, 0.0)
    used = stacked.pool(stacked.only_rows(is_generated, updates))
    change = stacked.weighted_sum(weights, used)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, change),
        is_alive=is_survivor,
        received_params=_receive(state.received_params, shares, used, change, has_crash=jnp.any(is_dying)),
        opt_states=stacked.where_rows(is_alive, opt_states, state.opt_states),
    )
    return new_state, base.info(
        workers=jnp.where(is_alive, workers, -1),
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=jnp.where(is_alive, 8.0 * stacked.num_bytes(state.params), 0.0),
    )


def _receive(rows: PyTree, shares: Array, updates: PyTree, change: Params, *, has_crash: Array) -> PyTree:
    """Return y^i + Σ_j shares^ij u^j, [n, ...].

    In a step without a crash, the sum equals `change` for every survivor.
    """

    def per_worker_sums() -> PyTree:
        return stacked.pooled_sum(shares, updates)

    def shared_sum() -> PyTree:
        return stacked.only_rows(jnp.any(shares > 0, axis=1), stacked.broadcast(change, len(shares)))

    return stacked.add(
        rows, per_worker_sums() if len(shares) <= _FEW else lax.cond(has_crash, per_worker_sums, shared_sum)
    )


def global_params(state: State) -> Params:
    """Return x_t, which contains all updates that reached a survivor.

    With substitution, x_t contains all updates.
    """
    return state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    crashes: crash_models.CrashModel,
    substitute: bool,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² (f/n)² M² for at most f crashes.

    With substitution, the bound is α² times (2 f M / n)² or (1.5 σ f / n)². If both
    values are known, the smaller value is returned.

    A worker's gradient can fail to reach the others only in the step in which the
    worker crashes. So at most f gradients are missing, and they are missing
    permanently.

    With substitution, at most f differences of two gradients are missing instead. Each
    difference has norm at most 2 M in L².

    Now assume identical workers (ζ = 0), a crash schedule that does not depend on the
    samples, and α <= n / (6 L f). Each difference is then at most √(2σ² + 4 L² α² B²),
    which gives B <= 1.5 σ f / n. This is the bound in arXiv 2001.05918 (recalled),
    Table 1, with 1.5 instead of the paper's 3.

    The result is None if the optimiser is not SGD with a constant step size, or if the
    constants are unknown.
    """
    del params
    lost = crashes.max_crashes / num_workers
    if lost == 0:
        return 0.0
    if not isinstance(step_size, float):
        return None

    bounds = []
    if constants.grad_second_moment is not None:
        bounds.append((1 + substitute) ** 2 * constants.grad_second_moment)
    smoothness = constants.smoothness
    variance = constants.grad_variance
    is_identical = constants.heterogeneity == 0 and not crashes.is_adaptive
    if substitute and is_identical and smoothness is not None and variance is not None:  # noqa: SIM102
        if 6 * step_size * smoothness * lost <= 1:
            bounds.append(1.5**2 * variance)
    return (step_size * lost) ** 2 * min(bounds) if bounds else None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    crashes: crash_models.CrashModel | None = None,
    substitute: bool = False,
    own_optimizers: bool = False,
) -> Algorithm:
    """Build synchronous SGD with n workers that can crash.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1 at the start.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        crashes: a model from `crashes` with at most n - 1 crashes. The default allows
            one crash, with probability 0.05 per worker and step.
        substitute: whether a worker uses its own update instead of each update that it
            does not receive.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import crashes, oracles
        >>> from elastic_jax.algorithms import crash_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = crash_sgd.build(oracle, num_workers=4, step_size=0.5, crashes=crashes.worst(1))
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [1.0], [2.0], [5.0]]))
        ...     print(info.workers, state.received_params[:, 0], algorithm.global_params(state))
        [0 1 2 3] [1.    0.375 0.375 0.   ] [1.]
        [ 0  1  2 -1] [1.15625 0.53125 0.53125 0.     ] [1.15625]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    if crashes is None:
        crashes = crash_models.random(min(1, num_workers - 1), rate=0.05)
    num_workers = crash_models.check_fits(crashes, num_workers=num_workers)
    arguments.flag("substitute", substitute)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        crashes=crashes,
        substitute=substitute,
        step_size=size,
        extra_cost=_EXTRA_COST,
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {"crashes": crash_models.none()}

ROUTE = _routes.crashes.on("is_alive")
INVARIANTS = (invariants.budget("is_alive", "crashes"), invariants.optimizer_states("opt_states"))
