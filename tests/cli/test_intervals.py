"""By default a costly objective takes at most a tenth of a long run's operations."""

import json

import jax
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import algorithms, data, run
from elastic_jax.problems import mlp
from elastic_jax.run import _intervals

pytestmark = [pytest.mark.slow, pytest.mark.ci]

FLAGS = ("--problem", "logistic", "--data", "digits", "--num-workers", 2, "--problem-set", "batch_size=2")


def intervals(folder):
    records = (json.loads(path.read_bytes()) for path in sorted(folder.rglob("config.json")))
    return [record["run"]["metrics"]["objective"]["every"] for record in records if "metrics" in record.get("run", {})]


def train(folder, *flags, num_steps=300):
    command = "train", "--algorithm", "ddp", *FLAGS, "--num-steps", num_steps, "--run-dir", folder
    assert exit_status(*command, *flags) == 0
    return intervals(folder)[0]


@pytest.mark.parametrize(("variant", "images_per_step"), [("ddp", 1024), ("parameter_server_sgd", 256)])
@pytest.mark.parametrize("epochs", [10, 20, 200])
def test_the_share_by_a_count_of_examples(variant, images_per_step, epochs, tmp_path):
    inputs, labels = np.zeros((400_000, 2), np.float32), np.arange(400_000) % 2
    dataset = data.Dataset("zeros", inputs, labels, inputs[:1], labels[:1], 2)
    problem = mlp.build(num_workers=4, dataset=dataset, batch_size=256, widths=(1024, 1024))
    algorithm = algorithms.variant(variant).build(problem.oracle, num_workers=4)
    num_steps = epochs * len(inputs) // images_per_step
    params = jax.eval_shape(problem.init, jax.random.key(0))
    every = _intervals.choose_for_objective(
        _intervals.Interval.of("", None), num_steps, algorithm, params, problem, tmp_path
    )
    passes = len(range(0, num_steps, every)) + 2
    assert 0.08 < passes / (passes + 3 * epochs) <= 0.1  # a gradient takes three times the operations of a loss


def test_small_problems_stored_runs_and_the_flag_keep_their_steps(tmp_path, monkeypatch):
    assert train(tmp_path / "small") == 100
    monkeypatch.setattr(_intervals, "FEW_FLOPS", 0)
    assert train(tmp_path / "small", num_steps=400) == 100
    assert train(tmp_path / "asked", "--measure-every", 10) == 100
    assert train(tmp_path / "costly") == train(tmp_path / "costly", num_steps=5000) > 300


def test_the_points_and_final_runs_of_a_sweep_follow_the_same_rule(tmp_path, monkeypatch):
    monkeypatch.setattr(_intervals, "FEW_FLOPS", 0)
    command = "sweep", "--algorithm", "ddp,parameter_server_sgd", *FLAGS, "--num-steps", 300, "--run-dir", tmp_path
    assert exit_status(*command, "--over", "step_size=0.01") == 0
    assert len(intervals(tmp_path)) >= 4
    assert min(intervals(tmp_path)) > 300


@pytest.mark.slow
def test_a_named_metric_follows_the_interval_that_is_chosen(tmp_path):
    flags = "train --algorithm fedavg --problem logistic --data digits --num-workers 2 --num-steps 22 --set period=7"
    assert exit_status(*flags.split(), "--measure", "test_accuracy", "--measure-every", 7, "--run-dir", tmp_path) == 0
    assert run.read(tmp_path).history["test_accuracy"][0].tolist() == [0, 7, 14, 21]
