"""The jobs of `make accelerator` show every fault, and need few packages."""

import json
import os
import re
import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path

import jax
import numpy as np
import pytest

from elastic_jax import devices, run
from elastic_jax.benchmarks.relaxed import CASES
from elastic_jax.oracles import on_mesh
from tools.accelerator import agreement, archive, commands, features, findings, jobs, meshes, trajectories
from tools.accelerator.cases import BFLOAT16, EXACT, VARIANTS, Trajectory, model_case

pytestmark = pytest.mark.slow


def trajectory(**changes):
    """Return three steps of two parameters by one worker."""
    params = np.array([[0, 0], [1, 0], [1, 1], [2, 2]], np.float32)
    schedule = np.arange(3, dtype=np.int32)[:, None]
    return Trajectory(params, 0 * schedule, schedule)._replace(**changes)


def test_a_result_beyond_its_tolerance_is_reported():
    """The error in the last step is relative to the distance that the reference has moved."""
    reference = trajectory()
    same = agreement.compare_trajectories("same", reference, reference, 1e-5)
    assert (same.value, same.is_met) == (0, True)
    params = reference.params + np.array([[0, 0], [0, 0], [0, 0], [0.02, 0.02]], np.float32)
    other = agreement.compare_trajectories("other", reference._replace(params=params), reference, 1e-3)
    assert other.value == pytest.approx(0.01)
    assert not other.is_met
    lost = agreement.compare_trajectories("lost", reference._replace(params=params * np.nan), reference, 1e-3)
    assert not lost.is_met


@pytest.mark.usefixtures("as_users_run")
def test_rounded_layers_are_noticed():
    """The limit must catch an accelerator that computes in bfloat16 instead of float32."""
    exact, rounded = (trajectories.follow(model_case("language_model", each), "small") for each in (EXACT, BFLOAT16))
    assert agreement.compare_trajectories("itself", exact, exact, agreement.MODEL_LIMIT).is_met
    assert not agreement.compare_trajectories("rounded", rounded, exact, agreement.MODEL_LIMIT).is_met


@pytest.mark.usefixtures("as_users_run")
def test_a_device_that_holds_more_than_its_footprint_is_noticed(monkeypatch):
    """A CPU does not count its peak, so one is planted."""
    mesh = devices.make_mesh(4, devices_per_worker=2)
    state = meshes.measure_device_memory("state", mesh, "small")
    assert state.value == pytest.approx(1, rel=1e-3)
    monkeypatch.setattr(meshes, "peak_bytes", lambda _: 2 * state.details["footprint"]["memory"])
    peak = meshes.measure_device_memory("peak", mesh, "small")
    assert (peak.value, peak.is_met) == (2, False)


@pytest.mark.usefixtures("as_users_run")
def test_devices_that_compute_another_gradient_are_noticed(monkeypatch):
    spread = on_mesh.spread
    monkeypatch.setattr(on_mesh, "spread", lambda *given: jax.tree.map(lambda leaf: 1.01 * leaf, spread(*given)))
    found = meshes.compare_with_one_device(
        "planted", "outer_optimizer_sgd", devices.make_mesh(4, devices_per_worker=2), "small"
    )
    assert found.is_met is False


@pytest.mark.usefixtures("as_users_run")
def test_a_step_that_violates_a_check_is_noticed():
    def build(*given, **options):
        algorithm = features.PROVED["local"](*given, **options)
        mean = algorithm.global_params
        return algorithm._replace(global_params=lambda state: jax.tree.map(lambda leaf: 1.01 * leaf, mean(state)))

    with pytest.warns(UserWarning, match="is violated"):
        found = features.prove("planted", build)
    assert found.is_met is False
    assert found.note


def test_a_resumed_run_that_differs_in_one_bit_is_reported(monkeypatch):
    params = np.float32([0, 1, 2])
    ends = {"whole": params, "same": params.copy(), "other": np.float32([0, 1, np.nextafter(params[2], 3, dtype="f4")])}
    monkeypatch.setattr(run, "load_params", ends.get)
    assert [commands.count_different("whole", name) for name in ("same", "other")] == [0, 1]


@pytest.mark.usefixtures("as_users_run")
def test_pmap_works_on_one_device_and_wrong_updates_are_noticed(monkeypatch):
    monkeypatch.setattr(jax, "local_device_count", lambda: 1)
    assert features.step_under_pmap("one").is_met
    as_optax = features.as_optax
    monkeypatch.setattr(features, "as_optax", lambda build, **given: as_optax(build, **given | {"period": 3}))
    monkeypatch.setattr(jax, "local_device_count", lambda: 2)
    assert features.step_under_pmap("not averaged").is_met is False


def test_one_device_shares_no_worker(monkeypatch):
    monkeypatch.setattr(jax, "device_count", lambda: 1)
    (found,) = meshes.two_axes("full")
    assert found.is_met is None
    assert "one device" in found.note


def test_another_schedule_is_counted():
    late = trajectory(staleness=np.array([[0], [1], [3]], np.int32))
    assert agreement.schedule_differences(trajectory(), trajectory()) == 0
    assert agreement.schedule_differences(late, trajectory()) == 1


def test_the_comparison_covers_ten_variants():
    assert len({CASES[label][0] for label in VARIANTS}) == 10


