"""Scratch folders, in which a run keeps only what it needs to survive an interruption.

Experiments have hundreds of runs, and store their results themselves. A scratch folder
therefore has a short record, binary measurements and no final model. A short run saves
a checkpoint only if it is interrupted.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple


class Scratch(NamedTuple):
    """A `run_dir` that the caller removes once it has stored the results."""

    folder: Path
    seconds: float
    """Wall-clock seconds between two checkpoints.

    The end of a run is saved if the run took more than a tenth of this time.
    """


class Finished(Exception):  # noqa: N818  (it is not an error)
    """Raised by `watch` to end a run whose length is not known in advance.

    The run then returns its result as usual.
    """
