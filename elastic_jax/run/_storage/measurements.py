"""The measurements of a run, in memory and in `metrics.csv`.

The file is only ever appended to, so a process that dies loses at most the last line. A
resumed run drops all rows after its checkpoint.
"""

from __future__ import annotations

import contextlib
import csv
import io
import json
import os
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, cast

import jax
import numpy as np

from elastic_jax._io import files
from elastic_jax.base import PyTree
from elastic_jax.metrics import Metric, Total

if TYPE_CHECKING:
    import pandas as pd


BINARY = "binary_metrics.npz"
"""File with the measurements that are not in `metrics.csv`.

It holds {metric: its steps, "metric/number of a leaf": values}.
"""


class Binary(Metric):
    """A metric with too many numbers for `metrics.csv`, such as the parameters.

    Its measurements are saved with each checkpoint.
    """


class History:
    """The measurements of each metric; with a `path` they are also written to a file."""

    def __init__(
        self,
        metrics: tuple[tuple[str, Metric], ...],
        values: dict[str, PyTree],
        *,
        num_seeds: int | None,
        path: Path | None,
        writes: bool = True,
        binary: Sequence[str] = (),
    ) -> None:
        """Start without measurements.

        `values` is {metric: tree of shapes of one measurement of one seed}. With
        `writes=False`, the file is only read, because another process writes it. The
        metrics named in `binary` go to the file `BINARY` instead.
        """
        self._metrics = dict(metrics)
        total = jax.ShapeDtypeStruct((), np.dtype(np.float64))
        self._shapes = {name: total if isinstance(metric.measure, Total) else values[name] for name, metric in metrics}
        self.num_seeds = num_seeds
        self._path = path
        self._writes = writes
        self._steps: dict[str, list[np.ndarray]] = {name: [] for name in self._metrics}
        self._values: dict[str, list[list[np.ndarray]]] = {name: [] for name in self._metrics}
        self._unwritten: list[tuple[str, np.ndarray, list[np.ndarray]]] = []

        seeds = () if num_seeds is None else (num_seeds,)
        self._binary = binary
        self._all_leaves = {
            name: [
                Leaf(label, str(leaf.dtype), (*seeds, *leaf.shape), num_seeds)
                for label, leaf in zip(labels(name, shapes), jax.tree.leaves(shapes), strict=True)
            ]
            for name, shapes in self._shapes.items()
        }
        self._leaves = {name: leaves for name, leaves in self._all_leaves.items() if name not in binary}
        self._columns = Columns(path or Path(), [*chain(*self._leaves.values())])

    def append(self, name: str, steps: np.ndarray, rows: PyTree) -> None:
        """Add the measurements of one metric at `steps` int64[m].

        `rows` is a tree of [m, ...], or of [m, S, ...] with seeds.
        """
        if not len(steps):
            return
        if isinstance(self._metrics[name].measure, Total):
            rows = self._running_totals(name, rows)
        leaves = [np.array(leaf) for leaf in jax.tree.leaves(rows)]
        self._steps[name].append(np.asarray(steps, np.int64))
        self._values[name].append(leaves)
        self._unwritten.append((name, steps, leaves))

    def flush(self) -> None:
        """Write new measurements to the file, and force them to disk."""
        if self._path is None or not self._writes or (self._binary and not self._leaves):
            self._unwritten.clear()
            return

        self._unwritten = [block for block in self._unwritten if block[0] in self._leaves]
        size = self._path.stat().st_size if self._path.exists() else 0
        text = "" if size else _csv_line(COLUMNS)
        text += "".join(_csv_rows(self._leaves[name], steps, leaves) for name, steps, leaves in self._unwritten)
        try:
            with self._path.open("a", newline="", encoding="utf-8") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:  # a full disk: remove the incomplete text, so that it can be written again
            with contextlib.suppress(OSError):
                os.truncate(self._path, size)
            raise OSError(error.errno, error.strerror, str(self._path)) from error

        if text:  # keep the binary copy up to date
            if not size:
                empty = [np.empty(0, leaf.row_dtype()) for leaf in self._columns.leaves]
                self._columns.begin(EMPTY, empty, 0, {})
            blocks = [
                (leaf.label, steps, values)
                for name, steps, leaves in self._unwritten
                for leaf, values in zip(self._leaves[name], leaves, strict=True)
            ]
            self._columns.append(size, text.encode(), blocks)
        self._unwritten.clear()

    def save_binary(self) -> None:
        """Write all measurements of the binary metrics."""
        if self._path and self._writes and self._binary:
            arrays: dict[str, Any] = {}
            for name in self._binary:
                arrays[name] = self._all_steps(name)
                for number, values in enumerate(self._concatenate_blocks(name, self._values[name])):
                    arrays[f"{name}/{number}"] = values
            files.write_shared(self._path.with_name(BINARY), lambda draft: np.savez(draft, **arrays))

    def _load_binary(self, path: Path, span: Span) -> None:
        files.is_visible(path, wait=not self._writes)
        with np.load(path) as arrays:
            for name in self._binary:
                is_kept = span.keeps(arrays[name], self._metrics[name].every)
                self._steps[name] = [arrays[name][is_kept]]
                leaves = enumerate(self._all_leaves[name])
                # the view restores bfloat16, which NumPy stores as raw bytes
                self._values[name] = [[arrays[f"{name}/{number}"][is_kept].view(leaf.dtype) for number, leaf in leaves]]

    def mark(self, done: int) -> None:
        """Note that the file ends at a checkpoint after `done` steps.

        A run can then resume without parsing the file.
        """
        if self._path is not None and self._writes:
            self._columns.save(done)

    def load(self, done: int, last: int) -> None:
        """Read back the measurements of steps 0 to `done` - 1.

        Later measurements are dropped from the file. So is a row that was measured only
        because its step was the last one, unless `last` is the same step.

        Raises:
            ValueError: another program has changed the file; it is left as it is.
            OSError: the file cannot be written.
        """
        span = Span(done, last)
        if self._path and self._binary and done:
            self._load_binary(self._path.with_name(BINARY), span)
            if not self._leaves:
                return
        if self._path is None or not files.is_visible(self._path, wait=done > 0 and not self._writes):
            return
        if self._writes:
            self._path.open("ab").close()  # report missing permissions here, not after the first steps
        if self._load_arrays(span):
            return

        columns = self._empty_columns(span)
        try:
            values, mark = read(self._path, columns, span, writes=self._writes)
        except OSError:  # on NFS, an open file is lost when the writing process replaces it, which it does once
            if self._writes or not files.is_visible(self._path, wait=True):
                raise
            columns = self._empty_columns(span)
            values, mark = read(self._path, columns, span, writes=False)
        self._continue_from([column.steps for column in columns.values()], values)
        if self._writes:
            self._columns.begin(mark, self._binary_rows(), done, {})

    def _load_arrays(self, span: Span) -> bool:
        """Do `load` from the binary arrays; return False if they differ from the file."""
        path = cast(Path, self._path)
        index = read_index(path)
        mark = None if index is None else index.saved.get(span.done)
        if index is None or mark is None or index.leaves != self._columns.leaves:
            return False
        stored = read_binary_rows(path, index, mark)
        columns = self._empty_columns(span)
        if stored is None or len(stored) != len(columns):  # two leaves share a name, which `read` reports
            return False

        resumed_rows = [
            rows[: np.count_nonzero(span.keeps(rows["step"], column.every))]
            for rows, column in zip(stored, columns.values(), strict=True)
        ]
        if span.done > span.last and _has_only_other_rows(path, mark.size, columns):
            self._writes = False  # a finished run keeps the rows that `append` has added
        if self._writes:
            os.truncate(path, mark.size)
            if tuple(map(len, resumed_rows)) != mark.counts:
                mark = truncate_table(path, mark, columns, span)
            self._columns.begin(mark, resumed_rows, span.done, index.saved)
        values = list(map(Leaf.unpack, index.leaves, resumed_rows))
        self._continue_from([rows["step"].copy() for rows in resumed_rows], values)
        return True

    def _empty_columns(self, span: Span) -> dict[str, Column]:
        """Return an empty column for each leaf, by name."""
        return {
            leaf.label: Column(leaf, self._metrics[name].every, span)
            for name, leaves in self._leaves.items()
            for leaf in leaves
        }

    def _continue_from(self, steps: list[np.ndarray], values: list[np.ndarray]) -> None:
        """Continue from these measurements of each leaf."""
        first = 0
        for name, leaves in self._leaves.items():
            if leaves and len(steps[first]):
                self._steps[name] = [steps[first]]
                self._values[name] = [values[first : first + len(leaves)]]
            first += len(leaves)

    def read(self) -> dict[str, tuple[np.ndarray, PyTree]]:
        """Return {metric: (steps int64[m], tree of [m, ...] or [S, m, ...])}."""
        return {name: (self._all_steps(name), self._blocks_to_tree(name, self._values[name])) for name in self._metrics}

    def news(self) -> dict[str, tuple[np.ndarray, PyTree]]:
        """Return the measurements since the last `flush`, in the form of `read`.

        Metrics without new measurements are left out.
        """
        news = {}
        for name in dict.fromkeys(block[0] for block in self._unwritten):
            _, steps, values = zip(*(block for block in self._unwritten if block[0] == name), strict=True)
            news[name] = np.concatenate(steps), self._blocks_to_tree(name, list(values))
        return news

    def _running_totals(self, name: str, pairs: Any) -> np.ndarray:
        """Return running totals, float64[m] or [m, S], from the measured increments."""
        added: np.ndarray = np.add(*(np.asarray(part, np.float64) for part in pairs))
        if self._values[name]:
            added[0] += self._values[name][-1][0][-1]
        return np.cumsum(added, axis=0)

    def _binary_rows(self) -> list[np.ndarray]:
        """Return all measurements of each leaf in the format of the binary arrays."""
        return [
            leaf.pack(self._all_steps(name), values)
            for name, leaves in self._leaves.items()
            for leaf, values in zip(leaves, self._concatenate_blocks(name, self._values[name]), strict=True)
        ]

    def _all_steps(self, name: str) -> np.ndarray:
        return np.concatenate([np.empty(0, np.int64), *self._steps[name]])

    def _concatenate_blocks(self, name: str, blocks: list[list[np.ndarray]]) -> list[np.ndarray]:
        """Return each leaf of a metric over all blocks, [m, ...] or [m, S, ...]."""
        empty = [np.empty((0, *leaf.shape), leaf.dtype) for leaf in self._all_leaves[name]]
        return [np.concatenate(parts) for parts in zip(empty, *blocks, strict=True)]

    def _blocks_to_tree(self, name: str, blocks: list[list[np.ndarray]]) -> PyTree:
        leaves = [
            leaf if self.num_seeds is None else np.moveaxis(leaf, 1, 0)
            for leaf in self._concatenate_blocks(name, blocks)
        ]
        return jax.tree.unflatten(jax.tree.structure(self._shapes[name]), leaves)


