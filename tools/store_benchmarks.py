"""Store the tables that `elastic-jax bench --markdown FILE` has written, as CSV files in docs/measurements.

    python -m tools.store_benchmarks FILE

Each table replaces its own file, and each row says on which machine and at which commit it was measured.
"""

import csv
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from elastic_jax._reports import provenance

FOLDER = Path(__file__).parents[1] / "docs" / "measurements"
NAMES = {
    ("algorithm", "problem"): "steps",
    ("mechanism", "measured"): "mechanisms",
    ("what is run", "against"): "cliffs",
    ("work", "compared with"): "peers",
    ("work", "steps"): "commands",
    ("what", "seconds"): "first_result",
}
"""{the first two headings of a table: the name of its file}."""
TARGETS = ("limit", "met")
"""Columns that are goals for developers, and not measurements."""
ORIGIN = re.compile(r"Machine: (?:\d+ x cpu \(cpu\), )?(.*?)\. Commit (\S+?)\.(?:\s|$)")
TABLE = re.compile(r"^(?:\|.*\|\n)+", re.MULTILINE)


def store(page: str, folder: Path) -> None:
    """Write each table of measurements in a page to its file in `folder`."""
    for table in TABLE.finditer(page):
        headings, _, *rows = (line[2:-2].replace("`", "").split(" | ") for line in table[0].splitlines())
        if name := NAMES.get((headings[0], headings[1])):
            origin = ORIGIN.findall(page[: table.start()])[-1]
            kept = [index for index, heading in enumerate(headings) if heading not in TARGETS]
            _write(folder / f"{name}.csv", [[row[index] for index in kept] for row in (headings, *rows)], origin)


def store_rows(name: str, rows: Sequence[Mapping[str, str]]) -> None:
    """Store rows {heading: cell} that were just measured, as NAME.csv."""
    origin = f"{provenance.machine().removeprefix('1 x cpu (cpu), ')}, {provenance.cores()}", provenance.commit()
    _write(FOLDER / f"{name}.csv", [rows[0].keys(), *(row.values() for row in rows)], origin)


def _write(path: Path, table: Sequence[Iterable[str]], origin: Sequence[str]) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow([*table[0], "machine", "commit"])
        writer.writerows([*row, *origin] for row in table[1:])


if __name__ == "__main__":
    store(Path(sys.argv[1]).read_text(encoding="utf-8"), FOLDER)
