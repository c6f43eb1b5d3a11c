"""Federated averaging: in each round, sampled workers start from the server's parameters, and the server averages them.

    S_r       a uniform sample of c workers, drawn at the start of round r
    v_t^i     = x_t^i, i in S_r                 the view: the participant's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i                   the local step; q_i = p_i / Σ_{j in S_r} p_j
    x_{t+1}^i = Σ_{j in S_r} q_j y_t^j          for all i in S_{r+1}, if t + 1 is a multiple of H
              = y_t^i                           otherwise

View: the participants' parameters, which drift apart during a round.

Global parameters: x_t = Σ_{i in S_r} q_i x_t^i, the result that an averaging would have
now. This is a virtual iterate except at the end of a round. Workers outside the sample
hold no parameters.

Optimiser: one per worker. A worker that is sampled again continues with its last
optimiser state (`kept`), or starts with a new state (`reset`). Schedules count the
steps of the run, so all workers have the same step size in step t.

Limit: with H = 1, equal weights and all workers sampled, the method is synchronous SGD.

Source: McMahan, Moore, Ramage, Hampson, Agüera y Arcas, Communication-Efficient
Learning of Deep Networks from Decentralized Data, AISTATS 2017,
arXiv 1602.05629 (second hand), Algorithm 1; Li et al., MLSys 2020,
arXiv 1812.06127 (second hand), for FedProx; Reddi et al., ICLR 2021,
arXiv 2003.00295 (second hand), for FedOpt.

Departures: the last batch of a local epoch is filled up from the epoch's beginning. Workers
outside the sample are overwritten, so the averaging is not a doubly stochastic mixing. For a
doubly stochastic mixing, use `local_sgd` with `num_sampled`.

Options: with `local_epochs`, or a period for each worker, client i takes τ_i steps, and
H = max_i τ_i. In the other steps it waits before its last one, and has u^i = 0.

`first_exchange` sets the number of steps in the first round. FedProx and
FedOpt use the server's parameters z_r in round r:

    u_t^i     = -α (g_t^i + μ (x_t^i - z_r))    μ = `proximal`: FedProx
    z_{r+1}   = z_r + server(z_r - Σ_j q_j y^j) `server_optimizer`: FedOpt

The next participants then start from z_{r+1}. `shift` is the difference between z_{r+1}
and the participants' average.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds, frozen, options, timetables
from elastic_jax.algorithms.local import _clients, _outer_steps, _routes, _servers
from elastic_jax.algorithms.local._clients import objective_weights as objective_weights
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Served, Stacked, StepSize, Unmixed

_EXTRA_TRAFFIC = "every step moves the optimiser states of the participants, which stay on the devices of their workers"


class State(NamedTuple):
    """State of federated averaging.

    Bytes: 4 + num_sampled * (4 + P + 4 * (local_epochs != None)) + n * O + P + server_O.
    """

    num_steps: Array
    """int32[]. Number of local steps taken since the start of the run."""
    participants: Stacked[Array]
    """int32[c]. The workers S_r of the current round, in ascending order."""
    local_params: Unmixed[Stacked[Params]]
    """[c, ...], parameter units. Each participant's parameters x_t^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    server_params: Served[PyTree] = ()
    """[...], parameter units. The server's parameters z_r.

    The field is () if there is neither a server optimiser nor a proximal term.
    """
    server_opt_state: PyTree = ()
    """The state of the server's optimiser; () if the server has no optimiser."""
    last_average: Served[PyTree] = ()
    """[...], parameter units. The server's parameters z_r, if no step reads them.

    The field is () if `server_params` holds z_r.
    """
    shuffles: Stacked[PyTree] = ()
    """uint32[c]. The seeds of the participants' orders in this round; () without `local_epochs`."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    server_optimizer: optax.GradientTransformation | None = None,
    has_server: bool = False,
    local_epochs: int | None = None,
    num_sampled: int,
    num_workers: int,
) -> State:
    """Return the initial state: the first participants start from `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        participants=mixings.draw_participants(key, num_sampled=num_sampled, num_workers=num_workers),
        local_params=stacked.broadcast(params, num_sampled),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        server_params=params if has_server else (),
        server_opt_state=() if server_optimizer is None else stacked.init_optimizer(server_optimizer, params, key),
        last_average=() if has_server else params,
        shuffles=_clients.first_shuffles(local_epochs, num_sampled),
    )


@frozen.kept_in("local_params", "server_params", "last_average")
@options.around(_servers.around_round)  # adds `server_optimizer`
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    period: int,
    local_steps: _clients.LocalSteps = None,
    first_exchange: int | None = None,
    num_sampled: int,
    worker_weights: tuple[float, ...],
    opt_states_at_joining: str,
    proximal: float | None = None,
    num_workers: int,
) -> tuple[State, Info]:
    """Take one local step on the c participants, and the server's step if a round ends.

    The equations are in the module's docstring.
    """
    keys = base.split_key(key)
    workers = state.participants
    t = state.num_steps
    was_due, is_due = (timetables.is_due(steps, period, first_exchange) for steps in (t, t + 1))
    rows = None if num_sampled == num_workers else workers
    weights = _clients.shares(workers, worker_weights)
    turn = _clients.turn(keys, state, period, local_steps)

    # read: v^i = x^i
    views = state.local_params
    own_states = stacked.take_rows(state.opt_states, rows)
    if opt_states_at_joining == "reset":
        own_states = _clients.fresh_if(was_due, optimizer, own_states, views, keys)
    own_states = stacked.at_step(own_states, t, optimizer, stacked.first(views))  # some have missed steps

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, turn.data(data), workers)
    pulled = _servers.pulled(grads, state, proximal)
    updates, own_states = turn.update(optimizer, pulled, own_states, views, losses)
    y = stacked.add(views, updates)

    # communicate, every H steps: x^i = Σ_S q_j y^j, for the participants of the next round
    def serve() -> tuple[Array, PyTree]:
        drawn = mixings.draw_participants(keys.schedule, num_sampled=num_sampled, num_workers=num_workers)
        return drawn, stacked.broadcast(_servers.average(weights, y, state), num_sampled)

    participants, x = stacked.if_due(is_due, serve, lambda: (workers, y))
    bits = jnp.where(is_due, 8.0 * stacked.num_bytes(stacked.first(views)), 0.0)

    # apply
    opt_states = stacked.put_rows(state.opt_states, rows, own_states)
    return State(t + 1, participants, x, opt_states, shuffles=turn.shuffles), turn.info(
        lambda: stacked.weighted_sum(weights, views),
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        bits_sent=bits,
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
    first_exchange: int | None = None,
    num_sampled: int,
    worker_weights: tuple[float, ...],
    proximal: float | None = None,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² (2 (1 - q) (H - 1) M)².

    Here q is the smallest possible q_i, and H is the length of the longest round. See
    `local_sgd` for the derivation.

    The proximal term multiplies the differences between workers by 1 - α μ in each
    step.

    The result is None if α μ > 2, if the optimiser is not SGD with a constant step
    size, or if M is unknown.
    """
    del params
    if proximal is not None and isinstance(step_size, float) and step_size * proximal > 2:
        return None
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
    opt_states_at_joining: str = "kept",
    server_optimizer: optax.GradientTransformation | None = None,
    proximal: float | None = None,
) -> Algorithm:
    """Build federated averaging with n workers, of which c participate in each round.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
            It is called with k = c.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        period: the number of local steps H >= 1 per round, or a τ_i for each worker.
            Default 4.
        local_epochs: the number of passes E >= 1 over a client's shard per round, instead of
            `period`. Each pass is shuffled, and has ⌈m_i/b⌉ batches. It needs the oracle of a
            problem with a `batch_size`. On a CPU, a client that waits computes no gradient.
        first_exchange: the step T >= 1 after which the first exchange happens, if all workers
            have one period. Later exchanges follow every H steps. Default H.
        num_sampled: the number of participants c in [1, n] per round. Default all
            workers.
        worker_weights: the weights p_i up to a common factor, as n numbers > 0, or "sizes"
            for the numbers of examples in a problem's shards. Default equal weights.
        opt_states_at_joining: what happens to a worker's optimiser state when the
            worker joins a round: "kept", or "reset" as in Flower and FedJAX.
        server_optimizer: an optax optimiser for the pseudo-gradients, whose schedules
            count rounds. By default there is none, and the server takes the average.
        proximal: the weight μ >= 0 of FedProx's proximal term, in gradient / parameter
            units. By default there is no such term.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import federated_averaging_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = federated_averaging_sgd.build(oracle, num_workers=2, step_size=0.5, worker_weights=[1, 3])
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(4):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[0.0], [16.0]]))
        ...     print(state.local_params.tolist(), algorithm.global_params(state))
        [[0.0], [8.0]] [6.]
        [[0.0], [12.0]] [9.]
        [[0.0], [14.0]] [10.5]
        [[11.25], [11.25]] [11.25]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    rounds = _clients.check_rounds(oracle, period, local_epochs, first_exchange, default=4, num_workers=num_workers)
    if num_sampled is None:
        num_sampled = num_workers
    num_sampled = arguments.integer("num_sampled", num_sampled, low=1, high=num_workers)
    weights = _clients.check_weights(oracle, worker_weights, num_workers)
    arguments.one_of("opt_states_at_joining", opt_states_at_joining, _clients.OPT_STATES)
    if server_optimizer is not None:
        server_optimizer = arguments.optimizer("server_optimizer", server_optimizer)
    if proximal is not None:
        proximal = arguments.non_negative_real("proximal", proximal)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        num_sampled=num_sampled,
        worker_weights=weights,
        opt_states_at_joining=opt_states_at_joining,
        server_optimizer=server_optimizer,
        proximal=proximal,
        has_server=server_optimizer is not None or proximal is not None,
        step_size=size,
        update_rule=None if proximal is None else "steps along the gradients and a proximal term",
        communication=base.Communication("server"),
        extra_traffic=_EXTRA_TRAFFIC if num_sampled < num_workers and size is None else None,
        **rounds,
    )


SGD_LIMIT: Mapping[str, Any] = {"period": 1}

ROUTE = _routes.sampled_rounds.on("local_params", "participants")
INVARIANTS = (
    invariants.own_params(active="participants", weights="worker_weights"),
    invariants.rounds("period", first="first_exchange"),
    invariants.optimizer_states("opt_states", participants="participants", server_params="server_params"),
    _outer_steps.server_step.on("server_params", "server_opt_state", "last_average"),
)

COOPERATIVE: tuple[tuple[Mapping[str, Any], Callable[[int], Mapping[str, Any]]], ...] = (
    ({"period": 3}, lambda n: {"period": 3, "mixing": mixings.average(n)}),
)
"""Pairs of arguments with which this variant equals `cooperative_sgd`.

Each pair has arguments of this variant, with which all workers participate, and a
function that gives the arguments of `cooperative_sgd` for n workers.
"""

ADDED = {"last_average": _servers.mean_of_clients}
