"""Data-parallel SGD: workers average their gradients, and one optimiser takes the step, as in PyTorch's DDP.

    v_t^i     = x_t                             the view
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    ḡ_t       = (1/n) Σ_i g_t^i                 the all-reduce
    x_{t+1}   = x_t - α ḡ_t                     the global step, by the optimiser

View: x_t, without staleness.

Global parameters: x_t, stored on every machine.

Optimiser: a single optimiser for x, acting on the mean gradient ḡ. So Adam keeps the
moments of ḡ, and clipping uses the norm of ḡ.

Limit: the method is SGD with a batch that is n times as large. If the optimiser is
linear in the gradients, as SGD with momentum is, the method equals `synchronous_sgd`.

Source: Li et al., PyTorch Distributed, VLDB 2020, arXiv 2006.15704 (second hand);
`DistributedDataParallel` and its communication hooks in PyTorch 2.13 (read).

Departures: all gradients are sent at once, not in buckets.

Options: a compressor C acts as a communication hook, from step `warmup_steps` on:

    w_t^i     = e_t^i + g_t^i                   what is left to send
    m_t^i     = C(w_t^i)                        `sent`
    e_{t+1}^i = w_t^i - m_t^i                   `grad_memories` with error feedback; otherwise lost
    ḡ_t       = (1/n) Σ_i m_t^i                 by an all-gather, or by the compressor's own all-reduce

The memories are in gradient units, so they do not affect the views, and x_t is still
what the workers store. `shift` contains what the memories hold back and release.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax.algorithms.synchronous import _hooks, _routes
from elastic_jax.base import Algorithm, Constants, Info, NotInViews, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of data-parallel SGD.

    Bytes: 4 + P + O + n * P * error_feedback. PowerSGD adds its factors.
    """

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x_t, stored on every machine."""
    opt_state: PyTree
    """The state of the optimiser, the same on every machine."""
    factors: tuple[Array, ...]
    """[b, r] per compressed matrix, gradient units. PowerSGD's factors Q_t.

    There is a factor for each matrix that `compressors.power_sgd` compresses. The field
    is () for other compressors.
    """
    grad_memories: NotInViews[Stacked[PyTree]]
    """[n, ...], gradient units. The error-feedback memories e_t^i.

    They hold what the compressor has dropped so far. The field is () without error
    feedback.
    """


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    error_feedback: bool,
    num_workers: int,
) -> State:
    """Return the initial state: parameters `params` [...], and empty memories."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        factors=_hooks.start(key, params, compressor),
        grad_memories=stacked.broadcast(stacked.zeros(params), num_workers) if error_feedback else (),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    compressor: compressors.Compressor,
    error_feedback: bool,
    warmup_steps: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    weights = jnp.full(num_workers, 1.0 / num_workers)

    # read: v^i = x
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i)
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)

    # communicate: w^i = e^i + g^i, m^i = C(w^i), e^i = w^i - m^i, ḡ = (1/n) Σ m^i
    unsent = stacked.add(state.grad_memories, grads) if error_feedback else grads
    mean, sent, factors, bits = _hooks.average(key_messages, unsent, state, compressor, warmup_steps)
    memories = stacked.subtract(unsent, sent) if error_feedback else ()

    # apply: x = x - α ḡ
    update, opt_state = stacked.update_optimizer(optimizer, mean, state.opt_state, state.params, jnp.mean(losses))
    new_state = State(state.num_steps + 1, stacked.add(state.params, update), opt_state, factors, memories)

    # record: the update from each gradient alone, and the rest as the shift
    counted = grads if error_feedback else sent
    updates = stacked.update_one_optimizer(optimizer, counted, weights, state.opt_state, state.params, losses)[2]
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=bits,
        shift=stacked.subtract(update, stacked.weighted_sum(weights, updates)),
    )


def global_params(state: State) -> Params:
    """Return x_t, the parameters that every machine stores."""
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
    error_feedback: bool = False,
    warmup_steps: int = 0,
) -> Algorithm:
    """Build data-parallel SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. It is applied to the
            mean gradient.
        compressor: the compressor C for the gradients, from `compressors`. Default no
            compression. PyTorch's hooks correspond to `float16()`, `bfloat16()` and
            `power_sgd(rank)`.
        error_feedback: whether workers store what the compressor drops and send it
            later. Otherwise the dropped part is lost.
        warmup_steps: the number of initial steps, >= 0, in which gradients are sent
            uncompressed.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        The mean gradient -2 is clipped, not the gradients 0 and -4 of the workers:

        >>> import jax, jax.numpy as jnp, optax
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import data_parallel_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> optimizer = optax.chain(optax.clip(1.0), optax.sgd(1.0))
        >>> algorithm = data_parallel_sgd.build(oracle, num_workers=2, optimizer=optimizer)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> state, info = algorithm.step(jax.random.key(1), state, jnp.array([[0.0], [4.0]]))
        >>> print(state.params)
        [1.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    compressor = compressors.check(compressor)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        compressor=compressor,
        error_feedback=arguments.flag("error_feedback", error_feedback),
        warmup_steps=arguments.integer("warmup_steps", warmup_steps, low=0, high=2**31 - 1),
        step_size=size,
        communication=_hooks.communication(compressor),
    )


SGD_LIMIT: Mapping[str, Any] = {}

ROUTE = routes.fresh
INVARIANTS = (
    invariants.compressed_updates("compressor", unless="error_feedback", warmup="warmup_steps"),
    _routes.all_reduce.on("params", "opt_state", "factors", "grad_memories"),
    invariants.carried_states("opt_state"),
)
