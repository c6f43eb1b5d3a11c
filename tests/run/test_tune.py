"""`run.tune` and `run.study` give what `elastic-jax sweep` gives."""

import json

import optax
import pytest
from commands import exit_status

from elastic_jax import algorithms, comparisons, presets, run
from elastic_jax.problems import quadratic

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]

STEP_SIZES = {"step_size": [0.01, 0.1]}
METHODS = {
    "ddp": run.Method(presets.ddp, STEP_SIZES),
    "parameter_server_sgd": run.Method(algorithms.parameter_server_sgd.build, STEP_SIZES),
}


def test_a_study_in_python_has_the_rows_of_the_command(tmp_path):
    def tune(run_dir, num_workers):
        return run.tune(METHODS, quadratic.build(num_workers=num_workers), num_steps=12, final_seeds=2, run_dir=run_dir)

    study = run.study(tune, over={"num_workers": [2, 3]}, run_dir=tmp_path / "python")
    assert [grid.sweep.num_steps for grid in study.tunings[1].grids] == [12, 36]

    words = f"sweep --algorithm {','.join(METHODS)} --problem quadratic --num-steps 12 --final-seeds 2"
    words += " --over step_size=0.01,0.1 --over num_workers=2,3"
    assert exit_status(*words.split(), "--run-dir", tmp_path / "command", "--json", tmp_path / "out.json") == 0
    record = json.loads((tmp_path / "out.json").read_bytes())
    assert comparisons.study_rows(study) == (record["metric"], record["points"])
    assert len(comparisons.draw_study(study).axes[0].get_legend_handles_labels()[1]) == len(METHODS)


def test_a_schedule_gets_the_number_of_updates_of_its_method(tmp_path):
    counts = set()

    def decaying(count):
        counts.add(count)
        return optax.sgd(optax.linear_schedule(0.1, 0.0, count))

    arguments = {"optimizer": run.OfUpdates(decaying)}
    methods = {name: run.Method(method.build, arguments=arguments) for name, method in METHODS.items()}
    run.tune(methods, quadratic.build(num_workers=3), num_steps=12, final_seeds=1, run_dir=tmp_path)
    assert counts - {10**9} == {12, 36}


@pytest.mark.parametrize(
    ("methods", "options", "name"),
    [
        ({}, {}, "methods"),
        ({"ddp": presets.ddp}, {}, r"methods\['ddp'\]"),
        (METHODS | {"best": METHODS["ddp"]}, {}, "'best'"),
        (METHODS | {"a/b": METHODS["ddp"]}, {}, "'a/b'"),
        (METHODS, {"metric": "validation_accuracy"}, "`validation`"),
        (METHODS, {"metric": "accuracy"}, "metric"),
        (METHODS, {"measure": ["speed"]}, "measure"),
        (METHODS, {"final_seeds": 0}, "final_seeds"),
        ({"ddp": run.Method(presets.ddp)}, {"widen": True}, "widen"),
    ],
)
def test_a_wrong_argument_is_named_before_any_training(methods, options, name, tmp_path):
    with pytest.raises((TypeError, ValueError), match=name):
        run.tune(methods, quadratic.build(num_workers=2), num_steps=4, run_dir=tmp_path, **options)
    assert list(tmp_path.iterdir()) == []


def test_the_command_weights_clients_by_the_shards_that_each_stage_trains_on(tmp_path):
    words = (
        "sweep --algorithm ddp,fedavg --problem logistic --data digits --num-workers 4 --num-steps 10 --final-seeds 1"
    )
    words += " --over fedavg.step_size=0.1 --metric validation_accuracy"
    assert exit_status(*words.split(), "--run-dir", tmp_path) == 0
    tuned, final = (run.read(tmp_path / each).config["objective_weights"] for each in ("fedavg/0", "best/fedavg"))
    assert max(tuned) / min(tuned) == pytest.approx(289 / 288)
    assert max(final) / min(final) == pytest.approx(361 / 360)
