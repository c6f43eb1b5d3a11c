"""`elastic-jax tighten ./my_theorem.py --stalls`: search for runs that end where ∇f is not zero."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from elastic_jax._io import texts

if TYPE_CHECKING:
    from proofs_check.own.statements import Method, Statement


def tighten(file: str, *, folder: Path, seed: int, algorithm: str | None) -> tuple[dict[str, Any], int]:
    """Search for a stall of each method; return the JSON data, and 1 if there is one."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
    from rich.table import Table
    from rich.text import Text

    from elastic_jax._reports.console import page
    from elastic_jax.cli import _statements
    from proofs_check.own import statements
    from proofs_check.worst_cases import class_stalls, stalls

    statement = _statements.with_method(statements.load(file), algorithm)
    search = _of_class if statement.objective is None else _of_objective
    covers = (class_stalls if statement.objective is None else stalls).covers
    console, rows = page(), []
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("", total=len(statement.methods))
        for method in statement.methods.values():
            progress.update(task, description=texts.visible(method.name))
            started_at = time.perf_counter()
            row = search(statement, method, folder=folder, seed=seed)
            seconds = time.perf_counter() - started_at
            rows.append({"method": method.name, **row, "covers": covers(statement), "seconds": seconds})
            progress.advance(task)
    table = Table(title=Text(texts.visible(f"Where x_t ends: {statement.claim}")))
    for heading in (
        "method",
        "verdict",
        "‖∇f‖²",
        "f - f*" if statement.objective is None else "f",
        "steps of the cycle",
        "seconds",
    ):
        table.add_column(heading)
    for row in rows:
        numbers = ("–", "", "")
        if row["reason"] is None:
            numbers = (f"{row['grad_norm_sq']:.4g}", f"{row['value']:.4g}", str(row["length"]))
        table.add_row(Text(texts.visible(row["method"])), row["verdict"], *numbers, f"{row['seconds']:.0f}")
    console.print(table)
    for row in rows:
        console.print(texts.visible(f"{row['method']}: {row['reason'] or _sentence(row)}."), markup=False)
    console.print(f"The search covers {covers(statement)}.", markup=False)
    if any(row["verdict"] == "not found" for row in rows):
        console.print('"not found" proves nothing: a search can miss a stall.', markup=False)
    return {"instances": [], "statement": statement.name, "stalls": rows}, int(any(not row["reason"] for row in rows))


_EMPTY: dict[str, Any] = dict.fromkeys(
    ("grad_norm_sq", "value", "length", "start", "point", "radius", "num_runs", "num_repeats", "file", "reason")
)


def _of_objective(statement: Statement, method: Method, *, folder: Path, seed: int) -> dict[str, Any]:
    """Search for a start from which a method stalls on the objective of the file."""
    del folder  # the start is all there is to save
    from proofs_check.worst_cases import stalls

    stall = stalls.of_statement(statement, method, seed=seed)
    if isinstance(stall, str):
        return _EMPTY | {"verdict": stall.verdict, "reason": str(stall)}
    start, point = (np.asarray(each).tolist() for each in (stall.start, stall.point))
    known = {name: value for name, value in stall._asdict().items() if name in _EMPTY}
    return _EMPTY | known | {"verdict": "stalls", "start": start, "point": point}


def _of_class(statement: Statement, method: Method, *, folder: Path, seed: int) -> dict[str, Any]:
    """Search for functions of the class on which a method stalls, and save them."""
    from proofs_check.worst_cases import class_stalls, saved

    stall = class_stalls.search(statement, method, seed=seed)
    if isinstance(stall, str):
        return _EMPTY | {"verdict": stall.verdict, "reason": str(stall)}
    path = saved.save(stall.instance, folder / statement.name / "stalls")
    start, point = (np.asarray(each).tolist() for each in (stall.instance.member.start, stall.point))
    known = {name: value for name, value in stall._asdict().items() if name in _EMPTY}
    return _EMPTY | known | {"verdict": "stalls", "start": start, "point": point, "file": str(path)}


def _sentence(row: dict[str, Any]) -> str:
    """Say from where a method stalls, and how robust that is."""
    from proofs_check.worst_cases import stalls

    start = stalls.as_text(row["start"])
    functions = "" if row["file"] is None else f"; the functions are in {row['file']}"
    if row["num_repeats"] is not None:
        return f"a new run from x_0 = {start} repeats the cycle {row['num_repeats']} times{functions}"
    near = "not from the nearest other start that was tried"
    if row["radius"]:
        near = f"in a cycle from all starts that were tried up to {row['radius']:.1g} away"
    return f"x_t ends there from x_0 = {start}, and {near}{functions}"
