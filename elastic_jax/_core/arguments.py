"""Validate arguments, with errors that name the argument, its value and what it must be.

Arguments are checked when an object is built, before anything is compiled, so that a
wrong number does not cause an error inside JAX.
"""

import difflib
import inspect
import math
import numbers
import operator
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax

from elastic_jax._core import limits
from elastic_jax._core.arrays import (
    copy_as,
    dtype_of as _dtype,
    has_float_dtype,
    is_key_array,
    is_source,
    to_native_byte_order,
    view_as,
)
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax._io import files


class ObjectiveWarning(UserWarning):
    """The arguments make a method minimise something other than the workers' mean loss."""


def wrong_type(name: str, value: Any, valid: str) -> TypeError:
    """Return the error for an argument of a wrong type; `valid` follows "it must be"."""
    return TypeError(f"{name} = {value!r} is a {type(value).__name__}; it must be {valid}")


def integer(name: str, value: Any, *, low: int, high: float | None = None) -> int:
    """Return `value` as an int in [low, high], or raise a `TypeError` or `ValueError`.

    By default, `high` is `limits.upper_limit(name)`, which is the largest int32 for
    most names. `math.inf` allows any size.
    """
    valid = f"an integer >= {low}" if high in (None, math.inf) else f"an integer in [{low}, {high}]"
    value = _as_python(value, 0)
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise wrong_type(name, value, valid)
    number = int(value)
    if number < low:
        raise ValueError(f"{name} = {value!r} is out of range; it must be {valid}")
    limit = limits.upper_limit(name) if high is None else high
    if number > limit:
        raise ValueError(f"{name} = {value!r} is out of range; it must be an integer in [{low}, {limit}]")
    return number


def positive_integer(name: str, value: Any) -> int:
    """Return `value` as an int from 1 to the upper limit for this name."""
    return integer(name, value, low=1)


def worker_count(num_workers: Any) -> int:
    """Return the argument `num_workers` as an int from 1 to its limit."""
    return positive_integer("num_workers", num_workers)


def seeded_generator(seed: Any) -> np.random.Generator:
    """Return NumPy's random generator for `seed`, which must be an integer >= 0."""
    return np.random.default_rng(integer("seed", seed, low=0))


def real(
    name: str,
    value: Any,
    *,
    above: float | None = None,
    low: float | None = None,
    high: float | None = None,
    below: float | None = None,
) -> float:
    """Return `value` as a finite float, or raise a `TypeError` or `ValueError`.

    The value must be > `above`, >= `low`, <= `high` and < `below`, where these are
    given. A traced number has no value yet, and is returned unchecked. Sweeps build
    algorithms with traced numbers.
    """
    if isinstance(value, Tracer) and value.ndim == 0 and has_float_dtype(value):
        return cast(float, value)

    comparisons = [
        ("> {}", above, operator.gt),
        (">= {}", low, operator.ge),
        ("<= {}", high, operator.le),
        ("< {:.6g}", below, operator.lt),
    ]
    bounds = [(text.format(limit), limit, is_within) for text, limit, is_within in comparisons if limit is not None]
    valid = " and ".join(["a finite number", *(text for text, _, _ in bounds)])

    value = _as_python(value, 0)
    if isinstance(value, bool) or not isinstance(value, numbers.Real):
        raise wrong_type(name, value, valid)
    try:
        number = float(value)
    except OverflowError:  # an integer beyond the largest float
        number = math.inf
    if not (math.isfinite(number) and all(is_within(number, limit) for _, limit, is_within in bounds)):
        raise ValueError(f"{name} = {value!r} is out of range; it must be {valid}")
    return number


def positive_real(name: str, value: Any) -> float:
    """Return `value` as a finite float > 0."""
    return real(name, value, above=0.0)


def non_negative_real(name: str, value: Any) -> float:
    """Return `value` as a finite float >= 0."""
    return real(name, value, low=0.0)


def zero_to_one(name: str, value: Any) -> float:
    """Return `value` as a float in [0, 1]."""
    return real(name, value, low=0.0, high=1.0)


def decay_factor(name: str, value: Any) -> float:
    """Return `value` as a float in [0, 1), such as a momentum."""
    return real(name, value, low=0.0, below=1.0)


def fraction(name: str, value: Any) -> float:
    """Return `value` as a float in (0, 1]."""
    return real(name, value, above=0.0, high=1.0)


def step_size(name: str, value: Any) -> float | Callable[[Any], Any]:
    """Return a step size: a float > 0, or an optax schedule.

    A schedule, which is a function of the step, is returned unchanged.
    """
    return value if callable(value) else positive_real(name, value)


