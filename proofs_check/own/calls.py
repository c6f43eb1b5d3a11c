"""Call the functions of a statement file, and report each error in one line that names the cause."""

import traceback
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from proofs_check.claims import UnknownError

_TRACER_ERRORS = (
    jax.errors.ConcretizationTypeError,
    jax.errors.TracerArrayConversionError,
    jax.errors.TracerIntegerConversionError,
)


def sides(left: Callable[[Any], Any], right: Callable[[Any], Any], run: Any) -> tuple[Array, Array]:
    """Return both sides of one run as float arrays of the same shape.

    Raises:
        UnknownError: a side reads a value that the run does not have.
        ValueError: a side raises an error or does not return numbers, or the shapes of the two sides do not match.
    """
    values = [_evaluate_side("left(run)", left, run), _evaluate_side("right(run)", right, run)]
    shapes = [value.shape for value in values]
    # [T] and [T, 1] would become [T, T], which compares every step with every other
    have_same_axes = () in shapes or len(shapes[0]) == len(shapes[1])
    if not have_same_axes or any(len({*sizes} - {1}) > 1 for sizes in zip(*shapes, strict=False)):
        description = " and right(run) ".join(f"has shape {list(shape)}" for shape in shapes)
        raise ValueError(f"left(run) {description}; both must have the same shape, or one must be a number")
    shape = jnp.broadcast_shapes(*shapes)
    return jnp.broadcast_to(values[0], shape), jnp.broadcast_to(values[1], shape)


def _evaluate_side(call: str, side: Callable[[Any], Any], run: Any) -> Array:
    value = reported(call, side, run)
    _check_indices(call, side, run)
    if value is None:
        raise ValueError(f"{call} returned None; it must end with `return` and a number or an array")
    is_array = isinstance(value, Array | np.ndarray | np.generic | bool | int | float)
    dtype = jnp.result_type(value) if is_array else None
    if dtype is None or not (jnp.issubdtype(dtype, jnp.floating) or jnp.issubdtype(dtype, jnp.integer)):
        what = f"a {type(value).__name__}" if dtype is None else f"values of type {dtype}"
        hint = "; the claim is left <= right, without comparing them yourself" if dtype == np.bool_ else ""
        raise ValueError(f"{call} returned {what}; it must return a number or an array of numbers{hint}")
    return jnp.asarray(value, float)


def reported(call: str, function: Callable[[Any], Any], run: Any) -> Any:
    """Return `function(run)`; an error in it becomes a `ValueError` with the line of the user's file."""
    try:
        return function(run)
    except UnknownError:
        raise
    except Exception as error:
        raise ValueError(f"{call} fails{_error_location(function, error)}: {_describe_error(error)}") from error


def _error_location(function: Callable[[Any], Any], error: Exception) -> str:
    file = getattr(getattr(function, "__code__", None), "co_filename", None)
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == file]
    return f" in line {lines[-1]}" if lines else ""


def _describe_error(error: Exception) -> str:
    if isinstance(error, _TRACER_ERRORS):
        return "`if`, float() and NumPy cannot read the arrays of a run; use jax.numpy, with jnp.where instead of `if`"
    return f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"


class _Outline:
    """A stand-in for a run, with every JAX array replaced by NumPy zeros."""

    def __init__(self, run: Any) -> None:
        self._run = run

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._run, name)
        return np.zeros(value.shape, value.dtype) if isinstance(value, Array) else value


def _check_indices(call: str, side: Callable[[Any], Any], run: Any) -> None:
    """Raise a `ValueError` if a side uses an out-of-range index, which NumPy reports but JAX silently clamps."""
    try:
        with np.errstate(all="ignore"):
            side(_Outline(run))
    except IndexError as error:
        raise ValueError(f"{call} fails{_error_location(side, error)}: {error}") from error
    except Exception:  # the side needs features of JAX arrays
        return
