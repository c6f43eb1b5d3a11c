"""Types for tables of bounds. They hold only text; measured numbers come from the checks of the named statements."""

from typing import NamedTuple


class Row(NamedTuple):
    """A system and the bounds for it."""

    system: str
    why: str
    """What distinguishes it from synchronous SGD, or what is assumed."""
    papers: str
    """The bound in the papers; "" if they do not have one."""
    proved: str
    """The bound proved here; "" if the one in the papers cannot be improved."""
    ids: tuple[str, ...]
    """Ids of the statements that measure it."""


class Table(NamedTuple):
    """The bounds of one theory."""

    title: str
    about: str
    """What is bounded, and the source."""
    symbols: str
    parts: tuple[tuple[str, tuple[Row, ...]], ...]
    """(heading, rows) of each part."""
    headings: tuple[str, str, str] = ("system", "the papers", "proved here")
    """Headings of the first three columns."""
