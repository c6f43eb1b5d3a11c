"""Draw the figure of a stored experiment again, from its points in docs/experiments.

    python -m experiments.parts.stored_points NAME ...

The points have six digits, and long curves are thinned. If a figure needs more, run the experiment again.
"""

import ast
import csv
import gzip
import shutil
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import experiments
from experiments.parts import drawing
from experiments.parts.experiment import Results

Line = dict[str, str]


def read(path: Path) -> Results:
    """Invert `Results.save`. A measurement that is constant along every curve counts as one number for each seed."""
    with gzip.open(path, "rt", encoding="utf-8", newline="") as file:
        lines = list(csv.DictReader(file))
    names = list(lines[0])
    labels, measured = names[: names.index("seed")], names[names.index("seed") + 1 :]
    rows = []
    for group in _split(lines, labels):
        row = {name: _parse(group[0][name]) for name in labels if group[0][name]}
        for name in (name for name in measured if any(line[name] for line in group)):
            values = np.array([_parse(line[name] or "nan") for line in group])
            row[name] = values.reshape(int(group[-1]["seed"]) + 1, -1)
        rows.append(row)
    for name in measured:
        having = [row for row in rows if name in row]
        if all(np.array_equal(row[name][:, 1:], row[name][:, :-1], equal_nan=True) for row in having):
            for row in having:
                row[name] = row[name][:, 0]
    return Results(rows)


def _split(lines: list[Line], labels: list[str]) -> Iterator[list[Line]]:
    """Yield the lines of each result."""
    start = 0
    for end, (line, following) in enumerate(zip(lines, [*lines[1:], None], strict=True), 1):
        if not following or int(following["seed"]) < int(line["seed"]) or any(line[n] != following[n] for n in labels):
            yield lines[start:end]
            start = end


def _parse(text: str) -> Any:
    try:
        return float(text) if text.lstrip("-") in ("nan", "inf") else ast.literal_eval(text)
    except (ValueError, SyntaxError):
        return text


def redraw(name: str, folder: Path) -> None:
    """Replace NAME.png in `folder` by the figure of NAME.csv.gz."""
    script = experiments.experiment(name)
    config = script.SIZES["small"]
    plot = partial(script.plot, read(folder / f"{name}.csv.gz"), config)
    with tempfile.TemporaryDirectory() as scratch:
        png, _ = drawing.save(plot, Path(scratch, name), question=script.QUESTION, size="small", config=config)
        shutil.copyfile(png, folder / f"{name}.png")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        redraw(argument, Path("docs", "experiments"))
