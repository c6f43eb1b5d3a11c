"""Delay-adaptive SGD: asynchronous SGD with smaller steps for gradients that arrive late.

    (i_k, s_k), k = 1, ..., K                   from the schedule: workers, and the step at which each read
    v_t^k   = x_{s_k}, τ_k = t - s_k            the view, and its delay
    g_t^k   = g_{i_k}(v_t^k, ξ_t^k)             `grads`
    ρ_k     = M/max(M, τ_k)                     `rule="proportional"`, M = `threshold`
            = 1 if τ_k <= M, else 0             `rule="drop"`
    u_t^k   = -α g_t^k                          `updates`, with the weights ρ_k/K
    x_{t+1} = x_t + (1/K) Σ_k ρ_k u_t^k         the global step

View: the parameters at the time when the job was assigned.

Global parameters: x_t is stored at the server.

Optimiser: the server has the only optimiser, and applies it to the weighted gradients.

Limit: with one worker this is SGD.

Source: Mishchenko, Bach, Even, Woodworth, Asynchronous SGD Beats Minibatch SGD Under
Arbitrary Delays, NeurIPS 2022, arXiv 2206.07638 (second hand), whose code has the
proportional rule with M = n; Koloskova, Stich, Jaggi, NeurIPS 2022,
arXiv 2206.08307 (read), where M is the number of concurrent jobs, which is also the
mean delay. Beyond M, their rule allows any step size up to 1/(4 L τ_k). "drop" takes
the smallest of these step sizes, 0. The proportional rule meets their Theorem 8 only if
α <= 1/(4 L M). They warn that with non-IID data, such rules favour fast workers
(section 5.3).

Departures: K > 1 is allowed. Each gradient then has its own ρ.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, invariants, links, routes, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import bounds
from elastic_jax.base import Algorithm, Constants, Info, Late, Oracle, Params, PyTree, Stacked, StepSize


class State(NamedTuple):
    """State of delay-adaptive SGD.

    Bytes: 4 + P + O + schedule.num_slots * P + schedule.state_bytes.
    """

    num_steps: Array
    """int32[]. Number of updates."""
    params: Params
    """[...], parameter units. x_t, stored at the server."""
    opt_state: PyTree
    """The state of the server's optimiser."""
    snapshots: Late[Stacked[PyTree]]
    """[c, ...], parameter units. The parameters that were read for the current jobs.

    The field is () if all jobs start at x_t.
    """
    schedule_state: PyTree
    """The current jobs and their workers."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
) -> State:
    """Return the initial state, in which the first jobs start at `params` [...]."""
    params = arguments.float_params("params", params)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        params=params,
        opt_state=stacked.init_optimizer(optimizer, params, key),
        snapshots=stacked.broadcast(params, schedule.num_slots) if schedule.num_slots else (),
        schedule_state=schedule.init(key, links.round_trip_seconds(link, params)),
    )


def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    schedule: schedules.Schedule,
    link: links.Link,
    threshold: int,
    rule: str,
) -> tuple[State, Info]:
    """Make one update, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)
    t = state.num_steps
    params = state.params

    # read: i_k, s_k, v^k = x_{s_k}
    message_seconds = links.round_trip_seconds(link, params)
    schedule_state, done = schedule.next_round(key_schedule, state.schedule_state, t, message_seconds)
    views = schedules.read(schedule, done, t, params, state.snapshots)

    # compute: g^k = g_{i_k}(v^k, ξ^k), ρ_k, u^k = -α g^k
    losses, grads = schedules.gradients(oracle, key_samples, schedule, done, views, data)
    delays = t - done.read_steps
    weights = RULES[rule](delays, threshold) / schedule.num_awaited
    update, opt_state, updates, shift = stacked.update_one_optimizer(
        optimizer, grads, weights, state.opt_state, params, losses
    )

    # apply: x = x + (1/K) Σ ρ_k u^k
    new_params = stacked.add(params, update)
    new_state = State(
        num_steps=t + 1,
        params=new_params,
        opt_state=opt_state,
        snapshots=schedules.keep(schedule, done, t, params, new_params, state.snapshots),
        schedule_state=schedule_state,
    )
    return new_state, base.info(
        workers=done.workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=delays,
        bits_sent=8 * stacked.num_bytes(params),
        elapsed=done.elapsed,
        shift=shift,
    )


