"""Read the types of a function's arguments and result.

An annotation is a type, or its text under `from __future__ import annotations`. These
functions give the same answer for both.
"""

import inspect
import types
import typing
from collections.abc import Callable
from typing import Any


def of_argument(function: Callable[..., Any], name: str) -> tuple[Any, ...]:
    """Return the types that an argument may have: the members of a union, or one type.

    The result is () if the argument does not exist, or its type is unknown.
    """
    parameter = inspect.signature(function).parameters.get(name)
    return () if parameter is None else _resolve(parameter.annotation, function)


def of_result(function: Callable[..., Any]) -> tuple[Any, ...]:
    """Return the types that a function may return, like `of_argument`."""
    return _resolve(inspect.signature(function).return_annotation, function)


def accepts(function: Callable[..., Any], name: str, kind: Any) -> bool:
    """Return whether an argument may have this type. `Sequence[int]` counts as `Sequence`."""
    return any((typing.get_origin(each) or each) is kind for each in of_argument(function, name))


def _resolve(annotation: Any, function: Callable[..., Any]) -> tuple[Any, ...]:
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    try:
        kind = typing.get_type_hints(holder, getattr(inspect.unwrap(function), "__globals__", {}))["value"]
    except Exception:  # an annotation may be any text, or have names that exist only for type checkers
        return ()
    if kind in (Any, inspect.Parameter.empty):
        return ()
    return typing.get_args(kind) if typing.get_origin(kind) in (types.UnionType, typing.Union) else (kind,)
