"""Check statements with their planted bugs, and store their verdicts in docs/measurements/verdicts.csv.

    python -m tools.store_verdicts [ID ...]

Without ids it checks all statements. `make docs` then writes the verdicts into docs/statements.md.
"""

import csv
import os
import sys
from collections.abc import Iterable
from pathlib import Path

import proofs_check
from elastic_jax._reports import provenance
from proofs_check import report
from proofs_check.page.words import status

FILE = Path(__file__).parents[1] / "docs" / "measurements" / "verdicts.csv"
COLUMNS = ("id", "verdict", *report.ORDER, "planted bugs", "caught", "commit")
"""The columns of `report.ORDER` count comparisons, each of one form of the statement in one setting."""


def read(path: Path = FILE) -> dict[str, dict[str, str]]:
    """Return {id: its stored row}; {} if the file does not exist."""
    if not path.exists():
        return {}
    with path.open(encoding="utf-8", newline="") as file:
        return {row["id"]: row for row in csv.DictReader(file)}


def store(outcomes: Iterable[report.Outcome], path: Path = FILE) -> None:
    """Replace the rows of these statements, each as soon as it is checked. Rows of unregistered statements go."""
    rows = read(path)
    commit = provenance.commit()
    for outcome in outcomes:
        counts = [sum(check.verdict == verdict for check in outcome.checks) for verdict in report.ORDER]
        num_caught = sum(bool(control.control_tripped) for control in outcome.controls)
        cells = (outcome.id, status(outcome), *counts, len(outcome.controls), num_caught, commit)
        rows[outcome.id] = dict(zip(COLUMNS, map(str, cells), strict=True))
        with path.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, COLUMNS, lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows[id] for id in proofs_check.statements() if id in rows)
        print(f"{outcome.id}: {status(outcome)}", flush=True)


if __name__ == "__main__":
    ids = [proofs_check.statement(id).ID for id in sys.argv[1:]] or list(proofs_check.statements())
    store(report.outcomes(ids, num_processes=min(2, os.cpu_count() or 1)))