def _proportional(delays: Array, threshold: int) -> Array:
    return threshold / jnp.maximum(threshold, delays).astype(float)


def _drop(delays: Array, threshold: int) -> Array:
    return jnp.where(delays <= threshold, 1.0, 0.0)


RULES: Mapping[str, Callable[[Array, int], Array]] = {"proportional": _proportional, "drop": _drop}
"""{name of a rule: function that computes ρ from the delays, int32[K], and M}."""


def global_params(state: State) -> Params:
    """Return x_t, the server's parameters."""
    return state.params


def consistency_bound(
    constants: Constants, params: Params, *, step_size: StepSize | None, schedule: schedules.Schedule
) -> float | None:
    """Return the bound E‖x_t - v_t^k‖² <= α² E[s²] M², where s is the staleness.

    A view misses s updates, and each update is a mean of K gradients.

    The result is None if E[s²] is unknown for the schedule, if messages take time, if
    the optimiser is not SGD with a constant step size, or if M is unknown.
    """
    del params
    return bounds.of_staleness(schedule.staleness_second_moment, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    schedule: schedules.Schedule | Callable[[int], schedules.Schedule] = schedules.pure,
    threshold: int | None = None,
    rule: str = "proportional",
    link: links.Link | None = None,
) -> Algorithm:
    """Delay-adaptive SGD with n workers.

    Args:
        oracle: the stochastic gradient oracle, see `base.Oracle`. It is called with
            k = K. If K = n > 1 and a worker can appear twice, it is called twice, with
            half of the gradients each time.
        num_workers: the number of workers, n >= 1.
        step_size: the step size α > 0 of plain SGD, a float or an optax schedule over
            the steps of the run, in parameter / gradient units; default 0.1.
        optimizer: an optax optimiser to use instead of plain SGD. The server applies it
            to the mean of the K gradients.
        schedule: a schedule for n workers from `schedules`, or a function that builds
            the schedule from n; default `schedules.pure`.
        threshold: the longest delay that keeps its full weight, M >= 1 steps; default
            n.
        rule: how later gradients are weighted, "proportional" or "drop".
        link: a model of the time per message from `links`. Each gradient costs two
            messages with all parameters, one in each direction. By default, messages
            take no time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles, schedules
        >>> from elastic_jax.algorithms import delay_adaptive_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> schedule = schedules.pure(2, clock=clocks.recorded([[1.0], [2.5]]))
        >>> algorithm = delay_adaptive_sgd.build(
        ...     oracle, num_workers=2, step_size=0.5, schedule=schedule, threshold=1
        ... )
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(3):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[1.0], [3.0]]))
        ...     print(info.workers, info.staleness, info.weights, state.params)
        [0] [0] [1.] [0.5]
        [0] [0] [1.] [0.75]
        [1] [2] [0.5] [1.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    schedule = schedules.check(schedule, num_workers=num_workers)
    threshold = num_workers if threshold is None else arguments.positive_integer("threshold", threshold)
    rule = arguments.one_of("rule", rule, RULES)
    link = links.check(link)
    schedule = schedule.with_link(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        schedule=schedule,
        link=link,
        threshold=threshold,
        rule=rule,
        step_size=size,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 1}

ROUTE = routes.scheduled.on("schedule_state")
INVARIANTS = (invariants.carried_states("opt_state"),)

LIGHTER_BY = ("threshold",)
"""Older gradients have a smaller weight."""
