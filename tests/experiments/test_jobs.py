"""Jobs share the pieces of a folder, and lose nothing when they are interrupted. Threads stand in for other jobs."""

import ast
import dataclasses
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from jax.flatten_util import ravel_pytree

import experiments
from elastic_jax import data, figures, metrics, oracles, run
from elastic_jax._io import files
from elastic_jax.algorithms import local_sgd
from elastic_jax.problems import normalization, supervised
from elastic_jax.run._storage.measurements import Binary
from elastic_jax.run._storage.run_folder import held
from elastic_jax.run._tunable import Tunable
from experiments.parts import jobs, record, runs, status, sweeps
from experiments.parts.answer import Answer
from experiments.parts.experiment import Results, experiment

ORACLE = oracles.from_loss(lambda x, centre: jnp.sum((x - centre) ** 2) / 2)
CENTRES = np.arange(6.0).reshape(2, 3)
MEASURED = {
    "loss": metrics.loss(3),
    "bits": metrics.total_bits(4),
    "x": Binary(lambda moment: moment.params.astype(jnp.bfloat16), 5),
}


def adamw(rate):
    return local_sgd.build(
        ORACLE, num_workers=2, period=2, optimizer=optax.adamw(lambda count: rate / (1.0 + jnp.float64(count)))
    )


ADAMW = adamw(0.1)


@dataclasses.dataclass(frozen=True)
class Config:
    num_seeds: int = 2
    num_search_seeds: int = 1


def measure(computed, config, run_dir):
    """Two methods, each with a search and a piece for each seed; `computed` gets what is trained."""

    def cost(method, size):
        computed.append((method, "trial"))
        return abs(size - 1)

    def train(method, number):
        size = sweeps.best(sweeps.kept_search(run_dir, f"{method}_search", partial(cost, method), 1.0))
        computed.append((method, number))
        return {"loss": size + number}

    def one(method):
        return {"method": method, **record.kept_seeds(run_dir, method, config.num_seeds, partial(train, method))}

    return Results(jobs.each(one, "ab"))


def with_options(**options):
    return jobs.assigned(jobs.options, jobs.Options(**options))


def test_a_job_skips_a_taken_piece_and_takes_it_over_when_it_is_free(tmp_path, monkeypatch):
    computed = []
    with ExitStack() as other_job:
        other_job.enter_context(held(tmp_path / "pieces" / "a_search.running"))
        monkeypatch.setattr(jobs.time, "sleep", lambda _: (computed.append("waits"), other_job.close()))
        results = measure(computed, Config(), tmp_path)
    of_a, of_b = ([*[(method, "trial")] * 3, (method, 0), (method, 1)] for method in "ab")
    assert computed == [*of_b, "waits", *of_a]
    assert results["method"].tolist() == ["a", "b"]
    assert {path.suffix for path in (tmp_path / "pieces").iterdir()} == {".npz"}


def test_a_job_joins_the_seeds_of_a_taken_method_after_its_other_work(tmp_path, monkeypatch):
    computed = []
    with ExitStack() as other_job:
        other_job.enter_context(held(tmp_path / "pieces" / "a_0.running"))
        monkeypatch.setattr(jobs.time, "sleep", lambda _: (computed.append("waits"), other_job.close()))
        measure(computed, Config(), tmp_path)
    assert computed == [*[("b", "trial")] * 3, ("b", 0), ("b", 1), *[("a", "trial")] * 3, ("a", 1), "waits", ("a", 0)]


