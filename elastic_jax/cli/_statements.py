"""Handle a user's statement files on the command line, beside ids of registered ones."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from rich.table import Table

from elastic_jax import algorithms
from elastic_jax._reports.console import Console
from proofs_check import report
from proofs_check.own import checks as own_checks, statements
from proofs_check.own.statements import Method, Statement
from proofs_check.page.articles import Source
from proofs_check.record import Judgement
from proofs_check.report import Outcome
from proofs_check.worst_cases import judging, refutations, saved, shown
from proofs_check.worst_cases.shown import ShownCase


class StatementFile(NamedTuple):
    """A statement file, and the counterexamples to run again."""

    statement: Statement
    file: str
    instances: Sequence[Path]


def split_files_and_ids(ids: Iterable[str]) -> tuple[list[StatementFile], list[str]]:
    """Split `ids` into the user's own statements and the ids of registered statements.

    An id has a colon, as in EC:I2. A file ends with .py, and a module has a dot, as in
    my_package.my_theorem.
    """
    files = [id for id in ids if ":" not in Path(id).name and ("." in id or "/" in id)]
    instances = [Path(file) for file in files if file.endswith(".npz")]
    modules = [file for file in files if not file.endswith(".npz")]
    if instances and len(modules) != 1:
        raise ValueError(f"{instances[0]} is a counterexample; give it with the file of its statement, ./my_theorem.py")
    user_files = load_files(modules, instances)
    registered = [id for id in ids if id not in files]
    for id in registered:
        if hint := suggest_file(id):
            raise ValueError(f"id = {id!r} is unknown{hint}")
    return user_files, registered


def load_files(files: Sequence[str], instances: Sequence[Path] = ()) -> list[StatementFile]:
    """Load statement files, whose names have to differ."""
    user_files = [StatementFile(statements.load(file), file, instances) for file in files]
    if len({source.statement.name for source in user_files}) < len(user_files):
        raise ValueError(f"{' '.join(files)} has two statements of the same name; give each once")
    return user_files


def suggest_file(name: str) -> str:
    """Return a "did you mean" ending for an error if NAME.py exists, or else ""."""
    return f"; did you mean ./{name}.py?" if name.isidentifier() and Path(f"{name}.py").is_file() else ""


def outcomes(user_files: Iterable[StatementFile], *, is_quick: bool) -> Iterator[Outcome]:
    """Check the user's statements, on their counterexamples if they have any."""
    for source in user_files:
        if source.instances:
            yield judging.outcome(source.statement, source.instances)
        else:
            yield own_checks.outcome(source.statement, is_quick=is_quick)


def with_method(statement: Statement, algorithm: str | None) -> Statement:
    """Return the statement with a variant's defaults in place of its METHODS.

    If `algorithm` is None, the statement is returned unchanged.
    """
    if algorithm is None:
        return statement

    return replace(
        statement,
        methods={algorithm: Method(algorithm, algorithms.variant(algorithm), {})},
        other_names=statement.names_of_methods,
    )


def sources(
    user_files: Iterable[StatementFile], results: Iterable[Outcome] = (), page: Path | None = None
) -> dict[str, Source]:
    """Return what a page shows for each statement, with its worst violation.

    The violation is taken from `results`. A random problem that violates a statement is
    saved next to the `page`, in a folder PAGE_counterexamples. The library's objectives
    are identified by their names instead.
    """
    by_id = {outcome.id: outcome for outcome in results}
    by_name = {}
    for source in user_files:
        statement = source.statement
        name = statement.name
        case = _counterexample(source, by_id[name]) if name in by_id else None
        if case and page and case.file is None and case.instance.family.name in saved.families():
            folder = page.with_name(f"{page.stem}_counterexamples")
            case = case.saved_as(saved.path_of(name, case.instance.method, folder))
        section = "" if case is None else refutations.section(case)
        by_name[name] = Source(
            statement.claim, statement.text, source.file, code=statement.code, counterexample=section
        )
    return by_name


