"""The accelerator report shows every fault, survives parts that fail, and needs few packages."""

import json
import os
import re
import subprocess
import sys
import time
import zipfile
from importlib import metadata
from pathlib import Path

import jax
import numpy as np
import pytest
from tools.accelerator.parts import Part

from elastic_jax import devices, run
from elastic_jax.benchmarks.relaxed import CASES
from elastic_jax.oracles import on_mesh
from tools.accelerator import (
    __main__ as program,
    agreement,
    estimates,
    features,
    findings,
    meshes,
    parts,
    report,
    trajectories,
)
from tools.accelerator.cases import BFLOAT16, EXACT, VARIANTS, Trajectory, model_case

pytestmark = pytest.mark.slow


PLANTED = """
import os, subprocess, sys, time
from tools.accelerator.findings import Finding

def device(platform):
    yield Finding("device", details={"platform": platform, "machine": "a machine", "commit": "abc", "versions": {}})

def good(size):
    yield Finding(f"good {size}", 1.0, "s", 2.0)

def crashes():
    yield Finding("before the crash", 1.0, "s", 2.0)
    print("out of memory", file=sys.stderr, flush=True)
    os.abort()

def hangs(file):
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    open(file, "w").write(str(child.pid))
    yield Finding("before it hangs", 1.0, "s", 2.0)
    time.sleep(600)

def beyond():
    yield Finding("too slow", 3.0, "s", 2.0)
"""


@pytest.fixture
def planted(tmp_path, monkeypatch):
    """Return a function that creates parts from `PLANTED`, which behave as their names say."""
    (tmp_path / "planted.py").write_text(PLANTED)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    def part(function, *arguments, weight=1.0):
        return Part(function, weight, "planted", function, arguments)

    return part


def test_a_part_that_crashes_loses_only_its_own_results(tmp_path, planted, capsys):
    out = report.Report(tmp_path / "out")
    chosen = [planted("device", "gpu"), planted("crashes"), planted("beyond"), planted("good", "{size}")]
    program.measure(out, chosen, 400.0)
    assert out.misses == ["crashes: remaining cases", "beyond: too slow"]
    written = json.loads(out.files[0].read_text())
    assert written["is_complete"]
    assert written["machine"] == "a machine"
    assert [each["case"] for each in written["findings"]] == [
        "device",
        "before the crash",
        "remaining cases",
        "too slow",
        "good full",
    ]
    assert written["findings"][2]["note"] == "killed by SIGABRT: out of memory"
    assert "| beyond | too slow | 3 s | 2 | **NO** |  |" in out.files[1].read_text()
    assert "NO  too slow: 3 s, limit 2" in capsys.readouterr().out


def test_a_part_that_hangs_is_stopped_with_its_child_processes(tmp_path, planted):
    """The other parts get their share of the time."""
    file, out = tmp_path / "pid", report.Report(tmp_path / "out")
    chosen = [planted("device", "cpu", weight=10), planted("hangs", str(file)), planted("good", "{size}", weight=10)]
    program.measure(out, chosen, 110.0)
    assert out.misses == ["hangs: remaining cases"]
    found = {each["case"]: each["note"] for each in json.loads(out.files[0].read_text())["findings"]}
    assert re.fullmatch(r"stopped after \d+ s", found["remaining cases"])
    assert {"before it hangs", "good small"} <= set(found)
    assert not is_running(int(file.read_text()))


def is_running(pid):
    """Check that a process is running; one that ended may still be listed, as a zombie."""
    stat = Path(f"/proc/{pid}/stat")
    return stat.exists() and stat.read_text().rpartition(")")[2].split()[0] != "Z"


def test_an_incomplete_line_is_read_later(tmp_path):
    file = tmp_path / "findings"
    file.write_text('{"case": "first"}\n{"case": "sec')
    with file.open() as lines:
        assert [each.case for each in parts._read_new_findings(lines)] == ["first"]
        with file.open("a") as rest:
            rest.write('ond"}\n')
        assert [each.case for each in parts._read_new_findings(lines)] == ["second"]


