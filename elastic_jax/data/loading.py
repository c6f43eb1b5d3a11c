"""Load data sets by name."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._core import arguments
from elastic_jax._io import files
from elastic_jax.data import _table, archives, checksums, cifar, digits, idx, libsvm, stand_ins, text, translation
from elastic_jax.data.dataset import Dataset, default_root


def names() -> tuple[str, ...]:
    """Return the sorted names that `load` accepts.

    Every data set except "digits" must first be downloaded with `fetch`.
    """
    return tuple(sorted(["digits", text.GCIDE, translation.HELP, *idx.FOLDERS, *cifar.VARIANTS, *checksums.LIBSVM]))


@stand_ins.in_dry_runs(stand_ins.dataset)
def load(
    name: str | os.PathLike[str],
    root: str | os.PathLike[str] | None = None,
    *,
    regression: bool | None = None,
    with_test: bool = True,
    target: str | None = None,
    prepare: bool = False,
    drop: str | Sequence[str] = (),
) -> Dataset:
    """Load a published data set by name, or your own data from a file.

    The result is a `Dataset` of host arrays. This function does not download anything,
    so call `fetch` first for every published data set except "digits".

    Two of the data sets are texts. "help_en_de" contains sentences as rows of tokens,
    for `problems.transformer`. `load_translation` loads it together with the texts and
    the vocabulary. "gcide" contains windows of a dictionary, for
    `problems.language_model`. To read your own text files, use `load_text`.

    Args:
        name: one of `names()`, or the path of your own file. The path can be absolute,
            or relative to the working directory or to `root`. The file can be a CSV
            table, LIBSVM text, or a `numpy.savez` file with the arrays x_train,
            y_train, x_test and y_test.
        root: the folder with all data sets, or with the files of this data set.
            Defaults to $ELASTIC_JAX_DATA, or else ~/.cache/elastic_jax. "digits" does
            not need a folder.
        regression: whether the integer targets in your own file are quantities instead
            of classes, see `libsvm.load_path`.
        with_test: whether the data set has test examples. If True, and your own file or
            a LIBSVM data set does not have a test part, one in five examples is held
            out. If False, the test part is empty, and these data sets keep all their
            training examples in the order of the file.
        target: the heading of the column to predict in a table. Defaults to "target",
            "label", "class" or "y". A column "worker" or "client" becomes
            `Dataset.workers`. The other numeric columns are the features.
        prepare: whether to preprocess a table. Preprocessing fills gaps with the
            median, standardises numbers, one-hot encodes categories, and leaves out
            identifiers and lines without a target. The transformers are fitted on the
            training part. The function prints what it did with each column. See
            docs/input.md for the rules.
        drop: the headings of the columns to leave out of a table, in upper or lower
            case.

    Raises:
        ValueError: if the name is unknown, or a file is truncated or corrupt.
        FileNotFoundError: if the folder does not exist or does not contain the data
            set. All errors name the file and say how to fix the problem.

    Example:
        >>> from elastic_jax import data
        >>> digits = data.load("digits")
        >>> print(digits.train_inputs.shape, digits.test_inputs.shape, digits.num_classes)
        (1442, 8, 8, 1) (355, 8, 8, 1) 10
    """
    if not isinstance(name, (str, os.PathLike)):
        raise arguments.wrong_type("name", name, f"one of {', '.join(names())}, or a path")
    if target is not None:
        arguments.instance("target", target, str, "the heading of a column")
    headings = drop if np.iterable(drop) and not isinstance(drop, str) else [drop]
    table_options = {
        "target": target,
        "prepare": arguments.flag("prepare", prepare),
        "drop": [arguments.instance("drop", heading, str, "the heading of a column") for heading in headings],
    }
    table_options = {option: value for option, value in table_options.items() if value not in (None, False, [])}
    dataset = _load(name, default_root(root), regression, arguments.flag("with_test", with_test), table_options)
    if with_test or not len(dataset.test_inputs):
        return dataset
    return dataset._replace(test_inputs=dataset.test_inputs[:0], test_targets=dataset.test_targets[:0])


def _load(
    name: str | os.PathLike[str], folder: Path, regression: bool | None, with_test: bool, table_options: dict[str, Any]
) -> Dataset:
    if name not in names():
        for path in (files.expand_path(name, "name"), folder / name):
            if path.is_file():
                load_path: Any = archives.load_path if archives.is_archive(path) else libsvm.load_path
                if "target" in table_options or _table.is_table(path):
                    load_path = partial(_table.load_path, **table_options)
                elif table_options:
                    raise ValueError(f"prepare and drop are for tables with headings, and {path} is not one")
                return load_path(files.as_input(path), regression=regression, test_every=5 if with_test else None)
        if os.sep in str(name):
            raise FileNotFoundError(
                f"there is no file {name} here or in {folder}; pass a CSV, numpy.savez or LIBSVM file, or one "
                f"of {', '.join(names())}"
            )

    name = arguments.one_of("name", name, names())
    for argument, value in {"regression": regression, **table_options}.items():
        if value is not None:
            raise ValueError(f"{argument} = {value!r} does not apply to {name!r}; it is for your own files")

    if name == "digits":
        return digits.load()
    if name == translation.HELP:
        return translation.load_translation(name, folder).dataset
    if name == text.GCIDE:
        return text.load_text(name, folder).dataset
    if name in idx.FOLDERS:
        return idx.load(name, folder)
    if name in cifar.VARIANTS:
        return cifar.load(name, folder)
    return libsvm.load(name, folder, with_test=with_test)
