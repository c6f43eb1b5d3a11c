"""Gradient tracking (DSGT): gossip in which each worker also tracks the mean gradient, and takes its steps along it.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`; `updates` are -α g_t^i
    adapt first:
    y_t^i     = Σ_j W_ij (y_{t-1}^j + g_t^j - g_{t-1}^j)            `trackers`, with y_{-1} = g_{-1} = 0
    x_{t+1}^i = Σ_j W_ij (x_t^j - α y_t^j)
    combine first:
    y_t^i     = Σ_j W_ij y_{t-1}^j + g_t^i - g_{t-1}^i
    x_{t+1}^i = Σ_j W_ij x_t^j - α y_t^i
    half: y as in "combine first", x as in "adapt first"

The trackers satisfy Σ_i y_t^i = Σ_i g_t^i at every step, so x_{t+1} = x_t - α (1/n) Σ_i
g_t^i.

View: the local parameters. They differ while gradients are noisy, and become equal if
gradients are exact.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. W is doubly stochastic, so
mixing does not change x.

Optimiser: one per worker, which uses the tracker as its gradient. The reported
`updates` are computed from g^i alone. `shift` is the mean difference between the
trackers' updates and the reported updates, which is 0 for plain SGD.

Limit: with W = J, adapting first, this is synchronous SGD.

Source: Pu, Nedić, Distributed Stochastic Gradient Tracking Methods, 2018,
arXiv 1805.11454 (recalled), whose order is `order="half"`: x_{t+1} = W (x_t - α y_t),
y_{t+1} = W y_t + g_{t+1} - g_t, with y_0 = g_0.

Departures: workers adapt first by default, which allows the largest steps on every
graph. The first tracker is then W g_0.

Use gradient tracking if workers have non-IID data. On such data, `gossip_sgd` stops at
a distance from the optimum that is proportional to α. Gradient tracking sends twice as
many bits as `exact_diffusion_sgd`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, communications, frozen
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed

ORDERS = ("adapt_first", "half", "combine_first")


class State(NamedTuple):
    """State of gradient tracking. Bytes: 4 + n * (3 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    trackers: Stacked[Params]
    """[n, ...], gradient units. Each worker's estimate y_{t-1}^i of the mean gradient."""
    old_grads: Stacked[Params]
    """[n, ...], gradient units. Each worker's previous gradient g_{t-1}^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...], and all trackers are 0."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        trackers=stacked.zeros(local_params),
        old_grads=stacked.zeros(local_params, is_wide=False),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    topology: topologies.Topology,
    order: str,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one step on all n workers, following the module's equations in order."""
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i)
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)

    # communicate: y = W (y + g - g'), or W y + g - g'; then x = W (x - α y), or W x - α y
    changes = stacked.subtract(grads, state.old_grads)
    if order == "adapt_first":
        trackers = topologies.mix(topology, stacked.add(state.trackers, changes))
    else:
        trackers = stacked.add(topologies.mix(topology, state.trackers), changes)
    directions = stacked.like(trackers, views)
    moves, opt_states = stacked.update_optimizers(optimizer, directions, state.opt_states, views, losses)
    if order == "combine_first":
        local_params = stacked.add(topologies.mix(topology, views), moves)
    else:
        local_params = topologies.mix(topology, stacked.add(views, moves))

    # apply
    new_state = State(
        num_steps=state.num_steps + 1,
        local_params=local_params,
        trackers=trackers,
        old_grads=jax.tree.map(lambda leaf, like: leaf.astype(like.dtype), grads, state.old_grads),
        opt_states=opt_states,
    )
    updates, _ = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    messages = jnp.asarray(topologies.num_messages(topology), jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=float(_message_bits(stacked.first(views))) * messages,
        shift=stacked.worker_mean(stacked.subtract(moves, updates)),
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of the workers' parameters, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, topology: topologies.Topology, order: str
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)².

    The constant c comes from `mixings.corrected_spread`. The result is None if the
    optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    matrix = topology.mixing_matrix
    first = {"adapt_first": matrix @ matrix, "half": matrix, "combine_first": np.eye(len(matrix))}[order]
    return bounds.of_missing_updates(mixings.corrected_spread(matrix, matrix @ matrix, first), step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    order: str = "adapt_first",
) -> Algorithm:
    """Build gradient tracking with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. It is applied to the trackers.
        topology: a graph on n workers from `topologies`, with the mixing matrix W, or a
            function that builds the graph from n. The default is a ring.
        order: the order of updating and mixing: "adapt_first", "half" or
            "combine_first". Each order needs smaller steps than the order before it.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import gradient_tracking_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = gradient_tracking_sgd.build(oracle, num_workers=4, step_size=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print([f"{x:.3f}" for x in state.local_params[:, 0].tolist()])
        ['8.000', '9.000', '10.000', '9.000']
        ['12.889', '13.500', '14.111', '13.500']
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        message_bits=_message_bits,
        optimizer=optimizer,
        topology=topology,
        communication=communications.of_topology(topology),
        order=arguments.one_of("order", order, ORDERS),
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"topology": topologies.complete, "order": "adapt_first"}

INVARIANTS = (
    invariants.own_params(),
    invariants.same_mean("trackers", "old_grads", text="Σ_i y^i = Σ_i g^i"),
    invariants.carried_states("opt_states"),
)

EXACT: tuple[Mapping[str, Any], ...] = ({}, {"order": "half"}, {"order": "combine_first"})
"""Arguments with which exact gradients lead to the optimum, even on non-IID data."""


def _message_bits(params: PyTree) -> int:
    """Return the bits of a message, which contains parameters and a tracker."""
    return 16 * stacked.num_bytes(params)
