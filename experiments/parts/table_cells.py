"""Show and judge the cells of a published table: results with a "method", a "column" and an "accuracy" float[S].

The rule for agreement was fixed before any run. A cell agrees if its mean over seeds is within
max(0.3, 0.15 e) points of a published one, where e is the published error in per cent. The two sources
of NIID-Bench differ by up to 15 % of the error, and 0.3 points is the standard error of an accuracy of 90 % on
10,000 test images. Cells on which published runs contradict each other, or end near guessing, are not judged.
"""

import csv
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from elastic_jax import tables as paper_tables
from experiments.parts import settings, tables
from experiments.parts.experiment import Result, Results
from experiments.parts.judging import PAPER, Claim

SHARE_OF_ERROR = 0.15
LEAST_POINTS = 0.3


def read(name: str) -> list[dict[str, str]]:
    """Return the lines of experiments/published/NAME.csv."""
    with (Path(__file__).parents[1] / "published" / f"{name}.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def is_as_published(config: Any, selecting: Collection[str]) -> bool:
    """Return whether `config` differs from its defaults only in the fields that select cells."""
    return settings.differences(config, type(config)()).keys() <= {*selecting, "seeds"}


def agreements(results: Results) -> Iterator[Claim]:
    """Judge each cell that has a `published` value in per cent and is not `is_fragile`, against the nearest source."""
    for cell in results:
        ours = 100 * float(np.mean(cell["accuracy"]))
        if _published(cell) and not cell["is_fragile"]:
            theirs = min(_published(cell), key=lambda value: abs(value - ours))
            limit = max(LEAST_POINTS, SHARE_OF_ERROR * (100 - theirs))
            text = f"{cell['method']}, {cell['column']}: points above the published {theirs:.1f} %"
            holds = abs(ours - theirs) <= limit
            yield Claim.exact(text, f"0, within {limit:.2g}", ours - theirs, holds=holds, source=PAPER, id="published")


def _published(cell: Result) -> list[float]:
    return [cell[name] for name in ("published", "also_published") if cell.get(name) is not None]


def columns(results: Results) -> list[paper_tables.Column]:
    """Return a row for each method, and for each setting our column in per cent, followed by the published one."""
    methods = list(results.by("method"))
    found = [paper_tables.Column("method", methods)]
    for heading, cells in results.groups("column"):
        ordered = [cells.only(method=method) for method in methods]
        found.append(paper_tables.per_cent(heading, [cell["accuracy"] for cell in ordered]))
        theirs = [" / ".join(f"{value:.1f}" for value in _published(cell)) or None for cell in ordered]
        if any(theirs):
            found.append(paper_tables.Column("published", theirs, plain_heading=f"{heading}, published"))
    return found


def titled(results: Results, caption: str) -> list[tables.Titled]:
    """Return `columns` for the terminal and the page, and the step sizes if any were tuned."""
    text = paper_tables.as_rich(columns(results))
    lines = list(zip(*([str(cell) for cell in column.cells] for column in text.columns), strict=True))
    num_seeds = len(results.rows[0]["accuracy"])
    title = "One seed" if num_seeds == 1 else f"Means of {num_seeds} seeds ± half their 95 % confidence intervals"
    found = [tables.Titled([str(column.header) for column in text.columns], lines, title, caption)]
    if tuned := results.where(is_tuned=True):
        sizes = [
            {"method": method} | {cell["column"]: cell["step_size"] for cell in cells}
            for method, cells in tuned.groups("method")
        ]
        found.append(tables.titled(sizes, "Step sizes", "tuned by that accuracy"))
    return found


def save_latex(results: Results, folder: Path) -> None:
    """Write `columns` to table.tex."""
    paper_tables.save(columns(results), folder / "table.tex")