def flag(name: str, value: Any) -> bool:
    """Return `value`, which must be True or False."""
    if not isinstance(value, bool):
        raise wrong_type(name, value, "True or False")
    return value


def instance(name: str, value: Any, kind: type, hint: str) -> Any:
    """Return `value`, which must be a `kind`; `hint` says how to make one."""
    if not isinstance(value, kind):
        raise TypeError(
            f"{name} = {_short_repr(value)} is a {type(value).__name__}; it must be a {kind.__name__}: {hint}"
        )
    return value


def optimizer(name: str, value: Any) -> optax.GradientTransformation:
    """Return `value`, which must be an optax optimiser.

    An `optax.MultiSteps`, which has a class of its own, is converted.
    """
    if isinstance(value, optax.MultiSteps):
        value = value.gradient_transformation()
    return instance(name, value, optax.GradientTransformation, "e.g. optax.sgd(0.1)")


def check_within_record(name: str, value: int, part: str, length: int | None) -> None:
    """Raise a `ValueError` if `value` steps go beyond the end of a recorded part.

    `length` is the number of steps of a recording that does not repeat, or None.
    """
    if length is not None and value > length:
        raise ValueError(
            f"{name} = {value}, but the recorded {part} ends after {length} steps; it must be at most that"
        )


def function(name: str, value: Any, hint: str) -> Any:
    """Return `value`, which must be callable; `hint` gives its signature."""
    if not callable(value):
        raise TypeError(f"{name} = {_short_repr(value)} is a {type(value).__name__}; it must be a function {hint}")
    return value


def _as_python(value: Any, num_axes: int) -> Any:
    """Convert an array of numbers with `num_axes` axes (0 or 1) to a number or list.

    Other values are returned unchanged.
    """
    is_array = isinstance(value, np.ndarray | jax.Array) and value.ndim == num_axes
    if not is_array or not jnp.issubdtype(value.dtype, np.number):
        return value
    try:
        return value.tolist()
    except jax.errors.ConcretizationTypeError:  # a traced array
        return value


def _short_repr(value: Any) -> str:
    """Return `value` as one line of at most 200 characters.

    The limit keeps the explanation that follows the value in view.
    """
    line = " ".join(map(str.strip, repr(value).splitlines()))
    return line if len(line) <= 200 else f"{line[:197]}..."


def one_of(
    name: str, value: Any, known: Iterable[str], *, listed_by: str = "", kind: str = "", compared: str = ""
) -> str:
    """Return `value`, which must be in `known`; an error suggests the closest name.

    If there are too many names to list in an error, pass `listed_by`, the command that
    shows them, or `kind`, which says what they are. If `compared` is given, the
    suggested name is the closest to `compared` instead of `value`.
    """
    names = list(known)
    if not isinstance(value, str):
        raise wrong_type(name, value, f"a name, one of {', '.join(map(repr, names))}")
    if value not in names:
        close = difflib.get_close_matches(compared or value, names, n=20 if listed_by or kind else 1, cutoff=0.5)
        close.sort(key=lambda name: len(os.path.commonprefix([name, compared or value])), reverse=True)  # noqa: RUF071  # no paths
        closest = f"; did you mean {' or '.join(map(repr, close[:3]))}?" if close else "."
        if listed_by:
            all_names = f"`{listed_by}` shows all {len(names)}"
        else:
            all_names = f"It must be {kind}" if kind else f"Known: {', '.join(map(repr, names))}"
        raise ValueError(f"{name} = {value!r} is unknown{closest} {all_names}")
    return value


def integers(name: str, value: Any, *, low: int, high: int | None = None) -> tuple[int, ...]:
    """Return a list, tuple or array as a tuple of ints >= `low`.

    Anything else raises a `TypeError` or `ValueError`.
    """
    if not isinstance(value, np.ndarray | jax.Array) or jnp.issubdtype(value.dtype, np.integer):
        value = _as_python(value, 1)
    if not isinstance(value, (list, tuple)):
        raise wrong_type(name, value, f"a list or a tuple of integers >= {low}")
    return tuple(integer(f"{name}[{index}]", item, low=low, high=high) for index, item in enumerate(value))


def one_or_each(name: str, value: Any, *, num_workers: int | None, high: int | None = None) -> int | tuple[int, ...]:
    """Return an integer in [1, high], or a tuple with such an integer for each worker.

    If `num_workers` is None, any number of workers is allowed.
    """
    if not isinstance(value, (list, tuple)):
        return integer(name, value, low=1, high=high)
    checked = integers(name, value, low=1, high=high)
    if not checked or num_workers not in (None, len(checked)):
        needed = "an integer for each worker" if num_workers is None else f"1, or num_workers = {num_workers}"
        raise ValueError(f"{name} = {checked} has {len(checked)} numbers; it must have {needed}")
    return checked


