"""Delayed SGD: all workers contribute to every step, each with a gradient at parameters that are some steps old.

    v_t^i   = x_{t - τ_t^i}                     the view, from a ring buffer of past parameters
    g_t^i   = g_i(v_t^i, ξ_t^i)                 `grads`
    u_t^i   = -α g_t^i                          `updates`
    x_{t+1} = x_t + (1/n) Σ_i u_t^i             the global step

View: the parameters of τ_t^i steps ago, or the initial parameters in the first steps.

Global parameters: x_t is stored, as the newest entry of the ring buffer.

Optimiser: each worker applies its own optimiser to its own gradients.

Limit: with a constant delay of 0 this is synchronous SGD.

Source: Nadiradze et al., Elastic Consistency, AAAI 2021, arXiv 2001.05918 (recalled),
the parallel-step model; Koloskova, Stich, Jaggi, arXiv 2206.08307 (read), for the
notions of delay.

Departures: delays are integers, drawn independently in each step. A worker receives its
own gradients as late as the other workers' gradients.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compensations, delays as delay_models, invariants, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, worker_optimizers
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of delayed SGD. Bytes: 4 + (max_delay + 1) * P + n * O."""

    num_steps: Array
    """int32[]. Steps taken."""
    history: Late[Params]
    """[max_delay + 1, ...], parameter units. Past global parameters.

    x_s is at slot s mod (max_delay + 1).
    """
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array, params: Params, *, optimizer: optax.GradientTransformation, max_delay: int, num_workers: int
) -> State:
    """Return the initial state, in which all past parameters are `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        history=stacked.broadcast(params, max_delay + 1),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    delays: delay_models.DelayModel,
    max_delay: int,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one step with all n workers, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x_{t - τ^i}
    drawn_delays = delays.draw(key_schedule, state.num_steps, workers)
    staleness = jnp.minimum(drawn_delays, state.num_steps)
    slots = jnp.where(drawn_delays <= max_delay, (state.num_steps - staleness) % (max_delay + 1), -1)
    views = stacked.take_slots(state.history, slots)

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    params = global_params(state)
    missing = stacked.subtract(stacked.broadcast(params, num_workers), views)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses, missing)

    # apply: x = x + (1/n) Σ u^i
    weights = jnp.full(num_workers, 1.0 / num_workers)
    new_params = stacked.add(params, stacked.weighted_sum(weights, updates))
    new_state = State(
        num_steps=state.num_steps + 1,
        history=stacked.put_row(state.history, (state.num_steps + 1) % (max_delay + 1), new_params),
        opt_states=opt_states,
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=staleness,
        bits_sent=8 * stacked.num_bytes(new_params),
    )


def global_params(state: State) -> Params:
    """Return x_t, the newest entry of the ring buffer."""
    num_slots = stacked.num_rows(state.history)
    return stacked.take_row(state.history, state.num_steps % num_slots)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    delays: delay_models.DelayModel,
    compensation: compensations.Compensation | None = None,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² τ² M².

    A view misses at most τ steps, and each step is a mean of gradients.

    The bound follows arXiv 2001.05918 (recalled), Table 1 (asynchronous message
    passing). It has τ M instead of (n - 1) τ M / n, because a worker also misses its
    own gradients.

    The result is None if the optimiser is not SGD with a constant step size, if
    gradients are compensated, or if M is unknown.
    """
    del params
    return bounds.of_missing_updates(delays.max_delay, None if compensation else step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    delays: delay_models.DelayModel | None = None,
    max_delay: int | None = None,
    compensation: compensations.Compensation | None = None,
    own_optimizers: bool = False,
) -> Algorithm:
    """Delayed SGD with n workers.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        delays: a delay model from `delays`, in steps; default uniform on {0, ..., 4}.
        max_delay: the number of past steps whose parameters are stored, >= 0; default
            the maximum of `delays`. A model that can draw longer delays is an error. If
            a model exceeds its declared maximum, views become NaN.
        compensation: a correction from `compensations`, applied to late gradients
            before the optimiser; default none.
        own_optimizers: pass True to confirm that each worker should have its own
            optimiser. Otherwise an optimiser that is not linear in the gradients, such
            as Adam, is refused, because the method then differs from
            `data_parallel_sgd`.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import delays, oracles
        >>> from elastic_jax.algorithms import delayed_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = delayed_sgd.build(oracle, num_workers=2, step_size=0.5, delays=delays.constant(1))
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.views[0], info.staleness, algorithm.global_params(state))
        [0.] [0 0] [1.]
        [0.] [1 1] [2.]
        [1.] [1 1] [2.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    delays = delay_models.uniform(4) if delays is None else delays
    max_delay = delay_models.check_fits(delays, max_delay=max_delay, num_workers=num_workers)
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=compensations.before(optimizer, compensation),
        delays=delays,
        max_delay=max_delay,
        compensation=compensation,
        step_size=size,
        update_rule=compensations.update_rule(compensation),
        communication=base.Communication(max_wait=max_delay, reads_old=True),
    )
    return worker_optimizers.checked(algorithm, optimizer, own_optimizers, worker_optimizers.STALE)


SGD_LIMIT: Mapping[str, Any] = {"delays": delay_models.constant(0)}

ROUTE = routes.delayed
INVARIANTS = (invariants.carried_states("opt_states"),)
