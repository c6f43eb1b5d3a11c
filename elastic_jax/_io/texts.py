r"""Read text files as editors, Windows and spreadsheets save them, and write JSON.

Any common encoding and compression is supported.
"""

import bz2
import codecs
import contextlib
import gzip
import io
import json
import lzma
import re
import warnings
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from elastic_jax._io import files

PACKED = {b"\x1f\x8b": gzip.decompress, b"BZh": bz2.decompress, b"\xfd7zXZ\x00": lzma.decompress}
"""{first bytes of a compressed file: function that decompresses it}."""
_OPENERS: dict[bytes, Any] = dict(zip(PACKED, (gzip.open, bz2.open, lzma.open), strict=True))
MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",  # must come before UTF-16, whose mark is the beginning of this one
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_BEYOND_ASCII = bytes(range(128, 256))
NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
"""A number as programs write it; Python would also accept '1_5'."""
_UNUSUAL = re.compile(r"[^ -~\n\t\xa0\u2000-\u200a\u200c\u200d\u202f\u3000]")
"""All but printable ASCII, and the spaces and joiners that are part of ordinary writing."""


def read(path: Path) -> str:
    """Return the text of a file, with its original line ends.

    If a character is damaged, a warning names the line.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file is compressed and damaged, or is in a known format other
            than text.
    """
    content = unpacked(path)
    if (kind := files.kind(content)) is not None:
        raise ValueError(f"{path} is not text but {kind}")
    text, encoding, damage = decode_with_details(content)
    if damage is not None:
        warnings.warn(
            f"{path}, line {damage.count(chr(10)) + 1}: a character is damaged, as the text is {encoding.upper()} "
            "otherwise; it is read as \ufffd, and so is every other one like it",
            stacklevel=3,
        )
    # files that were joined keep their byte-order marks, and `copy` of Windows ends them with Ctrl-Z
    return text.replace("\n\ufeff", "\n").replace("\r\ufeff", "\r").removeprefix("\ufeff").removesuffix("\x1a")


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


def decoded(found: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, or else Windows' Western encoding.

    A byte-order mark is optional. Damaged characters become U+FFFD.
    """
    return decode_with_details(found)[0]


def detect_encoding(head: bytes) -> str | None:
    """Return the encoding that the first 100 bytes of a text show.

    The result is None for UTF-8 or Windows-1252 without a byte-order mark.
    """
    wide = "utf-16-le" if head[1::2].count(0) >= head[::2].count(0) else "utf-16-be"
    return next((MARKS[mark] for mark in MARKS if head.startswith(mark)), wide if files.is_utf_16(head) else None)


def decode_with_details(content: bytes) -> tuple[str, str, str | None]:
    """Return the text, its encoding, and the text before the first damaged character.

    The third result is None if no character is damaged.
    """
    mark = next((mark for mark in MARKS if content.startswith(mark)), b"")
    encoding = detect_encoding(content[:100])
    content = content.removeprefix(mark)
    try:
        return content.decode(encoding or "utf-8"), encoding or "utf-8", None
    except UnicodeDecodeError as error:
        text = content.decode(error.encoding, errors="replace")
        if encoding is None and not _is_mostly_utf_8(content, text):
            return content.decode("cp1252", errors="replace"), "cp1252", None
        return text, error.encoding, content[: error.start].decode(error.encoding)


def _is_mostly_utf_8(content: bytes, text: str) -> bool:
    """Return whether more non-ASCII characters are valid than damaged.

    In a Western encoding, hardly any of them would be valid UTF-8.
    """
    num_ascii = len(content.translate(None, _BEYOND_ASCII))
    num_damaged = text.count("\ufffd")
    return len(text) - num_ascii - num_damaged > num_damaged


def number(text: str) -> float:
    """Return the number in a cell; NaN if it is not a number."""
    return float(text) if NUMBER.fullmatch(text) else float("nan")


def visible(text: object) -> str:
    """Return `text` with its control characters escaped, for a terminal.

    Escaped characters cannot move the cursor or set a colour.
    """
    return _UNUSUAL.sub(lambda match: match[0] if match[0].isprintable() else ascii(match[0])[1:-1], str(text))


def escape_formula(text: str) -> str:
    """Return `text` for a cell of a CSV file.

    An apostrophe is put in front if a spreadsheet would run the text as a formula.
    """
    return f"'{text}" if text.startswith(("=", "+", "-", "@", "\t", "\r")) and not NUMBER.fullmatch(text) else text


def as_json(data: Any) -> str:
    """Return plain data as portable JSON, in which non-finite numbers become null."""
    plain = json.loads(json.dumps(data, default=str), parse_constant=lambda _: None)
    return json.dumps(plain, indent=2, allow_nan=False) + "\n"
