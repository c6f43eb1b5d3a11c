"""Cache the runs that statements share in a temporary file. In memory, the runs of all settings take several GB."""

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
"""Folder of the temporary file, unless TMPDIR is set. /tmp is avoided because many systems keep it in memory."""


class _FilePosition(NamedTuple):
    """The offset of an array in the file, in bytes."""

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
    """Memoise a function like `functools.cache`, but store the arrays of its results in the temporary file."""
    stashed: Any = functools.cache(lambda *args, **keywords: put(function(*args, **keywords)))
    return functools.wraps(function)(lambda *args, **keywords: stashed(*args, **keywords)())


@functools.cache
def _temporary_file() -> IO[bytes]:
    """Return this process's temporary file. The operating system deletes it when the process exits."""
    is_usable = "TMPDIR" not in os.environ and os.access(ON_DISK, os.W_OK)
    return tempfile.TemporaryFile(dir=ON_DISK if is_usable else None)
