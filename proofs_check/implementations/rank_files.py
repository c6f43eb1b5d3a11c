"""Index the files that `Recorder` writes, in all formats: the position of each record and the layout of its rows."""

import json
import math
import re
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from elastic_jax._io import files
from elastic_jax._migrations import recordings

NAME = re.compile(r".*\.rec(\.\d+)?")
"""The name of a rank's file. A numeric suffix marks a file from an earlier job."""
NOUNS = {"grads": "step", "step": "step", "round": "round"}
"""{kind of record: what it counts}.

`record` writes "grads", `watch` and `record_step` write "step", and `record_round`
writes "round".
"""


class HeldTensor(NamedTuple):
    """The part of a tensor that a rank holds."""

    shape: tuple[int, ...]
    dtype: str
    entries: list[int] | None
    """The flat indices of the sampled entries; None if all are recorded."""
    role: str = "parameter"
    """One of "parameter", "buffer", or "unheld" for a parameter that the watched optimiser does not hold."""
    shard: tuple[int, ...] = ()
    """The position of this shard, if the tensor is split over ranks."""

    @property
    def num_entries(self) -> int:
        """Number of recorded entries."""
        return math.prod(self.shape) if self.entries is None else len(self.entries)


class RowLayout:
    """The tensors in a row, in order."""

    def __init__(self, tensors: dict[str, HeldTensor], dtype: str) -> None:
        """Lay out the tensors. `dtype` is the dtype of the numbers in the file."""
        self.tensors = tensors
        self.dtype = np.dtype(dtype)
        ends = np.cumsum([0, *(tensor.num_entries for tensor in tensors.values())]).tolist()
        self.spans = dict(zip(tensors, map(range, ends, ends[1:]), strict=True))
        self.size: int = ends[-1]

    def columns(self, names: Sequence[str]) -> np.ndarray | slice:
        """Return the index that takes these tensors from a row."""
        if list(names) == list(self.tensors):
            return slice(None)
        return np.array([column for name in names for column in self.spans[name]], int)


class RankRecord(NamedTuple):
    """One call of the recorder, or one watched step."""

    path: Path
    offset: int
    layout: RowLayout
    notes: dict[str, Any]
    """The record's JSON line. `rows` is the number of rows, and `marks` holds hashes of the first rows."""

    def read(self, first: int = 0, stop: int | None = None) -> np.ndarray:
        """Return the rows `first` to `stop`, [rows, layout.size]."""
        count = (self.notes["rows"] if stop is None else stop) - first
        width = self.layout.size * self.layout.dtype.itemsize
        with self.path.open("rb", buffering=0) as file:
            file.seek(self.offset + first * width)
            return np.frombuffer(file.read(count * width), self.layout.dtype).reshape(count, self.layout.size)


@dataclass
class RankFile:
    """The index of a rank's file: everything except the recorded arrays."""

    path: Path
    rank: int
    num_workers: int
    records: dict[str, list[RankRecord]] = field(default_factory=lambda: defaultdict(list))
    """{kind: its records}."""
    checkpoints: dict[str, int] = field(default_factory=dict)
    """{hash of the parameters when the optimiser state was saved: number of steps taken by then}."""
    warnings: list[str] = field(default_factory=list)

    @cached_property
    def times(self) -> list[float]:
        """Return when each record was written, in ascending order. Formats 1 and 2 do not say."""
        notes = (record.notes for records in self.records.values() for record in records)
        return sorted(each["time"] for each in notes if "time" in each)


class RankRecording(NamedTuple):
    """The records of one kind."""

    kind: str
    num_workers: int
    """The number of ranks, or of clients, that the job declared."""
    ranks: list[list[RankRecord]]
    """The records of each rank. For rounds, only the server has records."""
    restarts: list[int]
    """Indices of the records at which the job resumed, if records of earlier jobs were prepended."""
    has_unrelated_files: bool
    """True if the folder has files of an earlier job, with no evidence that this job resumed it."""
    warnings: list[str]


def is_recording(source: str | Path) -> bool:
    """Return whether a path is a folder of `Recorder`, or one of its files."""
    path = files.expand_path(source)
    return any(path.glob("*.rec")) if path.is_dir() else bool(NAME.fullmatch(path.name))


