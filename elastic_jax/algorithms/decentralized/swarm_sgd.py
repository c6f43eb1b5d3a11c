"""SwarmSGD: pairs of workers take local steps and average; no worker waits for more than one partner.

    {i, j}    a random edge of the graph
    i and j each take H local steps, one in each step of the method:
    v_t^i     = x_t^i                           the view: the worker's own parameters
    g_t^i     = g_i(v_t^i, ξ_t^i)               `grads`
    u_t^i     = -α g_t^i                        `updates`
    x_{t+1}^i = x_t^i + u_t^i
    after the last one they meet, and the next edge is drawn:
    x^i       = (x^i + x^j)/2                   j does the same at the same time

View: the local parameters. Staleness is the number of steps since the worker's last
meeting.

Global parameters: x_t = (1/n) Σ_i x_t^i, a virtual iterate, which meetings do not
change.

Optimiser: one per worker. Its state stays with the worker.

Time: `elapsed` is parallel time, 2/n per meeting. On average, each worker therefore has
one meeting per unit of time.

Limit: with two workers and H = 1, this is synchronous SGD.

Source: Nadiradze, Sabour, Davies, Li, Alistarh, Asynchronous Decentralized SGD with
Quantized and Local Updates, NeurIPS 2021, arXiv 1910.12308 (recalled), Algorithm 1 and
its non-blocking and quantised versions.

Departures: the local steps are taken just before the meeting, instead of being spread
over the time since the last meeting. In the blocking form, this makes no difference to
any worker. In the non-blocking form, only one of the two workers commits, so that the
mean is conserved. The quantiser is the cubic lattice, as in an author's code,
github.com/amsabour/lattice-quantization (read). That code has a fixed lattice. Here the
lattice is shifted at random, and its side follows a running estimate of the distance
between workers.

Options: with `parallel`, all pairs of a random matching meet at once. With a geometric
distribution, each worker draws its number of steps, with mean H. A worker with fewer
steps starts later.

`mode` selects one of three forms of a meeting. Q is the identity or a quantiser, which
decodes relative to the receiver's own x^i or s^i (see `exchanges`). U^i is the sum of
worker i's updates since s^i.

    blocking        x^i <- (x^i + Q(x^j))/2
    non-blocking    b^i = (s^i + Q(s^j))/2,     x^i <- b^i + U^i,     s^i <- x^i for one of the two, b^i for the other
    lagged          x^i <- (s^i + Q(s^j - U_last^j))/2 + U^i,     s^i <- x^i,     U_last^i <- U^i

In the non-blocking form, workers exchange the parameters s^i that they last committed.
The worker that commits ends its batch, and the other worker continues its batch, so no
step is counted twice.

In the lagged form, the exchanged parameters also permanently miss the last batch.
`shift` contains half of each such batch. It also contains the errors of a quantiser,
whose mean is zero.

Worker i is in a drawn edge in proportion to its degree, so whole steps would minimise
Σ degree(i) f_i. With `balanced`, the default, the local step is x_{t+1}^i = x_t^i + w_i u_t^i with
w_i = min degree / degree(i), and the method minimises Σ f_i. If degrees differ, all
schedules then count the steps of an average worker. If each worker counted its own
steps, a hub's schedule would decay first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import Array

from elastic_jax import base, compressors, invariants, stacked, topologies
from elastic_jax._core import arguments, sparse_matrices
from elastic_jax._methods import bounds, frozen, options
from elastic_jax.algorithms.decentralized import _exchanges, _meetings, _routes
from elastic_jax.base import Algorithm, Constants, Info, Oracle, Params, PyTree, Stacked, StepSize, Unmixed

MODES = ("blocking", "non_blocking", "lagged")


class State(NamedTuple):
    """State of SwarmSGD.

    Bytes: 4 + 12 * meeting.num_active + n * (P * (1 + (mode != "blocking") + (mode == "lagged")) + O)
        + n * (4 + 4 * has_distances).
    """

    num_steps: Array
    """int32[]. Steps taken."""
    next_workers: Array
    """int32[k]. The workers that meet next."""
    next_partners: Array
    """int32[k]. The position of each worker's partner in `next_workers`.

    A worker without a partner has its own position.
    """
    remaining_steps: Array
    """int32[k], steps. Local steps that each worker has left before the meeting."""
    local_params: Unmixed[Stacked[Params]]
    """[n, ...], parameter units. Each worker's parameters x_t^i."""
    base_params: Stacked[PyTree]
    """[n, ...], parameter units. Committed parameters s_t^i; () in the blocking form."""
    last_batches: Stacked[PyTree]
    """[n, ...], parameter units. Last batches U_last^i; () except in the lagged form."""
    distances: Stacked[PyTree]
    """float32[n], parameter units. The running distances d^i.

    The field is () unless the quantiser estimates its distance during the run.
    """
    meeting_steps: Stacked[Array]
    """int32[n], steps. `num_steps` at each worker's last meeting; 0 at the start."""
    opt_states: Stacked[PyTree]
    """[n, ...]. The state of each worker's optimiser."""


