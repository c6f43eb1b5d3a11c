"""Four processes with one device each train on a 2 x 2 mesh, are killed, and resume with other layouts.

As a script, this file runs one of the processes. Its task "store" made `stored/format_3.tar.xz` with commit 2d69dc76.
"""

import functools
import json
import os
import pickle
import shutil
import signal
import sys
import tarfile
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from archives import AS_DATA
from test_runs_in_processes import ends, launch
from trees import assert_close
from wording import says

from elastic_jax import devices, metrics, oracles, processes, run
from elastic_jax.algorithms import outer_optimizer_sgd
from elastic_jax.run._storage.checkpointing import Checkpoints

ROUNDING = {"rtol": 1e-9, "atol": 1e-12}
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings(r"ignore:.*continues.*other versions")]
NUM_PROCESSES = NUM_WORKERS = 4
END = 10
DRAW = np.random.default_rng(0)
PARAMS = {"wide": DRAW.normal(size=(32, 128)) / 6, "tall": DRAW.normal(size=(128, 32)) / 11, "bias": np.zeros(32)}
LARGE = PARAMS | {"unused": DRAW.normal(size=(512, 512))}
BATCHES = DRAW.normal(size=(END, NUM_WORKERS, 4, 32))
METRICS = {"loss": metrics.loss(2)}
LAYOUTS = {"4 x 1": 1, "1 x 4": 4}
STORED = "outer_optimizer_sgd"


def loss(params, batch):
    return jnp.mean((jnp.tanh(batch @ params["wide"]) @ params["tall"] + params["bias"][None] - batch) ** 2)


@functools.cache
def oracle_on(mesh):
    return oracles.from_loss(loss, mesh=mesh)


def build(mesh, step_size=0.1):
    optimizer = optax.sgd(step_size, momentum=0.9)
    return outer_optimizer_sgd.build(oracle_on(mesh), num_workers=NUM_WORKERS, optimizer=optimizer, period=2)


algorithm_on = functools.cache(build)


def train(mesh=None, params=PARAMS, data=BATCHES[0], num_steps=END, **more):
    given = {"key": jax.random.key(1), "metrics": METRICS, "mesh": mesh, "progress": False, "check": "every_step"}
    with jax.numpy_dtype_promotion("standard"):
        return run.run(algorithm_on(mesh), params, data, num_steps=num_steps, **given, **more)


def sweep(mesh=None, **more):
    given = {"over": {"step_size": [0.1, 0.3]}, "key": jax.random.key(1), "metrics": METRICS, "progress": False}
    with jax.numpy_dtype_promotion("standard"):
        return run.sweep(functools.partial(build, mesh), PARAMS, BATCHES[0], num_steps=END, mesh=mesh, **given, **more)


def resume_stored(folder, mesh=None, num_steps=20):
    import stored_runs  # it starts JAX

    with jax.enable_x64(False), jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        return stored_runs.start(STORED, num_steps, folder, mesh=mesh)


def seen(result):
    return devices.gather((result.params, getattr(result, "state", None), result.history))


