"""Time from the start of a command to its result: whole commands, each in its own process."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

IMPORTS = "import jax, flax, optax, orbax.checkpoint"
"""The imports of every run that is saved.

Machines differ by a factor of two, so all times are compared with the import time.
"""
TRAIN = "train --algorithm local_sgd --problem cnn --data digits --num-steps 200 --set period=8"
DEMO = "reproduce families_on_digits"
COMMANDS = (
    (f"`elastic-jax {TRAIN}`, nothing compiled before", TRAIN),
    ("the same again, in a new run folder", TRAIN),
    (f"`elastic-jax {DEMO}`, nothing compiled before", DEMO),
)
"""The commands as (description, arguments), in the order in which they run.

A repeated command finds its programs already compiled.
"""


class Wait(NamedTuple):
    """The time that a process takes from start to end."""

    what: str
    """Description of the command."""
    seconds: float
    """Median."""
    ratio: float
    """`seconds` relative to the import."""


def measure(
    num_rounds: int,
    commands: Sequence[tuple[str, str]] = COMMANDS,
    *,
    track: Callable[[Iterable[Any]], Iterable[Any]] = iter,
) -> list[Wait]:
    """Time the import and each command, as if each ran for the first time on this machine.

    Args:
        num_rounds: number of times that each is run; they alternate.
        commands: like `COMMANDS`.
        track: wraps an iterable to show its progress.

    Raises:
        RuntimeError: a command fails; the message has its last line.
    """
    seconds: list[list[float]] = [[] for _ in (IMPORTS, *commands)]
    with tempfile.TemporaryDirectory(prefix="elastic_jax_") as folder:
        for number in track(range(num_rounds * len(seconds))):
            turn, index = divmod(number, len(seconds))
            if index == 0:
                seconds[0].append(time_python(Path(folder), "-c", IMPORTS))
                continue
            arguments = commands[index - 1][1].split()
            home = Path(folder, str(turn), arguments[0])  # a repeated command gets the same cache folder
            run_dir = home / f"run {index}"
            seconds[index].append(time_python(home, "-m", "elastic_jax.cli", *arguments, "--run-dir", str(run_dir)))
    medians = np.median(seconds, axis=1)
    names = (f"`{IMPORTS}`", *(what for what, _ in commands))
    return [Wait(name, float(median), float(median / medians[0])) for name, median in zip(names, medians, strict=True)]


def time_python(home: Path, *arguments: str, python: Path | None = None, **variables: str) -> float:
    """Return the seconds that a Python process with these arguments takes.

    `home` is the user's cache folder, and `variables` are further environment
    variables. The default `python` is this process's.

    Raises:
        RuntimeError: if the process fails. The message has its last line.
    """
    removed = ("JAX_COMPILATION_CACHE_DIR", "JAX_ENABLE_COMPILATION_CACHE", "XLA_FLAGS")
    environment = {name: value for name, value in os.environ.items() if name not in removed}
    start = time.perf_counter()
    process = subprocess.run(
        [python or sys.executable, *arguments],
        env=environment | {"XDG_CACHE_HOME": str(home), **variables},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if process.returncode:
        reason = (process.stderr.strip() or process.stdout.strip() or "no output").splitlines()[-1]
        raise RuntimeError(f"{' '.join(arguments)}: exit status {process.returncode}: {reason}")
    return time.perf_counter() - start
