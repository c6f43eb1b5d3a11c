"""Runs in two processes with two devices each are measured, saved, resumed, stopped and killed.

As a script, this file runs one of the two processes.
"""

from __future__ import annotations

import functools
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import with_test_modules
from wording import says

pytestmark = pytest.mark.slow


NUM_PROCESSES = 2
NUM_WORKERS = 4
VARIANTS = {
    "local_sgd": {"period": 4},
    "delayed_sgd": {},
    "swarm_sgd": {},
    "gradient_tracking_sgd": {},
    "synchronous_sgd": {"optimizer": "adam", "own_optimizers": True},
}
"""One variant from each of five families, with optimiser states."""
MIXED_WORKERS = np.arange(60.0 * NUM_WORKERS * 3).reshape(60, NUM_WORKERS, 3) % 7


@functools.cache
def parts_of(name: str) -> dict[str, Any]:
    """Return a variant and its metrics, always the same objects, so that runs with the same devices share a program."""
    import optax

    from elastic_jax import algorithms, metrics, oracles

    def loss(params, center, key):
        noise = jax.random.normal(key, center.shape, center.dtype)
        return 0.5 * jnp.sum((params["w"] - center) ** 2) + 0.1 * jnp.vdot(noise, params["w"])

    given = dict(VARIANTS[name])
    if "optimizer" in given:
        given["optimizer"] = optax.adam(0.1)
    oracle = oracles.from_loss(loss, takes_key=True)
    return {
        "algorithm": algorithms.variant(name).build(oracle, num_workers=NUM_WORKERS, **given),
        "metrics": {"loss": metrics.loss(10), "bits": metrics.total_bits(20), "staleness": metrics.staleness(20)},
    }


def train(name: str, folder: Path | None, *, num_steps: int, data: Any = None, mesh: Any = None) -> Any:
    """Run a variant for a few steps on noisy quadratics, one per worker."""
    from elastic_jax import run

    with jax.numpy_dtype_promotion("standard"):  # optax's Adam needs it
        return run.run(
            **parts_of(name),
            params={"w": jnp.zeros(3)},
            data=jnp.asarray(MIXED_WORKERS[0]) if data is None else data,
            num_steps=num_steps,
            key=jax.random.key(1),
            mesh=mesh,
            run_dir=folder,
            checkpoint_every=folder and 20,
            progress=False,
        )


def take_part(process: int, port: int, task: str, place: Path) -> None:
    """Run one of the processes. It runs every variant and writes the results, or trains until it is stopped."""
    from elastic_jax import devices, processes
    from elastic_jax.run._storage import checkpointing

    jax.config.update("jax_num_cpu_devices", 2)
    jax.config.update("jax_enable_x64", True)
    processes.start(f"127.0.0.1:{port}", num_processes=NUM_PROCESSES, process=process)
    mesh = devices.make_mesh()
    if task == "for long":
        train("local_sgd", place / "long", num_steps=10**8, mesh=mesh)
    checkpointing.FEW_BYTES = 1  # so that states are saved and read as large ones are
    results: dict[str, Any] = {}
    for num_steps in range(20, 60 + 40 * process, 20):  # one process saves more often than the other
        train("local_sgd", place / f"own_{process}", num_steps=num_steps)
    results["each its own"] = seen(train("local_sgd", place / f"own_{process}", num_steps=100))
    own_mesh = jax.make_mesh((2,), mesh.axis_names, axis_types=mesh.axis_types, devices=jax.local_devices())
    train("local_sgd", place / f"on_own_devices_{process}", num_steps=100, mesh=own_mesh)
    results["own mesh"] = seen(train("local_sgd", place / f"on_own_devices_{process}", num_steps=110, mesh=own_mesh))
    for name in VARIANTS:
        train(name, place / name, num_steps=40, mesh=mesh)
        results[name] = seen(train(name, place / name, num_steps=60, mesh=mesh))
    half = slice(2 * process, 2 * process + 2)
    results["host-fed"] = seen(
        train("local_sgd", place / "fed", num_steps=60, data=iter(MIXED_WORKERS[:, half]), mesh=mesh)
    )
    with processes.spreading(mesh):  # since the state is small, each process computes it and the first one saves it
        results["small"] = seen(train("local_sgd", place / "small", num_steps=60))
    (place / f"{process}.pickle").write_bytes(pickle.dumps(results))


def seen(result: Any) -> dict[str, Any]:
    """Return the parts of a result that a process can access, as numpy arrays."""
    from elastic_jax import devices

    return {
        "params": jax.tree.map(np.asarray, result.params),
        "state": jax.tree.leaves(devices.gather(result.state)),
        "history": result.history,
    }


def launch(*command: Any, env: dict[str, str] | None = None, number: int = NUM_PROCESSES) -> list[subprocess.Popen]:
    """Start `command(process, port)` in several processes, with additional environment variables."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    return [
        subprocess.Popen(
            [str(part).format(process=process, port=port) for part in command],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=with_test_modules()
            | {"PYTHONFAULTHANDLER": "1"}
            | {name: value.format(process=process, port=port) for name, value in (env or {}).items()},
        )
        for process in range(number)
    ]


def ends(started: list[subprocess.Popen], *, timeout: float) -> list[tuple[int, str, str]]:
    """Return (status, stdout, stderr) of each process; fail with the stacks of all if one does not end in time."""
    try:
        outputs = [process.communicate(timeout=timeout) for process in started]
    except subprocess.TimeoutExpired:
        for process in started:
            process.send_signal(signal.SIGABRT)
        pytest.fail("\n\n".join([f"no end after {timeout} s", *(process.communicate()[1] for process in started)]))
    finally:
        for process in started:
            process.kill()
    return [(process.returncode, *output) for process, output in zip(started, outputs, strict=True)]


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder in which both processes have trained every variant and resumed it once."""
    found = tmp_path_factory.mktemp("runs")
    ended = ends(launch(sys.executable, __file__, "{process}", "{port}", "variants", found), timeout=500)
    assert [status for status, _, _ in ended] == [0, 0], ended
    return found


