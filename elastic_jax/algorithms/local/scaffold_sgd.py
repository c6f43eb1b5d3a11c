"""SCAFFOLD: federated averaging with control variates, which correct for differences between the workers' data.

    S_r       a uniform sample of c workers, drawn at the start of round r; x^i = z_r for all i in S_r
    v_t^i     = x_t^i, i in S_r                 the view: the participant's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    y_t^i     = x_t^i + u_t^i + α (q_r^i - q_r) the local step, corrected
    if t + 1 is a multiple of H:
    z_{r+1}   = z_r + ε (1/c) Σ_{i in S_r} (y_t^i - z_r)            x_{t+1}^i for all i in S_{r+1}
    q_{r+1}^i = q_r^i - q_r + (z_r - y_t^i)/(α H)           `controls` of i in S_r; others do not change
    q_{r+1}   = (1/n) Σ_i q_{r+1}^i             `mean_control`
    otherwise x_{t+1}^i = y_t^i

The control variate q^i is the mean of the gradients of worker i in its last round. The
mean of the q^i over all workers is q.

View: the participants' parameters, which drift apart during a round.

Global parameters: x_t = (1/c) Σ_{i in S_r} x_t^i, which is a virtual iterate except at
the end of a round. `shift` has two parts. The first part is the mean of the
corrections, which is 0 if all workers participate. The second part is the effect of ε
!= 1 at the end of a round.

Optimiser: one per worker. The optimiser's schedules count the steps of the run.

Limit: with H = 1, ε = 1 and all workers participating, the method is synchronous SGD.

Source: Karimireddy, Kale, Mohri, Reddi, Stich, Suresh, SCAFFOLD, ICML 2020,
arXiv 1910.06378 (recalled), with controls computed from the change over a round (its
option II).

Departures: the server computes the new control variates from the parameters that it
receives, so workers send only their parameters. With another optimiser than plain SGD, the
correction is added to its update, and not to the gradient, as in NIID-Bench.

Options: with T = `first_exchange`, workers exchange after steps T, T + H, .... The
first exchange then divides by α T instead of α H.

With `local_epochs`, or a period for each worker, client i takes τ_i steps as in
`federated_averaging_sgd`, and divides by α τ_i. With `worker_weights` p_i, the means over S_r
have the weights p_i / Σ_{j in S_r} p_j, and q = Σ_i p_i q^i.

Use this variant instead of `federated_averaging_sgd` if the workers' data are
heterogeneous.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, mixings, stacked
from elastic_jax._core import arguments, arrays
from elastic_jax._methods import bounds, duals, frozen, timetables, worker_optimizers
from elastic_jax.algorithms.local import _clients, _outer_steps
from elastic_jax.base import (
    Algorithm,
    Constants,
    Info,
    Learnt,
    Oracle,
    Params,
    PyTree,
    Served,
    Stacked,
    StepSize,
    Unmixed,
)

_EXTRA_TRAFFIC = "every step reads the controls of the participants, which stay on the devices of their workers"


class State(NamedTuple):
    """State of SCAFFOLD. Bytes: 4 + num_sampled * (4 + P + 4 * (local_epochs != None)) + 2 * P + n * (P + O)."""

    num_steps: Array
    """int32[]. Number of local steps taken since the start of the run."""
    participants: Stacked[Array]
    """int32[c]. The workers S_r of the current round, in ascending order."""
    local_params: Unmixed[Stacked[Params]]
    """[c, ...], parameter units. Each participant's parameters x_t^i."""
    round_start: Served[Params]
    """[...], parameter units. z_r, from which all participants started this round."""
    controls: Learnt[Stacked[Params]]
    """[n, ...], gradient units. Each worker's control variate q_r^i."""
    mean_control: Params
    """[...], gradient units. The mean control variate q_r = (1/n) Σ_i q_r^i."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""
    shuffles: Stacked[PyTree] = ()
    """uint32[c]. The seeds of the participants' orders in this round; () without `local_epochs`."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    local_epochs: int | None = None,
    num_sampled: int,
    num_workers: int,
) -> State:
    """Return the initial state: the first participants start from `params` [...].

    All control variates start at 0.
    """
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        participants=mixings.draw_participants(key, num_sampled=num_sampled, num_workers=num_workers),
        local_params=stacked.broadcast(params, num_sampled),
        round_start=params,
        controls=stacked.broadcast(stacked.zeros(params), num_workers),
        mean_control=stacked.zeros(params),
        opt_states=stacked.init_optimizers(optimizer, params, key, num_workers=num_workers),
        shuffles=_clients.first_shuffles(local_epochs, num_sampled),
    )


