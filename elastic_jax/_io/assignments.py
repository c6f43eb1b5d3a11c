"""Parse the NAME=VALUE arguments of all commands.

The annotation or the default of NAME determines what VALUE means.
"""

import contextlib
import inspect
import math
import re
import types
import typing
from collections.abc import Callable, Sequence
from typing import Any

from elastic_jax._core import hints

WORDS = {int: "an integer", float: "a number", bool: "true or false", str: "a text", type(None): "None"}
FLAGS = {**dict.fromkeys(("true", "yes", "on", "1"), True), **dict.fromkeys(("false", "no", "off", "0"), False)}
LISTS = (tuple, list, Sequence)


def split(text: str) -> tuple[str, str | None]:
    """Split NAME=VALUE into the name and the value, which is None without "=".

    The name may be written with hyphens, like a flag.
    """
    name, equals, value = text.partition("=")
    return name.replace("-", "_"), value if equals else None


def argument_types(function: Callable[..., Any], name: str) -> tuple[Any, ...]:
    """Return the types that an argument may have.

    They come from the annotation, or else from the default. The result is () if neither
    gives a type.
    """
    parameter = inspect.signature(function).parameters.get(name)
    if parameter is None:
        return ()
    if annotated := hints.of_argument(function, name):
        return annotated
    default = parameter.default
    if type(default) in (tuple, list) and default:
        return (types.GenericAlias(type(default), (type(default[0]), ...)),)
    return () if default is parameter.empty else (type(default),)


def read(text: str, kind: Any, separators: str = ",:") -> Any:
    """Return the value of a text; raise `ValueError` if it is not of this type."""
    text = text.strip()
    origin = typing.get_origin(kind)
    parts = typing.get_args(kind)
    if origin in (types.UnionType, typing.Union):
        # try str and bool last: any text is a str, and 1 is a number rather than true
        for part in sorted(parts, key=lambda part: (part is str, part is bool)):
            with contextlib.suppress(ValueError):
                return read(text, part, separators)
    elif origin in LISTS and parts and separators:
        inner = text[1:-1] if text[:1] + text[-1:] in ("()", "[]") else text
        if not inner:
            return ()
        # names of methods may have a comma and a blank in them, as in "swarm, ring"
        pieces = re.split(f"{separators[0]}(?! )" if parts[0] is str else separators[0], inner.rstrip(","))
        if ... in parts or origin is not tuple:
            parts = parts[:1] * len(pieces)
        values = [read(piece, part, separators[1:]) for piece, part in zip(pieces, parts, strict=True)]
        return values if origin is list else tuple(values)
    elif origin is typing.Literal:
        choices = {str(choice): choice for choice in parts}
        if text in choices:
            return choices[text]
    elif kind is type(None) and text.lower() == "none":
        return None
    elif kind is bool and text.lower() in FLAGS:
        return FLAGS[text.lower()]
    elif kind in (int, float):
        number = _parse_number(text)
        if not math.isnan(number) and (kind is float or number.is_integer()):
            return int(text) if kind is int and text.isdigit() else kind(number)
    elif kind is str and text:
        return text.strip("'\"")
    raise ValueError(text)


def _parse_number(text: str) -> float:
    """Return a number, or a quotient such as 1/64; NaN if it divides by 0."""
    numerator, slash, denominator = text.partition("/")
    return float(numerator) / (float(denominator) or math.nan) if slash else float(text)


def describe_type(kind: Any, separators: str = ",:") -> str:
    """Describe the texts that `read` takes."""
    origin = typing.get_origin(kind)
    parts = typing.get_args(kind)
    if origin is tuple:
        descriptions = (describe_type(part, separators[1:]) for part in parts if part is not ...)
        number = "one or more values" if ... in parts else f"{len(parts)} values"
        return f"{number} separated by '{separators[0]}' ({'; '.join(dict.fromkeys(descriptions))})"
    return " or ".join(describe_type(part, separators) for part in parts) if parts else WORDS.get(kind, str(kind))
