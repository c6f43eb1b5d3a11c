"""Handle users' paths, shared storage and checksums, and recognise non-text files."""

import errno
import os
import re
import struct
import tempfile
import time
import warnings
import zlib
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path

SHARING_SECONDS = 65.0
"""Longest wait for a file that another machine has written.

By default, NFS remembers for up to 60 s that a name was missing.
"""
MOUNTS = Path("/proc/mounts")
_LOCAL_LOCKS = r"localflock|nolock|local_lock=(all|flock)|^(gcs)?fuse\b(?!\.fuse-overlayfs)\S*"
"""Matches the type and options of a mount whose locks other machines may not see.

If a FUSE driver has no locks, the kernel grants them itself. An overlay is the local
disk of a container.
"""
_SIGNATURES = {
    b"\x93NUMPY": "an array of NumPy; numpy.load reads it",
    b"PK\x03\x04": "a zip archive, such as an Excel workbook or arrays of numpy.savez; save a table as CSV",
    b"\xd0\xcf\x11\xe0": "a workbook or document of old Microsoft Office; save a table as CSV",
    b"PAR1": "a Parquet file; save it as CSV",
    b"\x89HDF\r\n": "an HDF5 file; h5py reads it",
    b"MATLAB 5.0 MAT": "a MATLAB file; scipy.io.loadmat reads it",
    b"SQLite format 3": "an SQLite database; save a table as CSV",
    b"%PDF-": "a PDF file; save its text",
    b"\x89PNG": "a picture",
    b"\xff\xd8\xff": "a picture",
    b"\x28\xb5\x2f\xfd": "compressed by Zstandard; unpack it first",
} | {b"\x80" + bytes([protocol]): "a pickle; pickle.load reads it, and runs what is in it" for protocol in range(2, 6)}
"""{first bytes of a file: description}."""
_LONGEST = 60
"""Largest number of characters that an error shows of a cell."""
_ADDRESS = re.compile(r"(?:\w+::)*([a-z][a-z0-9+.-]+)://", re.IGNORECASE)
"""Matches the beginning of an address, or of a chain such as simplecache::s3://.

A single letter is a Windows drive, not a scheme.
"""
_SCHEME = re.compile(
    r"(?:\w+::)*(gs|gcs|s3[an]?|r2|oss|cos|obs|oci|az|azure|azureml|abfss?|adl|wasbs?|swift|(?:web|view)?hdfs|viewfs|dbfs"
    r"|lakefs|hf|wandb|https?|s?ftps?|ssh|scp|rsync|smb|nfs|davs?|file):",
    re.IGNORECASE,
)
"""Matches the folder name into which `pathlib` turns the beginning of an address.

Only known schemes count, since an ordinary name may end in a colon.
"""
_MOUNT = (
    "mount the storage as a folder (e.g. gcsfuse --rename-dir-limit=200000 BUCKET /mnt/bucket; checkpoints need a "
    "mount that can rename folders) and give a path in it, or work in a local folder and copy the files"
)
_REMEDIES = {"file": "leave out file://"} | dict.fromkeys(("http", "https"), f"download the file, or {_MOUNT}")


def check_local(name: str, path: str | os.PathLike[str]) -> None:
    """Raise a `ValueError` if the argument `name` is an address such as gs://bucket.

    The address would otherwise become a folder called gs:. An address is also
    recognised after it was made a `Path`, made absolute, or appended to a folder.

    A folder gs: that already exists, for example with runs of an earlier version, can
    be reached by its absolute path.
    """
    text = os.fspath(path)
    parts = Path(path).parts
    match = _ADDRESS.match(text)
    for number, part in enumerate(parts):
        if match:
            break
        match = _SCHEME.fullmatch(part)
        if match and number and os.path.isdir(Path(*parts[: number + 1])):
            match = None
    if match:
        local = f"; the local one of this name is {os.path.abspath(text)}" if os.path.exists(text) else ""
        remedy = _REMEDIES.get(match[1].lower(), _MOUNT)
        raise ValueError(f"{name} = {text!r} is an address, but it must be a local path: {remedy}{local}")


