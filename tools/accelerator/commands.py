"""The jobs that type what a user types, each command in a new process."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools.accelerator import job, pack
from tools.accelerator.findings import Finding

RESUMED = {
    "ResNet": "--problem resnet --problem-set depth=8 is_bfloat16=True",
    "language model": "--problem language_model",
}
"""{model: its flags}. The gradients of filters and of embeddings may be summed in any order on a GPU."""
KEPT = ("answer.json", "table.md", "table.tex", "figure.png", "points.csv")
"""Files of an experiment that go into the archive."""


def elastic_jax(words: str, folder: Path, environment: Mapping[str, str] = {}) -> subprocess.CompletedProcess[str]:
    """Run `elastic-jax WORDS` in a folder, with the caches that a new user has there."""
    inherited = {name: value for name, value in os.environ.items() if name != "JAX_COMPILATION_CACHE_DIR"}
    ran = subprocess.run(
        [sys.executable, "-m", "elastic_jax.cli", *shlex.split(words)],
        cwd=folder,
        env={**inherited, "XDG_CACHE_HOME": str(folder / "cache"), **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        check=False,
    )
    print(f"$ elastic-jax {words}\n{ran.stdout}")
    return ran


def first_of_readme() -> Iterator[Finding]:
    """Run the first command of the README."""
    words = re.findall(r"^elastic-jax (.*)", (pack.ROOT / "README.md").read_text(encoding="utf-8"), re.MULTILINE)[0]
    with tempfile.TemporaryDirectory() as folder:
        yield Finding(f"elastic-jax {words}", elastic_jax(words, Path(folder)).returncode, "as exit status", 0)


def resume(model: str, xla_flags: str, limit: float | None) -> Iterator[Finding]:
    """Count the parameters that differ between a run and one that was stopped and resumed.

    Each of the three processes compiles for itself, as after a move to another machine.
    """
    all_flags = f"{os.getenv('XLA_FLAGS', '')} {xla_flags}".strip()
    environment = {"JAX_ENABLE_COMPILATION_CACHE": "false", "XLA_FLAGS": all_flags}
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor() as threads:
        folder = Path(name)

        def train(run_dir: str, *lengths: int) -> None:
            for length in lengths:
                words = f"train --algorithm local_sgd --num-workers 4 {RESUMED[model]} --num-steps {length}"
                elastic_jax(f"{words} --run-dir {run_dir}", folder, environment).check_returncode()

        for future in [threads.submit(train, "whole", 20), threads.submit(train, "resumed", 10, 20)]:
            future.result()
        yield Finding(model, count_different(folder / "whole", folder / "resumed"), "numbers differ", limit)


def count_different(*run_dirs: Path) -> int:
    """Count the final parameters of two runs whose bits differ."""
    import jax
    import numpy as np

    from elastic_jax import run

    pairs = zip(*(jax.tree.leaves(run.load_params(folder)) for folder in run_dirs), strict=True)
    return sum(int(np.sum(np.asarray(a).view(np.uint32) != np.asarray(b).view(np.uint32))) for a, b in pairs)


def reproduce(name: str, size: str, seconds: float, flags: str = "", num_jobs: int = 1) -> Iterator[Finding]:
    """Run an experiment alone on the machine, for at most `seconds`, and keep its results.

    `num_jobs` processes share its folder and the device, so that they compile side by side.
    """
    words = f"reproduce {name} --size {size} {flags}".strip()
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(num_jobs) as threads:
        with job.alone(seconds):
            start = time.perf_counter()
            futures = [threads.submit(elastic_jax, f"{words} --run-dir run", Path(folder)) for _ in range(num_jobs)]
            status = max(abs(future.result().returncode) for future in futures)
            minutes = (time.perf_counter() - start) / 60
        files = [path for file in KEPT if (path := Path(folder, "run", file)).exists()]
        if own := job.folder():
            (own / job.KEPT).mkdir()
            for path in files:
                shutil.copy(path, own / job.KEPT)
    yield Finding(f"elastic-jax {words}", status, "as exit status", 0, is_error=not files)
    yield Finding("from start to exit", minutes, "minutes", note=f"{num_jobs} jobs" if num_jobs > 1 else "")


def recorded_job() -> Iterator[Finding]:
    """Watch local SGD in PyTorch on the device, and have `check` describe it."""
    from tools.accelerator.rivals import watched

    with tempfile.TemporaryDirectory() as folder:
        watched.train(Path(folder, "run"))
        ran = elastic_jax("check run", Path(folder))
    is_right = ran.returncode == 0 and watched.DESCRIPTION in " ".join(ran.stdout.split())
    yield Finding("the description of a watched job", int(not is_right), "wrong", 0)
