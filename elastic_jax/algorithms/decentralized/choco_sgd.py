"""CHOCO-SGD: gossip with compressed messages, by averaging estimates of the neighbours' parameters.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    h_t^i     = x_t^i + u_t^i                   the local step
    with `quantize_first`:
    x̂_{t+1}^i = x̂_t^i + C(h_t^i - x̂_t^i)        `estimates`, the same on all workers that store one
    x_{t+1}^i = h_t^i + γ Σ_j W_ij (x̂_{t+1}^j - x̂_{t+1}^i)
    otherwise, mixing first:
    x_{t+1}^i = h_t^i + γ Σ_j W_ij (x̂_t^j - x̂_t^i)
    x̂_{t+1}^i = x̂_t^i + C(x_{t+1}^i - x̂_t^i)

Each worker sends C(...) to each neighbour. The two orders are the same iteration,
shifted by half a step: x_{t+1} when mixing first corresponds to h_t when quantising
first. The only difference is that gradients are computed at different points.

View: the local parameters, which never become equal unless γ W + (1 - γ) I = J.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Mixing does not change x,
even with a lossy compressor, because W is symmetric and all workers store the same
estimate of worker i.

Optimiser: one per worker. Its state stays with the worker and is not mixed.

Limit: with the complete graph, γ = 1, a lossless compressor and `quantize_first`, this
is synchronous SGD. On any other graph, the same settings give `gossip_sgd` that adapts
first. If mixing comes first, they give `gossip_sgd` that combines first.

Source: Koloskova, Stich, Jaggi, Decentralized Stochastic Optimization and Gossip
Algorithms with Compressed Communication, ICML 2019, arXiv 1902.00340 (recalled),
Algorithm 2, which quantises first; the authors' scripts mix first.

Departures: the estimates start at x̂_0 = x_0, which all workers know, instead of 0.
This is the same algorithm with parameters relative to x_0. By default, γ is the
compressor's δ. That default is a rule of thumb: the γ for which the source proves a
rate is far smaller (see the statement CH:P1). Tune γ, since the method diverges if γ is
too large.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments, descriptions
from elastic_jax._methods import bounds, communications, frozen
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of CHOCO-SGD. Bytes: 4 + n * (2 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    estimates: Stacked[Params]
    """[n, ...], parameter units. The estimates x̂_t^i of the parameters x_t^i.

    Worker i and its neighbours share the estimate of worker i.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    consensus_step_size: float | None,
    num_workers: int,
) -> State:
    """Initial state: all workers start from `params` [...], with exact estimates."""
    params = arguments.float_params("params", params)
    _resolve_step_size(consensus_step_size, compressor, params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        estimates=stacked.broadcast(arguments.float_params("params", params), num_workers),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "estimates")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    topology: topologies.Topology,
    compressor: compressors.Compressor,
    consensus_step_size: float | None,
    quantize_first: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Take a local step on all n workers, send one message from each, and mix.

    The code follows the module's equations.
    """
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    estimates = state.estimates

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, h^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    local_params = stacked.add(state.local_params, updates)

    # communicate: x̂^i = x̂^i + C(x^i - x̂^i), x^i = x^i + γ Σ_j W_ij (x̂^j - x̂^i), in the order of `quantize_first`
    params = stacked.first(views)
    correct = partial(_correct, compressor=compressor, keys=stacked.worker_keys(key_messages, workers))
    size = _resolve_step_size(consensus_step_size, compressor, params)
    if quantize_first:
        estimates = correct(estimates, local_params)
        local_params = _consensus_step(local_params, estimates, topology, size)
    else:
        local_params = _consensus_step(local_params, estimates, topology, size)
        estimates = correct(estimates, local_params)

    # apply
    new_state = State(
        num_steps=state.num_steps + 1, local_params=local_params, estimates=estimates, opt_states=opt_states
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=float(compressor.bits(params)) * jnp.asarray(topologies.num_messages(topology), jnp.float32),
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
    quantize_first: bool,
    num_workers: int,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)², for a lossless compressor C.

    The constant c comes from `mixings.spread` for the matrix (1 - γ) I + γ W.

    The result is None with a lossy compressor. The proof of consensus needs a
    particular γ, which gives a contraction of 1 - ρ² δ/82 per step and a constant that
    is too large to be useful. For any other γ, there is no proof.

    The result is also None if the optimiser is not SGD with a constant step size, or if
    M is unknown.
    """
    if num_workers == 1:
        return 0.0
    if compressor.contraction_factor(params) != 1:
        return None
    size = _resolve_step_size(consensus_step_size, compressor, params)
    mixing = mixings.constant(topologies.lazy(topology, size))
    missing = mixings.spread(mixing, period=1, num_workers=num_workers, is_late=not quantize_first)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.ring,
    compressor: compressors.Compressor | None = None,
    consensus_step_size: float | None = None,
    quantize_first: bool = True,
) -> Algorithm:
    """Build CHOCO-SGD with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker.
        topology: a graph on n workers from `topologies`, with the mixing matrix W, or a
            function that builds the graph from n. The default is a ring.
        compressor: the compressor C, a contraction from `compressors`. By default,
            messages are not compressed.
        consensus_step_size: the step size γ towards the neighbours, in (0, 1]. The
            default is the compressor's δ.
        quantize_first: whether the estimates are updated before the mixing, as in the
            source, instead of after it.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import compressors, oracles
        >>> from elastic_jax.algorithms import choco_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = choco_sgd.build(oracle, num_workers=2, step_size=0.5, compressor=compressors.top_k(0.5))
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(2)), jnp.array([[8.0, 4.0], [0.0, 16.0]])
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(2):
        ...     state, info = step(jax.random.key(t), state, data)
        ...     print(state.estimates.tolist(), state.local_params.tolist(), algorithm.global_params(state))
        [[4.0, 0.0], [0.0, 8.0]] [[3.0, 4.0], [1.0, 6.0]] [2. 5.]
        [[4.0, 4.0], [0.0, 11.0]] [[4.5, 5.75], [1.5, 9.25]] [3.  7.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    compressor = compressors.check(compressor)
    if consensus_step_size is not None:
        consensus_step_size = arguments.fraction("consensus_step_size", consensus_step_size)
    arguments.flag("quantize_first", quantize_first)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=topology,
        compressor=compressor,
        consensus_step_size=consensus_step_size,
        quantize_first=quantize_first,
        step_size=size,
        communication=communications.of_topology(topology, is_sent_first=not quantize_first),
    )


SGD_LIMIT: Mapping[str, Any] = {
    "topology": topologies.complete,
    "compressor": compressors.identity(),
    "consensus_step_size": 1.0,
    "quantize_first": True,
}

INVARIANTS = (
    invariants.own_params(),
    invariants.near_estimates("estimates", "compressor", before_mixing="quantize_first"),
    invariants.optimizer_states("opt_states"),
)

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    ({"consensus_step_size": 1.0}, lambda n: {"period": 1, "mixing": mixings.around_ring(n)}),
    (
        {"consensus_step_size": 0.5, "topology": topologies.star},
        lambda n: {"period": 1, "mixing": mixings.constant(topologies.lazy(topologies.star(n), 0.5))},
    ),
)
"""Settings in which this variant equals `cooperative_sgd`, row by row.

Each pair has arguments of this variant, and a function that returns the matching
arguments of `cooperative_sgd` on n workers.
"""


def _resolve_step_size(consensus_step_size: float | None, compressor: compressors.Compressor, params: PyTree) -> float:
    """Return γ for parameters [...] of these shapes."""
    if consensus_step_size is not None:
        return consensus_step_size
    contraction = compressor.contraction_factor(params)
    if contraction is None:
        raise ValueError(
            f"consensus_step_size = None uses the δ of the compressor, but {descriptions.as_text(compressor)} is not a "
            "contraction on these parameters; pass a number in (0, 1], or compressor=compressors.contracted(...)"
        )
    return contraction


def _correct(estimates: PyTree, rows: PyTree, *, compressor: compressors.Compressor, keys: Array) -> PyTree:
    """Return x̂^i + C(x^i - x̂^i)."""
    return stacked.add(estimates, compressors.compress_rows(compressor, keys, stacked.subtract(rows, estimates)))


def _consensus_step(rows: PyTree, estimates: PyTree, topology: topologies.Topology, size: float) -> PyTree:
    """Return x^i + γ Σ_j W_ij (x̂^j - x̂^i)."""
    return stacked.add(rows, stacked.scale(-size, topologies.differences(topology, estimates)))