def test_many_jobs_compute_each_piece_once_and_one_writes_the_result(tmp_path, monkeypatch):
    computed, folders, barrier, save = [], [], threading.Barrier(4), Answer.save
    monkeypatch.setattr(jobs, "POLL_SECONDS", 0.001)
    monkeypatch.setattr(figures, "save_twice", lambda *_: None)
    monkeypatch.setattr(Answer, "save", lambda answer, folder: (folders.append(folder), save(answer, folder)))
    parse, lock = ast.parse, threading.RLock()

    def parse_alone(*args, **kwargs):  # NumPy parses the header of a file, which fails in two threads of Python 3.11
        with lock:
            return parse(*args, **kwargs)

    monkeypatch.setattr(ast, "parse", parse_alone)

    def together(*given):
        barrier.wait(60)
        return measure(computed, *given)

    main = experiment("Why?", together, claims=lambda *_: (), plot=lambda *_: figures.panels(1, 1, height=1)[0])
    with ThreadPoolExecutor(4) as threads:
        answers = list(threads.map(lambda _: main(Config(20), size="tiny", run_dir=tmp_path), range(4)))
    assert len(computed) == 2 * (3 + 20)
    assert answers == answers[:1] * 4
    assert folders.count(tmp_path) == 1
    assert not list(tmp_path.glob("pieces/*.running"))


def test_only_computes_one_seed_and_its_search_and_the_status_lists_the_rest(tmp_path):
    computed = []
    with with_options(only=["b_1"]), pytest.raises(jobs.Pending) as pending:
        measure(computed, Config(), tmp_path)
    assert computed == [*[("b", "trial")] * 3, ("b", 1)]
    with held(tmp_path / "pieces" / "a_0.running"):
        rows = {row["name"]: (row["state"], row["values"]) for row in status.show(tmp_path, pending.value.left)}
    assert [rows[name][0] for name in ("a_0", "a_1", "b_0")] == ["running", "left", "left"]
    assert rows["b_1"] == ("done", "loss 2")


def test_an_interrupted_search_repeats_no_trial(tmp_path):
    tried = []

    def cost(size, most=None):
        if len(tried) == most:
            raise KeyboardInterrupt
        tried.append(size)
        return abs(size - 4)

    with pytest.raises(KeyboardInterrupt):
        sweeps.kept_search(tmp_path, "search", partial(cost, most=2), 1.0)
    assert sweeps.best(sweeps.kept_search(tmp_path, "search", cost, 1.0)) == 4
    assert tried == [1, 2, 4, 8]


def test_more_seeds_keep_single_seeds_and_searches_and_renew_batches(tmp_path):
    for num_seeds in (2, 3, 4):
        computed, config = [], record.open_folder(tmp_path, Config(num_seeds), size="tiny")
        measure(computed, config, tmp_path)
        assert len(record.kept(tmp_path, "batch", partial(dict, loss=np.ones(num_seeds)))["loss"]) == num_seeds
    assert computed == [("a", 3), ("b", 3)]
    for other in (Config(3), Config(4, num_search_seeds=2)):
        with pytest.raises(ValueError, match="another configuration"):
            record.open_folder(tmp_path, other, size="tiny")
    with held(tmp_path / "pieces" / "c.running"), pytest.raises(run.InUse):
        record.open_folder(tmp_path, Config(5), size="tiny")


@pytest.mark.parametrize(
    ("train", "stop"),
    [
        (partial(runs.train, ADAMW), 8),
        (partial(runs.train, ADAMW), 12),
        (partial(runs.train, ADAMW, seeds=2), 8),
        (partial(runs.train, ADAMW, run_dir="kept"), 8),
        (
            lambda *given, **options: Tunable(adamw).run(
                {"rate": 0.1}, *given, init_key=options["key"], **options, **jobs.run_options()
            ),
            8,
        ),
    ],
    ids=["one seed", "in the last chunk", "two seeds", "a folder that stays", "tunable"],
)
def test_sigterm_saves_a_piece_which_resumes_bit_for_bit(train, stop, tmp_path, monkeypatch):
    seen = []

    def compute(stop=None):
        def watch(done, _):
            seen.append(done)
            if done == stop:
                signal.raise_signal(signal.SIGTERM)

        end = train(jnp.ones(3), CENTRES, num_steps=12, key=jax.random.key(0), metrics=MEASURED, chunk=4, watch=watch)
        return {str(place): np.float64(leaf) for place, leaf in enumerate(jax.tree.leaves((end.params, end.history)))}

    monkeypatch.chdir(tmp_path)
    with pytest.raises(run.Interrupted):
        record.kept(tmp_path, "piece", partial(compute, stop))
    if not (tmp_path / "kept").exists():
        assert f"saved at step {stop}. loss " in status.show(tmp_path, ())[0]["values"]
    resumed = record.kept(tmp_path, "piece", compute)
    assert seen == [4, 8, 12]
    assert [path.name for path in (tmp_path / "pieces").iterdir()] == ["piece.npz"]
    assert not any(",x," in path.read_text() for path in tmp_path.rglob("metrics.csv"))
    monkeypatch.chdir(tmp_path / "pieces")
    np.testing.assert_equal(resumed, compute())