@pytest.mark.parametrize("name", [*VARIANTS, "host-fed", "each its own", "own mesh", "small"])
def test_both_processes_get_the_result_of_a_single_one(place, name):
    data = iter(MIXED_WORKERS) if name == "host-fed" else None
    num_steps = {"each its own": 100, "own mesh": 110}.get(name, 60)
    expected = seen(train(name if name in VARIANTS else "local_sgd", None, num_steps=num_steps, data=data))
    for process in range(NUM_PROCESSES):
        found = pickle.loads((place / f"{process}.pickle").read_bytes())[name]
        assert jax.tree.structure(found) == jax.tree.structure(expected)
        for one, other in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
            np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-12)


@pytest.mark.filterwarnings(r"ignore:.*continues.*other versions")
@pytest.mark.parametrize("process", range(NUM_PROCESSES))
@pytest.mark.parametrize("name", ["own", "on_own_devices"])
def test_a_run_of_a_single_process_can_be_read_anywhere(place, name, process, tmp_path):
    """Every process saves its own run, not only process 0."""
    folder = shutil.copytree(place / f"{name}_{process}", tmp_path / "copy")
    found = seen(train("local_sgd", folder, num_steps=120))
    expected = seen(train("local_sgd", None, num_steps=120))
    for one, other in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-12)


def test_one_process_resumes_the_run_of_two(place, tmp_path):
    """The checksums are compared, and the table of measurements has each row once."""
    folder = shutil.copytree(place / "delayed_sgd", tmp_path / "copy")
    with pytest.warns(UserWarning, match=r"4 -> 1 devices"):
        found = train("delayed_sgd", folder, num_steps=100)
    expected = train("delayed_sgd", None, num_steps=100)
    for one, other in zip(jax.tree.leaves(seen(found)), jax.tree.leaves(seen(expected)), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-12)
    rows = (folder / "metrics.csv").read_text().splitlines()
    assert len(rows) == len(set(rows))


def started_for_long(place: Path) -> list[subprocess.Popen]:
    """Start two processes that train, and return once they have saved a checkpoint."""
    started = launch(sys.executable, __file__, "{process}", "{port}", "for long", place)
    deadline = time.monotonic() + 300
    while not (place / "long" / "checkpoints" / "40").exists():
        assert time.monotonic() < deadline
        assert all(process.poll() is None for process in started)
        time.sleep(0.2)
    return started


def test_if_one_process_dies_the_other_ends_and_the_run_can_resume(tmp_path):
    started = started_for_long(tmp_path)
    started[1].kill()
    start = time.monotonic()
    (status, _, output), _ = ends(started, timeout=60)
    assert time.monotonic() - start < 60
    if status == -signal.SIGABRT:  # one of its devices waited for the failed process
        assert "another task died" in output
    else:
        assert status == 1
        last = output.strip().splitlines()[-1]
        assert says(last, "process 0 … aborting… communication")
        assert f"run_dir = {tmp_path / 'long'}" in last
    saved = max(int(path.name) for path in (tmp_path / "long" / "checkpoints").iterdir() if path.name.isdecimal())
    with pytest.warns(UserWarning, match="devices"):
        found = train("local_sgd", tmp_path / "long", num_steps=saved + 30)
    expected = train("local_sgd", None, num_steps=saved + 30)
    np.testing.assert_allclose(found.params["w"], expected.params["w"], rtol=1e-9)
    np.testing.assert_array_equal(found.history["loss"][0], expected.history["loss"][0])


def test_a_signal_to_one_stops_both_and_saves_the_same_step(tmp_path):
    started = started_for_long(tmp_path)
    os.kill(started[1].pid, signal.SIGTERM)
    ended = ends(started, timeout=60)
    assert says(ended[0][2], "another process … stopped")
    assert "SIGTERM after" in ended[1][2]
    steps = [output.rpartition(" after ")[2].partition(" ")[0] for _, _, output in ended]
    assert steps[0] == steps[1]
    assert (tmp_path / "long" / "checkpoints" / steps[0]).exists()


BY_HAND = ["--coordinator", "127.0.0.1:{port}", "--num-processes", "2", "--process", "{process}"]
SLURM = {
    "SLURM_JOB_ID": "1",
    "SLURM_STEP_NODELIST": "localhost",
    "SLURM_NTASKS": "2",
    "SLURM_PROCID": "{process}",
    "SLURM_LOCALID": "{process}",
    "JAX_COORDINATOR_PORT": "{port}",
    "JAX_COORDINATOR_BIND_ADDRESS": "127.0.0.1:{port}",
}


@pytest.mark.parametrize(("flags", "env"), [(BY_HAND, {}), (["--distributed"], SLURM)], ids=["by hand", "SLURM"])
def test_the_command_line_trains_in_two_processes(flags, env, tmp_path):
    """Only the first process prints and writes files."""
    train = ["train", "--algorithm", "local_sgd", "--problem", "quadratic", "--num-workers", "4", "--num-steps", "30"]
    files = ["--run-dir", tmp_path / "run", "--json", tmp_path / "r.json"]
    command = [sys.executable, "-c", "from elastic_jax import cli; cli.main()", *train, *files, *flags]
    ended = ends(launch(*command, env=env), timeout=300)
    assert [status for status, _, _ in ended] == [0, 0], ended
    assert "last step" in ended[0][1]
    assert "last step" not in ended[1][1]
    assert (tmp_path / "r.json").exists()


if __name__ == "__main__":
    take_part(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
