"""FedBuff: workers take local steps and send their accumulated update; the server averages the first K that arrive.

    (i_k, s_k), k = 1, ..., K                       from the clock: the first workers to finish, and their read steps
    y_k^0     = x_{s_k}
    v_k^q     = y_k^q                               the views, q = 0, ..., H - 1
    g_k^q     = g_{i_k}(v_k^q, ξ_k^q)               `grads`
    u_k^q     = -α g_k^q                            `updates`, by the worker's optimiser
    y_k^{q+1} = y_k^q + u_k^q
    ρ_k       = (1 + t - s_k)^{-a}                  a = `staleness_exponent`; `weights` are ρ_k/K
    Δ         = (1/K) Σ_k ρ_k (y_k^0 - y_k^H)       the buffer, when K updates have arrived
    x_{t+1}   = x_t + outer(Δ)                      x_t - Δ for plain SGD of step size 1
    then i_k reads again: the last one to arrive reads x_{t+1}, the others x_t, immediately

View: the parameters that the worker has read, plus its own steps since. Staleness is
the age of the parameters that were read.

Global parameters: x_t is stored at the server.

Optimiser: each worker has an inner optimiser, which is reset at the start of every job.
Its schedules count the server's updates t. The server has the outer optimiser.

Limit: with one worker, H = 1 and an outer SGD of step size 1, this is SGD. With H = 1
and a = 0, it is K-batch-async SGD.

Source: Nguyen et al., Federated Learning with Buffered Asynchronous Aggregation,
AISTATS 2022, arXiv 2106.06639 (recalled), with the scaling 1/√(1 + staleness) of their
experiments; Xie, Koyejo, Gupta, 2019, arXiv 1903.03934 (recalled), for other exponents;
Liu et al., Asynchronous Local-SGD Training for Language Modeling, 2024,
arXiv 2401.09135 (second hand), for asynchronous DiLoCo: K = 1, a = 0,
`optimizers.delayed_nesterov` as the outer optimiser, and fewer steps for slower
workers, `clocks.steps_by_speed`.

Departures: a worker that has pushed its update starts again, so all workers that are
present are busy. Gradients are computed when the job is done, from the parameters that
the worker had read.

Options: each worker may have its own H. With `members`, the job of a worker that leaves
is lost, and a worker that returns reads x_t. K does not change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array, lax

from elastic_jax import base, clocks, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments, arrays, limits
from elastic_jax._methods import bounds, frozen, options
from elastic_jax.algorithms.asynchronous import _routes
from elastic_jax.base import Algorithm, Constants, Downloaded, Info, Oracle, Params, PyTree, Stacked, StepSize
from elastic_jax.members import MemberModel

MOST_UNROLLED = 4
"""The maximum number of local steps that are unrolled.

Unrolled steps run faster, but a larger number would take minutes to compile.
"""


class State(NamedTuple):
    """State of FedBuff.

    Bytes: 4 + P + outer_O + schedule.num_slots * P + schedule.state_bytes.
    """

    num_steps: Array
    """int32[]. Number of updates."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    outer_opt_state: PyTree
    """The state of the server's optimiser."""
    downloaded_params: Downloaded[Stacked[PyTree]]
    """[n, ...], parameter units. The parameters that each worker has read."""
    schedule_state: PyTree
    """The current job of each worker, and when it read its view."""


