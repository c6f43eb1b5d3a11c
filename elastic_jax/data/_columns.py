"""Survey the columns of a table for numbers, text and missing values (gaps)."""

import itertools
import re
from collections import Counter
from dataclasses import dataclass, field

import numpy as np

from elastic_jax._io import files, numerals
from elastic_jax._io.csv_tables import Table

TRUTH = {"false": 0.0, "true": 1.0}
MISSING = ("", "na", "n/a", "#n/a", "nan", "<na>", "null", "?")
"""Cells, in lower case, that stand for a missing value in any column."""
GAPS = (*MISSING, ".", "-", "none", "unknown", "missing")
"""Cells that stand for a missing number.

In a column of names, a cell such as "-" can be a class.
"""
IDENTIFIER = re.compile(r"(\b|_)(?i:id)(\b|_)|[a-z]I[dD]$|^(?i:index|rownames|unnamed: 0|)$")
"""Matches headings such as `id`, `shop_id` and `CustomerId`."""
_NUMBER = re.compile(r"(?i)^(#|((s|sl|sr|serial|row|line)[._ ]*)?(no|nr|num|number)\.?|row|line|idx)$")


@dataclass
class Survey:
    """The cells of one column by their kind: "number", "text" or "gap"."""

    index: int
    heading: str
    """The heading as it is written in the file."""
    counts: Counter[str] = field(default_factory=Counter)
    firsts: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The line number and the content of the first cell of each kind."""
    has_heading_as_cell: bool = False


def survey(table: Table, num_rows: int | None = None) -> list[Survey]:
    """Count the kinds of cells in each column, in all rows or in the first ones."""
    columns = list(itertools.starmap(Survey, enumerate(table.cells(table.repeated.lstrip("# ")))))
    for title in table.head[: table.top - 1]:  # without headings, earlier examples are taken for titles
        for column, cell in zip(columns, table.cells(title), strict=False):
            column.has_heading_as_cell |= cell == column.heading
    for line, row in itertools.islice(table.rows(), num_rows):
        for column, cell in zip(columns, row, strict=False):
            if numerals.is_number(cell) or cell.lower() in TRUTH:
                kind = "number"
            else:
                kind = "gap" if cell.lower() in GAPS else "text"
            column.counts[kind] += 1
            column.firsts.setdefault(kind, (line, cell))
            column.has_heading_as_cell |= cell == column.heading
    return columns


def refuse_slipped_line(table: Table, columns: list[Survey]) -> None:
    """Raise a `ValueError` for a line with several cells that do not fit their columns.

    A cell does not fit if its column has at most three cells of the same kind, and many
    cells of other kinds. Gaps alone do not indicate that a line has slipped.
    """
    misfits: dict[int, dict[str, str]] = {}
    for column in columns:
        for kind, (line, cell) in column.firsts.items():
            if column.counts[kind] <= min(3, column.counts.total() / 5):
                misfits.setdefault(line, {})[column.heading] = cell
    for line, cells in sorted(misfits.items()):
        if len(cells) > 1 and any(cell.lower() not in GAPS for cell in cells.values()):
            raise ValueError(
                f"{table.path}, line {line} seems to have slipped, since the cells {files.brief(cells)} do not fit "
                "their columns; mend or remove the line, or leave the columns out with --drop (drop= in Python)"
            )


def lacks_headings(columns: list[Survey], predicted: Survey) -> bool:
    """Return whether most headings, among them the target's, look like data cells.

    The headings 0, 1, 2, ... that pandas writes do not count as data.
    """
    named = [column for column in columns if column.heading]
    numbers = [column.heading for column in named if numerals.is_number(column.heading)]
    if numbers and numbers == list(map(str, range(len(numbers)))):
        return False
    like_cells = [column for column in named if column.has_heading_as_cell or numerals.is_number(column.heading)]
    return predicted in like_cells and len(like_cells) > len(named) / 2


def are_row_numbers(heading: str, values: np.ndarray, targets: np.ndarray) -> bool:
    """Return whether a column float[m] numbers the lines, and says nothing about the examples.

    Consecutive numbers can also be a feature, such as a year. So either the heading must
    call them an id or a number, or they must follow the lines of a table that is sorted
    by its few targets.
    """
    if len(values) < 5 or not np.isfinite(values).all() or np.any(values % 1):
        return False
    steps = np.diff(np.sort(values))
    if not steps.min() == np.median(steps) == 1:
        return False
    num_runs = 1 + np.count_nonzero(targets[1:] != targets[:-1])
    is_sorted = 1 < num_runs == len(np.unique(targets)) <= len(targets) / 10
    return bool(IDENTIFIER.search(heading) or _NUMBER.search(heading) or (is_sorted and np.all(np.diff(values) > 0)))
