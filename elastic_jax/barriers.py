"""Barriers: how much of a round a worker waits for before it continues.

A round consists of pieces that arrive one after the other. A piece is either the
message of one worker, or one layer (one leaf of the parameters) of the mean over all
workers.

A barrier opens when its rule holds for the pieces received so far. The other pieces are
late, and arrive before the next barrier.

In the own-norm rules, β is the fraction that must have been *received*: 1 waits for
everything, and 0 for nothing. In `missing_norm`, β is the fraction that may be
*missing*.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, descriptions, products, pytrees

PyTree = Any
PIECES = ("workers", "layers")
ORDERS = ("random", "reverse", "largest_last")


class Barrier(NamedTuple):
    """A barrier, made by a call like `barriers.own_norm_squared(0.5)`."""

    received: Callable[[Array, Array, PyTree], Array]
    """`received(key, step int32[], updates [n, ...]) -> bool[n, num_pieces]`.

    It returns the pieces that each worker has when it continues.
    """
    over: str
    """The kind of pieces: "workers" or "layers"."""
    missing_of_own: Callable[[int], float] | None
    """A function m -> c that bounds the late layers, for a model with m layers.

    The late layers hold at most the fraction c of the norm of a worker's *own* update.
    The field is None if the rule does not guarantee such a bound.
    """
    missing_of_all: float
    """The largest fraction c of the norm of *all* pieces that the late pieces hold."""
    is_adaptive: bool
    """True if the rule or the order depends on the messages.

    The schedule is then not oblivious.
    """


@descriptions.part(name="barriers.everything")
def everything(*, over: str = "workers") -> Barrier:
    """Wait for everything, as synchronous SGD does."""
    arguments.one_of("over", over, PIECES)
    return Barrier(partial(_everything, over=over), over, _nothing, 0.0, is_adaptive=False)


@descriptions.part(name="barriers.number")
def number(fraction: float, *, over: str = "workers", order: str = "random") -> Barrier:
    """Wait for ⌈fraction · m⌉ of the m pieces, whatever they contain.

    Args:
        fraction: the fraction of pieces to wait for, in [0, 1].
        over: the kind of pieces: "workers" for the workers' messages, or "layers". A
            worker always has its own message.
        order: the order in which pieces arrive. "random" is drawn for each worker and
            step. "reverse" goes from the last piece to the first, as back-propagation
            computes the layers of a gradient. "largest_last" is an adversary's order,
            by norm.
    """
    return _barrier_from_rule(_enough_pieces, fraction, over, order, reads_updates=False)


@descriptions.part(name="barriers.own_norm_sum")
def own_norm_sum(fraction: float, *, over: str = "layers", order: str = "reverse") -> Barrier:
    """Wait until the received norms add up to `fraction` of the expected total.

    Each worker derives the expected total from the norm of its own update.

    Over layers, the rule is Σ_{l received} a_l >= β Σ_l a_l, where a_l is the norm of
    layer l of the worker's own update.

    Over workers, the rule is Σ_{j received} ‖u^j‖ >= β n ‖u^i‖.

    Args:
        fraction: the fraction β to wait for, in [0, 1].
        over: the kind of pieces, "workers" or "layers", as in `number`.
        order: the order in which pieces arrive, as in `number`.

    Source: the rule for layers is from the public code of an author of Elastic
    Consistency, github.com/IST-DASLab/horovod (read).
    """
    barrier = _barrier_from_rule(
        _enough_norm, fraction, over, order, missing_of_own=partial(_of_sum, fraction=fraction)
    )
    return everything(over=over) if fraction == 1 else barrier


@descriptions.part(name="barriers.own_norm_squared")
def own_norm_squared(fraction: float, *, over: str = "layers", order: str = "reverse") -> Barrier:
    """Wait as in `own_norm_sum`, but with squared norms: Σ a_l² >= β Σ_l a_l².

    The squared norms of the layers add up to the squared norm of the whole update.

    Args:
        fraction: the fraction β to wait for, in [0, 1].
        over: the kind of pieces, "workers" or "layers", as in `number`.
        order: the order in which pieces arrive, as in `number`.
    """
    barrier = _barrier_from_rule(
        _enough_square, fraction, over, order, missing_of_own=partial(_of_squares, fraction=fraction)
    )
    return everything(over=over) if fraction == 1 else barrier


@descriptions.part(name="barriers.missing_norm")
def missing_norm(fraction: float, *, over: str = "workers", order: str = "random") -> Barrier:
    """Wait until the late pieces' sum has at most `fraction` of the whole sum's norm.

    Only a simulation can apply this rule, since a real worker does not know what it has
    not received.

    Args:
        fraction: the fraction β that may be missing, in [0, 1]. 0 waits for everything.
        over: the kind of pieces, "workers" or "layers", as in `number`.
        order: the order in which pieces arrive, as in `number`.
    """
    barrier = _barrier_from_rule(_little_missing, fraction, over, order)
    return everything(over=over) if fraction == 0 else barrier._replace(missing_of_all=float(fraction))


@descriptions.part(name="barriers.trace")
def trace(recorded: Any, *, over: str = "workers") -> Barrier:
    """Replay recorded receptions, starting again from the first row after the last.

    Args:
        recorded: the pieces that were received, bool[num_steps, num_workers,
            num_pieces].
        over: the kind of pieces on the last axis, "workers" or "layers".
    """
    arguments.one_of("over", over, PIECES)
    table = np.asarray(recorded)
    if table.ndim != 3 or not table.size or table.dtype != bool:
        raise ValueError(
            f"recorded has shape {table.shape} and dtype {table.dtype}; it must be bool[num_steps, num_workers, "
            "num_pieces]"
        )
    if over == "workers" and (table.shape[1] != table.shape[2] or not np.diagonal(table, axis1=1, axis2=2).all()):
        raise ValueError(
            f"recorded has shape {table.shape}; over workers it must be [num_steps, num_workers, num_workers], and a "
            "worker must always have its own message"
        )
    return Barrier(partial(_trace, recorded=table), over, None, 1.0, is_adaptive=False)


def check_fits(barrier: Barrier, *, num_workers: int) -> Barrier:
    """Return `barrier`; raise an error if it is a trace of another number of workers."""
    arguments.instance("barrier", barrier, Barrier, "e.g. barriers.own_norm_squared(0.5)")
    arguments.check_trace_fits("barrier", barrier.received, num_workers)
    return barrier


Rule = Callable[..., Array]
"""`rule(coming int32[n, m], updates, over=, fraction=) -> bool[n, m + 1]`.