def init(
    key: Array,
    params: Params,
    *,
    outer_optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
) -> State:
    """Return the initial state, in which every worker starts from `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        outer_opt_state=stacked.init_optimizer(outer_optimizer, params, key),
        downloaded_params=stacked.broadcast(params, schedule.num_slots),
        schedule_state=schedule.init(key, links.round_trip_seconds(link, params)),
    )


@frozen.kept_in("params", "downloaded_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    outer_optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
    local_steps: int | tuple[int, ...],
    staleness_exponent: float,
    restarts_schedules: bool,
) -> tuple[State, Info]:
    """Make one update, following the module's equations in order."""
    keys = base.split_key(key)
    t = state.num_steps
    params = state.params

    # read: i_k, s_k, y_k^0 = x_{s_k}
    message_seconds = links.round_trip_seconds(link, params)
    schedule_state, done = schedule.next_round(keys.schedule, state.schedule_state, t, message_seconds)
    starts = schedules.read(schedule, done, t, params, state.downloaded_params)

    # compute, H times: g_k^q = g_{i_k}(y_k^q, ξ_k^q), u_k^q = -α g_k^q, y_k^{q+1} = y_k^q + u_k^q
    def local_step(slots: Any, views: PyTree, opt_states: PyTree) -> tuple[PyTree, ...]:
        losses, grads = schedules.gradients(oracle, keys.samples, schedule, slots, views, data)
        if not restarts_schedules:
            opt_states = stacked.at_step(opt_states, t, optimizer, params)
        return losses, grads, *stacked.update_optimizers(optimizer, grads, opt_states, views, losses)

    jobs = _take_steps(local_step, local_steps, done, starts, stacked.init_optimizers(optimizer, starts, keys.samples))

    # communicate: ρ_k = (1 + t - s_k)^{-a}, Δ = -Σ_k (ρ_k/K) (y_k^H - y_k^0)
    staleness = t - done.read_steps
    weights = (1 + staleness).astype(float) ** -staleness_exponent / schedule.num_awaited
    mean_change = stacked.weighted_sum(weights, jobs.changes)

    # apply: x = x + outer(Δ)
    delta = stacked.scale(-1.0, mean_change)
    update, outer_opt_state = stacked.update_optimizer(outer_optimizer, delta, state.outer_opt_state, params)
    new_params = stacked.add(params, update)
    downloaded_params = schedules.keep(schedule, done, t, params, new_params, state.downloaded_params)
    new_state = State(t + 1, new_params, outer_opt_state, downloaded_params, schedule_state)
    return new_state, jobs.info(done, params, weights, staleness, shift=stacked.subtract(update, mean_change))


class _Jobs(NamedTuple):
    """The local steps of K jobs."""

    changes: PyTree
    """[K, ...]. y_k^H - y_k^0."""
    steps: tuple[PyTree, Array, PyTree, PyTree]
    """[H, K, ...]. Views, losses, gradients and updates, for the largest H."""
    lengths: Array | None
    """int32[K]. H of each job; None if all are the same."""

    def info(self, done: Any, params: Params, weights: Array, staleness: Array, *, shift: Params) -> Info:
        """Return the `Info`, which lists the steps of each job consecutively.

        Only the last step of a job sends a message.
        """
        views, losses, grads, updates = jax.tree.map(
            lambda rows: jnp.swapaxes(rows, 0, 1).reshape(-1, *rows.shape[2:]), self.steps
        )
        max_steps = len(self.steps[1])
        step_numbers = jnp.tile(jnp.arange(1, max_steps + 1, dtype=jnp.int32), len(weights))
        lengths = max_steps if self.lengths is None else jnp.repeat(self.lengths, max_steps)
        info = base.info(
            workers=jnp.repeat(done.workers, max_steps),
            views=views,
            losses=losses,
            grads=grads,
            updates=updates,
            weights=jnp.repeat(weights, max_steps),
            staleness=jnp.repeat(staleness, max_steps),
            bits_sent=jnp.where(step_numbers == lengths, 8.0 * stacked.num_bytes(params), 0.0),
            elapsed=done.elapsed,
            shift=shift,
        )
        return info if self.lengths is None else options.without_idle(info, step_numbers <= lengths, params)


