"""FedNova: federated averaging in which a client does not count for more because it takes more steps.

    S_r       a uniform sample of c workers, drawn at the start of round r; x^i = z_r for all i in S_r
    v_t^i     = x_t^i, i in S_r                 the view: the participant's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step, τ_i times in a round; q_i = p_i / Σ_{j in S_r} p_j
    if t + 1 is a multiple of H = max_i τ_i:
    z_{r+1}   = z_r + (Σ_j q_j a_j) Σ_i q_i (y_t^i - z_r)/a_i       x_{t+1}^i for all i in S_{r+1}
    otherwise x_{t+1}^i = y_t^i

a_i is the total weight of the gradients in the change y^i - z_r. It is α τ_i for plain SGD,
and α (τ_i - β (1 - β^τ_i)/(1 - β))/(1 - β) with momentum β. With equal τ_i, the method is
FedAvg. With unequal ones, FedAvg minimises about Σ_i p_i a_i f_i, and FedNova Σ_i p_i f_i.

View: the participants' parameters, which drift apart during a round.

Global parameters: x_t = Σ_{i in S_r} q_i x_t^i, a virtual iterate except at the end of a
round. `shift` is the difference between z_{r+1} and the participants' average.

Optimiser: one per worker, which by default is new in each round. Schedules count the steps
of the run.

Limit: with H = 1, equal weights and all workers sampled, the method is synchronous SGD.

Source: Wang, Liu, Liang, Joshi, Poor, Tackling the Objective Inconsistency Problem in
Heterogeneous Federated Optimization, NeurIPS 2020, arXiv 2007.07481 (second hand).

Departures: a_i is measured, as the distance that a new optimiser moves if all gradients are 1.
That also covers Nesterov's momentum and schedules. Like NIID-Bench, it ignores weight decay.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, timetables
from elastic_jax.algorithms.local import _clients, _outer_steps, _routes
from elastic_jax.algorithms.local._clients import objective_weights as objective_weights
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Served, Stacked, StepSize, Unmixed

_EXTRA_TRAFFIC = "every step moves the optimiser states of the participants, which stay on the devices of their workers"


class State(NamedTuple):
    """State of FedNova. Bytes: 4 + num_sampled * (4 + P + 4 * (local_epochs != None)) + P + n * O."""

    num_steps: Array
    """int32[]. Number of steps of the run so far."""
    participants: Stacked[Array]
    """int32[c]. The workers S_r of the current round, in ascending order."""
    local_params: Unmixed[Stacked[Params]]
    """[c, ...], parameter units. Each participant's parameters x_t^i."""
    round_start: Served[Params]
    """[...], parameter units. z_r, from which all participants started this round."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    shuffles: Stacked[PyTree] = ()
    """uint32[c]. The seeds of the participants' orders in this round; () without `local_epochs`."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    local_epochs: int | None,
    num_sampled: int,
    num_workers: int,
) -> State:
    """Return the initial state: the first participants start from `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        participants=mixings.draw_participants(key, num_sampled=num_sampled, num_workers=num_workers),
        local_params=stacked.broadcast(params, num_sampled),
        round_start=params,
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        shuffles=_clients.first_shuffles(local_epochs, num_sampled),
    )


@frozen.kept_in("local_params", "round_start")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    period: int,
    local_steps: _clients.LocalSteps,
    first_exchange: int | None,
    num_sampled: int,
    worker_weights: tuple[float, ...],
    opt_states_at_joining: str,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on the participants, and the server's step if a round ends."""
    keys = base.split_key(key)
    t, workers, z = state.num_steps, state.participants, state.round_start
    was_due, is_due = (timetables.is_due(steps, period, first_exchange) for steps in (t, t + 1))
    rows = None if num_sampled == num_workers else workers
    q = _clients.shares(workers, worker_weights)
    turn = _clients.turn(keys, state, period, local_steps)

    # read: v^i = x^i
    views = state.local_params
    own_states = stacked.take_rows(state.opt_states, rows)
    if opt_states_at_joining == "reset":
        own_states = _clients.fresh_if(was_due, optimizer, own_states, views, keys)
    own_states = stacked.at_step(own_states, t, optimizer, stacked.first(views))

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, turn.data(data), workers)
    updates, own_states = turn.update(optimizer, grads, own_states, views, losses)
    y = stacked.add(views, updates)

    # communicate, every H steps: z = z + (Σ q_j a_j) Σ q_i (y^i - z)/a_i
    def serve() -> tuple[Array, PyTree, Params, Params]:
        changes = stacked.subtract(stacked.wide(y), stacked.broadcast(z, num_sampled))
        change = mean = stacked.weighted_sum(q, changes)
        if local_steps is not None:
            a = _clients.path_lengths(optimizer, state, period, local_steps)
            change = jax.tree.map(lambda a, rows: stacked.weighted_sum(_normalized(q, a), rows), a, changes)
        new_z = stacked.add(z, change)
        drawn = mixings.draw_participants(keys.schedule, num_sampled=num_sampled, num_workers=num_workers)
        return drawn, stacked.broadcast(new_z, num_sampled), new_z, stacked.subtract(change, mean)

    participants, x, z, shift = stacked.if_due(is_due, serve, lambda: (workers, y, z, stacked.zeros(z)))

    # apply
    opt_states = stacked.put_rows(state.opt_states, rows, own_states)
    return State(t + 1, participants, x, z, opt_states, turn.shuffles), turn.info(
        lambda: stacked.weighted_sum(q, views),
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=q,
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(z), 0.0),
        shift=shift,
    )


