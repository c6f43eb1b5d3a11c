"""A short run of `train` measures a costly objective once, at its end, and a sample of it before."""

import contextlib
import json
import shutil
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status

from elastic_jax import base, comparisons, data, devices, oracles, planning, run
from elastic_jax.problems import _passes, mlp, resnet, supervised
from elastic_jax.run import _final_pass, _intervals

pytestmark = [pytest.mark.slow, pytest.mark.ci]

FLAGS = "--problem", "mlp", "--data", "digits", "--num-workers", 4, "--problem-set", "batch_size=2", "widths=(8,)"
SAMPLED = "sampled_objective"


@pytest.fixture(autouse=True)
def costly(monkeypatch):
    monkeypatch.setattr(_intervals, "FEW_FLOPS", 0)


def train(folder, *flags, algorithm="ddp", num_steps=40, status=0):
    command = "train", "--algorithm", algorithm, *FLAGS, *flags, "--num-steps", num_steps, "--run-dir", folder
    assert exit_status(*command, "--json", folder.with_suffix(".json")) == status
    return run.read(folder)


@pytest.mark.parametrize(
    ("algorithm", "flags"),
    [
        ("ddp", ()),
        ("ddp", ("--num-seeds", 2)),
        ("local_sgd", ("--num-devices", 4)),
        ("local_sgd", ("--num-devices", 4, "--devices-per-worker", 2, "--num-seeds", 2)),
        ("fedavg", ("split=dirichlet", "alpha=0.3", "--set", "period=7")),
    ],
)
def test_the_final_values_are_those_of_a_run_that_measures_all_along(algorithm, flags, tmp_path):
    sampled = train(tmp_path / "sampled", *flags, algorithm=algorithm)
    whole = train(tmp_path / "whole", *flags, "--measure-every", 10, algorithm=algorithm)
    assert SAMPLED not in whole.history
    assert sampled.final.keys() == whole.final.keys()
    assert ("weighted_objective" in whole.final) == (algorithm == "fedavg")
    for name, value in whole.final.items():
        np.testing.assert_allclose(sampled.final[name], value, rtol=1e-6)
    for name in {"objective", "weighted_objective"} & whole.final.keys():
        steps, values = sampled.history[name]
        assert steps.tolist() == [40]
        np.testing.assert_array_equal(values[:, 0], sampled.final[name])
    steps, values = sampled.history[SAMPLED]
    assert steps.tolist() == [0, 39]
    np.testing.assert_allclose(values, whole.history["objective"][1], rtol=0.15)
    record = json.loads((tmp_path / "sampled.json").read_bytes())
    assert record["metrics"]["objective"]["steps"] == [40]
    assert record["final"].keys() == json.loads((tmp_path / "whole.json").read_bytes())["final"].keys()


def test_each_example_is_measured_once_and_the_bar_follows():
    seen, shares = [], []

    def measure(params, batch):
        jax.debug.callback(lambda rows: seen.extend(rows.tolist()), batch)
        return {"loss": params * batch}

    examples = jnp.arange(4000.0)
    problem = supervised.build(
        init=jnp.ones_like, loss=lambda x, batch: jnp.mean(x * batch), measure=measure, examples=examples, num_workers=4
    )
    seen.clear()
    values = _passes.in_pieces(jnp.ones(()), problem.data, {"f": None}, shares.append, **problem.objective.keywords)
    jax.effects_barrier()
    assert values["f"] == pytest.approx(1999.5)
    assert set(seen) == set(range(4000))
    assert len(seen) == 16 * supervised.BLOCK_SIZE
    assert shares == sorted(shares)
    assert (len(shares), shares[-1]) == (16, 1)