def positive(name: str, value: Any) -> tuple[float, ...]:
    """Return a non-empty list, tuple or array of finite floats > 0 as a tuple.

    Anything else raises a `TypeError` or `ValueError`.
    """
    valid = "a list or a tuple of finite numbers > 0, one at least"
    value = _as_python(value, 1)
    if not isinstance(value, (list, tuple)):
        raise wrong_type(name, value, valid)
    try:
        checked = tuple(positive_real(name, item) for item in value)
    except (TypeError, ValueError):
        checked = ()
    if not checked:
        raise ValueError(f"{name} = {value!r}; it must be {valid}")
    return checked


def weights(name: str, value: Any, *, number: int) -> tuple[float, ...]:
    """Return `value` as `number` floats > 0 that sum to 1; None gives equal weights."""
    if value is None:
        return (1.0 / number,) * number
    items = _as_python(value, 1)
    if not isinstance(items, Sequence) or isinstance(items, str) or len(items) != number:
        raise ValueError(f"{name} = {value!r} is not {number} numbers; it must be one number > 0 for each worker")
    checked = [positive_real(f"{name}[{index}]", item) for index, item in enumerate(items)]
    total = math.fsum(checked)
    return tuple(item / total for item in checked)


def mapping(name: str, value: Any, hint: str) -> dict[str, Any]:
    """Return a mapping as a dict, or {} for None; `hint` describes its keys and values."""
    if value is not None and not isinstance(value, Mapping):
        raise wrong_type(name, value, f"a mapping {hint}")
    return dict(value or {})


def folder(name: str, value: Any) -> Path:
    """Return `value` as the path of a folder, which need not exist.

    A leading ~ stands for the home folder.
    """
    if not isinstance(value, (str, os.PathLike)):
        raise wrong_type(name, value, "the path of a folder")
    path = files.expand_path(value, name)
    if os.path.exists(path) and not os.path.isdir(path):
        raise ValueError(f"{name} = {value!r} is a file; it must be the path of a folder")
    return path


def arrays(name: str, tree: Any) -> Any:
    """Return `tree`, whose leaves must be numbers or arrays that JAX can represent.

    NumPy arrays in a foreign byte order, as in old file formats, are converted.
    """
    numeric(name, tree)
    is_native = all(getattr(getattr(leaf, "dtype", None), "isnative", True) for leaf in jax.tree.leaves(tree))
    return tree if is_native else jax.tree.map(to_native_byte_order, tree)


READ_FIRST = (
    ". Read a PyTorch Dataset into arrays with next(iter(DataLoader(dataset, batch_size=len(dataset)))), or pass its "
    "batches to run.run with data.torch_batches(DataLoader(dataset, ...), num_workers=...)"
)
"""The remedy for a data set or loader that was given instead of arrays."""


def numeric(name: str, tree: Any) -> None:
    """Raise a `TypeError` unless each leaf is a number or an array of numbers.

    Any byte order is accepted.
    """
    for path, leaf in jax.tree.leaves_with_path(tree):
        dtype = _dtype(leaf)
        is_number = jnp.issubdtype(dtype, jnp.number) and dtype not in (np.longdouble, np.clongdouble)
        if not (is_number or dtype == np.bool_ or jnp.issubdtype(dtype, jax.dtypes.prng_key)):
            where = name + jax.tree_util.keystr(path)
            hint = READ_FIRST if is_source(leaf) else ""
            raise TypeError(f"{where} is {describe(leaf)}; it must be an array of numbers or booleans{hint}")


def one_array(name: str, value: Any) -> jax.Array:
    """Return `value` as a JAX array. It must be one array or number, not a tree."""
    if not jax.tree_util.all_leaves([value]):
        raise TypeError(f"{name} = {describe(value)}; it must be one array")
    return jnp.asarray(arrays(name, value))


def array(name: str, value: Any) -> np.ndarray:
    """Return an array, or nested lists of equal lengths, as a NumPy array.

    The entries must be numbers or booleans.
    """
    if is_source(value):
        numeric(name, value)
    try:
        return arrays(name, np.asarray(value))
    except ValueError as error:
        raise ValueError(f"{name} = {describe(value)} cannot be converted to an array: {error}") from error