@frozen.kept_in("local_params", "round_start", "controls", "mean_control")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    step_size: StepSize | None,
    period: int,
    local_steps: _clients.LocalSteps = None,
    first_exchange: int | None = None,
    num_sampled: int,
    worker_weights: tuple[float, ...] | None = None,
    opt_states_at_joining: str = "kept",
    server_step_size: float,
    num_workers: int,
    follows_schedule: bool,
) -> tuple[State, Info]:
    """Take one local step on the c participants, and the server's step if a round ends.

    The equations are in the module's docstring.
    """
    keys = base.split_key(key)
    t, workers = state.num_steps, state.participants
    is_due = timetables.is_due(t + 1, period, first_exchange)
    rows = None if num_sampled == num_workers else workers
    alpha = duals.step_size_of(step_size, optimizer, state.opt_states, state.local_params, follows_schedule)
    turn = _clients.turn(keys, state, period, local_steps)
    mean = partial(_clients.mean, workers, worker_weights)

    # read: v^i = x^i
    views = state.local_params
    own_states = stacked.take_rows(state.opt_states, rows)
    if opt_states_at_joining == "reset":
        own_states = _clients.fresh_if(timetables.is_due(t, period, first_exchange), optimizer, own_states, views, keys)
    own_states = stacked.at_step(own_states, t, optimizer, stacked.first(views))

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, y^i = x^i + u^i + α (q^i - q)
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, turn.data(data), workers)
    updates, own_states = turn.update(optimizer, grads, own_states, views, losses)
    own_controls = stacked.take_rows(state.controls, rows)
    differences = _subtract_from_rows(own_controls, state.mean_control)
    corrections = turn.only(duals.times(duals.step_size_now(alpha, t), differences))
    stepped_params = stacked.add(stacked.add(views, updates), corrections)

    # communicate, every H steps: x^i = z = z + ε mean(y^i - z), q^i = q^i - q + (z - y^i)/(α H), q = mean(q^i)
    def serve() -> tuple[PyTree, ...]:
        changes = _subtract_from_rows(*stacked.wide((stepped_params, state.round_start)))
        z = stacked.add(state.round_start, stacked.scale(server_step_size, mean(changes)))
        new_controls = stacked.subtract(
            differences, _per_step(changes, alpha, state, period, local_steps, first_exchange)
        )
        mean_change = mean(stacked.subtract(new_controls, own_controls))
        share = (
            num_sampled / num_workers if worker_weights is None else arrays.of_numbers(worker_weights)[workers].sum()
        )
        q = stacked.add(state.mean_control, stacked.scale(share, mean_change))
        drawn = mixings.draw_participants(keys.schedule, num_sampled=num_sampled, num_workers=num_workers)
        return drawn, stacked.broadcast(z, num_sampled), z, stacked.put_rows(state.controls, rows, new_controls), q

    unchanged = workers, stepped_params, state.round_start, state.controls, state.mean_control
    participants, x, z, controls, mean_control = stacked.if_due(is_due, serve, lambda: unchanged, is_buffered=True)

    # apply
    opt_states = stacked.put_rows(state.opt_states, rows, own_states)
    new_state = State(t + 1, participants, x, z, controls, mean_control, opt_states, turn.shuffles)
    change = stacked.subtract(mean(x), mean(views))
    return new_state, turn.info(
        partial(mean, views),
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=_clients.shares(workers, worker_weights),
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(change), 0.0),
        shift=stacked.subtract(change, mean(updates)),
    )