It returns whether the rule holds after 0, ..., m pieces. `coming` lists each worker's
pieces in order of arrival.
"""


def _barrier_from_rule(
    rule: Rule,
    fraction: float,
    over: str,
    order: str,
    *,
    missing_of_own: Callable[[int], float] | None = None,
    reads_updates: bool = True,
) -> Barrier:
    fraction = arguments.zero_to_one("fraction", fraction)
    arguments.one_of("over", over, PIECES)
    arguments.one_of("order", order, ORDERS)
    received = partial(_received, rule=rule, fraction=fraction, over=over, order=order)
    missing_bound = missing_of_own if over == "layers" else None
    return Barrier(received, over, missing_bound, 1.0, is_adaptive=reads_updates or order == "largest_last")


def _received(key: Array, step: Array, updates: PyTree, *, rule: Rule, fraction: float, over: str, order: str) -> Array:
    """Return the pieces that arrive until the rule holds."""
    del step
    coming = _arrival_order(key, updates, over=over, order=order)
    holds = rule(coming, updates, over=over, fraction=fraction)
    holds = holds.at[:, -1].set(True)
    if over == "workers":
        holds = holds.at[:, 0].set(False)  # the first piece is the worker's own message, which it always has
    num_awaited = jnp.argmax(holds, axis=1)
    return jnp.argsort(coming, axis=1) < num_awaited[:, None]


def _arrival_order(key: Array, updates: PyTree, *, over: str, order: str) -> Array:
    """Return each worker's pieces in order of arrival: int32[n, m].

    If the pieces are workers' messages, a worker's own message comes first.
    """
    norms = jnp.sqrt(_piece_norms_sq(updates, over=over))
    n, m = norms.shape
    if order == "random":
        keys = stacked.worker_keys(key, jnp.arange(n, dtype=jnp.int32))
        arrival_times = jax.vmap(lambda key: jax.random.uniform(key, (m,), jnp.float32))(keys).astype(norms.dtype)
    elif order == "reverse":
        arrival_times = jnp.broadcast_to(-jnp.arange(m, dtype=norms.dtype), (n, m))
    else:
        arrival_times = norms
    if over == "workers":
        arrival_times = jnp.where(jnp.eye(n, dtype=bool), -jnp.inf, arrival_times)
    return jnp.argsort(arrival_times, axis=1)


def _piece_norms_sq(updates: PyTree, *, over: str) -> Array:
    """Return the squared norm of each piece: [n, m].

    A piece is the message of sender j, or layer l of the worker's own update.
    """
    if over == "workers":
        squares = stacked.norms_sq(updates)
        return jnp.broadcast_to(squares, (squares.shape[0], squares.shape[0]))
    with jax.numpy_dtype_promotion("standard"):  # layers may differ in dtype
        return jnp.stack([stacked.norms_sq([leaf]) for leaf in jax.tree.leaves(updates)], axis=1)


def _cumsum_by_arrival(values: Array, coming: Array) -> Array:
    """Return the sums over the first 0, 1, ..., m pieces to arrive: [n, m] -> [n, m + 1]."""
    return jnp.cumulative_sum(jnp.take_along_axis(values, coming, axis=1), axis=1, include_initial=True)


def _expected_total(values: Array, *, over: str) -> Array:
    """Return the total that each worker expects from its own update: [n, m] -> [n]."""
    return values.shape[1] * jnp.diagonal(values) if over == "workers" else jnp.sum(values, axis=1)


def _enough_pieces(coming: Array, updates: PyTree, *, over: str, fraction: float) -> Array:
    del updates, over
    n, m = coming.shape
    return jnp.broadcast_to(jnp.arange(m + 1) >= math.ceil(fraction * m - 1e-9), (n, m + 1))


def _enough_norm(coming: Array, updates: PyTree, *, over: str, fraction: float) -> Array:
    norms = jnp.sqrt(_piece_norms_sq(updates, over=over))
    return _cumsum_by_arrival(norms, coming) >= fraction * _expected_total(norms, over=over)[:, None]


def _enough_square(coming: Array, updates: PyTree, *, over: str, fraction: float) -> Array:
    squares = _piece_norms_sq(updates, over=over)
    return _cumsum_by_arrival(squares, coming) >= fraction * _expected_total(squares, over=over)[:, None]


def _little_missing(coming: Array, updates: PyTree, *, over: str, fraction: float) -> Array:
    """Return whether ‖Σ of late pieces‖² <= β² ‖Σ of all‖² after 0, 1, ..., m pieces."""
    m = coming.shape[1]
    is_late = jnp.argsort(coming, axis=1)[:, None, :] >= jnp.arange(m + 1)[None, :, None]
    if over == "workers":
        gram = stacked.gram(updates)
        late = is_late.astype(gram.dtype)
        missing = products.einsum("nms,st,nmt->nm", late, gram, late)
    else:
        mean_norms_sq = _piece_norms_sq(pytrees.batch_of_one(stacked.worker_mean(updates)), over=over)
        missing = products.einsum("nml,l->nm", is_late.astype(mean_norms_sq.dtype), mean_norms_sq[0])
    return missing <= fraction**2 * missing[:, :1]


def _everything(key: Array, step: Array, updates: PyTree, *, over: str) -> Array:
    del key, step
    n = stacked.num_rows(updates)
    return jnp.ones((n, n if over == "workers" else len(jax.tree.leaves(updates))), bool)


def _trace(key: Array, step: Array, updates: PyTree, *, recorded: np.ndarray) -> Array:
    del key, updates
    return jnp.asarray(recorded)[step % recorded.shape[0]]


def _nothing(num_layers: int) -> float:
    del num_layers
    return 0.0


def _of_sum(num_layers: int, *, fraction: float) -> float:
    """‖P_U g‖ <= Σ_U a_l <= (1 - β) Σ_l a_l <= (1 - β) √m ‖g‖."""
    return float((1 - fraction) * num_layers**0.5)


def _of_squares(num_layers: int, *, fraction: float) -> float:
    """‖P_U g‖² = Σ_U a_l² <= (1 - β) ‖g‖²."""
    del num_layers
    return float((1 - fraction) ** 0.5)
