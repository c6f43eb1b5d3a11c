"""Synchronous SGD: all workers compute gradients at the same parameters, and the server waits for all of them.

    v_t^i     = x̂_t                             the view: the parameters stored on every machine
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    w_t^i     = e_t^i + u_t^i                   what is left to send
    m_t^i     = C(w_t^i)                        `messages`
    e_{t+1}^i = w_t^i - m_t^i                   `memories` with error feedback; otherwise lost
    x̂_{t+1}   = x̂_t + (1/n) Σ_i m_t^i           the stored parameters

View: the stored parameters, which differ from the global parameters by what compression
has held back.

Global parameters: with error feedback, x_t = x̂_t + (1/n) Σ_i e_t^i. This is the
virtual iterate of the analysis, which no machine stores. It follows
x_{t+1} = x_t + (1/n) Σ_i u_t^i. Without compression or without error feedback,
x_t = x̂_t.

Optimiser: one per worker, acting on the worker's own gradients, because workers send
and store updates. With Adam or clipping, the method therefore differs from
data-parallel training. Use `data_parallel_sgd` for data-parallel training.

Limit: with the identity compressor, the method is SGD with a batch that is n times as
large.

Source: Seide et al., Interspeech 2014 (recalled); Stich, Cordonnier, Jaggi, Sparsified
SGD with Memory, NeurIPS 2018, arXiv 1809.07599 (recalled), Algorithm 1, with n workers
as in Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled).

Departures: the step size is folded into the memory, so the memory is in parameter
units. The memory has the sign of an update, so x - v is the mean of the memories. With
the paper's ε, x - v is minus the mean.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import communications, frozen, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unsent


class State(NamedTuple):
    """State of synchronous SGD. Bytes: 4 + P + n * O + n * P * error_feedback."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x̂_t, stored on every machine."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    memories: Unsent[Stacked[PyTree]]
    """[n, ...], parameter units. The error-feedback memories e_t^i.

    They hold what the compressor has dropped so far. The field is () without error
    feedback.
    """


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    error_feedback: bool,
    num_workers: int,
) -> State:
    """Return the initial state: parameters `params` [...], and empty memories."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        memories=stacked.broadcast(stacked.zeros(params), num_workers) if error_feedback else (),
    )


@frozen.kept_in("params", "memories")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    error_feedback: bool,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x̂
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: w^i = e^i + u^i, m^i = C(w^i)
    unsent = stacked.add(state.memories, updates) if error_feedback else updates
    messages = compressors.compress_rows(compressor, stacked.worker_keys(key_messages, workers), unsent)

    # apply: e^i = w^i - m^i, x̂ = x̂ + (1/n) Σ m^i
    weights = jnp.full(num_workers, 1.0 / num_workers)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, stacked.weighted_sum(weights, messages)),
        opt_states=opt_states,
        memories=stacked.subtract(unsent, messages) if error_feedback else (),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates if error_feedback else messages,
        weights=weights,
        bits_sent=compressor.bits(state.params),
    )


def global_params(state: State, *, error_feedback: bool) -> Params:
    """Return the virtual iterate x_t = x̂_t + (1/n) Σ_i e_t^i.

    This iterate moves as if nothing were compressed.
    """
    return stacked.add(state.params, stacked.worker_mean(state.memories)) if error_feedback else state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    compressor: compressors.Compressor,
    error_feedback: bool,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² b(γ)² M², with b(γ) = √γ / (1 - √γ).

    Here γ is the fraction of the squared norm that the compressor loses.

    By Minkowski's inequality, ‖e_{t+1}‖ <= √γ (‖e_t‖ + α M) in L².

    The resulting constant b(γ) M is at most √((2 - γ) γ / (1 - γ)³) M, the constant of
    arXiv 2001.05918 (recalled), Table 1.

    Without error feedback, the stored parameters are the global parameters, so the
    distance is 0.

    The result is None if the optimiser is not SGD with a constant step size, if the
    compressor is not a contraction, or if M is unknown.
    """
    if not error_feedback:
        return 0.0
    lost = compressors.residual_fraction(compressor, params)
    second_moment = constants.grad_second_moment
    if lost is None or not isinstance(step_size, float) or (second_moment is None and lost > 0):
        return None
    return step_size**2 * lost / (1 - lost**0.5) ** 2 * (second_moment or 0.0)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    compressor: compressors.Compressor | None = None,
    error_feedback: bool = False,
    own_optimizers: bool = False,
) -> Algorithm:
    """Build synchronous SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        compressor: the compressor C for the updates, from `compressors`. Default no
            compression.
        error_feedback: whether workers store what the compressor drops and send it
            later. Otherwise the dropped part is lost.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import compressors, oracles
        >>> from elastic_jax.algorithms import synchronous_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = synchronous_sgd.build(oracle, num_workers=2, step_size=0.5,
        ...     compressor=compressors.top_k(0.5), error_feedback=True)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(2))
        >>> state, info = algorithm.step(jax.random.key(1), state, jnp.array([[1.0, 2.0], [3.0, 8.0]]))
        >>> print(state.params, algorithm.global_params(state))
        [0.  2.5] [1.  2.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    compressor = compressors.check(compressor)
    arguments.flag("error_feedback", error_feedback)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        compressor=compressor,
        error_feedback=error_feedback,
        step_size=size,
        communication=communications.of_compressor(compressor),
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {}

ROUTE = routes.error_feedback
INVARIANTS = (
    invariants.compressed_updates("compressor", unless="error_feedback"),
    invariants.small_memories("memories", "compressor"),
    invariants.optimizer_states("opt_states"),
)