def outcome(function, *given, **more):
    """Return the numbers of a run and its warnings about checkpoints, or its error."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            numbers = seen(function(*given, **more))
        except ValueError as error:
            return str(error)
    return numbers, [str(each.message) for each in caught if each.category is RuntimeWarning]


def begin(place):
    """Try what a run can do on the 2 x 2 mesh, then train until this process is killed."""
    mesh = devices.make_mesh(devices_per_worker=2)
    own = devices.own_workers(NUM_WORKERS, mesh)
    train(mesh, data=iter(BATCHES[:, own]), num_steps=3, run_dir=place / "fed")
    train(mesh, num_steps=3, seeds=2, run_dir=place / "seeds")
    large = train(mesh, devices.place(LARGE, mesh), num_steps=3, run_dir=place / "large")
    with Checkpoints(place / f"keys_{jax.process_index()}") as checkpoints:  # of this process alone
        checkpoints.save(1, {"key": jax.random.key(jax.process_index())})
        key = checkpoints.restore({"key": jax.random.key(9)})[1]["key"]
    found = {
        "own": own,
        "key": (str(key.dtype), jax.random.key_data(key).tolist()),
        "host-fed": outcome(train, mesh, data=iter(BATCHES[:, own]), run_dir=place / "fed"),
        "other rows": outcome(train, mesh, data=iter(BATCHES[:, own] + jax.process_index())),
        "seeds": outcome(train, mesh, seeds=2, run_dir=place / "seeds"),
        "sweep": outcome(sweep, mesh, run_dir=place / "sweep"),
        "pieces": [leaf.addressable_data(0).shape for leaf in (large.params["unused"], train(mesh).params["wide"])],
    }
    (place / f"begin_{jax.process_index()}.pickle").write_bytes(pickle.dumps(found))

    def die(num_steps, _):
        if num_steps == 8:
            os.kill(os.getpid(), signal.SIGKILL)

    train(mesh, run_dir=place / "killed", checkpoint_every=3, chunk=1, watch=die)


def go_on(place):
    """Resume each folder on another mesh than it was saved on."""
    meshes = {size: devices.make_mesh(devices_per_worker=size) for size in (1, 2, 4)}
    found = {name: outcome(train, meshes[size], run_dir=place / name) for name, size in LAYOUTS.items()}
    found |= {
        "of one process": outcome(train, meshes[2], run_dir=place / "of one process"),
        "damaged": outcome(train, meshes[4], run_dir=place / "damaged"),
        "format 3": outcome(resume_stored, place / "format 3", meshes[2]),
        "damaged format 3": outcome(resume_stored, place / "damaged format 3", meshes[2]),
        "other rows": outcome(train, meshes[4], data=iter(BATCHES + jax.process_index())),
    }
    (place / f"go_on_{jax.process_index()}.pickle").write_bytes(pickle.dumps(found))


def store(place):
    resume_stored(place / STORED, devices.make_mesh(), num_steps=12)


def in_processes(task, place):
    """Return the exit status and output of each process, and what it has found."""
    command = (sys.executable, __file__, "{process}", "{port}", task, place)
    ended = ends(launch(*command, number=NUM_PROCESSES), timeout=500)
    files = [place / f"{task}_{process}.pickle" for process in range(NUM_PROCESSES)]
    assert all(file.exists() for file in files), [output[-3000:] for _, _, output in ended]
    return ended, [pickle.loads(file.read_bytes()) for file in files]


def damage(folder):
    """Change the last bit of one number in the newest checkpoint, in a way that its storage does not notice."""
    import orbax.checkpoint as ocp

    path = max(folder.glob("checkpoints/*/default"), key=lambda path: int(path.parent.name))
    with ocp.PyTreeCheckpointer() as checkpointer:
        as_numpy = dict.fromkeys(checkpointer.metadata(path).item_metadata.tree, ocp.RestoreArgs(np.ndarray))
        leaves = checkpointer.restore(path, restore_args=as_numpy)
        name = max(leaves, key=lambda name: leaves[name].size)
        leaves[name].reshape(-1)[-1] = np.nextafter(leaves[name].flat[-1], leaves[name].dtype.type(np.inf))
        checkpointer.save(path, leaves, force=True)


def unpack(folder):
    with tarfile.open(Path(__file__).parents[1] / "stored" / "format_3.tar.xz") as archive:
        archive.extractall(folder.parent, **AS_DATA)
    return (folder.parent / STORED).rename(folder)


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def begun(place):
    ended, found = in_processes("begin", place)
    assert -signal.SIGKILL in [status for status, _, _ in ended], ended
    assert (place / "killed" / "checkpoints" / "3").exists()
    return found


@pytest.fixture(scope="module")
def resumed(place, begun):
    for name in (*LAYOUTS, "damaged"):
        shutil.copytree(place / "killed", place / name)
    train(num_steps=7, run_dir=place / "damaged")
    damage(place / "damaged")
    train(num_steps=3, run_dir=place / "of one process")
    unpack(place / "format 3")
    damage(unpack(place / "damaged format 3"))
    return in_processes("go_on", place)[1]  # their status is 1, since one of the runs fails


ON_ONE_DEVICE = {"host-fed": lambda: train(data=iter(BATCHES)), "seeds": lambda: train(seeds=2), "sweep": sweep}


@pytest.mark.parametrize("name", ON_ONE_DEVICE)
def test_two_axes_give_the_trajectory_of_one_device(begun, name):
    expected = outcome(ON_ONE_DEVICE[name])
    for found in begun:
        assert_close(found[name], expected, **ROUNDING)


def test_processes_that_share_a_worker_pass_the_same_rows(begun, resumed):
    assert [found["own"] for found in begun] == [[0, 1], [0, 1], [2, 3], [2, 3]]
    for found in (*begun, *resumed):
        assert found["other rows"].startswith("data, batch 0 differs")


def test_only_small_parameters_are_gathered(begun):
    assert [found["pieces"] for found in begun] == [[(256, 512), (32, 128)]] * NUM_PROCESSES


def test_a_process_restores_its_own_keys(begun):
    assert [found["key"] for found in begun] == [("key<fry>", [0, process]) for process in range(NUM_PROCESSES)]


def test_parameters_that_were_split_over_processes_are_recognised_on_the_host(begun, place, tmp_path):
    folder = shutil.copytree(place / "large", tmp_path / "copy")
    assert json.loads((folder / "config.json").read_text())["run"]["devices_per_worker"] == 2
    with pytest.raises(run.ConfigMismatch, match="unused"):
        train(params=LARGE | {"unused": LARGE["unused"][::-1]}, run_dir=folder)
    with pytest.warns(UserWarning, match="4 -> 1 devices, 2 -> 1 "):
        found = train(params=LARGE, run_dir=folder)
    assert_close(seen(found), seen(train(params=LARGE)), **ROUNDING)


@pytest.mark.parametrize("name", [*LAYOUTS, "of one process"])
def test_a_run_resumes_with_another_layout(resumed, name):
    for found in resumed:
        assert_close(found[name], outcome(train), **ROUNDING)


def test_one_process_resumes_the_killed_run(begun, place, tmp_path):
    assert_close(
        outcome(train, run_dir=shutil.copytree(place / "killed", tmp_path / "copy")), outcome(train), **ROUNDING
    )


def test_one_changed_bit_is_noticed_with_another_layout(resumed):
    for found in resumed:
        numbers, (warning,) = found["damaged"]
        assert warning.startswith("checkpoint 7 cannot be read")
        assert "what was saved" in warning
        assert_close(numbers, seen(train()), **ROUNDING)


def test_checkpoints_of_format_3_are_read_and_checked(resumed, tmp_path):
    damage(damaged := unpack(tmp_path / "damaged"))
    assert json.loads((damaged / "checkpoints/12/_CHECKPOINT_METADATA").read_text())["custom_metadata"]["format"] == 3
    here = {"format 3": outcome(resume_stored, unpack(tmp_path / "intact"))}
    here["damaged format 3"] = outcome(resume_stored, damaged)
    for found in (*resumed, here):
        assert_close(found["format 3"], outcome(resume_stored, None), rtol=1e-4, atol=1e-5)
        assert says(found["damaged format 3"], "none … checkpoints [12]")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    processes.start(f"127.0.0.1:{sys.argv[2]}", num_processes=NUM_PROCESSES, process=int(sys.argv[1]))
    {"begin": begin, "go_on": go_on, "store": store}[sys.argv[3]](Path(sys.argv[4]))
