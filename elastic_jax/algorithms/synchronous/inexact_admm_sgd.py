"""Inexact ADMM SGD (PISA, SISA, NSISA): a dual per worker corrects for the difference of its gradient from the mean.

    v_t^i     = x_t                                     the view
    g_t^i     = g_i(v_t^i, ξ_t^i)                       `grads`
    d_t^i     = g_t^i + π_t^i                           the part that the dual does not cancel
    q_{t+1}^i = β q_t^i + (1 - β) (d_t^i)²              `second_moments`, entry by entry; q̂ = q/(1 - β^{t+1})
    w_{t+1}^i = x_t - d_t^i/(σ + ρ (√q̂_{t+1}^i + ε))    the worker's own parameters
    π_{t+1}^i = π_t^i + σ (w_{t+1}^i - x_t)             `duals`
    m_t^i     = σ' w_{t+1}^i + π_{t+1}^i                the message, σ' being the penalty of the next round
    x_{t+1}   = Σ_i a_i m_t^i/(σ' + λ)                  the global step

The penalty is the inverse of the step size, σ = 1/α. `updates` are u_t^i = -α g_t^i,
with weights a_i. `shift` is the rest of the change of x, which the duals, ρ and λ
cause.

View: x_t. The workers' own parameters w^i are not stored, and no gradient is computed
at them.

Global parameters: x_t, stored at the server.

Optimiser: one per worker. If you pass an optimiser, -σ times its update replaces g_t^i.
NSISA orthogonalises its momentum by Newton-Schulz iterations. For NSISA, pass
`optimizer=optax.contrib.muon(1/σ), penalty=σ`.

Limit: none. With ρ = λ = 0 and constant σ, the duals are π_{t+1}^i = -g_t^i. The step
is then the optimistic gradient step x_{t+1} = x_t - α (2 ḡ_t - ḡ_{t-1}), with ḡ_t = Σ_i
a_i g_t^i and ḡ_{-1} = 0.

At a fixed point, w^i = x and π^i = -∇f_i(x), so Σ_i a_i ∇f_i(x) + λ x = 0, even if the
f_i differ.

Source: Zhou, Wang, Luo, Zhu, Li, Preconditioned Inexact Stochastic ADMM for Deep
Models, 2025, arXiv 2502.10784 (second hand): PISA; with second moments, ρ > 0, it is
SISA.

Departures: the first round starts from the given parameters, with all duals 0. ρ stays
constant while σ grows. To make σ grow, pass a decreasing step size, e.g.
`optax.exponential_decay(α, 1, μ)`. The authors' code for language models multiplies the
dual by a_i in every round, so their dual converges to -a_i g_t^i. This variant omits
that factor.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, routes, stacked
from elastic_jax._core import arguments, arrays
from elastic_jax._methods import frozen, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, NotInViews, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of inexact ADMM SGD. Bytes: 4 + P + n * (O + P) + (rho > 0) * n * P."""

    num_steps: Array
    """int32[]. Number of steps taken."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    duals: NotInViews[Stacked[Params]]
    """[n, ...], gradient units. The dual variables π_t^i."""
    second_moments: Stacked[PyTree]
    """[n, ...], gradient units squared. The second moments q_t^i; () if ρ = 0.

    Each second moment is a mean over past rounds.
    """


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, rho: float, num_workers: int) -> State:
    """Return the initial state: the server has `params` [...], and all duals are 0."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        duals=stacked.broadcast(stacked.zeros(params), num_workers),
        second_moments=stacked.broadcast(stacked.zeros(params), num_workers) if rho > 0 else (),
    )


