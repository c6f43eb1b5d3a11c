"""The views and gradients of a recorded job, read one step at a time: from `Recorder`, or from `numpy.savez`."""

import math
import zipfile
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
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
    """{parameter: the flat indices of its sample, None for all}; None if the file does not say."""
    read: Callable[[], Iterator[tuple[np.ndarray, ...]]]
    """Yields the views and the gradients of each step, [k, d]."""
    warnings: tuple[str, ...] = ()

    @property
    def is_sample(self) -> bool:
        """True if entries are known to be left out."""
        return any((self.entries or {}).values())

    def zeros(self) -> Any:
        """Return parameters with the recorded entries. A sample keeps the number of axes, which masks may ask for."""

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


def load(source: str | Path | Mapping[str, Any]) -> Job:
    """Open the folder of `Recorder`, or one of its files; a file of `numpy.savez`; or arrays by name."""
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
    ranks = recording.ranks
    first = ranks[0][0]
    for other, *_ in ranks:
        for key, field in (("shapes", "shape"), ("entries", "entries")):
            ours, theirs = (
                {name: getattr(tensor, field) for name, tensor in record.layout.tensors.items()}
                for record in (first, other)
            )
            if ours != theirs:
                raise ValueError(f"{other.path} and {first.path} differ in `{key}`; they must be of the same job")
    tensors = first.layout.tensors

    def read() -> Iterator[tuple[np.ndarray, ...]]:
        for records in zip(*ranks, strict=False):
            yield tuple(np.stack([each.read()[:, each.layout.columns(list(tensors))] for each in records], axis=1))

    lengths = {records[-1].path.name: len(records) for records in ranks}
    shapes = {name: tensor.shape for name, tensor in tensors.items()}
    entries = {name: tensor.entries for name, tensor in tensors.items()}
    warnings = (*recording.warnings, *_unequal_lengths(lengths))
    return Job(min(lengths.values()), len(ranks), shapes, entries, read, warnings)


def _unequal_lengths(lengths: Mapping[str, int]) -> tuple[str, ...]:
    short, long = (choose(lengths, key=lengths.__getitem__) for choose in (min, max))
    text = f"the lengths are unequal: {short} has {lengths[short]} steps, and {long} {lengths[long]}."
    return (f"{text} Only the steps that all have are checked.",) if lengths[short] < lengths[long] else ()
