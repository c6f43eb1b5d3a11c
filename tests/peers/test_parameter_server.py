"""A real parameter server of PyTorch processes is replayed to rounding, by the code in docs/examples."""

import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

pytestmark = pytest.mark.slow


pytest.importorskip("torch")

PAGE = Path(__file__).parents[2] / "docs/examples/replay.py"
JOB = PAGE.with_name("job.py").read_text(encoding="utf-8")
REPLAY, CHANGE = PAGE.read_text(encoding="utf-8").split("# Change the method.")
OPTIMIZERS = {
    "the page's momentum": None,
    "plain SGD": ("torch.optim.SGD(params, lr=0.1)", "optax.sgd(0.1)"),
    "Adam": ("torch.optim.Adam(params, lr=0.003)", "optax.adam(0.003)"),
}


def assigned(code, name, value):
    """Return the code with another value in its one assignment to a name."""
    changed, count = re.subn(rf"^{name} = .*$", f"{name} = {value}", code, flags=re.MULTILINE)
    assert count == 1
    return changed


def executed(code):
    variables = {}
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):  # as users have them
        exec(compile(code, PAGE, "exec"), variables)
    variables["job"].close()
    return variables


@pytest.fixture(scope="module", params=OPTIMIZERS)
def recorded(request, tmp_path_factory):
    """Run the job; return its folder, and the code that replays it."""
    folder, job, replay = tmp_path_factory.mktemp("job"), JOB, REPLAY
    if pair := OPTIMIZERS[request.param]:
        job = assigned(job, "make_optimizer", f"lambda params: {pair[0]}")
        replay = assigned(replay, "optimizer", pair[1])
    (folder / "job.py").write_text(job, encoding="utf-8")
    loopback = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    subprocess.run([sys.executable, "job.py"], cwd=folder, env=os.environ | loopback, check=True, timeout=600)
    return folder, replay


def arrivals(folder):
    return np.genfromtxt(folder / "arrivals.csv", delimiter=",", names=True)


def with_log(recorded, log, folder):
    """Replay the job from another log, and return the largest difference."""
    path = folder / "changed.csv"
    np.savetxt(path, log.tolist(), fmt="%.9g", delimiter=",", header=",".join(log.dtype.names), comments="")
    code = assigned(recorded[1], "schedule", f"schedules.from_csv({str(path)!r}, num_workers=3)")
    return executed(code)["difference"]


@pytest.fixture(autouse=True)
def in_its_folder(recorded, monkeypatch):
    monkeypatch.chdir(recorded[0])


def test_the_replay_has_the_parameters_of_the_job_in_every_step(recorded):
    log, page = arrivals(recorded[0]), executed(recorded[1])
    assert page["replayed"].shape == (300, 2410)
    assert page["difference"] < 1e-12
    # the job was asynchronous, and went somewhere
    assert set(log["worker"]) == {0, 1, 2}
    assert len(set(np.arange(300) - log["read"])) > 3
    assert np.abs(page["replayed"][-1] - page["replayed"][0]).max() > 0.1


def test_reads_follow_from_the_order_of_arrivals(recorded, tmp_path):
    assert with_log(recorded, arrivals(recorded[0])[["seconds", "worker"]], tmp_path) < 1e-12


@pytest.mark.parametrize("steps", [slice(None), slice(150, 151)], ids=["all", "one"])
def test_staleness_that_is_off_by_one_is_noticed(recorded, steps, tmp_path):
    log = arrivals(recorded[0])
    log["read"][steps] = np.abs(log["read"][steps] - 1).clip(max=np.arange(300)[steps])
    difference = with_log(recorded, log, tmp_path)
    assert difference > 1e-6


def test_other_methods_train_on_the_same_arrivals(recorded):
    page = executed(recorded[1] + CHANGE)
    np.testing.assert_array_less(list(page["losses"].values()), np.log(10) / 2)  # half the loss of a guess
    assert page["losses"]["shorter steps if late"] != page["losses"]["as recorded"]
