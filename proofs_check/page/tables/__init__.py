"""Tables of bounds for each system, read from `bounds.md`: those of the papers, and those proved here."""

import re
from pathlib import Path

from proofs_check.page.tables.table import (
    Row as Row,
    Table as Table,
)


def _split_cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")[1:-1]]


def _parse_row(line: str) -> Row:
    system, why, papers, proved, ids = _split_cells(line)
    return Row(system, why, papers, proved, tuple(ids.split(", ")))


def _parse_table(title: str, text: str) -> Table:
    """Parse one section of `bounds.md`."""
    lead, *sections = text.strip().split("\n\n### ")
    about, symbols = lead.split("\n\n")
    parts = []
    for section in sections:
        heading, _, header, _, *lines = section.splitlines()
        parts.append((heading, tuple(map(_parse_row, lines))))
    system, _, papers, proved, _ = _split_cells(header)
    return Table(title, about, symbols, tuple(parts), (system, papers, proved))


_TEXT = Path(__file__).with_name("bounds.md").read_text(encoding="utf-8")
_SECTIONS = re.findall(r"^## (.*?)$(.*?)(?=^## |\Z)", _TEXT, re.MULTILINE | re.DOTALL)
TABLES = tuple(_parse_table(title, text) for title, text in _SECTIONS)