def square_matrix(name: str, value: Any) -> np.ndarray:
    """Return `value` as finite float64[n, n], n >= 1."""
    matrix = array(name, value)
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or not matrix.size:
        raise ValueError(f"{name} = {describe(matrix)}; it must be [n, n] with n >= 1")
    matrix = matrix.astype(np.float64)
    if not np.isfinite(matrix).all():
        raise ValueError(
            f"{name} = {describe(matrix)} has an entry {matrix[~np.isfinite(matrix)][0]}; all must be finite"
        )
    return matrix


def matrices(name: str, value: Any, check: Callable[[str, Any], np.ndarray]) -> np.ndarray:
    """Return a non-empty sequence of matrices as float64[c, n, n].

    `check(name, matrix)` validates and converts each matrix.
    """
    if not isinstance(value, Sequence | np.ndarray) or isinstance(value, str) or not len(value):
        raise ValueError(f"{name} = {describe(value)}; it must be a sequence of at least one [n, n]")
    checked = [check(f"{name}[{number}]", matrix) for number, matrix in enumerate(value)]
    shapes = [matrix.shape for matrix in checked]
    if len(set(shapes)) > 1:
        raise ValueError(f"{name} = {len(checked)} of shapes {shapes}; all must have the same shape")
    return np.stack(checked)


def flags_of_pairs(name: str, value: Any) -> np.ndarray:
    """Return a trace with a flag for each step, receiver and sender: bool[T, n, n]."""
    table = np.asarray(value)
    if table.ndim != 3 or table.shape[1] != table.shape[2] or not table.size or table.dtype != np.bool_:
        valid = "booleans of shape [num_steps, num_workers, num_workers]"
        raise ValueError(f"{name} has shape {table.shape} and dtype {table.dtype}; it must be {valid}")
    return table


def check_trace_fits(name: str, function: Any, num_workers: int) -> None:
    """Raise a `ValueError` if a part replays a trace for the wrong number of workers."""
    recorded = getattr(function, "keywords", {}).get("recorded")
    if recorded is not None and recorded.shape[1] != num_workers:
        raise ValueError(
            f"{name} is a trace of {recorded.shape[1]} workers; it must be one of num_workers = {num_workers}"
        )


def check_num_workers(name: str, part: Any, num_workers: int) -> Any:
    """Return a part, such as a clock, which must fit `num_workers` or any number."""
    if part.num_workers not in (None, num_workers):
        raise ValueError(f"{name} is for {part.num_workers} workers; it must be for num_workers = {num_workers}")
    return part


def balanced(matrix: np.ndarray, given: Any) -> np.ndarray:
    """Remove rounding errors from the row and column sums of `matrix`, float64[n, n].

    `given` is the matrix as the user passed it. If the rows and columns sum to 1 within
    the precision of `given`, they are scaled to sum to 1 exactly. Zeros stay zeros, and
    a symmetric matrix stays symmetric. A matrix whose sums are farther from 1 is
    returned unchanged.
    """
    dtype = np.dtype(getattr(given, "dtype", np.float64))
    allowed = len(matrix) * float(jnp.finfo(dtype).eps) if jnp.issubdtype(dtype, jnp.floating) else 0.0
    if dtype.itemsize >= 8 or max(np.abs(matrix.sum(axis) - 1).max() for axis in (0, 1)) > allowed:
        return matrix

    # Sinkhorn's iteration: normalise rows and columns in turn
    is_symmetric = np.abs(matrix - matrix.T).max() <= allowed
    for _ in range(50):
        matrix = matrix / matrix.sum(1, keepdims=True)
        matrix = (matrix.T / matrix.T.sum(1, keepdims=True)).T
        matrix = (matrix + matrix.T) / 2 if is_symmetric else matrix
    return matrix


def floats(name: str, value: Any, shape: tuple[int, ...]) -> Any:
    """Return `value`, which must be a floating-point array of this shape."""
    is_array = jax.tree_util.all_leaves([value]) and jnp.issubdtype(_dtype(value), jnp.floating)
    if not is_array or np.shape(value) != shape:
        raise TypeError(f"{name} = {describe(value)}; it must be a float{list(shape)}")
    return to_native_byte_order(value)


