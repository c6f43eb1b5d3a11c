"""Runs cope with what surrounds an accelerator: buckets, plugins, NCCL and schedulers.

All of these are imitated.
"""

import errno
import os
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import filelock
import jax
import numpy as np
import optax
import pytest
from commands import exit_status

from elastic_jax import algorithms, devices, oracles, processes, run
from elastic_jax._engine import jax_internals
from elastic_jax._io import files
from elastic_jax.run import _peers
from elastic_jax.run._scratch import Scratch
from elastic_jax.run._storage import changes, optimizer_trials, run_records
from elastic_jax.run._storage.checkpointing import Checkpoints
from experiments.parts import jobs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]


def train(run_dir, num_steps=2, optimizer=None, **options):
    oracle = oracles.from_loss(lambda x, row: ((x["w"] - row) ** 2).sum())
    sgd = algorithms.synchronous_sgd.build(
        oracle, num_workers=2, optimizer=optimizer or optax.sgd(0.1), own_optimizers=True
    )
    params = {"w": np.eye(2, dtype=np.float32)}
    return run.run(sgd, params, 2 * params["w"], num_steps=num_steps, key=jax.random.key(0), run_dir=run_dir, **options)


def mount_flat_bucket(monkeypatch):
    def refuse_folders(rename, source, target):
        if os.path.isdir(source) and os.listdir(source):
            raise OSError(errno.EMFILE, "Too many open files", str(source))
        rename(source, target)

    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, partial(refuse_folders, getattr(os, name)))


def test_a_bucket_that_cannot_rename_is_refused_before_the_first_step(tmp_path, monkeypatch):
    mount_flat_bucket(monkeypatch)
    with pytest.raises(OSError, match=r"Too many open files.*--rename-dir-limit"):
        train(tmp_path, watch=lambda *_: pytest.fail("it has trained"))
    assert not list((tmp_path / "checkpoints").iterdir())


def test_runs_that_need_not_save_only_warn_of_such_a_bucket(tmp_path, monkeypatch):
    train(tmp_path / "finished")
    mount_flat_bucket(monkeypatch)
    for folder in (tmp_path / "finished", Scratch(tmp_path / "short", 6000)):
        with pytest.warns(UserWarning, match="cannot rename"):
            assert train(folder).num_steps == 2


def test_a_failed_checkpoint_gives_its_reason(tmp_path, monkeypatch):
    mount_flat_bucket(monkeypatch)
    with pytest.raises(OSError, match=r"Too many open files$"), Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, {"x": jax.numpy.ones(2)})


def test_the_advised_mount_can_rename():
    with pytest.raises(ValueError, match="gcsfuse --rename-dir-limit") as refusal:
        train("s3://bucket/run")
    assert "mount-s3" not in str(refusal.value)


@pytest.mark.parametrize("start", [train, jobs.warn_of_weak_locks])
def test_fuse_mounts_are_named_unless_they_are_local_disks(start, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "MOUNTS", tmp_path / "mounts", raising=False)
    mounts = f"disk / ext4 rw 0 0\nname {tmp_path} {{}} rw 0 0\n"
    for kind in ("fuse.gcsfuse", "fuse.rclone", "fuse"):
        files.MOUNTS.write_text(mounts.format(kind))
        with pytest.warns(UserWarning, match=f"mounted with {kind},"):
            start(tmp_path)
    for kind in ("fuseblk", "fuse.fuse-overlayfs"):
        files.MOUNTS.write_text(mounts.format(kind))
        start(tmp_path)


AUTOTUNING = """
import contextlib
from elastic_jax import cli
with contextlib.suppress(SystemExit):
    cli.main(["list"])
from jax._src import compiler
options = compiler.get_compile_options(1, 1)
build = options.executable_build_options
print(bool(build.debug_options.xla_gpu_per_fusion_autotune_cache_dir))
"""


def test_one_command_at_a_time_keeps_its_autotuning(tmp_path):
    inherited = {name: value for name, value in os.environ.items() if "CACHE" not in name}

    def keeps(**variables):
        environment = inherited | {"XDG_CACHE_HOME": str(tmp_path), **variables}
        return subprocess.check_output([sys.executable, "-c", AUTOTUNING], env=environment, text=True).endswith(
            "True\n"
        )

    assert keeps()
    assert not keeps(SLURM_JOB_ID="1")
    assert not keeps(JAX_COMPILATION_CACHE_DIR=str(tmp_path / "own"))
    [folder] = filter(Path.is_dir, tmp_path.glob("elastic_jax/compiled/*"))
    with filelock.FileLock(f"{folder}.autotuning"):
        assert not keeps()
        assert keeps(JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES="all")


