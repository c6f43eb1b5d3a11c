"""DeMo: workers send the strongest frequencies of their momentum, and all parameters move by the signs of the mean.

    v_t^i     = x_t                                     the view
    g_t^i     = g_i(v_t^i, ξ_t^i)                       `grads`
    m_t^i     = β m_t^i + g_t^i                         each worker's own momentum
    q_t^i     = C(DCT(m_t^i))                           `messages`: by default the 1/128 largest frequencies
    m_{t+1}^i = m_t^i - DCT⁻¹(q_t^i)                    `momenta`: what is sent leaves the momentum
    q̄_t       = Σ_i q_t^i / n_t                         n_t: for each frequency, the number of its senders
    x_{t+1}   = x_t - α sign(DCT⁻¹(q̄_t))                the global step; `updates`

DCT is the orthonormal discrete cosine transform (type 2) of each chunk. A chunk has at
most 64 × 64 parameters, or 64 entries of a vector. The transform mixes all entries of a
chunk, so even a few frequencies move all parameters of the chunk by α.

View: x_t, without staleness.

Global parameters: x_t, stored on every machine.

Optimiser: a single optimiser for x, which receives the signs as its gradients. For
weight decay, pass `optax.chain(optax.add_decayed_weights(0.1), optax.sgd(1e-3))`.

Limit: without a compressor, x moves by the signs of the mean gradient, for every β.

Source: Peng, Chen, Su, Quesnelle, Kingma, Liu, DeMo: Decoupled Momentum Optimization,
ICLR 2026, arXiv 2411.19870 (second hand), and the authors' code, github.com/bloc97/DeMo
(read).

Departures: the authors' code adds α g to the momentum, instead of g. The result is the
same for a constant α, because neither the signs nor the choice of the largest
frequencies depend on the scale. There are two differences in the chunks. First, C here
chooses from 4,096 entries of a vector at a time, not from 64. Second, the authors'
chunks differ for sides that are not multiples of 64, see `compressors.chunks`.
`presets.demo` has neither of these two differences.

Options: with `mean_over="workers"`, every frequency is divided by n_t = n.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import communications, senders
from elastic_jax.algorithms.synchronous import _dct
from elastic_jax.base import Algorithm, Constants, Info, NotInViews, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of DeMo. Bytes: 4 + P + O + n * P."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x_t, stored on every machine."""
    opt_state: PyTree
    """The state of the optimiser."""
    momenta: NotInViews[Stacked[Params]]
    """[n, ...], gradient units. The momentum m_t^i that each worker has not sent yet."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Return the initial state: parameters `params` [...], and zero momentum."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        momenta=stacked.broadcast(stacked.zeros(params), num_workers),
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
    mean_over: str = "senders",
    chunk_size: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    _, key_samples, key_messages = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    weights = jnp.full(num_workers, 1.0 / num_workers)

    # read: v^i = x
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i), m^i = β m^i + g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    momenta = stacked.add(stacked.scale(momentum, state.momenta), grads)

    # communicate: q^i = C(DCT(m^i)), m^i = m^i - DCT⁻¹(q^i), q̄ = Σ_i q^i / n_t
    frequencies = _dct.transform(momenta, chunk_size)
    messages = compressors.compress_rows(compressor, stacked.worker_keys(key_messages, workers), frequencies)
    sent = _dct.inverse(messages, chunk_size)
    mean = senders.mean(weights, messages, compressor=compressor, mean_over=mean_over)

    # apply: x = x - α sign(DCT⁻¹(q̄))
    direction = stacked.first(_dct.inverse(stacked.broadcast(mean, 1), chunk_size))
    signs = stacked.like(jax.tree.map(jnp.sign, direction), state.params)
    loss = jnp.mean(losses)
    update, opt_state = stacked.update_optimizer(optimizer, signs, state.opt_state, state.params, loss)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, update),
        opt_state=opt_state,
        momenta=stacked.subtract(momenta, sent),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=stacked.broadcast(update, num_workers),
        weights=weights,
        bits_sent=float(compressor.bits(state.params)),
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
    momentum: float = 0.999,
    mean_over: str = "senders",
    chunk_size: int | None = None,
) -> Algorithm:
    """Build DeMo with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the distance α > 0 by which every parameter moves in a step, in
            parameter units. A float, or an optax schedule over the steps of the run.
            Default 0.1. Models need a much smaller value, such as 1e-3.
        optimizer: an optax optimiser to use instead of plain SGD. It is applied to the
            signs.
        compressor: the compressor C for the frequencies, from `compressors`. Default
            `top_k(1 / 128, scope="chunk")`, which keeps 32 of 64 × 64 numbers.
        momentum: the decay β in [0, 1) of each worker's momentum.
        mean_over: with "senders", a frequency is averaged over the workers that sent
            it. With "workers", it is averaged over all n workers.
        chunk_size: a chunk size, >= 1. If it is given, the transform uses the same
            chunks as `compressors.chunk_top_k`, as in the authors' code.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import demo_sgd
        >>> algorithm = demo_sgd.build(oracles.from_loss(jnp.vdot), num_workers=1, step_size=0.5)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(2))
        >>> state, info = jax.jit(algorithm.step)(jax.random.key(1), state, jnp.array([[3.0, 1.0]]))
        >>> print(state.params, state.momenta.round(3))
        [-0.5 -0.5] [[ 1. -1.]]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    compressor = compressors.top_k(1 / 128, scope="chunk") if compressor is None else compressors.check(compressor)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        update_rule="signs of what is sent",
        message_bits=compressor.bits,
        communication=communications.of_compressor(compressor),
        optimizer=optimizer,
        compressor=compressor,
        momentum=arguments.decay_factor("momentum", momentum),
        mean_over=arguments.one_of("mean_over", mean_over, senders.MEANS),
        chunk_size=None if chunk_size is None else arguments.positive_integer("chunk_size", chunk_size),
        step_size=size,
    )


SGD_LIMIT = None  # all parameters move by α, whatever the size of the gradient

ROUTE = routes.fresh
INVARIANTS = (invariants.carried_states("opt_state"),)

CORRECTED: Mapping[str, Any] = {"mean_over": "workers"}
"""Runs that were stored without `mean_over` divided every frequency by n."""
