"""Run the jobs whose results are not yet stored for this kind of device."""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from elastic_jax._core import cpus
from elastic_jax._io import texts
from tools.accelerator import archive, jobs, pack, samples, scheduler, store
from tools.accelerator.job import Job

MINUTES = 9.0
SECONDS_TO_END = 10.0
"""Reserve for processes that take long to end."""
REHEARSAL = "JAX found no accelerator. This is a rehearsal at small sizes, which only shows that the jobs run."


def main(argv: Sequence[str] | None = None) -> int:
    """Return 0 if every job that was due has run and is within its limits, else 1."""
    parser = argparse.ArgumentParser(prog="python -m tools.accelerator", description=__doc__)
    parser.add_argument("folder", type=Path, help=f"where {archive.NAME} is written")
    parser.add_argument("--only", nargs="+", metavar="PATTERN", help="run these jobs in this order, also if stored")
    parser.add_argument("--minutes", type=float, default=MINUTES, help="time limit (default: %(default)g)")
    parser.add_argument("--list", action="store_true", help="print the jobs with their planned seconds")
    flags = parser.parse_args(argv)
    if not flags.minutes >= 1:
        parser.error(f"--minutes is {flags.minutes:g}; it must be at least 1")
    for pattern in flags.only or ():
        if not select(jobs.queue("full"), [pattern]):
            parser.error(f"--only {pattern!r} matches no job; --list prints their names")
    if flags.list:
        for job in select(jobs.queue("full"), flags.only or ["*"]):
            print(f"{job.seconds:4.0f} s  {job.name}")
        return 0

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the running jobs are killed
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        try:
            return work(flags.folder, flags.only, 60 * flags.minutes - SECONDS_TO_END, Path(scratch))
        except ValueError as error:
            parser.error(str(error))


def work(folder: Path, patterns: Sequence[str] | None, seconds: float, scratch: Path) -> int:
    """Describe the device, then run the jobs that are due; return the exit status."""
    end = time.monotonic() + seconds
    environment = _environment(scratch)
    outcomes: list[scheduler.Outcome] = []
    scheduler.run([jobs.DEVICE], scheduler.Limits(seconds, 1, 0), scratch / "device", environment, outcomes.append)
    first = outcomes.pop()
    _show(first)
    if first.findings[-1].is_error:
        print("JAX does not start here, so nothing else is measured.")
        return 1
    about = dict(first.findings[0].details or {})
    is_rehearsal = about["platform"] == "cpu"
    about["size"] = "small" if is_rehearsal else "full"
    if is_rehearsal:
        print(REHEARSAL)

    results = archive.Archive(folder, about)
    results.add(first)
    done = store.stored_jobs(about["device"]) | {name for name, job in results.jobs.items() if archive.is_complete(job)}
    queue = jobs.queue(about["size"])
    due = select(queue, patterns) if patterns else [job for job in queue if job.name not in done]

    def report(outcome: scheduler.Outcome) -> None:
        outcome.findings.extend(samples.compare(outcome.name, outcome.findings, results.jobs))
        outcomes.append(outcome)
        results.add(outcome)
        _show(outcome)

    limits = scheduler.Limits(end - time.monotonic(), cpus.num_cores(), about["gigabytes"])
    scheduler.run(due, limits, scratch / "jobs", environment, report)

    missed = [each.name for each in outcomes if any(finding.is_met is False for finding in each.findings)]
    num_left = len(due) - len(outcomes)
    print(f"\n{len(outcomes)} jobs have run, and {num_left} are left. Failed or beyond a limit: {len(missed)}")
    print(*(f"  {name}" for name in missed), results.path, sep="\n")
    return int(bool(missed or num_left))


def select(queue: Sequence[Job], patterns: Sequence[str]) -> list[Job]:
    """Return the jobs whose names match, in the order of the patterns."""
    return list({job.name: job for pattern in patterns for job in queue if fnmatchcase(job.name, pattern)}.values())


def _environment(scratch: Path) -> dict[str, str]:
    defaults = {
        "JAX_COMPILATION_CACHE_DIR": str(scratch / "programs"),  # so that jobs share what they have tuned
        "JAX_TRACEBACK_FILTERING": "off",  # so that the error is the last line
        "XLA_PYTHON_CLIENT_PREALLOCATE": "false",  # or the first job would take 75 % of the memory
    }
    # Where the installed packages come without bytecode, each job would compile them again.
    bytecode = {"PYTHONDONTWRITEBYTECODE": ""}
    return defaults | dict(os.environ) | pack.environment() | bytecode


def _show(outcome: scheduler.Outcome) -> None:
    print(f"{outcome.name} ({outcome.seconds:.0f} s)")
    for finding in outcome.findings:
        verdict = {True: "ok  ", False: "NO  ", None: "    "}[finding.is_met]
        value = "" if finding.value is None else f"{finding.value:.3g} {finding.unit}"
        limit = "" if finding.limit is None else f"limit {finding.limit:.3g}"
        result = ", ".join(filter(None, (value, limit, finding.note)))
        if result:
            print(texts.visible(f"  {verdict}{finding.case}: {result}"), flush=True)


if __name__ == "__main__":
    sys.exit(main())
