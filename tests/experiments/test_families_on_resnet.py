"""The families are compared at equal gradients, with whole schedules, and are tuned without the test set."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import jax
import optax
import pytest

from elastic_jax import algorithms, base, run
from elastic_jax.problems import logistic
from experiments import families_on_resnet as script
from experiments.parts.experiment import Results

pytestmark = pytest.mark.slow

CONFIG = replace(script.SIZES["smoke"], epochs=2.0)


def linear_model(num_workers, dataset, batch_size, **_):
    return logistic.build(num_workers=num_workers, dataset=dataset, batch_size=batch_size)


@pytest.mark.parametrize("method", script.METHODS)
def test_all_methods_have_equal_gradients_of_equal_weight_and_a_whole_schedule(method, monkeypatch):
    schedules = []
    monkeypatch.setattr(script.images, "network", linear_model)
    monkeypatch.setattr(optax, "cosine_decay_schedule", lambda *arguments: schedules.append(arguments) or 0.1)
    problem, algorithm, num_steps = script.build(CONFIG, method)
    num_active = base.num_active(algorithm, problem.init(jax.random.key(0)), problem.data)
    assert num_steps * num_active == 180  # two epochs of 1,442 digits, in batches of 16
    variant, arguments = script.METHODS[method]
    build = partial(algorithms.variant(variant).build, problem.oracle, num_workers=4, **arguments)
    num_updates = run.num_updates(build, problem.init(jax.random.key(0)), problem.data, num_steps=num_steps)
    is_swarm = method == script.SWARM  # a worker's step moves x by α/n times its gradient
    assert schedules == [(0.02 if is_swarm else 0.02 * num_active / 4, num_updates)]


def test_pilots_choose_by_held_out_training_images(tmp_path, monkeypatch):
    def build(pilot, _, num_validation):
        assert (num_validation, pilot.epochs) == (200, 1.0)
        return SimpleNamespace(evaluate=lambda _: {"test_accuracy": pilot.momentum}), None, 1

    monkeypatch.setattr(script, "build", build)
    monkeypatch.setattr(script.runs, "of_one", lambda *_, **__: SimpleNamespace(params=None))
    config = replace(CONFIG, pilots=((1.0, 0.1), (2.0, 0.7), (3.0, 0.3)))
    assert script.tune(config, "asynchronous server", tmp_path, "a") == replace(config, step_size=2.0, momentum=0.7)
    assert script.tune(config, script.DDP, tmp_path, "b") == config


@pytest.mark.parametrize("taker", [script.CONTROL, script.TOP_30])
def test_a_run_takes_the_values_of_the_server_from_its_pilots(taker, tmp_path, monkeypatch):
    pilots = []

    def build(pilot, method, _):
        pilots.append(method)
        return SimpleNamespace(evaluate=lambda _: {"test_accuracy": pilot.momentum}), None, 1

    monkeypatch.setattr(script, "build", build)
    monkeypatch.setattr(script.runs, "of_one", lambda *_, **__: SimpleNamespace(params=None))
    monkeypatch.setattr(script, "train", lambda config, _: {"accuracy": 50.0, "step_size": config.step_size})
    config = replace(CONFIG, methods=(taker, script.SERVER, script.DDP), pilots=((1.0, 0.1), (2.0, 0.7)))
    assert script.measure(config, tmp_path)["step_size"].tolist() == [2.0, 2.0, 0.02]
    assert pilots == [script.SERVER] * 2


@pytest.mark.parametrize(("control", "holds"), [(85.9, True), (86.1, False)])
def test_the_server_is_held_against_the_control(control, holds):
    accuracies = {script.DDP: 88.0, script.SERVER: 85.0, script.CONTROL: control}
    rows = [{"method": method, "accuracy": value, "violated checks": 0} for method, value in accuracies.items()]
    last = list(script.claims(Results(rows), CONFIG))[-1]
    assert (last.claim, last.holds) == ("asynchronous server: accuracy minus that of DDP control", holds)


@pytest.mark.parametrize(
    ("ddp", "local", "violated", "failing"), [(89, 88.1, 0, []), (10, 10, 0, [0]), (89, 89, 1, [2]), (89, 87.9, 0, [3])]
)
def test_claims_notice_guessing_a_violation_and_a_gap(ddp, local, violated, failing):
    rows = [
        {"method": script.DDP, "accuracy": ddp, "violated checks": 0},
        {"method": "local SGD", "accuracy": local, "violated checks": violated},
    ]
    assert [place for place, claim in enumerate(script.claims(Results(rows), CONFIG)) if not claim.holds] == failing
