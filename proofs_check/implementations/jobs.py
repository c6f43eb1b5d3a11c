"""The views and gradients of a recorded job, read one step at a time: from `Recorder`, or from `numpy.savez`."""

import hashlib
import math
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from elastic_jax._io import files
from proofs_check.implementations import rank_files

ARRAYS = ("views", "grads")


class Job(NamedTuple):
    """A recording of T steps, each with k rows of d entries."""

    num_steps: int
    num_rows: int
    shapes: dict[str, tuple[int, ...]]
    """{parameter: its whole shape}."""
    entries: dict[str, list[int] | None] | None
    """{parameter: the flat indices of its sampled entries, or None for all}; None if the file does not say."""
    read: Callable[[], Iterator[tuple[np.ndarray, ...]]]
    """Yields the views and the gradients of each step, [k, d]."""
    warnings: tuple[str, ...] = ()
    first_missing: dict[str, int] | None = None
    """{parameter: the first step in which a worker has no gradient for it}.

    None if the file format stores missing gradients as plain zeros.
    """
    left_out: tuple[str, ...] = ()
    """The tensors that are recorded in only some of the steps."""
    is_shard: bool = False
    """True if workers are split over ranks, and only their first shard is read."""
    restarts: tuple[int, ...] = ()
    """The steps at which the job resumed after a restart."""
    lengths: tuple[int, ...] = ()
    """The number of steps in each worker's file. `read` yields only the steps that all workers have."""
    find_misalignment: Callable[[], str | None] = lambda: None
    """Returns a description of two workers that have the same parameters in different steps, or None."""
    with_earlier_jobs: Callable[[], Iterator["Job"]] = lambda: iter(())
    """Yields this job prefixed with one, two or more earlier jobs from its folder, which it may have resumed."""

    @property
    def is_sample(self) -> bool:
        """True if the recording is known to contain only some of the entries."""
        return self.is_shard or any((self.entries or {}).values())

    def zeros(self) -> Any:
        """Return zero parameters with the recorded entries. A sample keeps its number of axes, which masks may test."""

        def shape(name: str, whole: tuple[int, ...]) -> tuple[int, ...]:
            places = (self.entries or {}).get(name)
            return whole if places is None else (len(places), *[1] * (len(whole) - 1))

        return OrderedDict((name, np.zeros(shape(name, whole))) for name, whole in self.shapes.items())

    def name_entry(self, index: int) -> str:
        """Return the name of one of the d entries, such as "fc.weight[3, 7]"."""
        for name, leaf in self.zeros().items():
            if index < leaf.size:
                places = (self.entries or {}).get(name)
                position = np.unravel_index(index if places is None else places[index], self.shapes[name])
                return f"{name}{list(map(int, position))}"
            index -= leaf.size
        raise IndexError(index)

    def name_tensors(self, mask: np.ndarray) -> list[str]:
        """Name the tensors that have an entry in a mask, bool[d]. If the file has no tensors, name the entries."""
        if self.entries is None:
            shape = self.shapes["parameter"]
            return [f"parameter{position}" for position in np.argwhere(mask.reshape(shape)).tolist()]
        parts = np.split(mask, np.cumsum([leaf.size for leaf in self.zeros().values()]))
        return [name for name, part in zip(self.shapes, parts, strict=False) if part.any()]


def load(source: str | Path | Mapping[str, Any]) -> Job:
    """Open a `Recorder` folder or file, a file written by `numpy.savez`, or a mapping from names to arrays."""
    if isinstance(source, Mapping):
        arrays = {name: np.asarray(source[name]) for name in ARRAYS if name in source}
        shapes = {name: array.shape for name, array in arrays.items()}
        return _of_arrays("the recording", shapes, lambda name: iter(arrays[name]))

    path = files.expand_path(source)
    if path.is_dir() or rank_files.is_recording(path):
        return _of_ranks(path)
    try:
        with zipfile.ZipFile(path) as archive:
            present = [name for name in ARRAYS if f"{name}.npy" in archive.namelist()]
    except zipfile.BadZipFile as error:
        raise ValueError(f"{path} is cut off, or not a file of numpy.savez: {error}") from error
    shapes = {name: next(_stream(path, name)) for name in present}
    return _of_arrays(str(path), shapes, lambda name: (next(rows := _stream(path, name)), rows)[1])


