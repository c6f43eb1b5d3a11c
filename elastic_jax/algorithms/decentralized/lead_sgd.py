"""LEAD: exact diffusion with compressed messages; it reaches the exact optimum with two bits per number.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i - α π_t^i         the local step, corrected
    ŷ_t^i     = h_t^i + C(y_t^i - h_t^i)        the neighbours' estimate of y_t^i; C(...) is sent
    r_t^i     = (γ/2) (ŷ_t^i - Σ_j W_ij ŷ_t^j)
    x_{t+1}^i = y_t^i - r_t^i
    π_{t+1}^i = π_t^i + r_t^i/α                 `duals`
    h_{t+1}^i = h_t^i + η (ŷ_t^i - h_t^i)       `references`, the same on all workers that store one

At a fixed point, the messages are 0. The error of C is relative to the message, so the
error is 0, too. `compressors.qsgd(1)` and `terngrad()` need two bits per number, plus
one norm per leaf.

View: the local parameters. They differ while gradients are noisy, and become equal if
gradients are exact.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Σ_i r^i = 0 even if C is
lossy, so messages do not change x.

Optimiser: one per worker. Its state stays with the worker and is not mixed.

Limit: with W = J, γ = 2 and a lossless compressor, this is synchronous SGD.

Source: Liu, Li, Wang, Tang, Yan, Linear Convergent Decentralized Optimization with
Compression, ICLR 2021, arXiv 2007.00232 (recalled).

Departures: the method starts with π_0 = 0 and h_0 = x_0, which all workers know. The
source's theory needs an unbiased C. Contractions such as `compressors.top_k` are also
allowed here, but were only tested on quadratics.

Use LEAD if workers have non-IID data and messages must be small.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments, descriptions
from elastic_jax._methods import bounds, communications, duals, frozen, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Learnt, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of LEAD. Bytes: 4 + n * (3 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    duals: Learnt[Stacked[Params]]
    """[n, ...], gradient units. The dual variables π_t^i, which sum to 0."""
    references: Stacked[Params]
    """[n, ...], parameter units. The reference h_t^i, shared by i and its neighbours."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    consensus_step_size: float | None,
    reference_step_size: float | None,
    num_workers: int,
) -> State:
    """Initial state: every worker starts from `params` [...], also as its reference."""
    params = arguments.float_params("params", params)
    _step_sizes(consensus_step_size, reference_step_size, compressor, params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        duals=stacked.zeros(local_params),
        references=stacked.broadcast(params, num_workers),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "duals", "references")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    topology: topologies.Topology,
    compressor: compressors.Compressor,
    consensus_step_size: float | None,
    reference_step_size: float | None,
    num_workers: int,
    follows_schedule: bool,
) -> tuple[State, Info]:
    """Take one step on all n workers, following the module's equations in order."""
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    alpha = duals.step_size_of(step_size, optimizer, state.opt_states, state.local_params, follows_schedule)
    size = duals.step_size_now(alpha, state.num_steps)
    params = stacked.first(state.local_params)
    gamma, eta = _step_sizes(consensus_step_size, reference_step_size, compressor, params)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i - α π^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    corrected_params = duals.corrected(views, updates, state.duals, size)

    # communicate: ŷ^i = h^i + C(y^i - h^i), r^i = (γ/2) (ŷ^i - Σ_j W_ij ŷ^j)
    keys = stacked.worker_keys(key_messages, workers)
    messages = compressors.compress_rows(compressor, keys, stacked.subtract(corrected_params, state.references))
    shared_estimates = stacked.add(stacked.wide(state.references), messages)
    removed = stacked.scale(gamma / 2, topologies.differences(topology, shared_estimates))

    # apply: x^i = y^i - r^i, π^i = π^i + r^i/α, h^i = h^i + η C(y^i - h^i)
    local_params, new_duals = duals.exchanged(corrected_params, removed, state.duals, size)
    new_state = State(
        num_steps=state.num_steps + 1,
        local_params=local_params,
        duals=new_duals,
        references=stacked.add(state.references, stacked.scale(eta, messages)),
        opt_states=opt_states,
    )
    num_messages = jnp.asarray(topologies.num_messages(topology), jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=float(compressor.bits(params)) * num_messages,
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
    compressor: compressors.Compressor,
    consensus_step_size: float | None,
    reference_step_size: float | None,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)², for a lossless compressor C.

    The constant c is the same as for exact diffusion with the matrix I - (γ/2) (I - W).

    The result is None with a lossy compressor, for which no bound is known. It is also
    None if the optimiser is not SGD with a constant step size, or if M is unknown.
    """
    if compressor.contraction_factor(params) != 1:
        return None
    gamma, _ = _step_sizes(consensus_step_size, reference_step_size, compressor, params)
    matrix = topologies.lazy(topology, gamma / 2).mixing_matrix
    return bounds.of_missing_updates(mixings.corrected_spread(matrix, matrix, matrix), step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    compressor: compressors.Compressor | None = None,
    consensus_step_size: float | None = None,
    reference_step_size: float | None = None,
    follows_schedule: bool = True,
) -> Algorithm:
    """Build LEAD with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker. A nonlinear optimiser, such as Adam, moves the fixed point and gives
            a warning.
        topology: a graph on n workers from `topologies`, with the mixing matrix W, or a
            function that builds the graph from n. The default is a ring.
        compressor: the compressor C from `compressors`, e.g. `compressors.qsgd(2)`. It
            should be unbiased or a contraction. By default, messages are not
            compressed.
        consensus_step_size: the step size γ towards the neighbours, in (0, 2]. The
            default is 1/(1 + 3 ω) for an unbiased C with variance factor ω, and δ/4 for
            a contraction. These defaults were stable on quadratics up to ω = 10, but
            ω = 45 needed a smaller value.
        reference_step_size: the step size η of the references, in (0, 1]. The default
            is 1/(1 + ω) for an unbiased C, and 1 for a contraction.
        follows_schedule: whether the corrections follow a schedule inside `optimizer`.
            Otherwise a change of its step size throws x off the optimum.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import compressors, oracles
        >>> from elastic_jax.algorithms import lead_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = lead_sgd.build(
        ...     oracle, num_workers=4, step_size=0.5, compressor=compressors.qsgd(2)
        ... )
        >>> state, step = algorithm.init(jax.random.key(0), jnp.zeros(2)), jax.jit(algorithm.step)
        >>> data = jnp.array([[0.0, 1.0], [18.0, 2.0], [36.0, 5.0], [18.0, 4.0]])
        >>> for t in range(300):
        ...     state, info = step(jax.random.key(t), state, data)
        >>> print(jnp.abs(state.local_params - jnp.array([18.0, 3.0])).max() < 1e-4)
        True
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    if consensus_step_size is not None:
        consensus_step_size = arguments.real("consensus_step_size", consensus_step_size, above=0.0, high=2.0)
    if reference_step_size is not None:
        reference_step_size = arguments.fraction("reference_step_size", reference_step_size)
    topology = topologies.check(topology, num_workers=num_workers)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=topology,
        communication=communications.of_topology(topology),
        compressor=compressors.check(compressor),
        consensus_step_size=consensus_step_size,
        reference_step_size=reference_step_size,
        follows_schedule=arguments.flag("follows_schedule", follows_schedule),
        step_size=size,
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {
    "topology": topologies.complete,
    "compressor": compressors.identity(),
    "consensus_step_size": 2.0,
}