class Regularised(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.BatchNorm(use_running_average=not train)(nn.Dense(8)(x.reshape(len(x), -1)))
        return nn.Dense(10)(nn.Dropout(0.2, deterministic=not train)(nn.relu(x)))


def regularised_problem():
    digits, model, key = data.load("digits"), Regularised(), jax.random.key(0)
    init = partial(model.init, x=digits.train_inputs[:1], train=False)
    initial, losses = init(key)["batch_stats"], optax.softmax_cross_entropy_with_integer_labels

    def in_training(params, statistics, x, key):
        variables = {"params": params, "batch_stats": statistics}
        return model.apply(variables, x, train=True, rngs={"dropout": key}, mutable="batch_stats")

    def prepare(params, x):
        statistics = normalization.of_batch(lambda old: in_training(params, old, x, key)[1]["batch_stats"], initial)
        return {"params": params, "batch_stats": statistics}

    return supervised.build(
        init=lambda key: init(key)["params"],
        loss=lambda params, batch, key: losses(in_training(params, initial, batch[0], key)[0], batch[1]).mean(),
        takes_key=True,
        prepare=prepare,
        calibration=digits.train_inputs[:64],
        measure=lambda variables, batch: {"loss": losses(model.apply(variables, batch[0], train=False), batch[1])},
        dataset=digits,
        num_workers=2,
    )


@pytest.mark.slow
@pytest.mark.ci
def test_another_job_continues_a_model_with_dropout_and_batch_normalisation_bit_for_bit(tmp_path):
    seen = []

    def compute(number, stop=None):
        def watch(done, _):
            seen.append(done)
            if done == stop:
                signal.raise_signal(signal.SIGTERM)

        problem = regularised_problem()
        optimizer = optax.adamw(optax.cosine_decay_schedule(0.01, 12))
        algorithm = local_sgd.build(problem.oracle, num_workers=2, period=3, optimizer=optimizer)
        end = runs.of_one(algorithm, problem, number, seed=0, num_steps=12, metrics={}, chunk=4, watch=watch)
        return {"params": ravel_pytree(end.params)[0]}

    with pytest.raises(run.Interrupted):
        record.kept_seeds(tmp_path, "model", 1, partial(compute, stop=4))
    resumed = record.kept_seeds(tmp_path, "model", 1, compute)
    assert seen == [4, 8, 12]
    np.testing.assert_array_equal(resumed["params"][0], compute(0)["params"])


@pytest.mark.parametrize(("minutes", "saved"), [(1e-9, ["12", "8"]), (1e3, [])])
def test_checkpoints_are_due_by_the_clock(minutes, saved, tmp_path):
    def compute():
        runs.train(ADAMW, jnp.ones(3), CENTRES, num_steps=12, key=jax.random.key(0), metrics=MEASURED, chunk=4)
        return {"saved": sorted(path.name for path in tmp_path.glob("pieces/*/1/checkpoints/*"))}

    with with_options(checkpoint_minutes=minutes):
        assert record.kept(tmp_path, "piece", compute)["saved"].tolist() == saved


def test_another_rate_reuses_the_loop_and_gives_the_run_of_that_rate(caplog):
    program, options = Tunable(adamw), {"num_steps": 4, "key": jax.random.key(0)}
    train = partial(program.run, params=jnp.ones(3), data=CENTRES, init_key=options["key"], **options)
    with jax.log_compiles():
        train({"rate": 0.3})
        result = train({"rate": 0.1})
    assert caplog.text.count("Compiling jit(advance)") == 1
    np.testing.assert_allclose(result.params, run.run(ADAMW, jnp.ones(3), CENTRES, **options).params, rtol=1e-12)


def test_storage_that_cannot_lock_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "MOUNTS", tmp_path / "mounts")
    files.MOUNTS.write_text(f"server:/ / nfs rw,nolock 0 0\nserver:/a {tmp_path}/a nfs rw,local_lock=none 0 0\n")
    record.open_folder(tmp_path / "a", Config(), size="tiny")
    with pytest.warns(UserWarning, match="mounted with nolock"):
        record.open_folder(tmp_path / "b", Config(), size="tiny")
    monkeypatch.setattr(files, "has_flock", lambda _: False)
    with pytest.warns(UserWarning, match="cannot lock files"):
        record.open_folder(tmp_path / "a", Config(), size="tiny")
    assert len(measure([], Config(), tmp_path / "a")) == 2


