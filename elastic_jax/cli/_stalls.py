"""`elastic-jax tighten ./my_theorem.py --stalls`: find runs that end where ∇f is not 0."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from elastic_jax._reports.console import counting_jobs, page
from elastic_jax.cli import _statements
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import class_stalls, saved, stalls


def tighten(
    source: _statements.StatementFile, *, folder: Path, seed: int, algorithm: str | None
) -> tuple[dict[str, Any], int]:
    """Search for a stall of each method; return the JSON data, and 1 if there is one."""
    statement = _statements.with_method(source.statement, algorithm)
    covers = (class_stalls if statement.objective is None else stalls).covers
    console = page()
    rows = []
    with counting_jobs(console, len(statement.methods)) as begin:
        for method in statement.methods.values():
            begin(method.name)
            started_at = time.perf_counter()
            row = _search(statement, method, folder=folder, seed=seed)
            seconds = time.perf_counter() - started_at
            rows.append({"method": method.name, **row, "covers": covers(statement), "seconds": seconds})

    value = "f - f*" if statement.objective is None else "f"
    table = Table(
        "method", "verdict", "‖∇f‖²", value, "steps of the cycle", "seconds", title=f"Where x_t ends: {statement.claim}"
    )
    for row in rows:
        numbers = ("–", "", "")
        if row["reason"] is None:
            numbers = (f"{row['grad_norm_sq']:.4g}", f"{row['value']:.4g}", str(row["length"]))
        table.add_row(row["method"], row["verdict"], *numbers, f"{row['seconds']:.0f}")
    console.print(table)
    for row in rows:
        console.print(f"{row['method']}: {row['reason'] or _describe_stall(row)}.")
    console.print(f"The search covers {covers(statement)}.")
    if any(row["verdict"] == "not found" for row in rows):
        console.print('"not found" proves nothing: a search can miss a stall.')
    return {"statement": statement.name, "stalls": rows}, int(any(not row["reason"] for row in rows))


_EMPTY_ROW: dict[str, Any] = dict.fromkeys(
    ("grad_norm_sq", "value", "length", "start", "point", "radius", "num_runs", "num_repeats", "file", "reason")
)


def _search(statement: Statement, method: Method, *, folder: Path, seed: int) -> dict[str, Any]:
    """Search for a starting point from which a method stalls.

    If the statement has no objective, also search for functions, and save them.
    """
    search = class_stalls.search if statement.objective is None else stalls.of_statement
    stall: Any = search(statement, method, seed=seed)
    if isinstance(stall, stalls.NoStall):
        return _EMPTY_ROW | {"verdict": stall.verdict, "reason": str(stall)}
    row = (
        _EMPTY_ROW
        | {name: value for name, value in stall._asdict().items() if name in _EMPTY_ROW}
        | {"verdict": "stalls"}
    )
    if statement.objective is None:
        row["start"] = stall.instance.member.start
        row["file"] = str(saved.save(stall.instance, folder / statement.name / "stalls"))
    return row | {name: np.asarray(row[name]).tolist() for name in ("start", "point")}


def _describe_stall(row: dict[str, Any]) -> str:
    """Say from where a method stalls, and how robust that is."""
    start = stalls.as_text(row["start"])
    functions = "" if row["file"] is None else f"; the functions are in {row['file']}"
    if row["num_repeats"] is not None:
        return f"a new run from x_0 = {start} repeats the cycle {row['num_repeats']} times{functions}"
    near = "not from the nearest other start that was tried"
    if row["radius"]:
        near = f"in a cycle from all starts that were tried up to {row['radius']:.1g} away"
    return f"x_t ends there from x_0 = {start}, and {near}{functions}"
