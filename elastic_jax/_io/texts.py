r"""Read text files as editors, Windows and spreadsheets save them, and write JSON.

A text may be UTF-8, UTF-16 or Windows-1252, and compressed with gzip, bzip2 or xz.
"""

import bz2
import contextlib
import gzip
import io
import json
import lzma
import math
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from elastic_jax._io import files

ENCODINGS = ("ascii", "utf_8", "utf_16", "utf_16_le", "utf_16_be", "cp1252")
"""The encodings among which charset_normalizer chooses.

With ASCII among them, it accepts plausible UTF-8 without trying the others.
"""
_OPENERS: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ\x00": lzma.open}
"""{first bytes of a compressed file: function that opens it}."""
NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
"""A number as programs write it; Python would also accept '1_5'."""
_UNUSUAL = re.compile(r"[^ -~\n\t\xa0\u2000-\u200a\u200c\u200d\u202f\u3000]")
"""All but printable ASCII, and the spaces and joiners that are part of ordinary writing."""


def read(path: Path) -> str:
    """Return the text of a file, with its original line ends.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file is compressed and damaged, or is not text in one of
            `ENCODINGS`.
    """
    content = unpacked(path)
    check_is_text(path, content)
    return decoded(path, content)


def decoded(path: Path, content: bytes) -> str:
    """Return the text in the unpacked `content` of the file `path`."""
    text = content.decode(encoding_of(path, content))
    # files that were joined keep their byte-order marks, and `copy` of Windows ends them with Ctrl-Z
    return text.replace("\n\ufeff", "\n").replace("\r\ufeff", "\r").removeprefix("\ufeff").removesuffix("\x1a")


def encoding_of(path: Path, content: bytes) -> str:
    """Return the encoding of bytes from the file `path`; raise a `ValueError` if they have none."""
    import charset_normalizer  # `--help` does not need it

    # Tables and formulas look messy. Without a threshold they are not rejected, and in large chunks they pass as UTF-8.
    match = charset_normalizer.from_bytes(
        content, chunk_size=4096, threshold=math.inf, cp_isolation=list(ENCODINGS)
    ).best()
    if match is None:
        raise ValueError(f"{path} is damaged, or is not UTF-8, UTF-16 or Windows-1252; save it as UTF-8")
    if match.encoding != "cp1252":
        return match.encoding

    # Nearly all bytes pass as Windows-1252, so UTF-8 that is short or damaged would be garbled in silence.
    as_utf_8 = content.decode(errors="replace")
    num_damaged = as_utf_8.count("\ufffd")
    if 0 < 2 * num_damaged < len(as_utf_8) - len(as_utf_8.encode("ascii", "ignore")):
        raise ValueError(f"{path} is UTF-8 with a damaged character, as in a file that was cut off; mend or remove it")
    return "cp1252" if num_damaged else "utf_8"


def check_is_text(path: Path, head: bytes) -> None:
    """Raise a `ValueError` if the first bytes of a file show a known format other than text."""
    if kind := files.kind(head):
        raise ValueError(f"{path} is not text but {kind}")


def lines(text: str) -> list[str]:
    """Split a text at the line ends of any operating system.

    `str.splitlines` would also split at characters that occur within sentences.
    """
    return re.split("\r\n?|\n", text)


def unpacked(path: Path) -> bytes:
    """Return the bytes of a file, decompressed if it was packed by gzip, bzip2 or xz."""
    with open_decompressed(path, read_if_pipe(path)) as stream:
        return stream.read()


def read_if_pipe(path: Path, most_bytes: int = -1) -> bytes | None:
    """Return the content of a pipe, which can be read only once; None for a file."""
    if path.is_char_device():  # such as /dev/zero, which never ends
        raise ValueError(f"{path} is a device; it must be a file or a pipe")
    with path.open("rb") as file:
        return None if file.seekable() else file.read(most_bytes)


@contextlib.contextmanager
def open_decompressed(path: Path, content: bytes | None) -> Iterator[BinaryIO]:
    """Yield a stream of the decompressed bytes of a file.

    For a pipe, pass the `content` that `read_if_pipe` has returned.
    """
    with path.open("rb") if content is None else io.BytesIO(content) as file:
        head = file.read(10)
        file.seek(0)
        unpack = next((opener for mark, opener in _OPENERS.items() if head.startswith(mark)), None)
        try:
            with (unpack or contextlib.nullcontext)(file) as stream:
                yield stream
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            if unpack is None:
                raise
            raise ValueError(f"{path} is a damaged compressed file ({error}); get a new copy") from error


def number(text: str) -> float:
    """Return the number in a cell; NaN if it is not a number."""
    return float(text) if NUMBER.fullmatch(text) else float("nan")


def visible(text: object) -> str:
    """Return `text` with its control characters escaped, for a terminal.

    Escaped characters cannot move the cursor or set a colour.
    """
    return _UNUSUAL.sub(lambda match: match[0] if match[0].isprintable() else ascii(match[0])[1:-1], str(text))


def as_one_line(text: object) -> str:
    """Return `visible(text)` with its line breaks escaped too, so that a name in it cannot begin a line."""
    return visible(text).replace("\n", "\\n")


def escape_formula(text: str) -> str:
    """Return `text` for a cell of a CSV file.

    An apostrophe is put in front if a spreadsheet would run the text as a formula.
    """
    return f"'{text}" if text.startswith(("=", "+", "-", "@", "\t", "\r")) and not NUMBER.fullmatch(text) else text


def as_json(data: Any) -> str:
    """Return plain data as portable JSON, in which non-finite numbers become null."""
    plain = json.loads(json.dumps(data, default=str), parse_constant=lambda _: None)
    return json.dumps(plain, indent=2, allow_nan=False) + "\n"