# The text format of the measurements, and its conversion to arrays and data frames.
#
# `metrics.csv` has the columns step, seed, metric, entry, value, and one number a row, with as many digits as identify
# it. `metric` is the name of a metric, or e.g. 'evaluate.test_accuracy' if the metric returns a tree.

COLUMNS = ["step", "seed", "metric", "entry", "value"]

Curves: TypeAlias = dict[str, tuple[np.ndarray, np.ndarray]]
"""{metric: (steps int64[m], values [S, m, e])}.

A measurement has e entries. Without seeds, S = 1.
"""


def labels(name: str, tree: PyTree) -> list[str]:
    """Return one name for each leaf of the tree that a metric returns."""
    keys = [jax.tree_util.keystr(path, simple=True, separator=".") for path, _ in jax.tree.leaves_with_path(tree)]
    return [f"{name}.{key}" if key else name for key in keys]


def of_history(history: Mapping[str, tuple[np.ndarray, PyTree]], *, has_seeds: bool) -> Curves:
    """Convert `Result.history` to one curve for each leaf."""
    curves: Curves = {}
    for name, (steps, tree) in history.items():
        for label, leaf in zip(labels(name, tree), jax.tree.leaves(tree), strict=True):
            values = np.asarray(leaf if has_seeds else [leaf])
            curves[label] = steps, values.reshape(len(values), len(steps), -1)
    return curves


