"""`compare` shows every setting in which runs differ."""

import contextlib
import dataclasses
import functools
from pathlib import Path

import jax
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import algorithms, comparisons, metrics, run
from elastic_jax.cli.train import Train
from elastic_jax.comparisons import _settings
from elastic_jax.problems import mlp

pytestmark = pytest.mark.usefixtures("as_users_run")

BASE = "train --algorithm local_sgd --problem log_cosh --data own.csv --root here --num-workers 2 --num-steps 4"
SHOWN = {
    "algorithm": ("gossip_sgd", {"algorithm": "gossip_sgd"}),
    "problem": ("logistic", {"problem": "logistic"}),
    "data": ("other.csv", {"data": "other.csv"}),
    "target": ("c", {"target": "c"}),
    "prepare": ("", {"prepare": "True", "problem intercept": "True"}),
    "drop": ("b a", {"drop": "a,b"}),
    "regression": ("", {"regression": "True"}),
    "num_workers": ("4", {"num_workers": "4"}),
    "step_size": ("0.05", {"step_size": "0.05"}),
    "set": ("period=2", {"period": "2"}),
    "clock": ("constant(0.1)", {"clock": "constant(0.1)"}),
    "link": ("link(0.001,1e6)", {"link": "link(0.001,1e6)"}),
    "problem_set": ("split=by_label", {"problem split": "by_label"}),
    "seed": ("1", {"seed": "1"}),
    "num_seeds": ("2", {"num_seeds": "2"}),
    "own_starts": ("", {"own_starts": "True"}),
    "measure_every": ("2", {"measure_every": "2"}),
    "measure": ("grad_norm_sq", {"measure": "grad_norm_sq"}),
    "measure_last_epochs": ("1 --measure grad_norm_sq", {"measure_last_epochs": "1", "measure": "grad_norm_sq"}),
    "prove": ("", {"prove": "True"}),
    "num_devices": ("1", {"num_devices": "1"}),
    "devices_per_worker": ("2 --num-devices 4", {"devices_per_worker": "2", "num_devices": "4"}),
}
"""{flag: (another value than that of `BASE`, the settings that are then shown)}."""
SHOWN_OTHERWISE = {"root", "num_steps", "num_rounds"}
WITHOUT_EFFECT = {
    *(
        "run_dir",
        "json",
        "checkpoint_every",
        "on_change",
        "details",
        "all_entries",
        "tensorboard",
    ),  # what is saved and reported
    *("dry_run", "accelerator"),  # there is no run
    *("no_engine", "seed_strategy", "distributed", "coordinator", "num_processes", "process"),  # only rounding changes
}


def test_every_flag_of_train_is_shown_or_has_no_effect():
    flags = {field.name for field in dataclasses.fields(Train)}
    assert flags == SHOWN.keys() | SHOWN_OTHERWISE | WITHOUT_EFFECT
    assert not WITHOUT_EFFECT & Train("ddp", "logistic").config().keys()


@pytest.fixture(scope="module")
def beside_base(tmp_path_factory):
    """Return a function that trains with further flags, and compares that run with `BASE`."""
    folder = tmp_path_factory.mktemp("settings")
    random = np.random.default_rng(0)
    for name in ("here/own.csv", "here/other.csv", "there/own.csv"):
        (folder / name).parent.mkdir(exist_ok=True)
        rows = np.c_[random.normal(size=(40, 3)), np.arange(40) % 2]
        np.savetxt(folder / name, rows, "%.3f", ",", header="a,b,c,target", comments="")

    @functools.cache  # the base, too, is trained within a test, which has JAX's default settings
    def train(name, words=""):
        with contextlib.chdir(folder):
            assert exit_status(*f"{BASE} {words} --run-dir runs/{name}".split()) == 0
        return folder / "runs" / name

    return lambda name, value: comparisons.compare(
        comparisons.read([train("base"), train(name, f"--{name.replace('_', '-')} {value}")])
    )


@pytest.mark.slow
@pytest.mark.filterwarnings(r"ignore:.*integer targets")
@pytest.mark.parametrize("flag", SHOWN)
def test_a_flag_that_affects_a_run_is_shown(flag, beside_base):
    value, expected = SHOWN[flag]
    base, other = beside_base(flag, value)
    assert other.settings == expected
    assert all(base.settings[name] != text for name, text in expected.items())


@pytest.mark.slow
def test_the_steps_have_a_column_of_their_own(beside_base):
    assert [(row.num_steps, row.settings) for row in beside_base("num_steps", 6)] == [(4, {}), (6, {})]


@pytest.mark.slow
def test_other_data_under_the_same_name_are_shown(beside_base):
    base, other = beside_base("root", "there")
    assert list(base.settings) == ["data checksum"]
    assert base.settings != other.settings


def test_the_precision_explains_other_data():
    configs = {str(bits): {"x64": bits == 64, "data": [f"float{bits}[2]"]} for bits in (32, 64)}
    assert _settings.of_runs(configs) == {"32": {}, "64": {"x64": "True"}}


def test_an_argument_of_a_variant_does_not_hide_a_flag_of_its_name():
    found = _settings.settings({"config": {"algorithm": "./own.py", "seed": 1, "set": ["seed=2", "step_size=0.5"]}})
    assert found == {"algorithm": "./own.py", "seed": "1", "set seed": "2", "step_size": "0.5"}


@pytest.mark.slow
def test_runs_from_python_show_the_arguments_of_their_problems(tmp_path):
    key = jax.random.key(0)
    for split, width in (("iid", 2), ("by_label", 3)):
        problem = mlp.build(num_workers=2, split=split, widths=(width,))
        algorithm = algorithms.synchronous_sgd.build(problem.oracle, num_workers=2)
        options = {"num_steps": 2, "key": key, "metrics": {"loss": metrics.loss(1)}, "run_dir": Path(tmp_path, split)}
        run.run(algorithm, problem.init(key), problem.data, **options)
    assert [row.settings for row in comparisons.compare(comparisons.read([tmp_path]))] == [
        {"problem split": "by_label", "problem widths": "(3,)"},
        {"problem split": "iid", "problem widths": "(2,)"},
    ]
