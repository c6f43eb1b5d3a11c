"""Gossip SGD: workers take steps on their own parameters and average them with their neighbours in a graph.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    if t + 1 = (k + 1) H, with the mixing matrix W_k:
    x_{t+1}^i = Σ_j W_{k,ij} (x_t^j + u_t^j)    adapt, then combine
              = Σ_j W_{k,ij} x_t^j + u_t^i      combine, then adapt
    otherwise:
    x_{t+1}^i = x_t^i + u_t^i

View: the local parameters, which never become equal unless W = J.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. W is doubly stochastic, so
mixing does not change x.

Optimiser: one per worker. Its state stays with the worker and is not mixed.

Limit: with W = J and H = 1, adapting first, this is synchronous SGD.

Source: Lian, Zhang, Zhang, Hsieh, Zhang, Liu, Can Decentralized Algorithms Outperform
Centralized Algorithms?, NeurIPS 2017, arXiv 1705.09056 (recalled), Algorithm 1
(D-PSGD), which combines first; Koloskova, Loizou, Boreiri, Jaggi, Stich, A Unified
Theory of Decentralized SGD, ICML 2020, arXiv 2003.10422 (recalled), for matrices that
change; Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), A(τ, W, 0)
with τ = H, for the period.

Departures: workers adapt first by default, as in Cooperative SGD. If they combine
first, gradients are still computed at x^i before the mixing.

Options: with T = `first_exchange`, exchanges happen after steps T, T + H, ... instead
of H, 2 H, ....
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, routes, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of gossip SGD. Bytes: 4 + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...]."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    mixing: mixings.Mixing,
    combine_first: bool,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take a local step on all n workers, and mix if a mixing is due.

    The code follows the module's equations.
    """
    key_schedule, key_samples, _ = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)

    # communicate: Σ_j W_{k,ij} (x^j + u^j), or Σ_j W_{k,ij} x^j + u^i, if t + 1 is a multiple of H
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)
    num_mixings = timetables.num_exchanges(state.num_steps, period, first_exchange)
    exchanged = state.local_params if combine_first else stacked.add(state.local_params, updates)
    exchanged = stacked.if_due(is_due, partial(mixing.mix, key_schedule, num_mixings), timetables.skip, exchanged)

    # apply
    local_params = stacked.add(exchanged, updates) if combine_first else exchanged
    new_state = State(num_steps=state.num_steps + 1, local_params=local_params, opt_states=opt_states)
    messages = mixing.num_messages(key_schedule, num_mixings).astype(jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)) * messages, 0.0),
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
    mixing: mixings.Mixing,
    combine_first: bool,
    period: int,
    first_exchange: int | None = None,
    num_workers: int,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)².

    The constant c comes from `mixings.spread`. It measures the time that it takes to
    mix in the other workers' gradients.

    The result is None if the optimiser is not SGD with a constant step size, if M is
    unknown, or if the mixing does not make all workers converge to their mean.
    """
    del params
    longest = timetables.longest(period, first_exchange)
    missing = mixings.spread(mixing, period=longest, num_workers=num_workers, is_late=combine_first)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    mixing: mixings.Mixing | Callable[[int], mixings.Mixing] = mixings.around_ring,
    combine_first: bool = False,
    period: int = 1,
    first_exchange: int | None = None,
) -> Algorithm:
    """Build gossip SGD with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the steps of the run.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker.
        mixing: the matrices W_k on n rows, as a mixing from `mixings` or a function
            that builds the mixing from n. The default is a ring, where the two
            neighbours have weight 1/3 each.
        combine_first: whether x^i is mixed before the update is added, as in D-PSGD,
            instead of afterwards.
        period: the number of steps H >= 1 between mixings.
        first_exchange: the step T >= 1 after which the first exchange happens; default
            H. The other exchanges follow every H steps.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import gossip_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = gossip_sgd.build(oracle, num_workers=4, step_size=0.5)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, data)
        ...     print(state.local_params[:, 0], algorithm.global_params(state))
        [ 6.  9. 12.  9.] [9.]
        [10.  13.5 17.  13.5] [13.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    mixing = mixings.check(mixing, num_rows=num_workers)
    arguments.flag("combine_first", combine_first)
    period = arguments.positive_integer("period", period)
    first_exchange = timetables.check(first_exchange)
    communication = mixings.communication(mixing, period=period, is_sent_first=combine_first)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        mixing=mixing,
        combine_first=combine_first,
        period=period,
        first_exchange=first_exchange,
        step_size=size,
        communication=timetables.moved(communication, period, first_exchange),
    )


SGD_LIMIT: Mapping[str, Any] = {"mixing": mixings.average, "period": 1}

ROUTE = routes.gossip
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    ({"period": 2}, lambda n: {"period": 2, "mixing": mixings.around_ring(n)}),
    ({"mixing": mixings.one_peer_exponential}, lambda n: {"period": 1, "mixing": mixings.one_peer_exponential(n)}),
    ({"mixing": lambda n: mixings.sampled(n, 2)}, lambda n: {"period": 1, "mixing": mixings.sampled(n, 2)}),
)
"""Settings in which this variant equals `cooperative_sgd`, row by row.

Each pair has arguments of this variant, and a function that returns the matching
arguments of `cooperative_sgd` on n workers.
"""
