"""Texts that are short in printed tables and legends, and whole in JSON and CSV files."""

import re
from collections.abc import Sequence

_SCHEDULE = re.compile(r"(\w+?)(?:_decay)?_schedule\((?:0\.?0?, ?)?([\d.e-]+),[^()]*\)")


class _Abridged(str):
    short: str


def with_short_form(whole: str, short: str) -> str:
    """Return `whole`, which remembers its short form."""
    abridged = _Abridged(whole)
    abridged.short = short
    return abridged


def short(whole: str) -> str:
    """Return the short form of a text, or else the text."""
    return getattr(whole, "short", whole)


def shorten_schedules(texts: Sequence[str]) -> list[str]:
    """Abbreviate the schedules in the texts, as in "0.01, cosine".

    Schedules are not abbreviated if different texts would then look the same.
    """
    shortened = [_SCHEDULE.sub(r"\2, \1", whole) for whole in texts]
    return shortened if len(set(shortened)) == len(set(texts)) else list(texts)
