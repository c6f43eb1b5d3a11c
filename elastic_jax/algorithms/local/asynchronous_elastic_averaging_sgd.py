"""Asynchronous elastic averaging SGD: workers run at their own pace and sometimes average with an anchor.

    i_t       = argmin_i r_t^i                  the worker that finishes next
    v_t       = x_t^{i_t}                       the view: the worker's own parameters
    e_t       = a (x_t^{i_t} - z_t)             if this is its step number H, 2H, ...; else 0
    g_t       = g_{i_t}(v_t, ξ_t)               `grads`
    u_t       = -α g_t                          `updates`
    x_{t+1}^{i_t} = x_t^{i_t} - e_t + u_t       the others do not change
    z_{t+1}   = z_t + e_t                       the anchor
    r_{t+1}^i = r_t^i - r_t^{i_t}, and for i_t a new compute time, plus that of the messages if a meeting is due

View: the worker's local parameters, before the worker meets the anchor. Staleness is
the number of steps since the worker last met the anchor.

Global parameters: x_t = (z_t + Σ_i x_t^i)/(n + 1), the mean of the workers and the
anchor, which is a virtual iterate. A meeting moves the worker and the anchor by
opposite amounts, so meetings do not change x. Each update enters x with weight
1/(n + 1).

Optimiser: one per worker. The optimiser's state stays with the worker. The anchor has
no optimiser.

Limit: none; see `SGD_LIMIT`.

Source: Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS
2015, arXiv 1412.6651 (second hand), Algorithm 1.

Departures: a worker first meets the anchor in its step H. In the source they meet in
the worker's first step, when worker and anchor are still equal.

Options: with T = `first_exchange`, a worker meets the anchor in its own steps T, T + H,
.... The source has T = 1.
"""

from __future__ import annotations

from typing import NamedTuple

import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, schedules, stacked
from elastic_jax._core import arguments
from elastic_jax._methods import frozen, timetables
from elastic_jax.algorithms.local import _routes
from elastic_jax.base import (
    Algorithm,
    Anchored,
    Constants,
    Info,
    Oracle,
    Params,
    Pooled,
    PyTree,
    Stacked,
    StepSize,
    Unmixed,
)


