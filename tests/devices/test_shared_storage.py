"""A process finds the files of another one on NFS. As a script, this file runs one of two processes."""

import errno
import io
import json
import os
import sys
import threading
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import jax
import numpy as np
import pytest
from test_runs_in_processes import ends, launch, train

from elastic_jax import algorithms, metrics, oracles, processes, run
from elastic_jax._io import files
from elastic_jax.cli.reproduce import Reproduce
from elastic_jax.run._storage import checkpointing, measurements
from experiments.parts import record

pytestmark = pytest.mark.slow


def imitate_nfs(patch, root):
    """Keep a name under `root` missing once it was not found, until its folder is listed."""
    missing = set()

    def looking(function):
        def call(path, *args, **options):
            place = Path() if isinstance(path, int) else Path(os.path.realpath(path))
            # Orbax polls for this folder until the client's memory expires, which it never does here
            if place.is_relative_to(root) and "array_metadatas" not in place.parts:
                parts = [*reversed(place.parents), place]
                missing.update([part for part in parts if not os.access(part, os.F_OK)][:1])
                if missing.intersection(parts):
                    raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
            return function(path, *args, **options)

        return call

    def listing(function):
        def call(path="."):
            place = Path() if isinstance(path, int) else Path(os.path.realpath(path))
            missing.difference_update([name for name in list(missing) if name.parent == place])
            return function(path)

        return looking(call)

    patch.setattr(os, "stat", looking(os.stat))
    patch.setattr(io, "open", looking(io.open))
    for name in ("listdir", "scandir"):
        patch.setattr(os, name, listing(getattr(os, name)))


@pytest.mark.parametrize("depth", range(3))
def test_a_name_that_was_missing_is_found_at_once(depth, tmp_path, monkeypatch):
    path = tmp_path.joinpath(*["new"] * (1 + depth))
    imitate_nfs(monkeypatch, tmp_path)
    assert not files.is_visible(path)
    path.mkdir(parents=True)
    assert not path.exists()
    assert files.is_visible(path)


def test_a_late_file_is_awaited_for_a_bounded_time(tmp_path, monkeypatch):
    threading.Timer(0.05, (tmp_path / "late").touch).start()
    assert files.is_visible(tmp_path / "late", wait=True)
    monkeypatch.setattr(files, "SHARING_SECONDS", 0.05)
    assert not files.is_visible(tmp_path / "never", wait=True)


def test_two_writers_with_the_same_process_id_do_not_collide(tmp_path):
    def interrupted(draft):
        draft.write_bytes(b"first")
        files.write_shared(tmp_path / "tokens", lambda other: other.write_bytes(b"second"))

    files.write_shared(tmp_path / "tokens", interrupted)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"first"]


def test_measurements_are_read_again_if_they_are_replaced_meanwhile(tmp_path, monkeypatch):
    def stale(*_, **__):
        monkeypatch.undo()
        raise OSError(errno.ESTALE, "Stale file handle")

    (path := tmp_path / "metrics.csv").write_bytes(b"step,seed,metric,entry,value\n0,0,loss,0,2.5\n")
    history = measurements.History(
        [("loss", metrics.loss(1))], {"loss": np.zeros(())}, num_seeds=None, path=path, writes=False
    )
    monkeypatch.setattr(measurements, "read", stale)
    history.load(1, 0)
    assert history.read()["loss"][1].tolist() == [2.5]


def test_the_newest_checkpoint_of_process_0_is_awaited(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "writes", lambda _: False)
    monkeypatch.setattr(processes, "exchange", lambda *_: np.array([[20], [-1]]))
    threading.Timer(0.5, (tmp_path / "20").mkdir).start()
    checkpointing.Checkpoints(tmp_path)
    assert (tmp_path / "20").exists()


@dataclass
class Config:
    rule: str = field(default="new", metadata={record.FORMERLY: "old"})


def take_part(process, port, root):
    """Start and resume a run, a sweep and two experiments; process 1 is a client of NFS."""
    flags = Reproduce(coordinator=f"127.0.0.1:{port}", num_processes=2, process=process)
    with flags.joined():
        mesh = flags.mesh()
        if process:
            imitate_nfs(pytest.MonkeyPatch(), root)
        for name, rule in (("new/experiment", "new"), ("older", "old")):
            assert not (root / name / "pieces").exists()
            processes.exchange(mesh, (0,))
            with flags.shared(root / name) as folder:
                assert record.open_folder(folder, Config(), size="smoke").rule == rule
                assert record.kept(folder, "piece", lambda: {"x": np.ones(())}) == {"x": 1}
        assert not (root / "runs").exists()
        processes.exchange(mesh, (0,))
        for num_steps in (20, 40):
            steps, _ = train("local_sgd", root / "runs/first", num_steps=num_steps, mesh=mesh).history["loss"]
            assert steps.tolist() == [*range(0, num_steps, 10), num_steps - 1]
        build = partial(algorithms.local_sgd.build, oracles.from_loss(lambda x, y: (x - y) ** 2), num_workers=2)
        options = {"num_steps": 4, "key": jax.random.key(0), "mesh": mesh, "run_dir": root / "sweep", "progress": False}
        for sizes in ([0.1, 0.2], [0.1, 0.2, 0.3]):
            run.sweep(build, 0.0, np.ones(2, np.float32), over={"step_size": sizes}, **options)


def test_runs_and_experiments_start_and_resume_on_nfs(tmp_path):
    (tmp_path / "older").mkdir()
    (tmp_path / "older/config.json").write_text(json.dumps({"size": "smoke"}), encoding="utf-8")
    ended = ends(launch(sys.executable, __file__, "{process}", "{port}", tmp_path), timeout=300)
    assert [status for status, _, _ in ended] == [0, 0], "\n".join(errors for _, _, errors in ended)


if __name__ == "__main__":
    try:
        take_part(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
    except Exception:
        processes.abort_at_exit()
        raise