@frozen.read_from("local_params")
def global_params(state: State, *, worker_weights: tuple[float, ...] | None = None) -> Params:
    """Return the participants' mean, x_t = (1/c) Σ_{i in S_r} x_t^i, or their weighted mean."""
    return _clients.mean(state.participants, worker_weights, state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    period: int,
    local_steps: _clients.LocalSteps = None,
    first_exchange: int | None = None,
    num_sampled: int,
    worker_weights: tuple[float, ...] | None = None,
    server_step_size: float,
    num_workers: int,
) -> float | None:
    """Return the bound E‖x_t - v_t^i‖² <= α² (4 (1 - 1/n) (H - 1) M)².

    The bound holds if all workers participate and ε = 1. The distance is twice as large
    as in `local_sgd`.

    A worker's step differs from the mean step by at most 2 (1 - 1/n) α M. The same
    limit holds for the worker's correction, which is computed from past gradients.

    The corrections are 0 in the first round, so the T steps of that round count as in
    `local_sgd`.

    With fewer participants, unequal weights or steps, or ε != 1, the result is None for
    H > 1. It is also None if the optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    longest = timetables.longest(period, first_exchange)
    if longest > 1 and (num_sampled < num_workers or server_step_size != 1 or worker_weights or local_steps):
        return None
    return bounds.of_missing_updates(
        2 * (1 - 1 / num_workers) * max(2 * (period - 1), longest - 1), step_size, constants
    )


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
    server_step_size: float = 1.0,
    follows_schedule: bool = True,
) -> Algorithm:
    """Build SCAFFOLD with n workers, of which c participate in each round.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
            It is called with k = c.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the steps of the run. Default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy. A nonlinear optimiser, such as Adam, moves the fixed point and
            gives a warning.
        period: the number of local steps H >= 1 per round, or a τ_i for each worker.
            Default 8.
        local_epochs: the number of passes E >= 1 over a client's shard per round, instead of
            `period`, as in `federated_averaging_sgd.build`.
        first_exchange: the step T >= 1 after which the first exchange happens, if all workers
            have one period. Later exchanges follow every H steps. Default H.
        num_sampled: the number of participants c in [1, n] per round. Default all
            workers.
        worker_weights: the weights p_i up to a common factor, as n numbers > 0, or "sizes"
            for the numbers of examples in a problem's shards. Default equal weights.
        opt_states_at_joining: what happens to a worker's optimiser state when the
            worker joins a round: "kept", or "reset" as in Flower and NIID-Bench.
        server_step_size: the server's step size ε > 0.
        follows_schedule: whether the corrections follow a schedule inside `optimizer`.
            Otherwise a change of its step size throws x off the optimum.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import scaffold_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = scaffold_sgd.build(oracle, num_workers=4, step_size=0.5, period=2)
        >>> state, data = algorithm.init(jax.random.key(0), jnp.zeros(1)), jnp.array([[0.0], [18.0], [36.0], [18.0]])
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(3):
        ...     state, info = step(jax.random.key(t), state, data)
        ...     print(state.local_params[:, 0], algorithm.global_params(state))
        [ 0.  9. 18.  9.] [9.]
        [13.5 13.5 13.5 13.5] [13.5]
        [13.5  15.75 18.   15.75] [15.75]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    if num_sampled is None:
        num_sampled = num_workers
    algorithm = base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        num_sampled=arguments.integer("num_sampled", num_sampled, low=1, high=num_workers),
        worker_weights=None if worker_weights is None else _clients.check_weights(oracle, worker_weights, num_workers),
        opt_states_at_joining=arguments.one_of("opt_states_at_joining", opt_states_at_joining, _clients.OPT_STATES),
        server_step_size=arguments.positive_real("server_step_size", server_step_size),
        follows_schedule=arguments.flag("follows_schedule", follows_schedule),
        step_size=size,
        communication=base.Communication("server"),
        extra_traffic=_EXTRA_TRAFFIC if num_sampled < num_workers else None,
        **_clients.check_rounds(oracle, period, local_epochs, first_exchange, default=8, num_workers=num_workers),
    )
    return worker_optimizers.check_fixed_point(algorithm, optimizer)


SGD_LIMIT: Mapping[str, Any] = {"period": 1}

INVARIANTS = (
    invariants.own_params(active="participants", weights="worker_weights"),
    invariants.rounds("period", first="first_exchange"),
    invariants.same_mean("controls", "mean_control", weights="worker_weights", text="Σ_i q^i = n q"),
    _outer_steps.corrected_round.on("round_start", "controls", "mean_control", "participants", "opt_states"),
    invariants.carried_states("opt_states"),
)

CORRECTED: Mapping[str, Any] = {"follows_schedule": False}
"""Runs that were stored without this argument ignored a schedule inside `optimizer`."""

EXACT: tuple[Mapping[str, Any], ...] = ({"period": 4}, {"period": 4, "num_sampled": 2})
"""Arguments with which exact gradients lead to the optimum on heterogeneous data."""


def objective_weights(*, num_workers: int, worker_weights: Sequence[float] | None = None) -> Sequence[float]:
    """Return the p_i. The controls make them the weights of the objective, whichever workers are sampled."""
    return worker_weights or (1.0,) * num_workers


def _per_step(
    changes: PyTree, alpha: Any, state: State, period: int, local_steps: _clients.LocalSteps, first_exchange: int | None
) -> PyTree:
    """Divide each participant's change [c, ...] by the sum of its step sizes in this round."""
    if local_steps is None:
        return duals.over(changes, duals.step_size_of_round(alpha, state.num_steps, period, first_exchange))
    return jax.vmap(duals.over)(changes, _clients.step_size_sums(alpha, state, period, local_steps))


def _subtract_from_rows(rows: PyTree, params: PyTree) -> PyTree:
    """Subtract one set of parameters [...] from each of the rows [c, ...]."""
    return jax.tree.map(lambda leaf, other: leaf - other[None], rows, params)
