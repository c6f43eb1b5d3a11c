"""DecentLaM: decentralised momentum SGD without the bias that momentum adds if workers have non-IID data.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    p_{t+1}^i = β p_t^i + Σ_j W_ij (x_t^j + u_t^j) - x_t^i          `velocities`
    x_{t+1}^i = x_t^i + p_{t+1}^i
    uncorrected (DmSGD):
    p_{t+1}^i = β p_t^i + u_t^i
    x_{t+1}^i = Σ_j W_ij (x_t^j + p_{t+1}^j)

DecentLaM applies momentum to the complete step of gossip SGD, including the mixing. It
therefore has the same fixed points as gossip SGD with the step size α. DmSGD has the
fixed points of gossip SGD with the step size α/(1 - β).

View: the local parameters, which never become equal unless W = J.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate that follows heavy-ball
momentum: x_{t+1} = x_t + β p̄_t + ū_t. `shift` is β p̄_t.

Optimiser: one per worker, which computes the updates u^i. The momentum comes from β.

Limit: with W = J and β = 0, this is synchronous SGD.

Source: Yuan et al., DecentLaM, ICCV 2021, arXiv 2104.11981 (second hand).

Departures: velocities are in parameter units, whereas the source divides them by α.
When α changes, the source's old velocity therefore corresponds to the velocity here
times α_t/α_{t-1}.

Use DecentLaM for momentum with large batches and non-IID data, where the bias is larger
than the noise.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, communications, frozen, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of DecentLaM. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    velocities: Stacked[Params]
    """[n, ...], parameter units. Each worker's velocity p_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...], with velocity 0."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        velocities=stacked.zeros(local_params),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "velocities")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    topology: topologies.Topology,
    momentum: float,
    is_corrected: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one step on all n workers, following the module's equations in order."""
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    old_velocities = stacked.scale(momentum, state.velocities)

    # communicate and apply: p = β p + W (x + u) - x, x = x + p; or p = β p + u, x = W (x + p)
    if is_corrected:
        # W (x + u) - x = u - (I - W) (x + u)
        disagreement = topologies.differences(topology, stacked.add(views, updates))
        velocities = stacked.add(old_velocities, stacked.subtract(stacked.wide(updates), disagreement))
        local_params = stacked.add(views, velocities)
    else:
        velocities = stacked.add(old_velocities, updates)
        local_params = topologies.mix(topology, stacked.add(views, velocities))
    new_state = State(
        num_steps=state.num_steps + 1, local_params=local_params, velocities=velocities, opt_states=opt_states
    )
    messages = jnp.asarray(topologies.num_messages(topology), jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=8.0 * stacked.num_bytes(stacked.first(views)) * messages,
        shift=stacked.worker_mean(old_velocities),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of the workers' parameters, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    topology: topologies.Topology,
    momentum: float,
    is_corrected: bool,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)².

    The constant c sums the differences between workers that one gradient causes over
    time.

    After k + 1 steps, a gradient has moved the rows by R_k W, where R_0 = I,
    R_1 = W + β I and R_{k+1} = (W + β I) R_k - β R_{k-1}. So c = max_i Σ_k Σ_j |(R_k W
    (I - J))_ij|.

    For DmSGD, c is the constant of gossip SGD divided by 1 - β.

    The result is None if the optimiser is not SGD with a constant step size, if M is
    unknown, or if β is too large for W.
    """
    del params
    matrix = topology.mixing_matrix
    if is_corrected:
        missing = mixings.heavy_ball_spread(matrix, momentum)
    else:
        mixing = mixings.constant(topology)
        without_momentum = mixings.spread(mixing, period=1, num_workers=len(matrix))
        missing = None if without_momentum is None else without_momentum / (1 - momentum)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    momentum: float = 0.9,
    is_corrected: bool = True,
) -> Algorithm:
    """Build DecentLaM with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
            Constant gradients move x by α/(1 - β) times their mean in each step.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. Use an optimiser without momentum. A nonlinear optimiser, such as
            Adam, moves the fixed point and gives a warning.
        topology: a graph on n workers from `topologies`, with the mixing matrix W, or a
            function that builds the graph from n. The default is a ring.
        momentum: the momentum β, in [0, 1).
        is_corrected: True for DecentLaM. False for DmSGD, in which each worker has
            ordinary momentum.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import decentlam_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = decentlam_sgd.build(oracle, num_workers=4, step_size=0.5, momentum=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print(state.local_params[:, 0], algorithm.global_params(state))
        [ 6.  9. 12.  9.] [9.]
        [13. 18. 23. 18.] [18.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=topology,
        communication=communications.of_topology(topology),
        momentum=arguments.decay_factor("momentum", momentum),
        is_corrected=arguments.flag("is_corrected", is_corrected),
        step_size=size,
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {"topology": topologies.complete, "momentum": 0.0}

INVARIANTS = (invariants.own_params(), invariants.optimizer_states("opt_states"))
