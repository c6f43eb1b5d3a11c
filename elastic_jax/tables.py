r"""Tables for papers, as LaTeX, Markdown or CSV.

Estimates are shown with their 95 % bands.

    columns = [
        tables.Column("method", ["SGD", "Adam"]),
        tables.Column("loss", [bands.of_mean(sgd), bands.of_mean(adam)]),
    ]
    tables.save(columns, Path("results.tex"))            # \input{results} in the paper
"""

from __future__ import annotations

import csv
import math
import re
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeAlias

import numpy as np
from rich.table import Table
from rich.text import Text

from elastic_jax import bands
from elastic_jax._core import arguments
from elastic_jax._io import files, texts
from elastic_jax._reports import abridged, latex
from elastic_jax.bands import Band

Cell: TypeAlias = str | float | Band | None
"""Text, a number, an estimate with its band, or None for an empty cell."""


class Column(NamedTuple):
    """One column of a table."""

    heading: str
    cells: Sequence[Cell]
    unit: float = 1.0
    """The unit in whose multiples numbers are shown, except in CSV files."""
    undefined: str = "–"
    """Text for NaN."""
    infinite: str = "diverged"
    """Text for ∞."""
    plain_heading: str = ""
    """Heading in CSV files, where numbers are not divided by `unit`; default: `heading`."""
    is_rough: Sequence[bool] = ()
    """For each cell, True if its number is only roughly interpolated.

    Such a number is written with ≈, two digits and no band. If any cell is rough, CSV
    files end with a column of these flags.
    """
    is_note: bool = False
    """True if the column is shown as a line below the table when all its cells are equal."""
    decimals: int | None = None
    """A fixed number of decimals, with which an estimate is written as middle ± half width."""


def per_cent(heading: str, cells: Sequence[np.ndarray | None]) -> Column:
    """Return a column such as 87.4 ± 0.3, from each cell's fractions over seeds, float[S]; None is an empty cell."""
    estimates = [None if cell is None else bands.of_mean(np.asarray(cell, float)) for cell in cells]
    return Column(heading, estimates, unit=0.01, undefined="diverged", decimals=1)


def _split_off_notes(columns: Sequence[Column]) -> tuple[list[Column], list[str]]:
    """Return the columns of the table, and the lines of text that go below it."""
    notes = {c.heading: c.cells[0] for c in columns if c.is_note and len(set(c.cells)) == 1}
    return [c for c in columns if c.heading not in notes], [f"{heading} {text}" for heading, text in notes.items()]


def as_rich(columns: Sequence[Column]) -> Table:
    """Return the table for the terminal."""
    columns, notes = _split_off_notes(columns)
    table = Table(caption="; ".join(notes) or None)
    for column in columns:
        table.add_column(
            Text(texts.visible(column.heading)), justify="right" if _has_numbers(column) else "left", overflow="fold"
        )
    for line in zip(*(_format_cells(column, _format_plain) for column in columns), strict=True):
        table.add_row(*(Text(texts.visible(cell)) for cell in line))
    return table


def as_markdown(columns: Sequence[Column]) -> str:
    """Return the table in Markdown."""
    columns, notes = _split_off_notes(columns)
    rules = ["---:" if _has_numbers(column) else "---" for column in columns]
    lines = zip(*(_format_cells(column, _format_plain, _escape_markdown) for column in columns), strict=True)
    rows = [[_escape_markdown(column.heading) for column in columns], rules, *lines]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + "".join(f"\n{note}\n" for note in notes)