def init(
    key: Array,
    params: Params,
    *,
    optimizer: optax.GradientTransformation,
    meeting: _meetings.Meetings,
    local_steps: int,
    distribution: str,
    mode: str,
    has_distances: bool,
    num_workers: int,
) -> State:
    """Initial state: all workers start from `params` [...]; the first pair is drawn."""
    local_params = stacked.broadcast(arguments.float_params("params", params), num_workers)
    workers, partners, remaining = _meetings.draw_turn(key, meeting, local_steps, distribution)
    return State(
        num_steps=jnp.zeros((), jnp.int32),
        next_workers=workers,
        next_partners=partners,
        remaining_steps=remaining,
        local_params=local_params,
        base_params=() if mode == "blocking" else jax.tree.map(jnp.copy, local_params),
        last_batches=stacked.zeros(local_params, is_wide=False) if mode == "lagged" else (),
        distances=jnp.zeros(num_workers, jnp.float32) if has_distances else (),
        meeting_steps=jnp.zeros(num_workers, jnp.int32),
        opt_states=stacked.init_optimizers(optimizer, local_params, key),
    )


@frozen.kept_in("local_params", "base_params", "last_batches")
def step(
    key: Array,
    state: State,
    data: PyTree,
    *,
    oracle: Oracle,
    optimizer: optax.GradientTransformation,
    meeting: _meetings.Meetings,
    local_steps: int,
    distribution: str,
    mode: str,
    quantizer: compressors.Compressor | None,
    num_workers: int,
    resend: bool = True,
    step_weights: tuple[float, ...] | None = None,
) -> tuple[State, Info]:
    """Take a local step on the workers that meet next; they meet once all are done.

    The code follows the module's equations.
    """
    keys = base.split_key(key)
    workers = state.next_workers
    partners = state.next_partners
    is_active, is_due, upcoming = _meetings.advance(keys.schedule, state, meeting, local_steps, distribution)
    resend = resend and _exchanges.has_distances(quantizer)

    # read: v^i = x^i
    selected = _select_workers(state, meeting)
    views = selected.local_params
    if step_weights is not None:
        count = _meetings.steps_per_worker(state.num_steps, num_workers, local_steps, distribution)
        selected = selected._replace(
            opt_states=stacked.at_step(selected.opt_states, count, optimizer, stacked.first(views))
        )

    # compute: g^i = g_i(v^i, ξ^i), u^i = -α g^i, x^i = x^i + u^i
    losses, grads = oracle(stacked.worker_keys(keys.samples, workers), views, data, workers)
    updates, opt_states = stacked.update_optimizers(optimizer, grads, selected.opt_states, views, losses)
    scaled_updates, weights = _scale_updates(updates, workers, step_weights, num_workers)
    stepped = _apply_updates(selected, scaled_updates, opt_states, is_active, quantizer)

    # communicate, after the last local step: x^i = (x^i + Q(x^j))/2
    def meet() -> tuple[State, Array]:
        kept, sent = _prepare_exchange(stepped, mode)
        sender_keys = stacked.worker_keys(keys.messages, workers)
        received = _exchanges.exchange(
            sender_keys, sent, kept, stepped.distances, partners, quantizer=quantizer, resend=resend
        )
        average = stacked.scale(0.5, stacked.add(kept, received.rows))
        merged = _merge_average(keys.schedule, stepped, average, mode)
        return merged._replace(distances=received.distances), received.num_failures

    met, num_failures = stacked.if_due(is_due, meet, lambda: (stepped, jnp.zeros_like(partners)))
    is_met = is_due & (partners != jnp.arange(len(partners), dtype=jnp.int32))
    met = met._replace(meeting_steps=jnp.where(is_met, state.num_steps + 1, selected.meeting_steps))

    # apply
    bits = _exchanges.bits_sent(quantizer, stacked.first(views), num_failures[partners] if resend else None)
    is_conserved = quantizer is None and mode != "lagged"
    change = stacked.subtract(met.local_params, stepped.local_params)
    info = base.info(
        workers=workers,
        views=views,
        losses=losses,
        grads=grads,
        updates=updates,
        weights=weights,
        staleness=state.num_steps - selected.meeting_steps,
        bits_sent=jnp.where(is_met, bits, 0.0),
        elapsed=jnp.sum(is_met) / num_workers,
        shift=None if is_conserved else stacked.weighted_sum(jnp.full_like(weights, 1.0 / num_workers), change),
        num_failures=jnp.zeros_like(partners) if resend else num_failures,
    )
    new_state = _write_back(state, meeting, met)._replace(num_steps=state.num_steps + 1, **upcoming)
    return new_state, info if is_active is None else options.without_idle(info, is_active, global_params(state))


