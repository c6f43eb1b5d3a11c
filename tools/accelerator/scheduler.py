"""Run jobs side by side, each in a process group of its own.

Most of a job's time goes into compiling, which needs a core of the host. While one job is
timed, all others are paused by SIGSTOP, so it has both the device and the host to itself.
"""

import json
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tools.accelerator import job as protocol
from tools.accelerator.findings import Finding
from tools.accelerator.job import Job

SECONDS_TO_DIE = 5.0
"""Longest wait for a killed process; one that hangs in a driver may never end."""
OUT_OF_TIME = "the call ran out of time"


class Outcome(NamedTuple):
    """The findings of a job. If it failed, the last one gives the reason."""

    name: str
    findings: list[Finding]
    seconds: float
    """Its duration, without the time in which it was paused."""
    folder: Path


class Limits(NamedTuple):
    """The resources that the jobs of a call share."""

    seconds: float
    num_processes: int
    gigabytes: float
    patience: float = 4.0
    """A job that takes this many times its planned seconds has hung."""


class _Process:
    """A running job, with a clock that stands still while it is paused."""

    def __init__(self, job: Job, folder: Path, environment: Mapping[str, str]) -> None:
        self.job, self.folder = job, folder
        self.start = time.monotonic()
        self.paused_seconds = 0.0
        self.paused_at: float | None = None
        folder.mkdir(parents=True)
        (folder / protocol.JOB).write_bytes(pickle.dumps(tuple(job)))
        (folder / protocol.FINDINGS).touch()
        protocol.write_number(folder / protocol.PAUSED, 0.0)
        with (folder / protocol.LOG).open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-u", "-m", protocol.__name__, folder],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env={**environment, **job.environment, protocol.VARIABLE: str(folder)},
                process_group=0,  # so that a signal reaches the processes that it starts
            )

    @property
    def seconds(self) -> float:
        return (self.paused_at or time.monotonic()) - self.start - self.paused_seconds

    def pause(self) -> None:
        if self.paused_at is None:
            self._signal(signal.SIGSTOP)
            self.paused_at = time.monotonic()

    def proceed(self) -> None:
        if self.paused_at is not None:
            self.paused_seconds += time.monotonic() - self.paused_at
            self.paused_at = None
            protocol.write_number(self.folder / protocol.PAUSED, self.paused_seconds)
            self._signal(signal.SIGCONT)

    def end(self, reason: str) -> Outcome:
        """Kill what is left of the job; `reason` is reported if it had not ended by itself."""
        status = self.process.poll()
        self._signal(signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(SECONDS_TO_DIE)
        # a line without its end was being written when the job was killed
        *lines, _ = (self.folder / protocol.FINDINGS).read_text(encoding="utf-8").split("\n")
        findings = [Finding(**json.loads(line)) for line in lines]
        if status != 0:
            findings.append(Finding("remaining cases", note=self._explain(status) if status else reason, is_error=True))
        return Outcome(self.job.name, findings, self.seconds, self.folder)

    def _explain(self, status: int) -> str:
        reason = f"killed by {signal.Signals(-status).name}" if status < 0 else f"ended with status {status}"
        output = (self.folder / protocol.LOG).read_text(encoding="utf-8", errors="replace").strip()
        return f"{reason}: {output.splitlines()[-1].strip()}" if output else reason

    def _signal(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)


def run(
    jobs: Sequence[Job], limits: Limits, folder: Path, environment: Mapping[str, str], report: Callable[[Outcome], None]
) -> None:
    """Run the jobs in their order as far as the time goes, and `report` each as it ends.

    A job starts only if its planned seconds are left. One that waits for memory lets later ones pass.
    """
    end = time.monotonic() + limits.seconds
    waiting = dict(enumerate(jobs))
    running: list[_Process] = []
    holder: _Process | None = None
    held_until = 0.0
    try:
        while (now := time.monotonic()) < end:
            for process in running[:]:
                has_hung = process.seconds > limits.patience * process.job.seconds
                if process.process.poll() is not None or has_hung or (process is holder and now > held_until):
                    running.remove(process)
                    report(process.end(f"stopped after {process.seconds:.0f} s"))

            if holder not in running or (holder and not (holder.folder / protocol.GRANTED).exists()):
                holder = next((each for each in running if (each.folder / protocol.WANTED).exists()), None)
                _hand_over(holder, running)
                if holder:
                    held_until = time.monotonic() + float((holder.folder / protocol.WANTED).read_bytes())
                    (holder.folder / protocol.GRANTED).touch()

            if holder is None:
                for number, job in list(waiting.items()):
                    if job.seconds <= end - now and _has_room(job, running, limits):
                        running.append(_Process(waiting.pop(number), folder / str(number), environment))
                if not running:
                    return
            time.sleep(protocol.POLL_SECONDS)
    finally:
        for outcome in [process.end(OUT_OF_TIME) for process in running]:
            report(outcome)


def _hand_over(holder: _Process | None, running: Sequence[_Process]) -> None:
    """Let only `holder` run, or all jobs if there is none."""
    for process in running:
        if holder is None or process is holder:
            process.proceed()
        else:
            process.pause()


def _has_room(job: Job, running: Sequence[_Process], limits: Limits) -> bool:
    gigabytes = job.gigabytes + sum(process.job.gigabytes for process in running)
    return not running or (len(running) < limits.num_processes and gigabytes <= limits.gigabytes)
