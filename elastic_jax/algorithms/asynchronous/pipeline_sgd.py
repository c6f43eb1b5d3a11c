"""Pipeline SGD: each leaf of the parameters has its own delay, like the stages of a pipeline that is never flushed.

    s       = t - τ_ℓ                                               when leaf ℓ was read
    v_{t,ℓ} = x_{s,ℓ} + p τ_ℓ (x_{s,ℓ} - x_{s-1,ℓ})                 the view, with weight prediction for p > 0
    g_t^i   = g_i(v_t, ξ_t^i)                                       `grads`
    u_t^i   = -α g_t^i                                              `updates`
    x_{t+1} = x_t + (1/n) Σ_i u_t^i                                 the global step

View: a mixture of past parameters, the same for all workers. x_s is x_0 for s < 0.

Global parameters: x_t is stored, as the newest entries of the ring buffers.

Optimiser: each worker applies its own optimiser to its own gradients. The optimiser
receives x_t as its parameters, so weight decay is not delayed.

Limit: with all delays 0 this is synchronous SGD. With the same delay τ for all leaves,
it is `delayed_sgd` with a constant delay.

Source: the delays of a pipeline and the weight prediction, for any optimiser, as in
public experiments on delayed gradients at github.com/marin-community/marin, issue 6431
(read); Guan et al., PipeOptim, arXiv 2312.00839 (second hand), for a prediction by the
rule of the optimiser.

Departures: the cited experiments compute gradients at x_t, and apply them to leaf ℓ
after τ_ℓ steps. Their parameters correspond to the views here, if the optimiser treats
each leaf separately. Forward and backward passes have the same view. The time that a
pipeline saves is not simulated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compensations, invariants, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, stages, worker_optimizers
from elastic_jax.algorithms.asynchronous import _routes
from elastic_jax.base import (
    Algorithm,
    Constants,
    Info,
    LateLeaves,
    Oracle,
    Params,
    Predicted,
    PyTree,
    Stacked,
    StepSize,
)


class State(NamedTuple):
    """State of pipeline SGD. Bytes: 4 + P + late_P + P * (prediction > 0) + n * O."""

    num_steps: Array
    """int32[]. Steps taken."""
    history: LateLeaves[Params]
    """Leaves [τ_ℓ + 1, ...], parameter units. Past global parameters.

    x_{s,ℓ} is at slot s mod (τ_ℓ + 1).
    """
    older_params: Predicted[Params]
    """[...], parameter units. x_{s-1,ℓ}: one step before the oldest entries of `history`.

    The field is () without prediction.
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    leaf_delays: stages.LeafDelays,
    prediction: float,
    num_workers: int,
) -> State:
    """Return the initial state, in which all past parameters are `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        history=jax.tree.map(lambda leaf, delay: stacked.broadcast(leaf, delay + 1), params, leaf_delays(params)),
        older_params=jax.tree.map(jnp.array, params) if _may_predict(prediction) else (),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    prediction: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one step with all n workers, following the module's equations in order."""
    _, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    t = state.num_steps
    params = global_params(state)

    # read: v_ℓ = x_{s,ℓ} + p τ_ℓ (x_{s,ℓ} - x_{s-1,ℓ}); x_s is the oldest entry, which x_{t+1} will replace
    old_params = _read_history(state.history, t + 1)
    view = _predict_params(old_params, state, prediction) if _may_predict(prediction) else old_params
    views = stacked.broadcast(view, num_workers)

    # compute: g^i = g_i(v, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    local_params = stacked.broadcast(params, num_workers)
    missing = stacked.subtract(local_params, views)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, local_params, losses, missing)

    # apply: x = x + (1/n) Σ u^i
    weights = jnp.full(num_workers, 1.0 / num_workers)
    new_params = stacked.add(params, stacked.weighted_sum(weights, updates))
    longest_delay = max(ring.shape[0] - 1 for ring in jax.tree.leaves(state.history))
    new_state = State(
        num_steps=t + 1,
        history=jax.tree.map(
            lambda ring, new: stacked.put_row(ring, (t + 1) % ring.shape[0], new), state.history, new_params
        ),
        older_params=old_params if _may_predict(prediction) else (),
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=jnp.broadcast_to(jnp.minimum(t, longest_delay), num_workers),
        bits_sent=8 * stacked.num_bytes(new_params),
    )