@frozen.read_from("local_params")
def global_params(state: State, *, worker_weights: tuple[float, ...]) -> Params:
    """Return the participants' weighted mean, x_t = Σ_{i in S_r} q_i x_t^i."""
    return stacked.weighted_sum(_clients.shares(state.participants, worker_weights), state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    period: int,
    first_exchange: int | None,
    num_sampled: int,
    worker_weights: tuple[float, ...],
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² (2 (1 - q) (H - 1) M)² of `federated_averaging_sgd`.

    The two methods are the same within a round. The result is None if the optimiser is not
    SGD with a constant step size, or if M is unknown.
    """
    del params
    missing = _clients.most_missing(period, first_exchange, num_sampled, worker_weights)
    return bounds.of_missing_updates(missing, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    period: int | Sequence[int] | None = None,
    local_epochs: int | None = None,
    first_exchange: int | None = None,
    num_sampled: int | None = None,
    worker_weights: Sequence[float] | str | None = None,
    opt_states_at_joining: str = "reset",
) -> Algorithm:
    """Build FedNova with n workers, of which c participate in each round.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
            It is called with k = c.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        period: the number of local steps τ >= 1 per round, or a τ_i for each worker.
            Default 4.
        local_epochs: the number of passes E >= 1 over a client's shard per round, instead of
            `period`, as in `federated_averaging_sgd.build`.
        first_exchange: the step T >= 1 after which the first exchange happens, if all workers
            have one period. Default H.
        num_sampled: the number of participants c in [1, n] per round. Default all
            workers.
        worker_weights: the weights p_i up to a common factor, as n numbers > 0, or "sizes"
            for the numbers of examples in a problem's shards. Default equal weights.
        opt_states_at_joining: "reset" gives a participant a new optimiser state in each
            round. With "kept", a_i ignores the momentum from earlier rounds.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        One client takes three steps towards 8, and the other one step towards -8.
        FedAvg would end the round at 1.5.

        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import normalized_averaging_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = normalized_averaging_sgd.build(oracle, num_workers=2, step_size=0.5, period=(3, 1))
        >>> state, step = algorithm.init(jax.random.key(0), jnp.zeros(1)), jax.jit(algorithm.step)
        >>> for t in range(3):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[8.0], [-8.0]]))
        ...     print(info.workers, f"{algorithm.global_params(state)[0]:.3f}")
        [ 0 -1] 2.000
        [ 0 -1] 3.000
        [0 1] -1.667
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    sampled = arguments.integer(
        "num_sampled", num_workers if num_sampled is None else num_sampled, low=1, high=num_workers
    )
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        num_sampled=sampled,
        worker_weights=_clients.check_weights(oracle, worker_weights, num_workers),
        opt_states_at_joining=arguments.one_of("opt_states_at_joining", opt_states_at_joining, _clients.OPT_STATES),
        step_size=size,
        communication=base.Communication("server"),
        extra_traffic=_EXTRA_TRAFFIC if sampled < num_workers and size is None else None,
        **_clients.check_rounds(oracle, period, local_epochs, first_exchange, default=4, num_workers=num_workers),
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1}

ROUTE = _routes.shifted_rounds.on("local_params", "participants")
INVARIANTS = (
    invariants.own_params(active="participants", weights="worker_weights"),
    invariants.rounds("period", first="first_exchange"),
    invariants.optimizer_states("opt_states", participants="participants"),
    _outer_steps.normalized_round.on("round_start", "participants", "local_params", "opt_states", "num_steps"),
)


def _normalized(q: Array, a: Array) -> Array:
    """Return (Σ_j q_j a_j) q_i/a_i, float[c]; 0 where a_i is 0, as in a frozen leaf."""
    q = q.astype(a.dtype)
    return jnp.where(a == 0, 0, jnp.sum(q * a) * q / a)
