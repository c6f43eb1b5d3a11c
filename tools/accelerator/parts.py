"""The list of parts, each of which runs in its own process with a time limit.

    python -m tools.accelerator.parts FILE MODULE FUNCTION ARGUMENT ...

appends each finding of `FUNCTION(ARGUMENT, ...)` to FILE as soon as it is there, one line of JSON.
"""

import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, TextIO

import elastic_jax
from tools.accelerator.findings import Finding

POLL_SECONDS = 0.1
SECONDS_TO_DIE = 5.0
"""Longest wait for a killed process; one that hangs in a driver may never end."""
LOG_LENGTH = 4000
"""Characters kept from the end of the output of a part that failed."""


class Part(NamedTuple):
    """A group of measurements that share a process."""

    name: str
    weight: float
    """Share of the time; roughly the seconds needed on an accelerator."""
    module: str
    """Name for `importlib.import_module`, relative to this package."""
    function: str
    """Function of this module that yields findings."""
    arguments: tuple[str, ...] = ()
    """Its arguments: {size} becomes "small" or "full", {platform} becomes "cpu", "gpu" or "tpu"."""

    def findings(self, size: str, platform: str, seconds: float) -> Generator[Finding]:
        """Run the part and yield its findings; if it fails, the last one gives the reason.

        Args:
            size: see `arguments`.
            platform: see `arguments`.
            seconds: after which the process and those that it started are killed.
        """
        root = str(Path(elastic_jax.__file__).parents[1])
        paths = os.pathsep.join(filter(None, (root, os.environ.get("PYTHONPATH"))))
        arguments = (argument.format(size=size, platform=platform) for argument in self.arguments)
        start = time.monotonic()
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            file = Path(folder) / "findings"
            log = Path(folder) / "log"
            file.touch()
            with log.open("wb") as output, file.open(encoding="utf-8") as lines:
                process = subprocess.Popen(
                    [sys.executable, "-m", f"{__package__}.parts", file, self.module, self.function, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    env={**os.environ, "PYTHONPATH": paths},
                    start_new_session=True,  # so that all its processes can be killed together
                )
                try:
                    while process.poll() is None and time.monotonic() - start < seconds:
                        yield from _read_new_findings(lines)
                        time.sleep(POLL_SECONDS)
                    status = process.poll()
                finally:
                    _kill(process)
                yield from _read_new_findings(lines)
            if status != 0:
                yield _failure(status, seconds, log.read_text(encoding="utf-8", errors="replace"))


PARTS = (
    Part("device", 40, ".device", "about"),
    Part("agreement with the CPU: variants", 60, ".agreement", "variants", ("{size}",)),
    Part("pmap, resuming and --prove", 110, ".features", "check_features"),
    Part("memory", 25, ".memory", "states", ("{size}",)),
    Part("agreement with the CPU: CNN", 45, ".agreement", "model", ("{size}", "cnn")),
    Part("agreement with the CPU: language model", 45, ".agreement", "model", ("{size}", "language_model")),
    Part("replays", 60, ".agreement", "replays", ("{size}", "{platform}")),
    Part("options of XLA", 75, ".agreement", "options", ("{size}",)),
    Part("a worker on several devices", 80, ".meshes", "two_axes", ("{size}", "{platform}")),
    Part("step times against DrJAX", 30, ".steps", "rounds", ("{size}", "{platform}")),
    Part("agreement with the CPU: ResNet", 90, ".agreement", "model", ("{size}", "resnet")),
    Part("step times against the ideal loop", 90, ".steps", "against_ideal", ("{size}",)),
    Part("estimates of dry runs", 120, ".estimates", "check_estimates", ("{size}",)),
)
"""The first one describes the device. The longest come last, so that they are the ones to run out of time."""


def _read_new_findings(lines: TextIO) -> Iterator[Finding]:
    """Yield the findings written since the last call; a line that is still being written waits for the next one."""
    offset = lines.tell()
    while (line := lines.readline()).endswith("\n"):
        yield Finding(**json.loads(line))
        offset = lines.tell()
    lines.seek(offset)


def _kill(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    with suppress(subprocess.TimeoutExpired):
        process.wait(SECONDS_TO_DIE)


def _failure(status: int | None, seconds: float, log: str) -> Finding:
    output = [line.strip() for line in log.splitlines() if line.strip()]
    if status is None:
        reason = f"stopped after {seconds:.0f} s"
    elif status < 0:
        reason = f"killed by {signal.Signals(-status).name}"
    else:
        reason = f"ended with status {status}"
    note = f"{reason}: {output[-1]}" if output and status is not None else reason
    return Finding("remaining cases", note=note, is_error=True, details={"log": log[-LOG_LENGTH:]})


def main(file: str, module: str, function: str, *arguments: str) -> None:
    """Measure one part; see the module."""
    for finding in getattr(importlib.import_module(module, __package__), function)(*arguments):
        with Path(file).open("a", encoding="utf-8") as lines:
            lines.write(json.dumps(finding._asdict(), default=str) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