@frozen.kept_in("params", "duals", "second_moments")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    penalty: float | None,
    rho: float,
    weight_decay: float,
    decay: float,
    epsilon: float,
    worker_weights: tuple[float, ...],
    num_workers: int,
) -> tuple[State, Info]:
    """Run one round of all n workers, following the module's equations in order."""
    key_samples = base.split_key(key).samples
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    weights = arrays.of_numbers(worker_weights)
    sigma, new_sigma = (_penalty(t, step_size, penalty) for t in (state.num_steps, state.num_steps + 1))

    # read: v^i = x
    views = stacked.broadcast(state.params, num_workers)

    # compute: g^i = g_i(v^i, ξ^i), d^i = g^i + π^i with -σ u^i for g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    residuals = stacked.subtract(state.duals, stacked.scale(sigma, updates))

    # q^i = β q^i + (1 - β) (d^i)², w^i - x = -d^i/(σ + ρ (√q̂^i + ε)), π^i = π^i + σ (w^i - x)
    if rho > 0:
        second_moments = jax.tree.map(
            lambda old, new: decay * old + (1.0 - decay) * new**2, state.second_moments, residuals
        )
        step_sizes = _adaptive_step_sizes(second_moments, state.num_steps, sigma, rho=rho, decay=decay, epsilon=epsilon)
        moves = jax.tree.map(lambda size, residual: -size * residual, step_sizes, residuals)
    else:
        second_moments = ()
        moves = stacked.scale(-1.0 / sigma, residuals)
    duals = stacked.add(state.duals, stacked.scale(sigma, moves))

    # communicate: m^i = σ' w^i + π^i
    messages = stacked.add(stacked.scale(new_sigma, stacked.add(views, moves)), duals)

    # apply: x = Σ a_i m^i/(σ' + λ)
    new_state = State(
        num_steps=state.num_steps + 1,
        params=stacked.scale(1.0 / (new_sigma + weight_decay), stacked.weighted_sum(weights, messages)),
        opt_states=opt_states,
        duals=duals,
        second_moments=second_moments,
    )

    # x' - x = (Σ a_i ((σ + σ') (w^i - x) + π^i) - λ x)/(σ' + λ) with the old π^i; the gradients contribute Σ a_i u^i
    weighted = stacked.weighted_sum(weights, stacked.add(stacked.scale(sigma + new_sigma, moves), state.duals))
    numerator = stacked.subtract(weighted, stacked.scale(weight_decay, state.params))
    change = stacked.scale(1.0 / (new_sigma + weight_decay), numerator)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=8 * stacked.num_bytes(state.params),
        shift=stacked.subtract(change, stacked.weighted_sum(weights, updates)),
    )


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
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
    penalty: float | None = None,
    rho: float = 1.0,
    weight_decay: float = 0.0,
    decay: float = 0.999,
    epsilon: float = 1e-8,
    worker_weights: Sequence[float] | None = None,
) -> Algorithm:
    """Build inexact ADMM SGD with n workers.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α = 1/σ > 0, in parameter / gradient units. A float, or
            an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser, of which each worker has its own copy. The
            optimiser's updates times -σ replace the gradients. A nonlinear optimiser,
            such as Adam, moves the fixed point and gives a warning.
        penalty: the penalty σ > 0, in gradient / parameter units, as an alternative to
            `step_size`. With an optimiser, the default is 10.
        rho: the weight ρ >= 0 of the second moments, in 1 / parameter units. A weight
            of 0 turns them off. The paper's code uses σ/10.
        weight_decay: the coefficient λ >= 0, in gradient / parameter units, of a term
            λ‖x‖²/2 that is added to the objective.
        decay: the decay β in [0, 1) of the second moments.
        epsilon: the constant ε >= 0 that is added to the root of the second moments, in
            gradient units.
        worker_weights: the weights a_i up to a common factor, as n numbers > 0. Default
            equal weights.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import inexact_admm_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = inexact_admm_sgd.build(oracle, num_workers=2, step_size=0.25, rho=0.0)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [8.0]]))
        ...     print(state.duals[:, 0], info.shift, algorithm.global_params(state))
        [0. 8.] [1.] [2.]
        [-2.  6.] [-0.5] [2.]
        [-2.  6.] [0.] [2.5]
    """
    num_workers = arguments.worker_count(num_workers)
    if penalty is not None:
        penalty = arguments.positive_real("penalty", penalty)
        if step_size is not None:
            raise ValueError(f"penalty = {penalty!r} and step_size are both given; give one of them, σ = 1/α")
        step_size = 1.0 / penalty if optimizer is None else None
    size, optimizer = base.make_optimizer(step_size, optimizer)
    if penalty is None and not callable(size):
        penalty = 1.0 / (base.DEFAULT_STEP_SIZE if size is None else size)
    rho = arguments.non_negative_real("rho", rho)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        step_size=size,
        penalty=penalty,
        rho=rho,
        weight_decay=arguments.non_negative_real("weight_decay", weight_decay),
        decay=arguments.decay_factor("decay", decay),
        epsilon=arguments.non_negative_real("epsilon", epsilon),
        worker_weights=arguments.weights("worker_weights", worker_weights, number=num_workers),
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] | None = None  # with ρ = λ = 0 it is the optimistic gradient, which uses the previous one

ROUTE = routes.fresh
INVARIANTS = (invariants.negative_grads("duals", unless="second_moments"), invariants.optimizer_states("opt_states"))


def objective_weights(*, worker_weights: Sequence[float]) -> Sequence[float]:
    """Return the weights a_i of the objective Σ_i a_i f_i.

    See `metrics.weighted_objective`.
    """
    return worker_weights


def _penalty(num_steps: Array, step_size: StepSize | None, penalty: float | None) -> float | Array:
    """Return σ_t = 1/α_t, or the given penalty."""
    if penalty is not None:
        return penalty
    assert callable(step_size)
    return 1.0 / jnp.maximum(step_size(num_steps), 1e-12)  # schedules begin or end at 0


def _adaptive_step_sizes(
    second_moments: PyTree, num_steps: Array, sigma: float | Array, *, rho: float, decay: float, epsilon: float
) -> PyTree:
    """Return each parameter's step size 1/(σ + ρ (√q̂ + ε)), q̂ = q/(1 - β^{t+1})."""
    log_decay = math.log(decay) if decay > 0 else -math.inf

    def leaf_step_sizes(leaf: Array) -> Array:
        bias_correction = -jnp.expm1((num_steps + 1).astype(leaf.dtype) * log_decay)
        return 1.0 / (jnp.asarray(sigma, leaf.dtype) + rho * (jnp.sqrt(leaf / bias_correction) + epsilon))

    return jax.tree.map(leaf_step_sizes, second_moments)
