"""Describe algorithms and parts, for run records and for display.

A description names the call that made the object, or else the object's functions. A
part remembers the call that made it, so that its record has only public names and
values:

    as_record(delays.uniform(4))        {"part": "delays.uniform", "max_delay": 4, "min_delay": 0}
"""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, ParamSpec, TypeVar, overload

import jax
import numpy as np

from elastic_jax._core import arrays, checksums

Given = ParamSpec("Given")
Made = TypeVar("Made")
LIBRARY = "elastic_jax"
LARGEST = 2**20
"""Largest number of entries for which a checksum of an array's values is recorded.

For a larger array, only the dtype and the shape are recorded.
"""
_SIGNATURES: dict[str, inspect.Signature] = {}
"""{recorded name: signature} of the constructors that have been imported."""


@overload
def part(constructor: Callable[Given, Made]) -> Callable[Given, Made]: ...
@overload
def part(*, name: str) -> Callable[[Callable[Given, Made]], Callable[Given, Made]]: ...
def part(constructor: Any = None, *, name: str | None = None) -> Any:
    """Decorate a public constructor, so that the part it returns remembers the call.

    The part must be a named tuple or a `partial`. A part made by `_replace` does not
    remember the call, which no longer describes it.

    Args:
        constructor: the function, when used as `@part`.
        name: the name to record for the constructor, such as "delays.uniform". The
            default is the constructor's module and name. Run folders contain this name,
            so do not change it when the function is moved or renamed.
    """
    if constructor is None:
        return functools.partial(part, name=name)
    recorded = name or f"{constructor.__module__}.{constructor.__name__}"
    signature = register(recorded, constructor)

    @functools.wraps(constructor)
    def call(*args: Any, **keywords: Any) -> Any:
        instance = constructor(*args, **keywords)
        is_argument = any(instance is argument for argument in (*args, *keywords.values()))
        made_by = getattr(instance, "made_by", None)
        if is_argument or (made_by and made_by[0] == recorded):  # a recursive call is recorded already
            return instance
        return remember(instance, recorded, bind_arguments(signature, args, keywords))

    return call


def problem(build: Callable[Given, Made]) -> Callable[Given, Made]:
    """Decorate the `build` of a problem: its oracle remembers the call, without the data."""
    name = f"{build.__module__.removeprefix(f'{LIBRARY}.')}.{build.__name__}"
    signature = register(name, build)

    @functools.wraps(build)
    def call(*args: Any, **keywords: Any) -> Any:
        instance: Any = build(*args, **keywords)
        arguments = bind_arguments(signature, args, keywords)
        recorded = {argument: value for argument, value in arguments.items() if argument not in _DATA}
        return instance._replace(oracle=remember(instance.oracle, name, recorded))

    return call


_DATA = ("dataset", "examples", "test_examples", "labels", "calibration", "frozen", "constants")
"""Arguments of problems that hold data, or are computed from data.

They are not recorded, since a run has a separate fingerprint of its data.
"""


def bind_arguments(signature: inspect.Signature, args: tuple[Any, ...], keywords: Mapping[str, Any]) -> dict[str, Any]:
    bound = signature.bind(*args, **keywords)
    bound.apply_defaults()
    return dict(bound.arguments)


def register(name: str, constructor: Callable[..., Any]) -> inspect.Signature:
    """Return a constructor's signature, and keep it for `defaults_of`."""
    _SIGNATURES[name] = inspect.signature(constructor)
    return _SIGNATURES[name]


def defaults_of(name: str) -> dict[str, Any]:
    """Return the defaults of a constructor, by its recorded name; {} if it is unknown."""
    parameters = _SIGNATURES.get(name, inspect.Signature()).parameters.values()
    return {each.name: each.default for each in parameters if each.default is not each.empty}


def is_plain_call(instance: Any) -> bool:
    """Return whether a part remembers a call with only numbers and strings.

    The record of such a part describes it completely.
    """
    call = getattr(instance, "made_by", None)
    return call is not None and all(isinstance(leaf, str | int | float) for leaf in jax.tree.leaves(call[1]))


class Arguments(dict[str, Any]):
    """A hashable {name: value}, which can be part of a static argument of `jax.jit`."""

    def __hash__(self) -> int:  # type: ignore[override]  # it is never changed
        return hash(frozenset(self))


class Deferred(functools.partial[Any]):
    """A function that makes a large argument of `remember` only when it is recorded."""