@frozen.read_from("local_params")
def global_params(state: State) -> Params:
    """Return the mean of the workers' parameters, x_t = (1/n) Σ_i x_t^i."""
    return stacked.worker_mean(state.local_params)


def consistency_bound(
    constants: Constants,
    params: Params,
    *,
    step_size: StepSize | None,
    meeting: _meetings.Meetings,
    local_steps: int,
    distribution: str,
    mode: str,
    quantizer: compressors.Compressor | None,
) -> float | None:
    """Return the bound in E‖x_t - v_t^i‖² <= (α c M)², on average over the meetings.

    The constant c comes from `meetings.edges` or `meetings.matchings`. The result is
    None in any of these cases:

    - The optimiser is not SGD with a constant step size, or M is unknown.
    - The numbers of steps are geometric, and hence unbounded.
    - The mode is not "blocking", or there is a quantiser. Workers then do not exchange
      their current parameters.
    """
    del params
    is_plain = distribution == "fixed" and mode == "blocking" and quantizer is None
    return bounds.of_missing_updates(meeting.spread(local_steps) if is_plain else None, step_size, constants)


def build(
    oracle: Oracle,
    *,
    num_workers: int,
    step_size: StepSize | None = None,
    optimizer: optax.GradientTransformation | None = None,
    topology: topologies.Topology | Callable[[int], topologies.Topology] = topologies.complete,
    local_steps: int = 2,
    distribution: str = "fixed",
    mode: str = "blocking",
    quantizer: compressors.Compressor | None = None,
    parallel: bool = False,
    balanced: bool = True,
    resend: bool = True,
) -> Algorithm:
    """Build SwarmSGD with n workers.

    Args:
        oracle: the oracle for stacked stochastic gradients; see `base.Oracle`. It is
            called with k = 2, or with k = n if `parallel`.
        num_workers: the number of workers n >= 2.
        step_size: the step size α > 0 of plain SGD, in parameter / gradient units;
            default 0.1. It is a float, or an optax schedule over the worker's own
            steps. A step moves x by α/n times each gradient.
        optimizer: an optax optimiser to use instead of plain SGD, with one copy per
            worker.
        topology: the connected graph of workers that can meet, from `topologies`, or a
            function that builds the graph from n.
        local_steps: the number of local steps H >= 1 before each meeting, or the mean
            of that number.
        distribution: the distribution of the number of local steps: "fixed", or
            "geometric", as for workers with independent Poisson clocks.
        mode: the form of a meeting: "blocking", "non_blocking" or "lagged".
        quantizer: the quantiser Q from `compressors`, e.g. `compressors.lattice(256)`.
            By default, messages are not quantised.
        parallel: whether all workers meet at once, in a random matching, instead of one
            pair at a time. This is faster on accelerators. If n is odd, or the graph
            does not have perfect matchings, some workers do not have a partner in a
            round.
        balanced: whether steps are scaled by min degree / degree, so that all workers'
            data count equally. With False, a graph with unequal degrees minimises
            Σ degree(i) f_i, unless `parallel`.
        resend: whether messages carry a checksum, and are sent again in full if they
            are decoded wrongly. This applies to a quantiser with a running distance.
            `bits_sent` counts both the checksums and the resent messages. Without
            `resend`, a run on a sparse graph can fail.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from elastic_jax import oracles
        >>> from elastic_jax.algorithms import swarm_sgd
        >>> oracle = oracles.from_loss(lambda x, batch: 0.5 * jnp.sum((x - batch) ** 2))
        >>> algorithm = swarm_sgd.build(oracle, num_workers=3, step_size=0.5, local_steps=1)
        >>> state, data = algorithm.init(jax.random.key(3), jnp.zeros(1)), jnp.array([[4.0], [8.0], [16.0]])
        >>> step = jax.jit(algorithm.step)
        >>> for t in range(3):
        ...     state, info = step(jax.random.key(10 + t), state, data)
        ...     print(info.workers, state.local_params.tolist(), algorithm.global_params(state))
        [1 0] [[3.0], [3.0], [0.0]] [2.]
        [1 2] [[3.0], [6.75], [6.75]] [5.5]
        [2 1] [[3.0], [9.375], [9.375]] [7.25]
    """
    num_workers = arguments.integer("num_workers", num_workers, low=2)
    size, optimizer = base.make_optimizer(step_size, optimizer)
    topology = topologies.check(topology, num_workers=num_workers)
    arguments.flag("parallel", parallel)
    arguments.flag("balanced", balanced)
    meeting = _meetings.matchings(topology) if parallel else _meetings.edges(topology)
    local_steps = arguments.positive_integer("local_steps", local_steps)
    arguments.one_of("distribution", distribution, _meetings.DISTRIBUTIONS)
    arguments.one_of("mode", mode, MODES)
    quantizer = None if quantizer is None else compressors.check(quantizer, has_reference=True, name="quantizer")
    step_weights = _meetings.balancing(topology) if balanced and not parallel else None
    return base.bind(
        (init, step, global_params, consistency_bound),
        oracle=oracle,
        num_workers=num_workers,
        optimizer=optimizer,
        quantizer=quantizer,
        has_distances=_exchanges.has_distances(quantizer),
        step_size=size,
        meeting=meeting,
        local_steps=local_steps,
        distribution=distribution,
        mode=mode,
        resend=arguments.flag("resend", resend),
        step_weights=step_weights,
        communication=base.Communication(waits=_waits, is_sent_first=mode != "blocking", is_parallel_time=True),
        asked={"topology": topology, "parallel": parallel, "balanced": step_weights is not None},
        extra_cost=None if distribution == "fixed" or parallel else _EXTRA_COST,
    )


