"""Read models: which recent writes to shared memory a read misses, per coordinate.

A process reads the memory entry by entry while other processes write to it. The read
therefore misses some coordinates of each of the last τ writes. An inconsistent read can
miss any coordinates of a write. A consistent read misses all of them or none.

Reads are drawn from the schedule's key, never from the samples' key, so the schedule is
oblivious. The exception is the adversary `largest`, which declares that it is not
oblivious.

Among all models with the same τ, `oldest(τ)` allows the largest ‖x - v‖, because it
never sees any of the last τ writes. As with `delays`, other models can be worse for the
loss.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import arguments, descriptions, limits, platforms
from elastic_jax.compressors import split
from elastic_jax.compressors.compressor import map_with_keys
from elastic_jax.compressors.entrywise import largest as largest_entries, num_kept

PyTree = Any


class ReadModel(NamedTuple):
    """A read model, made by a call like `reads.ages(4)`."""

    draw: Callable[[Array, Array, PyTree], PyTree]
    """`draw(key, step int32[], writes [τ, ...]) -> bool[τ, ...]`: unseen coordinates.

    An entry is True if the read misses it. Row a - 1 is the write of age a, and the
    last write has age 1. An oblivious model uses only the shapes of the writes.
    """
    max_delay: int
    """The age τ, in steps, of the oldest write that may be unseen."""
    is_adaptive: bool = False
    """True if reads depend on what is written; the schedule is then not oblivious."""


@descriptions.part(name="reads.ages")
def ages(max_delay: int) -> ReadModel:
    """Each coordinate misses a random number of its most recent writes.

    That number is the coordinate's age a, which is drawn uniformly from
    {0, ..., max_delay}. Ages are drawn from 16 random bits, so their probabilities are
    equal to within 2^-16.
    """
    max_delay = arguments.integer("max_delay", max_delay, low=0, high=MOST_AGES)
    return ReadModel(partial(_ages, max_delay=max_delay), max_delay)


@descriptions.part(name="reads.masks")
def masks(max_delay: int, rate: float) -> ReadModel:
    """Each coordinate of each recent write is unseen with probability `rate`.

    The draws are independent. They use 32 random bits, so the probability is `rate` to
    within 2^-32.

    Args:
        max_delay: the number of recent writes that may be unseen, in steps, >= 0.
        rate: the probability that a coordinate of a write is unseen, in [0, 1].
    """
    max_delay = _check_max_delay(max_delay)
    rate = arguments.zero_to_one("rate", rate)
    return ReadModel(partial(_masks, rate=rate), max_delay)


@descriptions.part(name="reads.whole")
def whole(max_delay: int) -> ReadModel:
    """A consistent read, which misses the same recent writes in all coordinates.

    The number of missed writes is uniform on {0, ..., max_delay}.
    """
    max_delay = _check_max_delay(max_delay)
    return ReadModel(partial(_whole, max_delay=max_delay), max_delay)


@descriptions.part(name="reads.oldest")
def oldest(max_delay: int) -> ReadModel:
    """A read never sees any of the last `max_delay` >= 0 writes.

    With this model, ‖x - v‖ can be as large as with any other reads.
    """
    max_delay = _check_max_delay(max_delay)
    return ReadModel(_oldest, max_delay)


@descriptions.part(name="reads.alternating")
def alternating(max_delay: int) -> ReadModel:
    """A read misses all of the last `max_delay` >= 0 writes in odd steps.

    In even steps, it misses none.
    """
    max_delay = _check_max_delay(max_delay)
    return ReadModel(_alternating, max_delay)


@descriptions.part(name="reads.largest")
def largest(max_delay: int, fraction: float) -> ReadModel:
    """An adversary that hides the largest coordinates of recent writes.

    In each of the last `max_delay` writes, the coordinates of largest magnitude are
    unseen.

    Reads depend on what is written, so the schedule is not oblivious. Bounds that hold
    for every run still hold, but bounds that require independent noise do not.

    Args:
        max_delay: the number of recent writes that are affected, in steps, >= 0.
        fraction: the fraction of all the model's coordinates that are unseen, in (0,
            1]. Their number is rounded up.
    """
    max_delay = _check_max_delay(max_delay)
    fraction = arguments.fraction("fraction", fraction)
    return ReadModel(partial(_largest, fraction=fraction), max_delay, is_adaptive=True)


@descriptions.part(name="reads.trace")
def trace(recorded: Any) -> ReadModel:
    """Replay recorded reads, starting again from the first row after the last.

    Args:
        recorded: the unseen coordinates, bool[num_steps, max_delay, d], True for
            unseen. In each step, the rows are the ages from 1. The columns are the
            entries of all leaves of the parameters, in the order of the tree.
    """
    table = np.asarray(recorded)
    if table.ndim != 3 or not len(table) or not table.shape[2] or table.dtype != np.bool_:
        raise ValueError(
            f"recorded has shape {table.shape} and dtype {table.dtype}; it must be booleans of shape "
            "[num_steps, max_delay, d]"
        )
    return ReadModel(partial(_trace, recorded=table), table.shape[1])


def record(model: ReadModel, key: Array, *, num_steps: int, params: PyTree) -> np.ndarray:
    """Return the reads that a run with this key makes, for `trace` to replay.

    Args:
        model: any oblivious read model.
        key: the run's key, as passed to `run.run` and `base.step_key`.
        num_steps: the number of steps T >= 1.
        params: the parameters [...]. Only their shapes matter.

    Returns:
        bool[T, τ, d], True for unseen coordinates.
    """
    check_fits(arguments.instance("model", model, ReadModel, "e.g. reads.ages(4)"), params)
    if model.is_adaptive:
        raise ValueError("model depends on what is written; without a run only an oblivious one can be recorded")
    num_steps = arguments.positive_integer("num_steps", num_steps)
    limits.check_record(num_steps, model.max_delay * stacked.num_elements(params), max_delay=model.max_delay)
    if not model.max_delay:
        return np.zeros((num_steps, 0, stacked.num_elements(params)), bool)
    arguments.keys("key", key)
    writes = stacked.broadcast(params, model.max_delay)

    def draw(step: Array) -> Array:
        return _flatten(model.draw(base.split_key(base.step_key(key, step)).schedule, step, writes))

    return np.asarray(jax.jit(jax.vmap(draw))(jnp.arange(num_steps, dtype=jnp.int32)))


def check(reads: ReadModel | None) -> ReadModel:
    """Return `reads`, or `ages(4)` for None; raise a `TypeError` for anything else."""
    return ages(4) if reads is None else arguments.instance("reads", reads, ReadModel, "e.g. reads.ages(4)")


def check_fits(reads: ReadModel, params: PyTree) -> None:
    """Raise a `ValueError` if a trace's number of coordinates does not fit `params`."""
    recorded = getattr(reads.draw, "keywords", {}).get("recorded")
    num_elements = stacked.num_elements(params)
    if recorded is not None and recorded.shape[2] != num_elements:
        raise ValueError(
            f"reads is a trace of {recorded.shape[2]} coordinates; it must have one for each of the {num_elements} "
            "parameters"
        )


