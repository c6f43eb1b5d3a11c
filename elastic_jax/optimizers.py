"""Server optimisers for asynchronous and federated training.

This module also has `evaluation_params`, which returns the parameters to evaluate with
schedule-free optimisers. Pass a server optimiser to a variant like any optax optimiser:

    from elastic_jax import optimizers

    outer_optimizer = optimizers.delayed_nesterov(0.7, num_pushes=8)
    algorithm = fedbuff_sgd.build(oracle, num_workers=8, outer_optimizer=outer_optimizer)
"""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments
from elastic_jax._methods import stored
from elastic_jax.base import PyTree, StepSize


class DelayedNesterov(NamedTuple):
    """State of `delayed_nesterov`."""

    num_pushes: Array
    """int32[]. Number of pushes since the last momentum step."""
    buffer: PyTree
    """[...], gradient units. The sum b of the pushes since then, divided by N."""
    momentum: PyTree
    """[...], gradient units. The momentum m."""


def delayed_nesterov(
    step_size: StepSize, *, num_pushes: int, momentum: float = 0.9, spread: float = 0.0
) -> optax.GradientTransformation:
    """Return Nesterov momentum for an asynchronous server.

    Every push Δ of a worker moves the parameters at once, but the momentum is updated
    only after N pushes:

        b = b + Δ/N
        x = x - ε (Δ/N + c β m)                             at all pushes but every N-th
        m = β m + b,  x = x - ε (Δ/N + (1 - c (N - 1)) β m),  b = 0         at every N-th push

    N pushes are equivalent to one step of Nesterov momentum on their mean. If the
    momentum were updated at every push, pushes computed at the same old parameters
    would be counted again and again. The step size ε would then have to be about N
    times smaller.

    Args:
        step_size: the step size ε > 0, a float or an optax schedule that counts pushes.
        num_pushes: the number N >= 1 of pushes per momentum step. Choose about the
            number of workers. N = 1 gives `optax.sgd` with Nesterov momentum.
        momentum: the momentum factor β, in [0, 1).
        spread: the fraction c of the momentum that is applied at each push between two
            momentum steps, in [0, 1/N].

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Source: Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024,
    arXiv 2401.09135 (second hand).

    Example:
        >>> import jax.numpy as jnp
        >>> from elastic_jax import optimizers
        >>> optimizer = optimizers.delayed_nesterov(1.0, num_pushes=2, momentum=0.5)
        >>> state = optimizer.init(jnp.zeros(1))
        >>> for push in (4.0, 4.0, 2.0, 0.0):
        ...     update, state = optimizer.update(jnp.array([push]), state)
        ...     print(update)
        [-2.]
        [-4.]
        [-1.]
        [-1.5]
    """
    pushes = arguments.positive_integer("num_pushes", num_pushes)
    decay = arguments.decay_factor("momentum", momentum)
    early = arguments.real("spread", spread, low=0.0, high=1.0 / pushes)

    def init(params: PyTree) -> DelayedNesterov:
        nothing = stacked.zeros(params)
        return DelayedNesterov(jnp.zeros((), jnp.int32), nothing, nothing)

    def update(grads: PyTree, state: DelayedNesterov, params: PyTree | None = None) -> tuple[PyTree, DelayedNesterov]:
        del params
        share = stacked.scale(1.0 / pushes, grads)
        buffer = stacked.add(state.buffer, share)
        is_due = state.num_pushes == pushes - 1
        velocity = stacked.where(is_due, stacked.add(stacked.scale(decay, state.momentum), buffer), state.momentum)
        part = jnp.where(is_due, 1.0 - early * (pushes - 1), early)
        direction = stacked.add(share, stacked.scale(part * decay, velocity))
        buffer = stacked.where(is_due, stacked.scale(0.0, buffer), buffer)
        return direction, DelayedNesterov(jnp.where(is_due, 0, state.num_pushes + 1), buffer, velocity)

    size: Any = arguments.step_size("step_size", step_size)
    return optax.chain(optax.GradientTransformation(init, update), optax.scale_by_learning_rate(size))


class Federated(NamedTuple):
    """State of `federated`."""

    num_rounds: Array
    """int32[]. Number of updates so far."""
    first_moment: PyTree
    """[...], gradient units. The first moment m."""
    second_moment: PyTree
    """[...], gradient units squared. The second moment v."""


