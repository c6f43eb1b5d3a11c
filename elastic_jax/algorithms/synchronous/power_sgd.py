"""PowerSGD: workers average their updates as a low-rank matrix, in two thin factors that they share.

For each leaf that is an a × b matrix, where b is the last axis:
    v_t^i     = x̂_t                             the view: the parameters stored on every machine
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    M_t^i     = e_t^i + u_t^i                   what is left to send
    P_t       = orth((1/n) Σ_i M_t^i Q_t)       a × r, the first all-reduce
    Q_{t+1}   = (1/n) Σ_i (M_t^i)ᵀ P_t          b × r, the second; `factors`, the start of the next step
    e_{t+1}^i = M_t^i - P_t P_tᵀ M_t^i          `memories`
    x̂_{t+1}   = x̂_t + P_t Q_{t+1}ᵀ              the stored parameters
Vectors, and matrices with fewer numbers than their factors, are averaged uncompressed.

View: the stored parameters, which differ from the global parameters by what has not
been sent.

Global parameters: x_t = x̂_t + (1/n) Σ_i e_t^i, a virtual iterate. It follows
x_{t+1} = x_t + (1/n) Σ_i u_t^i.

Optimiser: one per worker, acting on the worker's own gradients, because workers send
and store updates.

Limit: if r is so large that nothing is compressed, the method is synchronous SGD.

Source: Vogels, Karimireddy, Jaggi, PowerSGD, NeurIPS 2019,
arXiv 1905.13727 (second hand).

Departures: each worker stores the part of its own update that was not sent. The
authors' code instead subtracts the mean over workers, P Q_{t+1}ᵀ, from each update.
Both forms give the same x̂, but the authors' memories grow without limit on
heterogeneous data.

Also, momentum here acts on each worker's gradients before compression. In the authors'
code and in PyTorch, momentum acts on the mean of the compressed updates. For that
order, use `data_parallel_sgd` with `compressors.power_sgd`.

Use this variant for models with large matrices. Ordinary all-reduces can sum the
factors, which is not possible for the largest entries of each worker. In other
variants, `compressors.power` compresses single messages in the same way.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import worker_optimizers
from elastic_jax.algorithms.synchronous import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unsent
from elastic_jax.compressors import low_rank


class State(NamedTuple):
    """State of PowerSGD.

    Bytes: 4 + P + n * (P + O). Each compressed matrix adds r b numbers.
    """

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x̂_t, stored on every machine."""
    factors: tuple[Array, ...]
    """[b, r] for each compressed matrix, parameter units. The shared factors Q_t."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    memories: Unsent[Stacked[Params]]
    """[n, ...], parameter units. The memories e_t^i of what has not been sent yet."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, rank: int, num_workers: int) -> State:
    """Return the initial state: every machine starts from `params` [...].

    The memories are empty, and the factors are Gaussian.
    """
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        factors=low_rank.first_factors(key, params, rank=rank),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        memories=stacked.broadcast(stacked.zeros(params), num_workers),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    rank: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x̂
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: M^i = e^i + u^i; P = orth(M̄ Q), Q = M̄ᵀ P, e^i = M^i - P Pᵀ M^i
    unsent = stacked.add(state.memories, updates)
    mean, sent, factors = low_rank.shared_step(unsent, state.factors, rank=rank)

    # apply: x̂ = x̂ + P Qᵀ
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.add(state.params, mean),
        factors=factors,
        opt_states=opt_states,
        memories=stacked.subtract(unsent, sent),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=float(low_rank.num_bits(state.params, rank=rank)),
    )


def global_params(state: State) -> Params:
    """Return the virtual iterate x_t = x̂_t + (1/n) Σ_i e_t^i.

    The machines would store x_t if nothing were left to send.
    """
    return stacked.add(state.params, stacked.worker_mean(state.memories))


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None, rank: int) -> float | None:
    """Return 0 if nothing is compressed, and None otherwise.

    There is no bound with compression, because a matrix M with M Q = 0 is not sent at
    all in that step.
    """
    del constants, step_size
    return None if any(low_rank.sides(leaf, rank) for leaf in jax.tree.leaves(params)) else 0.0


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    rank: int = 2,
    own_optimizers: bool = False,
) -> Algorithm:
    """Build PowerSGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        rank: the number of columns r >= 1 of the factors. Values from 1 to 4 are usual.
        own_optimizers: pass True to confirm that you want one optimiser per worker.
            Otherwise an optimiser that is not linear in the gradients, such as Adam,
            is refused, because the method then differs from `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import power_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = power_sgd.build(oracle, num_workers=2, step_size=0.5, rank=1)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros((3, 4)))
        >>> data = jnp.stack([jnp.full((3, 4), 2.0), jnp.full((3, 4), 6.0)])
        >>> state, info = algorithm.step(jax.random.key(1), state, data)
        >>> print(state.params[0].round(3), info.bits_sent / 32)
        [2. 2. 2. 2.] [7. 7.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    rank = arguments.positive_integer("rank", rank)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        rank=rank,
        step_size=size,
        message_bits=partial(low_rank.num_bits, rank=rank),
        communication=base.Communication(num_rounds=2),
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers)


SGD_LIMIT: Mapping[str, Any] = {"rank": 2**20}

ROUTE = _routes.shared_factors.on("memories", "factors")
INVARIANTS = (invariants.optimizer_states("opt_states"),)
