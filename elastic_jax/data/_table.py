"""Examples in a table: a line each, with its features, its target, and optionally its worker."""

from __future__ import annotations

import itertools
import math
import re
import unicodedata
import warnings
from pathlib import Path

import numpy as np

from elastic_jax._io import files, numerals
from elastic_jax._io.csv_tables import Column, Table
from elastic_jax.data.dataset import Dataset, as_float32, from_parts, tell_classes, with_workers

TARGET = Column(("target", "label", "labels", "class", "y"))
WORKER = Column(("worker", "client", "worker_id", "client_id"), np.int64, -(2**53), 2**53, is_optional=True)
ROW_NUMBERS = ("", "unnamed: 0", "index", "id")
TRUTH = {"false": 0.0, "true": 1.0}


def is_table(path: Path) -> bool:
    """Return whether a file begins like a table, and not like LIBSVM text."""
    try:
        text = "\n".join(line.partition("#")[0] for line in Table(path).head)
    except ValueError:  # the other reader names the format
        return False
    is_libsvm = re.search(r"^[ \t]*[-+.,\deE]+[ \t]+(qid|\d+)[ \t]*:", text, re.MULTILINE)
    return not is_libsvm and bool(re.search(rf"(?i)[,;\t]|\b({'|'.join(TARGET.names)})\b", text))


def load_path(path: Path, *, target: str | None, regression: bool | None, test_every: int | None) -> Dataset:
    """Load a table, see `data.load`."""
    table = Table(path)
    target_column = TARGET if target is None else Column((target.strip().casefold(),))
    if table.locate(target_column) is None:
        raise ValueError(
            f"{path} has no heading {' or '.join(target_column.names)}, and begins with {files.brief(table.head[0])}; "
            "name the column to predict with target= or --target"
        )

    # The features are all other columns that have a number in their first 1,000 rows.
    target_and_worker = table.find(target_column, WORKER)
    numeric_indices = {
        index
        for _, row in itertools.islice(table.rows(), 1000)
        for index, cell in enumerate(row)
        if _is_number_or_bool(cell)
    }
    other_headings = {
        index: name
        for index, name in enumerate(table.headings)
        if all(index not in column.places for column in target_and_worker)
    }
    features = {
        index: name for index, name in other_headings.items() if index in numeric_indices and name not in ROW_NUMBERS
    }
    if not features:
        raise ValueError(f"{path} has no column of numbers besides its target")
    unused = [
        name for index, name in other_headings.items() if index not in features and (name or index in numeric_indices)
    ]
    if unused:
        warnings.warn(f"{path}: the columns {files.brief(unused)} are left out, as text or row numbers", stacklevel=2)

    target_and_worker = [
        column if column.places[0] in numeric_indices else column._replace(kind=str, valid="a name")
        for column in target_and_worker
    ]
    columns = [
        *target_and_worker,
        *(Column((name,), valid="a number", places=[index]) for index, name in features.items()),
    ]
    values = table.read([column._replace(word=lambda cell: TRUTH.get(cell.lower(), math.nan)) for column in columns])
    words, ranks = np.unique(np.array(list(table.words), object), return_inverse=True)
    _warn_of_misspellings(path, words)
    targets, *workers = (
        ranks[cells] if column.kind is str else cells for column, cells in zip(target_and_worker, values, strict=False)
    )
    inputs = np.column_stack(
        [
            as_float32(f"{path}: {name}", cells)
            for name, cells in zip(features.values(), values[len(target_and_worker) :], strict=True)
        ]
    )

    targets_are_names = target_and_worker[0].kind is str
    if targets_are_names and regression:
        raise ValueError(f"regression = True, but the targets in {path} are names")
    dataset = from_parts(
        path.name,
        [inputs],
        [targets],
        test_every=test_every,
        regression=False if targets_are_names else regression,
        workers=workers[0] if workers else None,
    )
    if targets_are_names:
        return with_workers(dataset._replace(classes=words[dataset.classes]), dataset.workers)
    if regression is None:
        tell_classes(path, dataset, is_integer=True)
    return dataset


def _warn_of_misspellings(path: Path, words: np.ndarray) -> None:
    first_spellings: dict[str, str] = {}
    for word in words:
        first = first_spellings.setdefault(unicodedata.normalize("NFKC", word).casefold().strip(".*\0"), word)
        if first != word:
            warnings.warn(f"{path}: {first!r} and {word!r} look alike, but count as different names", stacklevel=3)
            return


def _is_number_or_bool(cell: str) -> bool:
    return numerals.is_number(cell) or cell.lower() in TRUTH
