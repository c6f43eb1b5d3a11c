"""The steps or rounds of a job as arrays, read one at a time."""

import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from proofs_check.implementations import rank_files
from proofs_check.implementations.exchanges import alignment
from proofs_check.implementations.exchanges.tensors import PRECISIONS, Tensor, Tensors
from proofs_check.implementations.rank_files import RankRecord, RowLayout

CACHED_BYTES = 2**28
"""Memory limit, in bytes, for the cache of recently read steps."""


class WorkerSteps(NamedTuple):
    """T steps of n workers, with d entries."""

    tensors: Tensors
    notes: list[list[dict[str, Any]]]
    """[step][worker]: the recorder's notes."""
    params: Callable[[int], np.ndarray]
    """Returns the parameters before and after a step, [2, n, d]."""
    grads: Callable[[int], np.ndarray | None]
    """Returns the applied and the local gradients of a step, [2, n, d]; None unless all workers have both."""
    num_shards: int = 1
    """The number of ranks that a worker is split over."""
    reduced_grads: Callable[[int], np.ndarray | None] | None = None
    """Like `grads`, but with the gradients from right after the backward pass instead of the applied ones."""

    @property
    def num_workers(self) -> int:
        """The number of workers n."""
        return len(self.notes[0])


class Rounds(NamedTuple):
    """R rounds of a federated job with n clients, of which k take part in a round."""

    tensors: Tensors
    num_workers: int
    clients: list[list[int] | None]
    """The clients of each round, None if the job has not named them."""
    sizes: list[np.ndarray]
    """The sizes of the clients in each round, float[k]."""
    rows: Callable[[int], np.ndarray]
    """Returns the start, the result and the clients' models of a round, [2 + k, d]."""
    lacks_starts: bool
    """True if the job recorded each round's result as its start too. The start of round 0 is then unknown."""
    labels: list[int | str]
    """The job's name for each client that it has named."""
    jumps: list[int]
    """The rounds that do not start from the result of the previous round."""


def load(recording: rank_files.RankRecording) -> tuple[WorkerSteps | Rounds, list[str]]:
    """Return a recording of steps or rounds, and warnings."""
    job, warnings = _load_rounds(recording) if recording.kind == "round" else _load_steps(recording)
    return job, [*recording.warnings, *warnings]