SGD_LIMIT: Mapping[str, Any] = {"num_workers": 2, "local_steps": 1}

ROUTE = _routes.swarm.on(
    "next_workers", "next_partners", "remaining_steps", "local_params", "base_params", "last_batches", "distances"
)
INVARIANTS = (invariants.rounds("local_steps"), invariants.carried_states("opt_states"))

ADAPTIVE: Mapping[str, str] = {"bits_sent": "quantizer"}
"""With a quantiser, `bits_sent` depends on the run: wrong messages are sent again."""

LIGHTER_BY = ("step_weights",)

CORRECTED: Mapping[str, Any] = {"resend": False, "balanced": False}
"""The value of `resend` in runs that were stored without this argument.

Those runs averaged with wrongly decoded messages.
"""


_EXTRA_COST = "the view of a worker that waits for its partner is x, the mean of all; only metrics and checks read it"
_WORKER_FIELDS = ("local_params", "base_params", "last_batches", "distances", "meeting_steps", "opt_states")


def _select_workers(state: State, meeting: _meetings.Meetings) -> State:
    """Return the state with only the rows of the k workers that meet next."""
    rows = None if meeting.all_active else state.next_workers
    return state._replace(**{name: stacked.take_rows(getattr(state, name), rows) for name in _WORKER_FIELDS})