def test_two_cuda_plugins_are_named(tmp_path, monkeypatch):
    def install(name):
        (tmp_path / name / f"jax_{name}_pjrt-1.dist-info").mkdir(parents=True)
        monkeypatch.syspath_prepend(tmp_path / name)

    install("cuda13")
    assert exit_status("list") == 0
    install("cuda12")
    with pytest.warns(UserWarning, match="pip uninstall jax-cuda12-plugin jax-cuda12-pjrt"):
        assert exit_status("list") == 0


def test_reproduce_names_its_device_and_warns_of_size_paper_on_a_cpu(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("ELASTIC_JAX_DATA", str(tmp_path / "no data"))  # so that each command ends before it trains
    reproduce = partial(exit_status, "reproduce", "how_many_to_wait_for", "--run-dir", tmp_path, "--size")
    reproduce("small")
    assert " x cpu" in capsys.readouterr().out
    with pytest.warns(UserWarning, match="only the CPU"):
        reproduce("paper")
    reproduce("paper", "--status")
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    reproduce("paper")


@pytest.mark.parametrize("separator", [" ", "\n"])
def test_an_error_of_nccl_keeps_its_cause(separator, monkeypatch):
    monkeypatch.setattr(processes, "num_in", lambda _: 2)
    monkeypatch.setattr(processes, "abort_at_exit", lambda: None)
    with (
        pytest.raises(processes.PeerLostError, match=r"communication failed.*out of memory"),
        _peers.together(None, None),
    ):
        raise RuntimeError(f"NCCL operation {'x' * 300} failed.{separator}Last log entry: 'out of memory'")


def round_products(monkeypatch):
    """Change trial updates by 2 %, unless full precision is asked for."""
    exact = optimizer_trials._weighted_sum
    monkeypatch.setattr(
        optimizer_trials,
        "_weighted_sum",
        lambda updates: exact(updates) * (1 if jax.config.jax_default_matmul_precision == "highest" else 1.02),
    )


@pytest.mark.parametrize(
    ("is_old", "is_moved", "is_upgraded"), [(False, True, True), (True, True, False), (True, False, True)]
)
def test_muon_resumes_however_the_device_rounds(is_old, is_moved, is_upgraded, tmp_path, monkeypatch):
    """An old record has trials only in the default precision."""

    def old_probe(value, params):
        record = optimizer_trials.probe_optimizer(value, params=params)
        return record and {name: entry for name, entry in record.items() if name != "trial_of_products"}

    with monkeypatch.context() as first:
        round_products(first if is_moved else monkeypatch)
        if is_old:
            first.setattr(run_records, "probe_optimizer", old_probe)
        if is_upgraded:
            first.setattr(changes, "_sources_checksum", lambda: "earlier")
        train(tmp_path, 2, optax.contrib.muon(0.02))
    with pytest.raises(run.ConfigMismatch):
        train(tmp_path, 4, optax.contrib.muon(0.0201))
    assert train(tmp_path, 4, optax.contrib.muon(0.02)).num_steps == 4


SIGNALLED = """
import signal, sys
from elastic_jax import processes
signal.signal(signal.SIGTERM, eval(sys.argv[2]))
processes.start(sys.argv[1], num_processes=1, process=0)
signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.parametrize(("handler", "status"), [("signal.SIG_DFL", -signal.SIGTERM), ("lambda *_: sys.exit(7)", 7)])
def test_sigterm_keeps_its_handler_after_connecting(handler, status):
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_LOCAL_DEVICE_IDS": "0"}  # no search for a cluster
    assert subprocess.call([sys.executable, "-c", SIGNALLED, address, handler], env=environment, timeout=120) == status


def test_a_job_without_srun_is_told_to_use_it(monkeypatch):
    def find_nothing(*_, **__):
        raise ValueError("coordinator_address should be defined.")

    monkeypatch.setattr(jax.distributed, "initialize", find_nothing)
    with pytest.raises(ValueError, match="srun before"):
        processes.start()


def test_a_mesh_does_not_need_the_private_module_of_the_cache(monkeypatch):
    monkeypatch.delattr("jax._src.compilation_cache")
    monkeypatch.setitem(sys.modules, "jax._src.compilation_cache", None)
    monkeypatch.setattr(devices, "compile_collectives_again", jax_internals.compile_collectives_again.__wrapped__)
    assert devices.make_mesh(2).size == 2
