"""Compare what workers learn about each other with the bits that they report.

Everything that is private to a worker comes from its gradients. The check therefore
makes copies of a run in which one worker's gradients are perturbed. It then watches the
other workers' views and their rows of the state.

Fields without a worker axis are not watched. They may be virtual, like a stored x, or
hold messages in flight. Whatever workers read from such fields shows in their views.
For the same reason, the rows of an absent worker are not watched until it returns. The
state itself is never perturbed, because a row may be a copy that other workers hold,
too.

* Large perturbations reveal any dependence, even through signs and thresholds. There
  must be no dependence until bits are sent.
* Small perturbations reveal how many real numbers have arrived. Everything that the
  other workers have held is a function of the perturbed worker's messages. The rank of
  its derivative with respect to that worker's gradients is therefore at most the number
  of entries in those messages.

The copies take the places of the settings and seeds in the batch of `runs.run`, so they
do not need a new compilation.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base
from elastic_jax._core import arrays
from elastic_jax.laws import runs, settings
from elastic_jax.laws.cases import Case

WINDOW = 12
"""The number of steps for which the copies of a run are followed.

In longer runs, small perturbations do not stay small.
"""
STARTS = (0, 9, 18)
"""The first step of each window.

The windows overlap, because it takes several gradients to change several fields
independently.
"""
LONGEST_PERIOD = 2048
"""The largest integer argument that is treated as a possible period.