def load(source: str | Path, kinds: Sequence[str] = tuple(NOUNS)) -> RankRecording:
    """Open a `Recorder` folder or file, and read the first of `kinds` that it contains, or else any kind.

    If the job starts from parameters that an earlier job in the folder reached, the
    earlier job's records are prepended.
    """
    path = files.expand_path(source)
    folder = path if path.is_dir() else path.parent
    suffix = "" if path.is_dir() or path.suffix == ".rec" else path.suffix
    if not path.exists():
        raise FileNotFoundError(2, "No such file or directory", str(path))
    found = _read_job(folder, suffix)
    kind = next((kind for kind in (*kinds, *NOUNS) if any(each.records[kind] for each in found)), None)
    if kind is None:
        raise ValueError(
            " ".join([f"{found[0].path.name} in {folder} is cut off before the end of step 0.", *found[0].warnings])
        )
    job = [next(each for each in found if each.records[kind])] if kind == "round" else _check_ranks(folder, found, kind)
    _check_one_job(job)
    warnings = [warning for each in job for warning in each.warnings]
    if kind != "round" and len(found) > len(job):
        warnings.append(f"the job has {len(job)} ranks, so {found[len(job)].path.name} and later files are left out.")

    ranks = [each.records[kind] for each in job]
    lengths: list[int] = []
    unrelated = []
    numbers = (each.suffix[1:] for each in folder.glob(f"{job[0].path.name.removesuffix(suffix)}.*"))
    for number in sorted((int(number) for number in numbers if number.isdecimal()), reverse=True):
        if suffix and number >= int(suffix[1:]):
            continue
        earlier = [each.path.with_name(f"{each.path.name.removesuffix(suffix)}.{number}") for each in job]
        if heads := _find_heads(earlier, ranks, kind):
            lengths.insert(0, len(heads[0]))
            ranks = [head + records for head, records in zip(heads, ranks, strict=True)]
        else:
            unrelated.append(earlier[0].name)
    restarts = np.cumsum(lengths, dtype=int).tolist()
    return RankRecording(kind, job[0].num_workers, ranks, restarts, bool(unrelated), warnings)


def load_for_method(source: str | Path, arguments: Collection[str]) -> RankRecording:
    """Open a recording for a method with these argument names. Gradients are preferred if it has an optimiser."""
    has_optimizer = "optimizer" in arguments or "step_size" in arguments
    return load(source, ("grads",) if has_optimizer else ("step", "round"))


def group_by_worker(ranks: Sequence[Sequence[RankRecord]]) -> list[list[int]]:
    """Return the ranks of each worker. Ranks that hold different shards of a model, as in FSDP, are one worker."""
    holders = defaultdict(list)
    for rank, records in enumerate(ranks):
        holders[frozenset(tensor.shard for tensor in records[0].layout.tensors.values())].append(rank)
    if len(set(map(len, holders.values()))) > 1:
        raise ValueError(
            f"the ranks {list(holders.values())} hold the same shards; each shard needs equally many ranks"
        )
    return [list(worker) for worker in zip(*holders.values(), strict=True)]


def _read_job(folder: Path, suffix: str) -> list[RankFile]:
    paths = sorted(path for path in folder.glob(f"*.rec{suffix}") if not path.name.startswith("."))
    if not paths:
        raise ValueError(f"{folder} does not have a file of `Recorder`, such as rank0.rec")
    return sorted(map(_read_file, paths), key=lambda each: each.rank)


def _check_ranks(folder: Path, found: list[RankFile], kind: str) -> list[RankFile]:
    """Return one file for each rank. Higher ranks are left over from a larger job."""
    n = found[0].num_workers
    job = [each for each in found if each.rank < n]
    for each in job:
        if each.num_workers != n:
            raise ValueError(f"{each.path} and {job[0].path} differ in `num_workers`; they must be of the same job")
    if (ranks := [each.rank for each in job]) != list(range(n)):
        absent = ", ".join(map(str, sorted({*range(n)} - {*ranks})))
        if not absent:
            raise ValueError(f"{folder} has a rank twice; it needs one file for each of {n}")
        advice = "Each worker needs its own `Recorder`; for sampled clients, use `record_round`"
        raise ValueError(f"{folder} has no file of rank {absent}; it needs all {n}. {advice}")
    for each in job:
        if not each.records[kind]:
            problem = (
                "is of another kind of recording"
                if any(each.records.values())
                else "is cut off before the end of step 0"
            )
            raise ValueError(f"{each.path.name} in {folder} {problem}")
        if any(record.notes.get("number", t) != t for t, record in enumerate(each.records[kind])):
            raise ValueError(f"several processes have written {each.path}; give each its own `rank`, also under FSDP")
    return job


