"""Sweeps over workers, problems and graphs; examples and epochs as axes; pools of seeds."""

import json
import shlex
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest
from commands import exit_status
from scipy import stats

from elastic_jax import algorithms, comparisons, data, metrics, run
from elastic_jax.problems import mlp

pytestmark = pytest.mark.slow

SMALL = "--problem logistic --num-steps 8"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(text, status=0):
    assert exit_status(*shlex.split(text), "--json", "out.json") == status
    return json.loads(Path("out.json").read_text(encoding="utf-8")) if status < 2 else None


def final(flags, name="objective"):
    shutil.rmtree("single", ignore_errors=True)
    return pytest.approx(np.mean(command(f"train {SMALL} {flags} --run-dir single")["final"][name]))


@pytest.mark.ci
def test_each_point_is_the_run_that_train_makes_and_more_values_extend_the_sweep():
    sweep = f"sweep --algorithm local_sgd {SMALL} --over problem.seed=3 --over batch_size=2 --over num_workers="
    (first,) = command(sweep + "4")["points"]
    record = command(sweep + "2,4")
    assert record["points"][1] == first
    assert record["points"][0]["point"] == {"problem.seed": "3", "batch_size": "2", "num_workers": "2"}
    assert record["points"][0]["value"] == final(
        "--algorithm local_sgd --num-workers 2 --problem-set seed=3 batch_size=2"
    )
    assert Path(record["figures"][0]).exists()
    assert len(Path(record["run_dir"], "sweep.csv").read_text(encoding="utf-8").splitlines()) == 3


def test_fedavg_is_judged_by_its_own_objective_unless_another_is_asked_for():
    flags = "--algorithm FedAvg --num-workers 3 --problem-set split=dirichlet"
    for asked, metric in {"": "weighted_objective", "--metric objective": "objective"}.items():
        record = command(f"sweep {SMALL} {flags} --over alpha=0.5 --over step_size=0.1,0.2 {asked}")
        assert (record["metric"], record["points"][0]["value"]) == (metric, final(f"{flags} alpha=0.5", metric))


def test_several_methods_are_tuned_for_each_problem():
    over = "--over num_workers=2,4 --over local_sgd.period=2,4"
    points = command(f"sweep --algorithm ddp,local_sgd {SMALL} {over} --final-seeds 2")["points"]
    assert [point["algorithm"] for point in points] == ["ddp", "local_sgd"] * 2
    period = points[3]["point"]["period"]
    assert points[3]["value"] == final(
        f"--algorithm local_sgd --num-workers 4 --seed -1 --num-seeds 2 --set period={period}"
    )


def test_methods_with_the_same_weights_are_compared_by_their_own_objective():
    flags = "--num-workers 3 --problem-set split=dirichlet"
    record = command(f"sweep --algorithm FedAvg,FedAdam {SMALL} {flags} --over alpha=0.5 --final-seeds 1")
    expected = final(f"--algorithm FedAvg --seed -1 {flags} alpha=0.5", "weighted_objective")
    assert (record["metric"], record["points"][0]["value"]) == ("weighted_objective", expected)


def test_a_name_of_the_variant_keeps_its_meaning():
    Path("with_period.py").write_text(
        "from elastic_jax.problems import quadratic\n"
        "def build(*, num_workers, period=1):\n"
        "    return quadratic.build(num_workers=num_workers, dim=period)\n",
        encoding="utf-8",
    )
    over = "--over period=2 --over problem.period=3"
    command(f"sweep --algorithm local_sgd --problem ./with_period.py --num-steps 4 {over} --run-dir out")
    asked = run.read("out/problem.period=3/0").config["asked"]["arguments"]
    assert (asked["period"], asked["oracle"]["period"]) == (2, 3)


@pytest.mark.parametrize(
    ("variant", "name", "spelled_out"),
    [
        ("gossip_sgd", "topology", "mixing=constant(torus(2,4))"),
        ("gossip_sgd", "mixing", "mixing=constant(torus(2,4))"),
        ("push_sum_sgd", "topology", "shares=of_topology(torus(2,4))"),
        ("choco_sgd", "topology", "topology=torus(2,4)"),
    ],
)
def test_graphs_have_names(variant, name, spelled_out):
    ring, torus = command(f"sweep --algorithm {variant} {SMALL} --over {name}=ring,torus")["points"]
    assert ring["value"] != torus["value"] == final(f"--algorithm {variant} --set {spelled_out}")


