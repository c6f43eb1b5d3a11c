"""The field's terms for labels that JSON values, CSV files and run folders spell otherwise, and must keep."""

from __future__ import annotations

import re

TERMS = {
    r"95 % band": "95 % confidence interval",
    r"\bband(?=s?\b)": "interval",
    r"\b(with|without) memory\b": r"\1 error feedback",
    r"\bour coins\b": "our seeds",
    r"\bcoins\b": "seed",
    r"(?<!modes )(?<!all )\balike\b": "i.i.d.",
    r"\ball heard\b": "full participation",
}


def spelled(text: str) -> str:
    """Return one of the library's own labels as people see it; users' text must not be passed."""
    for old, new in TERMS.items():
        text = re.sub(old, new, text)
    return text
