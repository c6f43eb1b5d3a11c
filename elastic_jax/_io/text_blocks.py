"""Read a large text file a block of lines at a time.

All encodings and compressions of `texts` are supported.
"""

import io
import warnings
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from elastic_jax._io import files, texts

MOST_BYTES = 2**30
"""Largest size of a file, unpacked."""
BLOCK = 2**18
"""Number of characters that are read at once."""
LONGEST_LINE = 2**22
"""Largest number of characters in a line."""


class Blocks:
    """An iterable over blocks of whole lines, each ended by a line feed.

    It can be iterated several times, even if the file is a pipe.
    """

    def __init__(self, path: Path) -> None:
        """Raise a `ValueError` if the file is not text, damaged, or too large."""
        self.path = files.as_input(path)
        self._is_damaged = False
        self._open = partial(texts.open_decompressed, path, texts.read_if_pipe(path, MOST_BYTES + 1))
        with self._open() as stream:
            head = stream.read(100)
            if kind := files.kind(head):
                raise ValueError(f"{path} is not text but {kind}")
            stream.seek(MOST_BYTES)
            if stream.read(1):
                raise ValueError(f"{path} is too large; it must have at most 1 GiB unpacked, so keep only a part of it")
        self._encoding = texts.detect_encoding(head)

    def __iter__(self) -> Iterator[str]:
        line = 1
        errors = "replace" if self._encoding else "surrogateescape"
        with self._open() as stream, io.TextIOWrapper(stream, self._encoding or "utf-8", errors) as file:
            while text := file.read(BLOCK) + file.readline(LONGEST_LINE):
                if len(text) - text.rfind("\n") > LONGEST_LINE:
                    line += text.count("\n")
                    raise ValueError(
                        f"{self.path}, line {line} is too long; it must have at most {LONGEST_LINE} characters"
                    )
                before_damage = text.partition("\ufffd")[0] if "\ufffd" in text and self._encoding else None
                if not (self._encoding or text.isascii()):  # the line ends keep it from being taken for UTF-16
                    text, _, before_damage = texts.decode_with_details(b"\n" * 100 + text.encode(errors=errors))
                    text = text[100:]
                    before_damage = before_damage and before_damage[100:]
                if before_damage is not None and not self._is_damaged:
                    self._is_damaged = True
                    at = line + before_damage.count("\n")
                    warnings.warn(f"{self.path}, line {at}: a character is damaged; it is read as \ufffd", stacklevel=2)
                line += text.count("\n")
                yield text.replace("\ufeff", "").removesuffix("\n") + "\n"  # files that were joined keep their marks