def expand_path(path: str | os.PathLike[str], name: str = "path") -> Path:
    """Return a user's path, with a leading ~ expanded to the home folder.

    The ~ is kept if a file or folder literally has that name.

    Raises:
        ValueError: if the path is an address. The message calls the argument `name`.
    """
    check_local(name, path)
    # the methods of Path raise errors for names that are too long, and for ~old if there is no such user
    return Path(path if os.path.exists(path) else os.path.expanduser(path))


def is_visible(path: Path, *, wait: bool = False) -> bool:
    """Return whether a path exists, even if another machine has just written it.

    The parents of the path are listed first, which makes an NFS client forget its
    earlier look-ups. Pass `wait` if another process is known to have created the path.
    The look-up is then repeated for up to `SHARING_SECONDS`.
    """
    deadline = time.monotonic() + (SHARING_SECONDS if wait else 0)
    while True:
        for parent in reversed(Path(os.path.realpath(path)).parents):
            with suppress(OSError), os.scandir(parent) as entries:
                next(entries, None)
        exists = path.exists()
        if exists or time.monotonic() >= deadline:
            return exists
        time.sleep(0.1)


def has_flock(folder: Path) -> bool:
    """Return whether the storage releases locks when their process ends.

    On Lustre, this depends on a mount option.
    """
    try:
        import fcntl
    except ImportError:  # Windows has locks of its own
        return True
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
    return True


def warn_of_local_locks(folder: Path) -> None:
    """Warn if Linux lists the storage as one that may lock only within one machine."""
    mounts = map(str.split, os.fsdecode(MOUNTS.read_bytes()).splitlines() if MOUNTS.exists() else ())
    kinds = {mount[1]: f"{mount[2]} {mount[3]}" for mount in mounts if folder.resolve().is_relative_to(mount[1])}
    # the deepest mount point above the folder is the one that holds it
    if kinds and (match := re.search(_LOCAL_LOCKS, kinds[max(kinds)])):
        warnings.warn(
            f"{max(kinds)} is mounted with {match[0]}, so its locks may not reach other machines; run separate jobs "
            "that share a folder there on one machine, or use other storage",
            stacklevel=1,
        )


def write_shared(path: Path, write: Callable[[Path], object]) -> None:
    """Replace a file atomically, while other processes may be doing the same.

    `write` is called with the path to which it should write the new content.
    """
    draft = path.with_suffix(f".{os.urandom(8).hex()}.part{path.suffix}")  # process ids repeat on other machines
    write(draft)
    with draft.open("ab") as file:  # or a machine that crashes could leave an empty file under the final name
        os.fsync(file.fileno())
    draft.replace(path)


on_input: ContextVar[Callable[[Path], None] | None] = ContextVar("on_input", default=None)
"""A callback that receives each of the user's files before it is read."""


def as_input(path: Path) -> Path:
    """Return `path`, which is about to be read, and report it to `on_input`.

    Only files are reported, not pipes.
    """
    if (report := on_input.get()) is not None and path.is_file():
        report(path)
    return path


def checksum(path: Path) -> str:
    """Return the CRC-32 of a file."""
    crc = 0
    with path.open("rb") as stream:
        while block := stream.read(2**24):
            crc = zlib.crc32(block, crc)
    return f"crc32 {crc:08x}"


def kind(content: bytes) -> str | None:
    """Describe the format of a file with these first bytes, and what can read it.

    The result is None if the file may be text.
    """
    if content[:2] == b"\0\0" and content[2:3] in (b"\x08", b"\x09", b"\x0b", b"\x0c", b"\x0d", b"\x0e"):
        num_axes = int.from_bytes(content[3:4], "big")
        if 1 <= num_axes <= 4 and len(content) >= 4 + 4 * num_axes:
            shape = list(struct.unpack_from(f">{num_axes}I", content, 4))
            return f"an IDX file with an array of shape {shape}; elastic_jax.data.idx.read reads it"
    return next((what for beginning, what in _SIGNATURES.items() if content.startswith(beginning)), None)


def brief(cell: object) -> str:
    """Return `cell` shortened for an error."""
    text = ascii(cell) if isinstance(cell, str) and not cell.isprintable() else repr(cell)
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]}..."
