"""The default curve of the distance shows the drift, even if the regular measurements all follow averagings."""

import math

import numpy as np
import pytest
from commands import exit_status

from elastic_jax import comparisons, run
from elastic_jax.cli.train import Train
from elastic_jax.run import _usual

pytestmark = pytest.mark.slow


DISTANCE = "consistency_distance_sq"
BETWEEN = "consistency_distance_sq_between"
FLAGS = ["--algorithm", "local_sgd", "--problem", "quadratic", "--num-steps", "61", "--set", "period=10"]


def trained(folder, *flags):
    assert exit_status("train", *FLAGS, "--run-dir", str(folder), *flags) == 0
    return run.read(folder)


def test_figures_show_the_true_distances_between_averagings(tmp_path):
    stored = trained(tmp_path / "default")
    dense = trained(tmp_path / "dense", "--measure-every", "1")
    assert BETWEEN not in dense.history
    assert stored.history[DISTANCE][1].max() < 1e-9
    expected = dense.history[DISTANCE][1].mean(axis=(0, 2))
    panels = {axis.get_title(): axis for axis in comparisons.draw_run(stored).axes}
    assert BETWEEN not in panels
    for axis in (panels[DISTANCE], comparisons.draw({"local": stored}, DISTANCE, x="steps").axes[0]):
        steps, drawn = axis.lines[0].get_data()
        np.testing.assert_allclose(drawn, expected[steps.astype(int)], rtol=1e-4, atol=1e-9)
        assert drawn.max() > expected.max() / 2


def test_a_sweep_stores_the_drift(tmp_path):
    assert exit_status("sweep", *FLAGS, "--over", "step_size=0.05,0.1", "--run-dir", str(tmp_path)) == 0
    assert run.read(tmp_path / "0").history[BETWEEN][1].max() > 0.1


@pytest.mark.parametrize("name", ["swarm_sgd", "asynchronous_gossip_sgd", "asynchronous_elastic_averaging_sgd"])
def test_the_mean_over_idle_workers_is_not_taken_more_often(name, tmp_path):
    assert BETWEEN not in Train(name, "quadratic", run_dir=tmp_path).prepared()[0].start.keywords["metrics"]


@pytest.mark.parametrize("name", ["federated_averaging_sgd", "outer_optimizer_sgd", "fedbuff_sgd"])
def test_other_methods_with_rounds_are_measured_between_them(name, tmp_path):
    assert BETWEEN in Train(name, "quadratic", run_dir=tmp_path).prepared()[0].start.keywords["metrics"]


@pytest.mark.parametrize("every", [2, 6, 10, 17, 100, 210, 2**31 - 2])
def test_no_period_divides_both_intervals(every):
    interval = _usual._coprime_interval(every)
    assert math.gcd(interval, every) == 1
    assert every < interval < 2**31
