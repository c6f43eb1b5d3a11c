"""Read sentence pairs from a text file, and split them into training and test pairs.

A line holds the page, the source and the target, separated by tabs.

Whole pages are held out, chosen by a hash of their names. The sentences of a page are
similar, so a random split would test a model on sentences that it has seen. A test
sentence is removed if it also occurs in the training set, ignoring case, digits and
punctuation.

A line of headings is optional. With headings, the columns may be in any order, and
there may be further columns. Empty lines are skipped. Titles above the headings and
lines that begin with # are also skipped, unless they are pairs.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import NamedTuple

from elastic_jax._io import files, texts
from elastic_jax.data.help_pages import Pair

HELD_OUT = 16
"""One page in this many is held out."""


class Split(NamedTuple):
    """Training and test pairs.

    The order of the pairs is independent of their pages, so you can use the first k
    pairs as a subset.
    """

    train: list[Pair]
    test: list[Pair]


def load(path: Path, how: str = "replace the file") -> Split:
    """Load the pairs of a file.

    Args:
        path: the file, in any common encoding, compressed or not.
        how: advice on how to fix the problem, which is appended to error messages.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if a line is not a pair, or if there are no training or no test
            pairs. The message names a wrong line.
    """
    path = files.expand_path(path)
    if not path.exists():
        raise FileNotFoundError(f"{path} does not exist; {how}")

    lines = texts.lines(texts.read(path))
    pairs = []
    columns = [0, 1, 2]
    width = 3
    heading_line = next((number for number, line in enumerate(lines[:100], start=1) if _parse_headings(line)), 0)
    for number, line in enumerate(lines, start=1):
        fields = line.split("\t")
        if all(field.startswith('"') and field.endswith('"') for field in fields):  # as R writes tables
            fields = [field[1:-1].replace('""', '"') for field in fields]
        cells = [fields[column] for column in columns if column < len(fields) and fields[column].strip()]
        if heading_columns := _parse_headings(line):
            columns = heading_columns
            width = len(line.rstrip().split("\t"))
        elif len(cells) == 3 and not "".join(fields[width:]).strip():
            pairs.append(Pair(*cells))
        elif number > heading_line and line.strip() and not line.lstrip().startswith("#"):
            problem = f"{len(fields)} fields, must be page, source and target, separated by tabs"
            raise ValueError(f"{path}, line {number}: {problem}; {how}")

    sides = split(pairs)
    if not sides.train or not sides.test:
        raise ValueError(
            f"{path}: {len(pairs)} lines are {len(sides.train)} training and {len(sides.test)} test pairs, must be at "
            f"least 1; one page of {HELD_OUT} is held out, by the hash of its name; {how}"
        )
    return sides


def _parse_headings(line: str) -> list[int]:
    """Return the columns of page, source and target in a line of headings.

    The result is empty for any other line.
    """
    names = [name.strip(' "#') for name in line.lower().split("\t")]
    return [names.index(name) for name in Pair._fields] if set(Pair._fields) <= set(names) else []


def split(pairs: list[Pair]) -> Split:
    """Split pairs into training and test pairs.

    The result does not depend on the order of the pairs, on the machine, or on Python's
    hashes.
    """
    ordered = sorted(pairs, key=lambda pair: (_stable_hash(pair.source), pair))
    train = [pair for pair in ordered if not is_held_out(pair.page)]
    train_sources = {letters(pair.source) for pair in train}
    return Split(
        train, [pair for pair in ordered if is_held_out(pair.page) and letters(pair.source) not in train_sources]
    )


def is_held_out(page: str) -> bool:
    """Return True if the pairs of a page are test pairs."""
    return _stable_hash(page) % HELD_OUT == 0


def letters(text: str) -> str:
    """Return the letters of a text in lower case, with single blanks between words."""
    return " ".join("".join(letter if letter.isalpha() else " " for letter in text.casefold()).split())


def _stable_hash(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")
