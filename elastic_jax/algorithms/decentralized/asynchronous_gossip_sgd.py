"""Asynchronous gossip SGD: a worker that finishes a gradient averages with a random neighbour, then applies it.

    i_t       = argmin_i r_t^i                  the worker that finishes next
    v_t       = x_s^{i_t}                       the view: its own parameters when it started the gradient
    g_t       = g_{i_t}(v_t, ξ_t)               `grads`
    u_t       = -α g_t                          `updates`
    j_t       uniform over the neighbours of i_t
    x_{t+1}^{i_t} = (x_t^{i_t} + x_t^{j_t})/2 + u_t
    x_{t+1}^{j_t} = (x_t^{i_t} + x_t^{j_t})/2   the others do not change
    r_{t+1}^i = r_t^i - r_t^{i_t}, and for i_t a new compute time plus that of its messages;
                it starts its next gradient at x_{t+1}^{i_t}

View: a copy of the worker's own parameters. Neighbours may have changed the parameters
by averaging since the copy was made. Staleness is the age of the copy.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate. Averaging a pair does not
change x.

Optimiser: one per worker. Its state stays with the worker.

Limit: none; see `SGD_LIMIT`.

Source: Lian, Zhang, Zhang, Liu, Asynchronous Decentralized Parallel Stochastic Gradient
Descent, ICML 2018, arXiv 1710.06952 (recalled), Algorithm 1 (AD-PSGD).

Departures: any connected graph can be used, because simulated meetings cannot deadlock.
The source needs a bipartite graph, in which one half asks and the other half answers,
so that no two workers wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import Array

from elastic_jax import base, clocks, invariants, links, schedules, stacked, topologies
from elastic_jax._core import arguments
from elastic_jax._methods import frozen
from elastic_jax.algorithms.decentralized import _routes
from elastic_jax.base import (
    Algorithm,
    Begun,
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
    """State of asynchronous gossip SGD. Bytes: 4 + n * (2 * P + O + 12)."""

    num_steps: Array
    """int32[]. Steps taken, one for each gradient of any worker."""
    local_params: Unmixed[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    read_params: Begun[Pooled[Stacked[Params]]]
    """[n, ...], parameter units. Where each worker computes its current gradient."""
    read_steps: Stacked[Array]
    """int32[n], steps. `num_steps` when each worker started its gradient; at first 0."""
    jobs: Stacked[schedules.Jobs]
    """The current job of each worker; `remaining_times` holds r_t^i."""
    opt_states: Pooled[Stacked[PyTree]]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    clock: clocks.Clock,
    link: links.Link,
    num_workers: int,
) -> State:
    """Initial state: every worker starts from `params` [...]."""
    params = arguments.float_params("params", params)
    local_params = stacked.broadcast(params, num_workers)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        local_params=local_params,
        read_params=jax.tree.map(jnp.copy, local_params),
        read_steps=jnp.zeros(num_workers, jnp.int32),
        jobs=schedules.start(key, clock, num_workers, message_seconds=links.round_trip_seconds(link, params)),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "read_params")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    topology: topologies.Topology,
    clock: clocks.Clock,
    link: links.Link,
    num_workers: int,
) -> tuple[State, Info]:
    """Apply the gradient of the worker that finishes next, and hold its meeting.

    The code follows the module's equations, in order.
    """
    key_schedule, key_samples, _ = base.split_key(key)

    # read: i = argmin r, v = the parameters that i started with
    worker, elapsed = schedules.next_done(state.jobs)
    workers = worker[None]
    views, read_steps = stacked.take_rows((state.read_params, state.read_steps), workers)

    # compute: g = g_i(v, ξ), u = -α g
    losses, grads = oracle(stacked.worker_keys(key_samples, workers), views, data, workers)
    own_states = stacked.take_rows(state.opt_states, workers)
    updates, own_states = stacked.update_optimizers(optimizer, grads, own_states, views, losses)

    # communicate: j uniform over the neighbours of i, (x^i + x^j)/2
    partner = _draw_neighbour(jax.random.fold_in(key_schedule, 1), workers[0], topology)
    pair = jnp.stack([workers[0], partner])
    mean = stacked.worker_mean(stacked.take_rows(state.local_params, pair))

    # apply: x^i = (x^i + x^j)/2 + u, x^j = (x^i + x^j)/2, r = r - r^i, and i starts a new gradient
    new_params = stacked.add(mean, stacked.first(updates))
    later = schedules.wait(state.jobs, elapsed)
    message_seconds = links.round_trip_seconds(link, new_params)
    local_params = stacked.put_row(stacked.put_row(state.local_params, partner, mean), workers[0], new_params)
    new_state = State(
        num_steps=state.num_steps + 1,
        local_params=local_params,
        read_params=stacked.put_row(state.read_params, workers[0], new_params),
        read_steps=stacked.put_rows(state.read_steps, workers, state.num_steps[None] + 1),
        jobs=schedules.begin_one(key_schedule, later, clock, worker, message_seconds=message_seconds),
        opt_states=stacked.put_rows(state.opt_states, workers, own_states),
    )
    return new_state, base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=jnp.full(1, 1.0 / num_workers),
        staleness=state.num_steps - read_steps,
        # the worker's parameters, and those of the neighbour in return
        bits_sent=2 * 8.0 * stacked.num_bytes(mean),
        elapsed=elapsed,
    )


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of the workers' parameters, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(constants: Constants, params: Params, *, step_size: StepSize | None) -> float | None:
    """Return None, because no bound is known in closed form.

    How often two workers meet depends on all the times that are drawn.
    """
    del constants, params, step_size
    return None


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.complete,
    clock: clocks.Clock | None = None,
    link: links.Link | None = None,
) -> Algorithm:
    """Build asynchronous gossip SGD with n workers. Each gradient is one step.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`. It is
            called with k = 1.
        num_workers: the number of workers n >= 2.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the worker's own
            steps. A step moves x by α/n times one gradient.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker.
        topology: a connected graph from `topologies`, or a function that builds the
            graph from n.
        clock: the compute times, a clock from `clocks`. The default is exponential with
            a mean of 1 second.
        link: the time per message, a link from `links`. Each meeting costs two messages
            with all parameters, one in each direction. The neighbour keeps computing
            meanwhile. By default, messages take no time.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import clocks, oracles
        >>> from elastic_jax.algorithms import asynchronous_gossip_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = asynchronous_gossip_sgd.build(oracle, num_workers=2, step_size=0.5, clock=clocks.constant(1.0))
        >>> state = algorithm.init(jax.random.key(0), jnp.zeros(1))
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(4):
        ...     state, info = step(jax.random.key(t), state, jnp.array([[4.0], [8.0]]))
        ...     print(info.workers, info.views.tolist(), state.local_params.tolist())
        [0] [[0.0]] [[2.0], [0.0]]
        [1] [[0.0]] [[1.0], [5.0]]
        [0] [[2.0]] [[4.0], [3.0]]
        [1] [[5.0]] [[3.5], [5.0]]
    """
    num_workers = arguments.integer("num_workers", num_workers, low=2)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    clock = clocks.check(clock, num_workers=num_workers)
    link = links.check(link)
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        topology=topology,
        clock=clock,
        link=link,
        step_size=size,
    )


SGD_LIMIT = None
"""No arguments reduce this variant to synchronous SGD.

A step is one gradient, which enters x with weight 1/n. With one worker, there is no
partner to average with.
"""

ROUTE = _routes.gossip_in_turn.on("read_params", "local_params", "read_steps", "jobs")
INVARIANTS = (invariants.optimizer_states("opt_states"),)


def _draw_neighbour(key: Array, worker: Array, topology: topologies.Topology) -> Array:
    """Return int32[], drawn uniformly from the neighbours of `worker`."""
    degrees = topologies.degrees(topology).astype(np.int32)
    table = np.zeros((len(degrees), int(degrees.max())), np.int32)
    for row, indices in zip(table, topologies.neighbours(topology), strict=True):
        row[: len(indices)] = indices
    number = jax.random.randint(key, (), 0, jnp.asarray(degrees)[worker], jnp.int32)
    return jnp.asarray(table)[worker, number]