class State(NamedTuple):
    """State of asynchronous elastic averaging SGD. Bytes: 4 + P + n * (P + O + 16)."""

    num_steps: Array
    """int32[]. Number of steps taken. Each gradient of any worker is one step."""
    anchor_params: Anchored[Pooled[Params]]
    """[...], parameter units. The anchor z_t."""
    local_params: Unmixed[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    num_local_steps: Stacked[Array]
    """int32[n]. Number of steps that each worker has taken."""
    meeting_steps: Stacked[Array]
    """int32[n], steps. `num_steps` at each worker's last meeting with the anchor.

    The value is 0 at the start.
    """
    jobs: Stacked[schedules.Jobs]
    """The current job of each worker; `remaining_times` holds r_t^i."""
    opt_states: Pooled[Stacked[PyTree]]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    period: int,
    first_exchange: int | None = None,
    clock: clocks.Clock,
    link: links.Link,
    num_workers: int,
) -> State:
    """Return the initial state: workers and anchor start from `params` [...]."""
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    meeting_seconds = links.round_trip_seconds(link, params) if timetables.is_due(1, period, first_exchange) else 0.0
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        anchor_params=params,
        local_params=local_params,
        num_local_steps=jnp.zeros(num_workers, jnp.int32),
        meeting_steps=jnp.zeros(num_workers, jnp.int32),
        jobs=schedules.start(key, clock, num_workers, message_seconds=meeting_seconds),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("anchor_params", "local_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    elasticity: float,
    period: int,
    first_exchange: int | None = None,
    clock: clocks.Clock,
    link: links.Link,
    num_workers: int,
) -> tuple[State, Info]:
    """Step the worker that finishes next, following the module's equations in order."""
    key_schedule, key_samples, _ = base.split_key(key)

    # read: i = argmin r, v = x^i
    worker, elapsed = schedules.next_done(state.jobs)
    workers = worker[None]
    views = stacked.take_rows(state.local_params, workers)

    # compute: g = g_i(v, ξ), u = -α g
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    own_states = stacked.take_rows(state.opt_states, workers)
    updates, own_states = stacked.update_optimizers(optimizer, grads, own_states, views, losses)

    # communicate: e = a (x^i - z) if it is due, else 0
    num_own_steps = stacked.take_rows(state.num_local_steps, workers) + 1
    is_due = timetables.is_due(num_own_steps[0], period, first_exchange)
    worker_params = stacked.first(views)
    force = stacked.scale(jnp.where(is_due, elasticity, 0.0), stacked.subtract(worker_params, state.anchor_params))

    # apply: x^i = x^i - e + u, z = z + e, r = r - r^i and a fresh time for i
    new_params = stacked.add(stacked.subtract(worker_params, force), stacked.first(updates))
    last_meeting = stacked.take_rows(state.meeting_steps, workers)
    is_due_next = timetables.is_due(num_own_steps[0] + 1, period, first_exchange)
    meeting_seconds = jnp.where(is_due_next, links.round_trip_seconds(link, worker_params), 0.0)
    later = schedules.wait(state.jobs, elapsed)
    new_state = State(
        num_steps=state.num_steps + 1,
        anchor_params=stacked.add(state.anchor_params, force),
        local_params=stacked.put_row(state.local_params, workers[0], new_params),
        num_local_steps=stacked.put_rows(state.num_local_steps, workers, num_own_steps),
        meeting_steps=stacked.put_rows(
            state.meeting_steps, workers, jnp.where(is_due, state.num_steps + 1, last_meeting)
        ),
        jobs=schedules.begin_one(key_schedule, later, clock, worker, message_seconds=meeting_seconds),
        opt_states=stacked.put_rows(state.opt_states, workers, own_states),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(1, 1.0 / (num_workers + 1)),
        staleness=state.num_steps - last_meeting,
        bits_sent=jnp.where(is_due, 8.0 * stacked.num_bytes(worker_params), 0.0),
        elapsed=elapsed,
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of workers and anchor, x_t = (z_t + Σ_i x_t^i)/(n + 1)."""
    n = stacked.num_rows(state.local_params)
    total = stacked.weighted_sum(jnp.full(n, 1.0 / (n + 1)), state.local_params)
    return stacked.add(total, stacked.scale(1.0 / (n + 1), state.anchor_params))


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float | None:
    """Return None, because no bound is known in closed form.

    The time between two meetings with the anchor depends on all the times that are
    drawn.
    """
    del constants, params, step_size
    return None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    elasticity: float | None = None,
    period: int = 4,
    first_exchange: int | None = None,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Build asynchronous elastic averaging SGD with n workers and an anchor.

    Each gradient counts as one step.

    Args:
        oracle: the function that gives stacked stochastic gradients, see `base.Oracle`.
            It is called with k = 1.
        num_workers: the number of workers n >= 1.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units. A
            float, or an optax schedule over the worker's own steps. Default 0.1. A step
            moves x by α/(n + 1) times one gradient.
        optimizer: an optax optimiser to use instead of plain SGD. Each worker has its
            own copy.
        elasticity: the strength a in (0, 1) of the pull. Default 0.9/n, as in the
            source.
        period: the number of steps H >= 1 that a worker takes between its meetings with
            the anchor.
        first_exchange: the worker's own step T >= 1 in which it first meets the anchor.
            Later meetings follow every H steps. Default H.
        clock: a model of compute times from `clocks`. Default exponential times with a
            mean of 1 second.
        link: a model of message times from `links`. Each meeting costs two messages
            with all parameters, one in each direction. By default, messages take no
            time.

    Raises:
        TypeError, ValueError: an argument is invalid. The message names the argument,
            its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import asynchronous_elastic_averaging_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = asynchronous_elastic_averaging_sgd.build(
        ...     oracle, num_workers=2, step_size=0.5, elasticity=0.5, period=2, clock=clocks.constant(1.0)
        ... )
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> for t in range(4):
        ...     state, info = algorithm.step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(info.workers, state.local_params.tolist(), state.anchor_params)
        [0] [[2.0], [0.0]] [0.]
        [1] [[2.0], [4.0]] [0.]
        [0] [[2.0], [4.0]] [1.]
        [1] [[2.0], [4.5]] [2.5]
    """
    num_workers = arguments.worker_count(num_workers)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    if elasticity is None:
        elasticity = 0.9 / num_workers
    elasticity = arguments.real("elasticity", elasticity, above=0.0, below=1.0)
    period = arguments.positive_integer("period", period)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        elasticity=elasticity,
        period=period,
        first_exchange=timetables.check(first_exchange),
        clock=clock,
        link=link,
        step_size=size,
    )


SGD_LIMIT = None
"""No arguments turn this variant into synchronous SGD.

Updates enter x with weight 1/(n + 1), which is 1/2 for one worker. The synchronous form
of this method is `elastic_averaging_sgd`.
"""

ROUTE = _routes.anchor_in_turn.on("local_params", "anchor_params", "jobs", "num_local_steps")
INVARIANTS = (invariants.rounds("period", first="first_exchange"), invariants.optimizer_states("opt_states"))
