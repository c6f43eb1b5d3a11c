"""Simulate the time of a run alongside its steps, from which worker waits for which.

Worker i begins step t at time b_t^i, needs X_t^i for its gradient, and ends the step at
a_t^i:

    a_t^i     = b_t^i + X_t^i                                     if i is active, else b_t^i
    b_{t+1}^i = max(a_t^i, arrival of all that i waits for before step t + 1)
    T_{t+1}   = max(T_t, max_i b_{t+1}^i)                         all workers can begin step t + 1

The message of worker j arrives at a_t^j + L + q_t^j/B, with the latency L, the
bandwidth B and q_t^j = `Info.bits_sent`. On `links.groups`, messages that stay inside a
group take the inner link.

A collective operation begins when its last worker is ready and the previous operation
has ended. `base.Communication` declares which messages and operations a variant uses.

If workers read old parameters, they begin step t when x_{t-s} exists, with
s = `Info.staleness`. x_{t+1} exists when the collective operation of step t has ended,
which is also T_{t+1}.

Time does not change the iterates, so one run gives the seconds for several clocks and
links. A run keeps all times relative to T_t, so that float32 resolves them however long
the run is.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import base
from elastic_jax._core import arguments, layouts, sparse_matrices
from elastic_jax.base import Algorithm, Communication
from elastic_jax.clocks import Clock
from elastic_jax.links import Link

COLLECTIVES = ("all_reduce", "all_gather", "server", "none")
_CLOCK = 1
"""Number that is folded into the key of a step's schedule to draw compute times.

