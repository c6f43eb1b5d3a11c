"""The parameters and gradients of a round."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import base, stacked
from elastic_jax._core import arguments, layouts, pytrees
from elastic_jax._methods import given
from elastic_jax.base import PyTree
from elastic_jax.schedules._schedule import Round, Schedule


def read(schedule: Schedule, found: Round, t: Array, params: PyTree, snapshots: PyTree) -> PyTree:
    """Return the views v^i of a round: [...] and [C, ...] -> [K, ...].

    A view is x_t, or the stored snapshot if the worker read earlier.
    """
    now = stacked.broadcast(params, schedule.num_awaited)
    if not schedule.num_slots:
        return now
    return stacked.where_rows(found.read_steps == t, now, stacked.take_rows(snapshots, found.slots))


def keep(schedule: Schedule, found: Round, t: Array, params: PyTree, new_params: PyTree, snapshots: PyTree) -> PyTree:
    """Return the snapshots after a round: [C, ...] -> [C, ...].

    x_t or x_{t+1} is stored for each worker that reads after this round.
    """
    if not schedule.num_slots:
        return snapshots

    m = len(found.kept_slots)
    if m > 2 * schedule.num_awaited:  # one entry for each worker that may read; most repeat a slot
        slots, indices = layouts.replicate_for_scatter(found.kept_slots, jnp.arange(m, dtype=jnp.int32))
        last_write = jnp.full(schedule.num_slots, -1, jnp.int32).at[slots].max(indices)
        is_kept = last_write >= 0
        is_new = found.next_reads[last_write] > t
        # x_{t+1} first: it depends on the rows that were read, so that XLA need not keep a copy of them
        snapshots = stacked.fill_rows(snapshots, is_kept & is_new, new_params)
        return stacked.fill_rows(snapshots, is_kept & ~is_new, params)

    def store_snapshot(index: Array, slots: PyTree) -> PyTree:
        row = stacked.where(found.next_reads[index] > t, new_params, params)
        return stacked.put_row(slots, found.kept_slots[index], row)

    return lax.fori_loop(0, m, store_snapshot, snapshots)


def gradients(
    oracle: Any, key: Array, schedule: Schedule, found: Round, views: PyTree, data: PyTree
) -> tuple[Array, PyTree]:
    """Return the losses [K] and gradients [K, ...] of a round.

    Several gradients of one worker use different samples.

    An oracle assumes that a call with n gradients is for workers 0, ..., n - 1. If a
    round may break this assumption, the oracle is called twice, with half of the
    gradients each time. If the halves do not divide evenly over a mesh, the oracle is
    called once, with every gradient duplicated.
    """
    n = schedule.num_workers
    k = schedule.num_awaited
    keys = stacked.worker_keys(key, found.workers + n * found.repeats)
    if k != n or not schedule.may_repeat or isinstance(data, given.Gradients):
        return oracle(keys, views, data, found.workers)
    if k // 2 % layouts.num_groups(layouts.mesh_of(views)):  # every device would compute all gradients of a half
        keys, views, workers = jax.tree.map(lambda leaf: jnp.repeat(leaf, 2, axis=0), (keys, views, found.workers))
        oracle = base.unchecked(oracle)  # so that the copies are not counted as gradients
        return jax.tree.map(lambda leaf: leaf[::2], oracle(keys, views, data, workers))

    results = []
    for half in (slice(0, k // 2), slice(k // 2, k)):
        rows = pytrees.take(views, half)
        results.append(oracle(keys[half], rows, data, found.workers[half]))
    return stacked.concatenate(*results)


class Compensation(NamedTuple):
    """Smaller steps for gradients computed far from x: α_k = min(C/‖x - v^k‖², α)."""

    limit: float
    """The constant C > 0."""
    step_size: float
    """The step size α > 0."""
    is_adaptive: bool = True
    """Always True: the step size of a gradient depends on computed values."""

    @classmethod
    def of(cls, limit: float | None, size: Any, step_size: Any, optimizer: Any) -> Compensation | None:
        """Make a `Compensation` from a variant's `staleness_compensation`, after checks.

        `size` is the step size from `base.make_optimizer`.
        """
        if limit is None:
            return None
        limit = arguments.positive_real("staleness_compensation", limit)
        if not isinstance(size, float):
            raise ValueError(
                f"staleness_compensation = {limit} needs plain SGD with a constant step size, not "
                f"step_size = {step_size!r}, optimizer = {optimizer!r}"
            )
        return cls(limit, size)

    def shares(self, distances_sq: Array) -> Array:
        """Return α_k/α, float[K], given ‖x - v^k‖²."""
        return self.limit / jnp.maximum(self.limit, self.step_size * distances_sq)
