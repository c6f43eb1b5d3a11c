"""Draw the figure of a stored experiment again, from its points in docs/experiments.

    python -m experiments.parts.stored_points NAME ...

The points have six digits, and long curves are thinned. If a figure needs more, run the experiment again.
"""

import ast
import csv
import gzip
import json
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import experiments
from experiments.parts import drawing, tables
from experiments.parts.experiment import Results

Line = dict[str, str]
COLUMNS = {
    "elastic_constants_in_training": {"may_be_nan": ["ratio_sq"]},
    "incomplete_outer_gradients": {"texts": ["changed"]},
    "low_communication_training": {"texts": ["network"]},
    "outer_momentum": {"texts": ["variant"]},
    "pipeline_delay": {"texts": ["delay"]},
    "relay_sgd": {"may_be_nan": ["published"]},
}
"""{experiment: what `read` cannot tell from its CSV file}."""


def read(path: Path, texts: Collection[str] = (), may_be_nan: Collection[str] = ()) -> Results:
    """Invert `Results.save`. A measurement that is constant along every curve counts as one number for each seed.

    Args:
        path: the compressed CSV file.
        texts: labels that stay texts, even if they are empty or look like numbers.
        may_be_nan: labels and measurements that a result has even if their cells are empty.
    """
    with gzip.open(path, "rt", encoding="utf-8", newline="") as file:
        lines = list(csv.DictReader(file))
    names = list(lines[0])
    labels, measured = names[: names.index("seed")], names[names.index("seed") + 1 :]
    rows = []
    for group in _split(lines, labels):
        present = [name for name in names if name in may_be_nan or any(line[name] for line in group)]
        row = {name: _parse(group[0][name] or "nan") for name in labels if name in present}
        row |= {name: group[0][name] for name in texts}
        for name in (name for name in measured if name in present):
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
    with tempfile.TemporaryDirectory() as scratch:
        if hasattr(script, "draw_folder"):
            _unpack(name, folder, config.step_size, Path(scratch))
            plot = partial(script.draw_folder, config, Path(scratch))
        else:
            plot = partial(script.plot, read(folder / f"{name}.csv.gz", **COLUMNS.get(name, {})), config)
        png, _ = drawing.save(plot, Path(scratch, name), question=script.QUESTION, size="small", config=config)
        shutil.copyfile(png, folder / f"{name}.png")


def _unpack(name: str, folder: Path, step_size: float, run_dir: Path) -> None:
    """Write the files that `families_on_digits` draws. Its figure shows only the largest αB, which its table has."""
    (run_dir / "metrics.csv").write_bytes(gzip.decompress((folder / f"{name}.csv.gz").read_bytes()))
    table = json.loads((folder / f"{name}.json").read_bytes())["table"]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()[2:]]
    points = [(row[0], 0, step_size * float(row[-2]), step_size * float(row[-1])) for row in rows]
    tables.save_csv(run_dir / "distances.csv", ("row", "step", "root_mean_square_distance", "promised"), points)


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        redraw(argument, Path("docs", "experiments"))