INVARIANTS = (
    invariants.own_params(),
    invariants.same_mean("duals", text="Σ_i π^i = 0"),
    invariants.optimizer_states("opt_states"),
)

CORRECTED: Mapping[str, Any] = {"follows_schedule": False}
"""Runs that were stored without this argument ignored a schedule inside `optimizer`."""

EXACT: tuple[Mapping[str, Any], ...] = ({}, {"compressor": compressors.qsgd(2)}, {"compressor": compressors.top_k(0.5)})
"""Arguments with which exact gradients lead to the optimum, even on non-IID data."""


def _step_sizes(
    consensus_step_size: float | None,
    reference_step_size: float | None,
    compressor: compressors.Compressor,
    params: PyTree,
) -> tuple[float, float]:
    """Return γ and η for parameters [...] of these shapes."""
    if consensus_step_size is not None and reference_step_size is not None:
        return consensus_step_size, reference_step_size
    variance = compressor.variance_factor(params)
    contraction = compressor.contraction_factor(params)
    if variance is not None:
        defaults = 1 / (1 + 3 * variance), 1 / (1 + variance)
    elif contraction is not None:
        defaults = contraction / 4, 1.0
    else:
        raise ValueError(
            f"compressor = {descriptions.as_text(compressor)} is neither unbiased nor a contraction on these "
            "parameters; pass both consensus_step_size and reference_step_size, or compressors.contracted(...)"
        )
    return consensus_step_size or defaults[0], reference_step_size or defaults[1]