def test_distances_dry_runs_and_divergence():
    sweep = "sweep --algorithm local_sgd --problem quadratic --num-steps 80 --over num_workers=1,2"
    assert len(command(f"{sweep} --dry-run")["programs"]) >= 1
    assert not Path("runs").exists()
    alone, pair = command(f"{sweep} --metric consistency_constant")["points"]
    assert alone["value"] == 0 < pair["value"] <= pair["bound"]
    assert command(f"{sweep} --step-size 1e9", status=1)["best"] is None


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--over num_workers=2,0", "num_workers = 0"),
        ("--over num_workers=2,2", "twice"),
        ("--over num_workers=2 --num-workers 4", "another flag"),
        ("--over reg=1,2 --problem-set reg=3", "another flag"),
        ("--over problem.regg=1", "'reg'"),
        ("--over ddp.num_workers=2", "all variants"),
    ],
)
def test_mistakes_are_refused_before_any_training(flags, message, capsys):
    command(f"sweep --algorithm ddp {SMALL} {flags}", status=2)
    assert message in capsys.readouterr().err
    assert not Path("runs").exists()


@pytest.mark.ci
def test_runs_with_different_batches_are_compared_by_examples_and_epochs():
    for size in (4, None):
        command(f"train --algorithm ddp {SMALL} --problem-set batch_size={size} --run-dir runs/{size}")
    rows = command("compare runs --x epochs --after examples=256")["runs"]
    assert [(row["totals"]["total_examples"], row["totals"]["total_epochs"]) for row in rows] == [(256, 1), (2048, 8)]
    assert rows[0]["after"][0]["value"] == pytest.approx(rows[0]["value"])
    command("plot runs/4 --x examples")


def test_batches_from_the_host_count_too():
    problem = mlp.build(num_workers=2, batch_size=None, widths=())
    loader = data.batches(data.load("digits"), num_workers=2, batch_size=7)
    algorithm = algorithms.parameter_server_sgd.build(problem.oracle, num_workers=2)
    options = {"num_steps": 5, "key": jax.random.key(0), "metrics": {"count": metrics.total_gradients(1)}}
    run.run(algorithm, problem.init, loader, run_dir="out", **options)
    assert run.read("out").along("total_epochs", np.array([5])).item() == pytest.approx(35 / 1442)


@pytest.mark.ci
def test_folders_that_differ_only_in_their_seed_are_pooled_on_request(capsys):
    train = "train --algorithm ddp --problem quadratic --num-steps 8"
    values = [command(f"{train} --seed {seed} --run-dir runs/a{seed}")["final"]["objective"] for seed in range(3)]
    command(f"{train} --seed 4 --step-size 0.2 --run-dir runs/b")
    assert len(command("compare runs")["runs"]) == 4
    pool, other = command("compare runs --pool-seeds")["runs"]
    assert (pool["name"], pool["num_seeds"], pool["seeds_share"], other["name"]) == (
        "a0 and 2 more",
        3,
        "the split",
        "b",
    )
    assert (pool["low"], pool["high"]) == pytest.approx(stats.t.interval(0.95, 2, np.mean(values), stats.sem(values)))

    runs = comparisons.read(["runs"])
    begun = {name: (steps[:1], rows[:, :1]) for name, (steps, rows) in runs["a1"].history.items()}
    runs["a1"] = runs["a1"]._replace(history=begun, final={})
    assert comparisons.compare(comparisons.pool_seeds(runs))[0].unfinished == "objective of step 0"
    Path("runs/a2/divergence.json").write_text('{"step": 5, "worker": 0, "seed": null}', encoding="utf-8")
    assert command("compare runs --pool-seeds")["runs"][0]["value"] is None

    shutil.copytree("runs/a0", "runs/copy")
    command("compare runs --pool-seeds", status=2)
    assert "the same seed" in capsys.readouterr().err


def test_the_seed_of_the_split_may_differ_but_not_its_concentration():
    for seed, alpha in enumerate([1, 1, 2]):
        command(f"train --algorithm FedAvg {SMALL} --seed {seed} --problem-set split=dirichlet {alpha=} {seed=}")
    rows = command("compare runs --pool-seeds")["runs"]
    assert [(row["num_seeds"], row["seeds_share"]) for row in rows] == [(2, "the start"), (1, "")]


def test_mlp_learns_prices_in_raw_units_from_a_prepared_table(capsys):
    areas = np.random.default_rng(0).integers(30, 200, 200)
    lines = [f"{area},{'ab'[j % 2]},x,{3000 * area + 100_000 * (j % 2)}" for j, area in enumerate(areas)]
    Path("own.csv").write_text("\n".join(["area,town,note,Price", *lines]), encoding="utf-8")
    flags = "--data own.csv --target price --prepare --drop note --regression --num-workers 2"
    optimizer = "optimizer=adamw(cosine_decay_schedule(0.01,num_updates))"
    values = command(f"train --algorithm local_sgd --problem mlp {flags} --set {optimizer}")["final"]
    assert 10 < np.sqrt(values["test_squared_error"]).item() < 3000
    assert "Predicting the column 'Price'" in capsys.readouterr().out
