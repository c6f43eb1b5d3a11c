"""Load CIFAR-10 and CIFAR-100 from the official binary version or the official pickles.

In the binary version, an example consists of its label and 3,072 bytes of image.
CIFAR-10 has one label byte. CIFAR-100 has the coarse label and then the fine label,
which is used as the target. The image consists of the red, the green and the blue
plane, each 32 × 32 and stored by rows.

The pickles contain the same bytes in a dict. Its keys are bytes or str, depending on
the Python version.

Source: A. Krizhevsky, "Learning multiple layers of features from tiny images", 2009
(recalled).
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from elastic_jax._io import files
from elastic_jax.data import pickles
from elastic_jax.data.dataset import Dataset, check_labels, fetch_hint, find_folder

IMAGE_BYTES = 3 * 32 * 32


class Variant(NamedTuple):
    """File layout of CIFAR-10 or CIFAR-100.

    The pickles have the same names as the binary files, without `.bin`.
    """

    folders: tuple[str, ...]
    train_files: tuple[str, ...]
    test_file: str
    label_key: str
    """Key of the labels in the pickled dict."""
    label_limits: tuple[int, ...]
    """Number of possible values of each label byte. The last byte is the target."""
    num_examples: tuple[int, int]


VARIANTS = {
    "cifar10": Variant(
        folders=("cifar-10-batches-bin", "cifar-10-batches-py", "cifar10"),
        train_files=tuple(f"data_batch_{i}" for i in range(1, 6)),
        test_file="test_batch",
        label_key="labels",
        label_limits=(10,),
        num_examples=(50_000, 10_000),
    ),
    "cifar100": Variant(
        folders=("cifar-100-binary", "cifar-100-python", "cifar100"),
        train_files=("train",),
        test_file="test",
        label_key="fine_labels",
        label_limits=(20, 100),
        num_examples=(50_000, 10_000),
    ),
}


def load(name: str, root: Path) -> Dataset:
    """Load CIFAR-10 ("cifar10") or CIFAR-100 ("cifar100").

    Each has 50,000 training images and 10,000 test images, uint8[32, 32, 3].
    """
    variant = VARIANTS[name]
    folder = find_folder(name, root, variant.folders, partial(_contains_files, variant=variant))
    hint = fetch_hint(name, root)
    suffix = ".bin" if _contains_files(folder, variant, suffixes=(".bin",)) else ""

    parts = [read(folder / f"{stem}{suffix}", variant, hint) for stem in variant.train_files]
    test_images, test_labels = read(folder / f"{variant.test_file}{suffix}", variant, hint)
    train_images, train_labels = map(np.concatenate, zip(*parts, strict=True))

    counts = (len(train_labels), len(test_labels))
    if counts != variant.num_examples:
        raise ValueError(
            f"{folder}: {counts} training and test images, must be {variant.num_examples}: a file is truncated; {hint}"
        )
    return Dataset(name, train_images, train_labels, test_images, test_labels, variant.label_limits[-1])


def read(path: Path, variant: Variant, how: str = "replace the file") -> tuple[np.ndarray, np.ndarray]:
    """Read images uint8[m, 32, 32, 3] and targets int32[m] from one file.

    Args:
        path: the file. It is read as binary if its name ends in .bin, and otherwise as
            a pickle.
        variant: one of `VARIANTS`.
        how: advice on how to fix the problem, which is appended to error messages.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file is truncated or corrupt, or is a pickle with anything
            but byte arrays, lists, dicts and text.
    """
    files.check_local("path", path)
    if not path.is_file():
        raise FileNotFoundError(f"{path} does not exist; {how}")

    reader = _read_binary if path.suffix == ".bin" else _read_pickle
    planes, labels = reader(path, variant, how)
    for column, limit in zip(labels.T, variant.label_limits[-labels.shape[1] :], strict=True):
        check_labels(column, limit, path, how)
    images = planes.reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
    return np.ascontiguousarray(images), labels[:, -1].astype(np.int32)


def _read_binary(path: Path, variant: Variant, hint: str) -> tuple[np.ndarray, np.ndarray]:
    num_labels = len(variant.label_limits)
    row_bytes = num_labels + IMAGE_BYTES
    size = path.stat().st_size
    if size == 0 or size % row_bytes:
        raise ValueError(f"{path} is truncated or corrupt: {size} bytes, must be a multiple of {row_bytes}; {hint}")
    rows = np.fromfile(path, np.uint8).reshape(-1, row_bytes)
    return rows[:, num_labels:], rows[:, :num_labels]


def _read_pickle(path: Path, variant: Variant, hint: str) -> tuple[np.ndarray, np.ndarray]:
    batch = pickles.load(path, hint)
    entries = {_decode_key(key): value for key, value in batch.items()} if isinstance(batch, dict) else {}
    if "data" not in entries or variant.label_key not in entries:
        raise ValueError(f"{path} must contain 'data' and {variant.label_key!r}, but has {sorted(entries)}; {hint}")

    data = entries["data"]
    labels = entries[variant.label_key]
    if not isinstance(data, np.ndarray) or data.ndim != 2 or data.shape[1] != IMAGE_BYTES:
        raise ValueError(f"{path} is corrupt: 'data' is not an array of shape [m, {IMAGE_BYTES}]; {hint}")
    is_list = isinstance(labels, list) and all(type(label) is int for label in labels)
    if not is_list and not (isinstance(labels, np.ndarray) and labels.ndim == 1):
        raise ValueError(f"{path} is corrupt: {variant.label_key!r} is not a list of integers; {hint}")
    if not len(data) or len(labels) != len(data):
        raise ValueError(f"{path} is corrupt: {len(data)} images and {len(labels)} labels; {hint}")
    try:
        return data, np.asarray(labels, np.int64)[:, None]
    except OverflowError:
        raise ValueError(f"{path} is corrupt: a label has more than 63 bits; {hint}") from None


def _decode_key(key: object) -> str:
    return key.decode("latin-1") if isinstance(key, bytes) else str(key)


def _contains_files(folder: Path, variant: Variant, suffixes: tuple[str, ...] = (".bin", "")) -> bool:
    stems = (*variant.train_files, variant.test_file)
    return any((folder / f"{stem}{suffix}").is_file() for stem in stems for suffix in suffixes)