@pytest.mark.parametrize("layout", ["padded", "packed", "mesh", "frozen"])
def test_pieces_and_samples_of_unequal_shards_with_weights(layout, monkeypatch):
    monkeypatch.setattr(_passes, "MOST_PIECES", 3)
    labels = np.repeat(np.arange(20), [3] * 19 + [2000])

    def loss(x, batch, frozen=1.0):
        weights = (batch % 2).astype(x.dtype) + 1
        return oracles.Weighted(jnp.sum(weights * x * frozen * batch.astype(x.dtype)) / weights.sum(), weights.sum())

    more = {"frozen": jnp.float32(2)} if layout == "frozen" else {}
    with data.without_padding() if layout == "packed" else contextlib.nullcontext():
        problem = supervised.build(
            init=lambda _: jnp.ones((), jnp.float32),
            loss=loss,
            examples=np.arange(len(labels)),
            **{"labels": labels, "split": "by_worker", "num_workers": 20, "batch_size": 1, "block_size": 64, **more},
        )
    params, shards = problem.init(None), problem.data
    assert (type(shards) is base.Shards) == (layout in ("padded", "mesh"))
    if layout == "mesh":
        mesh = devices.make_mesh(2)
        params, shards = devices.place(params, mesh), devices.place_data(shards, mesh)
    weights = np.linspace(1, 2, 20) / 30
    weightings = {"equal": None, "weighted": weights}
    values = _passes.in_pieces(params, shards, weightings, lambda _: None, **problem.objective.keywords)
    np.testing.assert_allclose(values["equal"], problem.objective(params, shards), rtol=1e-6)
    np.testing.assert_allclose(values["weighted"], problem.objective(params, shards, worker_weights=weights), rtol=1e-6)

    sample = _final_pass._sample(shards, 6)
    stored = np.asarray(problem.data.examples)
    np.testing.assert_array_equal(sample.examples[0], np.repeat(stored[0, :3], 2))
    np.testing.assert_array_equal(sample.examples[-1], stored[-1, [166, 500, 833, 1166, 1500, 1833]])
    np.testing.assert_allclose(problem.objective(params, sample), values["equal"], rtol=0.2)


def test_only_models_that_reuse_their_parameters_get_small_blocks():
    sizes = []
    for problem in (mlp.build(num_workers=4), resnet.build(num_workers=4)):
        intensity = _final_pass.flops_per_parameter(problem, jax.eval_shape(problem.init, jax.random.key(0)))
        sizes.append(_final_pass.with_fast_passes(problem, None, intensity).objective.keywords["block_size"])
    assert sizes[0] > 200
    assert sizes[1] < 32


def test_an_objective_that_a_user_has_bound_is_left_alone():
    problem = mlp.build(num_workers=4)
    own = partial(supervised.objective, measure=problem.objective.keywords["measure"])
    assert _final_pass.is_possible(problem)
    assert not _final_pass.is_possible(problem._replace(objective=own))


def test_other_runs_measure_the_whole_objective(tmp_path, monkeypatch):
    assert SAMPLED not in train(tmp_path / "long", num_steps=2000).history
    assert SAMPLED not in train(tmp_path / "rate", "--prove", "--measure", "curvature", "grad_variance").history
    sweep = "sweep", "--algorithm", "ddp,local_sgd", *FLAGS, "--num-steps", 40, "--over", "step_size=0.01"
    assert exit_status(*sweep, "--run-dir", tmp_path / "sweep") == 0
    assert not any(SAMPLED in path.read_text() for path in (tmp_path / "sweep").rglob("metrics.csv"))

    with monkeypatch.context() as cheap:
        cheap.setattr(_intervals, "FEW_FLOPS", 1e12)
        assert SAMPLED not in train(tmp_path / "stored").history
    assert train(tmp_path / "stored", num_steps=50).history["objective"][0].tolist() == [0, 49]


@pytest.mark.parametrize("has_arrays", [True, False])
def test_a_run_that_is_repeated_or_extended_has_one_row(has_arrays, tmp_path):
    expected = train(tmp_path / "at once", num_steps=60)
    for num_steps in (40, 40, 60):
        train(tmp_path / "run", num_steps=num_steps)
        if not has_arrays:
            shutil.rmtree(tmp_path / "run" / "metrics.arrays")
        stored = run.read(tmp_path / "run")
        assert stored.history["objective"][0].tolist() == [num_steps]
    assert stored.final.keys() == expected.final.keys() >= {"objective", "test_accuracy"}
    for name in ("objective", SAMPLED):
        np.testing.assert_array_equal(stored.history[name][1], expected.history[name][1])


