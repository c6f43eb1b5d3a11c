"""On a CPU, commands use huge pages, and `train` gives a large step one device for each core."""

import json
import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from elastic_jax import algorithms, run
from elastic_jax._core import cpus
from elastic_jax.problems import mlp
from elastic_jax.run import _launch

pytestmark = pytest.mark.slow

MODEL = """
import os
import jax
import numpy as np
from elastic_jax._core import cpus
from elastic_jax.problems import supervised

cpus.LARGE_STEP_FLOPS = float(os.environ["LARGE"])
print("tunables:", os.environ.get("GLIBC_TUNABLES"))


def build(*, num_workers, is_printing=False):
    frozen = jax.device_put(np.float32([1, 2, 3]), jax.devices()[0])

    def loss(x, batch):
        if is_printing:
            jax.debug.print("", ordered=True)
        return (((frozen * batch) @ x - 1) ** 2).mean()

    examples = np.random.default_rng(0).normal(size=(256, 3)).astype(np.float32)
    return supervised.build(
        init=lambda key: np.zeros(3, np.float32),
        loss=loss,
        examples=examples,
        test_examples=examples,
        num_workers=num_workers,
    )
"""


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that runs `train` in a new process, and returns its output and its record."""
    if cpus.num_cores() < 2:
        pytest.skip("needs two cores")
    monkeypatch.chdir(tmp_path)
    for name in ("GLIBC_TUNABLES", "JAX_NUM_CPU_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    Path("model.py").write_text(MODEL, encoding="utf-8")

    def command(flags, large=1, **environment):
        words = "train --algorithm local_sgd --problem ./model.py --num-workers 2 --num-steps 8 --json out.json"
        optimizer = "--set optimizer=adamw(cosine_decay_schedule(0.1,16))"
        done = subprocess.run(
            [sys.executable, "-m", "elastic_jax.cli", *f"{words} {optimizer} {flags}".split()],
            env=os.environ | {"LARGE": str(large), **environment},
            capture_output=True,
            encoding="utf-8",
        )
        assert done.returncode == 0, done.stderr
        assert "warning" not in done.stderr
        return done.stdout, json.loads(Path("out.json").read_text(encoding="utf-8"))

    return command


def test_a_large_step_gets_two_devices_and_a_stored_run_keeps_its_own(train):
    objectives = []
    for first, later, num_devices in ((1, 1e30, 2), (1e30, 1, 1)):
        output, _ = train(f"--run-dir {num_devices} --prove", first)
        assert ("a device each" in output) == (num_devices == 2)
        _, record = train(f"--run-dir {num_devices} --prove --num-steps 16", later)
        assert record["layout"]["num_devices"] == num_devices
        objectives.append(record["final"]["objective"])
    assert objectives[0] == pytest.approx(objectives[1], rel=1e-5)


def test_a_run_that_began_without_the_choice_stays_on_one_device(train):
    assert "tunables: None" in train("--no-engine")[0]
    assert train("--num-steps 16")[1]["layout"]["num_devices"] == 1


@pytest.mark.parametrize(
    "flags", ["--num-devices 1", "--num-seeds 2", "--algorithm parameter_server_sgd", "--problem-set is_printing=true"]
)
def test_one_device_stays_if_it_is_asked_for_or_more_would_not_help(train, flags):
    assert train(flags)[1]["layout"]["num_devices"] == 1


@pytest.mark.skipif(sys.platform != "linux", reason="a setting of glibc")
@pytest.mark.parametrize(
    ("given", "added"), [("glibc.malloc.perturb=0", ":glibc.malloc.hugetlb=1"), ("glibc.malloc.hugetlb=0", "")]
)
def test_huge_pages_are_added_to_the_users_settings(train, given, added):
    assert train("", GLIBC_TUNABLES=given)[0].count(f"tunables: {given}{added}\n") == 1


SITE = """
import os
os.environ.pop("GLIBC_TUNABLES", None)  # as glibc does for a program with a file capability
with open("starts", "a") as file:
    file.write("x")
if os.path.getsize("starts") > 3:
    os._exit(99)
if "TRACED" in os.environ:
    import sys
    sys.settrace(lambda *_: None)
"""
MODULE = "-m elastic_jax.cli train --no-such-flag"


@pytest.mark.skipif(sys.platform != "linux", reason="a setting of glibc")
@pytest.mark.parametrize(
    ("words", "environment", "num_starts"),
    [
        (MODULE, {}, 2),
        (f"-u -X utf8 -Wignore {MODULE}", {}, 2),
        ("command.py train --no-such-flag", {}, 2),
        (MODULE, {"JAX_PLATFORMS": "cpu", "PLUGIN": "1"}, 2),
        (MODULE, {"PLUGIN": "1"}, 1),
        (MODULE, {"JAX_PLATFORMS": "cuda,cpu"}, 1),
        (MODULE, {"ELASTIC_JAX_ENGINE": "Off"}, 1),
        (MODULE, {"TRACED": "1"}, 1),
        (f"{MODULE} --no-engine", {}, 1),
        (f"{MODULE} --no_engine", {}, 1),
        (f"{MODULE} --dry-run", {}, 1),
        (f"-m pdb -c continue {MODULE}", {}, 1),
        (f"-m cProfile -o profile {MODULE}", {}, 1),
        ("-m runpy elastic_jax.cli train --no-such-flag", {}, 1),
        ("launcher.py", {}, 1),
    ],
)
def test_a_command_restarts_at_most_once_and_only_where_that_helps(words, environment, num_starts, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SITE, encoding="utf-8")
    command = "from elastic_jax.cli import start; start()"
    (tmp_path / "command.py").write_text(command, encoding="utf-8")
    launcher = f"import sys; sys.argv = ['elastic-jax', 'train', '--no-such-flag']; {command}"
    (tmp_path / "launcher.py").write_text(launcher, encoding="utf-8")
    if "PLUGIN" in environment:
        (tmp_path / "jax_plugins").mkdir()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("JAX_", "ELASTIC_JAX_"))}
    paths = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    done = subprocess.run(
        [sys.executable, *words.split()],
        env=inherited | {"PYTHONPATH": paths, **environment},
        cwd=tmp_path,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
    )
    assert "--no-such-flag" in done.stdout + done.stderr
    assert (tmp_path / "starts").stat().st_size == num_starts


def test_python_gets_one_line_of_advice_and_the_same_run(monkeypatch, capsys):
    monkeypatch.setattr(cpus, "num_cores", lambda: 3)
    _launch._advise_more_devices.cache_clear()
    problem = mlp.build(num_workers=4, widths=())
    algorithm = algorithms.local_sgd.build(problem.oracle, num_workers=4)
    params = []
    for large, num_lines in ((1e30, 0), (1, 1), (1, 0)):
        monkeypatch.setattr(cpus, "LARGE_STEP_FLOPS", large)
        params.append(run.run(algorithm, problem.init, problem.data, num_steps=4, key=jax.random.key(0)).params)
        assert capsys.readouterr().err.count("faster on 2 CPU devices") == num_lines
    jax.tree.map(np.testing.assert_array_equal, *params[:2])
