"""Compare an experiment's points at size smoke with those that are stored beside its result.

If they have moved, so have the numbers of its page. As a script, this file prints how far the points of runs are from
the stored ones, in units of the tolerance:

    python tests/experiments/smoke_points.py NAME=FOLDER ...
"""

import csv
import sys
from pathlib import Path

import numpy as np

STORED = Path(__file__).parents[2] / "docs" / "experiments" / "smoke"
RELATIVE = 1e-2
"""Share of a value by which it may move."""
OF_COLUMN = 1e-5
"""Share of a column's median magnitude by which any of its values may move too, since differences lose digits."""
UNSTABLE = {
    "elastic_scheduler": 0.4,  # its search may end at twice the step size
    "error_against_time": 0.02,
    "outer_error_memory": 0.02,
    "quantised_swarm": 0.02,
    "swarm_all_at_once": 0.02,
    "swarm_spread": 0.02,  # the slowest direction of a symmetric graph is not unique, and LAPACK picks one
    "translation": 0.05,
    "variable_step_size": 0.02,
}
"""Experiments that amplify rounding, so that single points depend on the processor; and the share by which the mean
magnitude of one of their columns may move.

All experiments were run with AVX-512 and with AVX (`XLA_FLAGS=--xla_cpu_max_isa=AVX OPENBLAS_CORETYPE=Sandybridge`),
which has no fused multiply-add. The points of the others moved by at most 0.05 of the tolerance. With AVX and AVX2,
these means moved by at most 0.5 %; those of `translation` by 1.8 %, and those of `elastic_scheduler` by 19 %.
The points that were stored on an Intel Xeon also pass on an AMD EPYC (Zen 3).
"""


def columns(path):
    """Return {heading: the texts of its cells}."""
    with path.open(newline="", encoding="utf-8") as file:
        return {heading: cells for heading, *cells in zip(*csv.reader(file), strict=True)}


def of_run(run_dir):
    """Return the columns of a run's points."""
    return columns(next(path for name in ("metrics.csv", "points.csv") if (path := run_dir / name).exists()))


def excess(old, new):
    """Return how far each cell has moved, in units of the tolerance; ∞ for another text, or a value that is lost."""
    is_same = np.array(old) == np.array(new)
    try:
        before, after = (np.array([float(cell or "nan") for cell in cells]) for cells in (old, new))
    except ValueError:
        return np.where(is_same, 0.0, np.inf)
    sizes = np.abs(before[np.isfinite(before)])
    allowed = RELATIVE * np.abs(before) + OF_COLUMN * (np.median(sizes) if sizes.size else 0.0)
    with np.errstate(all="ignore"):
        return np.where(is_same, 0.0, np.nan_to_num(np.abs(after - before) / allowed, nan=np.inf, posinf=np.inf))


def has_same_mean(old, new, share):
    """Return whether two columns have numbers in the same cells, whose mean magnitudes differ by at most `share`."""
    try:
        before, after = (np.abs([float(cell or "nan") for cell in cells]) for cells in (old, new))
    except ValueError:
        return False
    is_finite = np.isfinite(before)
    is_alike = np.array_equal(is_finite, np.isfinite(after))
    return is_alike and abs(after[is_finite].sum() - before[is_finite].sum()) <= share * before[is_finite].sum()


def differences(stored, found, share=None):
    """Return a sentence for each column that has moved; with a `share`, on average. A new column moves no result."""
    said = []
    for heading, old in stored.items():
        new = found.get(heading, ())
        if len(new) != len(old):
            said.append(f"{heading} had {len(old)} values, and has {len(new)}")
        elif (moved := excess(old, new)).max() > 1 and not (share and has_same_mean(old, new, share)):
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