def _stream(path: Path, name: str) -> Iterator[Any]:
    """Yield the shape of an array in a file of `numpy.savez`, and then its rows."""
    try:
        with zipfile.ZipFile(path) as archive, zipfile.Path(archive, f"{name}.npy").open("rb") as file:
            is_first_version = np.lib.format.read_magic(file) == (1, 0)
            read_header = (
                np.lib.format.read_array_header_1_0 if is_first_version else np.lib.format.read_array_header_2_0
            )
            shape, is_by_columns, dtype = read_header(file)
            dtype = np.dtype(jnp.bfloat16) if dtype.str == "|V2" else dtype  # as NumPy saves it
            if not jnp.issubdtype(dtype, jnp.number):
                raise ValueError(f"{name} in {path} has dtype {dtype}; it must hold numbers, of one shape in all steps")
            yield shape
            if is_by_columns:
                yield from np.frombuffer(file.read(), dtype).reshape(shape, order="F")
            for _ in range(0 if is_by_columns else shape[0]):
                yield np.frombuffer(file.read(math.prod(shape[1:]) * dtype.itemsize), dtype)
    except (zipfile.BadZipFile, EOFError) as error:
        raise ValueError(f"{name} in {path} is damaged: {error}") from error


def _of_arrays(name: str, shapes: Mapping[str, tuple[int, ...]], rows_of: Callable[[str], Iterator[Any]]) -> Job:
    if missing := [array for array in ARRAYS if array not in shapes]:
        raise ValueError(f"{name} does not have `{missing[0]}`; it must have `views` and `grads`, both [T, n, d]")
    views, grads = (shapes[array] for array in ARRAYS)
    if len(views) < 3 or views[1:] != grads[1:] or 0 in (*views, *grads):
        raise ValueError(f"{name} has views {views} and grads {grads}; both must be [T, n, d], and not empty")

    def read() -> Iterator[tuple[np.ndarray, ...]]:
        for pair in zip(*map(rows_of, ARRAYS), strict=False):
            yield tuple(rows.reshape(views[1], -1) for rows in pair)

    lengths = {"`views`": views[0], "`grads`": grads[0]}
    return Job(min(lengths.values()), views[1], {"parameter": views[2:]}, None, read, _unequal_lengths(lengths))


def _of_ranks(path: Path) -> Job:
    recording = rank_files.load(path, kinds=("grads",))
    if recording.kind != "grads":
        raise ValueError(f"{path} does not have the gradients that `Recorder.record` writes")
    workers = rank_files.group_by_worker(recording.ranks)
    if len(workers) == 1 < len(recording.ranks):
        raise ValueError(
            f"the {len(recording.ranks)} ranks in {path} hold different shards of one model, as in FSDP, and their "
            "gradients are already reduced. They are one worker, so the recording shows no exchange to check"
        )
    ranks = [recording.ranks[first] for first, *_ in workers]
    job = _of_records(ranks, tuple(recording.restarts))
    job = job._replace(warnings=(*recording.warnings, *job.warnings), is_shard=len(workers) < len(recording.ranks))

    def with_earlier_jobs() -> Iterator[Job]:
        joined, restarts = ranks, job.restarts
        while earlier := _find_earlier_job(joined, [first for first, *_ in workers]):
            restarts = tuple(len(earlier[0]) + t for t in (0, *restarts))
            joined = [head + records for head, records in zip(earlier, joined, strict=True)]
            yield _of_records(joined, restarts)._replace(warnings=job.warnings, is_shard=job.is_shard)

    return job._replace(with_earlier_jobs=with_earlier_jobs) if recording.has_unrelated_files else job