def newest_first(writes: PyTree, num_steps: Array, *, max_delay: int) -> PyTree:
    """Sort the writes of a ring buffer [τ, ...] by age, newest first.

    Write s is in slot s mod τ of the buffer. Row a - 1 of the result is write
    num_steps - a.
    """
    write_ages = jnp.arange(1, max_delay + 1, dtype=jnp.int32)
    return stacked.take_slots(writes, (num_steps - write_ages) % max(max_delay, 1))


def view(params: PyTree, writes: PyTree, unseen: PyTree, *, max_delay: int) -> PyTree:
    """Return the view `params` [...] - Σ_a D_a w_a, which lacks the unseen writes.

    D_a selects the unseen coordinates of the write w_a of age a.

    The writes are subtracted one by one in a loop, which is fifty times as fast as a
    sum over the axis of the ring buffer. The loop also makes XLA draw the unseen
    coordinates once beforehand, instead of again wherever the view is used.
    """

    def undo_write(row: Array, params: PyTree) -> PyTree:
        return jax.tree.map(
            lambda leaf, write, hidden: leaf - jnp.where(hidden[row], write[row], 0), params, writes, unseen
        )

    unroll = 16 if platforms.is_gpu() else None  # there, each pass would be a kernel for each leaf
    return lax.fori_loop(0, max_delay, undo_write, params, unroll=unroll) if max_delay else params


def staleness(unseen: PyTree, num_steps: Array, *, max_delay: int) -> Array:
    """Return the age, in steps, of the oldest write with an unseen coordinate: int32[].

    The result is 0 if there is no such write.
    """
    write_ages = jnp.arange(1, max_delay + 1, dtype=jnp.int32)
    rows = [jnp.any(leaf.reshape(max_delay, -1), axis=1) for leaf in jax.tree.leaves(unseen)]
    is_unseen = reduce(jnp.logical_or, rows, write_ages <= 0)
    return jnp.max(jnp.where(is_unseen & (write_ages <= num_steps), write_ages, 0), initial=0)


