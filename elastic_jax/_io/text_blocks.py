"""Read a large text file a block of lines at a time.

All encodings and compressions of `texts` are supported.
"""

import io
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import BinaryIO

from elastic_jax._io import files, texts

MOST_BYTES = 2**30
"""Largest size of a file, unpacked."""
BLOCK = 2**18
"""Number of characters that are read at once."""
SAMPLE_BYTES = 2**16
"""Number of bytes from which the encoding is determined."""
LONGEST_LINE = 2**22
"""Largest number of characters in a line."""


class Blocks:
    """An iterable over blocks of whole lines, each ended by a line feed.

    It can be iterated several times, even if the file is a pipe.
    """

    def __init__(self, path: Path) -> None:
        """Raise a `ValueError` if the file is not text, damaged, or too large."""
        self.path = files.as_input(path)
        self._open = partial(texts.open_decompressed, path, texts.read_if_pipe(path, MOST_BYTES + 1))
        with self._open() as stream:
            texts.check_is_text(path, stream.read(100))
            sample = _sample(stream)
            stream.seek(MOST_BYTES)
            if stream.read(1):
                raise ValueError(f"{path} is too large; it must have at most 1 GiB unpacked, so keep only a part of it")
        self._encoding = texts.encoding_of(path, sample)

    def __iter__(self) -> Iterator[str]:
        line = 1
        with self._open() as stream, io.TextIOWrapper(stream, self._encoding) as file:
            try:
                while text := file.read(BLOCK) + file.readline(LONGEST_LINE):
                    line += text.count("\n")
                    if len(text) - text.rfind("\n") > LONGEST_LINE:
                        raise ValueError(
                            f"{self.path}, line {line} is too long; it must have at most {LONGEST_LINE} characters"
                        )
                    # files that were joined keep their byte-order marks
                    yield text.replace("\ufeff", "").removesuffix("\n") + "\n"
            except UnicodeDecodeError as error:
                raise ValueError(
                    f"{self.path} is damaged or changes its encoding after line {line - 1}; save it as UTF-8"
                ) from error


def _sample(stream: BinaryIO) -> bytes:
    """Return the first piece of a file that is not ASCII, or else its beginning.

    To decode a whole table at once would take several times its size in memory.
    """
    stream.seek(0)
    first = piece = stream.read(SAMPLE_BYTES)
    while piece and piece.isascii() and stream.tell() <= MOST_BYTES:
        piece = stream.read(SAMPLE_BYTES)
    # do not end within a character; those of UTF-16 have an even number of bytes
    sample = bytearray(piece)
    while not sample[-2:].isascii() and len(sample) < LONGEST_LINE and (pair := stream.read(2)):
        sample += pair
    return bytes(sample) or first