def _of_records(ranks: Sequence[Sequence[rank_files.RankRecord]], restarts: tuple[int, ...]) -> Job:
    first = ranks[0][0]
    for other, *_ in ranks:
        for key, field in (("shapes", "shape"), ("entries", "entries")):
            ours, theirs = (
                {name: getattr(tensor, field) for name, tensor in record.layout.tensors.items()}
                for record in (first, other)
            )
            if ours != theirs:
                raise ValueError(f"{other.path} and {first.path} differ in `{key}`; they must be of the same job")

    layouts = list(dict.fromkeys(record.layout for records in ranks for record in records))
    tensors = {
        name: tensor
        for name, tensor in first.layout.tensors.items()
        if all(
            (its := layout.tensors.get(name)) and (its.shape, its.entries) == (tensor.shape, tensor.entries)
            for layout in layouts
        )
    }
    if not tensors:
        raise ValueError(f"no tensor in {first.path.parent} is recorded in all steps; use `Recorder.watch`")
    columns = {layout: layout.columns(list(tensors)) for layout in layouts}

    def rows_of(record: rank_files.RankRecord) -> np.ndarray:
        return record.read()[:, columns[record.layout]]

    def read() -> Iterator[tuple[np.ndarray, ...]]:
        for records in zip(*ranks, strict=False):
            yield tuple(np.stack(list(map(rows_of, records)), axis=1))

    missing = sorted((t, name) for each in ranks for t, one in enumerate(each) for name in one.notes.get("missing", ()))
    lengths = {records[-1].path.name: len(records) for records in ranks}
    return Job(
        num_steps=min(lengths.values()),
        num_rows=len(ranks),
        shapes={name: tensor.shape for name, tensor in tensors.items()},
        entries={name: tensor.entries for name, tensor in tensors.items()},
        read=read,
        warnings=_unequal_lengths(lengths),
        first_missing={name: t for t, name in reversed(missing)} if "kind" in first.notes else None,  # of format 2
        left_out=tuple(dict.fromkeys(name for layout in layouts for name in layout.tensors if name not in tensors)),
        restarts=restarts,
        lengths=tuple(lengths.values()),
        find_misalignment=lambda: _find_misalignment((rows_of(record)[0] for record in each) for each in ranks),
    )


def _find_misalignment(workers: Iterable[Iterable[np.ndarray]]) -> str | None:
    """Describe two workers that have the same view in different steps; None if there are none.

    `workers` yields the views of each worker. Only the first step with a given view
    counts, since a skipped step repeats the view.
    """
    seen: dict[bytes, tuple[int, int]] = {}
    for worker, views in enumerate(workers):
        steps: dict[bytes, int] = {}
        for t, view in enumerate(views):
            steps.setdefault(hashlib.blake2b(view.tobytes(), digest_size=16).digest(), t)
        for mark, t in steps.items():
            other, other_t = seen.setdefault(mark, (worker, t))
            if other_t != t:
                return (
                    f"worker {worker} has in its step {t} the parameters that worker {other} has in its step {other_t}"
                )
    return None


def _find_earlier_job(
    ranks: list[list[rank_files.RankRecord]], numbers: list[int]
) -> list[list[rank_files.RankRecord]] | None:
    """Return the previous job's records for the ranks `numbers`, or None if this job does not seem to resume it.

    The previous job qualifies if its last parameters are closer to this job's first
    parameters than its first ones are.

    A job that stops right after a checkpoint has not recorded those parameters, so only a replay can join the two.
    """
    first = ranks[0][0]
    name, _, own = first.path.name.partition(".rec")
    suffixes = (path.suffix[1:] for path in first.path.parent.glob(f"{name}.rec.*"))
    older = [int(each) for each in suffixes if each.isdecimal() and (not own or int(each) < int(own[1:]))]
    try:
        recording = rank_files.load(first.path.with_name(f"{name}.rec.{max(older)}"), kinds=("grads",))
        earlier = [recording.ranks[number] for number in numbers]
    except (OSError, ValueError, IndexError):
        return None
    ends = earlier[0][0], earlier[0][-1]
    is_alike = recording.kind == "grads" and all(each[-1].layout.tensors == first.layout.tensors for each in earlier)
    if not is_alike or ends[0].layout.tensors != first.layout.tensors or len(set(map(len, earlier))) > 1:
        return None
    from_start, from_end = (np.linalg.norm(record.read(0, 1) - first.read(0, 1)) for record in ends)
    return earlier if from_end < from_start else None


def _unequal_lengths(lengths: Mapping[str, int]) -> tuple[str, ...]:
    short, long = (choose(lengths, key=lengths.__getitem__) for choose in (min, max))
    text = f"the lengths are unequal: {short} has {lengths[short]} steps, and {long} {lengths[long]}."
    return (f"{text} Only the steps that all have are checked.",) if lengths[short] < lengths[long] else ()
