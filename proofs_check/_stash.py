"""Runs that statements share, kept in a temporary file: in memory, those of all settings take several gigabytes."""

import functools
import os
import tempfile
from collections.abc import Callable
from typing import IO, Any, NamedTuple, ParamSpec, TypeVar

import jax
import numpy as np

Given = ParamSpec("Given")
Tree = TypeVar("Tree")
ON_DISK = "/var/tmp"
"""The folder of the file, unless TMPDIR names one: many systems keep /tmp in memory."""


class _FilePosition(NamedTuple):
    """Where an array begins in the file, bytes."""

    offset: int


def put(tree: Tree) -> Callable[[], Tree]:
    """Move the NumPy arrays of a tree to the file; return a function that reads the tree again."""
    file = _temporary_file()
    leaves, treedef = jax.tree.flatten(tree)

    def write(array: np.ndarray) -> _FilePosition:
        offset = file.seek(0, os.SEEK_END)
        np.save(file, array)
        return _FilePosition(offset)

    def read(position: _FilePosition) -> Any:
        file.seek(position.offset)
        return np.load(file)

    entries = [write(leaf) if isinstance(leaf, np.ndarray) else leaf for leaf in leaves]
    return lambda: jax.tree.unflatten(
        treedef, [read(leaf) if isinstance(leaf, _FilePosition) else leaf for leaf in entries]
    )


def cache(function: Callable[Given, Tree]) -> Callable[Given, Tree]:
    """Decorate a function like `functools.cache`, with the arrays of its results in the file."""
    stashed: Any = functools.cache(lambda *args, **keywords: put(function(*args, **keywords)))
    return functools.wraps(function)(lambda *args, **keywords: stashed(*args, **keywords)())


@functools.cache
def _temporary_file() -> IO[bytes]:
    """Return the file of this process, which the system deletes when it ends."""
    is_usable = "TMPDIR" not in os.environ and os.access(ON_DISK, os.W_OK)
    return tempfile.TemporaryFile(dir=ON_DISK if is_usable else None)
