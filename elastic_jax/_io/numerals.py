"""Read numbers with a decimal point or comma, and with optional thousands separators.

Only cells such as 1,250 and 1.250 are ambiguous. The other cells of the columns that
are read decide their meaning. If the other cells do not decide, an ambiguous cell next
to a whole number is an error.
"""

import math
import re
from collections.abc import Callable, Sequence

import numpy as np

from elastic_jax._io import texts

_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}([.,'’ \xa0\u2009\u202f])((?:\d{2,3}\1)*)\d{3}(?:(?!\1)([.,])\d+)?", re.ASCII)
_OTHER = {".": ",", ",": "."}
_FAR = math.sqrt(1000)
"""A whole number that is this many times 1.25 is nearer to 1250, on a logarithmic scale."""


def is_number(cell: str) -> bool:
    """Return whether a cell is a number in some notation."""
    return bool(texts.NUMBER.fullmatch(cell.replace(",", ".")) or _GROUPED.fullmatch(cell))


def representative_rows(columns: Sequence[np.ndarray]) -> list[int]:
    """Return the indices of some lines that show how the numbers are written.

    Each column is float64[m, k]. The lines cover extreme, whole and other numbers.
    """
    rows: set[int] = set()
    for values in columns:
        is_whole = values == np.round(values)
        width = values.shape[1]
        samples = [np.flatnonzero(mask)[:30] for mask in (is_whole, ~is_whole)]
        extremes = [np.where(values >= 1, values, np.inf).argmin(), values.argmin(), (values * is_whole).argmax()]
        rows.update((np.concatenate([*samples, extremes]) // width).tolist())
    return sorted(rows)


class Signs:
    """What the cells read so far reveal about the meaning of points and commas.

    An example cell is stored as (line, cell).
    """

    def __init__(self, path: object, separator: str, are_counts: Sequence[bool]) -> None:
        """Start a table with this column separator.

        `are_counts` says which columns have whole numbers.
        """
        self._path = path
        self._are_counts = are_counts
        self._usual = "," if separator == ";" else "."
        self.thousands: set[str] = set()
        self._decimal: dict[str, tuple[int, str]] = {}  # {sign: a cell that shows it to be the decimal sign}
        # {(column, sign): the smallest cell like 1,250}
        self._ambiguous: dict[tuple[int, str], tuple[float, int, str]] = {}
        self._whole: dict[int, tuple[float, int, str]] = {}  # {column: the largest cell without a sign}
        self._as_decimal: set[str] = set()  # signs of such cells that were converted

    def read(self, columns: Sequence[list[str]], lines: Sequence[int]) -> None:
        """Record the cells of each column in these lines.

        Raise a `ValueError` if the cells remain ambiguous.
        """
        for column, cells in enumerate(columns):
            cell_lines = np.repeat(lines, len(cells) // len(lines)).tolist()
            for cell, line in reversed(dict(zip(cells[::-1], cell_lines[::-1], strict=True)).items()):
                self._observe(column, cell, line)

        # In a column of counts, other cells may show that a sign separates thousands.
        for (column, sign), (small, line, cell) in self._ambiguous.items():
            is_other_used = _OTHER[sign] in (
                *self._decimal,
                *(used for index, used in self._ambiguous if index != column),
            )
            is_far = self._whole.get(column, (0,))[0] > _FAR * small
            if self._are_counts[column] and sign not in self._decimal and (is_other_used or is_far):
                self.thousands.add(sign)
                self._decimal.setdefault(_OTHER[sign], (line, cell))

        # All remaining signs are decimal signs, and must agree.
        undecided = {
            key: example for key, example in self._ambiguous.items() if key[1] not in self.thousands - self._as_decimal
        }
        used = {sign: example[1:] for (_, sign), example in undecided.items()} | self._decimal
        if len(used) > 1:
            line, cell = used["."]
            other_line, other = used[","]
            raise ValueError(
                f"{self._path}, line {line}: {cell!r} has a point and {other!r} in line {other_line} a comma; all "
                "numbers must have the same decimal sign, and should not have separators of thousands"
            )

        # Without other evidence, a cell like 1,250 next to a whole number is ambiguous.
        for (column, sign), (small, line, cell) in undecided.items():
            large, other_line, other = self._whole.get(column, (-1, 0, ""))
            threshold = _FAR * small if sign == self._usual else 0
            if self._are_counts[column]:
                threshold = -1
            if sign not in self._decimal and large > threshold:
                raise ValueError(
                    f"{self._readings(line, cell)}, since {other!r} in line {other_line} is whole; {_REMEDY}"
                )
        self._as_decimal.update(sign for _, sign in undecided)

    def numbers(self, cells: list[str], word: Callable[[str], float]) -> np.ndarray:
        """Convert cells that `read` has seen to float64.

        `word` converts the cells that are not numbers.
        """
        by_cell = {}
        for cell in set(cells):
            number = math.nan if self.thousands else texts.number(cell.replace(",", "."))
            if math.isnan(number):
                grouped = _GROUPED.fullmatch(cell)
                sign = grouped[1] if grouped else ""
                if sign in _OTHER and sign not in self.thousands:
                    sign = ""
                number = texts.number(cell.replace(sign, "").replace(",", "."))
            by_cell[cell] = number if math.isfinite(number) else word(cell)
        return np.array([by_cell[cell] for cell in cells], np.float64)

    def refuse_unusual_sign(self) -> None:
        """Raise a `ValueError` if an unusual decimal sign could be a thousands separator.

        Which sign is unusual depends on the column separator. It must be possible that
        the sign separates thousands in all cells that have it.
        """
        sign = _OTHER[self._usual]
        small, line, cell = min(
            (example for key, example in self._ambiguous.items() if key[1] == sign), default=(100, 0, "")
        )
        if small < 100 and sign not in (*self._decimal, *self.thousands):  # few columns are all above 100,000
            raise ValueError(f"{self._readings(line, cell)}; {_REMEDY}")

    def _observe(self, column: int, cell: str, line: int) -> None:
        if cell.isdecimal():
            if float(cell) > self._whole.get(column, (-1,))[0]:
                self._whole[column] = float(cell), line, cell
        elif grouped := _GROUPED.fullmatch(cell):
            sign, more, decimal = grouped.groups()
            if sign in _OTHER and not (more or decimal):
                small = abs(float(cell.replace(",", ".")))
                if small < self._ambiguous.get((column, sign), (1000,))[0]:
                    self._ambiguous[column, sign] = small, line, cell
            elif decimal := _OTHER.get(sign, decimal):
                self.thousands.update({sign} & _OTHER.keys())
                self._decimal.setdefault(decimal, (line, cell))
        else:
            sign = "," if "," in cell else "."
            if sign not in self._decimal and sign in cell and is_number(cell):
                self._decimal[sign] = line, cell

    def _readings(self, line: int, cell: str) -> str:
        small = float(cell.replace(",", "."))
        return f"{self._path}, line {line}: {cell!r} could be {small:g} or {1000 * small:.0f}"


_REMEDY = "save the numbers without separators of thousands, or all with the same number of decimals, other than three"
