"""Extract the English dictionary GCIDE from the Debian package `dict-gcide`.

GCIDE is Webster's Revised Unabridged Dictionary of 1913 with later additions. It has 40
MB, and is under the GNU General Public License.

The output has one paragraph per line. Source marks such as "[1913 Webster]" are
removed, because a model would learn them first.
"""

from __future__ import annotations

import gzip
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

TEXT = "gcide.txt"
"""Name of the output file."""
MIN_BYTES = 25_000_000
"""Minimum size of the output, which detects a change in the package.

Version 0.48 gives 31 MB.
"""

_SOURCE = re.compile(r"\[(?:[^][]*\b(?:Webster|WordNet|PJC)\b[^][]*|[A-Z]{2,4}|Century Dict[^][]*)\]")
_HEADING = re.compile(r"^\S[^\n]*\\[^\n\\]+\\")
_FRAME = re.compile(r"(?:Begin|End) file \d+|This file is part \d+|^[\s*=]+$")


def write(content: Path, folder: Path) -> None:
    """Write `TEXT` into `folder`, from the content of the package.

    Raises:
        FileNotFoundError: if the package does not contain the dictionary.
        ValueError: if the text is shorter than `MIN_BYTES`.
    """
    with gzip.open(content / "usr/share/dictd/gcide.dict.dz") as file:
        text = file.read().decode("utf-8", errors="replace")
    encoded = "".join(f"{paragraph}\n" for paragraph in paragraphs(text)).encode()
    if len(encoded) < MIN_BYTES:
        raise ValueError(f"the dictionary has {len(encoded)} bytes, must have {MIN_BYTES}; its layout has changed")
    (folder / TEXT).write_bytes(encoded)


def paragraphs(text: str) -> Iterator[str]:
    """Yield each paragraph as a single line, starting with the first entry."""
    for block in itertools.dropwhile(lambda block: not _HEADING.match(block), re.split(r"\n\s*\n", text)):
        line = " ".join(_SOURCE.sub("", block).split())
        if line and not _FRAME.search(block):
            yield line
