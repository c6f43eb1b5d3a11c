"""Load MNIST and Fashion-MNIST from their four IDX files, plain or gzipped.

An IDX file starts with two zero bytes, a byte for the type (8 means unsigned bytes),
and a byte for the number of axes. The length of each axis follows as a big-endian
32-bit integer. Then come the data, in which the last axis varies fastest.

Source: Y. LeCun, C. Cortes, C. J. C. Burges, "The MNIST database of handwritten digits"
(recalled); H. Xiao, K. Rasul, R. Vollgraf, "Fashion-MNIST", 2017, arXiv:1708.07747
(recalled), which keeps the format and the file names.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import math
import struct
import zlib
from pathlib import Path
from typing import BinaryIO

import numpy as np

from elastic_jax._io import files
from elastic_jax.data import checksums
from elastic_jax.data.dataset import Dataset, check_labels, fetch_hint, find_folder

_GZIP = b"\x1f\x8b"
FOLDERS = {
    "mnist": ("mnist", "MNIST/raw", "MNIST"),
    "fashion_mnist": ("fashion_mnist", "fashion-mnist", "FashionMNIST/raw", "FashionMNIST"),
}
FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)
NUM_EXAMPLES = (60_000, 10_000)
IMAGE_SHAPE = (28, 28)
_CHUNK = 1 << 20


def load(name: str, root: Path) -> Dataset:
    """Load MNIST or Fashion-MNIST.

    Each has 60,000 training images and 10,000 test images, uint8[28, 28, 1], with 10
    labels.
    """
    other_folders = {root / folder for other, folders in FOLDERS.items() if other != name for folder in folders}
    folder = find_folder(
        name, root, FOLDERS[name], lambda path: _contains_idx_files(path, name if path in other_folders else None)
    )
    hint = fetch_hint(name, root)
    train_images, train_labels, test_images, test_labels = (read(_find_file(folder, stem), hint) for stem in FILES)

    for stem, images, labels, expected in (
        (FILES[0], train_images, train_labels, NUM_EXAMPLES[0]),
        (FILES[2], test_images, test_labels, NUM_EXAMPLES[1]),
    ):
        path = _find_file(folder, stem)
        if images.shape[1:] != IMAGE_SHAPE or labels.ndim != 1:
            raise ValueError(
                f"{path}: images of shape {list(images.shape[1:])} and labels of shape {list(labels.shape)}, "
                f"must be {list(IMAGE_SHAPE)} and one axis; is this another data set? {hint}"
            )
        if len(images) != len(labels) or len(images) != expected:
            raise ValueError(
                f"{path}: {len(images)} images and {len(labels)} labels, must be {expected} of each; {hint}"
            )
        check_labels(labels, 10, path, hint)
    _check_dataset_identity(name, folder, hint)

    return Dataset(
        name=name,
        train_inputs=train_images[..., None],
        train_targets=train_labels.astype(np.int32),
        test_inputs=test_images[..., None],
        test_targets=test_labels.astype(np.int32),
        num_classes=10,
    )


def read(path: str | Path, how: str = "replace the file") -> np.ndarray:
    """Read an IDX file of unsigned bytes, which may be compressed with gzip.

    Args:
        path: the file.
        how: advice on how to fix the problem, which is appended to error messages.

    Returns:
        A uint8 array with the shape given in the file.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file is not an IDX file, does not contain unsigned bytes, or
            does not have the length given in its header.
    """
    path = files.expand_path(path)
    try:
        with path.open("rb") as raw, gzip.open(raw) if raw.peek(2).startswith(_GZIP) else raw as file:
            return _parse_idx(file, path, how)  # type: ignore[arg-type]  # GzipFile is binary here
    except FileNotFoundError:
        raise FileNotFoundError(f"{path} does not exist; {how}") from None
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise ValueError(f"{path} is truncated or corrupt ({error}); {how}") from error


def _parse_idx(file: BinaryIO, path: Path, hint: str) -> np.ndarray:
    magic = file.read(4)
    if len(magic) < 4 or magic[:2] != b"\0\0":
        raise ValueError(f"{path} is not an IDX file: it begins with {magic!r}, must be two zero bytes; {hint}")
    kind = magic[2]
    num_axes = magic[3]
    if kind != 8 or not 1 <= num_axes <= 4:
        raise ValueError(
            f"{path}: IDX type {kind:#04x} with {num_axes} axes; must be unsigned bytes (0x08) with 1 to 4; {hint}"
        )
    header = file.read(4 * num_axes)
    if len(header) < 4 * num_axes:
        raise ValueError(f"{path} is truncated: it ends inside its header; {hint}")
    shape = struct.unpack(f">{num_axes}I", header)

    # Read in pieces and never beyond the declared end, because a damaged header can declare exabytes, and a compressed
    # file can contain them.
    remaining = math.prod(shape) + 1  # the extra byte detects a file that is too long
    buffer = io.BytesIO()
    while piece := file.read(min(remaining, _CHUNK)):
        remaining -= buffer.write(piece)
    content = buffer.getvalue()
    if remaining != 1:
        state = "truncated" if remaining else "corrupt"
        actual_size = len(content) if remaining else f"more than {len(content) - 1}"
        raise ValueError(
            f"{path} is {state}: {actual_size} bytes of data, its header promises {math.prod(shape)} for shape "
            f"{list(shape)}; {hint}"
        )
    return np.frombuffer(content, np.uint8).reshape(shape)


def _find_file(folder: Path, stem: str) -> Path:
    """Return the path of the uncompressed file, or else of the compressed file.

    The file may be inside a folder of the same name. Its name may contain -idx3- or
    .idx3-, in upper or lower case.
    """
    candidates = _entries_with_stem(folder, stem)
    inside = [path for entry in candidates if entry.is_dir() for path in _entries_with_stem(entry, stem)]
    files = [path for path in (*candidates, *inside) if path.is_file()]
    return min(files, key=lambda path: path.suffix.lower() == ".gz", default=folder / stem)


def _entries_with_stem(folder: Path, stem: str) -> list[Path]:
    entries = sorted(folder.iterdir()) if folder.is_dir() else []
    return [entry for entry in entries if entry.name.lower().removesuffix(".gz").replace(".idx", "-idx") == stem]


def _contains_idx_files(folder: Path, name: str | None) -> bool:
    """Return True if a folder has files with the names of the IDX files.

    If `name` is given, the files must belong to that data set.
    """
    if not any(_find_file(folder, stem).exists() for stem in FILES):
        return False
    try:
        if name is not None:
            _check_dataset_identity(name, folder, "")
    except (OSError, ValueError):
        return False
    return True


def _check_dataset_identity(name: str, folder: Path, hint: str) -> None:
    """Distinguish MNIST from Fashion-MNIST by the hash of the 60 kB of labels.

    The two data sets have the same file names and shapes.
    """
    path = _find_file(folder, FILES[1])
    labels = read(path, hint)
    header = struct.pack(">HBBI", 0, 8, 1, len(labels))
    labels_hash = hashlib.sha256(header + labels.tobytes()).hexdigest()
    for other, hashes in checksums.CONTENT_SHA256.items():
        if other != name and hashes.get(FILES[1]) == labels_hash:
            raise ValueError(f"{path} belongs to {other}, not to {name}; {hint}")
