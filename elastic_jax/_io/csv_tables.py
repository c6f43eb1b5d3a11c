"""Read users' tables. Callers declare the columns that they need.

A file is read in blocks, so that only its numbers take memory. Every error names the
file and the line. An ambiguous table is reported in the same way.

docs/input.md has the rules that all tables follow. These are refused as ambiguous:

- "1,250" or 1.250 next to 980, if no other number shows the decimal sign;
- decimal commas together with decimal points;
- a heading that appears twice, a time without a unit, or several columns of times;
- step times of a worker that are not in the order of `step`, which does not repeat;
- delays or presences whose `step` does not count up by one;
- delays whose first line is 0, 1, 2, ..., or whose first column counts the lines;
- dates that could have the day or the month first.
"""

import csv
import io
import itertools
import math
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from elastic_jax._io import files, numerals, text_blocks, units

SEPARATORS = (",", ";", "\t")
SMALLEST, LARGEST = (float(limit) for limit in (np.finfo(np.float32).tiny, np.finfo(np.float32).max))
"""Range of positive seconds that float32 can distinguish from 0 and infinity."""
SECONDS = {"seconds": 1.0, "secs": 1.0, "sec": 1.0, "s": 1.0, "ms": 1e-3, "us": 1e-6, "μs": 1e-6, "ns": 1e-9}
STEP = re.compile(r"((global|train|training)[_ ]?)?(step|iter|iteration|round|update)s?")
MOST_LINES_OF_A_CELL = 1000
_ERROR = re.compile(r"#([^\W\d_a-z]/[^\W\d_a-z]!?|NV|[^\W\d_a-z]+(/0)?[!?])")
"""Error values of spreadsheets, such as #DIV/0!, #N/A, or #WERT! in German."""
_ID = re.compile(r"^\D*(\d{1,9})\D*$")
_EMPTY = ' \t",;\x1a'
_NO_WORKER = re.compile(rf"{STEP.pattern}|epoch|t|index|unnamed: 0|date|(date)?time(stamp)?|seconds|loss|lr|total|sum|")


class Column(NamedTuple):
    """The headings that a column may have, and its valid cells."""

    names: tuple[str, ...]
    """The accepted headings, in lower case.

    A table with several of these headings is refused.
    """
    kind: type = np.float64
    """Type of the result.

    Any numeric type but float64 needs whole numbers. `str` gives indices into
    `Table.words`.
    """
    low: float = -LARGEST
    high: float = LARGEST
    valid: str = ""
    """Description of a valid cell, for errors; default: a number in [low, high]."""
    aliases: str = "(?!)"
    """Pattern of the headings that are read if the table has none of `names`.

    Such a heading must end with one of `units`.
    """
    units: Mapping[str, float] = {}
    """{end of a heading: factor of its numbers}."""
    word: Callable[[str], float] = lambda _: math.nan
    """Converts a cell that is not a number; NaN if it is wrong."""
    is_count: bool = False
    """True if the numbers are usually whole, although `kind` allows fractions.

    The cell 1,000 is then read as a thousand, if that is plausible.
    """
    is_optional: bool = False
    places: Sequence[int] = ()
    """Indices of the column's cells in a line.

    `Table.find` sets the indices, and also the `factor` of the unit.
    """
    factor: float = 1.0

    def matching_headings(self, headings: Sequence[str]) -> list[str]:
        """Return the headings that name this column, best first.

        If none does, return the headings that would name the column if they had a unit.
        """
        unit = rf"([_ (\[]+|(?!s$))({'|'.join(self.units)})[)\]]?"  # the s of 'times' is not a unit
        with_unit = [name for name in headings if self.units and re.fullmatch(f"({self.aliases}){unit}", name)]
        named = [name for name in dict.fromkeys([*self.names, *with_unit]) if name in headings]
        return named or [name for name in headings if re.fullmatch(f"({self.aliases})s?", name)]

    def is_wrong(self, values: Any) -> Any:
        """Return for each number, as it is written, whether it is invalid."""
        is_within = (values >= self.low / self.factor) & (values <= self.high / self.factor)
        return ~(is_within if self.kind is np.float64 else is_within & (values == np.round(values)))

    def error(self, path: object, line: int, name: str, cell: str) -> ValueError:
        """Return the error for a wrong cell under the heading `name`."""
        valid = f"{'a number' if self.kind is np.float64 else 'an integer'} in [{self.low:.10g}, {self.high:.10g}]"
        culprit = f"{name} = {files.brief(cell)}" if self.names else files.brief(cell)
        return ValueError(f"{path}, line {line}: {culprit}; it must be {self.valid or valid}")