def _check_one_job(job: list[RankFile]) -> None:
    """Refuse ranks of which one is left over from an earlier job, or whose folder two jobs have written at once."""
    if len(job) == 1 or not all(each.times for each in job):
        return
    by_rank: dict[str, list[Path]] = defaultdict(list)
    for path in job[0].path.parent.glob("*.rec*"):
        by_rank[path.name.partition(".rec")[0]] += [path] if NAME.fullmatch(path.name) else []

    places, newer = [], None
    for each in job:
        paths = sorted(by_rank[each.path.name.partition(".rec")[0]], key=_age)
        places.append(place := paths.index(each.path))
        for path in paths[max(place - 1, 0) : place] + paths[place + 1 : place + 2]:
            try:
                other = _read_file(path)
            except ValueError:
                continue
            if other.times and other.times[0] < each.times[-1] and each.times[0] < other.times[-1]:
                raise ValueError(
                    f"two jobs have written {each.path} and {path.name} at the same time, so the ranks' files may "
                    "be of either; give each job its own folder"
                )
            if other.times and _age(path) < _age(each.path) and other.num_workers == each.num_workers:
                newer = newer if newer and newer[0] >= place else (place, each, other)

    if newer:
        most, current, earlier = newer
        halfway = (earlier.times[0] + current.times[0]) / 2
        for each, place in zip(job, places, strict=True):
            if place < most and each.times[0] < halfway:
                raise ValueError(
                    f"{each.path} is of an earlier job than {current.path.name}. Rank {each.rank} of that job has "
                    "written nothing here; all ranks need the same folder, on storage that they share"
                )


def _age(path: Path) -> float:
    """Return the place of a file among those of its rank: rank0.rec.1, rank0.rec.2, ..., rank0.rec."""
    return math.inf if path.suffix == ".rec" else int(path.suffix[1:])


def _find_heads(paths: list[Path], ranks: list[list[RankRecord]], kind: str) -> list[list[RankRecord]] | None:
    """Return the records of an earlier job up to where `ranks` begin; None if that job never reached this point."""
    heads = []
    for path, records in zip(paths, ranks, strict=True):
        try:
            earlier = _read_file(path)
        except (OSError, ValueError):
            return None
        start = records[0].notes.get("marks", [""])[0]
        marks = [record.notes.get("marks", [None]) for record in earlier.records[kind]]
        if not marks or marks[0][0] == start:  # the same job, run again
            return None
        count = next((t for t, each in enumerate(marks) if each[0] == start), None)
        count = count or (earlier.checkpoints.get(start) if kind == "step" else None)
        count = count or next((t + 1 for t, each in enumerate(marks) if each[1:] == [start]), None)
        if not count:
            return None
        heads.append(earlier.records[kind][:count])
    return heads


def _read_file(path: Path) -> RankFile:
    with path.open("rb") as file:
        header = _parse(file.readline())
        if header.get("format") not in (1, 2, 3):
            raise ValueError(f"{path} is cut off in its first line, or not a file of this version's `Recorder`")
        try:
            contents = RankFile(path, int(header["rank"]), int(header["num_workers"]))
            lines = map(_parse, iter(file.readline, b""))
            _index(contents, file, recordings.lines_of_format_1(header, file) if header["format"] == 1 else lines)
        except (KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{path} is damaged: a line does not include {error}") from error
    return contents


def _parse(line: bytes) -> dict[str, Any]:
    """Parse a line of JSON. Return {} if it is truncated or damaged."""
    try:
        content = json.loads(line)
    except ValueError:
        return {}
    return content if isinstance(content, dict) and line.endswith(b"\n") else {}


def _index(contents: RankFile, file: BinaryIO, lines: Iterator[dict[str, Any]]) -> None:
    layouts: dict[str, RowLayout] = {}
    end = contents.path.stat().st_size
    kind = "step"
    for notes in lines:
        if notes.get("kind") == "checkpoint":
            contents.checkpoints.setdefault(notes["mark"], len(contents.records["step"]))
            continue
        if notes.get("kind") == "stop":
            contents.warnings.append(f"the recorder of {contents.path.name} stopped early. {notes['reason']}")
            continue
        kind = notes.get("kind", kind)
        if "tensors" in notes:
            layouts[kind] = RowLayout(
                {name: _as_tensor(each) for name, each in notes["tensors"].items()}, notes["dtype"]
            )
            continue
        size = notes["rows"] * layouts[kind].size * layouts[kind].dtype.itemsize if notes else None
        offset = file.tell()
        if size is None or not 0 <= size <= end - offset or not _is_whole(file, size, notes):
            contents.warnings.append(
                f"{contents.path.name} is cut off within {NOUNS[kind]} {len(contents.records[kind])}."
            )
            return
        contents.records[kind].append(RankRecord(contents.path, offset, layouts[kind], notes))


def _is_whole(file: BinaryIO, size: int, notes: dict[str, Any]) -> bool:
    """Read the rows of a record. After a crash, a file may have its full length, with zeros in its last blocks."""
    checksum = zlib.crc32(file.read(size))
    return bool(notes.get("crc", checksum) == checksum)


def _as_tensor(listed: dict[str, Any]) -> HeldTensor:
    role, shard = listed.get("role", "parameter"), tuple(listed.get("shard", ()))
    return HeldTensor(tuple(listed["shape"]), listed["dtype"], listed["entries"], role, shard)
