"""Commands give one device's results with `--devices-per-worker`, and plan for such devices with `--dry-run`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import documented
import jax
import numpy as np
import pytest
from commands import exit_status
from wording import says

from elastic_jax import costs, devices, processes
from elastic_jax.algorithms import local_sgd
from elastic_jax.benchmarks import grid
from elastic_jax.cli.flags import Distributed, check_layout
from elastic_jax.cli.reproduce import Reproduce
from elastic_jax.problems import cnn
from elastic_jax.run._footprint import compile_loop

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

SMALL = "--problem quadratic --problem-set dim=8192 --num-workers 2 --num-steps 6"
TRAIN = f"train --algorithm outer_optimizer_sgd {SMALL} --set period=2"
SWEEP = f"sweep --algorithm local_sgd {SMALL} --over step_size=0.01,0.1"
SHARED = "--num-devices 4 --devices-per-worker 2"


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    platforms = jax.config.jax_platforms
    yield
    jax.config.update("jax_platforms", platforms)


def written(command, status=0):
    assert exit_status(*command.split(), "--json", "result.json") == status
    return json.loads(Path("result.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("command", [TRAIN, SWEEP, f"{TRAIN} --dry-run"], ids=["train", "sweep", "dry run"])
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (
            "--num-devices 4",
            "--num-workers = 2 … --num-devices = 4; … --devices-per-worker 2",
        ),
        ("--num-devices 4 --devices-per-worker 3", "= 3 … divide --num-devices = 4; … 2, 4"),
        ("--devices-per-worker 4", "--devices-per-worker = 4 … --num-devices 8"),
        ("--num-devices 4 --devices-per-worker 0", "--devices-per-worker = 0 … range"),
    ],
)
def test_a_layout_that_does_not_fit_is_refused_with_a_remedy(command, flags, message, capsys):
    assert exit_status(*command.split(), *flags.split()) == 2
    assert says(capsys.readouterr().err, message)


def test_every_suggested_number_of_devices_per_worker_fits():
    num_suggested = 0
    for num_devices, per_worker, num_workers in np.ndindex(12, 12, 12):
        sizes = num_devices + 1, per_worker + 1, num_workers + 1
        try:
            check_layout("the devices", *sizes)
        except ValueError as error:
            listed = re.search(r"(?:it can be|give --devices-per-worker) (\d+(?:, \d+)*)", str(error))[1]
            for size in listed.split(", "):
                check_layout("the devices", sizes[0], int(size), sizes[2])
                num_suggested += 1
    assert num_suggested > 1000


@pytest.mark.ci
def test_a_run_is_resumed_with_another_layout_and_ends_as_on_one_device(capsys):
    alone = written(f"{TRAIN} --run-dir alone")
    begun = written(f"{TRAIN.replace('steps 6', 'steps 3')} {SHARED} --run-dir shared")
    assert begun["layout"] == {"num_devices": 4, "devices_per_worker": 2, "num_processes": 1}
    assert documented.lacking("train", begun) == []
    assert says(capsys.readouterr().out, "4 devices … 2 groups of 2, … 1 worker")
    with pytest.warns(UserWarning, match=r"continues.*other versions"):
        ended = written(f"{TRAIN} --num-devices 4 --devices-per-worker 4 --run-dir shared")
    assert ended["final"] == pytest.approx(alone["final"], rel=1e-5)


def test_seeds_that_began_on_a_mesh_are_resumed_without_one():
    written(f"{TRAIN.replace('steps 6', 'steps 3')} {SHARED} --num-seeds 2")
    with pytest.warns(UserWarning, match=r"continues.*other versions"):
        assert written(f"{TRAIN} --num-seeds 2")["final"]["num_steps"] == 6


@pytest.mark.parametrize(
    ("command", "tolerance"),
    [
        (f"{TRAIN} --prove --num-seeds 2", 1e-5),
        ("train --algorithm parameter_server_sgd --problem cnn --problem-set channels=(16,32) --num-workers 2", 1e-4),
        ("train --algorithm local_sgd --problem language_model --problem-set is_bfloat16=True --num-workers 2", 2e-2),
    ],
    ids=["proofs and seeds", "convolutions", "bfloat16"],
)
def test_shared_workers_end_as_on_one_device(command, tolerance):
    steps = "" if "--num-steps" in command else "--num-steps 4"
    alone, shared = (written(f"{command} {steps} --run-dir {len(flags)} {flags}") for flags in ("", SHARED))
    for name in ("loss", "objective"):
        np.testing.assert_allclose(shared["final"][name], alone["final"][name], rtol=tolerance)
    verdicts = [[check["verdict"] for check in record.get("proofs", [])] for record in (alone, shared)]
    assert verdicts[0] == verdicts[1]


def test_a_sweep_of_several_variants_keeps_its_layout_to_the_end():
    record = written(f"{SWEEP.replace('local_sgd', 'local_sgd,synchronous_sgd')} {SHARED} --final-seeds 2 --run-dir s")
    assert record["layout"]["devices_per_worker"] == 2
    stored = [json.loads(file.read_text(encoding="utf-8"))["run"] for file in Path("s").rglob("config.json")]
    assert [(each["num_devices"], each["devices_per_worker"]) for each in stored] == [(4, 2)] * 4


def test_an_oracle_without_a_mesh_splits_its_gradients_over_that_of_an_experiment():
    """Left to itself, XLA computes all convolutions on every device."""
    mesh = devices.make_mesh(4, devices_per_worker=2)

    def flops(own):
        problem = cnn.build(num_workers=2, mesh=own)
        algorithm, params = (
            local_sgd.build(problem.oracle, num_workers=2),
            jax.eval_shape(problem.init, jax.random.key(0)),
        )
        return compile_loop(algorithm, params, problem.data, mesh=mesh).cost_analysis()["flops"]

    with processes.spreading(mesh):
        spread = flops(None)
    assert spread == flops(mesh) < 0.5 * flops(None)


def test_an_experiment_spreads_the_runs_whose_workers_fit_the_devices():
    flags = Distributed(num_devices=4, devices_per_worker=2)
    with flags.shared(Path()):
        assert processes.get_default_mesh(3) is None
        assert processes.get_default_mesh(2).shape == {"workers": 2, "model": 2}


def test_steps_are_timed_with_shared_workers(monkeypatch):
    monkeypatch.setattr(grid, "ROUND_SECONDS", 1e-3)
    record = written(f"bench --workloads logistic --num-workers 2 3 {SHARED} --rounds 1 --no-rates --no-relaxed")
    (row,) = record["rows"]
    assert (row["num_workers"], row["num_devices"], row["devices_per_worker"], row["limit"]) == (2, 4, 2, None)


@pytest.mark.parametrize(
    ("command", "num_held"),
    [
        (f"{TRAIN} --prove", 1),
        (f"{SWEEP} --num-seeds 2", 4),
        # the largest program is shown: with the same measurements in all, that of the five final seeds
        (SWEEP.replace("local_sgd", "local_sgd,gossip_sgd") + " --measure-every 1", 5),
    ],
    ids=["train", "sweep", "sweep of several"],
)
def test_a_dry_run_counts_the_states_that_a_device_holds_and_writes_no_folder(command, num_held, capsys):
    record = written(f"{command} {SHARED} --checkpoint-every 2 --dry-run")
    assert os.listdir() == ["result.json"]
    assert documented.lacking("reproduce --dry-run", record) == []
    copies = 3 if command.startswith("train") else 1  # with the outer parameters and their momentum
    for program in record["programs"]:
        assert program["name"].endswith("_sgd")
        assert program["on_mesh"]["state_bytes"] == pytest.approx(num_held * copies * 4 * 8192 / 2, rel=0.01)
    assert "virtual CPU devices" in " ".join(capsys.readouterr().out.split())


def test_a_dry_run_says_if_a_device_is_too_small(monkeypatch, capsys):
    monkeypatch.setitem(costs.ACCELERATORS, "a100", costs.ACCELERATORS["a100"]._replace(memory=1e4))
    assert not written(f"{TRAIN} --dry-run --accelerator a100", status=1)["fits"]
    assert "needs more" in capsys.readouterr().out


def test_a_dry_run_plans_for_all_processes_without_connecting_to_them():
    flags = Reproduce("any", distributed=True, num_processes=2, num_devices=2, devices_per_worker=4, dry_run=True)
    with flags.joined() as writes:
        assert writes
        assert flags.mesh(1).shape == {"workers": 1, "model": 4}


def test_a_dry_run_of_ten_billion_parameters_allocates_none_of_them():
    """The process may have 2 GB, and the parameters alone take 41."""
    command = (
        "train --algorithm DiLoCo --problem language_model --num-workers 8 --num-devices 64 --devices-per-worker 8 "
        "--problem-set width=4096 num_heads=32 num_layers=50 hidden_width=16384 num_subwords=32000 length=1024 "
        "batch_size=8 is_scanned=True is_rematerialized=True --dry-run --json result.json"
    )
    # a process inherits the peak memory of its parent, so a small one starts the command
    parent = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )
    words = [sys.executable, "-c", parent, sys.executable, "-m", "elastic_jax.cli", *command.split()]
    assert int(subprocess.check_output(words).split()[-1]) * (1 if sys.platform == "darwin" else 1024) < 2e9
    (program,) = json.loads(Path("result.json").read_text(encoding="utf-8"))["programs"]
    assert program["on_mesh"]["state_bytes"] == pytest.approx(5 * 4 * 10.2e9 / 8, rel=0.01)
    assert program["on_mesh"]["state_bytes"] < program["memory_bytes"] < 80e9
