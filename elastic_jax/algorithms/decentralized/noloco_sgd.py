"""NoLoCo: local steps, then an outer step with momentum towards the mean with a random partner; no all-reduce.

    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`, by the inner optimiser
    y_t^i     = x_t^i + u_t^i                   the local step
    if t + 1 is a multiple of H, where W_r averages the random pairs of round r:
    p_{r+1}^i = β p_r^i + ε (Σ_j W_{r,ij} y_t^j - z_r^i)            `velocities`
    z_{r+1}^i = z_r^i + p_{r+1}^i                                   `outer_params`
    x_{t+1}^i = z_{r+1}^i
    otherwise x_{t+1}^i = y_t^i

View: the local parameters, which drift apart during a round and never become equal.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Averaging pairs does not
change x. `shift` is the change that comes from momentum and from ε != 1.

Optimiser: one inner optimiser per worker, whose state stays with the worker. The
momentum of the outer step is β.

Limit: none for more than two workers, because pairs never average all workers.

Source: Kolehmainen, Blagoev, Donaghy, Ersoy, Nies, NoLoCo, 2025,
arXiv 2506.10911 (second hand), and its authors' code, with ε = 0.7, β = 0.5 and H = 50.

Departures: differences of the z^i have the weight ε, as in the authors' code, instead
of a separate weight. A worker therefore sends only y^i. The momentum is heavy-ball
momentum, as in the code. The paper calls it a variant of Nesterov's.

Options: with T = `first_exchange`, exchanges happen after steps T, T + H, ... instead
of H, 2 H, ....

Use NoLoCo instead of `outer_optimizer_sgd` if there are so many workers that waiting
for all of them takes long.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.algorithms.decentralized import _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed


class State(NamedTuple):
    """State of NoLoCo. Bytes: 4 + n * (3 * P + O)."""

    num_steps: Array
    """int32[]. Number of steps that each worker has taken."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    outer_params: Stacked[Params]
    """[n, ...], parameter units. Each worker's parameters z_r^i at the round's start."""
    velocities: Stacked[Params]
    """[n, ...], parameter units. Each worker's outer velocity p_r^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's inner optimiser."""


def init(key: Array, params: Params, *, optimizer: optax.GradientTransformation, num_workers: int) -> State:
    """Initial state: every worker starts from `params` [...], with velocity 0."""
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        outer_params=stacked.broadcast(params, num_workers),
        velocities=stacked.zeros(local_params),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "outer_params", "velocities")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    pairs: mixings.Mixing,
    period: int,
    first_exchange: int | None = None,
    outer_step_size: float,
    momentum: float,
    num_workers: int,
) -> tuple[State, Info]:
    """Take a local step on all n workers, and the outer step at the end of a round.

    The code follows the module's equations.
    """
    keys = base.split_key(key)
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    num_rounds = timetables.num_exchanges(state.num_steps, period, first_exchange)
    is_due = timetables.is_due(state.num_steps + 1, period, first_exchange)

    # read: v^i = x^i
    views = state.local_params

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, state.opt_states, views, losses)
    y = stacked.add(views, updates)

    # communicate, every H steps: p^i = β p^i + ε (Σ_j W_ij y^j - z^i), x^i = z^i = z^i + p^i
    def meet() -> tuple[PyTree, PyTree, PyTree]:
        pull = stacked.subtract(pairs.mix(keys.schedule, num_rounds, stacked.wide(y)), state.outer_params)
        p = stacked.add(stacked.scale(momentum, state.velocities), stacked.scale(outer_step_size, pull))
        z = stacked.add(state.outer_params, p)
        return z, z, p

    # apply
    x, z, p = stacked.if_due(is_due, meet, lambda: (y, state.outer_params, state.velocities))
    new_state = State(state.num_steps + 1, local_params=x, outer_params=z, velocities=p, opt_states=opt_states)
    messages = pairs.num_messages(keys.schedule, num_rounds).astype(jnp.float32)
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(num_workers, 1.0 / num_workers),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)) * messages, 0.0),
        shift=stacked.worker_mean(stacked.subtract(x, y)),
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
    period: int,
    first_exchange: int | None = None,
    outer_step_size: float,
    momentum: float,
    num_workers: int,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α (ε H c + 2 (1 - 1/n) (H - 1)) M)².

    The constant c comes from `mixings.pairwise_momentum_spread`. The second term is the
    drift during a round, as in `local_sgd`. H is the length of the longest round, which
    may be the first round.

    The result is None in any of these cases:

    - Some pairs never meet.
    - The momentum and ε are so large that workers do not converge to their mean.
    - The optimiser is not SGD with a constant step size.
    - M is unknown.
    """
    del params
    if topologies.degrees(topology).min() != num_workers - 1:
        return None
    spread = mixings.pairwise_momentum_spread(num_workers, outer_step_size, momentum)
    if spread is None:
        return None
    period = timetables.longest(period, first_exchange)
    missing = outer_step_size * period * spread + 2 * (1 - 1 / num_workers) * (period - 1)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.complete,
    period: int = 4,
    first_exchange: int | None = None,
    outer_step_size: float = 0.7,
    momentum: float = 0.5,
) -> Algorithm:
    """Build NoLoCo with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`.
        num_workers: the number of workers n >= 1. If n is odd, one worker in each round
            takes its outer step without a partner.
        step_size: the step size α > 0 of plain SGD as the inner optimiser, in
            parameter / gradient units; default 0.1. It is a float, or an optax schedule
            over the steps of the run.
        optimizer: an optax optimiser to use as the inner optimiser instead of plain
            SGD. Each worker has one copy, whose state is kept between rounds.
        topology: the graph of workers that can meet, from `topologies`, or a function
            that builds the graph from n. The default is the complete graph.
        period: the number of local steps per round, H >= 1.
        first_exchange: the step T >= 1 after which the first exchange happens; default
            H. The other exchanges follow every H steps.
        outer_step_size: the outer step size ε > 0. Large numbers of workers converge to
            their mean if ε < 2 (1 - β²). This limit is 1.5 for β = 0.5, and 0.38 for
            β = 0.9.
        momentum: the momentum β of the outer steps, in [0, 1).

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import noloco_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = noloco_sgd.build(oracle, num_workers=2, step_size=0.5, period=1, outer_step_size=1.0)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(2):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(state.local_params.tolist(), info.shift, algorithm.global_params(state))
        [[3.0], [3.0]] [0.] [3.]
        [[6.0], [6.0]] [1.5] [6.]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    pairs = mixings.matchings(topology)
    period = arguments.positive_integer("period", period)
    first_exchange = timetables.check(first_exchange)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=topology,
        pairs=pairs,
        period=period,
        first_exchange=first_exchange,
        communication=timetables.moved(mixings.communication(pairs, period=period), period, first_exchange),
        outer_step_size=arguments.positive_real("outer_step_size", outer_step_size),
        momentum=arguments.decay_factor("momentum", momentum),
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] | None = None  # pairs do not average all workers

ROUTE = _routes.pairs_with_momentum.on("local_params", "outer_params", "velocities")
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    (
        {"period": 2, "outer_step_size": 1.0, "momentum": 0.0},
        lambda n: {"period": 2, "mixing": mixings.matchings(topologies.complete(n))},
    ),
)
"""Settings in which this variant equals `cooperative_sgd`, row by row.

Each pair has arguments of this variant, and a function that returns the matching
arguments of `cooperative_sgd` on n workers.
"""