MOST_AGES = (1 << 16) - 2
"""The largest age that can be drawn from 16 bits."""


def _check_max_delay(max_delay: int) -> int:
    return arguments.integer("max_delay", max_delay, low=0)


def _ages(key: Array, step: Array, writes: PyTree, *, max_delay: int) -> PyTree:
    del step

    def draw_unseen(leaf: Array, key: Array) -> Array:
        # ⌊(τ + 1) b / 2^16⌋ of 16 bits costs a third of randint
        bits = jax.random.bits(key, leaf.shape[1:], jnp.uint16).astype(jnp.uint32)
        read_ages = ((bits * jnp.uint32(max_delay + 1)) >> 16).astype(jnp.uint16)
        write_ages = jnp.arange(1, max_delay + 1, dtype=jnp.uint16)
        if platforms.is_gpu():
            return jax.vmap(lambda age: read_ages >= age)(write_ages)
        # age by age in a loop: in a single expression XLA would draw the bits again for each age
        return lax.map(lambda age: read_ages >= age, write_ages)

    return map_with_keys(draw_unseen, key, writes)


def _masks(key: Array, step: Array, writes: PyTree, *, rate: float) -> PyTree:
    if rate == 1:
        return _oldest(key, step, writes)
    # compared as 32-bit integers, since a conversion to floats would make this half as expensive again
    threshold = jnp.uint32(int(rate * 2**32))
    return map_with_keys(lambda leaf, key: jax.random.bits(key, leaf.shape, jnp.uint32) < threshold, key, writes)


def _whole(key: Array, step: Array, writes: PyTree, *, max_delay: int) -> PyTree:
    del step
    age = jax.random.randint(key, (), 0, max_delay + 1, jnp.int32)
    return _broadcast_to_coordinates(age >= jnp.arange(1, max_delay + 1, dtype=jnp.int32), writes)


def _oldest(key: Array, step: Array, writes: PyTree) -> PyTree:
    del key, step
    return jax.tree.map(lambda leaf: jnp.ones(leaf.shape, bool), writes)


def _alternating(key: Array, step: Array, writes: PyTree) -> PyTree:
    del key
    return jax.tree.map(lambda leaf: jnp.broadcast_to(step % 2 == 1, leaf.shape), writes)


def _largest(key: Array, step: Array, writes: PyTree, *, fraction: float) -> PyTree:
    del key, step
    k = num_kept(fraction, sum(math.prod(leaf.shape[1:]) for leaf in jax.tree.leaves(writes)))
    if split.shared_mesh(writes):
        widest = jax.eval_shape(_flatten, writes).dtype
        return jax.vmap(partial(split.largest, k=k))(jax.tree.map(lambda leaf: jnp.abs(leaf).astype(widest), writes))
    return _unflatten(lax.map(partial(largest_entries, k=k), jnp.abs(_flatten(writes))), writes)


def _trace(key: Array, step: Array, writes: PyTree, *, recorded: np.ndarray) -> PyTree:
    del key
    return _unflatten(jnp.asarray(recorded)[step % recorded.shape[0]], writes)


def _broadcast_to_coordinates(is_unseen: Array, writes: PyTree) -> PyTree:
    """Expand bool[τ] to all coordinates of the writes."""
    return jax.tree.map(
        lambda leaf: jnp.broadcast_to(is_unseen.reshape(-1, *[1] * (leaf.ndim - 1)), leaf.shape), writes
    )


def _flatten(rows: PyTree) -> Array:
    """Flatten [τ, ...] to [τ, d]; leaves may differ in dtype."""
    leaves = [leaf.reshape(leaf.shape[0], -1) for leaf in jax.tree.leaves(rows)]
    with jax.numpy_dtype_promotion("standard"):
        return jnp.concatenate(leaves, axis=1)


def _unflatten(flat: Array, rows: PyTree) -> PyTree:
    """Convert [τ, d] to the structure [τ, ...] of `rows`, with the dtype of `flat`."""
    leaves, treedef = jax.tree.flatten(rows)
    parts = []
    start = 0
    for leaf in leaves:
        end = start + leaf.size // leaf.shape[0]
        parts.append(flat[:, start:end].reshape(leaf.shape))
        start = end
    return jax.tree.unflatten(treedef, parts)
