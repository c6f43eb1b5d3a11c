"""`elastic-jax sweep --algorithm a,b` tunes all variants alike, and compares them with seeds of their own."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from commands import exit_status
from documented import lacking
from wording import says

from elastic_jax import algorithms, problems, run
from elastic_jax.cli import _grids
from elastic_jax.run import _loop

pytestmark = pytest.mark.slow


FLAGS = ["--problem", "log_cosh", "--num-workers", "4", "--num-steps", "20", "--measure-every", "2"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            "--over period=1,8",
            "synchronous_sgd … argument. … local_sgd",
        ),
        ("--over step_size=1 --set synchronous_sgd.period=8", "--set period: synchronous_sgd does not have"),
        (
            "--over lokal_sgd.period=1",
            "--over lokal_sgd.period = 'lokal_sgd' … 'local_sgd'",
        ),
        ("--over local_sgd.perod=1", "local_sgd = 'perod' … 'period'"),
        ("--over local_sgd.period=1,2 --widen", "--widen … real values"),
        ("--over step_size=0.1 --final-seeds 0", "--final-seeds = 0 "),
        ("--over step_size=0.1 --algorithm local_sgd,local_sgd", "has 'local_sgd' twice"),
    ],
)
def test_a_wrong_argument_is_refused_before_any_run(words, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_status("sweep", "--algorithm", "synchronous_sgd,local_sgd", *FLAGS, *words.split()) == 2
    assert says(capsys.readouterr().err, message)
    assert not Path("runs").exists()


def test_an_argument_with_a_prefix_replaces_that_for_all(tmp_path, monkeypatch):
    """A file of the user has the name of its module."""
    monkeypatch.chdir(tmp_path)
    Path("my_swept_sgd.py").write_text("def build(oracle, *, num_workers, step_size=0.1, rate=1): ...\n")
    settings, over = ("local_sgd.period=8", "my_swept_sgd.rate=2"), ("seed=0:2", "my_swept_sgd.step_size=0.1,0.2")
    local, own = _grids.by_variant("local_sgd,./my_swept_sgd.py", 0.5, settings, over).values()
    assert (local.algorithm, local.step_size, local.set, local.over) == ("local_sgd", 0.5, ("period=8",), ("seed=0:2",))
    assert (own.algorithm, own.step_size) == ("./my_swept_sgd.py", None)
    assert (own.set, own.over) == (("rate=2",), ("seed=0:2", "step_size=0.1,0.2"))


def test_variants_are_tuned_with_equal_gradients_and_compared_with_other_seeds(tmp_path, monkeypatch, capsys):
    """An argument may change the gradients of a step. The runs at the best points are those of `train`."""
    monkeypatch.chdir(tmp_path)
    command = ["sweep", "--algorithm", "synchronous_sgd,k_sync_sgd", *FLAGS, "--over", "step_size=0.01,0.1"]
    command += ["--over", "k_sync_sgd.num_awaited=1,2", "--num-seeds", "2", "--run-dir", "s", "--json"]
    assert exit_status(*command, "s.json") == 0
    output = capsys.readouterr().out
    for steps in ("20 steps of 4 gradients", "80 steps of 1 gradient", "40 steps of 2 gradients"):
        assert steps in output
    found = json.loads(Path("s.json").read_text())
    assert [point["algorithm"] for point in found["points"]] == ["synchronous_sgd"] * 2 + ["k_sync_sgd"] * 4
    for best in found["tuned"]:
        values = [point["value"] for point in found["points"] if point["algorithm"] == best["algorithm"]]
        assert best["value"] == min(values)
    assert [row["totals"]["total_gradients"] for row in found["comparison"]["runs"]] == [80, 80]
    assert len(Path("s/sweep.csv").read_text().splitlines()) == 1 + 6

    names = [row["name"] for row in found["comparison"]["runs"]]
    assert names == ["synchronous_sgd", f"k_sync_sgd num_awaited={found['tuned'][1]['point']['num_awaited']}"]

    point = found["tuned"][0]["point"]
    assert point == {"step_size": "0.1"}
    one = ["--algorithm", "synchronous_sgd", *FLAGS, "--step-size", "0.1", "--seed", "-1", "--num-seeds", "5"]
    assert exit_status("train", *one, "--run-dir", "one") == 0
    stored = run.read("s/best/synchronous_sgd").history["objective"][1]  # measured more often
    np.testing.assert_array_equal(stored[:, -1], run.read("one").history["objective"][1][:, -1])

    for method in ("compile", "proceed"):  # neither programs nor steps
        monkeypatch.setattr(_loop.Loop, method, pytest.fail)
    assert exit_status(*command, "again.json") == 0
    assert json.loads(Path("again.json").read_text()) == found


def test_the_documented_comparison_runs(tmp_path, monkeypatch):
    """With fewer steps."""
    page = (Path(__file__).parents[2] / "docs/results.md").read_text(encoding="utf-8")
    (line,) = (line for line in page.splitlines() if line.startswith("elastic-jax sweep") and "--widen" in line)
    monkeypatch.chdir(tmp_path)
    assert exit_status(*shlex.split(line)[1:], "--num-steps", "50", "--json", "s.json") == 0
    found = json.loads(Path("s.json").read_text())
    assert [best["edges"] for best in found["tuned"]] == [[], [], []]
    assert lacking("sweep --algorithm NAME,NAME", found) == lacking("compare", found["comparison"]) == []
    folder = Path("runs/sweep-logistic-digits-0")
    assert {file.suffix for file in folder.glob("comparison.*")} == {".png", ".pdf", ".tex", ".md", ".csv"}


@pytest.mark.ci
def test_the_documented_sweep_measures_the_cost_of_unequal_speeds(tmp_path, monkeypatch):
    page = (Path(__file__).parents[2] / "docs/proof_page.md").read_text(encoding="utf-8")
    section = page.partition("### The cost of a relaxation")[2]
    line = section.split("```")[1].replace("\\\n", "")
    monkeypatch.chdir(tmp_path)
    # in a new process, since the tests' float64 would draw other random numbers
    subprocess.run([sys.executable, "-m", "elastic_jax.cli", *shlex.split(line)[1:]], check=True)

    def objectives(table):
        return [float(value) for value in re.findall(r" (0\.0\d+) \[", table)]

    measured = objectives(Path("runs/sweep-mlp-digits-0/comparison.md").read_text(encoding="utf-8"))
    assert len(measured) == 2
    assert measured == pytest.approx(objectives(section), rel=0.1)


def test_a_step_size_in_an_optimiser_is_widened_and_values_can_be_added(tmp_path, monkeypatch, capsys):
    """Points that were run are kept, also in a folder of an earlier version, which does not have their list."""
    monkeypatch.chdir(tmp_path)
    command = ["sweep", "--algorithm", "local_sgd", *FLAGS, "--run-dir", "s", "--json", "s.json"]
    grid = ["--over", "optimizer=sgd(0.001,momentum=0.5),sgd(0.01,momentum=0.5)"]
    assert exit_status(*command, *grid) == 0
    assert says(capsys.readouterr().out, "best optimizer … edge")
    assert json.loads(Path("s.json").read_text())["best"]["edges"] == ["optimizer"]
    assert exit_status(*command, *grid, "--widen") == 0
    assert "widening 1, program 1 of 1: optimizer=sgd(0.1,momentum=0.5)" in capsys.readouterr().out
    before = {point["point"]["optimizer"]: point for point in json.loads(Path("s.json").read_text())["points"]}

    Path("s/points.json").unlink()
    added = "optimizer=sgd(0.001,momentum=0.5),sgd(0.003,momentum=0.5),sgd(0.01,momentum=0.5)"
    assert exit_status(*command, "--over", added) == 0
    points = json.loads(Path("s.json").read_text())["points"]
    assert [point["point"]["optimizer"][:9] for point in points] == ["sgd(0.001", "sgd(0.003", "sgd(0.01,"]
    assert [points[0], points[2]] == [before[point["point"]["optimizer"]] for point in (points[0], points[2])]
    assert points[0]["value"] > points[1]["value"] > points[2]["value"]


def test_another_best_point_replaces_the_run_of_the_former_one(tmp_path, monkeypatch):
    """Without losing that run; a variant without anything to tune takes part, too."""
    monkeypatch.chdir(tmp_path)
    command = ["sweep", "--algorithm", "synchronous_sgd,local_sgd", *FLAGS, "--over", "local_sgd.step_size=0.001,0.01"]
    command += ["--final-seeds", "2", "--run-dir", "s"]
    assert exit_status(*command) == 0
    assert exit_status(*command, "--widen", "--json", "s.json") == 0
    tuned = json.loads(Path("s.json").read_text())["tuned"]
    assert tuned[0]["point"] == {}
    assert float(tuned[1]["point"]["step_size"]) > 0.01
    settings = [run.read(f"s/{folder}").config["config"]["set"] for folder in ("earlier/local_sgd-1", "best/local_sgd")]
    assert settings == [["step_size=0.01"], [f"step_size={tuned[1]['point']['step_size']}"]]
    assert len(list(Path("s/earlier").iterdir())) == 1


def test_a_variant_that_diverges_with_the_other_seeds_is_left_out(tmp_path, capsys):
    """Also if the command is started again."""
    methods = {
        name: run.Method(algorithms.local_sgd.build, arguments={"step_size": size})
        for name, size in {"local_sgd": 1e30, "calm": 0.1}.items()
    }
    problem = problems.problem("quadratic").build(num_workers=2)
    for _ in range(2):
        tuning = run.tune(methods, problem, num_steps=9, run_dir=tmp_path, announce=print)
        assert list(tuning.folders) == ["calm"]
    assert capsys.readouterr().out.count("local_sgd is left out") == 2
