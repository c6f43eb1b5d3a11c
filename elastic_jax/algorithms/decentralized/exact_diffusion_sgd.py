"""Exact diffusion (D², NIDS, EXTRA): gossip SGD that reaches the exact optimum even if the workers' data differ.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    adapt, then combine (exact diffusion):
    y_t^i     = x_t^i + u_t^i - α π_t^i         the local step, corrected
    x_{t+1}^i = Σ_j W_ij y_t^j                  if t + 1 is a multiple of H, else y_t^i
    π_{t+1}^i = π_t^i + (y_t^i - x_{t+1}^i)/(α H)           `duals`
    combine, then adapt (EXTRA):
    z_t^i     = Σ_j W_ij x_t^j                  if t + 1 is a multiple of H, else x_t^i
    π_{t+1}^i = π_t^i + (x_t^i - z_t^i)/(α H)
    x_{t+1}^i = z_t^i + u_t^i - α π_{t+1}^i

Let A be the mixing matrix of the graph. By default, W is (I + A)/2. With
`is_lazy=False`, which gives D², W is A itself. The eigenvalues of A must then be above
-1/3.

View: the local parameters. They differ while gradients are noisy, and become equal if
gradients are exact.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Mixing does not change x.
The duals sum to 0, so they do not change x either.

Optimiser: one per worker. Its state stays with the worker and is not mixed.

Limit: with W = J and H = 1, adapting first, this is synchronous SGD.

Source: Yuan, Ying, Zhao, Sayed, Exact Diffusion for Distributed Optimization and
Learning, 2017, arXiv 1702.05122 (second hand); Tang, Lian, Yan, Zhang, Liu, D², ICML
2018, arXiv 1803.07068 (second hand); Li, Shi, Yan, NIDS, 2017,
arXiv 1704.07807 (second hand); Shi, Ling, Wu, Yin, EXTRA, SIAM Journal on Optimization
2015, arXiv 1404.6264 (recalled).

Departures: this form uses duals (see `duals`). The sources' equations use two past
iterates, and give the same x. NIDS differs only in its first step, which is not mixed:
x_1 = x_0 + u_0. H > 1 is an extension of this library.

Options: with T = `first_exchange`, exchanges happen after steps T, T + H, ..., and the
first exchange divides by α T instead of α H.

Use exact diffusion if workers have non-IID data. On such data, `gossip_sgd` stops at a
distance from the optimum that is proportional to α.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, communications, duals, frozen, timetables, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Learnt, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of exact diffusion. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    duals: Learnt[Stacked[Params]]
    """[n, ...], gradient units. The dual variables π_t^i, which sum to 0."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...], and all duals are 0."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        duals=stacked.zeros(local_params),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "duals")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    topology: topologies.Topology,
    combine_first: bool,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
    follows_schedule: bool,
) -> tuple[State, Info]:
    """Take a local step on all n workers, and mix if a mixing is due.

    The code follows the module's equations.
    """
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    alpha = duals.step_size_of(step_size, optimizer, state.opt_states, state.local_params, follows_schedule)
    size = duals.step_size_now(alpha, state.num_steps)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: y = W y and π = π + (y - W y)/(α H) if t + 1 is a multiple of H, with messages y
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    sent = views if combine_first else duals.corrected(views, updates, state.duals, size)
    round_step_size = partial(duals.step_size_of_round, alpha, state.num_steps, period, first_exchange)
    mix = partial(_mix, topology=topology, step_size=round_step_size)
    local_params, new_duals = stacked.if_due(is_due, mix, timetables.skip, sent, state.duals)

    # apply
    if combine_first:
        local_params = duals.corrected(local_params, updates, new_duals, size)
    new_state = State(num_steps=state.num_steps + 1, local_params=local_params, duals=new_duals, opt_states=opt_states)
    messages = jnp.asarray(topologies.num_messages(topology), jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)) * messages, 0.0),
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
    combine_first: bool,
    period: int,
    first_exchange: int | None = None,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)², for H = 1.

    The constant c comes from `mixings.corrected_spread`. The bound is larger than for
    `gossip_sgd`, because the duals add past differences. Constant gradients, however,
    cancel.

    The result is None if H > 1 or T > 1, if the optimiser is not SGD with a constant
    step size, or if M is unknown.
    """
    del params
    if timetables.longest(period, first_exchange) > 1:
        return None
    matrix = topology.mixing_matrix
    first = np.eye(len(matrix)) if combine_first else matrix
    return bounds.of_missing_updates(mixings.corrected_spread(matrix, matrix, first), step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    is_lazy: bool = True,
    combine_first: bool = False,
    period: int = 1,
    first_exchange: int | None = None,
    follows_schedule: bool = True,
) -> Algorithm:
    """Build exact diffusion with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. A nonlinear optimiser, such as Adam, moves the fixed point and gives
            a warning.
        topology: a graph on n workers from `topologies`, with the mixing matrix A, or a
            function that builds the graph from n. The default is a ring.
        is_lazy: True for W = (I + A)/2, which is stable on every graph. False for
            W = A.
        combine_first: whether x^i is mixed before the update is added, as in EXTRA,
            instead of afterwards. Mixing first needs smaller steps.
        period: the number of steps H >= 1 between mixings. For a larger H, the
            correction also takes smaller steps.
        first_exchange: the step T >= 1 after which the first exchange happens; default
            H. The other exchanges follow every H steps.
        follows_schedule: whether the corrections follow a schedule inside `optimizer`.
            Otherwise a change of its step size throws x off the optimum.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import exact_diffusion_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = exact_diffusion_sgd.build(oracle, num_workers=4, step_size=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print(state.local_params[:, 0], algorithm.global_params(state))
        [ 3.  9. 15.  9.] [9.]
        [ 7.5 13.5 19.5 13.5] [13.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    mixed = topologies.lazy(topology) if arguments.flag("is_lazy", is_lazy) else topology
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=mixed,
        communication=communications.of_topology(mixed, is_sent_first=combine_first),
        combine_first=arguments.flag("combine_first", combine_first),
        period=arguments.positive_integer("period", period),
        first_exchange=timetables.check(first_exchange),
        follows_schedule=arguments.flag("follows_schedule", follows_schedule),
        step_size=size,
        asked={"topology": topology, "is_lazy": is_lazy},
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {"topology": topologies.complete, "is_lazy": False, "period": 1}

INVARIANTS = (
    invariants.own_params(),
    invariants.rounds("period", first="first_exchange"),
    invariants.same_mean("duals", text="Σ_i π^i = 0"),
    invariants.optimizer_states("opt_states"),
)

CORRECTED: Mapping[str, Any] = {"follows_schedule": False}
"""Runs that were stored without this argument ignored a schedule inside `optimizer`."""

EXACT: tuple[Mapping[str, Any], ...] = ({}, {"combine_first": True}, {"period": 3})
"""Arguments with which exact gradients lead to the optimum, even on non-IID data."""


def _mix(rows: PyTree, old_duals: PyTree, *, topology: Any, step_size: Callable[[], Any]) -> tuple[PyTree, PyTree]:
    """Return W y, and the duals updated by the part of y that the mixing removes.

    `step_size()` returns α H.
    """
    removed = topologies.differences(topology, rows)
    return duals.exchanged(rows, removed, old_duals, step_size())
