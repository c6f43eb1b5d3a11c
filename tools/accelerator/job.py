"""One job of the queue, and what its process may ask of the scheduler.

    python -m tools.accelerator.job FOLDER

calls the function that FOLDER/job.pickle names, and appends each of its findings to FOLDER/findings.jsonl at once.
"""

import importlib
import json
import os
import pickle
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

VARIABLE = "ELASTIC_JAX_JOB"
"""The environment variable with the folder of the running job."""
JOB, FINDINGS, LOG, KEPT = "job.pickle", "findings.jsonl", "log.txt", "kept"
WANTED, GRANTED, PAUSED = "wanted", "granted", "paused"
"""Files by which a job asks for the device, gets it, and learns how long it has waited for others."""
POLL_SECONDS = 0.01


class Job(NamedTuple):
    """Measurements that share a process."""

    name: str
    seconds: float
    """Planned time on an accelerator, with compiling."""
    function: str
    """"module:function" of a generator of findings; a module with a leading dot is in this package."""
    arguments: tuple[Any, ...] = ()
    environment: Mapping[str, str] = {}
    gigabytes: float = 2.0
    """Memory of the device that the job may take."""


def folder() -> Path | None:
    """Return the folder of the running job; None outside the queue."""
    return Path(os.environ[VARIABLE]) if VARIABLE in os.environ else None


@contextmanager
def alone(seconds: float = 40.0) -> Iterator[None]:
    """Have the device and the host to oneself: the other jobs are paused, for at most `seconds`."""
    if (own := folder()) is None:
        yield
        return
    write_number(own / WANTED, seconds)
    while not (own / GRANTED).exists():
        time.sleep(POLL_SECONDS)
    try:
        yield
    finally:
        (own / WANTED).unlink()
        (own / GRANTED).unlink()


def paused_seconds() -> float:
    """Return for how long others have paused this job so far."""
    return float((own / PAUSED).read_bytes()) if (own := folder()) else 0.0


def write_number(path: Path, number: float) -> None:
    """Write a number so that the other process never reads half of it."""
    draft = path.with_suffix(".tmp")
    draft.write_text(str(number), encoding="utf-8")
    draft.replace(path)


def main(own: Path) -> None:
    """Run the job in the folder `own`."""
    _, _, function, arguments, *_ = pickle.loads((own / JOB).read_bytes())
    module, _, name = function.partition(":")
    for finding in getattr(importlib.import_module(module, __package__), name)(*arguments):
        with (own / FINDINGS).open("a", encoding="utf-8") as lines:
            lines.write(json.dumps(finding._asdict(), default=str) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
