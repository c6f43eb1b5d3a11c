"""Feed batches from the host, for data sets that stay in host memory or on disk.

Pass each batch to `step` as `data`. An oracle built with `batch_size=None` gives row i
of the batch to worker i.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import jax
import numpy as np

from elastic_jax._core import arguments, pytrees
from elastic_jax.base import PyTree
from elastic_jax.data.dataset import Dataset
from elastic_jax.data.splits import by_owners, count, labels_of, partition


@by_owners
def batches(
    examples: Dataset | PyTree,
    *,
    num_workers: int,
    batch_size: int,
    split: str = "auto",
    labels: Any = None,
    alpha: float | None = None,
    seed: int = 0,
    start: int = 0,
) -> Iterator[PyTree]:
    """Return an endless iterator of batches on the host, with one row per worker.

    Each worker draws its examples uniformly with replacement from its own shard.

    Args:
        examples: a `Dataset`, whose (train_inputs, train_targets) are used, or a pytree
            of arrays [m, ...]. From a `numpy.memmap`, only the drawn rows are read.
        num_workers: the number of workers n, in [1, m].
        batch_size: the number of examples per worker, b >= 1.
        split: how the examples are split over the workers, see `partition`.
            "auto" is "by_worker" if the data set has owners, and otherwise "iid".
        labels: the label of each example, see `partition`. Defaults to the training
            targets of a `Dataset`.
        alpha: the concentration of the Dirichlet split, see `partition`.
        seed: the random seed of the split and of the draws, >= 0.
        start: the index of the first batch, >= 0. Batch t depends only on the arguments
            and on t.

    Returns:
        An iterator over pytrees of NumPy arrays [n, b, ...], with the dtypes of
        `examples`. The iterator has `get_state` and `set_state`. `run.run` uses them to
        give a resumed run the same batches as an uninterrupted run, for any `start`. If
        few workers are active in a step, `run.run` reads and transfers only their rows
        of each batch.

    Raises:
        TypeError, ValueError: if an argument is invalid, before the first batch is
            drawn. The message names the argument, its value and its range.

    Example:
        >>> from elastic_jax import data
        >>> feed = data.batches(data.load("digits"), num_workers=4, batch_size=8)
        >>> inputs, targets = next(feed)
        >>> print(inputs.shape, targets.shape)
        (4, 8, 8, 8, 1) (4, 8)
    """
    if isinstance(examples, Dataset):
        labels = labels_of(examples, split) if labels is None else labels
        examples = (examples.train_inputs, examples.train_targets)
    batch_size = arguments.positive_integer("batch_size", batch_size)
    start = arguments.integer("start", start, low=0, high=math.inf)
    parts = partition(count(examples), num_workers=num_workers, split=split, labels=labels, alpha=alpha, seed=seed)
    return Batches(jax.tree.map(np.asarray, examples), parts, batch_size, seed, start)


def grain_batches(
    source: Any,
    *,
    num_workers: int,
    batch_size: int,
    split: str = "iid",
    labels: Any = None,
    alpha: float | None = None,
    seed: int = 0,
    num_threads: int = 16,
) -> Any:
    """Return an endless iterator of batches that are read with the package `grain`.

    Use it for sources that do not fit into memory or are slow to read. In every epoch,
    each worker goes through its shard in a new random order, without replacement.

    Args:
        source: any object that supports `len(source)` and `source[i]`, such as a
            decoded `grain.sources.ArrayRecordDataSource` or a folder of images.
            `source[i]` must return a pytree of arrays with the same shapes for every i.
        num_workers: the number of workers n, in [1, len(source)].
        batch_size: the number of examples per worker, b >= 1.
        split: how the examples are split over the workers, see `partition`.
        labels: the label of each example, see `partition`.
        alpha: the concentration of the Dirichlet split, see `partition`.
        seed: the random seed of the split and of the orders, in [0,
            2^32 - num_workers).
        num_threads: the number of threads that read ahead, >= 0. With 0, examples are
            read on demand.

    Returns:
        A `grain.IterDataset` over pytrees of NumPy arrays [n, b, ...]. Its iterator has
        `get_state` and `set_state`. `run.run` uses them to give a resumed run the same
        batches as an uninterrupted run.

    Raises:
        ImportError: if grain is missing. The message says how to install it.
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.

    Example:
        >>> import numpy as np
        >>> from elastic_jax import data
        >>> feed = data.grain_batches(np.arange(12), num_workers=3, batch_size=2, num_threads=0)
        >>> print(next(iter(feed)).shape)
        (3, 2)
    """
    try:
        import grain
    except ImportError as error:
        raise ImportError(
            "grain_batches needs the package grain, which is not installed; install it with: pip install grain. "
            "data.batches does not need it"
        ) from error
    if not hasattr(source, "__len__") or not hasattr(source, "__getitem__"):
        raise TypeError(f"source is a {type(source).__name__}; it must have len(source) and source[i]")
    batch_size = arguments.positive_integer("batch_size", batch_size)
    num_threads = arguments.integer("num_threads", num_threads, low=0)
    parts = partition(len(source), num_workers=num_workers, split=split, labels=labels, alpha=alpha, seed=seed)
    seed = arguments.integer("seed", seed, low=0, high=2**32 - 1 - num_workers)

    workers = [
        grain.MapDataset.source(_Shard(source, part))
        .shuffle(seed=seed + worker)
        .repeat()
        .batch(batch_size, drop_remainder=True, batch_fn=pytrees.stack_on_host)
        for worker, part in enumerate(parts)
    ]
    options = grain.ReadOptions(num_threads=num_threads, prefetch_buffer_size=max(1, 2 * num_threads))
    return grain.experimental.ZipMapDataset(workers).map(pytrees.stack_on_host).to_iter_dataset(options)


def torch_batches(loader: Any, *, num_workers: int) -> Iterator[PyTree]:
    """Turn a PyTorch `DataLoader` into endless batches with one row per worker.

    Each epoch calls `set_epoch` on the loader's samplers and data set, and then
    iterates over the loader again. A batch that is smaller than the first batch, as at
    the end of an epoch, is left out. Any other iterable of batches also works.

    Args:
        loader: a loader whose batches have n b examples, as pytrees of CPU tensors or
            arrays [n b, ...]. The first b examples go to worker 0. You can also pass a
            list of n loaders, one for each worker, whose batches have b examples.
        num_workers: the number of simulated workers, n >= 1. This is not the
            `num_workers` of a `DataLoader`, which counts the processes that read data.

    Returns:
        An iterator over pytrees of NumPy arrays [n, b, ...], for problems that are
        built with `batch_size=None`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range. An error in a batch is raised when that
            batch is read.

    Example:
        >>> import numpy as np
        >>> from elastic_jax import data
        >>> loader = np.arange(12).reshape(3, 4)  # or DataLoader(dataset, batch_size=4)
        >>> print(next(data.torch_batches(loader, num_workers=2)))
        [[0 1]
         [2 3]]
    """
    num_workers = arguments.worker_count(num_workers)
    is_shared = not isinstance(loader, list | tuple)
    loaders = {"loader": loader} if is_shared else {f"loader[{worker}]": source for worker, source in enumerate(loader)}
    if not is_shared and len(loader) != num_workers:
        raise ValueError(
            f"loader has {len(loader)} loaders; it must have num_workers = {num_workers}, or be a single one"
        )
    for name, source in loaders.items():
        if not hasattr(source, "__iter__") or isinstance(source, Iterator):
            raise TypeError(
                f"{name} = {arguments.describe(source)}; it must be a DataLoader, which every epoch reads again, "
                "e.g. DataLoader(dataset, batch_size=...)"
            )

    streams = [_cycle_full_batches(name, source) for name, source in loaders.items()]
    if is_shared:
        return map(partial(_split_over_workers, num_workers=num_workers), streams[0])
    return map(_stack_worker_batches, zip(*streams, strict=True))


def _cycle_full_batches(name: str, loader: Any) -> Iterator[PyTree]:
    """Yield all full batches of a loader as NumPy arrays, epoch by epoch.

    Errors refer to the loader as `name`.
    """
    full_size = 0
    for epoch in itertools.count():
        # A sampler can be reached twice, directly and through the batch sampler.
        unique_parts = {id(part): part for part in _walk_loader(loader) if hasattr(part, "set_epoch")}
        for part in unique_parts.values():
            part.set_epoch(epoch)

        is_empty = True
        for batch in loader:
            arrays = jax.tree.map(np.asarray, dict(batch) if isinstance(batch, Mapping) else batch)
            num_examples = count(arrays, f"a batch of {name}")
            full_size = full_size or num_examples
            if num_examples >= full_size:
                is_empty = False
                yield arrays
        if is_empty:
            raise ValueError(f"{name} ended without a full batch in epoch {epoch}; it must have at least one")


def _walk_loader(loader: Any, depth: int = 4) -> Iterator[Any]:
    """Yield a loader, and the samplers and data sets inside it."""
    yield loader
    for name in ("sampler", "batch_sampler", "dataset"):
        if depth and hasattr(loader, name):
            yield from _walk_loader(getattr(loader, name), depth - 1)


def _split_over_workers(batch: PyTree, *, num_workers: int) -> PyTree:
    """Split a batch [n b, ...] into rows [n, b, ...]."""
    num_examples = count(batch)
    if num_examples % num_workers:
        raise ValueError(
            f"a batch of loader has {num_examples} examples; it must be a multiple of num_workers = {num_workers}"
        )
    return jax.tree.map(lambda leaf: leaf.reshape(num_workers, -1, *leaf.shape[1:]), batch)


def _stack_worker_batches(rows: tuple[PyTree, ...]) -> PyTree:
    """Stack the batches of all workers, which must be alike."""
    for worker, row in enumerate(rows):
        arguments.like(f"a batch of loader[{worker}]", row, rows[0], "loader[0]")
    return pytrees.stack_on_host(rows)


@dataclass(frozen=True)
class _Shard:
    """The examples of one worker, as a separate source."""

    source: Any
    part: np.ndarray

    def __len__(self) -> int:
        return len(self.part)

    def __getitem__(self, index: int) -> Any:
        return self.source[int(self.part[index])]


class Batches(Iterator[PyTree]):
    """The iterator that `batches` returns."""

    def __init__(self, examples: PyTree, parts: list[np.ndarray], batch_size: int, seed: int, start: int) -> None:
        """Create the iterator from the checked arguments of `batches`.

        `examples` holds NumPy arrays [m, ...], and `parts` holds the indices of each
        worker's examples.
        """
        self._examples = examples
        self._batch_size = batch_size
        self._seed = seed
        self._next = start
        self._stream = 1
        self._order = np.concatenate(parts)
        self._sizes = np.array([len(part) for part in parts])[:, None]
        self._firsts = np.cumsum(self._sizes)[:, None] - self._sizes

    def __next__(self) -> PyTree:
        drawn = self._draw_all(self._next)
        self._next += 1
        return pytrees.take(self._examples, self._order[self._firsts + drawn])

    def of_seed(self, seed: int) -> Batches:
        """Return the iterator for one seed of a run, with the same split and draws of its own.

        Seed 0 has the draws of this iterator.
        """
        own = copy.copy(self)
        own._stream += seed
        return own

    def source(self) -> tuple[Any, ...]:
        """Return everything that determines the batches.

        This is the examples, their split, the batch size and the seed.
        """
        return (
            self._examples,
            self._order,
            self._sizes,
            np.frombuffer(f"{self._batch_size} {self._seed}".encode(), "u1"),
        )

    def rows(self, first: int, workers: list[np.ndarray], out: list[np.ndarray]) -> None:
        """Read some workers' rows of the batches `first`, ..., `first` + s - 1.

        The position of the iterator does not change.

        Args:
            first: the index of the first batch, >= 0.
            workers: an array int[s, k] for each leaf of the examples, with the rows to
                read from each batch.
            out: an array [at least s, k, b, ...] for each leaf. The rows are written
                into its first s entries.
        """
        all_workers = np.concatenate(workers, axis=1)
        all_indices = self._order[self._firsts[all_workers] + self._draw(first, all_workers)]
        indices_by_leaf = np.split(
            all_indices, np.cumsum([leaf_workers.shape[1] for leaf_workers in workers[:-1]], dtype=int), axis=1
        )
        for leaf, indices, rows in zip(jax.tree.leaves(self._examples), indices_by_leaf, out, strict=True):
            if leaf.flags.c_contiguous and leaf.flags.aligned and leaf.dtype == rows.dtype:  # else `take` copies it all
                np.take(leaf, indices, axis=0, out=rows[: len(indices)], mode="clip")
            else:
                rows[: len(indices)] = leaf[indices]

    def _generator(self, index: int) -> np.random.PCG64:
        # The stream is never 0, because NumPy treats the seeds [seed, 0] and seed alike, and seed has drawn the
        # partition.
        seeds = [self._seed, index, self._stream]
        return np.random.PCG64(np.array(seeds, np.uint32) if max(seeds) < 2**32 else seeds)  # the same, but faster

    def _draw_all(self, index: int) -> np.ndarray:
        """Return the indices of a batch's examples in their shards, int64[n, b]."""
        random = np.random.Generator(self._generator(index))
        return random.integers(0, self._sizes, (len(self._sizes), self._batch_size))

    def _draw(self, first: int, workers: np.ndarray) -> np.ndarray:
        """Return `_draw_all(first + j)[workers[j]]` for all j, several times as fast.

        `workers` is int[s, k], and the result is int64[s, k, b].

        NumPy turns 32 random bits r into the index ⌊r · size / 2³²⌋. If r · size mod
        2³² < 2³² mod size, NumPy draws again instead, which shifts all later draws. The
        bits of earlier workers are therefore needed only to check that no such redraw
        happens.
        """
        worker_rows, sizes, rejection_limits = self._draw_tables
        rows = worker_rows[workers]
        worker_bits = np.empty((*workers.shape, self._batch_size), np.int64)
        batches_to_redraw = []
        draws_per_batch = (rows.max(axis=1) + 1) * self._batch_size
        for j, num_draws in enumerate(draws_per_batch.tolist()):
            words = self._generator(first + j).random_raw((num_draws + 1) // 2)  # 64 bits each, enough for two draws
            bits = words.astype("<u8", copy=False).view("<u4")[:num_draws]
            worker_bits[j] = bits.reshape(-1, self._batch_size).take(rows[j], axis=0)
            bits *= sizes[:num_draws]
            if np.count_nonzero(bits < rejection_limits[:num_draws]):
                batches_to_redraw.append(j)

        indices: np.ndarray = worker_bits * self._sizes[workers] >> 32
        for j in batches_to_redraw:
            indices[j] = self._draw_all(first + j)[workers[j]]
        return indices

    @cached_property
    def _draw_tables(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """The tables that `_draw` looks up.

        They hold the row of each worker among the random bits and, for each draw, the
        size of the shard and 2³² mod size.
        """
        uses_bits = self._sizes[:, 0] > 1  # a shard of one example needs no random bits: its index is always 0
        sizes = np.repeat([*self._sizes[uses_bits, 0], 1], self._batch_size)
        return np.cumsum(uses_bits) - uses_bits, sizes.astype(np.uint32), (2**32 % sizes).astype(np.uint32)

    def get_state(self) -> dict[str, int]:
        """Return the current position, in the format of grain's iterators."""
        return {"next_index": self._next}

    def set_state(self, state: dict[str, int]) -> None:
        """Continue from the position returned by `get_state`."""
        self._next = state["next_index"]
