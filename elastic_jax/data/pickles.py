"""Safely read pickles of byte arrays, lists, dicts, numbers and text.

A pickle is a program that can call anything it names. This reader accepts only the nine
names that arrays and numbers need. It replaces each name by a placeholder of its own,
so the file cannot call NumPy or any other code.
"""

from __future__ import annotations

import math
import pickle
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax._io import files


def load(path: Path, how: str = "replace the file") -> Any:
    """Return the content of a pickle whose arrays hold unsigned bytes.

    Text from Python 2 is returned as bytes.

    Args:
        path: the file.
        how: advice on how to fix the problem, which is appended to error messages.

    Raises:
        FileNotFoundError: if the file does not exist.
        ValueError: if the file uses a name that is not accepted, or is truncated or
            corrupt.
    """
    files.check_local("path", path)
    try:
        with path.open("rb") as file:
            return _resolve_placeholders(_Reader(file, encoding="bytes").load())
    except FileNotFoundError:
        raise FileNotFoundError(f"{path} does not exist; {how}") from None
    except pickle.UnpicklingError as error:
        raise ValueError(f"{path} is not a pickle of arrays, lists, dicts and text ({error}); {how}") from error
    except Exception as error:  # a damaged pickle can raise any error
        reason = f"{type(error).__name__}: {error}"
        raise ValueError(f"{path} is a truncated or corrupt pickle ({reason}); {how}") from error


class _StandIn:
    """Base class of the placeholders that a pickle gets for a name.

    A placeholder is always a class. A pickle can set attributes of functions, but not
    of classes whose instances define `__setstate__`.
    """

    def __setstate__(self, state: Any) -> None:
        raise pickle.UnpicklingError("it sets the state of an object without one")


class _Array(_StandIn):
    """Placeholder for an array while the file is read; `array` creates the array."""

    def __init__(self, *_: Any) -> None:
        self.state: Any = None

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def array(self) -> np.ndarray:
        """Check the state, and return the array.

        The state is (version, shape, dtype, is_fortran, content).
        """
        if not isinstance(self.state, tuple) or len(self.state) != 5:
            raise pickle.UnpicklingError("an array without its content")
        _, shape, dtype, is_fortran, content = self.state
        return _make_array(shape, dtype, "F" if is_fortran else "C", content)


class _Dtype(_StandIn):
    """Placeholder for a dtype. Only its name is used, which must mean unsigned bytes."""

    def __init__(self, name: Any = None, *_: Any) -> None:
        self.name = name

    def __setstate__(self, state: Any) -> None:
        del state  # byte order and alignment, which do not matter for bytes


class _ArrayType(_StandIn):
    """Placeholder for the array class, an argument of the function that creates arrays."""


class _FromBuffer(_StandIn):
    """Placeholder for the function that creates arrays in pickles of protocol 5."""

    def __new__(cls, content: Any, dtype: Any, shape: Any, order: Any, *_: Any) -> Any:
        return _make_array(shape, dtype, order, content)


class _Scalar(_StandIn):
    """Placeholder for the function that creates NumPy scalars; they must be integers."""

    def __new__(cls, dtype: Any, content: Any) -> Any:
        name = getattr(dtype, "name", None)
        name = name.decode("latin-1") if isinstance(name, bytes) else name
        if name not in ("u1", "i1", "u2", "i2", "u4", "i4", "u8", "i8") or not isinstance(content, bytes):
            raise pickle.UnpicklingError(f"a number of type {name!r}, which is not an integer")
        return int.from_bytes(content, "little", signed=name.startswith("i"))


class _Encode(_StandIn):
    """Placeholder for the function that creates bytes in pickles of protocol 2."""

    def __new__(cls, text: Any, encoding: Any = None) -> Any:
        if not isinstance(text, str) or encoding not in ("latin1", b"latin1"):
            raise pickle.UnpicklingError(f"text in the encoding {encoding!r}")
        return text.encode("latin-1")


_KNOWN = {
    ("numpy", "ndarray"): _ArrayType,
    ("numpy", "dtype"): _Dtype,
    ("numpy.core.multiarray", "_reconstruct"): _Array,
    ("numpy._core.multiarray", "_reconstruct"): _Array,
    ("numpy.core.numeric", "_frombuffer"): _FromBuffer,
    ("numpy._core.numeric", "_frombuffer"): _FromBuffer,
    ("numpy.core.multiarray", "scalar"): _Scalar,
    ("numpy._core.multiarray", "scalar"): _Scalar,
    ("_codecs", "encode"): _Encode,
}


class _Reader(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Return the placeholder for module.name.

        Raise an error for a name that byte arrays do not need.
        """
        if (module, name) not in _KNOWN:
            raise pickle.UnpicklingError(f"it asks for {module}.{name}, which is not run")
        return _KNOWN[module, name]


def _make_array(shape: Any, dtype: Any, order: Any, content: Any) -> np.ndarray:
    if not isinstance(dtype, _Dtype) or dtype.name not in ("u1", b"u1"):
        raise pickle.UnpicklingError(f"an array of {getattr(dtype, 'name', dtype)!r}, not of unsigned bytes")
    if not isinstance(shape, tuple) or not all(type(length) is int and length >= 0 for length in shape):
        raise pickle.UnpicklingError(f"an array of shape {shape!r}")
    if not isinstance(content, (bytes, bytearray)) or len(content) != math.prod(shape):
        raise pickle.UnpicklingError(f"an array of shape {shape} without its {math.prod(shape)} bytes")
    if order not in ("C", "F"):
        raise pickle.UnpicklingError(f"an array in the order {order!r}")
    return np.frombuffer(content, np.uint8).reshape(shape, order=order)


def _resolve_placeholders(value: Any) -> Any:
    """Replace the placeholders in a dict by arrays. They cannot be nested deeper."""
    if isinstance(value, dict):
        return {key: item.array() if isinstance(item, _Array) else item for key, item in value.items()}
    return value