The times are then independent of which workers are active.
"""


class Times(NamedTuple):
    """Times of all workers before step t, in seconds relative to T_t."""

    numbers: Array
    """int32[n]. Gradients that each worker has computed."""
    ready: Array
    """float32[n]. b_t^i."""
    arrivals: Array
    """float32[D + 1, n]. The arrival times that each worker waits for.

    Row t' mod D + 1 is the time by which everything has arrived that a worker waits for
    before step t'. If the worker does not wait, the entry is a time in its past. D is
    `Communication.max_wait`.
    """
    free: Array
    """float32[n]. End of the last collective operation of each worker."""
    params: Array
    """float32[D + 1]. Row t' mod D + 1 holds the time from which x_t' existed.

    Workers that read old parameters wait for this time.
    """


def find_clock_argument(algorithm: Algorithm) -> str | None:
    """Return the hyper-parameter by which an algorithm sets its own times, or None."""
    from elastic_jax import deadlines, schedules  # which import much, and not every run has simulated seconds

    parameters = base.hyper_parameters(algorithm)
    deadline = parameters.get("deadline")
    has_clock = {
        "clock": isinstance(parameters.get("clock"), Clock),
        "schedule": isinstance(parameters.get("schedule"), schedules.Schedule),
        "deadline": isinstance(deadline, deadlines.Deadline) and deadline.has_clock,
    }
    return next((name for name, is_timed in has_clock.items() if is_timed), None)


def start(algorithm: Algorithm, dtype: Any = jnp.float32) -> Times:
    """Return the times before step 0."""
    arguments.one_of("collective", algorithm.communication.collective, COLLECTIVES)
    n = algorithm.num_workers
    num_rows = algorithm.communication.max_wait + 1
    return Times(
        numbers=jnp.zeros(n, jnp.int32),
        ready=jnp.zeros(n, dtype),
        arrivals=jnp.full((num_rows, n), -jnp.inf, dtype),
        free=jnp.full(n, -jnp.inf, dtype),
        params=jnp.zeros(num_rows, dtype),
    )


def advance(times: Times, moment: Any, *, clock: Clock | None, link: Link) -> tuple[Times, Array]:
    """Return the times after one step, relative to T_{t+1}, and T_{t+1} - T_t.

    Args:
        times: the times before the step, relative to T_t.
        moment: the step, as a `metrics.Moment`.
        clock: the clock that draws X. With None, `Info.elapsed` is the time that all
            workers need for their gradients.
        link: the link between the workers.
    """
    (numbers, *timestamps), duration = step(times, 0.0, moment, compute_seconds(times.numbers, moment, clock), link)
    return Times(numbers, *(timestamp - duration for timestamp in timestamps)), duration


def compute_seconds(numbers: Array, moment: Any, clock: Clock | None) -> Array:
    """Return the compute times X_t^i of the active workers, float32[k].

    `numbers` int32[n] counts the gradients that each worker has computed.
    """
    if clock is None:
        return jnp.broadcast_to(moment.info.elapsed, moment.info.workers.shape)
    key = jax.random.fold_in(base.split_key(moment.key).schedule, _CLOCK)
    active = active_workers(moment)
    return clock.draw(key, active, numbers.at[active].get(mode="fill", fill_value=0))


def active_workers(moment: Any) -> Array:
    """Return `Info.workers`, with empty slots out of range so updates drop them."""
    return jnp.where(moment.info.workers >= 0, moment.info.workers, moment.algorithm.num_workers)


def step(times: Times, now: Array | float, moment: Any, seconds: Array, link: Link) -> tuple[Times, Array]:
    """Return the times after one step, and T_{t+1}.

    `now` is T_t, and `seconds` float[k] holds X_t^i.
    """
    info = moment.info
    t = moment.num_steps
    communication = moment.algorithm.communication
    active = active_workers(moment)
    num_rows = len(times.arrivals)
    dtype = times.ready.dtype

    # begin: b^i, when x_{t-s} existed if i reads old parameters
    begun = times.ready
    if communication.reads_old:
        readers, available_at = layouts.replicate_for_scatter(active, times.params[(t - info.staleness) % num_rows])
        begun = begun.at[readers].max(available_at, mode="drop")

    # compute: a^i = b^i + X^i
    ended = begun + _scatter_to_workers(seconds.astype(dtype), active, begun)

    # communicate: when everything has arrived
    bits = _scatter_to_workers(info.bits_sent.astype(dtype), active, begun)
    # If workers leave and return, those without a gradient in a step are absent.
    has_changing_members = getattr(base.hyper_parameters(moment.algorithm).get("members"), "is_changing", False)
    is_present = _scatter_to_workers(jnp.ones_like(active), active, begun) > 0 if has_changing_members else None
    sent = begun if communication.is_sent_first else ended
    arrivals = times.arrivals
    free = times.free
    if communication.waits is not None:
        arrivals = _simulate_point_to_point(arrivals, link, sent, bits, t, _list_messages(communication.waits, moment))
    elif communication.collective != "none":
        is_reached = jnp.zeros(bits.shape, bool)
        for size, operation_bits in _list_collectives(communication, moment, bits, is_present):
            free, gets_result = _simulate_collective(
                communication, link, jnp.maximum(sent, free), free, operation_bits.astype(dtype), size
            )
            is_reached |= gets_result
        # workers that read old parameters wait for them at the beginning of a step instead
        if not communication.reads_old:
            due = t + 1 + communication.max_wait
            arrived = jnp.where(is_reached, free, -jnp.inf)
            row = due % num_rows
            arrivals = arrivals.at[row].set(jnp.maximum(arrivals[row], arrived))

    # wait: b^i = max(a^i, arrivals), T = max_i b^i
    row = (t + 1) % num_rows
    ready = jnp.maximum(ended, arrivals[row])
    step_end = jnp.maximum(now, jnp.max(jnp.maximum(ready, free) if communication.reads_old else ready))
    if is_present is not None:  # a worker that returns begins when all others can
        ready = jnp.where(is_present, ready, step_end)
    numbers = times.numbers + _scatter_to_workers(jnp.ones(active.shape, times.numbers.dtype), active, begun)
    # a row of arrivals need not be cleared: its workers have waited for it, so that it is in their past
    return Times(numbers, ready, arrivals, free, times.params.at[row].set(step_end)), step_end


def _scatter_to_workers(values: Array, active: Array, like: Array) -> Array:
    """Return the values [k] of the active workers, and 0 for the others: [n]."""
    active, values = layouts.replicate_for_scatter(active, values)
    return jnp.zeros(like.shape, values.dtype).at[active].add(values, mode="drop")


def _list_collectives(
    communication: Communication, moment: Any, bits: Array, is_present: Array | None
) -> Sequence[tuple[int, Array]]:
    """Return the collective operations of a step, in the form of `Communication.levels`.

    A server sends its result to all workers. If workers leave and return, all present
    workers get the result, including the ones that do not send yet.
    """
    if communication.levels is not None:
        return communication.levels(moment)
    listens = False if is_present is None else is_present
    if communication.collective == "server":
        listens = True
    return [(len(bits), jnp.where((bits > 0) | listens, bits, -1))]


def _simulate_collective(
    communication: Communication, link: Link, ready: Array, free: Array, bits: Array, size: int
) -> tuple[Array, Array]:
    """Let the senders in each group of `size` workers wait for each other.

    The operation ends at C = max_i a^i + seconds of the operation.

    Returns:
        `free` after the operation, and which workers get its result, bool[n].
    """
    ready = ready.reshape(-1, size)
    bits = bits.reshape(-1, size)
    is_sender = bits > 0
    max_bits = jnp.max(bits, axis=1)
    if communication.collective == "server":
        seconds = link.server_seconds(jnp.sum(bits, axis=1, where=is_sender))
    elif communication.collective == "all_gather":
        seconds = _all_gather_seconds(link, max_bits, is_sender)
    else:
        seconds = _all_reduce_seconds(link, max_bits, is_sender, communication.num_rounds)

    end = jnp.max(jnp.where(is_sender, ready, -jnp.inf), axis=1) + seconds
    gets_result = ((bits >= 0) & jnp.any(is_sender, axis=1, keepdims=True)).ravel()
    return jnp.where(gets_result, jnp.repeat(end, size), free), gets_result


def _all_reduce_seconds(link: Link, bits: Array, is_sender: Array, num_rounds: int) -> Any:
    """Return the seconds float[G] of an all-reduce of the senders bool[G, size].

    It runs first within each group of the link that has senders, then between these
    groups.
    """
    largest_group, num_groups = _group_occupancy(link, is_sender, bits.dtype)
    between_groups = link._replace(inner=None).all_reduce_seconds(bits, num_groups, num_rounds)
    if link.inner is None:
        return between_groups
    return link.inner.all_reduce_seconds(bits, largest_group, num_rounds) + between_groups


def _all_gather_seconds(link: Link, bits: Array, is_sender: Array) -> Any:
    """Return the seconds float[G] of an all-gather of the senders bool[G, size].

    The messages go around a ring of the senders, at the pace of its slowest hop.
    """
    ring_seconds = link._replace(inner=None).all_gather_seconds(bits, _count_at_least_one(is_sender, bits.dtype))
    if link.inner is None:
        return ring_seconds
    is_inside = _group_occupancy(link, is_sender, bits.dtype)[1] == 1
    return jnp.where(is_inside, _all_gather_seconds(link.inner, bits, is_sender), ring_seconds)


def _group_occupancy(link: Link, is_sender: Array, dtype: Any) -> tuple[Array, Array]:
    """Return how each row of senders is spread over the link's groups.

    The results are the number of senders in the fullest group, and the number of groups
    that have senders.
    """
    if link.inner is None:
        return jnp.ones(len(is_sender), dtype), _count_at_least_one(is_sender, dtype)
    groups = np.arange(is_sender.size, dtype=np.int32).reshape(is_sender.shape) // min(link.group_size, is_sender.size)
    groups -= groups[:, :1]
    count = partial(jax.ops.segment_sum, num_segments=int(groups.max()) + 1, indices_are_sorted=True)
    counts = jax.vmap(count)(is_sender.astype(dtype), groups)
    return jnp.maximum(jnp.max(counts, axis=1), 1), _count_at_least_one(counts > 0, dtype)


def _count_at_least_one(is_counted: Array, dtype: Any) -> Array:
    return jnp.maximum(jnp.sum(is_counted, axis=1, dtype=dtype), 1)


def _list_messages(waits: Any, moment: Any) -> sparse_matrices.Entries:
    """Return the receivers, the senders and their entries of `waits`.

    Few messages are returned as lists [m]. Otherwise the shapes are [n, 1], [1, n] and
    [n, n].
    """
    workers = jnp.arange(moment.algorithm.num_workers, dtype=jnp.int32)
    # with few workers, a maximum over all pairs is faster than a scatter
    if sparse_matrices.is_sparse(2 * len(workers), len(workers) ** 2):
        entries = sparse_matrices.list_entries(waits, moment)
        if entries:
            return sparse_matrices.Entries(*(jnp.asarray(field, jnp.int32) for field in entries))
    return sparse_matrices.Entries(workers[:, None], workers[None], waits(moment))


def _simulate_point_to_point(
    arrivals: Array, link: Link, sent: Array, bits: Array, t: Array, messages: sparse_matrices.Entries
) -> Array:
    """Let each worker wait for the messages that it needs: a^j + L + q^j/B."""
    receivers, senders, waits = messages
    num_rows = len(arrivals)
    is_awaited = (waits >= 0) & _gather_senders(bits > 0, senders) & (receivers != senders)
    arrived = jnp.where(
        is_awaited, _gather_senders(sent, senders) + _message_seconds(link, bits, messages, is_awaited), -jnp.inf
    )
    arrived, waits, receivers = layouts.replicate_for_scatter(arrived, waits, receivers)

    if num_rows > 1:
        return arrivals.at[(t + 1 + waits) % num_rows, receivers].max(arrived)
    if waits.ndim == 1:
        return arrivals[0].at[receivers].max(arrived)[None]
    return jnp.maximum(arrivals, jnp.max(arrived, axis=1)[None])


def _message_seconds(link: Link, bits: Array, messages: sparse_matrices.Entries, is_awaited: Array) -> Any:
    """Return L + q^j/B for each message.

    All messages that leave a group of the link share that group's uplink.
    """
    receivers, senders, _ = messages
    if link.inner is None:
        return _gather_senders(link.exchange_seconds(bits), senders)

    def count_per_sender(is_counted: Array) -> Array:
        ones = is_counted.astype(bits.dtype)
        if ones.ndim == 2:
            return jnp.sum(ones.T, axis=1)
        ones, owners = layouts.replicate_for_scatter(ones, senders)
        return jax.ops.segment_sum(ones, owners, len(bits))

    size = min(link.group_size, len(bits))
    groups = np.arange(len(bits), dtype=np.int32) // size
    is_inside = receivers // size == senders // size
    outgoing_bits = bits * count_per_sender(is_awaited & ~is_inside) / jnp.maximum(count_per_sender(is_awaited), 1)
    uplink_bits = jax.ops.segment_sum(outgoing_bits, groups, int(groups[-1]) + 1, indices_are_sorted=True)[groups]
    inner_seconds = _message_seconds(link.inner, bits - outgoing_bits, messages, is_awaited & is_inside)
    return jnp.where(is_inside, inner_seconds, _gather_senders(link.exchange_seconds(uplink_bits), senders))


def _gather_senders(values: Any, senders: Array) -> Any:
    """Return the values [n] of the senders of `_list_messages`."""
    return values[None] if senders.ndim == 2 else values[senders]