def test_without_a_device_no_other_part_runs(tmp_path, planted, capsys):
    out = report.Report(tmp_path / "out")
    program.measure(out, [planted("crashes"), planted("good", "{size}")], 100.0)
    assert out.misses == ["crashes: remaining cases"]
    assert not json.loads(out.files[0].read_text())["is_complete"]
    assert "JAX does not start here" in capsys.readouterr().out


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


@pytest.mark.usefixtures("as_users_run")
def test_a_checkpoint_that_changes_the_state_is_noticed(monkeypatch):
    save = run.Checkpoints.save

    def save_changed(self, num_steps, tree, *rest, **options):
        changed = jax.tree.map(lambda leaf: 1.01 * leaf if leaf.ndim == 3 else leaf, tree)
        save(self, num_steps, changed, *rest, **options)

    monkeypatch.setattr(run.Checkpoints, "save", save_changed)
    assert features.resume("planted").is_met is False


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
    (found,) = meshes.two_axes("full", "gpu")
    assert (found.is_met, found.note) == (None, "not measured: there is only one device")


def test_another_schedule_is_counted():
    late = trajectory(staleness=np.array([[0], [1], [3]], np.int32))
    assert agreement.schedule_differences(trajectory(), trajectory()) == 0
    assert agreement.schedule_differences(late, trajectory()) == 1


def test_a_replay_that_differs_in_one_bit_is_reported():
    params = trajectory().params.copy()
    params[2, 0] = np.nextafter(params[2, 0], np.float32(2))
    assert agreement.compare_replays("same", trajectory(), [trajectory()] * 2, "").is_met
    other = agreement.compare_replays("other", trajectory(), [trajectory(), trajectory(params=params)], "")
    assert (other.value, other.is_met) == (1, False)


def test_the_comparison_covers_ten_variants():
    assert len({CASES[label][0] for label in VARIANTS}) == 10


def test_a_pace_excludes_the_first_chunk(monkeypatch):
    now = iter([100.0, 101.0, 102.0])
    monkeypatch.setattr(time, "perf_counter", lambda: next(now))
    pace = estimates.Pace(2.0)
    pace(5, {})
    pace(15, {})
    with pytest.raises(estimates.Measured):
        pace(25, {})
    assert pace.seconds_per_step == 0.1
    with pytest.raises(ValueError, match="not timed"):
        estimates.Pace(1.0).seconds_per_step  # noqa: B018


def test_an_error_is_reported_as_a_finding():
    def fail(case):
        raise ValueError("no such thing\nat all")

    found = findings.attempt("case", fail)
    assert (found.note, found.is_met) == ("ValueError: no such thing", False)


ASSUMED = ("jax", "flax", "optax", "chex", "orbax-checkpoint", "scipy", "networkx", "scikit-learn", "matplotlib")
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
    assert {"tyro", "filelock", "pytest"} <= blocked
    assert not {"jax", "rich", "numpy"} & blocked
    (tmp_path / "sitecustomize.py").write_text(BLOCK.format(names=blocked))
    return {**os.environ, "PYTHONPATH": str(tmp_path), "JAX_PLATFORMS": "cpu"}


def test_all_parts_run_on_a_cpu_with_few_packages(tmp_path, few_packages):
    """`make accelerator` runs the same program."""
    command = [sys.executable, "-m", program.__package__, str(tmp_path / "out"), "--minutes", "60"]
    ran = subprocess.run(command, env=few_packages, capture_output=True, text=True, check=False)
    written = json.loads((tmp_path / "out/accelerator.json").read_text())
    assert [each for each in written["findings"] if each["is_met"] is False] == [], ran.stdout
    assert ran.returncode == 0, ran.stderr
    assert written["is_complete"]
    assert {each["part"] for each in written["findings"]} == {part.name for part in parts.PARTS}
    assert "the CPU is compared with itself" in (tmp_path / "out/accelerator.md").read_text()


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
        assert {"log.txt", "accelerator.json", "smoke/answer.json", "smoke/figure.png"} <= set(archive.namelist())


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
