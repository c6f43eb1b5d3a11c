"""Implementation of `elastic-jax check run.npz`.

It checks a recorded run of any framework against the theory or against a method, or
describes what its workers exchange.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.text import Text

from elastic_jax import algorithms
from elastic_jax._core import by_name
from elastic_jax._core.opt_states import OfUpdates
from elastic_jax._io import texts, units
from elastic_jax._reports.console import page
from elastic_jax.cli import _statements
from proofs_check import implementations, page as pages, recorded, report
from proofs_check.implementations import gradients, jobs, rank_files
from proofs_check.implementations.exchanges import description, report as job_report, verdicts
from proofs_check.recorded import own_statement, shown

if TYPE_CHECKING:
    from proofs_check import record

UNDECIDED = 3
"""The exit status of a run that neither passes nor fails."""


def check(file: str, statements: Sequence[str], html: Path | None) -> tuple[dict[str, Any], int]:
    """Check the statements that the arrays of a run can test.

    Return plain data and the exit status.
    """
    started_at = time.perf_counter()
    run = recorded.load(file)
    name = texts.visible(Path(file).name)
    sources, registered_ids = _statements.split_files_and_ids(statements)
    if registered_ids or any(source.instances for source in sources):
        raise ValueError(f"--statement {' '.join(statements)} has to be files with left(run) and right(run)")
    if sources:  # its sides can read any array
        run = run._replace(ignored=())

    steps = recorded.Steps(run)
    measured = recorded.measure(steps)
    noise = recorded.measure_noise(steps)
    bounds = recorded.bounds(steps, noise)
    outcomes = recorded.outcomes(steps, setting=name)
    outcomes += [own_statement.outcome(source.statement, steps, noise, setting=name) for source in sources]
    seconds = time.perf_counter() - started_at

    checks = [check for outcome in outcomes for check in outcome.checks]
    console = page()
    warnings = shown.warnings(steps, checks)
    console.print(report.table(checks, is_recorded=True))
    covered = shown.coverage(steps, checks, checks[len(checks) - len(sources) :])
    constants = [*shown.lines(run, measured), *shown.noise_lines(noise, bounds)]
    for line in [*covered, *constants, *shown.warning_lines(warnings)]:
        console.print(line)
    if html is not None:
        lead = shown.lead(run, measured, name, noise, bounds, warnings, covered)
        pages.write(outcomes, html, seconds=seconds, lead=lead, own=_statements.sources(sources))

    verdict = _verdict(name, checks, len(warnings))
    if verdict.startswith("Passed"):
        console.print(
            "Not checked: that the job is the method you intend, with its exchanges; --algorithm checks that."
        )
    console.print(verdict, highlight=False, soft_wrap=True, style="bold")
    data = report.as_data(outcomes, seconds=seconds) | shown.noise_as_data(noise, bounds) | {"warnings": warnings}
    status = report.exit_status(checks, is_one_variant=True) or UNDECIDED * verdict.startswith("Undecided")
    return data | {"consistency_constant": None if measured is None else measured._asdict()}, status


def check_job(file: str, name: str, settings: Sequence[str], html: Path | None) -> tuple[dict[str, Any], int]:
    """Compare a recorded job with the method of this name; return plain data and the exit status."""
    build = algorithms.variant(name).build
    bound = by_name.assignments(settings, flag="--set", of=[build])

    def call(arguments: dict[str, Any], oracle: Any, **fixed: Any) -> Any:
        return by_name.call(partial(build, oracle), arguments, what=name, **fixed)

    recording = rank_files.load_for_method(file, bound) if rank_files.is_recording(file) else None
    for key, value in bound.items():
        if isinstance(value, OfUpdates):
            bound[key] = value.at(len(recording.ranks[0]) if recording else jobs.load(file).num_steps)

    console = page()
    finding: implementations.Finding
    if recording and recording.kind != "grads":
        with _showing_progress() as progress:
            described = description.describe(recording, progress)
        with console.status("Running the method"):
            finding = verdicts.compare(described, lambda oracle, **arguments: call(arguments, oracle), bound, name)
    else:
        with console.status("Replaying the gradients"):
            job = jobs.load(file)
            finding = gradients.check(job, partial(call, bound, num_workers=job.num_rows))
    console.print(Text(texts.visible(str(finding))), soft_wrap=True)
    if html is not None:
        finding.write_page(html)
    return finding.as_data(), {"agrees": 0, "differs": 1, "undecided": UNDECIDED}[finding.verdict]


def describe_job(file: str, html: Path | None) -> tuple[dict[str, Any], int]:
    """Say what the workers of a watched job exchange; return plain data and status 0."""
    recording = rank_files.load(file, ("step", "round"))
    if recording.kind == "grads":
        raise ValueError(
            f"{file} needs --algorithm, the method to compare with, since it has gradients from `record`. A job "
            "that is recorded by `watch`, `record_step` or `record_round` is described without it"
        )
    with _showing_progress() as progress:
        described = description.describe(recording, progress)
    data = job_report.as_data(described)
    lines = [*map(texts.as_one_line, [*shown.warning_lines(data["warnings"]), *data["lines"]])]
    page().print(Text("\n".join(lines)), soft_wrap=True)
    if html is not None:
        from proofs_check.implementations.exchanges import page as job_page  # Matplotlib is slow to import

        job_page.write(described, lines, html)
    return data, 0


@contextlib.contextmanager
def _showing_progress() -> Iterator[description.Progress]:
    """Yield a function that shows on a terminal how far a task is."""
    with page().status("Reading") as status:

        def progress(task: str, done: int, total: int) -> None:
            if done % 100 == 0:
                status.update(f"{task}: {done:,} of {total:,}")

        yield progress


def _verdict(name: str, checks: Sequence[record.Judgement], num_warnings: int) -> str:
    """Return the last line: how many statements hold in a run, or which ones it violates."""
    violated, undecided, holding = (
        list(dict.fromkeys(check.id for check in checks if check.verdict == verdict))
        for verdict in ("violated", "undecided", "holds")
    )
    num_judged = len({*violated, *undecided, *holding})
    out_of_total = f"of {units.as_count(num_judged, 'statement')} that it can test"
    end = {0: ".", 1: "; see the warning above."}.get(num_warnings, "; see the warnings above.")
    if violated:
        return f"Failed: {name} violates {len(violated)} {out_of_total}: {', '.join(violated)}{end}"
    if undecided:
        return f"Undecided: {name} violates none {out_of_total}, but cannot decide {', '.join(undecided)}{end}"
    if not holding:
        return f"Undecided: {name} cannot test any statement{end}"
    return f"Passed: {name} obeys {num_judged} {out_of_total}{end}"