def _take_steps(
    local_step: Callable[..., Any], local_steps: int | tuple[int, ...], done: Any, starts: PyTree, opt_states: PyTree
) -> _Jobs:
    """Take H local steps for each of K workers.

    Each step calls `local_step(slots, views, opt_states)`, which returns
    `(losses, grads, updates, opt_states)`.
    """
    lengths = None if isinstance(local_steps, int) else arrays.of_numbers(local_steps, jnp.int32)[done.workers]
    max_steps = local_steps if isinstance(local_steps, int) else max(local_steps)

    def advance(job: tuple[PyTree, PyTree, PyTree], number: Array) -> tuple[tuple[PyTree, PyTree, PyTree], PyTree]:
        views, total, opt_states = job
        slots = done._replace(repeats=done.repeats + number * len(done.workers))
        losses, grads, updates, opt_states = local_step(slots, views, opt_states)
        moves = updates if lengths is None else stacked.only_rows(number < lengths, updates)
        return (stacked.add(views, moves), stacked.add(total, moves), opt_states), (views, losses, grads, updates)

    job = (starts, stacked.zeros(starts), opt_states)
    numbers = jnp.arange(max_steps, dtype=jnp.int32)
    (_, changes, _), steps = lax.scan(advance, job, numbers, unroll=max_steps if max_steps <= MOST_UNROLLED else 1)
    return _Jobs(changes, steps, lengths)


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    is_plain: bool,
    schedule: schedules.Schedule,
    local_steps: int | tuple[int, ...],
) -> float | None:
    """Return the bound E‖x_t - v_k^q‖² <= α² (H √E[s²] + H - 1)² M².

    A view misses s updates of at most H steps each. It also differs from x_t by up to
    H - 1 of the worker's own steps.

    The result is None if E[s²] is unknown for the clock, if messages take time, if the
    optimisers are not SGD with a constant step size (1 for the outer optimiser), or if
    M is unknown.
    """
    del params
    moment = schedule.staleness_second_moment
    max_steps = local_steps if isinstance(local_steps, int) else max(local_steps)
    if moment == 0 and max_steps == 1:
        return 0.0
    if moment is None or not is_plain:
        return None
    return bounds.of_missing_updates(max_steps * moment**0.5 + max_steps - 1, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    outer_optimizer: optax.GradientTransformation | None = None,
    num_awaited: int = 1,
    local_steps: int | Sequence[int] = 1,
    staleness_exponent: float = 0.5,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
    members: MemberModel | None = None,
    restarts_schedules: bool = False,
) -> Algorithm:
    """FedBuff with n workers; each update of the server is a step.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called H times
            with k = K. If K = n > 1 and a worker can appear twice, each call is split
            into two halves.
        num_workers: the number of workers, n >= 1. All workers that are present compute
            all the time.
        step_size: the step size α > 0 of the workers' plain SGD, a float or an optax
            schedule over the server's updates, in parameter / gradient units; default
            0.1.
        optimizer: an optax optimiser that the workers use instead of plain SGD.
        outer_optimizer: an optax optimiser that the server applies to Δ; default plain
            SGD with step size 1. With K = 1, n updates then move x n times as far as
            their mean would. The public code of Liu et al. uses 1/√n. With momentum and
            small K, `optimizers.delayed_nesterov` allows larger steps.
        num_awaited: the number of workers' updates in one update of the server, K >= 1.
        local_steps: the number of steps per job, H >= 1; default 1. It can also be one
            number per worker, see `clocks.steps_by_speed`.
        staleness_exponent: the exponent a >= 0 that reduces the weight of stale
            updates. With 0, all workers' updates have the same weight.
        clock: a model from `clocks` for the compute time of one gradient; default
            exponential with mean 1 second.
        link: a model of the time per message from `links`. Each job costs two messages
            with all parameters, one in each direction. By default, messages take no
            time.
        members: a model from `members` that says which workers are present in each
            step. By default, all workers are always present. The job of a worker that
            leaves is lost.
        restarts_schedules: whether the workers' schedules count the steps of a job, and
            so begin again with each.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import fedbuff_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> clock = clocks.recorded([[1.0], [1.5]])
        >>> algorithm = fedbuff_sgd.build(oracle, num_workers=2, step_size=0.5, local_steps=2, clock=clock)
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(2):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(info.workers, info.views.tolist(), info.weights.round(3), f"{float(state.params[0]):.2f}")
        [0 0] [[0.0], [2.0]] [1. 1.] 3.00
        [1 1] [[0.0], [4.0]] [0.707 0.707] 7.24
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    is_plain = outer_optimizer is None
    outer_optimizer = optax.sgd(1.0) if outer_optimizer is None else outer_optimizer
    outer_optimizer = arguments.optimizer("outer_optimizer", outer_optimizer)
    own_steps = arguments.one_or_each("local_steps", local_steps, num_workers=num_workers, high=limits.MOST_IN_STEP)
    staleness_exponent = arguments.non_negative_real("staleness_exponent", staleness_exponent)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    job = clocks.in_a_row(clock, own_steps)
    schedule = schedules.k_batch_async(num_workers, num_awaited, clock=job, members=members).with_link(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        outer_optimizer=outer_optimizer,
        schedule=schedule,
        link=link,
        local_steps=own_steps,
        staleness_exponent=staleness_exponent,
        step_size=size,
        is_plain=is_plain,
        restarts_schedules=arguments.flag("restarts_schedules", restarts_schedules),
        asked={"num_awaited": schedule.num_awaited, "clock": clock, "members": members},
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

CORRECTED: Mapping[str, Any] = {"restarts_schedules": True}
"""In runs that were stored without this argument, each job began the schedules again."""

ROUTE = routes.scheduled.on("schedule_state")
INVARIANTS = (
    invariants.rounds("local_steps"),
    _routes.server_step.on("params", "outer_opt_state"),
    invariants.carried_states("outer_opt_state", "outer_optimizer"),
)

LIGHTER_BY = ("staleness_exponent",)
"""Updates from old parameters have a smaller weight."""

IN_A_ROW = "local_steps"
"""The argument for the number of consecutive gradients of one worker in a step."""