Each possible period gets a window around its step.
"""
SMALL = 1e-7
"""The size of small perturbations. Rounding errors and its square are far smaller."""
NUM_FREE = 2
"""How many uncounted numbers, such as a norm or a loss, a message may carry."""


def faults(case: Case) -> Iterator[str]:
    """Describe each step in which workers learn more from a worker than it has sent."""
    info = runs.run(case).info
    if np.all(_numbers_per_bit(case) * info.bits_sent[info.workers >= 0] >= settings.DIMENSION):
        return  # every gradient comes with enough bits to send it whole

    keys, data = runs.batch_of(case.num_workers)
    keys, data = _take_on_host((keys, data), np.full(len(keys), runs.FIRST_SAMPLES))
    init, step = runs.programs(case)
    states = init(keys)[0]
    steps_done = 0
    for start in _window_starts(case):
        for t in range(steps_done, start):
            states, _ = step(states, np.int32(t), keys, data)
        steps_done = start
        yield from _window_faults(case, states, start, keys, data)


def possible_periods(case: Case) -> set[int]:
    """Return the integer arguments up to `LONGEST_PERIOD`, whatever they are called."""
    defaults = [parameter.default for parameter in inspect.signature(case.module.build).parameters.values()]
    arguments = [*defaults, *base.hyper_parameters(case.build()).values()]
    numbers = jax.tree.leaves([value for value in arguments if type(value) in (int, tuple, list, dict)])
    return {number for number in numbers if type(number) is int and number <= LONGEST_PERIOD}


def two_periods(case: Case) -> int:
    """Return a number of steps that covers the longest possible period twice."""
    return 2 * max([runs.NUM_STEPS, *possible_periods(case)]) + 1


def _window_starts(case: Case) -> list[int]:
    """Return the first steps of all windows."""
    long_periods = (period for period in possible_periods(case) if period > STARTS[-1] + WINDOW - 2)
    return [*STARTS, *sorted(period - WINDOW // 2 for period in long_periods)]


def _window_faults(case: Case, states: Any, start: int, keys: jax.Array, data: settings.Setting) -> Iterator[str]:
    """Follow copies of a run from step `start` on.

    `states`, `keys` and `data` are the same for the whole batch.
    """
    n = case.num_workers
    num_copies = len(keys)
    # copy 0 is unchanged; each worker has one copy with large changes, and pairs with opposite small ones
    large = 1 + np.arange(n)
    plus, minus = 1 + n + np.arange((num_copies - 1 - n) // (2 * n) * 2 * n).reshape(2, n, -1)
    rng = np.random.default_rng(start)
    numbers_per_bit = _numbers_per_bit(case)
    budgets = [_InformationBudget(plus.shape[1]) for _ in range(n)]

    for t in range(start, start + WINDOW):
        push = data.push.copy()
        for worker in range(n):
            changes = rng.normal(size=(plus.shape[1], settings.DIMENSION))
            push[large[worker], worker] += changes[0]
            push[plus[worker], worker] += SMALL * changes
            push[minus[worker], worker] -= SMALL * changes
        states, (_, info) = runs.programs(case)[1](states, np.int32(t), keys, data._replace(push=push))

        workers = np.asarray(info.workers)
        bits = np.asarray(info.bits_sent)
        values, owners, names = _gather_worker_values(states, np.asarray(info.views), workers[0], n)
        has_same_workers = np.all(workers == workers[0], axis=1)
        is_silent = has_same_workers & ~bits.any(axis=1) & ~bits[0].any()
        is_watched = np.isfinite(values).all(axis=0) & (owners >= 0)

        for worker, budget in enumerate(budgets):
            is_other = is_watched & (owners != worker)
            baseline = values[0, is_other]
            changed = values[large[worker], is_other]
            scale = np.abs(values[[0, large[worker]]][:, is_watched]).max(initial=1)
            differs = np.abs(changed - baseline) > runs.ROUNDING * scale
            if is_silent[large[worker]] and differs.any():
                yield (
                    f"in step {t + 1}, {_join_names(names[is_other][differs])} "
                    f"of worker {owners[is_other][differs][0]} "
                    f"began to depend on worker {worker}, but no bits were sent"
                )

            # a worker that is not active may be the partner of one that counts the bits of both
            is_own = workers[0] == worker
            worker_bits = bits[0, is_own] if is_own.any() else bits[0]
            budget.allow(numbers_per_bit * float(worker_bits.sum()))
            perturbed = (values[copies[worker]][:, is_other] for copies in (plus, minus))
            is_new = budget.find_unexplained(baseline, *perturbed)
            if is_new is not None:
                yield (
                    f"in steps {start + 1} to {t + 1}, the others received at least {budget.rank} numbers from "
                    f"worker {worker}, but its bits are those of {budget.num_sent:.3g}; in step {t + 1}, "
                    f"new ones arrived in {_join_names(names[is_other][is_new])}"
                )

        sources = np.arange(num_copies)
        sources[large[~is_silent[large]]] = 0  # after a message, the copy begins again
        states = _take_on_host(states, sources)


class _InformationBudget:
    """Counts the numbers received from one worker, and how many its bits explain."""

    def __init__(self, num_pairs: int) -> None:
        self.rank = 0
        self.num_sent = 0.0
        self._num_excused = 0.0
        self._num_free = 0.0
        self._gram_root = np.zeros((num_pairs, 0))
        self._num_entries = 0

    def allow(self, num_sent: float) -> None:
        """Add the numbers that the bits of a step have room for."""
        self.num_sent += num_sent
        if num_sent:
            self._num_free = NUM_FREE

    def find_unexplained(self, middle: np.ndarray, plus: np.ndarray, minus: np.ndarray) -> np.ndarray | None:
        """Record what the other workers hold after a step.

        If the bits sent do not explain these values, return which entries are new,
        bool[m].

        Args:
            middle: [m], the values in the unperturbed run.
            plus: [pairs, m], the values with small perturbations.
            minus: [pairs, m], the values with the opposite perturbations.
        """
        # The second difference has the rounding, the curvature and any jump, so it bounds the error of the first one.
        # In its units, errors are at most about 1 in each entry, and cannot make a singular value above `floor`.
        errors = np.abs(plus + minus - 2 * middle).max(axis=0) + 1e-15 * np.maximum(np.abs(middle), 1)
        slopes = (plus - minus) / errors
        self._num_entries += slopes.size
        floor = 4 * np.sqrt(self._num_entries)

        old_root = self._gram_root
        old_rank = self.rank
        directions, singular_values, _ = np.linalg.svd(np.hstack([old_root, slopes]), full_matrices=False)
        self._gram_root = directions * singular_values
        self.rank = int(np.sum(singular_values > floor))

        excess = max(self.rank - self.num_sent - self._num_excused, 0)
        if excess > self._num_free + 1e-3:  # bits are rounded to float32
            old_basis = np.linalg.qr(old_root[:, :old_rank])[0]
            residuals = np.linalg.norm(slopes - old_basis @ (old_basis.T @ slopes), axis=0)
            return np.asarray(residuals >= min(floor, residuals.max()))
        self._num_excused += excess
        self._num_free -= excess
        return None


def _numbers_per_bit(case: Case) -> float:
    """Return the largest count of real numbers that one bit can carry.

    It is 1/64 for entries of float64 parameters, and 1/32 for other numbers. Shorter
    numbers are rounded so coarsely that small changes do not show in them.
    """
    message_bits = case.build().message_bits
    if message_bits is None:
        if "bits_sent" in case.adaptive_fields:
            return 1 / 32
        message_bits = case.message_compressors[0].bits
    return float(message_bits(settings.params(jnp.float32)) / message_bits(settings.params()) / 32)


def _gather_worker_values(
    states: Any, views: np.ndarray, workers: np.ndarray, n: int
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return all numbers that belong to some worker, [b, m].

    Also return the worker, int[m], and the field name, [m], of each number. The worker
    is -1 for the numbers of an absent worker.
    """
    parts = [("the view", views, workers)]
    # if workers change places, rows may belong to the places
    if len(workers) != n or np.all((workers == np.arange(n)) | (workers < 0)):
        owners = workers if len(workers) == n else np.arange(n)
        parts += [(f"`{name}`", rows, owners) for name, rows in _stacked_leaves(states) if rows.shape[1:2] == (n,)]
    values = [rows.reshape(len(rows), -1).astype(float) for _, rows, _ in parts]
    entry_owners = [np.repeat(row_owners, rows[0, 0].size) for _, rows, row_owners in parts]
    names = np.repeat([name for name, _, _ in parts], [len(part_owners) for part_owners in entry_owners])
    return np.hstack(values), np.concatenate(entry_owners), names


def _stacked_leaves(states: Any) -> Iterator[tuple[str, np.ndarray]]:
    """Yield (field name, leaf [b, rows, ...]) for the fields marked as stacked."""
    for name in getattr(states, "_fields", ()):
        marks = _marks(type(states), name)
        if base.mark(base.StackedSlots) in marks:
            axis = 2
        elif base.mark(base.Stacked) in marks:
            axis = 1
        else:
            continue
        for leaf in jax.tree.leaves(getattr(states, name)):
            if leaf.ndim > axis and not arrays.has_key_dtype(leaf):
                yield name, np.moveaxis(np.asarray(leaf), axis, 1)


_marks: Any = functools.lru_cache(maxsize=64)(base.marks)


def _join_names(names: np.ndarray) -> str:
    return " and ".join(dict.fromkeys(names.tolist()))


def _take_on_host(batch: Any, indices: np.ndarray) -> Any:
    """Index a batch with NumPy, so that nothing is compiled."""
    return jax.tree.map(lambda leaf: (leaf if arrays.has_key_dtype(leaf) else np.asarray(leaf))[indices], batch)
