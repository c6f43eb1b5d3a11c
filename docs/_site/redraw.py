"""Draw the figures in docs/experiments again from their stored points, without training.

    python docs/_site/redraw.py [NAME ...]

Long curves are stored with fewer points than their run has drawn.
"""

from __future__ import annotations

import csv
import itertools
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import experiments
from experiments.parts import drawing
from experiments.parts.experiment import Results

FOLDER = Path(__file__).parents[1] / "experiments"
COLUMNS = {
    "elastic_constants_in_training": {"may_be_nan": ["ratio_sq"]},
    "incomplete_outer_gradients": {"texts": ["changed"]},
    "low_communication_training": {"texts": ["network"]},
    "outer_momentum": {"texts": ["variant"]},
    "pipeline_delay": {"texts": ["delay"]},
}
"""{experiment: what `read_points` cannot tell from its CSV file}."""


def redraw(name: str, target: Path) -> None:
    """Save the figure of an experiment's stored points as `target`, a PNG file."""
    script = experiments.experiment(name)
    size = json.loads((FOLDER / f"{name}.json").read_bytes())["size"]
    config = script.SIZES[size]
    with tempfile.TemporaryDirectory() as scratch:
        plot = partial(script.plot, read_points(FOLDER / f"{name}.csv", **COLUMNS.get(name, {})), config)
        drawing.save(plot, Path(scratch, "figure.png"), question=script.QUESTION, size=size, config=config)
        shutil.copyfile(Path(scratch, "figure.png"), target)


def read_points(path: Path, texts: Sequence[str] = (), may_be_nan: Sequence[str] = ()) -> Results:
    """Read what `Results.save` has written. A column that never changes within a seed has one value per seed.

    Args:
        path: the CSV file.
        texts: labels that stay texts, even if they are empty or look like numbers.
        may_be_nan: measurements that a result has even if all their cells are empty.
    """
    with path.open(encoding="utf-8", newline="") as file:
        headings, *lines = csv.reader(file)
    num_labels = headings.index("seed")
    measurements = headings[num_labels + 1 :]

    rows = []
    for labels, group in itertools.groupby(lines, key=lambda line: line[:num_labels]):
        named = zip(headings, labels, strict=False)
        row = {name: cell if name in texts else parse_cell(cell) for name, cell in named if cell or name in texts}
        seeds, *columns = zip(*(line[num_labels:] for line in group), strict=True)
        for name, cells in zip(measurements, columns, strict=True):
            if any(cells) or name in may_be_nan:
                row[name] = np.reshape([parse_cell(cell or "nan") for cell in cells], (len(set(seeds)), -1))
        rows.append(row)

    for name in measurements:
        is_curve = any(changes_within_seed(row[name]) for row in rows if name in row)
        for row in rows:
            if name in row and (not is_curve or row[name].shape[1] == 1):
                row[name] = row[name][:, 0]
    return Results(rows)


def changes_within_seed(values: np.ndarray) -> bool:
    """Return whether any row of [S, T] has different values; all NaNs count as one."""
    return any(len(np.unique(curve)) > 1 for curve in values)


def parse_cell(cell: str) -> Any:
    """Return a cell as an integer, a float, a bool or a text."""
    for convert in (int, float):
        try:
            return convert(cell)
        except ValueError:
            continue
    return {"True": True, "False": False}.get(cell, cell)


if __name__ == "__main__":
    for name in sys.argv[1:] or sorted(path.stem for path in FOLDER.glob("*.json")):
        if hasattr(experiments.experiment(name), "draw_folder"):
            print(f"{name} draws from more than its points: run it again")
        else:
            print(name, flush=True)
            redraw(name, FOLDER / f"{name}.png")
