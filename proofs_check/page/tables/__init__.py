"""Tables of bounds for each system, read from `bounds.md`: those of the papers, and those proved here."""

import re
import sys
from pathlib import Path
from types import ModuleType

from proofs_check.page.tables.table import (
    Row as Row,
    Table as Table,
)


def _split_cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|")[1:-1]]


def _parse_row(line: str) -> Row:
    system, why, papers, proved, ids = _split_cells(line)
    return Row(system, why, papers, proved, tuple(ids.split(", ")))


def _parse_table(name: str, title: str, text: str) -> Table:
    """Parse one section of `bounds.md`, and also register the table under its former module name."""
    lead, *sections = text.strip().split("\n\n### ")
    about, symbols = lead.split("\n\n")
    parts = []
    for section in sections:
        heading, _, header, _, *lines = section.splitlines()
        parts.append((heading, tuple(map(_parse_row, lines))))
    system, _, papers, proved, _ = _split_cells(header)
    table = Table(title, about, symbols, tuple(parts), (system, papers, proved))
    module = sys.modules[f"{__name__}.{name}"] = ModuleType(f"{__name__}.{name}")
    vars(module)["TABLE"] = globals()[name.upper()] = table
    return table


_TEXT = Path(__file__).with_name("bounds.md").read_text(encoding="utf-8")
_SECTIONS = re.findall(r"^## (.*?) <!-- (\w+) -->$(.*?)(?=^## |\Z)", _TEXT, re.MULTILINE | re.DOTALL)
TABLES = tuple(_parse_table(name, title, text) for title, name, text in _SECTIONS)
