"""Compare what workers learn of each other with the bits that they say they have sent.

All that is private to a worker comes from its gradients. So copies of a run are made in which one worker has other
gradients, and the others are watched: their views, and their rows of the state. Fields without rows are not watched,
since they may be virtual, like a stored x, or hold messages in flight; what workers read there shows in their views.
The state itself is never changed, since a row may be a copy that others hold, too.

* Large changes show any dependence, also through signs and thresholds. There must be none until bits are sent.
* Small changes show how many real numbers have arrived: the rank of the derivative of all that the others have had, by
  the worker's gradients. It is a function of the worker's messages, so its rank is at most their number of entries.

The copies take the places of the settings and seeds of `runs.run`, so nothing is compiled for them.

The law "dependence" changes the gradients of one worker, and watches the views of the others and their rows of
`Stacked` fields. Nothing there may change before bits are sent, and no more numbers may arrive than the bits have room
for, apart from two per message, such as a norm. It watches the first 30 steps, and those around each integer argument
up to 2,048. It can miss a field that goes uncounted in steps that have bits to spare: if a worker sends a whole
gradient in every step, counts one message for each neighbour, or takes turns with others.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import base, compressors
from elastic_jax._core import arrays
from elastic_jax.laws import runs, settings
from elastic_jax.laws.cases import Case

WINDOW = 12
"""Number of steps for which copies are followed; in longer runs, small changes do not stay small."""
STARTS = (0, 9, 18)
"""The first steps of windows. They overlap, since it takes several gradients to change several fields independently."""
LONGEST_PERIOD = 2048
"""Integer arguments up to this may be periods, and get a window around their step."""
SMALL = 1e-7
"""Size of small changes: both rounding and their squares are far below it."""
NUM_FREE = 2
"""Numbers that may go with a message uncounted, such as a norm or a loss."""


def faults(case: Case) -> Iterator[str]:
    """Yield the steps in which workers learn more of another one than it has sent, in words."""
    info = runs.run(case).info
    if np.all(_numbers_per_bit(case) * info.bits_sent[info.workers >= 0] >= settings.DIMENSION):
        return  # every gradient comes with enough bits to send it whole
    keys, data = runs.batch_of(case.num_workers)
    same = np.full(len(keys), runs.FIRST_SAMPLES)
    keys, data = _take((keys, data), same)
    init, step = runs.programs(case)
    states = init(keys)[0]
    done = 0
    for start in _starts(case):
        for t in range(done, start):
            states, _ = step(states, np.int32(t), keys, data)
        done = start
        yield from _in_window(case, states, start, keys, data)


def _starts(case: Case) -> list[int]:
    """Return the first steps of all windows."""
    defaults = [each.default for each in inspect.signature(case.module.build).parameters.values()]
    given = [*defaults, *base.hyper_parameters(case.build()).values()]
    periods = jax.tree.leaves([each for each in given if type(each) in (int, tuple, list, dict)])
    late = {each for each in periods if type(each) is int and STARTS[-1] + WINDOW - 2 < each <= LONGEST_PERIOD}
    return [*STARTS, *sorted(each - WINDOW // 2 for each in late)]


def _in_window(case: Case, states: Any, start: int, keys: jax.Array, data: settings.Setting) -> Iterator[str]:
    """Follow copies of a run from a step on; `states`, `keys` and `data` are the same for the whole batch."""
    n = case.num_workers
    size = len(keys)
    # copy 0 is unchanged; each worker has one copy with large changes, and pairs with opposite small ones
    large = 1 + np.arange(n)
    plus, minus = 1 + n + np.arange((size - 1 - n) // (2 * n) * 2 * n).reshape(2, n, -1)
    random = np.random.default_rng(start)
    numbers_per_bit = _numbers_per_bit(case)
    learnt = [_Learnt(plus.shape[1]) for _ in range(n)]
    for t in range(start, start + WINDOW):
        push = data.push.copy()
        for worker in range(n):
            changes = random.normal(size=(plus.shape[1], settings.DIMENSION))
            push[large[worker], worker] += changes[0]
            push[plus[worker], worker] += SMALL * changes
            push[minus[worker], worker] -= SMALL * changes
        states, (_, info) = runs.programs(case)[1](states, np.int32(t), keys, data._replace(push=push))
        workers = np.asarray(info.workers)
        bits = np.asarray(info.bits_sent)
        values, owners, names = _watched(states, np.asarray(info.views), workers[0], n)
        is_alike = np.all(workers == workers[0], axis=1)
        is_silent = is_alike & ~bits.any(axis=1) & ~bits[0].any()
        is_known = np.isfinite(values).all(axis=0) & (owners >= 0)
        for worker in range(n):
            of_others = is_known & (owners != worker)
            own = values[0, of_others]
            changed = values[large[worker], of_others]
            scale = np.abs(values[[0, large[worker]]][:, is_known]).max(initial=1)
            differs = np.abs(changed - own) > runs.ROUNDING * scale
            if is_silent[large[worker]] and differs.any():
                yield (
                    f"in step {t + 1}, {_listed(names[of_others][differs])} of worker {owners[of_others][differs][0]} "
                    f"began to depend on worker {worker}, but no bits were sent"
                )
            # a worker that is not active may be the partner of one that counts the bits of both
            is_own = workers[0] == worker
            learnt[worker].allow(numbers_per_bit * float(bits[0, is_own].sum() if is_own.any() else bits[0].sum()))
            ends = (values[copies[worker]][:, of_others] for copies in (plus, minus))
            if (new := learnt[worker].too_much(own, *ends)) is not None:
                yield (
                    f"in steps {start + 1} to {t + 1}, the others received at least {learnt[worker].rank} numbers from "
                    f"worker {worker}, but its bits are those of {learnt[worker].num_sent:.3g}; in step {t + 1}, "
                    f"new ones arrived in {_listed(names[of_others][new])}"
                )
        sources = np.arange(size)
        sources[large[~is_silent[large]]] = 0  # after a message, the copy begins again
        states = _take(states, sources)


class _Learnt:
    """The numbers that the others have received from one worker, and those that its bits explain."""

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
        self._num_free = NUM_FREE if num_sent else self._num_free

    def too_much(self, middle: np.ndarray, plus: np.ndarray, minus: np.ndarray) -> np.ndarray | None:
        """Add what the others hold after a step; if the bits do not explain it, return which entries are new, bool[m].

        Args:
            middle: [m], in the unchanged run.
            plus: [pairs, m], with small changes.
            minus: [pairs, m], with the opposite ones.
        """
        # The second difference has the rounding, the curvature and any jump, so it bounds the error of the first one.
        # In its units, errors are at most about 1 in each entry, and cannot make a singular value above `floor`.
        errors = np.abs(plus + minus - 2 * middle).max(axis=0) + 1e-15 * np.maximum(np.abs(middle), 1)
        slopes = (plus - minus) / errors
        self._num_entries += slopes.size
        floor = 4 * np.sqrt(self._num_entries)
        before = self._gram_root
        directions, sizes, _ = np.linalg.svd(np.hstack([before, slopes]), full_matrices=False)
        self._gram_root, old_rank, self.rank = directions * sizes, self.rank, int(np.sum(sizes > floor))
        excess = max(self.rank - self.num_sent - self._num_excused, 0)
        if excess > self._num_free + 1e-3:  # bits are rounded to float32
            known = np.linalg.qr(before[:, :old_rank])[0]
            new = np.linalg.norm(slopes - known @ (known.T @ slopes), axis=0)
            return np.asarray(new >= min(floor, new.max()))
        self._num_excused, self._num_free = self._num_excused + excess, self._num_free - excess
        return None


def _numbers_per_bit(case: Case) -> float:
    """Return the most real numbers per bit: 1/64 for entries of float64 parameters, and 1/32 for other numbers.

    Shorter numbers are rounded so coarsely that small changes do not show in them.
    """
    size = case.build().message_bits
    if size is None and "bits_sent" in case.adaptive_fields:
        return 1 / 32
    size = size or case.arguments.get("compressor", case.arguments.get("quantizer", compressors.identity())).bits
    return float(size(settings.params(jnp.float32)) / size(settings.params()) / 32)


def _watched(states: Any, views: np.ndarray, workers: np.ndarray, n: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return all numbers that belong to a worker [b, m], and for each its worker int[m] and its field's name [m]."""
    parts = [("the view", views, workers)]
    # if workers change places, rows may belong to the places
    if len(workers) != n or np.all((workers == np.arange(n)) | (workers < 0)):
        parts += [(f"`{name}`", rows, np.arange(n)) for name, rows in _rows(states) if rows.shape[1:2] == (n,)]
    values = [rows.reshape(len(rows), -1).astype(float) for _, rows, _ in parts]
    owners = [np.repeat(of_rows, rows[0, 0].size) for _, rows, of_rows in parts]
    names = np.repeat([name for name, _, _ in parts], [len(each) for each in owners])
    return np.hstack(values), np.concatenate(owners), names


def _rows(states: Any) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the leaves [b, rows, ...] of the fields that are marked as stacked, with the names of the fields."""
    for name in getattr(states, "_fields", ()):
        marks = _marks(type(states), name)
        axis = 2 if base.mark(base.StackedSlots) in marks else 1 if base.mark(base.Stacked) in marks else None
        for leaf in jax.tree.leaves(getattr(states, name)):
            if axis is not None and leaf.ndim > axis and not arrays.has_key_dtype(leaf):
                yield name, np.moveaxis(np.asarray(leaf), axis, 1)


_marks: Any = functools.lru_cache(maxsize=64)(base.marks)


def _listed(names: np.ndarray) -> str:
    return " and ".join(dict.fromkeys(names.tolist()))


def _take(batch: Any, indices: np.ndarray) -> Any:
    """Return these elements of a batch; with NumPy, for which nothing is compiled."""
    return jax.tree.map(lambda leaf: (leaf if arrays.has_key_dtype(leaf) else np.asarray(leaf))[indices], batch)