def stored_labels(path: Path, name: str) -> list[str]:
    """Return the labels of a metric's leaves in a file, without the metric's name.

    The list is empty if the metric does not have any rows.
    """
    metric_rows = (row for row in rows(path) if row[2].startswith(f"{name}.")) if path.exists() else ()
    first_measurement = takewhile(lambda row: row[:2] == ["0", "0"], metric_rows)
    return list(dict.fromkeys(row[2].removeprefix(f"{name}.") for row in first_measurement))


def rows(path: Path, *, start: int = 0) -> Iterator[list[str]]:
    """Yield the rows of a file, except for an incomplete last line.

    A process may still be writing that line, or may have died while writing it.

    Args:
        path: the path of `metrics.csv`.
        start: the byte to begin at: 0, or the beginning of a row.

    Raises:
        ValueError: another program has changed the file.
    """
    with path.open(newline="", encoding="utf-8") as file:
        file.seek(start)
        parsed = csv.reader(line for line in file if line.endswith("\n"))
        try:
            for number, row in enumerate(filter(None, parsed), 1 if start == 0 else 2):
                if number == 1:
                    if row != COLUMNS:
                        raise changed(path, f"begins with {','.join(row)!r} and not with {','.join(COLUMNS)!r}")
                elif len(row) != len(COLUMNS) or not (row[0].isdecimal() and row[1].isdecimal() and row[3].isdecimal()):
                    raise changed(path, f"has {','.join(row)!r} in line {number}, which is not a measurement")
                else:
                    yield row
        except UnicodeDecodeError as error:
            raise changed(path, f"is not UTF-8 text ({error})") from error


