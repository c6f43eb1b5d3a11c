"""Quantities with units, as people write them: '10Gbit', '1.5 GB/s', '5us', '7B', '90%'.

Each parser returns a value that is not a string unchanged, so that the caller can check
the range of numbers and parsed strings in the same way.

Ambiguous strings are refused. '10G' and '10gb' may be bits or bytes, '5m' may be
minutes or milliseconds, and the two readings of '1,250' differ by a factor of a
thousand.
"""

import math
import re
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

from elastic_jax._io import files

_NUMBER = r"[+-]?+(?>\d{1,3}(?:,\d{3}){2,}|\d+(?:_\d+)*\.?\d*|\.\d+)(?:[eE][+-]?\d{1,4})?+"
_QUANTITY = re.compile(rf"\s*({_NUMBER})\s*(.*?)\s*", re.DOTALL)
_UNQUOTED = re.compile(rf"(?<=[(,=])\s*({_NUMBER} ?[^\W\d_][\w/]*)(?=\s*[,)])")
_SIZE = re.compile(r"(?P<prefix>[kmgt]?)(?P<binary>(?<=[kmgt])i)?(?P<of>bits?|bytes?|b)", re.IGNORECASE)
_PER_SECOND = re.compile(r"(/s(ec)?|ps)$", re.IGNORECASE)
_SECONDS = {
    **dict.fromkeys(("s", "sec", "second", "seconds"), "1"),
    **dict.fromkeys(("ms", "msec"), "1e-3"),
    **dict.fromkeys(("us", "usec", "μs"), "1e-6"),  # casefold turns the micro sign into this letter
    "ns": "1e-9",
    "min": "60",
    "h": "3600",
}
_COUNTS = {
    **dict.fromkeys(("k", "thousand"), "1e3"),
    **dict.fromkeys(("m", "million"), "1e6"),
    **dict.fromkeys(("b", "bn", "g", "billion"), "1e9"),
    **dict.fromkeys(("t", "trillion"), "1e12"),
}


def bandwidth(name: str, value: Any) -> Any:
    """Parse a text such as '10Gbit', '10Gbps' or '1.5GB/s' into bits per second."""
    expected = "bits per second, or have a unit that tells bits from bytes, as in 10Gbit, 10Gbps or 1.25GB/s"
    return _parse_quantity(name, value, lambda unit: _bits_per_unit(_PER_SECOND.sub("", unit)), expected)


def seconds(name: str, value: Any) -> Any:
    """Parse a text such as '5us', '250ms' or '2min' into seconds."""
    expected = "seconds, or have one of the units ns, us, ms, s, min and h, as in 250ms"
    return _parse_quantity(name, value, lambda unit: _SECONDS.get(unit.casefold()), expected)


def share(name: str, value: Any) -> Any:
    """Parse a text such as '90%' into a fraction."""
    return _parse_quantity(name, value, {"%": "0.01"}.get, "a fraction or a percentage, as in 0.9 or 90%")


def count(name: str, value: Any) -> Any:
    """Parse a text such as '7e9', '7B' or '124M' into an integer."""
    expected = "a whole number, as in 124000000, 1.24e8, 124M or 7B"
    return _parse_quantity(name, value, lambda unit: _COUNTS.get(unit.casefold()), expected, is_whole=True)


def num_bytes(name: str, value: Any) -> Any:
    """Parse a text such as '4MB' (4·10⁶) or '4MiB' (4·2²⁰) into whole bytes."""
    expected = "a whole number of bytes, or have a unit that tells bits from bytes, as in 4MB or 4MiB"
    return _parse_quantity(
        name, value, lambda unit: (bits := _bits_per_unit(unit)) and bits / 8, expected, is_whole=True
    )


def has_unit(value: Any) -> bool:
    """Return whether `value` is a text in which something follows a number."""
    match = _QUANTITY.fullmatch(value) if isinstance(value, str) else None
    return bool(match and match[2])


def quote_quantities(call: str) -> str:
    """Quote the quantities in a call such as 'link(5us, 10Gbit)', to make it Python."""
    return _UNQUOTED.sub(r"'\1'", call)


def _bits_per_unit(unit: str) -> Decimal | None:
    """Return the number of bits in a unit of size.

    The result is None if the unit is unknown, or if its letter case may be careless, as
    in 'gb'.
    """
    match = _SIZE.fullmatch(unit)
    if match is None or (match["of"] in "bB" and match["prefix"] in ("m", "g", "t")):
        return None
    power = " kmgt".index(match["prefix"].lower() or " ")
    is_bytes = match["of"] == "B" or match["of"].lower().startswith("byte")
    return Decimal((1024 if match["binary"] else 1000) ** power * (8 if is_bytes else 1))


def _parse_quantity(
    name: str, value: Any, factor_of: Callable[[str], Decimal | str | None], expected: str, *, is_whole: bool = False
) -> Any:
    """Return the number in a text times the factor of its unit.

    The product does not have the rounding errors of floats.
    """
    if not isinstance(value, str):
        return value
    match = _QUANTITY.fullmatch(value)
    factor = factor_of(match[2]) if match and match[2] else "1"
    may_be_thousands = is_whole and re.fullmatch(r"\d{1,3}\.000", value.strip())
    if match and factor is not None and not may_be_thousands:
        number = Decimal(match[1].replace(",", "")) * Decimal(factor)
        if math.isfinite(number) and (not is_whole or number == int(number)):
            return int(number) if is_whole else float(number)
    raise ValueError(f"{name} = {files.brief(value)} cannot be read; it must be {expected}")


def as_bandwidth(bits_per_second: float) -> str:
    """Return a text such as '10 Gbit/s'."""
    return _format_with_unit(
        bits_per_second, [(1e3**power, f"{prefix}bit/s") for power, prefix in enumerate(["", *"kMGT"])]
    )


def as_bytes(number: float) -> str:
    """Return a text such as '134 MB'."""
    return _format_with_unit(number, [(1.0, "bytes"), (1e3, "kB"), (1e6, "MB"), (1e9, "GB"), (1e12, "TB")])


def as_seconds(number: float) -> str:
    """Return a text such as '3.8 ms'."""
    return _format_with_unit(number, [(1e-6, "us"), (1e-3, "ms"), (1.0, "s")]) if number else "0 s"


def as_count(number: int, noun: str) -> str:
    """Return a text such as '1 worker' or '8 workers'."""
    return f"{number} {noun}{'s' if number > 1 else ''}"


def _format_with_unit(number: float, scales: Sequence[tuple[float, str]]) -> str:
    number = float(f"{number:.3g}")
    scale, unit = max((pair for pair in scales if pair[0] <= number), default=scales[0])
    return f"{number / scale:g} {unit}"


def format_rounded(number: float, error: float = 0.0, *, most: int = 4) -> str:
    """Format a number up to the first digit of its standard `error`.

    The result has at most `most` significant digits.
    """
    if number == 0 or not math.isfinite(number):
        return f"{number:g}"
    num_digits = (
        1 + math.floor(math.log10(abs(number))) - math.floor(math.log10(error)) if 0 < error < math.inf else most
    )
    value = float(f"{number:.{min(max(num_digits, 1), most)}g}")
    return f"{value:,.0f}" if 1e4 <= abs(value) < 1e12 else f"{value:g}"
