"""A process killed by SIGKILL at any moment only loses the steps since its last checkpoint."""

from __future__ import annotations

import contextlib
import csv
import json
import os
import random
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import orbax.checkpoint as ocp
import pytest
import test_run
from commands import with_test_modules
from trees import assert_same

from elastic_jax.algorithms import local_sgd

pytestmark = pytest.mark.slow


PATIENCE = 300
"""Seconds after which a process without progress counts as hanging."""


@contextlib.contextmanager
def started(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process that ends with the block, even after an error."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=with_test_modules())
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def finish(command: list[str]) -> None:
    """Run a command to its end and check that it succeeds."""
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=PATIENCE, env=with_test_modules()
    )
    assert done.returncode == 0, done.stderr


def wait_until(is_so: Callable[[], bool], process: subprocess.Popen[bytes]) -> None:
    """Wait until the condition holds or the process has ended."""
    begin = time.monotonic()
    while process.poll() is None and not is_so():
        assert time.monotonic() - begin < PATIENCE, "the process hangs"
        time.sleep(0.005)


def size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def newest(folder: Path) -> int:
    """Return the step of the last complete checkpoint, or 0."""
    return max((int(path.name) for path in folder.glob("[0-9]*") if path.name.isdigit()), default=0)


VICTIM = """
    import sys
    import jax
    jax.config.update("jax_enable_x64", True)
    sys.path.insert(0, sys.argv[1])
    import test_run
    result = test_run.start(
        test_run.build(test_run.local_sgd), 600, run_dir=sys.argv[2], checkpoint_every=10, chunk=5
    )
    test_run.np.save(sys.argv[3], result.params["w"])
"""


def test_a_run_survives_being_killed(tmp_path: Path) -> None:
    """After several kills at random moments, it has the parameters and metrics of an uninterrupted run."""
    folder, final, local = tmp_path / "run", tmp_path / "final.npy", test_run.build(local_sgd)
    command = [sys.executable, "-c", textwrap.dedent(VICTIM), str(Path(__file__).parent), str(folder), str(final)]
    moments = random.Random(os.getpid())
    reached = []
    for _ in range(3):
        before = size(folder / "metrics.csv")
        with started(command) as process:
            wait_until(lambda before=before: size(folder / "metrics.csv") != before, process)
            time.sleep(moments.uniform(0.0, 0.7))
        assert process.returncode in (0, -signal.SIGKILL), "the process ended for another reason"
        reached.append(newest(folder / "checkpoints"))
    finish(command)
    assert reached[0] < 600, "the process was killed too late"
    whole = test_run.start(local, 600)
    np.testing.assert_array_equal(np.load(final), whole.params["w"])
    again = test_run.start(local, 600, run_dir=folder)
    assert_same(again.history, whole.history)
    assert not list((folder / "checkpoints").glob("*tmp*"))


NUM_STEPS, EVERY = 1000, 50
MARK = 1234.5


def train(folder: Path) -> list[str]:
    """Return the command that starts and resumes a training run."""
    return [
        *(sys.executable, "-c", "from elastic_jax import cli; cli.main()"),
        *("train", "--algorithm", "local_sgd", "--problem", "quadratic"),
        *("--num-workers", "4", "--num-steps", str(NUM_STEPS), "--checkpoint-every", str(EVERY)),
        *("--set", "period=5", "--run-dir", str(folder / "run"), "--json", str(folder / "result.json")),
    ]


def test_a_training_survives_being_killed(tmp_path: Path) -> None:
    """After a kill and a restart, `elastic-jax train` ends with the same record and state, bit for bit.

    A run that started from scratch would, too. To exclude this, the test changes a stored measurement and finds the
    change in the result.
    """
    killed, left_in_peace = tmp_path / "killed", tmp_path / "left_in_peace"
    with started(train(killed)) as process:
        wait_until(lambda: newest(killed / "run" / "checkpoints") >= 2 * EVERY, process)
    assert process.returncode == -signal.SIGKILL, "the process ended before it was killed"
    assert 2 * EVERY <= newest(killed / "run" / "checkpoints") < NUM_STEPS
    assert not (killed / "result.json").exists()
    measured = mark(killed / "run" / "metrics.csv")

    finish(train(killed))
    finish(train(left_in_peace))
    found, expected = (json.loads((each / "result.json").read_text()) for each in (killed, left_in_peace))
    assert found["metrics"]["loss"]["values"][0] == MARK, "the training started from scratch"
    found["metrics"]["loss"]["values"][0] = measured
    assert found.pop("run_dir") != expected.pop("run_dir")
    assert found == expected
    assert last_state(killed) == last_state(left_in_peace)


def mark(path: Path) -> float:
    """Replace the first loss in a file of measurements and return the original value."""
    with path.open(newline="") as file:
        rows = list(csv.reader(file))
    index = next(index for index, row in enumerate(rows) if row[:3] == ["0", "0", "loss"])
    measured = float(rows[index][4])
    rows[index][4] = repr(MARK)
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(rows)
    return measured


def last_state(folder: Path) -> dict[str, Any]:
    """Return the bytes of every array in the checkpoint of the last step."""
    with ocp.StandardCheckpointer() as checkpointer:
        saved = checkpointer.restore(folder / "run" / "checkpoints" / str(NUM_STEPS) / "default")
    assert any("params" in name for name in saved)
    return {name: (str(leaf.dtype), leaf.shape, np.asarray(leaf).tobytes()) for name, leaf in saved.items()}
