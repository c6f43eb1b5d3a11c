"""Scratch folders, in which a run keeps only what it needs to survive an interruption.

Experiments have hundreds of runs and store their results themselves. So a scratch folder has a short record, binary
measurements and no final model, and a short run that is not interrupted saves no checkpoint.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Scratch(NamedTuple):
    """A `run_dir` that the caller removes once it has stored the results."""

    folder: Path
    seconds: float
    """Wall-clock time between two checkpoints. The end of a run is saved if it took more than a tenth of this."""


class Finished(Exception):  # noqa: N818  (it is not an error)
    """Raised by `watch` to end a run whose length is not known in advance; the run returns its result."""