def _load_steps(recording: rank_files.RankRecording) -> tuple[WorkerSteps, list[str]]:
    workers = rank_files.group_by_worker(recording.ranks)
    slots, warnings = alignment.line_up([[recording.ranks[rank] for rank in ranks] for ranks in workers])
    num_shards = len(workers[0])
    shards = [_Reader(slot[shard] for own in slots for slot in own) for shard in range(num_shards)]
    tensors, order = _merge_shards(shards)

    def read(t: int, first: int) -> np.ndarray:
        rows = np.empty((2, len(slots), len(tensors.eps)))
        for worker, own in enumerate(slots):
            parts = [shard.read(record, first, first + 2) for shard, record in zip(shards, own[t], strict=True)]
            rows[:, worker] = parts[0] if num_shards == 1 else np.hstack(parts)[:, order]
        return rows

    # Masks and the ranges of observers are infinite from the start.
    infinite = np.flatnonzero(np.isinf(read(0, 0)[0]).any(0))

    def params(t: int) -> np.ndarray:
        rows = read(t, 0)
        rows[..., infinite] = 0
        return rows

    def grads(t: int) -> np.ndarray | None:
        return read(t, 2) if all(record.notes.get("rows", 0) >= 4 for own in slots for record in own[t]) else None

    def reduced_grads(t: int) -> np.ndarray | None:
        rows = grads(t)
        for worker, own in enumerate(slots):
            if rows is not None and num_shards == 1 and own[t][0].notes["rows"] == 5:
                rows[0, worker] = shards[0].read(own[t][0], 4, 5)[0]
        return rows

    notes = [[own[t][0].notes for own in slots] for t in range(len(slots[0]))]
    probed = {len(notes) * quarter // 4 for quarter in range(4)} | {len(notes) - 1}
    tensors = tensors.with_dtypes_of(np.nan_to_num(np.vstack([params(t)[1] for t in probed])))
    cache = _cache(2 * len(slots) * len(tensors.eps))
    steps = WorkerSteps(tensors, notes, cache(params), cache(grads), num_shards, cache(reduced_grads))
    return steps, warnings + _list_left_out(shards)


def _load_rounds(recording: rank_files.RankRecording) -> tuple[Rounds, list[str]]:
    (records,) = recording.ranks
    reader = _Reader(records)
    named = [record.notes["clients"] for record in records]
    labels = list(dict.fromkeys(client for clients in named for client in clients or ()))
    n = max(recording.num_workers, len(labels), *(len(record.notes["sizes"]) for record in records))
    if all(isinstance(label, int) or label.isdecimal() for label in labels) and all(
        0 <= int(each) < n for each in labels
    ):
        numbers = {label: int(label) for label in labels}
        labels = list(range(n))
    else:
        numbers = {label: number for number, label in enumerate(labels)}
    clients = [
        [numbers[client] for client in each] if each else list(range(n)) if record.notes["rows"] == 2 + n else None
        for each, record in zip(named, records, strict=True)
    ]

    marks = [record.notes["marks"] for record in records]
    lacks_starts = all(start == result for start, result in marks) and marks[0] != marks[-1]
    infinite = np.flatnonzero(np.isinf(reader.read(records[0], 0, 1)[0]))

    def rows(r: int) -> np.ndarray:
        found = reader.read(records[r], 0, None).astype(np.float64)
        if lacks_starts and r:
            found[0] = reader.read(records[r - 1], 1, 2)[0]
        found[:, infinite] = 0
        return found

    warnings = _list_left_out([reader])
    if lacks_starts:
        warnings.append(
            "`start` equals `result` in every round, so it was not a copy. The result of the round before is used."
        )
    tensors = _merge_shards([reader])[0].with_dtypes_of(
        np.nan_to_num(np.vstack([rows(0)[2:], rows(len(marks) - 1)[2:]]))
    )
    sizes = [np.array(record.notes["sizes"]) for record in records]
    cache = _cache((2 + max(map(len, sizes))) * len(tensors.eps))
    jumps = [r for r in range(1, len(marks)) if marks[r][0] != marks[r - 1][1] and not lacks_starts]
    return Rounds(tensors, n, clients, sizes, cache(rows), lacks_starts, labels, jumps), warnings


class _Reader:
    """Reads the tensors that all of the given records have in common."""

    def __init__(self, records: Iterable[RankRecord]) -> None:
        layouts = list(dict.fromkeys(record.layout for record in records))
        self.tensors: dict[str, rank_files.HeldTensor] = {}
        self.left_out: list[str] = []
        for name in dict.fromkeys(name for layout in layouts for name in layout.tensors):
            found = [layout.tensors[name] for layout in layouts if name in layout.tensors]
            first = found[0]
            if len(found) < len(layouts) or any(
                (each.shape, each.entries) != (first.shape, first.entries) for each in found
            ):
                self.left_out.append(name)
            elif first.num_entries:
                dtype = min((each.dtype for each in found), key=list(PRECISIONS).index)
                role = "parameter" if any(each.role == "parameter" for each in found) else first.role
                self.tensors[name] = first._replace(dtype=dtype, role=role)
        if not self.tensors:
            raise ValueError(
                f"no tensor has the same name, shape and sample in all ranks and steps, such as {self.left_out[:1]}; "
                "the files must be of one job, whose workers have the same model and `num_entries`"
            )
        self._columns: dict[RowLayout, Any] = {layout: layout.columns(list(self.tensors)) for layout in layouts}

    def read(self, record: RankRecord, first: int, stop: int | None) -> np.ndarray:
        if record.notes.get("is_idle"):
            first, stop = record.notes["row"], record.notes["row"] + 1
        return record.read(first, stop)[:, self._columns[record.layout]]


def _merge_shards(shards: Sequence[_Reader]) -> tuple[Tensors, np.ndarray]:
    """Return the tensors of a worker, and the permutation that makes the entries of each tensor contiguous."""
    merged: dict[str, Tensor] = {}
    for shard in shards:
        for name, part in shard.tensors.items():
            known = merged.get(name, Tensor(name, part.role, part.dtype, part.shape, 0, 0, part.entries))
            size = math.prod(part.shape) + (known.size if part.shard else 0)
            merged[name] = known._replace(size=size, num_entries=known.num_entries + part.num_entries)
    numbers = {name: number for number, name in enumerate(merged)}
    owners = [np.full(part.num_entries, numbers[name]) for shard in shards for name, part in shard.tensors.items()]
    return Tensors(list(merged.values())), np.argsort(np.concatenate(owners), kind="stable")


def _list_left_out(shards: Sequence[_Reader]) -> list[str]:
    names = list(dict.fromkeys(name for shard in shards for name in shard.left_out))
    more = f" and {len(names) - 3} more" * (len(names) > 3)
    text = f"left out, since not all workers have them in all steps, in the same shape: {', '.join(names[:3])}{more}."
    return [text] if names else []


def _cache(num_numbers: int) -> Any:
    return functools.lru_cache(max(2, min(64, CACHED_BYTES // (8 * num_numbers))))
