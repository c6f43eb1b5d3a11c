"""Examples in a table: a line each, with its features, its target, and optionally its worker."""

from __future__ import annotations

import itertools
import math
import re
import unicodedata
import warnings
from pathlib import Path
from typing import Any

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
    wanted = TARGET if target is None else Column((target.strip().casefold(),))
    if table.locate(wanted) is None:
        raise ValueError(
            f"{path} has no heading {' or '.join(wanted.names)}, and begins with {files.brief(table.head[0])}; name "
            "the column to predict with target= or --target"
        )
    named = table.find(wanted, WORKER)
    numeric = {
        place for _, row in itertools.islice(table.rows(), 1000) for place, cell in enumerate(row) if _is_value(cell)
    }
    others = {place: name for place, name in enumerate(table.headings) if all(place not in one.places for one in named)}
    features = {place: name for place, name in others.items() if place in numeric and name not in ROW_NUMBERS}
    if not features:
        raise ValueError(f"{path} has no column of numbers besides its target")
    if unused := [name for place, name in others.items() if place not in features and (name or place in numeric)]:
        warnings.warn(f"{path}: the columns {files.brief(unused)} are left out, as text or row numbers", stacklevel=2)
    named = [one if one.places[0] in numeric else one._replace(kind=str, valid="a name") for one in named]
    columns = [*named, *(Column((name,), valid="a number", places=[place]) for place, name in features.items())]
    values = table.read([one._replace(word=lambda cell: TRUTH.get(cell.lower(), math.nan)) for one in columns])
    words, ranks = np.unique(np.array(list(table.words), object), return_inverse=True)
    _warn_of_misspellings(path, words)
    targets, *workers = (ranks[own] if one.kind is str else own for one, own in zip(named, values, strict=False))
    inputs = np.column_stack(
        [as_float32(f"{path}: {name}", own) for name, own in zip(features.values(), values[len(named) :], strict=True)]
    )
    options: dict[str, Any] = {"test_every": test_every, "workers": workers[0] if workers else None}
    if named[0].kind is not str:
        dataset = from_parts(path.name, [inputs], [targets], regression=regression, **options)
        if regression is None:
            tell_classes(path, dataset, is_integer=True)
        return dataset
    if regression:
        raise ValueError(f"regression = True, but the targets in {path} are names")
    dataset = from_parts(path.name, [inputs], [targets], regression=False, **options)
    return with_workers(dataset._replace(classes=words[dataset.classes]), dataset.workers)


def _warn_of_misspellings(path: Path, words: np.ndarray) -> None:
    firsts: dict[str, str] = {}
    for word in words:
        first = firsts.setdefault(unicodedata.normalize("NFKC", word).casefold().strip(".*\0"), word)
        if first != word:
            warnings.warn(f"{path}: {first!r} and {word!r} look alike, but count as different names", stacklevel=3)
            return


def _is_value(cell: str) -> bool:
    return numerals.is_number(cell) or cell.lower() in TRUTH
