"""EF21: workers send compressed corrections to the server's estimates of their gradients.

    v_t^i     = x_t                                     the view
    g_t^i     = g_i(v_t^i, ξ_t^i)                       `grads`
    m_{t+1}^i = β m_t^i + (1 - β) g_t^i                 β = 0: EF21; β > 0: EF21-SGDM
    ĝ_{t+1}^i = ĝ_t^i + C(m_{t+1}^i - ĝ_t^i)            `grad_estimates`; C(...) is sent
    u_t^i     = -α ĝ_{t+1}^i                            `updates`
    x_{t+1}   = x_t + (1/n) Σ_i u_t^i                   the global step

The error feedback of `synchronous_sgd` stores what was not sent, whereas EF21 stores
estimates of the gradients. With heterogeneous data and exact gradients, EF21 reaches
the optimum, but the error feedback of `synchronous_sgd` stops at a distance
proportional to α. With noisy gradients, choose β near 1.

View: x_t, without staleness.

Global parameters: x_t, stored at the server.

Optimiser: a single optimiser at the server, acting on the mean of the estimates ĝ^i.

Limit: with β = 0 and a lossless compressor, the method is synchronous SGD.

Source: Richtárik, Sokolov, Fatkhullin, EF21, NeurIPS 2021,
arXiv 2106.05203 (second hand); Fatkhullin, Tyurin, Richtárik, Momentum Provably
Improves Error Feedback!, NeurIPS 2023, arXiv 2305.15155 (second hand).

Departures: this variant starts from ĝ_0 = m_0 = 0. For β = 0, that is EF21 with a
compressed first estimate, ĝ_1 = C(g_0). The authors' experiments start from the
uncompressed gradient. EF21-SGDM initialises m with a gradient, whereas here the first m
is (1 - β) times a gradient.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import communications
from elastic_jax.base import Algorithm, Constants, Info, NotInViews, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of EF21. Bytes: 4 + P + O + n * P + n * P * (momentum > 0)."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    grad_estimates: NotInViews[Stacked[Params]]
    """[n, ...], gradient units. The server's estimate ĝ_t^i of each gradient."""
    mean_grads: Stacked[PyTree]
    """[n, ...], gradient units. Each worker's momentum m_t^i; () if β = 0."""


def init(
    key: Array, params: Params, *, optimizer: optax.GradientTransformation, momentum: float, num_workers: int
) -> State:
    """Return the initial state: the server has `params` [...]; all estimates are 0."""
    params = arguments.float_params("params", params)
    zeros = stacked.broadcast(stacked.zeros(params, is_wide=False), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        grad_estimates=zeros,
        mean_grads=stacked.broadcast(stacked.zeros(params), num_workers) if momentum > 0 else (),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    momentum: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i), m^i = β m^i + (1 - β) g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    means = grads
    if momentum > 0:
        means = stacked.add(stacked.scale(momentum, state.mean_grads), stacked.scale(1.0 - momentum, grads))

    # communicate: ĝ^i = ĝ^i + C(m^i - ĝ^i)
    keys = stacked.worker_keys(key_messages, workers)
    corrections = compressors.compress_rows(compressor, keys, stacked.subtract(means, state.grad_estimates))
    estimates = stacked.add(state.grad_estimates, corrections)

    # apply: x = x - α (1/n) Σ_i ĝ^i
    weights = jnp.full(num_workers, 1.0 / num_workers)
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, estimates, weights, state.opt_state, state.params, losses
    )
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, update),
        opt_state=opt_state,
        grad_estimates=estimates,
        mean_grads=means if momentum > 0 else (),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=float(compressor.bits(state.params)),
        shift=shift,
    )


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float:
    """Return 0 for every step size, because all gradients are computed at x_t."""
    del constants, params, step_size
    return 0.0


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    compressor: compressors.Compressor | None = None,
    momentum: float = 0.0,
) -> Algorithm:
    """Build EF21 with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the estimates ĝ^i.
        compressor: the compressor C, a contraction from `compressors` such as
            `compressors.top_k(0.01)`. Default no compression. Wrap an unbiased
            compressor in `compressors.contracted`, or the method diverges.
        momentum: the momentum β in [0, 1) that is applied to each worker's gradients
            before compression. Use 0.9 or more for noisy gradients.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import compressors, oracles
        >>> from elastic_jax.algorithms import ef21_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = ef21_sgd.build(oracle, num_workers=2, step_size=0.5, compressor=compressors.top_k(0.5))
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(2)), jnp.array([[8.0, 4.0], [0.0, 16.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print(state.grad_estimates.tolist(), state.params)
        [[-8.0, 0.0], [0.0, -16.0]] [2. 4.]
        [[-6.0, 0.0], [0.0, -12.0]] [3.5 7. ]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    compressor = compressors.check(compressor)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        update_rule="computed from estimates of the gradients",
        optimizer=optimizer,
        compressor=compressor,
        communication=communications.of_compressor(compressor),
        momentum=arguments.decay_factor("momentum", momentum),
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"compressor": compressors.identity(), "momentum": 0.0}

ROUTE = routes.fresh
INVARIANTS = (invariants.carried_states("opt_state"),)

EXACT: tuple[Mapping[str, Any], ...] = (
    {"compressor": compressors.top_k(0.5)},
    {"compressor": compressors.top_k(0.5), "momentum": 0.9},
)
"""Arguments with which exact gradients lead to the optimum on heterogeneous data."""
