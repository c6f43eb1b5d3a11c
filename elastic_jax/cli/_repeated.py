"""Merge the values of a flag that takes a list and is given more than once."""

from collections.abc import Sequence
from dataclasses import fields
from typing import Any

_APPENDED = ("over", "after", "reach", "table")
"""Flags that take one value each time, which the parser collects."""


def merge_lists(command: Any, argv: Sequence[str]) -> list[str]:
    """Put all values of a list after its first flag, since the parser keeps only those after the last."""
    lists = {field.name for field in fields(command) if isinstance(getattr(command, field.name), tuple)}
    lists |= {"period"}  # of `plan`, which separates its values by commas
    groups: list[list[str]] = [[]]
    by_name: dict[str, list[str]] = {}
    group = groups[0]
    for word in argv:
        flag, has_value, value = word.partition("=")
        name = flag.removeprefix("--").replace("-", "_")
        if not word.startswith("--"):
            group.append(word)
        elif name in by_name:
            group = by_name[name]
            group[:1] = group[0].split("=", 1)
            group += [value] if has_value else []
        else:
            groups.append(group := [word])
            if name in lists and name not in _APPENDED:
                by_name[name] = group
    if len(periods := by_name.get("period", [])) > 2 and sum(word.startswith("--period") for word in argv) > 1:
        periods[1:] = [",".join(periods[1:])]
    return [word for group in groups for word in group]