def federated(
    kind: str, step_size: StepSize, *, b1: float = 0.9, b2: float = 0.99, tau: float = 1e-3
) -> optax.GradientTransformation:
    """Return the server optimiser of FedAdam, FedYogi or FedAdagrad.

    The optimisers follow Flower, which computes them differently from optax. With Δ the
    update that the server receives in a round:

        m = β₁ m + (1 - β₁) Δ
        v = β₂ v + (1 - β₂) Δ²                      "adam"
          = v - (1 - β₂) Δ² sign(v - Δ²)            "yogi"
          = v + Δ²                                  "adagrad"
        x = x - η c m / (√v + τ)

    The moments m and v start at 0. The factor c is 1, except for "adam". There, round
    r = 1, 2, ... uses c = √(1 - β₂^(r+1)) / (1 - β₁^(r+1)), which is the bias
    correction of one round later.

    Args:
        kind: "adam", "yogi" or "adagrad".
        step_size: the step size η > 0, a float or an optax schedule that counts rounds.
        b1: the decay β₁ of the first moment, in [0, 1).
        b2: the decay β₂ of the second moment, in [0, 1).
        tau: the constant τ > 0 in the denominator, in gradient units.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Source: Reddi et al., Adaptive Federated Optimization, ICLR 2021,
    arXiv 2003.00295 (second hand); Flower 1.42 (read), `server.strategy`.
    """
    b1, b2 = (arguments.decay_factor(name, value) for name, value in (("b1", b1), ("b2", b2)))
    tau = arguments.positive_real("tau", tau)
    rules: dict[str, Any] = {
        "adam": lambda v, square: b2 * v + (1 - b2) * square,
        "yogi": lambda v, square: v - (1 - b2) * square * jnp.sign(v - square),
        "adagrad": jnp.add,
    }
    rule = rules[arguments.one_of("kind", kind, rules)]

    def init(params: PyTree) -> Federated:
        return Federated(jnp.zeros((), jnp.int32), stacked.zeros(params), stacked.zeros(params))

    def update(grads: PyTree, state: Federated, params: PyTree | None = None) -> tuple[PyTree, Federated]:
        del params
        r = state.num_rounds + 1
        wide = stacked.wide(grads)
        m = stacked.add(stacked.scale(b1, state.first_moment), stacked.scale(1 - b1, wide))
        v = stacked.like(jax.tree.map(lambda v, g: rule(v, g * g), state.second_moment, wide), m)
        c = jnp.sqrt(1 - b2 ** (r + 1.0)) / (1 - b1 ** (r + 1.0)) if kind == "adam" else 1.0
        direction = stacked.scale(c, jax.tree.map(lambda m, v: m / (jnp.sqrt(v) + tau), m, v))
        return stacked.like(direction, grads), Federated(r, m, v)

    size: Any = arguments.step_size("step_size", step_size)
    return optax.chain(optax.GradientTransformation(init, update), optax.scale_by_learning_rate(size))


def evaluation_params(params: PyTree, state: PyTree) -> PyTree:
    """Return the parameters to evaluate, and to keep after training.

    For most optimisers, the result is `params` unchanged. Schedule-free optimisers are
    the exception. They compute gradients at y_t = (1 - β) z_t + β x_t, and
    `global_params` returns y_t. Their rates are proved for x_t, so this function
    returns

        x_t = (y_t - (1 - β) z_t)/β,    z_t: the mean over the optimisers of the workers that are present

    Averaging and outer optimisers move y_t but not z_t, unless the optimiser states are
    also averaged. `local_sgd` averages them with `opt_states_at_averaging="averaged"`.

    Args:
        params: the parameters [...], from `global_params` or from the result of a run.
        state: the algorithm's state after the same step. The function finds the
            optimiser states in it.

    Source: `optax.contrib.schedule_free_eval_params`, which takes the state of one
    optimiser.

    Example:
        >>> import jax, jax.numpy as jnp, optax
        >>> from elastic_jax import optimizers, oracles
        >>> from elastic_jax.algorithms import local_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> optimizer = optax.contrib.schedule_free_sgd(0.5, b1=0.5)
        >>> algorithm = local_sgd.build(oracle, num_workers=2, period=1, optimizer=optimizer)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, _ = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        >>> params = algorithm.global_params(state)
        >>> print(params, optimizers.evaluation_params(params, state))
        [4.125] [3.75]
    """

    def is_schedule_free(node: PyTree) -> bool:
        return type(node).__name__ == "ScheduleFreeState"

    def of_leaf(leaf: Array, directions: PyTree, beta: Array) -> Array:
        if not isinstance(directions, Array):  # masked: another optimiser updates this leaf
            return leaf
        z = _mean_of_present(directions, state) if directions.ndim > leaf.ndim else directions
        return ((leaf - (1.0 - beta) * z) / beta).astype(leaf.dtype)

    for node in filter(is_schedule_free, jax.tree.leaves(state, is_leaf=is_schedule_free)):
        beta = jnp.ravel(node.b1)[0]
        params = jax.tree.map(lambda leaf, z, beta=beta: of_leaf(leaf, z, beta), params, node.z)
    return params


def _mean_of_present(rows: Array, state: PyTree) -> PyTree:
    """Return the mean of `rows` [n, ...] without the workers that have left or crashed."""
    is_present = stored.is_present(state)
    if is_present is None:
        return stacked.worker_mean(rows)
    shares = jnp.where(is_present, 1.0, 0.0)
    return stacked.weighted_sum(shares / jnp.sum(shares), stacked.only_rows(is_present, rows))