def _counterexample(source: StatementFile, outcome: Outcome) -> ShownCase | None:
    """Return the worst violation of a statement; None if there is none."""
    check = report.closest(outcome.checks)
    if check is None or check.verdict != "violated":
        return None
    if source.instances:
        file = source.instances[outcome.checks.index(check)]
        return shown.case(source.statement, saved.load(file), check)._replace(file=file)
    problem = next(problem for problem in outcome.problems if problem.setting == check.setting)
    return shown.of_problem(source.statement, problem, check)


RATIO = "measured / claimed"
SIDES = "measured / claimed: the mean of left(run) over that of its bound, right(run), where this is largest."
CAPTION = f"{SIDES} vacuous: both sides are 0. planted bug: the same check has to fail if the bound is just too small."


def show(console: Console, user_files: Iterable[StatementFile], checks: Sequence[Judgement]) -> None:
    """Print a table and sentences for each of the user's statements."""
    for source in user_files:
        by_method = _group_by_method(source, checks)
        console.print(_table(source, by_method))
        for line in _notes(source, by_method):
            console.print(line)
        console.print()


def _table(source: StatementFile, by_method: dict[str, list[Judgement]]) -> Table:
    """Return a table with a row for each method."""
    output = Table(
        "method",
        "on the problems tried",
        RATIO,
        "largest on",
        "planted bug",
        title=source.statement.claim,
        caption=CAPTION,
        caption_justify="left",
    )
    for method, method_checks in by_method.items():
        closest = report.closest(method_checks)
        noticed = method_checks[0].control_tripped
        ratio = "" if closest is None else report.ratio_text(closest)
        location = "" if closest is None else "; ".join(filter(None, (closest.setting, closest.where)))
        bug = {None: "not tried", True: "noticed", False: "MISSED"}[noticed]
        style = "red" if report.is_violated(method_checks) or noticed is False else ""
        output.add_row(
            method, report.counts(method_checks), ratio, location.removeprefix(f"{method} on "), bug, style=style
        )
    return output


def _group_by_method(source: StatementFile, checks: Iterable[Judgement]) -> dict[str, list[Judgement]]:
    """Return a statement's records as {method: records}, violated methods first."""
    by_method: dict[str, list[Judgement]] = {}
    for check in checks:
        if check.id == source.statement.name:
            by_method.setdefault(check.name, []).append(check)
    return dict(sorted(by_method.items(), key=lambda pair: not report.is_violated(pair[1])))


def _notes(source: StatementFile, by_method: dict[str, list[Judgement]]) -> Iterator[str]:
    """Yield a sentence for each method that is violated, undecided or skipped.

    The sentence gives the reason. The last lines say what was covered, and name the
    command to continue with.
    """
    for method, method_checks in by_method.items():
        violated, undecided, skipped = (
            [check for check in method_checks if check.verdict == verdict]
            for verdict in ("violated", "undecided", "skipped")
        )
        if violated:
            yield report.violation(report.closest(violated) or violated[0])
        elif undecided:
            yield report.doubt(report.closest(undecided) or undecided[0])
        if skipped:
            times = "" if len(method_checks) == 1 else f" in {len(skipped)} of {len(method_checks)} settings"
            yield f"{source.statement.name} is skipped for {method}{times}: {skipped[0].reason}."

    checks = [check for method_checks in by_method.values() for check in method_checks]
    if resolutions := [check.resolution for check in checks if check.verdict == "holds" and check.resolution]:
        yield (
            f"Where it holds, a violation by {max(resolutions):.1g} of the sides would have shown at the largest ratio."
        )
    if covered := report.covered(checks):
        yield f"Tried for {covered}."
    command = f"`elastic-jax tighten {shlex.quote(source.file)}`"
    if report.is_violated(checks):
        if not source.instances:
            yield f"{command} searches for the clearest counterexample, and saves it."
    elif any(check.verdict in ("holds", "undecided") for check in checks):
        yield f"{report.NO_PROOF} {command} searches for the worst case."
