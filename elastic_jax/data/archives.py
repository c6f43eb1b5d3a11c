"""Load your own data sets from `numpy.savez` files."""

from __future__ import annotations

import re
import warnings
import zipfile
import zlib
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._io import files
from elastic_jax.data.dataset import Dataset, as_float32, from_parts, refuse_unclear_targets

KINDS = {
    "x": ("x", "inputs", "images", "features", "data"),
    "y": ("y", "targets", "target", "labels", "label"),
}
EXPECTED = "x_train and y_train, with x_test and y_test where there is a test part, or x and y"


def is_archive(path: Path) -> bool:
    """Return True if the file `path` starts like a `numpy.savez` file."""
    with path.open("rb") as file:
        return file.read(4) == b"PK\x03\x04"


def load_path(path: Path, *, regression: bool | None = None, test_every: int | None = 5) -> Dataset:
    """Load a data set from a file written by `numpy.savez` or `numpy.savez_compressed`.

    Args:
        path: a file with the arrays `x_train`, `y_train`, `x_test` and `y_test`, or
            with only `x` and `y`. In the second case, every fifth example of each label
            is held out for testing. The names may have inputs, images, features or data
            instead of x, and targets or labels instead of y. Word order and case do not
            matter, so `train_images` works. Other arrays are left out, with a warning.
        regression: whether the targets are quantities, see `libsvm.load_path`.
        test_every: how many examples there are per held-out example, see
            `libsvm.load_path`.

    Returns:
        The data set. Inputs in uint8 keep their dtype, and other inputs are converted
        to float32. Images are [m, height, width, channels]. A missing channel axis is
        added, and a channel axis before the height is moved to the end. One-hot targets
        are converted to labels.

    Raises:
        ValueError: if an array is missing, ambiguous, not finite or of the wrong shape.
            The message names the file and the array.
    """
    files.check_local("path", path)
    try:
        with path.open("rb") as file, np.load(file) as archive:  # np.load leaves a damaged file open
            names = _match_array_names(path, archive.files)
            arrays = {name: _read_numeric_array(path, name, archive) for name in names.values()}
    except (OSError, EOFError, MemoryError, NotImplementedError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{path} is damaged, or does not fit in memory ({error})") from error
    if unused := [name for name in archive.files if name not in arrays]:
        held_out_note = (
            "" if ("test", "x") in names or not test_every else f", and one in {test_every} examples is held out"
        )
        warnings.warn(f"{path}: {', '.join(unused)} left out{held_out_note}; it should have {EXPECTED}", stacklevel=2)

    inputs = []
    targets = []
    for part in dict.fromkeys(part for part, _ in names):
        x = names[part, "x"]
        y = names[part, "y"]
        inputs.append(_to_channels_last(f"{path}: {x}", arrays[x]))
        targets.append(_to_target_vector(arrays[y]))
        if not arrays[x].ndim or targets[-1].shape != arrays[x].shape[:1]:
            raise ValueError(
                f"{path}: {x} has shape {list(arrays[x].shape)} and {y} {list(arrays[y].shape)}; they must be [m, ...] "
                "and [m]"
            )
        if inputs[-1].shape[1:] != inputs[0].shape[1:]:
            raise ValueError(f"{path}: an example of {x} has a different shape from those of the training part")
    if not len(targets[0]):
        raise ValueError(f"{path} has no training examples")

    dataset = from_parts(path.name, inputs, targets, test_every=test_every, regression=regression)
    if regression is None:
        refuse_unclear_targets(path, dataset)
    return dataset


def _match_array_names(path: Path, available: list[str]) -> dict[tuple[str, str], str]:
    """Return the name of each array, as in {("train", "x"): "train_images", ...}.

    The training part comes first. A name without a part has a key such as ("", "x").
    """
    names: dict[tuple[str, str], str] = {}
    for name in available:
        part = next((part for part in ("train", "test") if part in name.lower()), "")
        stem = re.sub(r"[^a-z]", "", name.lower().replace(part, "", 1))
        for kind in (kind for kind, synonyms in KINDS.items() if stem in synonyms):
            if (part, kind) in names:
                raise ValueError(f"{path} has both {names[part, kind]} and {name}; it must have only one of them")
            names[part, kind] = name

    if ("train", "x") not in names:
        parts = [""]
    elif ("test", "x") in names or ("test", "y") in names:
        parts = ["train", "test"]
    else:
        parts = ["train"]
    required = [(part, kind) for part in parts for kind in KINDS]
    if any(key not in names for key in required):
        raise ValueError(f"{path} has the arrays {', '.join(available) or '(none)'}; it must have {EXPECTED}")
    return {key: names[key] for key in required}


def _read_numeric_array(path: Path, name: str, archive: Any) -> np.ndarray:
    try:
        array = archive[name]
    except (ValueError, SyntaxError) as error:  # Python objects, or a damaged header
        raise ValueError(f"{path}: {name} cannot be read ({error})") from error
    if array.dtype.kind not in "biuf":
        raise ValueError(f"{path}: {name} has dtype {array.dtype}; it must hold numbers")
    if not np.isfinite(array).all():
        raise ValueError(f"{path}: {name} has numbers that are not finite")
    return array.astype(np.int8) if array.dtype == bool else array


def _to_channels_last(description: str, inputs: np.ndarray) -> np.ndarray:
    """Convert inputs to uint8 or float32, and images to [m, height, width, channels]."""
    if inputs.dtype != np.uint8:
        inputs = as_float32(description, np.atleast_1d(inputs))
    if inputs.ndim == 3:
        return inputs[..., None]
    channels = (1, 3, 4)
    if inputs.ndim == 4 and inputs.shape[1] in channels and inputs.shape[3] not in channels:
        return np.moveaxis(inputs, 1, 3)
    return inputs


def _to_target_vector(targets: np.ndarray) -> np.ndarray:
    """Convert targets [m, 1] or one-hot [m, classes] to [m]."""
    if targets.ndim != 2:
        return targets
    if targets.shape[1] == 1:
        return targets[:, 0]
    is_one_hot = np.isin(targets, (0, 1)).all() and (targets.sum(1) == 1).all()
    return targets.argmax(1) if is_one_hot else targets