def changed(path: Path, found: str) -> ValueError:
    """Return the error for a file that another program changed as `found` describes."""
    return ValueError(f"{path} {found}: another program has changed it. Restore it, or start the run in another folder")


def of_file(path: Path, *, start: int = 0) -> Curves:
    """Read the curves of a file, leaving out a last step that is partly written.

    Args:
        path: the path of `metrics.csv`.
        start: the byte to begin at, as in `rows`.

    Raises:
        ValueError: another program has changed the file.
    """
    columns: dict[str, tuple[array[int], array[float]]] = {}
    num_seeds = 1
    for step, seed, label, entry, value in rows(path, start=start):
        flat_indices, values = columns.setdefault(label, (array("q"), array("d")))
        num_seeds = max(num_seeds, int(seed) + 1)
        flat_indices.extend((int(step), int(seed), int(entry)))
        try:
            values.append(float(value))
        except ValueError as error:
            raise changed(path, f"has {value!r} for {label} at step {step}, which is not a number") from error

    curves: Curves = {}
    for label, (flat_indices, values) in columns.items():
        indices = np.asarray(flat_indices).reshape(-1, 3)  # step, seed, entry
        steps, counts = np.unique(indices[:, 0], return_counts=True)
        num_entries = int(indices[:, 2].max()) + 1
        is_whole = counts == num_seeds * num_entries
        if not is_whole[:-1].all():
            raise changed(path, f"has {counts[~is_whole][0]} rows of {label} at step {steps[~is_whole][0]}")
        in_whole_step = is_whole[np.searchsorted(steps, indices[:, 0])]
        indices = indices[in_whole_step]
        numbers = np.asarray(values)[in_whole_step]
        order = np.lexsort(indices.T[[2, 0, 1]])  # by seed, then step, then entry
        curves[label] = steps[is_whole], numbers[order].reshape(num_seeds, -1, num_entries)
    return curves


def _has_only_other_rows(path: Path, start: int, labels: Iterable[str]) -> bool:
    """Return whether a file has rows from byte `start` on, and none is of these metrics."""
    with path.open("rb") as file:
        file.seek(start)
        tail = file.read(2**16)  # further rows are few, and come first
    return tail.endswith(b"\n") and not any(f",{label},".encode() in tail for label in labels)


def append(path: Path, curves: Curves) -> None:
    """Append the curves of further metrics to a file, but not to its binary arrays."""
    text = ""
    for label, (steps, values) in curves.items():
        leaf = Leaf(label, str(values.dtype), values.shape[::2], len(values))
        text += _csv_rows([leaf], steps, [np.moveaxis(values, 1, 0)])
    with path.open("a", newline="", encoding="utf-8") as file:
        file.write(text)


