"""Models of tables beat a constant, or the command says why they do not."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from commands import exit_status
from marks import slow_except
from wording import says

from elastic_jax import data, problems
from elastic_jax.problems import finite_sum, log_cosh, nonconvex_logistic

pytestmark = pytest.mark.usefixtures("as_users_run")
slow = pytest.mark.slow

A, B, NOISE = np.random.default_rng(0).normal(size=(3, 1000))
RARE = A + B + NOISE / 2 > 1.9
"""One example in ten."""
LINE = A - B + NOISE / 2
HELD_OUT = np.arange(1000) % 5 == 4


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(targets):
    np.savetxt("own.csv", np.c_[A, B, targets], "%.9g", ",", header="a,b,target", comments="")


def command(words):
    assert exit_status(*f"{words} --data own.csv --run-dir run --json result.json".split()) == 0
    return json.loads(Path("result.json").read_text(encoding="utf-8"))


def train(problem, flags="--prepare"):
    final = command(f"train --algorithm DDP --problem {problem} {flags}")["final"]
    return {name: np.mean(values) for name, values in final.items()}


def intercepts():
    """Return the recorded argument of every stored run."""
    records = (json.loads(file.read_text(encoding="utf-8"))["run"] for file in Path("run").rglob("config.json"))
    return [record["asked"]["arguments"]["oracle"]["intercept"] for record in records if "asked" in record]


@pytest.mark.parametrize("problem", slow_except(["logistic", "nonconvex_logistic"], "logistic"))
def test_a_rare_class_is_predicted_at_least_as_well_as_by_the_frequent_one(problem, capsys):
    write(RARE)
    assert train(problem)["test_accuracy"] >= np.mean(data.load("own.csv").test_targets == 0) - 1e-6
    assert "than guessing" not in capsys.readouterr().out


@pytest.mark.parametrize("offset", slow_except([5, 25, -2000], -2000))
def test_log_cosh_fits_targets_far_from_zero(offset):
    """The noise alone has a loss of 0.11."""
    write(offset + LINE)
    assert train("log_cosh")["test_loss"] < 0.15


@slow
@pytest.mark.parametrize("problem", ["logistic", "nonconvex_logistic", "log_cosh"])
def test_the_users_choice_wins_and_a_bad_result_names_it(problem, capsys):
    write(2 + LINE if problem == "log_cosh" else RARE)
    train(problem, "--prepare --problem-set intercept=False")
    assert intercepts() == [False]
    last = capsys.readouterr().out.splitlines()[-1]
    assert "worse than guessing" in last
    assert "no intercept" in last


@slow
def test_a_table_that_is_not_prepared_keeps_its_model(capsys):
    write(2 + LINE)
    train("log_cosh", "")
    assert intercepts() == [False]
    guessed = np.mean(np.log(np.cosh(LINE[HELD_OUT] - np.median(LINE[~HELD_OUT]))))
    assert says(capsys.readouterr().out, f"median gives {guessed:.4g}. … --prepare")


@slow
def test_large_targets_get_a_step_size_that_fits_them(capsys):
    write(1e5 * LINE)
    stuck = train("log_cosh")["test_loss"]
    last = capsys.readouterr().out.splitlines()[-1]
    assert "hardly better" in last
    step_size = last.partition("step size near ")[2].partition(",")[0]
    shutil.rmtree("run")
    assert train("log_cosh", f"--prepare --step-size {step_size}")["test_loss"] < 0.4 * stuck


@slow
def test_a_network_that_learns_noise_is_said_to_overfit(capsys):
    write(NOISE)
    train("mlp")
    guessed = np.mean((NOISE[HELD_OUT] - NOISE[~HELD_OUT].mean()) ** 2)
    assert says(capsys.readouterr().out, f"mean gives {guessed:.4g}. … beats")


@slow
@pytest.mark.parametrize("words", ["train", "sweep --over step_size=0.01,0.1"])
def test_a_dry_run_plans_for_the_intercept(words, capsys):
    write(RARE)
    command(f"{words} --algorithm DDP --problem logistic --prepare --dry-run")
    assert "has an intercept" in capsys.readouterr().out


@slow
@pytest.mark.parametrize(
    "words",
    [
        "train --algorithm fedprox",
        "sweep --algorithm DDP --over step_size=0.01,0.1 --metric validation_accuracy",
        "sweep --algorithm DDP,local_sgd --final-seeds 1",
        "sweep --algorithm DDP --over reg=0.01,0.1",
    ],
)
def test_new_runs_have_an_intercept_and_resume_with_it(words):
    write(RARE)
    for num_steps in (8, 16):
        command(f"{words} --problem logistic --prepare --num-steps {num_steps}")
    assert set(intercepts()) == {True}


@slow
@pytest.mark.parametrize(
    ("words", "more"),
    [("sweep --algorithm DDP --over reg=0.01,0.1", ",1.0"), ("sweep --final-seeds 1 --algorithm DDP,local_sgd", "")],
)
def test_a_sweep_that_began_without_an_intercept_goes_on_only_if_the_call_says_so(words, more, monkeypatch, capsys):
    write(RARE)
    flags = "--problem logistic --prepare --num-steps 8"
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("elastic_jax.cli._guessing.default_intercept", lambda *_: {})
        command(f"{words} {flags}")
    assert exit_status(*f"{words}{more} {flags} --data own.csv --run-dir run".split()) == 2
    assert "intercept=False" in capsys.readouterr().err
    command(f"{words}{more} {flags} --problem-set intercept=False")
    assert set(intercepts()) == {False}


@slow
@pytest.mark.parametrize("problem", ["logistic", "log_cosh"])
def test_training_goes_on_if_the_search_for_the_minimum_fails(problem, monkeypatch):
    write(RARE)
    monkeypatch.setattr(finite_sum, "RESIDUAL", -1.0)
    with pytest.warns(UserWarning, match=r"f\* is unknown"):
        assert train(problem, "--prepare --num-steps 8")["num_steps"] == 8
    assert json.loads(Path("run/final.json").read_text(encoding="utf-8"))["optimal_value"] is None


@slow
def test_one_hot_features_keep_their_minimum_with_an_intercept():
    dataset = np.eye(2)[[0, 0, 1, 1]], np.array([1.0, 3.0, 11.0, 13.0])
    problem = log_cosh.build(num_workers=1, dataset=dataset, intercept=True)
    assert problem.constants.optimal_value == pytest.approx(np.log(np.cosh(1)))
    assert problem.init(None).tolist() == [0, 0, 7]


@slow
def test_the_non_convex_penalty_leaves_out_the_intercept():
    problem = nonconvex_logistic.build(num_workers=1, dataset=([[0.0], [0.0]], [0, 1]), reg=1.0, intercept=True)
    expected = (np.log1p(np.exp(3)) + np.log1p(np.exp(-3))) / 2 + 4 / 5
    assert problem.objective(np.array([2.0, 3.0], np.float32), problem.data) == pytest.approx(expected)


@slow
@pytest.mark.parametrize("name", ["logistic", "nonconvex_logistic", "log_cosh"])
def test_classes_stand_in_for_owners_only_if_asked(name):
    write(RARE)
    build, dataset = problems.problem(name).build, data.load("own.csv")
    with pytest.raises(ValueError, match=r"own.csv .*owners.*'worker'.*'client'"):
        build(num_workers=2, dataset=dataset, split="by_worker")
    shards = build(num_workers=2, dataset=dataset._replace(workers=dataset.train_targets), split="by_worker").data
    assert [np.unique(row).tolist() for row in shards.examples[1]] == [[0], [1]]


@slow
@pytest.mark.parametrize("name", ["log_cosh", "mlp"])
def test_quantities_cannot_stand_in_for_missing_owners(name):
    write(LINE)
    with pytest.raises(ValueError, match="the heading 'worker' or 'client'"):
        problems.problem(name).build(num_workers=2, dataset=data.load("own.csv"), split="by_worker")
