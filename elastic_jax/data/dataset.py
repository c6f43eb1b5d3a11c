"""The `Dataset` type, and helpers that find data sets on disk and build them.

A user's own file does not say whether its targets are classes, or which examples are
for testing. `from_parts` decides both.
"""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._core.arrays import to_native_byte_order
from elastic_jax._io import files

ROOT_VARIABLE = "ELASTIC_JAX_DATA"
"""Environment variable with the folder of data sets."""

MAX_CLASSES = 1000
"""Largest number of different integer targets that are treated as classes.

With more values, the targets are treated as quantities, unless `regression=False`.
"""
FEW_CLASSES = 20
"""Up to this many different whole targets are taken for classes, whatever their values."""


class Dataset(NamedTuple):
    """A data set with a training and a test part, in host memory."""

    name: str
    train_inputs: np.ndarray
    """The inputs of the m training examples.

    Images are [m, height, width, channels], either uint8 as stored or float32 in
    [0, 1]. Features are float32[m, d].
    """
    train_targets: np.ndarray
    """Labels int32[m] in [0, num_classes), or float32[m] if `num_classes` is 0."""
    test_inputs: np.ndarray
    """The inputs of the k test examples, in the same format as `train_inputs`."""
    test_targets: np.ndarray
    """The targets of the k test examples, in the same format as `train_targets`."""
    num_classes: int
    """Number of classes, or 0 for regression."""
    classes: np.ndarray | None = None
    """[num_classes], ascending. The original label in the file for each of 0, 1, ...

    None if the file uses the same labels.
    """
    workers: np.ndarray | None = None
    """int[m]. The worker that owns each training example, if the file says so."""
    target_name: str | None = None
    """The heading of the predicted column, if the data set is a table."""
    test_workers: np.ndarray | None = None
    """int[k]. The worker that owns each test example, if that is known."""


