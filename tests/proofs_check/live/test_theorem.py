"""The convergence theorem, evaluated over a checked run."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from wording import says

from elastic_jax import algorithms, compressors, metrics, run
from elastic_jax.base import Constants
from elastic_jax.problems import quadratic
from proofs_check import live

N, DIM = 4, 10
PROBLEM = quadratic.build(num_workers=N, dim=DIM, centre_spread=0.3)
START = jnp.full(DIM, 2.0)


def check(name, problem=PROBLEM, num_steps=61, options=None, **arguments):
    algorithm = algorithms.variant(name).build(problem.oracle, num_workers=N, **arguments)
    options = {"key": jax.random.key(0), "progress": False, **(options or {})}
    return live.check_run(algorithm, START, problem.data, problem=problem, num_steps=num_steps, **options)


def in_every_step(problem=PROBLEM):
    return {
        "f": metrics.objective(problem, 1),
        "slopes": metrics.grad_norm_sq(problem, 1),
        "distances": metrics.consistency_distance_sq(1),
    }


def text_of(summary):
    return " ".join(str(summary).split())


@pytest.mark.parametrize(
    "step_size",
    [0.1, pytest.param(optax.linear_schedule(0.0, 0.5, 50), marks=pytest.mark.slow)],
    ids=["constant", "schedule"],
)
def test_both_sides_are_the_sums_of_the_theorem(step_size):
    summary = check("local_sgd", step_size=step_size, options={"metrics": in_every_step(), "seeds": 2})
    values, slopes, distances = (summary.result.history[name][1].mean(axis=0) for name in in_every_step())
    alphas = np.array([step_size(t) if callable(step_size) else step_size for t in range(60)])
    L, variance = PROBLEM.constants.smoothness, PROBLEM.constants.grad_variance
    expected = {
        "start": 2 * (values[0] - values[60]),
        "noise": L * variance / N * np.sum(alphas**2),
        "relaxation": L**2 * alphas @ distances[:60].mean(axis=1),
    }
    rate = summary.rate
    assert rate.steps[-1] == 60
    assert {name: term[-1] * alphas.sum() for name, term in rate.terms.items()} == pytest.approx(expected, rel=1e-5)
    assert rate.measured[-1] == pytest.approx(alphas @ slopes[:60] / alphas.sum(), rel=1e-5)
    assert np.all(rate.measured < rate.bound)
    assert f"<= {rate.bound[-1]:.3g} = " in text_of(summary)


@pytest.mark.slow
@pytest.mark.parametrize("step_size", [0.003, 0.1, 0.9])
def test_the_left_side_of_a_long_run_is_close_to_the_mean_over_all_steps(step_size):
    summary = check("synchronous_sgd", step_size=step_size, num_steps=2000, options={"metrics": in_every_step()})
    assert summary.rate.measured[-1] == pytest.approx(summary.result.history["slopes"][1][:-1].mean(), rel=0.1)
    assert np.all(summary.rate.measured < summary.rate.bound)


@pytest.mark.slow
def test_single_gradients_have_the_whole_noise_and_need_the_same_data():
    same = quadratic.build(num_workers=N, dim=DIM, centre_spread=0.0, curvature_spread=0.0)
    rate = check("parameter_server_sgd", same, step_size=0.02).rate
    assert rate.terms["noise"][-1] == pytest.approx(0.02 * same.constants.smoothness * same.constants.grad_variance)
    summary = check("parameter_server_sgd", step_size=0.02)
    assert summary.rate is None
    assert says(text_of(summary), "not declare … same data")


@pytest.mark.slow
def test_unknown_constants_can_be_measured():
    unknown = PROBLEM._replace(constants=Constants())
    assert "--measure curvature grad_variance" in text_of(check("local_sgd", unknown))
    measured = {"curvature": metrics.curvature(unknown, 30), "grad_variance": metrics.grad_variance(10)}
    rate = check("local_sgd", unknown, options={"metrics": measured}).rate
    assert rate.variance == pytest.approx(PROBLEM.constants.grad_variance, rel=0.3)
    assert 0.5 < rate.smoothness / PROBLEM.constants.smoothness <= 1
    assert "only be measured" in text_of(check("gossip_sgd", unknown, options={"metrics": measured}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("local_sgd", {"optimizer": optax.adamw(0.01)}),
        ("local_sgd", {"step_size": 1.5}),
        ("outer_optimizer_sgd", {"period": 5}),
        ("synchronous_sgd", {"compressor": compressors.qsgd(4)}),
    ],
)
def test_it_is_not_evaluated_where_it_does_not_apply(name, arguments):
    summary = check(name, **arguments)
    assert summary.rate is None
    assert "In this run" not in text_of(summary)


@pytest.mark.slow
def test_the_folder_has_the_figure_and_a_resumed_run_the_same_numbers(tmp_path):
    whole = check("local_sgd", num_steps=200)
    check("local_sgd", num_steps=101, options={"run_dir": tmp_path})
    resumed = check("local_sgd", num_steps=200, options={"run_dir": tmp_path})
    np.testing.assert_array_equal(resumed.rate.measured, whole.rate.measured)
    np.testing.assert_array_equal(resumed.rate.bound, whole.rate.bound)
    assert (tmp_path / "rate.png").stat().st_size > 10_000

    steps, values = whole.result.history["curvature_distance"]
    assert steps[1] == 13
    assert whole.curvature_distance == pytest.approx(values[steps >= 150].mean())
    stored = json.loads((tmp_path / "proofs.json").read_text(encoding="utf-8"))["consistency"]
    assert stored["curvature_distance"] == pytest.approx(whole.curvature_distance)
    assert f"C = {whole.curvature_distance:.2g}" in text_of(whole)


@pytest.mark.slow
def test_a_run_that_began_without_these_metrics_resumes_without_them(tmp_path):
    algorithm = algorithms.local_sgd.build(PROBLEM.oracle, num_workers=N)
    checks = {live.NAME: live.metric(live.checks(algorithm, START, PROBLEM), 10)}
    run.run(algorithm, START, PROBLEM.data, num_steps=30, key=jax.random.key(0), metrics=checks, run_dir=tmp_path)
    summary = check("local_sgd", options={"run_dir": tmp_path})
    assert (summary.result.num_steps, summary.rate, summary.curvature_distance) == (61, None, None)


@pytest.mark.slow
def test_a_few_samples_do_not_stand_for_the_left_side():
    algorithm = algorithms.local_sgd.build(PROBLEM.oracle, num_workers=N)
    measured = {name: getattr(metrics, name)(PROBLEM, 50) for name in ("objective", "curvature", "grad_norm_sq")}
    measured |= {live.TERMS: live.rate_terms(10), "grad_variance": metrics.grad_variance(10)}
    result = run.run(algorithm, START, PROBLEM.data, num_steps=200, key=jax.random.key(0), metrics=measured)
    bound = live.rate(algorithm, result.history)
    assert bound.claimed > 0
    assert bound.measured is None


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    "arguments",
    [
        {"step_size": 0.05},
        {"optimizer": optax.sgd(0.005, 0.9)},
        {"optimizer": optax.adamw(0.01)},
        {"step_size": optax.linear_schedule(0.05, 0.01, 300)},
    ],
    ids=["SGD", "momentum", "AdamW", "a schedule"],
)
def test_c_is_given_as_a_measurement_and_never_as_a_cost(arguments):
    summary = check("local_sgd", num_steps=300, **arguments)
    assert f"C = {summary.curvature_distance:.2g}, " in text_of(summary)
    assert "cost" not in text_of(summary)
    assert len(str(summary).partition("Did every step")[2].splitlines()) <= 24


@pytest.mark.slow
def test_a_short_run_gets_a_caveat():
    text = text_of(check("local_sgd", num_steps=100))
    assert "rough value" in text


@pytest.mark.parametrize(("name", "has_rate"), [("swarm_sgd", False), ("local_sgd", True)])
def test_few_active_workers_do_not_compute_the_mean_of_all_in_every_step(name, has_rate):
    problem = quadratic.build(num_workers=32, dim=DIM, centre_spread=0.3)
    algorithm = algorithms.variant(name).build(problem.oracle, num_workers=32)
    added = live.answer.extra_metrics(algorithm, live.checks(algorithm, START), problem, 10, (), None)
    assert (live.theorem.NAME in added) == has_rate