def worker_column(num_workers: int | None, names: tuple[str, ...] = ("worker", "rank")) -> Column:
    """Return the column of the workers' numbers."""
    high, valid = (2**31 - 1, "an integer >= 0") if num_workers is None else (num_workers - 1, "")
    return Column((*names, "global_rank", "global rank", "globalrank"), np.int32, 0, high, valid, "worker[_ ]?id")


def positive_column(*names: str, **more: Any) -> Column:
    """Return a column of numbers > 0 that float32 can represent."""
    return Column(names, low=SMALLEST, valid=f"a finite number > 0, from {SMALLEST:.2g} to {LARGEST:.2g}", **more)


class Table:
    """A table in a file or a pipe, which can be read several times.

    Read it with `table.read(table.find(*columns))`.
    """

    def __init__(self, path: str | os.PathLike[str], content: str = "a table") -> None:
        """Read the first lines of the table.

        `content` describes what the file should hold, for the error if the file does
        not exist.
        """
        self.path = files.expand_path(path)
        if not self.path.exists():
            raise FileNotFoundError(f"{self.path} does not exist; it must be a file with {content}")
        self._texts = text_blocks.Blocks(self.path)
        self.head = next(iter(self._texts), "").split("\n")
        self.separator = max(";\t, ", key=self._num_numbers)  # the first wins a tie, as in 0,5;1,5
        self.top = 0  # number of the line above the data
        self.repeated = ""  # that line, if it has only names
        self.headings: list[str] = []
        self.words: dict[str, int] = {}
        self.min_cells = 0  # of a line; 0: up to the last column that cannot be empty

    def locate(self, *columns: Column) -> tuple[int, str] | None:
        """Find the line that has the headings of these columns.

        Return its line number and its separator, or None if there is no such line.
        """
        header: tuple[int, str] | None = None
        hint = re.compile("|".join((*map(re.escape, columns[0].names), columns[0].aliases)))
        for number, line in enumerate(self.head, 1):
            if header and self._num_numbers(header[1], [line]) >= min(2, len(columns)):
                break  # until the data begin, what was found may be a title with the same words
            for separator in (*SEPARATORS, " ") if hint.search(line.casefold()) else ():
                cells = [cell.strip(' "#').casefold() for cell in line.split(separator)]
                is_remark = header and line.startswith("#") and not self.head[header[0] - 1].startswith("#")
                if all(column.matching_headings(cells) for column in columns) and not is_remark:
                    if not header or line != self.head[header[0] - 1]:  # of repeated headings, the first count
                        header = number, separator
                    break
        return header

    def find(self, *columns: Column, is_trial: bool = False) -> list[Column]:
        """Return the columns with their places and units filled in.

        Optional columns that are missing are left out. With `is_trial`, the first of several
        headings that name a column exactly is taken.
        """
        needed = [column for column in columns if not column.is_optional]
        partial_matches = (self.locate(column) for column in needed)
        self.top, self.separator = self.locate(*needed) or next(filter(None, partial_matches), (1, self.separator))
        self.repeated = self.head[self.top - 1]
        self.headings = [name.casefold() for name in self.cells(self.repeated.lstrip("# "))]

        located = []
        location = f"{self.path}, line {self.top}"
        for column in columns:
            names = column.matching_headings(self.headings)
            first = column.names[0]
            if not names and column.is_optional:
                continue
            if not names:
                listed = files.brief(self.headings)
                expected = tuple(required.names[0] for required in needed)
                raise ValueError(
                    f"{location}: {first!r} is missing in the headings {listed}; they must have {expected}"
                )

            name = names[0]
            ambiguity = f"{location}: each of {files.brief(names)} could be the column {first!r}"
            if self.headings.count(name) > 1:
                raise ValueError(f"{location}: the heading {name!r} appears twice; it must appear once")
            if len(names) > 1 and name not in column.names:
                raise ValueError(f"{ambiguity}; rename the one to read to {' or '.join(map(repr, column.names))}")
            if len({*names} & {*column.names}) > 1 and not is_trial:
                raise ValueError(f"{ambiguity}; rename those that are not meant")
            if column.units and re.fullmatch(f"({column.aliases})s?", name):
                suffixes = ", ".join(f"_{unit}" for unit in column.units)
                raise ValueError(
                    f"{location}: {name!r} does not name its unit; the heading must be {first!r}, or end in {suffixes}"
                )

            unit = max((unit for unit in column.units if name.rstrip(")]").endswith(unit)), key=len, default="")
            located.append(column._replace(places=[self.headings.index(name)], factor=column.units.get(unit, 1.0)))
        return located

    def read(self, columns: Sequence[Column]) -> list[np.ndarray]:
        """Return a vector for each column, with the cells of one line after the other."""
        buffers = [bytearray() for _ in columns]  # unlike arrays, these grow without being copied
        block = []
        for block in self.blocks(columns):
            for buffer, values in zip(buffers, block, strict=True):
                buffer += values.tobytes()
        return [np.frombuffer(buffer, values.dtype) for buffer, values in zip(buffers, block, strict=True)]

    def blocks(self, columns: Sequence[Column]) -> Iterator[list[np.ndarray]]:
        """Yield the vectors of `read` for one block of lines at a time."""
        signs = numerals.Signs(
            self.path, self.separator, [column.is_count or column.kind != np.float64 for column in columns]
        )
        for numbers, lines in self.lines():
            values = self._parse_fast(numbers, lines, columns, signs) or self._parse_cells(
                numbers, lines, columns, signs
            )
            yield [
                (vector * column.factor).astype(int if column.kind is str else column.kind, copy=False)
                for vector, column in zip(values, columns, strict=True)
            ]
        signs.refuse_unusual_sign()

    def lines(self) -> Iterator[tuple[Sequence[int], list[str]]]:
        """Yield blocks of (line numbers, lines) from below the headings.

        Comments, empty lines and repeated headings are skipped.
        """
        end = 1
        is_empty = True
        unclosed = dict[int, str]()
        for text in self._texts:
            lines = text.split("\n")[:-1]
            start = max(end, self.top + 1)
            end += len(lines)
            numbers: Sequence[int] = range(start, end)
            lines = lines[len(lines) - len(numbers) :]

            quotes = set(map(str.count, lines, itertools.repeat('"'))) if '"' in text else ()
            if unclosed or any(count % 2 for count in quotes):
                numbers, lines = self._join_quoted_lines(numbers, lines, unclosed)

            blank_or_comments = set(re.findall(f"\n([{_EMPTY}]*+(?:#.*)?)(?=\n)", f"\n{text}"))
            skipped = {self.repeated, *itertools.filterfalse(self._is_data, blank_or_comments)}
            if not skipped.isdisjoint(lines):
                is_kept = [line not in skipped for line in lines]
                numbers = list(itertools.compress(numbers, is_kept))
                lines = list(itertools.compress(lines, is_kept))
            if lines:
                is_empty = False
                yield numbers, lines
            if unclosed and end - min(unclosed) > MOST_LINES_OF_A_CELL:
                break

        if unclosed:
            raise ValueError(f"{self.path}, line {min(unclosed)}: a quotation mark is not closed")
        if is_empty:
            raise ValueError(
                f"{self.path} {'has no lines after the headings' if self.top else 'is empty'}; it needs data"
            )

    def rows(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and the cells of each line that `lines` yields."""
        return ((number, self.cells(line)) for block in self.lines() for number, line in zip(*block, strict=True))

    def error(self, row: int | np.integer[Any], problem: str) -> ValueError:
        """Return an error that names the line of the row with this index."""
        numbers = itertools.chain.from_iterable(numbers for numbers, _ in self.lines())
        return ValueError(f"{self.path}, line {next(itertools.islice(numbers, int(row), None))}: {problem}")

    def cells(self, line: str) -> list[str]:
        """Return the cells of a line, without surrounding spaces."""
        if '"' not in line:
            cells = re.findall("[^ \t]+", line) if self.separator == " " else line.split(self.separator)
            return [cell.strip() for cell in cells]
        return [cell.strip() for cell in self._split_quoted([line])[0]]

    def _split_quoted(self, lines: list[str]) -> list[list[str]]:
        try:
            return list(csv.reader(lines, delimiter=self.separator, skipinitialspace=True))
        except csv.Error as error:
            raise ValueError(f"{self.path}: {files.brief(lines[0])} is not a line of a table ({error})") from None

    def _num_numbers(self, separator: str, lines: list[str] | None = None) -> int:
        """Count the numbers and truth values that this separator gives.

        By default, the count covers the first lines of the table.
        """
        data = (line[:1000] for line in lines or self.head if not line.startswith("#") or '"' in line)
        split = (line.split(separator) for line in itertools.islice(data, 100) if separator in line)
        cells = (cell.strip(' "').lower() for row in split for cell in row)
        return sum(1 + cell.count(" ") for cell in cells if numerals.is_number(cell) or cell in ("true", "false"))

    def _is_data(self, line: str) -> bool:
        """Return whether a line is neither empty nor a comment.

        A spreadsheet's error value does not count as a comment.
        """
        if not line.lstrip(' "').startswith("#"):
            return bool(line.strip(_EMPTY))
        first, _, rest = line.strip().partition(self.separator)
        return bool(_ERROR.fullmatch(first.strip(' "')) and (rest.strip(_EMPTY) or len(self.headings) <= 1))

    def _join_quoted_lines(
        self, numbers: Sequence[int], lines: list[str], unclosed: dict[int, str]
    ) -> tuple[list[int], list[str]]:
        """Join the lines over which a quoted cell extends.

        `unclosed` carries an unfinished cell over to the next block.
        """
        joined: dict[int, str] = {}
        for number, line in zip(numbers, lines, strict=True):
            if unclosed and number - min(unclosed) > MOST_LINES_OF_A_CELL:
                break
            first, begin = unclosed.popitem() if unclosed else (number, "")
            whole = f"{begin} {line}" if begin else line
            is_open = whole.count('"') % 2 and self._is_data(whole) and len(self._split_quoted([whole, ""])) == 1
            (unclosed if is_open else joined)[first] = whole
        return list(joined), list(joined.values())

    def _parse_cells(
        self, numbers: Sequence[int], lines: list[str], columns: Sequence[Column], signs: numerals.Signs
    ) -> list[np.ndarray]:
        """Return the numbers of each column.

        This method defines what is read, and raises all errors about cells.
        """
        rows = [self.cells(line) for line in lines]
        width = len(self.headings)
        min_cells = self.min_cells or 1 + max(
            max(column.places) for column in columns if column.is_wrong(np.float64(column.word("")))
        )
        for number, row in zip(numbers, rows, strict=True):
            if len(row) < min_cells or any(row[width:]):
                detail = f"where the first line has {width}" if "?" in self.headings else f"under {width} headings"
                if len(row) > width:
                    detail += "; numbers with a comma must be separated by semicolons, or quoted"
                raise ValueError(f"{self.path}, line {number}: {units.as_count(len(row), 'cell')} {detail}")
            row += [""] * (width - len(row))

        cells = [[row[position] for row in rows for position in column.places] for column in columns]
        signs.read(
            [[] if column.kind is str else column_cells for column_cells, column in zip(cells, columns, strict=True)],
            numbers,
        )

        values = []
        errors = []
        for column_cells, column in zip(cells, columns, strict=True):
            if column.kind is str:
                word_ids = {
                    cell: self.words.setdefault(cell, len(self.words)) for cell in dict.fromkeys(column_cells) if cell
                }
                empty = column.word("")
                values.append(np.array([word_ids.get(cell, empty) for cell in column_cells], np.float64))
            else:
                values.append(signs.numbers(column_cells, column.word))
            for index in np.flatnonzero(column.is_wrong(values[-1]))[:1]:
                line = numbers[index // len(column.places)]
                position = column.places[index % len(column.places)]
                errors.append((line, column.error(self.path, line, self.headings[position], column_cells[index])))
        if errors:
            raise min(errors, key=lambda pair: pair[0])[1]
        return values

    def _parse_fast(
        self, numbers: Sequence[int], lines: list[str], columns: Sequence[Column], signs: numerals.Signs
    ) -> list[np.ndarray] | None:
        """Parse regular, valid lines with pandas, or return None for other lines.

        This is over ten times as fast as `_parse_cells`.
        """
        text = "\n".join(lines)
        if "\0" in text or any(column.kind is str for column in columns):  # pandas ends a cell at a zero byte
            return None

        import pandas as pd  # slow to import and rarely needed

        read = np.unique([index for column in columns for index in column.places])
        width = len(self.headings)
        indices = range(max(width, len(self.cells(lines[0]))))
        # before 3.1, the default conversion can be wrong in the last digit; since then, the option is deprecated
        is_exact = tuple(map(int, pd.__version__.split(".")[:2])) >= (3, 1)
        try:
            table = pd.read_csv(
                io.StringIO(text),
                sep=r"\s+" if self.separator == " " else self.separator,
                decimal="," if self.separator != "," and "." not in text else ".",
                names=indices,
                dtype=dict.fromkeys(indices, np.dtype(object)) | dict.fromkeys(read.tolist(), np.dtype(np.float64)),
                na_filter=False,
                skipinitialspace=True,
                low_memory=False,
                **({} if is_exact else {"float_precision": "round_trip"}),
            )
        except ValueError:
            return None

        cells = table[read].to_numpy()
        values = [cells[:, np.searchsorted(read, column.places)] for column in columns]
        if len(table) != len(lines) or table.iloc[:, width:].to_numpy().any():
            return None
        for matrix, column in zip(values, columns, strict=True):
            if np.any(column.is_wrong(matrix) | np.isinf(matrix)):
                return None
        rows = numerals.representative_rows(values)
        self._parse_cells([numbers[row] for row in rows], [lines[row] for row in rows], columns, signs)
        return None if signs.thousands else [matrix.ravel() for matrix in values]


# Tables with a line for each step and a column for each worker.


def read_worker_columns(table: Table, column: Column) -> np.ndarray:
    """Return the cells of the workers, [T, n]; the table need not have headings."""
    rows = _detect_headings(table, column)
    names = table.headings
    location = f"{table.path}, line {max(1, table.top)}"
    has_values = [any(_is_value(row[index], column) for row in rows if row[index:]) for index in range(len(names))]
    filled = [index for index, name in enumerate(names) if has_values[index] or name == "?"] or [0]
    counters = [index for index in filled if STEP.fullmatch(names[index]) or (index == filled[0] and not names[index])]
    places = [index for index in filled if index not in counters and not _NO_WORKER.fullmatch(names[index] or "?")]
    worker_names = [names[index] for index in places]
    if (
        not worker_names
        or worker_names.count("worker") + worker_names.count("rank") == 1
        or 1 < len(set(worker_names)) < len(worker_names)
    ):
        raise ValueError(
            f"{location}: the headings are {files.brief(names)}; each worker must have one column of its own"
        )

    # (text, number, index) of each heading such as w3
    numbered = []
    for index, name in enumerate(names):
        match = _ID.match(name)
        if match and not _NO_WORKER.fullmatch(name):
            numbered.append((re.sub(r"\d+", "", name), int(match[1]), index))
    numbered.sort()
    # workers count from 0; from 1 only if there are no other columns
    low = int(len(numbered) >= len(worker_names) and all(number for _, number, _ in numbered))
    are_consecutive = all(heading[:2] == (numbered[0][0], number) for number, heading in enumerate(numbered, low))
    first_column = ["".join(row[places[0] :][:1]) for row in rows]
    if len(numbered) > 1 and are_consecutive:
        places = [index for *_, index in numbered]
    elif len(rows) > 2 and len(places) > 1 and not counters and _is_counting_sequence(first_column):
        if len(rows) - 1 <= column.high:
            raise ValueError(
                f"{location}: the first column counts the lines, so it could be the step or a worker; head it with "
                "'step', or head the columns with w0, w1, ..."
            )
        counters.append(places.pop(0))

    steps = [Column(("step",), np.int32, 0, 2**31 - 1, places=[index]) for index in counters]
    values, *step_numbers = table.read([column._replace(places=places), *steps])
    if step_numbers and all(np.any(np.diff(counter) != 1) for counter in step_numbers):
        row = 1 + np.argmax(np.diff(step_numbers[-1]) != 1)
        raise table.error(
            row,
            f"step {step_numbers[-1][row]} follows {step_numbers[-1][row - 1]}; "
            "each step must have one line, in their order",
        )
    return values.reshape(-1, len(places))


def _detect_headings(table: Table, column: Column) -> list[list[str]]:
    """Set the headings of a table, "?" if it has none, and return its first lines of data."""
    numbers, rows = zip(*itertools.islice(table.rows(), min(1000, 5 + len(table.head))), strict=True)
    widths = [max((index + 1 for index, cell in enumerate(row) if cell), default=0) for row in rows]
    margin = min(next(itertools.compress(itertools.count(), row), 0) for row in rows)  # columns that are empty
    names = table.cells("".join(table.head[numbers[0] - 2 : numbers[0] - 1]).lstrip("# "))  # as numpy.savetxt writes
    if not (names and STEP.fullmatch(names[0].casefold()) and len(names) == widths[0]):
        names = []

    for first, (row, width, below) in enumerate(zip(rows, widths, [*rows[1:], []], strict=True)):
        cells = row[margin:width] or [""]
        needs_headings = len(names) < width  # no line above is wide enough to be the headings
        is_numbered = (
            needs_headings and below[margin:] and row != below and len(cells) > 1 and _is_counting_sequence(cells)
        )
        is_label = needs_headings and not _is_value(cells[0], column) and below
        is_title = below and (width != widths[first + 1] or not any(_is_value(cell, column) for cell in below))
        is_above_data = (
            not any(_is_value(cell, column) for cell in cells)
            or (is_label and (is_title or _NO_WORKER.fullmatch(cells[0].casefold())))
            or (is_numbered and (int(cells[-1]) > column.high or not numerals.is_number(below[margin])))
        )
        if not is_above_data:
            if is_numbered and int(cells[0]) + 2 < len(cells):  # fewer are likely values
                raise ValueError(
                    f"{table.path}, line {numbers[first]}: {files.brief(cells)} could be headings, as pandas writes "
                    "them, or the first step; remove the line, or put a line with names such as w0, w1 above it"
                )
            has_names = len(names) == width or (len(names) > width and table.separator != " ")
            table.headings = [name.casefold() for name in names] if has_names else [""] * margin + ["?"] * len(cells)
            return list(rows[first:])
        table.top = numbers[first]
        names = row[:width]
        table.repeated = "" if any(map(numerals.is_number, row)) else "".join(table.head[table.top - 1 : table.top])
    raise ValueError(f"{table.path} has no lines after the headings; it must have numbers for each step")


def _is_value(cell: str, column: Column) -> bool:
    """Return whether a cell is data and not a name, though perhaps wrong."""
    is_missing = _ERROR.fullmatch(cell) or cell.casefold() in ("nan", "na", "n/a", "null", "none", "inf")
    return bool(is_missing) or numerals.is_number(cell) or not math.isnan(column.word(cell))


def _is_counting_sequence(cells: list[str]) -> bool:
    """Return whether cells are 0, 1, 2, ... or 1, 2, 3, ..."""
    return any(cells == [str(low + index) for index in range(len(cells))] for low in (0, 1))
