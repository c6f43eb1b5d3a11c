"""Compare an experiment's points at size smoke with those that are stored beside its result.

If they have moved, so have the numbers of its page. As a script, this file prints how far the points of runs are from
the stored ones, in units of the tolerance:

    python tests/experiments/smoke_points.py NAME=FOLDER ...
"""

import csv
import re
import sys
from pathlib import Path

import numpy as np

STORED = Path(__file__).parents[2] / "docs" / "experiments" / "smoke"
RELATIVE = 1e-2
"""Share of a value by which it may move."""
OF_COLUMN = 1e-5
"""Share of a column's median magnitude by which any of its values may move too, since differences lose digits."""
AFTER_A_JUMP = 0.1
"""Share by which an `UNSTABLE` value may move: a guard against regressions, not a target."""
UNSTABLE = {
    "elastic_scheduler": r".*: test_accuracy",  # one image is 3 % of the lowest accuracy
    "outer_error_memory": r".*,(no memory|β = [^,]*),[^,]*,[^,]*,20,.*: loss",  # top-k may choose another entry
    "quantised_swarm": r"4 bits.*: (.*loss|accuracy|half_way).*",  # a number may round to the next of 16 levels
    "translation": r".*: bleu.*",  # greedy decoding may choose another word
}
"""Patterns of "stored line: column" for values that can jump when the last bit of a parameter changes.

All experiments were run with AVX-512 and with AVX (`XLA_FLAGS=--xla_cpu_max_isa=AVX OPENBLAS_CORETYPE=Sandybridge`),
which has no fused multiply-add. These values moved by at most 3.7 %, and all others by at most half the tolerance.
With AVX2, the same code moves the last compressed points of `outer_error_memory` by up to 1.7 %.
"""


def columns(path):
    """Return {heading: the texts of its cells}."""
    with path.open(newline="", encoding="utf-8") as file:
        return {heading: cells for heading, *cells in zip(*csv.reader(file), strict=True)}


def of_run(run_dir):
    """Return the columns of a run's points."""
    return columns(next(path for name in ("metrics.csv", "points.csv") if (path := run_dir / name).exists()))


def excess(old, new, shares=RELATIVE):
    """Return how far each cell has moved, in units of the tolerance; ∞ for another text, or a value that is lost."""
    is_same = np.array(old) == np.array(new)
    try:
        before, after = (np.array([float(cell or "nan") for cell in cells]) for cells in (old, new))
    except ValueError:
        return np.where(is_same, 0.0, np.inf)
    sizes = np.abs(before[np.isfinite(before)])
    allowed = shares * np.abs(before) + OF_COLUMN * (np.median(sizes) if sizes.size else 0.0)
    with np.errstate(all="ignore"):
        return np.where(is_same, 0.0, np.nan_to_num(np.abs(after - before) / allowed, nan=np.inf, posinf=np.inf))


def differences(stored, found, unstable=None):
    """Return a sentence for each column in which a value has moved. A new column moves no result."""
    said = []
    lines = [",".join(cells) for cells in zip(*stored.values(), strict=True)]
    for heading, old in stored.items():
        new = found.get(heading, ())
        can_jump = [bool(unstable and re.fullmatch(unstable, f"{line}: {heading}")) for line in lines]
        if len(new) != len(old):
            said.append(f"{heading} had {len(old)} values, and has {len(new)}")
        elif (moved := excess(old, new, np.where(can_jump, AFTER_A_JUMP, RELATIVE))).max() > 1:
            row = moved.argmax()
            said.append(
                f"{heading} has moved in {(moved > 1).sum()} of {len(old)} lines, most in line {row + 2}: "
                f"from {old[row]!r} to {new[row]!r}"
            )
    return said


def check(name, run_dir, folder=STORED):
    """Fail unless the points in `run_dir` are the stored ones."""
    path = folder / f"{name}.csv"
    said = ["no points of size smoke are stored"]
    if path.exists():
        said = differences(columns(path), of_run(run_dir), UNSTABLE.get(name))
    assert not said, (
        f"The stored result of {name} may not be that of this code: {'; '.join(said)}. "
        "Run it again, at the sizes small and smoke: see docs/new_results.md"
    )


if __name__ == "__main__":
    for name, _, run_dir in (each.partition("=") for each in sys.argv[1:]):
        stored, found = columns(STORED / f"{name}.csv"), of_run(Path(run_dir))
        print(name, {heading: float(f"{excess(old, found[heading]).max():.2g}") for heading, old in stored.items()})
