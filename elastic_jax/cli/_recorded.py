"""Implementation of `elastic-jax check run.npz`.

It checks a recorded run of any framework against the theory, or against a method.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.text import Text

from elastic_jax import algorithms
from elastic_jax._core import by_name
from elastic_jax._io import texts, units
from elastic_jax._reports.console import page
from elastic_jax.cli import _statements
from proofs_check import implementations, page as pages, recorded, report
from proofs_check.recorded import own_statement, shown

if TYPE_CHECKING:
    from elastic_jax.cli.check import Check
    from proofs_check import record


def check(flags: Check) -> tuple[dict[str, Any], int]:
    """Check the statements that the arrays of a run can test.

    Return plain data and the exit status.
    """
    started_at = time.perf_counter()
    run = recorded.load(flags.what)
    name = texts.visible(Path(flags.what).name)
    sources, registered_ids = _statements.split_files_and_ids(flags.statement)
    if registered_ids or any(source.instances for source in sources):
        raise ValueError(f"--statement {' '.join(flags.statement)} has to be files with left(run) and right(run)")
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
    if flags.html is not None:
        lead = shown.lead(run, measured, name, noise, bounds, warnings, covered)
        pages.write(outcomes, flags.html, seconds=seconds, lead=lead, own=_statements.sources(sources))

    verdict = _verdict(name, checks, len(warnings))
    if verdict.startswith("Passed"):
        console.print(
            "Not checked: that the job is the method you intend, with its exchanges; --algorithm checks that."
        )
    console.print(verdict, highlight=False, soft_wrap=True, style="bold")
    data = report.as_data(outcomes, seconds=seconds) | shown.noise_as_data(noise, bounds) | {"warnings": warnings}
    status = report.exit_status(checks, is_one_variant=True)
    return data | {"consistency_constant": None if measured is None else measured._asdict()}, status


def check_job(flags: Check) -> tuple[dict[str, Any], int]:
    """Compare a recorded job with `--algorithm`; return plain data and the exit status."""
    build = algorithms.variant(str(flags.algorithm)).build
    bound = by_name.assignments(flags.set, flag="--set", of=[build])
    for name, value in bound.items():
        if isinstance(value, by_name.OfUpdates):
            bound[name] = value.at(implementations.jobs.load(flags.what).num_steps)

    def build_by_name(oracle: Any, **fixed: Any) -> Any:
        return by_name.call(partial(build, oracle), bound, what=str(flags.algorithm), **fixed)

    console = page()
    with console.status("Replaying the gradients"):
        finding = implementations.check_job(flags.what, build_by_name)
    console.print(Text(texts.visible(str(finding))), soft_wrap=True)
    if flags.html is not None:
        finding.write_page(flags.html)
    return finding.as_data(), int(finding.verdict == "differs")


def _verdict(name: str, checks: Sequence[record.Check], num_warnings: int) -> str:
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