def frame(curves: Curves, points: Sequence[Mapping[str, Any]] = ({},)) -> pd.DataFrame:
    """Return a data frame with the columns of `metrics.csv` and one number a row.

    Args:
        curves: all seeds of the first point, then all seeds of the second, and so on.
        points: {name: value} of each point of a sweep; each name becomes a column.
    """
    import pandas as pd  # slow to import and rarely needed

    parts = []
    for label, (steps, values) in curves.items():
        lanes, step_indices, entries = np.indices(values.shape).reshape(3, -1)
        num_seeds = len(values) // len(points)
        columns = {name: pd.Series([point[name] for point in points]).array[lanes // num_seeds] for name in points[0]}
        columns |= {"step": steps[step_indices], "seed": lanes % num_seeds, "metric": label, "entry": entries}
        parts.append(pd.DataFrame({**columns, "value": values.reshape(-1)}))
    return pd.concat(parts, ignore_index=True) if parts else pd.DataFrame(columns=[*points[0], *COLUMNS])


# A binary copy of the numbers in `metrics.csv`, so that resuming or plotting a run does not have to parse text.
#
# RUN_DIR/metrics.arrays/0, 1, ...    one file for each leaf of a metric: for each measurement its step and its values
# RUN_DIR/metrics.arrays/index.json   describes the leaves, and has marks: positions up to which text and arrays match
#
# If the two differ, the text is right. The index has a checksum of the text; if it does not match, the text is parsed.
# So this folder may be deleted, and writing it does not wait for the disk.

FOLDER = "metrics.arrays"
INDEX = "index.json"
FORMAT = 1
PIECE = 2**24
"""Number of bytes to read at a time."""
NUM_KEPT = 4
"""Number of checkpoints whose marks are kept."""


class Leaf(NamedTuple):
    """An array that a metric measures: a leaf of the tree that it returns."""

    label: str
    dtype: str
    shape: tuple[int, ...]
    """Shape of one measurement, with the seed axis first if the run has seeds."""
    num_seeds: int | None

    def row_dtype(self) -> np.dtype[Any]:
        """Return the dtype of a binary row: a step and the bytes of its values."""
        size = np.dtype(self.dtype).itemsize * int(np.prod(self.shape))
        return np.dtype([("step", np.int64), ("bytes", np.uint8, (size,))])

    def pack(self, steps: np.ndarray, values: np.ndarray) -> np.ndarray:
        """Convert steps [m] and values [m, ...] to rows [m] of the binary file."""
        rows = np.empty(len(steps), self.row_dtype())
        rows["step"] = steps
        content = values.astype(self.dtype, copy=False).tobytes()
        rows["bytes"] = np.frombuffer(content, np.uint8).reshape(rows["bytes"].shape)
        return rows

    def unpack(self, rows: np.ndarray) -> np.ndarray:
        """Return the values that `pack` was called with."""
        values: np.ndarray = np.frombuffer(rows["bytes"].tobytes(), np.dtype(self.dtype))
        return values.reshape(len(rows), *self.shape).copy()


class Mark(NamedTuple):
    """A position up to which the table `metrics.csv` and the binary arrays agree."""

    size: int
    """Length of the table, in bytes."""
    checksum: int
    """CRC-32 of the table."""
    tail: int
    """Byte at which the rows of the last steps begin.

    All earlier rows were due by the cadence of their metric.
    """
    tail_checksum: int
    """CRC-32 of the table before `tail`."""
    step: int
    """The last step in the table."""
    counts: tuple[int, ...]
    """Number of measurements of each leaf."""
    checksums: tuple[int, ...]
    """CRC-32 of the binary rows of each leaf."""


EMPTY = Mark(0, 0, 0, 0, -1, (), ())


class Index(NamedTuple):
    """The contents of `index.json`."""

    leaves: tuple[Leaf, ...]
    newest: Mark
    saved: dict[int, Mark]
    """{steps taken: mark} of the newest checkpoints."""


class Columns:
    """Writer of the binary arrays, which grow with the table."""

    def __init__(self, table: Path, leaves: Sequence[Leaf]) -> None:
        """Prepare for a table; nothing is written yet."""
        self._folder = table.parent / FOLDER
        self.leaves = tuple(leaves)
        self._labels = [leaf.label for leaf in leaves]
        self._saved: dict[int, Mark] = {}
        self._newest: Mark | None = None

    def begin(self, newest: Mark, rows: Sequence[np.ndarray], done: int, saved: Mapping[int, Mark]) -> None:
        """Continue from a table that ends after `done` steps.

        Args:
            newest: the end of the table. Its counts and checksums are ignored.
            rows: all measurements of each leaf.
            done: the number of steps taken.
            saved: the marks of earlier checkpoints, if the files already begin with
                `rows`. If `saved` is empty, all rows are written.
        """
        checksums = tuple(zlib.crc32(leaf_rows.tobytes()) for leaf_rows in rows)
        self._newest = newest._replace(counts=tuple(map(len, rows)), checksums=checksums)
        self._saved = {step: mark for step, mark in saved.items() if step < done}
        try:
            self._folder.mkdir(exist_ok=True)
            for number, leaf_rows in enumerate(rows):
                path = self._folder / str(number)
                if not saved:
                    leaf_rows.tofile(path)
                os.truncate(path, leaf_rows.nbytes)
        except OSError:
            self._remove_index()
        self.save(done)

    def append(self, size: int, text: bytes, blocks: Sequence[tuple[str, np.ndarray, np.ndarray]]) -> None:
        """Add the rows that were appended to a table of `size` bytes.

        The rows are given both as `text` and as `blocks` of (label, steps, values).
        """
        mark = self._newest
        if mark is None or mark.size != size:
            self._remove_index()
            return

        counts = list(mark.counts)
        checksums = list(mark.checksums)
        step = mark.step
        try:
            for label, steps, values in blocks:
                number = self._labels.index(label)
                rows = self.leaves[number].pack(steps, values).tobytes()
                with (self._folder / str(number)).open("ab") as file:
                    file.write(rows)
                counts[number] += len(steps)
                checksums[number] = zlib.crc32(rows, checksums[number])
                step = max(step, int(steps[-1]))
        except OSError:  # a full disk
            self._remove_index()
            return

        table_checksum = zlib.crc32(text, mark.checksum)
        self._newest = Mark(
            size + len(text), table_checksum, size, mark.checksum, step, tuple(counts), tuple(checksums)
        )
        self._write_index()

    def save(self, done: int) -> None:
        """Mark the current end of the table as a checkpoint after `done` steps."""
        if self._newest is not None:
            self._saved = dict(sorted({**self._saved, done: self._newest}.items())[-NUM_KEPT:])
            self._write_index()

    def _write_index(self) -> None:
        record = {
            "format": FORMAT,
            "leaves": [leaf._asdict() for leaf in self.leaves],
            "newest": self._newest and self._newest._asdict(),
            "saved": {done: mark._asdict() for done, mark in self._saved.items()},
        }
        draft = self._folder / f"{INDEX}.tmp"
        try:
            draft.write_text(json.dumps(record), encoding="utf-8")
            draft.replace(self._folder / INDEX)
        except OSError:
            self._remove_index()

    def _remove_index(self) -> None:
        """Remove the index, so that later reads parse the table."""
        self._newest = None
        with contextlib.suppress(OSError):
            (self._folder / INDEX).unlink()


def read_index(table: Path) -> Index | None:
    """Return the index of the binary arrays; None if it does not match the table.

    The table may have further rows at its end. Table and index are written one after
    the other, and in between a process can die, or another process can read.
    """
    try:
        record = json.loads((table.parent / FOLDER / INDEX).read_text(encoding="utf-8"))
        leaves = tuple(Leaf(**_lists_to_tuples(leaf)) for leaf in record["leaves"])
        newest = Mark(**_lists_to_tuples(record["newest"]))
        saved = {int(done): Mark(**_lists_to_tuples(mark)) for done, mark in record["saved"].items()}
        if record["format"] != FORMAT or _checksum(table, newest.size) != newest.checksum:
            return None
        if any(int(row[0]) <= newest.step for row in rows(table, start=newest.size)):
            return None
        return Index(leaves, newest, saved)
    except (OSError, ValueError, KeyError, TypeError):
        return None


def curves(table: Path) -> Curves | None:
    """Return the curves of a table from the binary arrays, as `of_file` does from text.

    The result is None if the text has to be parsed.
    """
    index = read_index(table)
    stored = None if index is None else read_binary_rows(table, index, index.newest)
    if index is None or stored is None:
        return None
    curves_by_label: Curves = {}
    for leaf, rows in zip(index.leaves, stored, strict=True):
        values = leaf.unpack(rows).astype(np.float64).reshape(len(rows), leaf.num_seeds or 1, -1)
        if values.size:
            curves_by_label[leaf.label] = rows["step"].copy(), np.moveaxis(values, 1, 0)

    # rows that are not in the arrays: another process is writing them, or an earlier version has, which has no arrays
    for label, (steps, values) in of_file(table, start=index.newest.size).items():
        before = curves_by_label.get(label)
        if all(leaf.label != label for leaf in index.leaves):  # added by `append`
            curves_by_label[label] = steps, values
        elif before is not None and before[1].shape[::2] == values.shape[::2]:  # otherwise the step is incomplete
            curves_by_label[label] = np.append(before[0], steps), np.append(before[1], values, axis=1)
    return curves_by_label


def read_binary_rows(table: Path, index: Index, mark: Mark) -> list[np.ndarray] | None:
    """Return the rows of each leaf up to a mark; None if they do not match its checksums."""
    leaf_rows = []
    for number, (leaf, count, checksum) in enumerate(zip(index.leaves, mark.counts, mark.checksums, strict=True)):
        try:
            rows = np.fromfile(table.parent / FOLDER / str(number), leaf.row_dtype(), count)
        except (OSError, ValueError):
            return None
        if len(rows) != count or zlib.crc32(rows.tobytes()) != checksum:
            return None
        leaf_rows.append(rows)
    return leaf_rows


def end_mark(table: Path, tail: int, step: int) -> Mark:
    """Return the mark at the end of a rewritten table, without counts.

    `tail` is -1 if the last step does not have any rows.
    """
    size = table.stat().st_size
    tail = size if tail < 0 else tail
    return Mark(size, _checksum(table, size) or 0, tail, _checksum(table, tail) or 0, step, (), ())


def read_pieces(path: Path, size: int) -> Iterator[bytes]:
    """Yield a file's first `size` bytes in pieces, or all of it if it is shorter."""
    with path.open("rb") as file:
        while size and (piece := file.read(min(size, PIECE))):
            yield piece
            size -= len(piece)


def _lists_to_tuples(record: Mapping[str, Any]) -> dict[str, Any]:
    return {name: tuple(value) if isinstance(value, list) else value for name, value in record.items()}


def _checksum(path: Path, size: int) -> int | None:
    """Return the CRC-32 of the first `size` bytes; None if the file is shorter."""
    checksum = 0
    for piece in read_pieces(path, size):
        checksum = zlib.crc32(piece, checksum)
        size -= len(piece)
    return None if size else checksum


# Writing `metrics.csv`, and parsing it where the binary arrays do not match.

END = "\r\n"
"""The line ending that `csv` writes."""


def _csv_line(row: Sequence[str]) -> str:
    """Return a row as text."""
    text = io.StringIO(newline="")
    csv.writer(text).writerow(row)
    return text.getvalue()


def _csv_rows(leaves: Sequence[Leaf], steps: np.ndarray, values: Sequence[np.ndarray]) -> str:
    """Return one metric's measurements as text, by step, seed, leaf and entry."""
    num_seeds = (leaves[0].num_seeds or 1) if leaves else 1
    plain = [leaf.astype(np.int8) if leaf.dtype == bool else leaf for leaf in values]
    tables = [leaf.reshape(len(steps), num_seeds, -1) for leaf in plain]
    prefixes = [
        _csv_line([str(seed), leaf.label, str(entry), ""]).removesuffix(END)
        for seed in range(num_seeds)
        for leaf, table in zip(leaves, tables, strict=True)
        for entry in range(table.shape[2])
    ]
    numbers = [table.tolist() for table in tables]

    lines = []
    for row, step in enumerate(steps.tolist()):
        entries = chain.from_iterable(table[row][seed] for seed in range(num_seeds) for table in numbers)
        lines += [f"{step},{prefix}{number!r}{END}" for prefix, number in zip(prefixes, entries, strict=True)]
    return "".join(lines)


class Span(NamedTuple):
    """The rows of a table that belong to a resumed run."""

    done: int
    """Steps taken before the run resumes."""
    last: int
    """The last step of the resumed run, at which every metric is measured."""

    def keeps(self, step: Any, every: int) -> Any:
        """Return whether a measurement was due by its cadence or is at the last step.

        Only such measurements are kept, and only if their step has been taken.
        """
        return (step < self.done) & ((step % every == 0) | (step == self.last))


class Column:
    """The measurements under one name.

    Each is stored at its index, so that rows may come in any order.
    """

    def __init__(self, leaf: Leaf, every: int, span: Span) -> None:
        """Allocate room for every measurement that the table may have."""
        self.leaf = leaf
        self.every = every
        self.steps = np.arange(0, span.done, every, dtype=np.int64)
        self._num_due = len(self.steps)
        if span.last < span.done and span.last % every:
            self.steps = np.append(self.steps, span.last)
        self._num_seeds = leaf.num_seeds or 1
        self._num_entries = int(np.prod(leaf.shape)) // self._num_seeds
        size = len(self.steps) * self._num_seeds * self._num_entries
        self._values = np.empty(size, leaf.dtype)
        self._counts = np.zeros(size, np.int8)
        self._parse: Callable[[str], Any] = int if self._values.dtype.kind in "iub" else float

    def put(self, path: Path, row: Sequence[str], step: int) -> None:
        """Store the number of a row."""
        seed = int(row[1])
        entry = int(row[3])
        step_index = self._num_due if step % self.every else step // self.every
        try:
            if seed >= self._num_seeds or entry >= self._num_entries:
                raise IndexError
            index = (step_index * self._num_seeds + seed) * self._num_entries + entry
            self._values[index] = self._parse(row[4])
        except (IndexError, ValueError) as error:
            raise changed(path, f"has {','.join(row)!r}, which is not a measurement of this run") from error
        if self._counts[index] < 2:  # more could overflow int8
            self._counts[index] += 1

    def complete_values(self, path: Path) -> np.ndarray:
        """Return all values, [m, ...].

        A `ValueError` is raised unless each value was stored exactly once.
        """
        counts = self._counts.reshape(len(self.steps), -1)
        if len(self.steps) > self._num_due and not counts[-1].any():
            self.steps = self.steps[:-1]
            counts = counts[:-1]
        if np.any(counts != 1):
            step, number = np.argwhere(counts != 1)[0]
            count = "twice" if counts[step, number] else "no"
            raise changed(path, f"has {count} {self.leaf.label} of step {self.steps[step]}")
        return self._values[: counts.size].reshape(len(self.steps), *self.leaf.shape)


def read(path: Path, columns: Mapping[str, Column], span: Span, *, writes: bool) -> tuple[list[np.ndarray], Mark]:
    """Parse the table; return the values of each column and the end of the table.

    If this process `writes`, rows that do not belong to the resumed run are removed
    from the file.

    Raises:
        ValueError: another program has changed the file; it is left as it is.
    """
    draft = path.with_suffix(".tmp")
    try:
        with (draft if writes else Path(os.devnull)).open("w", newline="", encoding="utf-8") as file:
            tail = -1
            write = csv.writer(file).writerow
            write(COLUMNS)
            for row in rows(path):
                column = columns.get(row[2])
                step = int(row[0])
                if column is None or not span.keeps(step, column.every):
                    continue
                if step == span.done - 1 and tail < 0:
                    file.flush()
                    tail = os.fstat(file.fileno()).st_size
                column.put(path, row, step)
                write(row)
            file.flush()
            if writes:
                os.fsync(file.fileno())
        values = [column.complete_values(path) for column in columns.values()]
        if writes:
            draft.replace(path)
    finally:
        if writes:
            draft.unlink(missing_ok=True)
    return values, end_mark(path, tail, span.done - 1)


def truncate_table(path: Path, mark: Mark, columns: Mapping[str, Column], span: Span) -> Mark:
    """Drop the rows after a mark, and the rows of the last steps that are not kept.

    The result is the mark at the new end of the table.
    """
    tail_rows = [row for row in rows(path, start=mark.tail) if span.keeps(int(row[0]), columns[row[2]].every)]
    draft = path.with_suffix(".tmp")
    with draft.open("wb") as file:
        file.writelines(read_pieces(path, mark.tail))
        header = [] if mark.tail else [COLUMNS]
        file.write("".join(map(_csv_line, header + tail_rows)).encode())
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
    return end_mark(path, mark.tail, span.done - 1)