def _write_back(state: State, meeting: _meetings.Meetings, selected: State) -> State:
    """Write back the rows of the k workers that meet next."""
    rows = None if meeting.all_active else state.next_workers
    fields = {name: stacked.put_rows(getattr(state, name), rows, getattr(selected, name)) for name in _WORKER_FIELDS}
    return state._replace(**fields)


def _scale_updates(updates: PyTree, workers: Array, table: tuple[float, ...] | None, n: int) -> tuple[PyTree, Array]:
    """Return w_i u^i, and the weights w_i/n of the updates in x."""
    if table is None:
        return updates, jnp.full(len(workers), 1.0 / n)
    weights = jnp.asarray(table)[workers]
    return stacked.scale_rows(weights, updates), weights / n


def _apply_updates(
    selected: State, updates: PyTree, opt_states: PyTree, is_active: Array | None, quantizer: Any
) -> State:
    """Return the rows after x^i = x^i + u^i.

    Workers that have not begun their steps yet stay where they are.
    """
    if is_active is not None:
        updates = stacked.only_rows(is_active, updates)
        opt_states = stacked.where_rows(is_active, opt_states, selected.opt_states)
    distances = _exchanges.moved(selected.distances, updates, quantizer=quantizer)
    return selected._replace(
        local_params=stacked.add(selected.local_params, updates), opt_states=opt_states, distances=distances
    )


def _prepare_exchange(selected: State, mode: str) -> tuple[PyTree, PyTree]:
    """Return the parameters that workers average, and the parameters that they send.

    Depending on the mode, these are x^i twice, s^i twice, or s^i and s^i - U_last^i.
    """
    params = selected.local_params if mode == "blocking" else selected.base_params
    return params, stacked.subtract(params, selected.last_batches) if mode == "lagged" else params


def _merge_average(key: Array, selected: State, average: PyTree, mode: str) -> State:
    """Return the rows after a meeting: x^i is the average, plus U^i unless they block."""
    if mode == "blocking":
        return selected._replace(local_params=average)
    batch = stacked.subtract(selected.local_params, selected.base_params)
    live = stacked.add(average, batch)
    if mode == "lagged":
        return selected._replace(local_params=live, base_params=live, last_batches=batch)
    is_committing = _meetings.pick_one_per_pair(jax.random.fold_in(key, 2), selected.next_partners)
    return selected._replace(local_params=live, base_params=stacked.where_rows(is_committing, live, average))


def _messages(moment: Any) -> sparse_matrices.Entries:
    """Return 0 for the partner of each worker, which sends only when they meet."""
    workers = moment.state.next_workers
    return sparse_matrices.Entries(workers, workers[moment.state.next_partners], jnp.zeros_like(workers))


@sparse_matrices.listed_by(_messages)
def _waits(moment: Any) -> Array:
    workers, partners, _ = _messages(moment)
    n = stacked.num_rows(moment.state.local_params)
    return jnp.full((n, n), -1, jnp.int32).at[workers, partners].set(0)
