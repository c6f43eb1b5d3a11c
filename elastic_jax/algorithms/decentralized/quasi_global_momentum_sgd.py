"""Gossip with quasi-global momentum: each worker's momentum follows its moves after mixing, and not its own gradients.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i - α β m_t^i       with `nesterov`: x_t^i + (1 + β) u_t^i - α β² m_t^i
    x_{t+1}^i = Σ_j W_ij y_t^j
    m_{t+1}^i = β m_t^i + (1 - β) (x_t^i - x_{t+1}^i)/α             `momenta`

With non-IID data, a momentum of local gradients pulls the workers further apart. The moves
include the neighbours' gradients, so m^i is closer to the global direction, at no cost in messages.

View: the local parameters, which never become equal unless W = J.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. `shift` is the mean of
y^i - x^i - u^i.

Optimiser: one per worker, which computes the updates u^i. The momentum comes from β.

Limit: with W = J and β = 0, this is synchronous SGD.

Source: Lin, Karimireddy, Stich, Jaggi, Quasi-Global Momentum, ICML 2021,
arXiv 2102.04761 (second hand), as the code of RelaySGD has it.

Departures: one β serves both the step and the average, as in that code. While α is 0,
m only decays.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, communications, duals, frozen, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of gossip with quasi-global momentum. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    momenta: Stacked[Params]
    """[n, ...], gradient units. Each worker's m_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...], with m = 0."""
    rows = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(jnp.zeros((), jnp.int32), rows, stacked.zeros(rows), stacked.init_optimizers(optimizer, rows, key))


@frozen.kept_in("local_params", "momenta")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    topology: topologies.Topology,
    momentum: float,
    nesterov: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one step on all n workers, following the module's equations in order."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    schedule = duals.step_size_of(step_size, optimizer, state.opt_states, state.local_params, follows_schedule=True)
    alpha = duals.step_size_now(schedule, state.num_steps)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i - α β m^i
    losses, grads = oracle(stacked.worker_keys(base.split_key(key).samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    ahead = duals.times(alpha, stacked.scale(-momentum, state.momenta))
    if nesterov:
        ahead = stacked.scale(momentum, stacked.add(ahead, updates))
    y = stacked.add(stacked.wide(views), stacked.add(ahead, updates))

    # communicate: x_{t+1} - x_t = W y - x_t, not yet rounded, since m would amplify the rounding of half precision
    moves = stacked.subtract(topologies.mix(topology, y), views)

    # apply: m = β m + (1 - β) (x_t - x_{t+1})/α
    x = stacked.add(views, moves)
    momenta = stacked.add(stacked.scale(momentum, state.momenta), stacked.scale(momentum - 1, duals.over(moves, alpha)))
    messages = jnp.asarray(topologies.num_messages(topology), jnp.float32)
    return State(state.num_steps + 1, x, momenta, opt_states), base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        shift=stacked.worker_mean(ahead),
        bits_sent=8.0 * stacked.num_bytes(stacked.first(views)) * messages,
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of the workers' parameters, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, topology: topologies.Topology, momentum: float
) -> float | None:
    """Return the bound of `gossip_sgd` if β = 0.

    With momentum the result is None: we know no bound, since mixing feeds back into m.
    """
    del params
    n = len(topology.mixing_matrix)
    missing = mixings.spread(mixings.constant(topology), period=1, num_workers=n) if momentum == 0 else None
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    momentum: float = 0.9,
    nesterov: bool = False,
) -> Algorithm:
    """Build gossip with quasi-global momentum on n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. Use one without momentum. A nonlinear one, such as Adam, gives a warning.
        topology: a graph on n workers from `topologies`, with the mixing matrix W, or a
            function that builds the graph from n. The default is a ring.
        momentum: the momentum β, in [0, 1).
        nesterov: whether the local step takes Nesterov's form, as in RelaySGD's tables.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import quasi_global_momentum_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = quasi_global_momentum_sgd.build(oracle, num_workers=4, step_size=0.5, momentum=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print(f"{algorithm.global_params(state)[0]:.2f}")
        9.00
        15.75
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        step_size=size,
        topology=topology,
        momentum=arguments.decay_factor("momentum", momentum),
        nesterov=arguments.flag("nesterov", nesterov),
        communication=communications.of_topology(topology),
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {"topology": topologies.complete, "momentum": 0.0}

INVARIANTS = (invariants.own_params(), invariants.optimizer_states("opt_states"))
