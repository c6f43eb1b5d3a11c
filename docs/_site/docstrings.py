"""Convert docstrings for Sphinx; in the source they are plain text, with `code` and indented equations."""

from __future__ import annotations

import re
from collections.abc import Iterator

SECTIONS = re.compile(r"^(Args|Returns|Raises|Yields|Example|Examples):$")
LABELS = re.compile(r"^(View|Global parameters|Optimiser|Limit|Time|Source|Departures?|Options): ")
TABLE = re.compile(r"^(-{3,}(?:  -+)+(?:\n.+)+)", re.MULTILINE)
"""Aligned columns whose headings stand between two rules; an indented line continues its row."""
CODE = re.compile(r"`[^`]+`")


def converted(lines: list[str]) -> list[str]:
    """Return the lines as reStructuredText, with literal blocks for equations, and labels like 'View:' on new lines."""
    parts = TABLE.split("\n".join(lines))
    return [line for place, part in enumerate(parts) for line in (_table if place % 2 else _blocks)(part.split("\n"))]


def _table(lines: list[str]) -> Iterator[str]:
    starts = [rule.start() for rule in re.finditer("-+", lines[0])]
    text = "\n".join(line for line in lines if line != lines[0])
    yield from (".. list-table::", "   :header-rows: 1", "")
    for row in re.split(r"\n(?=\S)", text):
        for start, end in zip(starts, [*starts[1:], None], strict=True):
            cell = " ".join(word for line in row.splitlines() for word in line[start:end].split())
            yield f"   {' ' if start else '*'} - {_escaped(cell)}"


def _blocks(lines: list[str]) -> Iterator[str]:
    section: int | None = None  # indentation of the heading of the current section
    literal: int | None = None  # indentation of the text before an equation
    previous = ""
    for line in lines:
        text, indent = line.strip(), len(line) - len(line.lstrip())
        if not text:
            yield ""
            previous = ""
            continue
        if section is not None and indent <= section:
            section = None
        if literal is not None and indent <= literal:
            literal = None
            if previous:
                yield ""
        base = 0 if section is None else section + 4
        is_set_off = not previous or (section is None and previous.endswith(":"))
        if literal is None and is_set_off and indent > base and not text.startswith(">>>"):
            if previous:
                yield ""
            literal = base
            yield " " * base + "::"
            yield ""
        is_code = text.startswith(">>>") or (text.startswith("...") and previous.startswith((">>>", "...")))
        if literal is not None or is_code:
            yield line
        elif line.startswith("# "):
            yield f".. rubric:: {_escaped(text[2:])}"
        elif SECTIONS.match(text):
            section = indent
            yield line
        else:
            if section is None and previous and LABELS.match(text):
                yield ""
            yield " " * indent + _escaped(text)
        previous = text


def _escaped(text: str) -> str:
    """Mark `code`, and escape other characters that Sphinx would interpret as markup."""
    parts, last = [], 0
    for match in CODE.finditer(text):
        follows = "\\ " if text[match.end() : match.end() + 1].isalnum() else ""  # as in `State`s
        parts += [plain(text[last : match.start()]), f"`{match.group()}`{follows}"]
        last = match.end()
    return "".join([*parts, plain(text[last:])])


def plain(text: str) -> str:
    """Escape the characters of a text that Sphinx would interpret as markup."""
    text = text.replace("\\", "\\\\").replace("|", "\\|")
    text = re.sub(r"(?<=\w)_(?!\w)", r"\\_", text)
    bullet = "* " if text.startswith("* ") else ""
    return bullet + text[len(bullet) :].replace("*", "\\*")