def for_validation(dataset: Dataset, num_validation: int | None = None) -> Dataset:
    """Return a data set for tuning, whose test part is taken from the training part.

    Every call holds out the same examples.

    Args:
        dataset: the original data set. Its test part is not used.
        num_validation: the number of examples to hold out, >= 0. The default and the
            maximum is a fifth of the training examples. With 0, `dataset` is returned
            unchanged.
    """
    arguments.instance("dataset", dataset, Dataset, 'e.g. data.load("digits")')
    inputs = dataset.train_inputs
    targets = dataset.train_targets
    num_requested = (
        len(inputs) if num_validation is None else arguments.integer("num_validation", num_validation, low=0)
    )
    if not num_requested:
        return dataset

    order = np.random.default_rng(0).permutation(len(inputs))
    held_out, rest = np.split(order, [min(num_requested, len(inputs) // 5)])
    return dataset._replace(
        train_inputs=inputs[rest],
        train_targets=targets[rest],
        test_inputs=inputs[held_out],
        test_targets=targets[held_out],
        workers=None if dataset.workers is None else dataset.workers[rest],
        test_workers=None if dataset.workers is None else dataset.workers[held_out],
    )


def check(dataset: Any) -> Dataset:
    """Validate `dataset`, and return it in the byte order of this machine.

    Raise an error unless its parts are arrays of numbers with one target per input.
    """
    arguments.instance("dataset", dataset, Dataset, 'e.g. data.load("digits")')
    arguments.integer("dataset.num_classes", dataset.num_classes, low=0)
    for part, min_examples in (("train", 1), ("test", 0)):
        inputs, targets = (
            arguments.instance(f"dataset.{field}", getattr(dataset, field), np.ndarray, "numpy.asarray makes one")
            for field in (f"{part}_inputs", f"{part}_targets")
        )
        arguments.numeric(f"dataset.{part}_inputs", inputs)
        arguments.numeric(f"dataset.{part}_targets", targets)
        if not inputs.ndim or inputs.shape[:1] != targets.shape[:1] or len(inputs) < min_examples:
            raise ValueError(
                f"dataset.{part}_inputs has shape {list(inputs.shape)} and its targets {list(targets.shape)}; "
                f"both must be [m, ...] with the same m >= {min_examples}"
            )
        if dataset.num_classes > 1 and targets.ndim == 1:
            _check_classes(f"dataset.{part}_targets", targets, dataset.num_classes)
    if dataset.workers is not None and np.shape(dataset.workers) != dataset.train_inputs.shape[:1]:
        raise ValueError(
            f"dataset.workers has shape {list(np.shape(dataset.workers))}; it must have an owner for each of the "
            f"{len(dataset.train_inputs)} training examples, or be None"
        )

    is_native = all(array.dtype.isnative for array in dataset[1:5])
    return dataset if is_native else Dataset(*map(to_native_byte_order, dataset))


def _check_classes(name: str, targets: np.ndarray, num_classes: int) -> None:
    fractions = targets[targets != np.round(targets)]
    if fractions.size:
        raise ValueError(f"{name} has the label {fractions[0]}; all must be whole, as there are {num_classes} classes")
    if targets.size and not (targets.min() >= 0 and targets.max() < num_classes):
        raise ValueError(
            f"{name} has labels from {targets.min()} to {targets.max()}; they must be in [0, {num_classes}), the "
            "number of classes"
        )


def default_root(root: str | os.PathLike[str] | None = None) -> Path:
    """Return the folder that holds the data sets.

    This is `root` if it is given, or else $ELASTIC_JAX_DATA, or else
    ~/.cache/elastic_jax.
    """
    if root is not None and not isinstance(root, (str, os.PathLike)):
        raise arguments.wrong_type("root", root, "the path of a folder, or None")
    name = "root" if root else f"${ROOT_VARIABLE}"
    return files.expand_path(root or os.environ.get(ROOT_VARIABLE) or "~/.cache/elastic_jax", name)


def fetch_hint(name: str, root: Path) -> str:
    """Return a hint with the command that downloads the data set `name`.

    Errors about missing or damaged files include this hint.
    """
    return f"get it with: elastic-jax data fetch {name} --root {shlex.quote(str(root))}"


def find_folder(name: str, root: Path, folders: Iterable[str], is_here: Callable[[Path], bool]) -> Path:
    """Return the first folder that contains the data set.

    The search tries root/folder for each of `folders`, then `root` itself, and then the
    subfolders of all these folders.

    Raises:
        FileNotFoundError: if the data set is not found. The message lists the searched
            folders and their content, and gives a hint.
    """
    files.check_local("root", root)
    folders = list(folders)
    if not root.exists():
        raise FileNotFoundError(f"{name}: the folder {root} does not exist; {fetch_hint(name, root)}")
    if not root.is_dir():
        raise NotADirectoryError(f"{name}: {root} is a file; it must be the folder that holds {folders[0]}")

    candidates = [*(root / folder for folder in folders), root]
    subfolders = [
        entry for folder in candidates if folder.is_dir() for entry in sorted(folder.iterdir()) if entry.is_dir()
    ]
    nested_candidates = [path for entry in subfolders for path in (entry, *(entry / folder for folder in folders))]
    for candidate in [*candidates, *nested_candidates]:
        if candidate.is_dir() and is_here(candidate):
            return candidate

    contents = "; ".join(f"{folder} holds {_summarize_folder(folder)}" for folder in candidates if folder.is_dir())
    raise FileNotFoundError(
        f"{name} is not in {root}; {fetch_hint(name, root)} (it may also be in a folder {' or '.join(folders)} there; "
        f"{contents})"
    )


def find_file(
    name: Any, root: Path, own: str, file: str, kinds: str, *, is_found: Callable[[Path], bool] = Path.is_file
) -> Path:
    """Return the path of the library's data set `own`, or of the user's file `name`.

    If `name` equals `own`, the result is the file of that data set. Otherwise, `name`
    is looked up in the working directory and then in `root`.

    Raises:
        TypeError, FileNotFoundError: if `name` is not a path, or is not found. The
            message says that the user can pass `kinds`, or fetch `own`.
    """
    if not isinstance(name, (str, os.PathLike)):
        raise arguments.wrong_type("name", name, f"{own!r}, or the path of {kinds}")
    if name == own:
        return find_folder(own, root, [own], lambda folder: (folder / file).is_file()) / file
    for path in (files.expand_path(name, "name"), root / name):
        if is_found(path):
            return files.as_input(path)
    raise FileNotFoundError(
        f"there is no file {name} here or in {root}; pass {kinds}, or {own!r}: {fetch_hint(own, root)}"
    )


def check_limit(name: str, limit: Any) -> int | None:
    """Return the largest number of examples to use, >= 1, or None for all."""
    return None if limit is None else arguments.integer(name, limit, low=1, high=math.inf)


def stratified_test(targets: np.ndarray, *, every: int = 5) -> np.ndarray:
    """Return a mask bool[m] that selects a stratified test set.

    The mask is True for the last of every `every` examples of each label, in the order
    of the data. Each label gets its share of the test set, to within one example. The
    split does not use random numbers, so it cannot change with a library's version.
    """
    is_test = np.zeros(len(targets), bool)
    for label in np.unique(targets):
        is_test[np.flatnonzero(targets == label)[every - 1 :: every]] = True
    return is_test


def from_parts(
    name: str,
    inputs: Sequence[np.ndarray],
    targets: Sequence[np.ndarray],
    *,
    test_every: int | None = 5,
    regression: bool | None = None,
    workers: np.ndarray | None = None,
) -> Dataset:
    """Build a data set from training examples and, if given, test examples.

    Args:
        name: the name of the data set.
        inputs: one array [m, ...] for the training part, and optionally a second array
            for the test part.
        targets: an array [m] of finite numbers for each part.
        test_every: how test examples are held out if there is only one part. The last
            of every `test_every` examples of each label becomes a test example. For
            regression, the examples are counted regardless of their targets. With None,
            there are no test examples.
        regression: True if the targets are quantities, and False if they are classes.
            With None, they are classes if they have at most 1,000 different integer
            values.
        workers: int[m], the owner of each example of the first part. Each worker keeps
            its first example for training.

    Returns:
        The data set. Labels are numbered 0, 1, ... in ascending order, and `classes`
        contains the original ones. For regression, `num_classes` is 0 and targets are
        float32.
    """
    all_targets = np.concatenate(list(targets))
    look_like_labels = bool((all_targets == np.round(all_targets)).all()) and len(np.unique(all_targets)) <= MAX_CLASSES
    has_classes = look_like_labels if regression is None else not regression

    test_workers = None
    if len(inputs) == 1:
        is_test = np.zeros(len(all_targets), bool)
        if test_every is not None:
            every = arguments.integer("test_every", test_every, low=2)
            groups = all_targets if has_classes and look_like_labels else np.zeros(len(all_targets))
            # Sort by worker: if five workers alternate in the file, every fifth example belongs to the same one.
            order = slice(None) if workers is None else np.argsort(workers, kind="stable")
            is_test[order] = stratified_test(groups[order], every=every)
            if workers is not None:
                is_test[np.unique(workers, return_index=True)[1]] = False
        inputs = [inputs[0][~is_test], inputs[0][is_test]]
        targets = [targets[0][~is_test], targets[0][is_test]]
        if workers is not None:
            workers, test_workers = workers[~is_test], workers[is_test]

    if not has_classes:
        train_numbers, test_numbers = (as_float32(f"{name}: the target", values) for values in targets)
        return Dataset(
            name, inputs[0], train_numbers, inputs[1], test_numbers, 0, workers=workers, test_workers=test_workers
        )
    labels = np.unique(all_targets)
    train_labels, test_labels = (np.searchsorted(labels, values).astype(np.int32) for values in targets)
    return Dataset(
        name, inputs[0], train_labels, inputs[1], test_labels, len(labels), labels, workers, test_workers=test_workers
    )


def as_float32(what: str, values: np.ndarray) -> np.ndarray:
    """Convert values [m, ...] to float32.

    Raise a `ValueError` if a value overflows, or if rounding hides how a feature varies.
    """
    if len(values) and not np.can_cast(values.dtype, np.float32):
        _check_float32_range(what, values.min(axis=0).astype(float), values.max(axis=0).astype(float))
    return values.astype(np.float32)


def _check_float32_range(description: str, low: np.ndarray, high: np.ndarray) -> None:
    magnitude = np.maximum(-low, high)
    float32_info = np.finfo(np.float32)
    if np.any(magnitude > float32_info.max):
        raise ValueError(
            f"{description} has numbers of size {magnitude.max():.3g}, which are not finite in float32; rescale them"
        )
    varies = high - low > 100 * np.finfo(np.float64).eps * magnitude  # by more than the rounding of a constant
    if np.any(varies & (high - low < 100 * float32_info.eps * magnitude)):
        raise ValueError(
            f"{description} varies too little for its size, so float32 would blur it; subtract its mean, as "
            "--prepare does for the features of a table"
        )


def refuse_unclear_targets(path: Path, dataset: Dataset) -> None:
    """Raise a `ValueError` if whole targets could be classes as well as quantities.

    They are classes if there are two, if they count from 0 or 1 without a gap, or if
    there are at most `FEW_CLASSES` with two examples each on average. More than
    `MAX_CLASSES` values are quantities, unless they count like that.
    """
    targets = np.concatenate([dataset.train_targets, dataset.test_targets])
    values = np.unique(targets) if dataset.classes is None else dataset.classes
    if len(values) <= 2 or np.any(values % 1):
        return
    are_numbered = values[0] in (0, 1) and values[-1] - values[0] == len(values) - 1
    are_few = len(values) <= min(FEW_CLASSES, len(targets) / 2)
    if (are_numbered or are_few) != bool(dataset.num_classes):
        raise ValueError(
            f"{path}: its targets are {len(values)} different whole numbers from {values[0]:.0f} to {values[-1]:.0f}. "
            "If they are quantities, pass regression=True (--regression); if they are classes, pass regression=False "
            "or number them from 0"
        )


def check_labels(labels: np.ndarray, num_classes: int, path: Path, how: str) -> None:
    """Raise a `ValueError` if a label in the file `path` is not in [0, num_classes)."""
    if labels.size and not (labels.min() >= 0 and labels.max() < num_classes):
        raise ValueError(
            f"{path} is corrupt: labels in [{labels.min()}, {labels.max()}], must be in [0, {num_classes}); {how}"
        )


def _summarize_folder(folder: Path) -> str:
    names = sorted(entry.name for entry in folder.iterdir())
    listing = ", ".join(names[:6])
    if len(names) > 6:
        listing += f" and {len(names) - 6} more"
    return listing or "nothing"