def num_positional(function: Callable[..., Any]) -> int:
    """Return the number of positional arguments that a function requires."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # some built-in functions do not have a signature
        return 0
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return sum(parameter.kind in kinds and parameter.default is parameter.empty for parameter in parameters)


def pair(name: str, value: Any, kind: str) -> tuple[Any, Any]:
    """Return `value`, which must be a tuple of two; `kind` describes them."""
    if not isinstance(value, tuple) or len(value) != 2:
        raise TypeError(f"{name} = {describe(value)}; it must be a pair {kind}")
    return value


def like(name: str, tree: Any, template: Any, what: str, *, has_dtypes: bool = True) -> Any:
    """Return `tree`, which must have the structure, shapes and dtypes of `template`.

    Errors refer to the template as `what`. `template` may hold `jax.ShapeDtypeStruct`s.
    With traced arrays, the check costs nothing when the program runs.
    """
    if _is_like(tree, template, has_dtypes=has_dtypes):  # fast path: host-fed runs check every batch
        return tree

    summarize = describe if has_dtypes else jnp.shape
    actual_leaves, wanted_leaves = (
        {jax.tree_util.keystr(path): summarize(leaf) for path, leaf in jax.tree.leaves_with_path(either)}
        for either in (tree, template)
    )
    for where in [*wanted_leaves, *actual_leaves]:
        if actual_leaves.get(where) != wanted_leaves.get(where):
            actual = actual_leaves.get(where, "missing") if where else describe(tree)
            needed = wanted_leaves.get(where, "absent") if where else describe(template)
            raise TypeError(f"{name}{where} is {actual}; it must be {needed}, as {what}{where}")
    raise TypeError(f"{name} is a {jax.tree.structure(tree)}; it must be a {jax.tree.structure(template)}, as {what}")


def _is_like(tree: Any, template: Any, *, has_dtypes: bool) -> bool:
    structures: list[Any] = [jax.tree.structure(either) for either in (tree, template)]
    return structures[0] == structures[1] and all(
        np.shape(one) == np.shape(other) and (not has_dtypes or _dtype(one) == _dtype(other))
        for one, other in zip(jax.tree.leaves(tree), jax.tree.leaves(template), strict=True)
    )


def float_params(name: str, params: Any, *, is_copied: bool = True) -> Any:
    """Return `params`, a tree of floating-point arrays, as newly allocated JAX arrays.

    The copy allows a state to be donated without deleting the caller's arrays. The
    dtype is set explicitly, since weakly typed leaves (as in `jnp.full(2, 5.0)`) would
    cause a second trace after the first step.

    A caller that only reads the arrays can pass `is_copied=False`. JAX and NumPy arrays
    then stay where they are.
    """
    leaves = jax.tree.leaves_with_path(params)
    if not leaves:
        raise ValueError(f"{name} = {params!r} has no leaves; it must be a floating-point array or a tree of them")
    for path, leaf in leaves:
        if _dtype(leaf) == np.longdouble or not jnp.issubdtype(_dtype(leaf), jnp.floating):
            where = name + jax.tree_util.keystr(path)
            is_random = "rng" in where.lower() or jnp.issubdtype(_dtype(leaf), jax.dtypes.prng_key)
            hint = (
                ". Keep the state of random numbers out of the parameters, and pass takes_key=True for a loss with "
                "dropout: see 'Dropout and batch normalisation' in docs/notebooks/models.md"
            )
            raise TypeError(f"{where} = {describe(leaf)}; it must be a floating-point array{hint if is_random else ''}")

    params = jax.tree.map(to_native_byte_order, params)
    convert = copy_as if is_copied else view_as
    return jax.tree.map(lambda leaf: convert(leaf, jax.dtypes.canonicalize_dtype(_dtype(leaf))), params)


def keys(name: str, value: Any) -> None:
    """Raise a `TypeError` unless `value` is one typed key, or two stacked keys.

    Of two keys, one is for the schedule and the other for the samples.
    """
    if not is_key_array(value) or value.shape not in ((), (2,)):
        raise TypeError(f"{name} = {value!r} must be a typed key, jax.random.key(0), or two of them stacked, key[2]")


def describe(tree: Any) -> str:
    """Return the shapes of a tree as short text.

    Examples are 'float64[3]', "{'w': float64[3]}" and "the str 'a'".
    """
    if not jax.tree_util.all_leaves([tree]):
        text = str(jax.tree.map(lambda leaf: _Unquoted(describe(leaf)), tree))
        return text if len(text) <= MAX_REPR_LENGTH else text[:MAX_REPR_LENGTH] + "..."
    if isinstance(_dtype(tree), np.dtype) and _dtype(tree).kind in "OUS" and not hasattr(tree, "shape"):
        return f"the {type(tree).__name__} {tree!r}"
    return f"{_dtype(tree)}{list(np.shape(tree))}"


MAX_REPR_LENGTH = 300
"""Largest number of characters that an error shows of a tree."""


class _Unquoted(str):
    """A string whose repr has no quotes."""

    def __repr__(self) -> str:
        return str(self)