def as_latex(columns: Sequence[Column]) -> str:
    r"""Return a `tabular` of the package booktabs, to be read with `\input`.

    Text is shown literally. A character that is missing from the document's fonts is
    shown by its number, with a warning.
    """
    columns, notes = _split_off_notes(columns)
    footer = "".join(f"\\multicolumn{{{len(columns)}}}{{@{{}}l}}{{{note}}} \\\\\n" for note in notes)
    alignments = "".join("r" if _has_numbers(column) else "l" for column in columns)
    exponents = list(map(_common_exponent, columns))
    scaled = [column._replace(unit=column.unit * 10.0**e) for column, e in zip(columns, exponents, strict=True)]
    lines = zip(*(_format_cells(column, _format_latex, latex.escape) for column in scaled), strict=True)
    rows = [f"{' & '.join(row)} \\\\\n" for row in (map(_latex_heading, columns, exponents), *lines)]
    return latex.with_definitions(
        "% \\usepackage{booktabs}; 95 % intervals of the mean over seeds\n"
        f"\\begin{{tabular}}{{@{{}}{alignments}@{{}}}}\n\\toprule\n{rows[0]}\\midrule\n{''.join(rows[1:])}\\bottomrule\n{footer}\\end{{tabular}}\n"
    )


def save_csv(columns: Sequence[Column], path: Path) -> None:
    """Write the table as CSV in full precision.

    An estimate gets two more columns, for the ends of its band. None and NaN become
    empty cells. Text that a spreadsheet would run as a formula gets an apostrophe.
    """
    written: list[list[object]] = []
    for column in columns:
        heading = texts.escape_formula(column.plain_heading or column.heading)
        if any(isinstance(cell, Band) for cell in column.cells):
            estimates = [map(float, cell) if isinstance(cell, Band) else (cell, None, None) for cell in column.cells]
            for name, ends in zip(("", " low", " high"), zip(*estimates, strict=True), strict=True):
                written.append([heading + name, *ends])
        else:
            written.append([heading, *column.cells])
    written += [
        [texts.escape_formula(f"{c.plain_heading or c.heading} is rough"), *c.is_rough]
        for c in columns
        if any(c.is_rough)
    ]

    with files.expand_path(path).open("w", newline="", encoding="utf-8", errors="backslashreplace") as file:
        csv.writer(file).writerows([_format_csv_cell(cell) for cell in line] for line in zip(*written, strict=True))


FORMS: dict[str, Callable[[Sequence[Column]], str]] = {".tex": as_latex, ".md": as_markdown}


def check_path(name: str, path: Path | str) -> Path:
    """Return the path of a table, after checking that its suffix is known.

    `name` is the name of the argument, for the error message.
    """
    file = files.expand_path(path, name)
    arguments.one_of(f"suffix of {name} {file}", file.suffix.lower(), (".csv", *FORMS))
    return file


def save(columns: Sequence[Column], path: Path | str) -> Path:
    """Write the table in the format that the suffix names: .tex, .md or .csv.

    Missing folders are created.

    Raises:
        ValueError: the suffix is unknown, or the path is a URL.
    """
    file = check_path("path", path)
    file.parent.mkdir(parents=True, exist_ok=True)
    if file.suffix.lower() == ".csv":
        save_csv(columns, file)
    else:
        file.write_text(FORMS[file.suffix.lower()](columns), encoding="utf-8")
    return file


def _has_numbers(column: Column) -> bool:
    return any(cell is not None and not isinstance(cell, str) for cell in column.cells)


def _format_cells(
    column: Column, format_number: Callable[[Band], str], escape: Callable[[str], str] = str
) -> list[str]:
    """Return the cells of a column as text."""
    formatted = []
    for row, cell in enumerate(column.cells):
        if cell is None or isinstance(cell, str):
            formatted.append(escape(abridged.short(cell or "–")))
            continue
        band = cell if isinstance(cell, Band) else Band(*map(np.asarray, (cell, np.nan, np.nan)))
        if not np.isfinite(band.middle):
            formatted.append(escape(column.undefined if np.isnan(band.middle) else column.infinite))
        elif column.decimals is not None:
            numbers = [number for number in (band.middle, (band.high - band.low) / 2) if not np.isnan(number)]
            formatted.append(escape(" ± ".join(f"{number / column.unit:.{column.decimals}f}" for number in numbers)))
        else:
            approx_sign = escape("≈") if column.is_rough and column.is_rough[row] else ""
            band = Band(*(end / column.unit for end in band))
            # a band would hide the error of the interpolation
            if approx_sign or (column.is_rough and np.isnan(band.low)):
                band = Band(*map(np.asarray, (float(f"{band.middle:.{2 if approx_sign else 4}g}"), np.nan, np.nan)))
            formatted.append((approx_sign + format_number(band)).replace("$$", " "))
    return formatted


