"""Seeds with their own starts and loaders, the model of a finished folder, and choices by accuracy."""

import json
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from trees import assert_close

from elastic_jax import algorithms, comparisons, data, metrics, oracles, presets, problems, run

pytestmark = pytest.mark.usefixtures("as_users_run")
ORACLE = oracles.from_loss(lambda x, batch: ((x["a.b"][0] - batch) ** 2).mean())
BUILD = partial(algorithms.local_sgd.build, ORACLE, num_workers=2, period=2)
SGD, DATA = BUILD(), np.float32([[1], [3]])


def init(key):
    return {"a.b": (jax.random.normal(key, (1,)),)}


def train(start=init, batches=DATA, algorithm=SGD, **more):
    return run.run(algorithm, start, batches, **{"num_steps": 4, "key": jax.random.key(0), "progress": False} | more)


def numbers(result):
    return np.ravel(result.params["a.b"][0]).tolist()


def loader(seed):
    return data.batches(np.arange(50.0), num_workers=2, batch_size=3, seed=seed)


@pytest.mark.parametrize(("strategy", "is_shared"), [("vmap", False), ("loop", True)])
def test_each_seed_has_the_start_of_its_own_key(strategy, is_shared):
    alone = [numbers(train(key=run.seed_key(jax.random.key(0), seed, is_shared)))[0] for seed in range(3)]
    assert len(set(alone)) == 3
    options = {"seeds": 3, "seed_strategy": strategy, "share_schedule": is_shared}
    assert numbers(train(**options)) == pytest.approx(alone)
    swept = run.sweep(BUILD, init, DATA, over={"step_size": [0.3, 0.1]}, num_steps=4, key=jax.random.key(0), **options)
    assert numbers(swept)[3:] == pytest.approx(alone)


def test_each_seed_has_its_own_loader_also_after_resuming(tmp_path):
    start, options = init(jax.random.key(0)), {"seeds": 2, "metrics": {"loss": metrics.loss(1)}}
    train(start, loader, num_steps=2, run_dir=tmp_path / "own", **options)
    resumed = train(start, loader, run_dir=tmp_path / "own", **options)
    assert numbers(resumed) == pytest.approx([numbers(train(start, loader(seed)))[0] for seed in range(2)])
    with pytest.raises(ValueError, match="share_batches"):
        train(init, (batch for batch in loader(0)), **options)
    train(init, loader(0), run_dir=tmp_path / "shared", share_batches=True, **options)
    table = comparisons.table(comparisons.compare(comparisons.read([tmp_path])))
    assert table[-1].cells == ["the start", "the split and the batches"]


def test_each_seed_draws_its_own_batches_from_the_same_shards():
    def batches():
        return data.batches(np.arange(64, dtype=np.float32), num_workers=2, batch_size=2, split="in_order")

    start = init(jax.random.key(0))
    own, shared = (numbers(train(start, batches(), seeds=3, share_batches=each)) for each in (False, True))
    assert (len(set(own)), len(set(shared))) == (3, 1)
    assert own[0] == pytest.approx(shared[0])
    assert (next(batches().of_seed(2)) // 32).tolist() == [[0, 0], [1, 1]]


@pytest.mark.parametrize("dtype", ["float32", pytest.param("bfloat16", marks=pytest.mark.slow)])
def test_a_folder_gives_the_model_of_its_server_in_the_users_tree(tmp_path, dtype):
    def start(key):
        return jax.tree.map(lambda leaf: leaf.astype(dtype), init(key))

    diloco = presets.diloco(ORACLE, num_workers=2, period=3, step_size=0.1)
    result = train(start, algorithm=diloco, seeds=2, run_dir=tmp_path)
    (leaf,) = run.load_params(tmp_path, start, seed=1)["a.b"]
    assert leaf.dtype == dtype
    assert leaf == result.model_params["a.b"][0][1] != result.params["a.b"][0][1]
    assert run.load_params(tmp_path, seed=1) == {"a.b": {"0": leaf}}
    with pytest.raises(ValueError, match=r"another model: .*\(2,\).*\(1,\)"):
        run.load_params(tmp_path, {"a.b": (jnp.zeros(2),)})
    with pytest.raises(ZeroDivisionError):
        train(start, algorithm=diloco, seeds=2, run_dir=tmp_path, num_steps=9, watch=lambda *_: 1 / 0)
    with pytest.raises(ValueError, match="no intact params"):
        run.load_params(tmp_path)


@pytest.mark.slow
def test_an_older_folder_of_a_gpu_gets_its_model_on_a_cpu(tmp_path):
    first = train(run_dir=tmp_path)
    (tmp_path / "params.npz").unlink()
    for file in (tmp_path / "config.json", *tmp_path.rglob("_sharding")):
        text = file.read_bytes().replace(str(jax.devices()[0]).encode(), b"cuda:0")
        file.write_bytes(text.replace(b'"cpu"', b'"gpu"'))
    with pytest.warns(UserWarning, match="gpu -> cpu"):
        train(run_dir=tmp_path)
    assert_close(run.load_params(tmp_path, init), first.params)


def test_the_best_accuracy_is_the_highest_that_has_not_diverged():
    values = np.array([[0.2], [0.8], [0.9]])
    history = {"test": (np.zeros(1), {"test_accuracy": values}), "one_minus_accuracy": (np.zeros(1), 1 - values)}
    sweep = run.Sweep(({"a": 0}, {"a": 1}, {"a": 2}), history, np.array([0, 0, np.nan]), 1, None, 1, 0, 0)
    assert sweep.best("test_accuracy")[:2] == sweep.best("test.test_accuracy")[:2] == ({"a": 1}, 0.8)
    assert sweep.best("one_minus_accuracy").point == {"a": 1}
    assert sweep.best("test_accuracy", maximize=False).point == {"a": 0}


@pytest.mark.slow
@pytest.mark.parametrize(("part", "words"), [("validation", "a validation split"), ("test", "the test set")])
def test_a_sweep_chooses_by_accuracy_and_stores_that_of_the_test_set(part, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    over = ",".join(f"sgd(cosine_decay_schedule({rate},num_updates))" for rate in (0.001, 1.0))
    flags = (
        f"--problem logistic --problem-set reg=0 init_scale=0.1 --data digits --num-steps 40 --over optimizer={over}"
    )
    command = f"sweep --algorithm DDP,again=DDP {flags} --metric {part}_accuracy --final-seeds 2 --run-dir out --json j"
    assert exit_status(*command.split()) == 0
    record, digits = json.loads((tmp_path / "j").read_bytes()), data.load("digits")
    assert record["tuned"][1]["algorithm"] == "again"
    assert record["best"]["value"] == max(point["value"] for point in record["points"]) > 0.5
    num_right = record["best"]["value"] * {"validation": 1442 // 5, "test": 355}[part]
    assert num_right == pytest.approx(round(num_right))
    table = (tmp_path / "out/comparison.md").read_text(encoding="utf-8")
    assert "| again | 1, cosine |" in table
    assert f"accuracy on {words}" in table
    problem = problems.logistic.build(num_workers=8, dataset=digits, reg=0)
    right = [problem.evaluate(run.load_params("out/best/ddp", seed=seed))["test_accuracy"] for seed in range(2)]
    assert record["comparison"]["runs"][0]["test_accuracy"]["value"] == pytest.approx(np.mean(right))
    (row,) = comparisons.compare(comparisons.read(["out/best/ddp"]), "test.test_accuracy", after=[("steps", 5)])
    assert list(row.after.values()) == [None]  # there is no curve to read it from
    assert exit_status("compare", "out/best", "--metric", "test_accuracy") == 0
