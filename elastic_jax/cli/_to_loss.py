"""Format the time to a loss for `elastic-jax plan`, and warn about uncertain numbers."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from rich.console import Group
from rich.text import Text

from elastic_jax import tables
from elastic_jax._io import texts

if TYPE_CHECKING:
    from elastic_jax.planning import ToLoss


def report(to_loss: Mapping[str, ToLoss]) -> Group:
    """Return the table of {method: its time to the loss}, with warnings below it."""
    steps, seconds = zip(*map(_cells, to_loss.values()), strict=True)
    heading = f"steps to a loss of {next(iter(to_loss.values())).loss:.4g}"
    columns = [tables.Column("", list(to_loss)), tables.Column(heading, steps), tables.Column("seconds", seconds)]
    return Group(tables.as_rich(columns), *warnings(_remarks(to_loss)))


def warnings(remarks: Iterable[tuple[str, str]]) -> list[Text]:
    """Return a line for each (name, the words that follow it)."""
    return [Text(texts.visible(f"warning: {name} {remark}")) for name, remark in remarks]


def _remarks(to_loss: Mapping[str, ToLoss]) -> Iterator[tuple[str, str]]:
    for name, reached in to_loss.items():
        if reached.reason is not None:
            yield name, f"did not reach the loss: it {reached.reason}"
        yield from ((name, remark) for remark in reached.remarks)


def _cells(reached: ToLoss) -> tuple[str, str]:
    """Return the steps and the seconds as text.

    A rough number reads ≈88 (0 to 100). With a band over seeds, it reads 88 [85, 91].
    """
    if reached.steps is None or reached.seconds is None:
        return "not reached", "–"
    steps = math.ceil(round(reached.steps, 6))  # the loss is not reached before a step is complete
    low, high = reached.range_of_seconds()
    if reached.between is not None:
        before, after = reached.between
        return (
            f"≈{_format_significant(max(1, round(reached.steps)), 2)} ({before:.0f} to {after:.0f})",
            f"≈{_format_significant(reached.seconds, 2)} ({_format_significant(low)} to {_format_significant(high)})",
        )
    if reached.band is None:
        return str(steps), _format_significant(reached.seconds)
    return (
        f"{steps} [{math.floor(reached.band[0])}, {math.ceil(reached.band[1])}]",
        f"{_format_significant(reached.seconds)} [{_format_significant(low)}, {_format_significant(high)}]",
    )


def _format_significant(number: float, digits: int = 3) -> str:
    """Return a number with so many significant digits, e.g. 1200 rather than 1.2e+03."""
    return f"{float(f'{number:.{digits}g}'):g}"