def pieces(folder, name, *flags):
    assert exit_status("reproduce", name, "--smoke", "--run-dir", folder / "run", "--json", folder / "out", *flags) == 0
    return {row["name"]: row["state"] for row in json.loads((folder / "out").read_bytes())["pieces"]}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({*experiments.names()} - {"enough_bandwidth"}))
def test_the_status_of_a_new_folder_lists_its_pieces_and_writes_nothing(name, tmp_path, as_users_run):
    assert set(pieces(tmp_path, name, "--status").values()) == {"left"}
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.ci
def test_the_command_computes_one_piece_and_names_a_pattern_without_any(tmp_path, as_users_run, capsys):
    *others, last = pieces(tmp_path, "swarm_spread", "--status")
    assert pieces(tmp_path, "swarm_spread", "--only", last) == dict.fromkeys(others, "left") | {last: "done"}
    assert exit_status("reproduce", "swarm_spread", "--smoke", "--run-dir", tmp_path / "run", "--only", "rign*") == 2
    assert "--only rign* matches none" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_piece_continues_in_a_loop_after_its_batch_ran_out_of_memory(is_saved, tmp_path, monkeypatch):
    def compute():
        result = runs.train(ADAMW, jnp.zeros(3), CENTRES, num_steps=4, key=jax.random.key(0), seeds=2, watch=watch)
        return {"strategy": result.seed_strategy}

    def fail(*_):
        raise MemoryError

    watch = fail
    if not is_saved:
        monkeypatch.setattr("elastic_jax.run._launch.execute", fail)
    with with_options(seed_strategy="vmap"), pytest.raises(MemoryError):
        record.kept(tmp_path, "piece", compute)
    monkeypatch.undo()
    watch = None
    with with_options(seed_strategy="loop"):
        assert record.kept(tmp_path, "piece", compute)["strategy"] == ("vmap" if is_saved else "loop")


def test_the_time_of_interrupted_starts_counts_once(tmp_path, monkeypatch):
    spent = []
    monkeypatch.setattr(jobs.time, "perf_counter", lambda: float(sum(spent)))

    def work(seconds):
        spent.append(seconds)
        if spent.count(seconds) < 3:
            raise KeyboardInterrupt
        return {}

    def train():
        record.kept(tmp_path, "search", partial(work, 1))
        return work(10)

    for _ in range(4):
        with pytest.raises(KeyboardInterrupt):
            record.kept(tmp_path, "run", train)
    record.kept(tmp_path, "run", train)
    assert record.seconds(tmp_path) == 33
