"""Look for the names, values and key words of a message, however the rest of it is worded."""

import re


def pattern(outline: str) -> str:
    """Return a regular expression for `outline`, in which "…" stands for any text within a line."""
    return ".*".join(re.escape(part) for part in outline.split("…"))


def says(text: str, outline: str) -> bool:
    """Return whether `text` contains `outline`, in which "…" stands for any text within a line."""
    return re.search(pattern(outline), text) is not None