def global_params(state: State) -> Params:
    """Return x_t, the newest entries of the ring buffers."""
    return _read_history(state.history, state.num_steps)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    leaf_delays: stages.LeafDelays,
    prediction: float,
    compensation: compensations.Compensation | None,
) -> float | None:
    """Return the bound E‖x_t - v_t‖² <= α² (1 + p)² τ² M² for the largest delay τ.

    A view misses τ steps, and prediction adds one earlier step p τ times. If M_ℓ²
    bounds the gradients of each leaf, the bound is α² (1 + p)² Σ_ℓ τ_ℓ² M_ℓ².

    The result is None if the optimiser is not SGD with a constant step size, if
    gradients are compensated, or if M is unknown.
    """
    missing = (1 + prediction) * stages.longest(leaf_delays, params)
    return bounds.of_missing_updates(missing, None if compensation else step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    leaf_delays: int | Mapping[str, int] | Callable[[str], int] | None = None,
    num_stages: int | None = None,
    leaf_stages: Mapping[str, int] | Callable[[str], int] | None = None,
    leaf_order: str = "forward",
    prediction: float = 0.0,
    compensation: compensations.Compensation | None = None,
    own_optimizers: bool = False,
) -> Algorithm:
    """Pipeline SGD with n workers, each of which is a whole pipeline.

    Give either `leaf_delays` or `num_stages`. With `num_stages`, also give
    `leaf_stages` if the default split does not fit your model.

    `leaf_delays` and `leaf_stages` can be functions of a leaf's path, such as
    "block_0/dense/kernel". They can also be mappings from parts of paths, in which the
    first match counts: {"embedding": 5, "block_0/": 3, "": 0}.

    `jax.tree.map(len, algorithm.init(key, params).history)` shows the resulting
    τ_ℓ + 1.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        leaf_delays: the delays τ_ℓ >= 0 in steps: one number for all leaves, or a
            function or mapping of paths.
        num_stages: the number of stages, S >= 1; default 4. Stages are numbered 0, ...,
            S - 1, and a leaf is S - 1 - stage steps late.
        leaf_stages: a function or mapping of paths to stages. By default, the leaves
            are cut in `leaf_order` into stages of about equal size. A bias stays with
            its kernel.
        leaf_order: the order of the leaves, "forward" or "names". "forward" is the
            order in which the loss uses them. It is known for the library's models and
            for all models of `supervised.build`. With other oracles it is guessed as
            for "names", and a warning shows the guess. "names" sorts leaves by the
            first number in their paths, and puts leaves without a number first.
        prediction: the strength of weight prediction, p >= 0. Views are extrapolated by
            p τ_ℓ times their last step, so 0 turns prediction off and 1 predicts x_t.
            Prediction helps optimisers with momentum, and makes plain SGD less stable.
        compensation: a correction from `compensations`, applied to late gradients
            before the optimiser; default none.
        own_optimizers: pass True to confirm that each worker should have its own
            optimiser. Otherwise an optimiser that is not linear in the gradients, such
            as Adam, is refused, because the method then differs from
            `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range. `init` raises the error if a function returns a
            wrong delay or stage.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import pipeline_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * (x["first"] + x["last"] - batch) ** 2)
        >>> algorithm = pipeline_sgd.build(
        ...     oracle, num_workers=1, step_size=0.25, num_stages=2, leaf_stages={"first": 0, "last": 1}
        ... )
        >>> state = algorithm.init(jax.random.key(0), {"first": 0.0, "last": 0.0})
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([4.0]))
        ...     params = algorithm.global_params(state)
        ...     print(info.views["first"], info.views["last"], params["first"], params["last"])
        [0.] [0.] 1.0 1.0
        [0.] [1.] 1.75 1.75
        [1.] [1.75] 2.0625 2.0625
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    delays = stages.leaf_delays(leaf_delays, num_stages, leaf_stages, leaf_order, oracle)
    max_wait = stages.constant_delay(delays)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=compensations.before(optimizer, compensation),
        leaf_delays=delays,
        prediction=arguments.non_negative_real("prediction", prediction),
        compensation=compensation,
        step_size=size,
        update_rule=compensations.update_rule(compensation),
        communication=base.Communication(max_wait=max_wait, reads_old=max_wait > 0),
        asked={
            "leaf_delays": leaf_delays,
            "num_stages": num_stages,
            "leaf_stages": leaf_stages,
            "leaf_order": leaf_order,
        },
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers, worker_optimizers.STALE)


SGD_LIMIT: Mapping[str, Any] = {"leaf_delays": 0}

ROUTE = _routes.pipeline
INVARIANTS = (invariants.carried_states("opt_states"),)

CORRECTED: Mapping[str, Any] = {"leaf_order": "names"}
"""Runs that were stored without this argument ordered the layers by their names."""


def _read_history(history: Params, step: Array) -> Params:
    """Return the entry for a step from the ring buffer of each leaf."""
    return jax.tree.map(lambda ring: stacked.take_row(ring, step % ring.shape[0]), history)


def _may_predict(prediction: Any) -> bool:
    """Return whether p may be positive; a traced number, as in a sweep, may be."""
    return not isinstance(prediction, float) or prediction > 0


def _predict_params(old_params: Params, state: State, prediction: float) -> Params:
    """Return x_{s,ℓ} + p τ_ℓ (x_{s,ℓ} - x_{s-1,ℓ})."""
    moves = stacked.subtract(stacked.wide(old_params), state.older_params)
    ahead = jax.tree.map(lambda move, ring: stacked.scale(prediction * (ring.shape[0] - 1), move), moves, state.history)
    return stacked.add(old_params, ahead)