def test_an_error_is_reported_as_a_finding():
    def fail(case):
        raise ValueError("no such thing\nat all")

    found = findings.attempt("case", fail)
    assert (found.note, found.is_met) == ("ValueError: no such thing", False)


ASSUMED = (
    *("jax", "flax", "optax", "chex", "orbax-checkpoint", "scipy", "networkx", "scikit-learn", "matplotlib"),
    *("pandas", "charset-normalizer", "lazy-loader"),
)
"""Packages that the machine provides together with their dependencies."""
BLOCK = """
import sys

class Blocked:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in {names!r}:
            raise ModuleNotFoundError(f"No module named {{name!r}}", name=name)

sys.meta_path.insert(0, Blocked())
"""


def needed(packages):
    """Return the names of these distributions and of everything that they require."""
    found, left = set(), list(packages)
    while left:
        name = re.sub(r"[-_.]+", "-", left.pop().lower())
        if name in found:
            continue
        try:
            required = metadata.requires(name) or []
        except metadata.PackageNotFoundError:
            continue  # required on another platform only
        found.add(name)
        left += [re.match(r"[\w.-]+", line)[0] for line in required if "extra ==" not in line]
    return found


@pytest.fixture
def few_packages(tmp_path):
    """Return an environment whose processes can only import `ASSUMED`, its dependencies and this library."""
    kept = needed(ASSUMED)
    blocked = {
        module
        for module, homes in metadata.packages_distributions().items()
        if not kept & {re.sub(r"[-_.]+", "-", home.lower()) for home in homes} and "elastic-jax" not in homes
    }
    assert {"tyro", "pytest"} <= blocked
    assert not {"jax", "rich", "numpy"} & blocked
    (tmp_path / "sitecustomize.py").write_text(BLOCK.format(names=blocked))
    return {**os.environ, "PYTHONPATH": str(tmp_path), "JAX_PLATFORMS": "cpu"}


@pytest.mark.ci
def test_a_short_rehearsal_needs_few_packages(tmp_path, few_packages):
    """A job of each kind that needs no command. On a CPU, `make accelerator` rehearses all."""
    patterns = ["right: as_optax", "row: LeNet, FedAvg, 10 × 64", "race: LeNet*64: summed", "race: evaluation*"]
    command = [sys.executable, "-m", "tools.accelerator", str(tmp_path / "out"), "--only", *patterns]
    ran = subprocess.run(command, env=few_packages, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    records, _ = archive.read(tmp_path / "out" / archive.NAME)
    assert len(records) == 6
    assert set(records) <= {"device", *(job.name for job in jobs.queue("small"))}
    assert {record["size"] for record in records.values()} == {"small"}
    assert (
        sum(each["case"] == "distance from another form" for job in records.values() for each in job["findings"]) == 2
    )


def test_the_notebook_leaves_one_file_at_size_smoke(tmp_path, monkeypatch):
    """Nothing is installed. The check runs out of time, which must not stop the rest."""
    nbclient = pytest.importorskip("nbclient")
    nbformat = pytest.importorskip("nbformat")
    root = Path(__file__).parents[2]
    monkeypatch.setenv("JUPYTER_PATH", str(root / "docs/_site/jupyter"))
    notebook = nbformat.read(root / "tools/accelerator/first_hour.ipynb", as_version=4)
    cells = {cell.id: cell for cell in notebook.cells}
    cells["settings"].source += f"\nSOURCE = {str(root)!r}; SIZE = 'smoke'; MINUTES = 1"
    notebook.cells.remove(cells["install"])
    nbclient.execute(notebook, cwd=str(tmp_path))
    assert "image/png" in cells["figure"].outputs[-1]["data"]
    with zipfile.ZipFile(tmp_path / "elastic_jax_report.zip") as archive:
        assert {"log.txt", "accelerator.zip", "smoke/answer.json", "smoke/figure.png"} <= set(archive.namelist())


@pytest.mark.parametrize(("gpus", "is_pinned"), [("GPU 0: Tesla P100-PCIE-16GB", True), ("GPU 0: Tesla T4", False)])
def test_the_notebook_installs_an_upload_that_kaggle_has_unpacked(tmp_path, monkeypatch, gpus, is_pinned):
    pytest.importorskip("IPython")
    upload = tmp_path / "input/datasets/someone/library"
    (upload / "elastic_jax").mkdir(parents=True)
    (upload / "elastic_jax/base.py").touch(0o444)
    upload.chmod(0o555)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(subprocess, "getoutput", lambda _: gpus)

    notebook = json.loads(
        (Path(__file__).parents[2] / "tools/accelerator/first_hour.ipynb").read_text(encoding="utf-8")
    )
    settings, setup, install, *_ = (
        "".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"
    )
    names, commands = {}, []
    exec(f"{settings}\nINPUT = {str(tmp_path / 'input')!r}\n{setup}", names)
    exec(install, names | {"python": lambda *words: commands.append(words)})

    assert (names["source"] / "elastic_jax/base.py").exists()
    assert names["source"].stat().st_mode & 0o200  # an editable installation writes there
    assert ("nvidia-cudnn-cu12<9.11" in commands[-1]) == is_pinned
