"""Load a data set from a table with one example per line.

A line holds the features of the example, its target, and optionally its worker.
"""

from __future__ import annotations

import math
import re
import unicodedata
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._io import files, units
from elastic_jax._io.csv_tables import Column, Table
from elastic_jax._reports.console import print_line
from elastic_jax.data import _columns, _preparation
from elastic_jax.data._columns import Survey
from elastic_jax.data.dataset import Dataset, as_float32, from_parts, refuse_unclear_targets

TARGET = Column(("target", "label", "labels", "class", "y"))
WORKER = Column(("worker", "client", "worker_id", "client_id"), np.int64, -(2**53), 2**53, is_optional=True)
ROW_NUMBERS = ("", "unnamed: 0", "index", "id")
SURVEYED_ROWS = 1000
"""Without `prepare`, a column is a feature if a number occurs in this many first rows."""
PREPARE = "--prepare (prepare=True in Python)"
REMEDY = f"{PREPARE} fills gaps, encodes categories and leaves out identifiers; --drop (drop=) leaves out any column"
ADD_HEADINGS = "If the table has no headings, add a first line such as a,b,c,target"


def is_table(path: Path) -> bool:
    """Return whether a file begins like a table, and not like LIBSVM text."""
    try:
        text = "\n".join(line.partition("#")[0] for line in Table(path).head)
    except ValueError:  # the other reader names the format
        return False
    is_libsvm = re.search(r"^[ \t]*[-+.,\deE]+[ \t]+(qid|\d+)[ \t]*:", text, re.MULTILINE)
    return not is_libsvm and bool(re.search(rf"(?i)[,;\t]|\b({'|'.join(TARGET.names)})\b", text))


def load_path(
    path: Path,
    *,
    regression: bool | None,
    test_every: int | None,
    target: str | None = None,
    prepare: bool = False,
    drop: Sequence[str] = (),
) -> Dataset:
    """Load a table, see `data.load`."""
    table = Table(path)
    predicted, owners, others = _assign_roles(table, target, drop, None if prepare else SURVEYED_ROWS)
    features = others if prepare else _numeric_features(path, predicted, others)
    targets, *cells = _read(table, predicted, owners, features, prepare)

    is_known = np.isfinite(targets)
    has_names = targets.dtype.kind == "i"
    if has_names:
        if regression:
            raise ValueError(f"regression = True, but the targets in {path} are names")
        missing = [index for word, index in table.words.items() if word.lower() in _columns.MISSING]
        is_known = ~np.isin(targets, [-1, *missing])
    unknown = units.as_count(np.sum(~is_known), "line")
    if prepare:
        if not is_known.any():
            raise ValueError(f"{path} has no value in {predicted.heading!r}, the column to predict")
        targets, *cells = (column[is_known] for column in (targets, *cells))
    elif not is_known.all():
        raise ValueError(
            f"{path}: the target {predicted.heading!r} seems to be missing in {unknown}; {PREPARE} leaves them out. "
            "If such a cell names a class, give that class another name"
        )

    # Classes and workers with names are numbered in alphabetical order.
    words, ranks = np.unique(np.array(list(table.words), object), return_inverse=True)
    workers = cells.pop(0) if owners else None
    if has_names:
        _refuse_misspellings(table, predicted, targets)
        targets = ranks[targets]
    if owners and not owners[0].counts["number"]:
        _refuse_misspellings(table, owners[0], workers)
        workers = ranks[workers]

    # The row numbers are split first, since features are fitted on the training part.
    split = from_parts(
        path.name,
        [np.arange(len(targets))],
        [targets],
        test_every=test_every,
        regression=False if has_names else regression,
        workers=workers,
    )
    if regression is None and not has_names:
        refuse_unclear_targets(path, split)
    if prepare:
        print_line(f"{path}, prepared on its {len(split.train_inputs)} training examples:")
        print_line(f"  {predicted.heading}: predicted" + ("" if is_known.all() else f"; {unknown} without it left out"))
        for column in owners:
            print_line(f"  {column.heading}: the owner of each example")
        for name in drop:
            print_line(f"  {name}: left out, as asked")
    inputs = _stack_features(table, features, cells, targets, split.train_inputs if prepare else None)
    dataset = split._replace(
        train_inputs=inputs[split.train_inputs],
        test_inputs=inputs[split.test_inputs],
        classes=words[split.classes] if has_names else split.classes,
    )
    return dataset._replace(workers=split.workers, target_name=predicted.heading)


def _assign_roles(
    table: Table, target: str | None, drop: Sequence[str], num_rows: int | None
) -> tuple[Survey, list[Survey], list[Survey]]:
    """Return the target column, the worker column if any, and the other columns.

    The columns in `drop` are left out.
    """
    dropped = {name.strip().casefold() for name in drop}
    names = TARGET.names if target is None else (target.strip().casefold(),)
    target_column = Column(tuple(name for name in names if name not in dropped))
    if not target_column.names:
        raise ValueError(f"drop has {target!r}, which is the column to predict")
    if table.locate(target_column) is None:
        raise ValueError(
            f"{table.path} has no heading {' or '.join(target_column.names)}, and begins with "
            f"{files.brief(table.head[0])}; name the column to predict with target= or --target. {ADD_HEADINGS}"
        )
    places = [column.places[0] for column in table.find(target_column, WORKER)]
    for name in dropped:
        arguments.one_of("column in drop", name, table.headings)

    columns = _columns.survey(table, num_rows)
    predicted = columns[places[0]]
    if _columns.lacks_headings(columns, predicted):
        raise ValueError(
            f"{table.path}: the first line that is read, line {table.top}, looks like an example, and not like "
            f"headings. {ADD_HEADINGS}; otherwise give column {predicted.index + 1}, {predicted.heading!r}, a heading "
            "that is not like its cells"
        )
    # Spreadsheets save empty columns beside a table.
    kept = [
        column
        for column in columns
        if column.heading.casefold() not in dropped and (column.heading or column.counts.keys() - {"gap"})
    ]
    owners = [column for column in kept if column.index in places[1:]]
    return predicted, owners, [column for column in kept if column.index not in places]


