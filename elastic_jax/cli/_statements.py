"""Statements of one's own at the command line: files in addition to the ids of registered statements."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from rich.table import Table

    from proofs_check.own.statements import Statement
    from proofs_check.page.articles import Source
    from proofs_check.record import Check
    from proofs_check.report import Outcome


class Own(NamedTuple):
    """A statement file, and the counterexamples to run again."""

    statement: Statement
    file: str
    instances: Sequence[Path]


def split(ids: Iterable[str]) -> tuple[list[Own], list[str]]:
    """Return the statements of the user's own among `ids`, and the ids of registered ones.

    An id has a colon, EC:I2; a file ends with .py, and a module has a dot, my_package.my_theorem.
    """
    from proofs_check.own import statements

    files = [id for id in ids if ":" not in Path(id).name and ("." in id or "/" in id)]
    instances = [Path(file) for file in files if file.endswith(".npz")]
    modules = [file for file in files if not file.endswith(".npz")]
    if instances and len(modules) != 1:
        raise ValueError(f"{instances[0]} is a counterexample; give it with the file of its statement, ./my_theorem.py")
    own = [Own(statements.load(file), file, instances) for file in modules]
    names = [each.statement.name for each in own]
    if len(set(names)) < len(names):
        raise ValueError(f"ids = {' '.join(modules)} has two statements of the same name; give each once")
    registered = [id for id in ids if id not in files]
    for id in registered:
        if hint := file_for(id):
            raise ValueError(f"id = {id!r} is unknown{hint}")
    return own, registered


def file_for(name: str) -> str:
    """Return the end of an error that suggests the file of a statement for its name; "" if there is none."""
    return f"; did you mean ./{name}.py?" if name.isidentifier() and Path(f"{name}.py").is_file() else ""


def outcomes(own: Iterable[Own], *, is_quick: bool, algorithm: str | None) -> Iterator[Outcome]:
    """Check statements of the user's own, for their methods or for the defaults of a single variant."""
    from proofs_check.own import checks
    from proofs_check.worst_cases import properties

    for each in own:
        statement = with_method(each.statement, algorithm)
        if each.instances:
            yield properties.outcome(statement, each.instances)
        else:
            yield checks.outcome(statement, is_quick=is_quick)


def with_method(statement: Statement, algorithm: str | None) -> Statement:
    """Return the same statement about the defaults of a variant instead of METHODS; unchanged for None."""
    if algorithm is None:
        return statement
    from elastic_jax import algorithms
    from proofs_check.own.statements import Method

    return replace(
        statement,
        methods={algorithm: Method(algorithm, algorithms.variant(algorithm), {})},
        other_names=statement.names_of_methods,
    )


def sources(own: Iterable[Own]) -> dict[str, Source]:
    """Return what the page shows of each."""
    from proofs_check.page.articles import Source

    return {
        each.statement.name: Source(each.statement.claim, each.statement.text, each.file, code=each.statement.code)
        for each in own
    }


CAPTION = (
    "left / right: the largest ratio of both expectations; above 1 the claim is false there. vacuous: both sides are "
    "0. planted bug: the same check has to fail if the right side is just too small."
)


_WORDS = {"holds": "hold", "violated": "violated", "vacuous": "vacuous", "skipped": "skipped"}


def tables(own: Iterable[Own], checks: Sequence[Check]) -> Iterator[Table]:
    """Yield a table for each statement of the user's own, with a row for each method."""
    from rich.table import Table
    from rich.text import Text

    from elastic_jax._core import texts
    from proofs_check import report

    for each in own:
        output = Table(title=Text(texts.visible(each.statement.claim)), caption=CAPTION, caption_justify="left")
        for heading in ("method", "functions", "left / right", "largest on", "planted bug"):
            output.add_column(heading)
        for method, of_method in _by_method(each, checks).items():
            verdicts = Counter(check.verdict for check in of_method)
            counts = ", ".join(f"{verdicts[name]} {word}" for name, word in _WORDS.items() if verdicts[name])
            closest, noticed = report.closest(of_method), of_method[0].control_tripped
            ratio = "" if closest is None else f"{report.ratio_of(closest):.4g}"
            place = "" if closest is None else "; ".join(filter(None, (closest.setting, closest.where)))
            bug = {None: "not tried", True: "noticed", False: "MISSED"}[noticed]
            style = "red" if verdicts["violated"] or noticed is False else ""
            cells = (method, counts, ratio, place.removeprefix(f"{method} on "), bug)
            output.add_row(*(Text(texts.visible(cell)) for cell in cells), style=style)
        yield output


def _by_method(own: Own, checks: Iterable[Check]) -> dict[str, list[Check]]:
    """Return the records of a statement, as {method: records}."""
    by_method: dict[str, list[Check]] = {}
    for check in checks:
        if check.id == own.statement.name:
            by_method.setdefault(check.name, []).append(check)
    return by_method


def notes(own: Iterable[Own], checks: Sequence[Check]) -> Iterator[str]:
    """Yield a sentence for each method for which a statement of the user's own is violated or skipped, with the reason.

    After violations, a line names the command to continue with.
    """
    for each in own:
        is_violated = False
        for method, of_method in _by_method(each, checks).items():
            if violated := [check for check in of_method if check.verdict == "violated"]:
                check, is_violated = max(violated, key=lambda check: check.ratio or 0.0), True
                where = f" at {check.where}" if check.where else ""
                yield f"{check.id} is false for {check.setting}{where}: {check.measured:.6g} > {check.claimed:.6g}."
            if skipped := [check for check in of_method if check.verdict == "skipped"]:
                times = "" if len(of_method) == 1 else f" in {len(skipped)} of {len(of_method)} settings"
                yield f"{each.statement.name} is skipped for {method}{times}: {skipped[0].reason}."
        if is_violated and not each.instances:
            yield f"`elastic-jax tighten {each.file}` searches for the clearest counterexample, and saves it."