def _common_exponent(column: Column) -> int:
    """Return e such that all estimates of a column are short as multiples of 10^e.

    The result is 0 if the estimates are already short.
    """
    sizes = [abs(float(cell.middle)) / column.unit for cell in column.cells if isinstance(cell, Band)]
    sizes = [size for size in sizes if 0 < size < math.inf]
    if not sizes or column.decimals is not None or max(sizes) > 1000 * min(sizes) or 0.01 <= max(sizes) < 1e5:
        return 0
    return math.floor(math.log10(min(sizes)))


def _latex_heading(column: Column, exponent: int) -> str:
    """Return a heading for LaTeX, broken into lines so that the table fits a page."""
    width = max(8, 2 + max(map(len, column.heading.split()), default=0))
    lines = [latex.escape(line) for line in textwrap.wrap(column.heading, width)] or [""]
    if exponent:
        lines.append(f"($\\times 10^{{{exponent}}}$)")
    stacked = " \\\\ ".join(lines)
    return stacked if len(lines) == 1 else f"\\shortstack[{'r' if _has_numbers(column) else 'l'}]{{{stacked}}}"


def _format_plain(band: Band) -> str:
    """Return e.g. 0.213 [0.209, 0.217]; numbers without a band with six digits."""
    return f"{float(band.middle):.6g}" if np.isnan(band.low) else bands.as_text(band)


def _format_latex(band: Band) -> str:
    r"""Format an estimate for LaTeX, such as $0.213 \pm 0.004$.

    If the band is not symmetric, [low, high] follows the estimate instead. Numbers are
    rounded at the first digit of the band's half width, or at its second digit if the
    first is 1 or 2.
    """
    middle, low, high = map(float, band)
    if math.isnan(low):
        return f"${_latex_scientific(f'{middle:.6g}' if middle.is_integer() else f'{middle:.4g}')}$"
    half_width = (high - low) / 2
    if half_width == 0:
        return f"${_latex_scientific(f'{middle:.4g}')} \\pm 0$"
    if not math.isfinite(half_width):
        return "${} \\, [{}, {}]$".format(*(_latex_scientific(f"{end:.3g}") for end in (middle, low, high)))

    exponent = math.floor(math.log10(max(abs(middle), half_width)))
    if -5 < exponent < 6:
        exponent = 0
    middle, low, high, half_width = (number / 10.0**exponent for number in (middle, low, high, half_width))
    leading_exponent = math.floor(math.log10(half_width))
    extra_digits = 1 if half_width < 3 * 10.0**leading_exponent else 0  # two digits of 0.012, one of 0.05
    digits = max(0, extra_digits - leading_exponent)

    if math.isclose(high - middle, middle - low, rel_tol=1e-6):
        formula = f"{middle:.{digits}f} \\pm {half_width:.{digits}f}"
        return f"$({formula}) \\cdot 10^{{{exponent}}}$" if exponent else f"${formula}$"
    low_text = f"{low:.{digits}f}" if round(low, digits) else _latex_scientific(f"{low:.1g}")
    formula = f"{middle:.{digits}f} \\, [{low_text}, {high:.{digits}f}]"
    return f"${formula} \\cdot 10^{{{exponent}}}$" if exponent else f"${formula}$"


def _latex_scientific(number: str) -> str:
    factor, has_exponent, exponent = number.partition("e")
    return f"{factor} \\cdot 10^{{{int(exponent)}}}" if has_exponent else factor


def _escape_markdown(text: str) -> str:
    r"""Escape what Markdown would read as markup; underscores inside words are not markup."""
    line = texts.visible(" ".join(text.split()))
    return re.sub(r"(?<=[^\W_])(_+)(?=[^\W_])|[\\`*\[\]<>|$&~#_]", lambda match: match[1] or f"\\{match[0]}", line)


def _format_csv_cell(cell: object) -> object:
    if isinstance(cell, str):
        return texts.escape_formula(cell)
    return "" if cell is None or cell != cell else cell
