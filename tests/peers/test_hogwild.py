"""Real runs of PyTorch processes without locks are checked, as docs/recorded_runs.md records them."""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from elastic_jax import cli

pytestmark = pytest.mark.slow


pytest.importorskip("torch")

EXAMPLES = Path(__file__).parents[2] / "docs/examples"
CODE = (EXAMPLES / "hogwild.py").read_text(encoding="utf-8")


def recording(code, folder):
    (folder / "hogwild.py").write_text(code, encoding="utf-8")
    subprocess.run([sys.executable, "hogwild.py"], cwd=folder, check=True, timeout=600)
    with np.load(folder / "hogwild.npz") as saved:
        return dict(saved)


def checked(run, folder):
    """Return the exit status of the command, {id: verdict}, and its warnings."""
    np.savez(folder / "run.npz", **run)
    with pytest.raises(SystemExit) as stopped:
        cli.main(["check", str(folder / "run.npz"), "--json", str(folder / "run.json")])
    written = json.loads((folder / "run.json").read_text(encoding="utf-8"))
    return stopped.value.code, {each["id"]: each["verdict"] for each in written["statements"]}, written["warnings"]


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    return recording(CODE, tmp_path_factory.mktemp("hogwild"))


def test_a_sound_run_holds(sound, tmp_path):
    assert sound["overlapped_writes"].any()
    status, verdicts, _ = checked(sound, tmp_path)
    assert verdicts == dict.fromkeys(("EC:I1", "EC:I6", "EC:P5", "EC:E3"), "holds")
    assert status == 0


def test_without_the_overlaps_the_cause_is_named(sound, tmp_path):
    run = {name: value for name, value in sound.items() if name not in ("overlapped_writes", "write_collided")}
    status, verdicts, (warning,) = checked(run, tmp_path)
    assert (status, verdicts["EC:I2"]) == (1, "violated")
    assert "without locks" in warning


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ("memory.add_(update)", "memory.copy_(view.detach() + update)"),
        ("view = memory.clone()", "view = memory.clone() if row % 2 == 0 else view.detach()"),
    ],
    ids=["writes erase those since the read", "every other read is an old copy"],
)
def test_a_wrong_program_is_violated(right, wrong, tmp_path):
    assert CODE.count(right) == 1
    status, verdicts, _ = checked(recording(CODE.replace(right, wrong), tmp_path), tmp_path)
    assert (status, verdicts["EC:I6"]) == (1, "violated")


def test_the_example_with_stale_reads_holds(tmp_path, monkeypatch):
    """Its reads are whole, so it needs no overlaps."""
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(EXAMPLES / "stale_reads.py"))
    with np.load("run.npz") as saved:
        run = dict(saved)
    assert checked(run, tmp_path) == (0, dict.fromkeys(("EC:I1", "EC:I2", "EC:E2"), "holds"), [])