def as_record(value: Any, describe: Callable[[Any], Any] | None = None) -> Any:
    """Convert a part, an argument or a metric to plain data that identifies it.

    Later versions of the library read these records. So the library's private names,
    which may change, are left out. A user's private names are kept.

    Args:
        value: the value to convert, of any type.
        describe: a function that is called first for each nested value. Its result is
            recorded, unless it is None.
    """
    value = value() if isinstance(value, Deferred) else value
    described = None if describe is None else describe(value)
    if described is not None:
        return described

    record = functools.partial(as_record, describe=describe)
    call = getattr(value, "made_by", None)
    if isinstance(value, tuple) and call is not None:
        name, arguments = call
        return {"part": name, **{argument: record(item) for argument, item in arguments.items()}}
    if hasattr(value, "func") and hasattr(value, "keywords"):
        arguments = {str(number): item for number, item in enumerate(value.args)} | value.keywords
        return record(value.func) | {name: record(item) for name, item in arguments.items()}
    if hasattr(value, "_asdict"):
        return {name: record(item) for name, item in _recorded_fields(value).items()}
    if isinstance(value, Mapping):
        return {str(name): record(item) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [record(item) for item in value]
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if hasattr(value, "dtype") and hasattr(value, "shape"):
        return _array_record(value)
    if callable(value):
        return _function_record(value)
    return type(value).__name__


def _recorded_fields(value: Any) -> Mapping[str, Any]:
    """Return the fields of a named tuple.

    A tuple that computes its fields on demand has a cheaper version for records.
    """
    return getattr(type(value), "_as_recorded", type(value)._asdict)(value)


def _function_record(function: Any) -> dict[str, Any]:
    name = getattr(function, "__qualname__", type(function).__qualname__)
    is_private = name.startswith("_") or "<" in name
    return {} if is_ours(function) and is_private else {"function": name}


def is_ours(function: Any) -> bool:
    """Return whether a function, with or without bound arguments, is one of this library."""
    return str(getattr(getattr(function, "func", function), "__module__", "")).partition(".")[0] == LIBRARY


def checksum(leaf: Any) -> str:
    """Return an array's dtype, its shape and the CRC-32 of its bytes.

    The CRC-32 is left out if the array is split over processes.
    """
    if arrays.is_key_array(leaf):
        return f"{leaf.dtype} {checksum(jax.random.key_data(leaf))}"
    return f"{leaf.dtype}{list(leaf.shape)}" if checksums.is_split(leaf) else checksums.checksum_copies(leaf)[0]


def _array_record(array: Any) -> Any:
    has_values = isinstance(array, np.ndarray | np.generic | jax.Array)
    if array.size > LARGEST or not has_values:
        return f"{array.dtype}{list(array.shape)}"
    is_short = array.size <= 64 and getattr(array, "is_fully_addressable", True)
    return array.tolist() if is_short and array.dtype.kind in "biuf" else checksum(array)


@functools.cache
def _subclass_with_made_by(kind: Any) -> type:
    """Return a subclass of this named tuple that can store the call that made an instance."""
    members = {"made_by": None, "__reduce__": _reduce, "__module__": kind.__module__, "__doc__": kind.__doc__}
    return type(kind.__name__, (kind,), members)


class _Partial(functools.partial[Any]):
    """A `partial` that stores a call in a slot.

    With an ordinary attribute, `partial(this, ...)` would not be flattened.
    """

    __slots__ = ("made_by",)
    made_by: tuple[str, dict[str, Any]]

    def __reduce__(self) -> tuple[Any, ...]:
        return remember, (functools.partial(self.func, *self.args, **self.keywords), *self.made_by)


def remember(instance: Any, name: str, arguments: dict[str, Any]) -> Any:
    """Copy a named tuple or a `partial`, and set `made_by` to `name(**arguments)`."""
    if isinstance(instance, functools.partial):
        instance = _Partial(instance.func, *instance.args, **instance.keywords)
    else:
        kind: Any = type(instance)
        instance = (kind if hasattr(instance, "made_by") else _subclass_with_made_by(kind))(*instance)
    instance.made_by = (name, arguments)
    return instance


def _reduce(instance: Any) -> tuple[Any, ...]:
    """Support `pickle` and `copy`, which find a class by its name."""
    plain = type(instance).__mro__[1]
    if instance.made_by is None:
        return plain, tuple(instance)
    return _remember_anew, (plain, tuple(instance), *instance.made_by)


def _remember_anew(kind: type, fields: tuple[Any, ...], name: str, arguments: dict[str, Any]) -> Any:
    return remember(kind(*fields), name, arguments)  # users' pickles name this function


def as_data(part: Any) -> Any:
    """Return the hyper-parameters of an algorithm or a part as plain data.

    The result consists of dicts, numbers and strings, and is meant for a record.
    """
    if hasattr(part, "func") and hasattr(part, "keywords"):
        bound = {name: as_data(value) for name, value in part.keywords.items()}
        return {"function": part.func.__qualname__, **bound}
    if hasattr(part, "_asdict"):
        return {name: as_data(value) for name, value in _recorded_fields(part).items()}
    if isinstance(part, dict):
        return {str(name): as_data(value) for name, value in part.items()}
    if isinstance(part, (list, tuple)):
        return [as_data(value) for value in part]
    if part is None or isinstance(part, (bool, int, float, str)):
        return part
    if hasattr(part, "dtype") and hasattr(part, "tolist"):
        return part.tolist() if part.size <= 64 else f"{part.dtype}{list(part.shape)}"
    return getattr(part, "__qualname__", type(part).__name__)


def as_text(part: Any) -> str:
    """Describe a part in one line.

    The line shows the part's first function, which identifies the part, with the
    function's bound arguments.
    """
    if hasattr(part, "func") and hasattr(part, "keywords"):
        bound = ", ".join(f"{name}={as_text(value)}" for name, value in part.keywords.items())
        return f"{_display_name(part.func)}({bound})"
    if hasattr(part, "_fields"):
        return as_text(part[0])
    if isinstance(part, (list, tuple)):
        return f"[{', '.join(map(as_text, part))}]"
    return _display_name(part) if callable(part) else repr(part)


def _display_name(function: Any) -> str:
    """Return a function's name for display; for a nested function, the outer name."""
    return getattr(function, "__qualname__", type(function).__name__).partition(".<locals>")[0].strip("_")