def test_a_finished_run_keeps_its_row_and_is_not_measured_again(tmp_path, monkeypatch):
    first = train(tmp_path / "run")
    table = (tmp_path / "run" / "metrics.csv").read_bytes()
    monkeypatch.delattr(_final_pass, "_measure")
    monkeypatch.delattr(_final_pass._results, "add_rows")
    assert train(tmp_path / "run").final["objective"] == first.final["objective"]
    assert (tmp_path / "run" / "metrics.csv").read_bytes() == table


def test_an_interrupted_pass_loses_no_step(tmp_path, monkeypatch, capsys):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(_final_pass, "_report_share", interrupt)
        assert "objective" not in train(tmp_path / "run", status=130).history
    assert "start it again" in capsys.readouterr().err
    assert run.load_params(tmp_path / "run", mlp.build(num_workers=4, widths=(8,)).init)
    assert "objective" in train(tmp_path / "run").final


def test_the_warning_about_a_rise_names_the_sample(tmp_path):
    with pytest.warns(UserWarning, match="sampled objective rose"):
        train(tmp_path / "run", "--step-size", 30, num_steps=3)


def compare(tmp_path, *names_and_flags):
    arguments = [tmp_path / text if (tmp_path / str(text)).is_dir() else text for text in names_and_flags]
    assert exit_status("compare", *arguments, "--figure", tmp_path / "curves", "--json", tmp_path / "table.json") == 0
    return json.loads((tmp_path / "table.json").read_bytes())


def test_samples_are_compared_only_with_samples(tmp_path, monkeypatch, capsys):
    drawn, draw = [], comparisons.draw
    monkeypatch.setattr(comparisons, "draw", lambda runs, names, **_: (drawn.append(names), draw(runs, names))[1])
    one, other = train(tmp_path / "one"), train(tmp_path / "other", "--step-size", 0.05)
    whole = train(tmp_path / "whole", "--measure-every", 1)
    capsys.readouterr()

    record = compare(tmp_path, "one", "other", "--reach", 2.2)
    assert record["metric"] == "objective"
    assert [row["num_steps"] for row in record["runs"]] == [40, 40]
    assert record["runs"][0]["value"] == one.final["objective"].item()
    assert drawn.pop() == [SAMPLED]
    assert "only after" not in capsys.readouterr().out

    assert SAMPLED not in json.dumps(compare(tmp_path, "one", "whole", "--reach", 2.2)["runs"][1])
    assert drawn.pop() == ["objective"]
    assert "its curve is sampled_objective" in capsys.readouterr().out

    row = planning.Row(*[1.0] * len(planning.Row._fields))
    assert all(SAMPLED in " ".join(each.remarks) for each in planning.to_loss([row] * 2, [one, other]))
    mixed = planning.to_loss([row] * 2, [one, whole])
    assert mixed[0].loss == pytest.approx(max(one.final["objective"].item(), whole.history["objective"][1].min()))


def test_a_diverged_run_is_compared_as_diverged(tmp_path):
    train(tmp_path / "good")
    assert train(tmp_path / "bad", "--step-size", 1e20, status=1).divergence
    good, bad = compare(tmp_path, "good", "bad", "--metric", "objective")["runs"]
    assert good["value"] > 0
    assert bad["value"] is None


def test_another_problem_is_noticed_by_the_sample(tmp_path):
    runs = {name: train(tmp_path / name) for name in ("one", "two")}
    steps, values = runs["one"].history[SAMPLED]
    runs["other"] = runs["one"]._replace(history=runs["one"].history | {SAMPLED: (steps, 2 * values)})
    remarks = [" ".join(row.remarks) for row in comparisons.compare(runs)]
    assert ["sampled objective of" in text for text in remarks] == [False, False, True]
