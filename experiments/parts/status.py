"""Show which pieces of an experiment are done, running or still to do, with their values so far."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rich.table import Table

from elastic_jax._reports.console import page
from elastic_jax.run._storage.measurements import BINARY
from experiments.parts import jobs, record

MOST_SHOWN = 4
"""Arrays with up to this many numbers are shown in full. For longer arrays, only the last number is shown."""


def show(run_dir: Path, left: Iterable[Path]) -> list[dict[str, Any]]:
    """Print and return {name, state, values} for each piece that is in the folder, or known to be `left`."""
    folder = run_dir / record.PIECES
    unfinished = (path.with_suffix(".npz") for path in folder.glob(f"*{jobs.RUNNING}"))
    rows = [_describe(path) for path in sorted({*folder.glob("*.npz"), *unfinished, *left})]
    counts = Counter(row["state"] for row in rows)
    table = Table("piece", "state", "values", title=str(run_dir))
    for row in rows:
        table.add_row(*row.values())
    page().print(table)
    page().print(
        f"{counts['done']} done, {counts['running']} running, {counts['left']} left. A search adds its trials as it "
        "goes. Without --only and --status, the command computes the rest and draws the figure."
    )
    return rows


def _describe(piece: Path) -> dict[str, Any]:
    if piece.exists():
        return {"name": piece.stem, "state": "done", "values": _summarize(piece)}
    folder = piece.with_suffix(jobs.RUNNING)
    state = "running" if folder.exists() and jobs.is_taken(piece) else "left"
    checkpoints = [
        (int(path.parts[-3]), int(path.name)) for path in folder.glob("*/checkpoints/*") if path.name.isdecimal()
    ]
    values = ""
    if checkpoints:
        run, step = max(checkpoints)
        values = f"run {run} is saved at step {step}. {_summarize(folder / str(run) / BINARY)}"
    return {"name": piece.stem, "state": state, "values": values}


def _summarize(path: Path) -> str:
    """Return a short summary of the float arrays in a file; "" if a job has just removed it."""
    if not path.exists():
        return ""
    texts = []
    for name, values in record.read(path).items():
        if values.dtype.kind == "f":
            is_long = values.size > MOST_SHOWN
            numbers = " ".join(f"{value:.4g}" for value in values.flat[-1 if is_long else 0 :])
            texts.append(f"{name.removesuffix('/0')} {'… ' if is_long else ''}{numbers}")
    return "; ".join(texts)
