"""Time the same work in this library and in other libraries, its peers.

Each library runs in its own environment, and the two sides are timed alternately.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

PROGRAMS = Path(__file__).parent / "programs"
"""A folder of scripts, not a package: each runs in the environment of its library."""
NEWEST_PYTHON = 20
"""Largest minor version to look for if a peer needs a newer Python."""


class Peer(NamedTuple):
    """Another library, and the requirements of its program."""

    name: str
    script: str
    packages: tuple[str, ...]
    """Requirements for pip."""
    minor: int = 0
    """The lowest x of the Python 3.x that it supports."""


FEDJAX = Peer("FedJAX", "with_fedjax.py", ("fedjax", "jax<0.5"))  # it uses names that later versions do not have
DRJAX = Peer("DrJAX", "with_drjax.py", ("drjax", "jax"))
DECENT_BENCH = Peer("decent-bench", "with_decent_bench.py", ("decent-bench",), minor=13)
PYTORCH = Peer("PyTorch", "with_pytorch.py", ("torch", "numpy"))


class Comparison(NamedTuple):
    """A piece of work that is done on both sides."""

    work: str
    peer: Peer
    ours: tuple[str, ...]
    theirs: tuple[str, ...]


FEDERATED = {
    "logistic": "federated averaging, logistic regression d = 20, 100 workers, 10 steps",
    "softmax": "federated averaging, softmax 784 x 10, 32 workers, 10 steps",
    "mlp": "federated averaging, MLP 784-200-10, 32 workers, 10 steps",
}
COMPARISONS = (
    *(
        Comparison(work, peer, ("federated", name), (name,))
        for name, work in FEDERATED.items()
        for peer in (FEDJAX, DRJAX)
    ),
    Comparison(
        "federated averaging, MLP 784-200-10, 10 of 1,000 clients with unequal shards, 10 steps",
        FEDJAX._replace(script="with_fedjax_sampled.py"),
        ("sampled",),
        (),
    ),
    *(
        Comparison(f"gossip on a ring, quadratics d = 10, {n} workers", DECENT_BENCH, ("gossip", n), (n,))
        for n in ("10", "100", "1000")
    ),
    Comparison("CNN 16-32-64, 8 workers x 16 images, one step of each", PYTORCH, ("cnn",), ()),
    Comparison(
        "ResNet-20 with the usual recipe, 4 workers x 32 images, one step of DDP",
        PYTORCH._replace(script="with_pytorch_resnet.py"),
        ("resnet",),
        (),
    ),
    Comparison(
        "language model of 0.7 million parameters, 4 workers x 32 x 64 tokens, one step of DiLoCo with AdamW",
        PYTORCH._replace(script="with_pytorch_diloco.py"),
        ("diloco",),
        (),
    ),
)


class Row(NamedTuple):
    """Median milliseconds of a round or step. `ratio` is the peer's time over ours."""

    work: str
    peer: str
    ours_ms: float
    theirs_ms: float
    ratio: float


def compare(comparison: Comparison, folder: Path, *, num_rounds: int) -> Row:
    """Start the programs of both sides, and let them compute alternately.

    Args:
        comparison: one of `COMPARISONS`.
        folder: the folder with the environments. Missing environments are created.
        num_rounds: the number of rounds of each side, >= 1.

    Raises:
        RuntimeError: if an environment cannot be created, or a program ends early. The
            message includes the underlying error.
    """
    return compare_in(environment(comparison.peer, folder), comparison, num_rounds=num_rounds)


def compare_in(python: Path, comparison: Comparison, *, num_rounds: int) -> Row:
    """Do the same as `compare`, with a Python that already has the peer.

    Raises:
        RuntimeError: a program ends early; the message has its error.
    """
    with (
        _start_program(Path(sys.executable), "ours.py", comparison.ours) as ours,
        _start_program(python, comparison.peer.script, comparison.theirs) as theirs,
    ):
        seconds = [(_request_timing(ours), _request_timing(theirs)) for _ in range(num_rounds)]
    our_ms, their_ms = (1e3 * median(column) for column in zip(*seconds, strict=True))
    return Row(comparison.work, comparison.peer.name, our_ms, their_ms, their_ms / our_ms)


def environment(peer: Peer, folder: Path) -> Path:
    """Return the Python of an environment with a peer, which pip creates the first time."""
    home = folder / peer.name
    python = home / "bin" / "python"
    if not (home / "complete").exists():
        shutil.rmtree(home, ignore_errors=True)
        _run(_find_python(peer.minor), "-m", "venv", home)
        _run(python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *peer.packages)
        (home / "complete").touch()
    return python


def _find_python(minor: int) -> str:
    if sys.version_info >= (3, minor):
        return sys.executable
    pyenv_versions = Path(os.environ.get("PYENV_ROOT") or "~/.pyenv").expanduser() / "versions"
    for newer in range(NEWEST_PYTHON, minor - 1, -1):
        candidates = [shutil.which(f"python3.{newer}"), *map(str, pyenv_versions.glob(f"3.{newer}.*/bin/python"))]
        for python in filter(None, candidates):
            if subprocess.run([python, "-c", "import ensurepip"], capture_output=True, check=False).returncode == 0:
                return python  # tested first, since pyenv's commands fail if another version is selected
    raise RuntimeError(f"it needs Python 3.{minor} or newer on the path")


def _run(*command: str | Path) -> None:
    process = subprocess.run(command, capture_output=True, encoding="utf-8", errors="replace", check=False)
    if process.returncode:
        raise RuntimeError(_error_line(process.stderr) or f"{command[0]} failed")


def _error_line(errors: str) -> str:
    """Return the line of `errors` that gives the reason for a failure.

    This is the last line of a traceback, or else the first line that is not a warning.
    """
    lines = [line for line in errors.strip().splitlines() if not line.startswith("WARNING")]
    if any(line.startswith("Traceback") for line in lines):
        return lines[-1]
    return lines[0] if lines else ""


@contextmanager
def _start_program(python: Path, script: str, arguments: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    """Start a program that answers `_request_timing`, and kill it at the end."""
    command = [str(python), str(PROGRAMS / script), *arguments]
    with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as errors:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, encoding="utf-8"
        )
        try:
            if _read_reply(process) != "ready":
                errors.seek(0)
                raise RuntimeError(f"{script}: {_error_line(errors.read()) or 'it ended early'}")
            yield process
        finally:
            process.kill()
            process.communicate()


def _request_timing(process: subprocess.Popen[str]) -> float:
    assert process.stdin is not None
    process.stdin.write("go\n")
    process.stdin.flush()
    return float(_read_reply(process) or "nan")


def _read_reply(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()
