"""Read text files in the format of LIBSVM and SVMlight.

Each line is one example: `label index:value index:value ...`, with ascending indices.

Source: C.-C. Chang, C.-J. Lin, "LIBSVM: a library for support vector machines", ACM
TIST 2011 (recalled), and the library's page of data sets. Values are not scaled.
"""

from __future__ import annotations

import io
import os
import warnings
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._io import files, texts
from elastic_jax.data import checksums
from elastic_jax.data.dataset import Dataset, _check_float32_range, fetch_hint, from_parts, refuse_unclear_targets

MAX_DENSE_BYTES = 8 << 30
PACKED = (".bz2", ".gz", ".xz")


def load(name: str, root: Path, how: str | None = None, *, with_test: bool = True) -> Dataset:
    """Load the data set `name` of the LIBSVM site from root/libsvm or from root.

    The data set must have the published shape. `with_test` works as in `data.load`. If
    only the test file is missing, the function warns and returns an empty test part.
    """
    published = checksums.LIBSVM[name]
    how = how or fetch_hint(name, root)
    folder = next((f for f in (root / "libsvm", root) if (f / published.files[0]).is_file()), root / "libsvm")
    paths = [folder / file for file in published.files[: 2 if with_test else 1]]
    if paths[0].is_file() and not paths[-1].is_file():
        warnings.warn(f"{paths.pop()} does not exist, so the test part is empty; {how}", stacklevel=3)
        with_test = False

    dataset = _build_dataset(paths, name, how, published.num_features, test_every=5 if with_test else None)
    part_sizes = len(dataset.train_targets), len(dataset.test_targets)
    counts = part_sizes if len(paths) == 2 else (sum(part_sizes),)
    expected = published.num_examples[: len(paths)]
    if counts != expected:
        raise ValueError(f"{paths[0]}: {counts} examples, must be {expected}: truncated, or another file; {how}")
    return dataset


def load_path(
    path: str | os.PathLike[str],
    test_path: str | os.PathLike[str] | None = None,
    *,
    num_features: int | None = None,
    test_every: int | None = 5,
    name: str | None = None,
    how: str = "replace the file",
    regression: bool | None = None,
) -> Dataset:
    """Load a LIBSVM text file as a dense data set.

    Args:
        path: the file with the training examples. It may be compressed with gzip, bzip2
            or xz.
        test_path: the file with the test examples. The default is the name of the
            training file with `.t` added, if such a file exists. For `x.bz2`, this is
            `x.t` or `x.t.bz2`.
        num_features: the number of features d. Defaults to the largest index. Indices
            start at 1, or at 0 if the index 0 occurs.
        test_every: how test examples are held out if there is no test file. The last of
            every `test_every` examples of each label becomes a test example. For
            regression, the examples are counted regardless of their targets. With None,
            there are no test examples.
        name: the name of the data set. Defaults to the name of the file.
        how: advice on how to fix the problem, which is appended to error messages.
        regression: True if the targets are quantities, and False if they are classes.
            With None, they are classes if they have at most 1,000 different integer
            values, and there is a warning if they have more than two.

    Returns:
        A data set with inputs float32[m, d]. Labels are numbered 0, 1, ... in ascending
        order (-1 becomes 0, +1 becomes 1), and `classes` contains the original ones.
        For regression, `num_classes` is 0 and targets are float32.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file is not in this format, has features that are not finite,
            or takes over 8 GiB as a dense array.
    """
    path = files.expand_path(path)
    test = _find_test_file(path) if test_path is None else files.expand_path(test_path, "test_path")
    if num_features is not None:
        num_features = arguments.positive_integer("num_features", num_features)
    if regression is not None:
        arguments.flag("regression", regression)

    paths = [path] if test is None else [path, test]
    name = path.name if name is None else name
    dataset = _build_dataset(paths, name, how, num_features, test_every=test_every, regression=regression)
    if regression is None:
        refuse_unclear_targets(path, dataset)
    return dataset


def _build_dataset(paths: list[Path], name: str, hint: str, num_features: int | None, **options: Any) -> Dataset:
    """Build a data set from a training file and an optional test file.

    `options` are passed to `from_parts`.
    """
    inputs, targets = _read_files(paths, num_features, hint)
    if len(paths) == 2 and not targets[1].any() and 0 not in targets[0]:
        warnings.warn(f"{paths[1]} does not have targets (all are 0); its examples are ignored", stacklevel=3)
        inputs[1] = inputs[1][:0]
        targets[1] = targets[1][:0]
    return from_parts(name, inputs, targets, **options)


def _read_files(paths: list[Path], num_features: int | None, hint: str) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Read the features float32[m, d] and targets float64[m] of each file."""
    from sklearn.datasets import load_svmlight_files  # slow to import and rarely needed

    for file in paths:
        if not file.is_file():
            raise FileNotFoundError(f"{file} does not exist; {hint}")
    try:
        contents = [texts.unpacked(file) for file in paths]
    except ValueError as error:
        raise _format_error(paths, error, hint) from error
    for file, content in zip(paths, contents, strict=True):
        if (kind := files.kind(content)) is not None:
            raise ValueError(
                f"{file} is not LIBSVM text but {kind}. Save your own examples with numpy.savez(FILE, x=inputs, "
                "y=targets), and load that file"
            )

    try:
        # scikit-learn reads only ASCII with line feeds
        streams = [io.BytesIO(text.replace("\r", "\n").encode()) for text in map(texts.decoded, paths, contents)]
        loaded = load_svmlight_files(streams, n_features=num_features)
    except (ValueError, OverflowError) as error:
        raise _format_error(paths, error, hint) from error

    inputs = [_to_dense(matrix, file, hint) for matrix, file in zip(loaded[::2], paths, strict=True)]
    targets = list(loaded[1::2])
    for file, features, values in zip(paths, inputs, targets, strict=True):
        if not len(values) or not np.isfinite(features).all() or not np.isfinite(values).all():
            raise ValueError(f"{file} is corrupt: it has {len(values)} examples, or values that are not finite; {hint}")
    return inputs, targets


def _format_error(paths: list[Path], error: Exception, hint: str) -> ValueError:
    return ValueError(f"{' or '.join(map(str, paths))} is truncated or not in LIBSVM format ({error}); {hint}")


def _find_test_file(path: Path) -> Path | None:
    """Return the test file for a training file, in any compression, or None."""
    plain = path.name.removesuffix(path.suffix) if path.suffix in PACKED else path.name
    names = [f"{path.name}.t", *(f"{plain}.t{suffix}" for suffix in ("", path.suffix, *PACKED))]
    return next((file for file in map(path.with_name, names) if file.is_file()), None)


def _to_dense(matrix: Any, path: Path, hint: str) -> np.ndarray:
    num_bytes = 4 * matrix.shape[0] * matrix.shape[1]
    if num_bytes > MAX_DENSE_BYTES:
        raise ValueError(
            f"{path}: {matrix.shape[0]} x {matrix.shape[1]} dense float32 are {num_bytes / 2**30:.1f} GiB, must "
            f"be at most {MAX_DENSE_BYTES >> 30}; if its largest index is wrong, {hint}"
        )
    if matrix.nnz:
        _check_float32_range(f"{path}: a feature", matrix.min(axis=0).toarray(), matrix.max(axis=0).toarray())
    return matrix.astype(np.float32).toarray()
