"""The data of a run, which stay on the device or arrive as one batch per step.

Iterators of `data.batches` and grain have `get_state` and `set_state`. A resumed run
restores the position of any such iterator from the checkpoint. With other iterators, it
skips the batches that were already used.

A run may need only some rows of each batch of `data.batches`, see `_reading`.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from elastic_jax import base, devices, oracles, processes
from elastic_jax._core import arguments, checksums, frozen_weights, layouts, pytrees
from elastic_jax.base import Algorithm, PyTree, Shards
from elastic_jax.data.feeding import Batches
from elastic_jax.run._start import is_function


class Feed:
    """Source of a run's data. The attribute `data` holds the next step's data."""

    def __init__(
        self,
        data: Any,
        mesh: Mesh | None,
        *,
        is_saved: bool = False,
        num_seeds: int = 1,
        frozen: frozen_weights.Frozen | None = None,
    ) -> None:
        """Accept a tree of arrays, or an iterable of such trees, such as a loader.

        `data` may also be a function of the seed, which is called to make one loader
        for each of the `num_seeds` seeds.

        If the run `is_saved`, an iterator without a state is read again when the run
        resumes. Its batches therefore get a checksum.

        The data of every step carry the `frozen` weights, or else those that `data` has.

        Raises:
            TypeError, ValueError: a leaf is not an array of numbers, or an iterator is empty.
        """
        self._mesh = mesh
        frozen = frozen or frozen_weights.of(data)
        self.frozen: frozen_weights.Frozen | None = frozen if mesh is None else devices._share(frozen, mesh)
        data = frozen_weights.detach(data)
        self.is_by_seed = is_function(data) and not is_host_fed(data)
        self.seed_batches: tuple[PyTree, ...] = ()
        """The next batch of each seed, if `is_by_seed`."""
        if self.is_by_seed:
            loaders = [data(seed) for seed in range(num_seeds)]
            if not all(map(is_host_fed, loaders)):
                raise arguments.wrong_type("data(seed)", loaders[0], "an iterator of batches")
            data = zip(*loaders, strict=False)

        self.is_host_fed = is_host_fed(data)
        self.batches: Iterator[PyTree] = iter(data) if self.is_host_fed else iter(())
        self._num_fetched = 0
        has_state = all(callable(getattr(self.batches, name, None)) for name in ("get_state", "set_state"))
        self._stateful: Any = self.batches if has_state else None
        self.has_rows = type(self.batches) is Batches
        """True if single rows of any batch can be read."""
        self._state_before: Any = None
        """State of the iterator before it returned the batch in `data`."""
        self._is_summed = is_saved and not has_state and processes.num_in(mesh) == 1
        self._sums = dict.fromkeys(("first", "before", "all"), 0)
        """CRC-32 of the first batch, of the batches before `data`, and of all."""

        self.data: PyTree = None
        self._shapes: PyTree = None
        self._shard_sizes = getattr(self.batches, "_sizes", None) if self.has_rows else None
        if isinstance(data, Shards) and getattr(data.sizes, "is_fully_addressable", True):
            self._shard_sizes = data.sizes
        if self.is_host_fed:
            self.proceed()
        else:
            data = arguments.arrays("data", data)
            data = jax.tree.map(jnp.asarray, data) if mesh is None else devices.place_data(data, mesh)
            self.data = frozen_weights.attach(data, self.frozen)

    def per_gradient(self, oracle: Any) -> dict[str, float]:
        """Return the number of examples and of epochs per gradient, where known.

        A full gradient counts as many examples as a worker has on average.
        """
        if not oracles._is_library_oracle(oracle):
            return {}
        batch_size: Any = oracles.batch_size(oracle)
        if batch_size is None and self.is_host_fed:
            lengths = {leaf.shape[1] for leaf in jax.tree.leaves(frozen_weights.detach(self.data)) if leaf.ndim > 1}
            batch_size = lengths.pop() if len(lengths) == 1 else None
        if self._shard_sizes is None:
            return {"total_examples": batch_size}
        sizes = np.asarray(self._shard_sizes, float)
        batch_size = batch_size or sizes.mean()
        return {"total_examples": batch_size, "total_epochs": batch_size / sizes.sum()}

    def proceed(self, num_batches: int = 1) -> None:
        """Skip `num_batches` - 1 batches, and start moving the next to the device.

        Raises:
            TypeError: the batch differs from the first in structure, shapes or dtypes.
            ValueError: there are no more batches.
        """
        for _ in range(num_batches):
            if self._stateful is not None:
                self._state_before = self._stateful.get_state()
            try:
                batch = next(self.batches)
            except StopIteration:
                raise ValueError(
                    f"data ended after {self._num_fetched} batches; it must have one for each step"
                ) from None
            self._num_fetched += 1
            name = f"data, batch {self._num_fetched - 1}"
            if self._is_summed:
                self._add_to_sums(arguments.arrays(name, batch))
        # copy it at once: a loader may reuse the memory while the transfer or the step is running
        batch = jax.tree.map(np.array, arguments.arrays(name, batch))
        if self._shapes is None:
            self._shapes = pytrees.shapes(batch)
        arguments.like(name, batch, self._shapes, "batch 0")

        if self._mesh is None:
            self.data = jax.device_put(batch)
        else:
            place = devices.place_data if processes.num_in(self._mesh) == 1 else devices.place_own
            self.data = place(batch, self._mesh)
            if self._num_fetched == 1 and layouts.devices_per_worker(self._mesh) > 1:
                _check_shared_rows(name, self.data)
        if self.is_by_seed:
            self.seed_batches = tuple(frozen_weights.attach(batch, self.frozen) for batch in self.data)
            self.data = self.seed_batches[0]
        else:
            self.data = frozen_weights.attach(self.data, self.frozen)

    def _add_to_sums(self, batch: PyTree) -> None:
        total = before = self._sums["all"]
        for leaf in jax.tree.leaves(batch):
            total = zlib.crc32(np.ascontiguousarray(leaf).view(np.uint8).data, total)
        self._sums = {"first": total if self._num_fetched == 1 else self._sums["first"], "before": before, "all": total}

    def checksums_at(self, num_steps: int) -> list[int] | None:
        """Return checksums of the first batch and of the first `num_steps` batches.

        `num_steps` is restricted as in `state_at`.
        """
        taken = self._sums["before" if self._num_fetched > num_steps else "all"]
        return [self._sums["first"], taken] if self._is_summed else None

    def rows(self, step: int, workers: list[np.ndarray], out: list[np.ndarray]) -> None:
        """Read `Batches.rows`, starting at the batch of `step`; needs `has_rows`."""
        batches: Batches = self._stateful
        batches.rows(batches.get_state()["next_index"] - self._num_fetched + step, workers, out)

    def skip_to(self, step: int) -> None:
        """Move the iterator to just after the batch of `step`; needs `has_rows`."""
        index = self._stateful.get_state()["next_index"] - self._num_fetched + step
        self._state_before = {"next_index": index}
        self._num_fetched = step + 1
        self._stateful.set_state({"next_index": index + 1})

    def state_at(self, num_steps: int) -> Any:
        """Return the state of the iterator before the batch of step `num_steps`.

        That batch must be the one in `data`, or the next one. The state is plain data
        for a checkpoint. It is None if the iterator does not have a state that can be
        recorded.
        """
        if self._stateful is None or processes.num_in(self._mesh) > 1:  # each process has its own, but only one writes
            return None
        state = self._state_before if self._num_fetched > num_steps else self._stateful.get_state()
        record = {"bytes": state.decode("latin-1")} if isinstance(state, bytes) else {"plain": state}
        try:
            return json.loads(json.dumps(record))
        except (TypeError, ValueError):
            return None

    def go_to(self, num_steps: int, state: Any = None) -> None:
        """Put the batch of step `num_steps` into `data`.

        Call this method while only the first batch has been requested.

        Args:
            num_steps: the number of steps already taken.
            state: the result of `state_at`, or None if the checkpoint does not have it.
        """
        is_restored = False
        if self._stateful is not None and state is not None:
            with suppress(Exception):  # libraries raise different errors for the state of another pipeline
                self._stateful.set_state(state["bytes"].encode("latin-1") if "bytes" in state else state["plain"])
                is_restored = True
        if is_restored:
            self._num_fetched = num_steps
            self.proceed()
        elif isinstance(self._state_before, dict) and self._state_before.get("next_index") == num_steps:
            self._num_fetched = num_steps + 1  # the caller has already moved the iterator to this batch
        else:
            self.proceed(num_steps)


def _check_shared_rows(name: str, batch: PyTree) -> None:
    """Raise a `ValueError` if processes passed different rows for a shared worker."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(batch):
        if leaf.is_fully_addressable:
            continue
        # if one group has all devices, the leaf is not split, and each process knows only its own checksum
        sums = [zlib.crc32(text.encode()) >> 1 for text in checksums.checksum_copies(leaf)]
        if len(np.unique(processes.exchange(leaf.sharding.mesh, sums))) > 1:
            raise ValueError(
                f"{name}{jax.tree_util.keystr(path)} differs between processes that share a worker; each must pass all "
                "rows of the workers in devices.own_workers(num_workers, mesh)"
            )


def frozen_to_carry(algorithm: Algorithm, data: Any) -> frozen_weights.Frozen | None:
    """Return the oracle's frozen weights, if the steps' data can carry them.

    A wrapper around the step may read its batch, which therefore stays as it is.
    """
    oracle = base.hyper_parameters(algorithm).get("oracle") if isinstance(data, Shards) else base.oracle_of(algorithm)
    frozen = oracles._frozen_of(oracle)
    return frozen and frozen.as_in(data)


def is_host_fed(data: Any) -> bool:
    """Return whether `data` is an iterable of batches, not an array or a tree."""
    if isinstance(data, Iterator):
        return True
    return hasattr(data, "__iter__") and not hasattr(data, "shape") and jax.tree_util.all_leaves([data])