def _numeric_features(path: Path, predicted: Survey, others: list[Survey]) -> list[Survey]:
    """Return the columns that have a number, and warn of the rest."""
    features = []
    unused = []
    for column in others:
        if column.counts["number"] and column.heading.casefold() not in ROW_NUMBERS:
            features.append(column)
        else:
            unused.append(files.brief(column.heading))
    if not features:
        raise ValueError(f"{path} has no column of numbers besides its target; {PREPARE} encodes categories")
    if unused:
        warnings.warn(
            f"{path}: the columns [{', '.join(unused)}] are left out, as text or row numbers: {len(unused)} of the "
            f"{len(others)} from which {predicted.heading!r} could be predicted. {REMEDY}",
            stacklevel=3,
        )
    return features


def _read(
    table: Table, predicted: Survey, owners: list[Survey], features: list[Survey], prepare: bool
) -> list[np.ndarray]:
    """Return the cells [m] of these columns: numbers, or indices into `table.words`.

    With `prepare`, a gap in a numeric column is -inf, and an empty cell in a text
    column is -1.
    """

    def describe(column: Survey, is_numeric: object, gaps: Sequence[str] | None) -> Column:
        """Return how to read a column. The cells in `gaps`, or all text if None, are gaps."""

        def convert(cell: str) -> float:
            gap = -math.inf if is_numeric else -1
            return _columns.TRUTH.get(cell.lower(), gap if gaps is None or cell.lower() in gaps else math.nan)

        valid = "a number" if is_numeric else "a name"
        if not prepare:
            valid += f". {REMEDY}"
        kind = np.float64 if is_numeric else str
        return Column((column.heading,), kind, -math.inf, valid=valid, word=convert, places=[column.index])

    surveys = [predicted, *owners, *features]
    if prepare:
        _columns.refuse_slipped_line(table, surveys)
    target_has_numbers = predicted.counts["number"] > (predicted.counts["text"] if prepare else 0)
    columns = [describe(predicted, target_has_numbers, _columns.GAPS if prepare else ())]
    for owner in owners:
        column = WORKER._replace(places=[owner.index], word=describe(owner, True, ()).word)
        columns.append(column if owner.counts["number"] else column._replace(kind=str, valid="a name"))
    columns += [
        describe(feature, _preparation.has_quantities(feature), None) if prepare else describe(feature, True, ())
        for feature in features
    ]
    table.min_cells = 1 + max(survey.index for survey in surveys)

    # If a number has slipped into a column of text, the reader would blame the first line.
    for survey, column in zip(surveys, columns, strict=True):
        if column.kind is not str and survey.counts["text"] > survey.counts["number"]:
            line, cell = survey.firsts["number"]
            raise ValueError(
                f"{table.path}, line {line}: {survey.heading} = {files.brief(cell)} is a number, but most of that "
                f"column is text. If the line has slipped, mend it. Otherwise: {REMEDY}"
            )
    return table.read(columns)


def _stack_features(
    table: Table, features: list[Survey], cells: list[np.ndarray], targets: np.ndarray, train_rows: np.ndarray | None
) -> np.ndarray:
    """Stack the columns into features float32[m, d].

    With `train_rows`, each column is first prepared by transformers fitted on these
    rows, and the function prints what was done.
    """
    path = table.path
    words = list(table.words)
    blocks = []
    for column, values in zip(features, cells, strict=True):
        has_numbers = train_rows is None or _preparation.has_quantities(column)
        counts_lines = has_numbers and _columns.are_row_numbers(column.heading, values, targets)
        if train_rows is None and counts_lines:
            raise ValueError(
                f"{path}: {column.heading!r} counts the lines, so in a sorted table it gives the target away. "
                f"{REMEDY}. If it is a feature, give it a heading that says what it measures, and shuffle the lines"
            )
        if train_rows is None:
            blocks.append(as_float32(f"{path}: {column.heading}", values))
            continue

        if not has_numbers:
            _preparation.refuse_unread_quantities(path, column, [words[i] for i in np.unique(values) if i >= 0])
        if counts_lines:
            block, action = None, "left out: it counts the lines"
        else:
            block, action = _preparation.to_features(column, values, train_rows)
        print_line(f"  {column.heading or f'column {column.index + 1}'}: {action}")
        if block is not None:
            blocks.append(block)
    if not blocks:
        raise ValueError(f"{path} has no column left to predict from")
    return np.column_stack(blocks)


def _refuse_misspellings(table: Table, column: Survey, indices: Any) -> None:
    """Refuse names that differ only in case or in a stray mark. Single letters may, as in a set of characters."""
    words = list(table.words)
    first_spellings: dict[str, str] = {}
    for word in sorted(words[index] for index in np.unique(indices) if index >= 0):
        plain = unicodedata.normalize("NFKC", word).casefold().strip(".*\0") if len(word) > 1 else word
        if (first := first_spellings.setdefault(plain, word)) != word:
            raise ValueError(
                f"{table.path}: {first!r} and {word!r} in the column {column.heading!r} look alike. If they are the "
                "same, spell them alike; if not, give them names that differ by more"
            )
