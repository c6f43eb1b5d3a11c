"""`frozen=` of `supervised.build` gives the numbers of a loss that closes over the weights, and holds them once."""

import json
import pickle
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from jax import lax
from marks import slow_except
from trees import assert_close, assert_same

import proofs_check
from elastic_jax import base, costs, data, devices, dry_run, metrics, oracles, run
from elastic_jax.algorithms import federated_averaging_sgd, local_sgd
from elastic_jax.problems import supervised
from elastic_jax.run import _program, _reading
from elastic_jax.run._feed import Feed
from elastic_jax.run._storage.run_folder import ConfigMismatch

KEY = jax.random.key(0)
SIDE = 8
HEAD = np.full(SIDE, 0.1)
NUM_WORKERS = 4
TOKENS = np.random.default_rng(0).integers(16, size=(64, 2))
LABELS = np.repeat(np.arange(NUM_WORKERS), [4, 4, 4, 52])


def weights(seed=1, num_rows=4096):
    """Return a table that is far larger than all else in a run, and a matrix."""
    random = np.random.default_rng(seed)
    return {"table": random.normal(size=(num_rows, SIDE)), "mix": random.normal(size=(SIDE, SIDE)) / 3}


WEIGHTS = weights()
SIZE = WEIGHTS["table"].nbytes


def errors(head, batch, frozen):
    return (jnp.tanh(jnp.take(frozen["table"], batch, axis=0) @ frozen["mix"]) @ head - 1).mean(axis=1) ** 2


def loss(head, batch, frozen):
    return errors(head, batch, frozen).mean()


def random_loss(head, batch, key, frozen):
    return loss(head + 0.1 * jax.random.normal(key, head.shape), batch, frozen)


def convolving_loss(head, batch, frozen):
    rows = jnp.take(frozen["table"], batch, axis=0) * head[None, None]
    return (lax.conv(rows, frozen["mix"][:2, :6].reshape(2, 2, 3), (1,), "SAME") ** 2).mean()


def measure(head, batch, frozen):
    return {"loss": errors(head, batch, frozen)}


def other_measure(head, batch, frozen):
    return {"loss": errors(head, batch, frozen), "accuracy": errors(2 * head, batch, frozen)}


def prepare(head, calibration, frozen):
    return head * loss(head, calibration, frozen)


def without_weights(x, rows):
    return loss(x, rows, WEIGHTS)


def init(key):
    del key
    return HEAD


def build(frozen=WEIGHTS, *, is_closed_over=False, **given):
    given = {"loss": loss, "num_workers": NUM_WORKERS, "batch_size": 4, **given}
    if is_closed_over:
        given |= {name: partial(value, frozen=frozen) for name, value in given.items() if callable(value)}
    frozen = None if is_closed_over else frozen
    return supervised.build(init=init, examples=TOKENS, test_examples=TOKENS[:8], frozen=frozen, **given)


def method(problem, step_size=0.1):
    return local_sgd.build(problem.oracle, num_workers=problem.num_workers, period=2, step_size=step_size)


def batches(seed=0, num_workers=NUM_WORKERS):
    return data.batches(TOKENS, num_workers=num_workers, batch_size=2, seed=seed)


def train(problem, fed=None, **options):
    measured = {"f": metrics.objective(problem, 2), "test": metrics.evaluate(problem, 2), "bits": metrics.total_bits(2)}
    options = {"num_steps": 4, "key": KEY, "metrics": measured, "progress": False, **options}
    return run.run(method(problem), HEAD, problem.data if fed is None else fed, **options)


def outcome(result):
    return result.params, result.history, result.final


OPTIONS = {
    "plain": {},
    "a key": {"loss": random_loss, "takes_key": True, "measure": measure},
    "all functions": {"measure": measure, "test_measure": other_measure, "prepare": prepare, "calibration": TOKENS[:4]},
    "micro-batches": {"num_microbatches": 2, "strategy": "map"},
    "groups": {"strategy": "unrolled", "chunk": 2},
    "pmap": {"strategy": "pmap"},
}


@pytest.mark.parametrize("name", slow_except(OPTIONS, "plain"))
def test_results_and_bits_are_those_of_a_closure(name):
    ours, closed = (build(is_closed_over=is_closed, **OPTIONS[name]) for is_closed in (False, True))
    assert_close(outcome(train(ours)), outcome(train(closed)), rtol=1e-10)
    assert_close(ours.evaluate(HEAD), closed.evaluate(HEAD), rtol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("function", [loss, convolving_loss])
def test_seeds_in_a_batch_share_the_weights(function):
    """A convolution is mapped over the seeds by a rule that runs after the step is traced."""
    ours, closed = (build(is_closed_over=is_closed, loss=function) for is_closed in (False, True))
    assert_close(*(outcome(train(each, seeds=2, seed_strategy="vmap")) for each in (ours, closed)), rtol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize(("fed", "seeds"), [(batches, None), (lambda: batches, 2)])
def test_batches_from_the_host_get_the_weights(fed, seeds):
    ours, closed = (build(is_closed_over=is_closed, batch_size=None) for is_closed in (False, True))
    assert_close(*(outcome(train(each, fed(), seeds=seeds)) for each in (ours, closed)), rtol=1e-10)


@pytest.mark.slow
def test_the_weights_are_not_taken_for_rows_of_sampled_workers():
    """Without weights, such a run sends only the rows of the sampled workers."""

    def of_rows(head, batch, frozen):
        del batch
        return (jnp.asarray(frozen).at[jnp.array([3, 1])].get(mode="fill") @ head).mean() ** 2

    def trained(is_closed_over):
        problem = build(WEIGHTS["table"], is_closed_over=is_closed_over, loss=of_rows, batch_size=None, num_workers=32)
        sampling = federated_averaging_sgd.build(problem.oracle, num_workers=32, num_sampled=2, period=2)
        return run.run(sampling, HEAD, batches(num_workers=32), num_steps=4, key=KEY, progress=False).params

    assert_close(trained(False), trained(True), rtol=1e-10)


@pytest.mark.slow
def test_metrics_of_the_curvature_and_sweeps_get_the_weights():
    def swept(problem):
        measured = {
            "C": metrics.curvature_distance(1),
            "L": metrics.curvature(problem, 2, num_iterations=2),
            "slope": metrics.grad_norm_sq(problem, 2),
        }
        grid = {"step_size": [0.1, 0.2]}
        found = run.sweep(
            partial(method, problem),
            HEAD,
            problem.data,
            over=grid,
            num_steps=4,
            key=KEY,
            metrics=measured,
            progress=False,
        )
        return found.history

    assert_close(swept(build()), swept(build(is_closed_over=True)), rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_devices", "devices_per_worker", "function", "is_host_fed"),
    [(2, 1, loss, False), (4, 2, loss, False), (2, 1, convolving_loss, False), (2, 1, loss, True)],
)
def test_a_mesh_gives_the_results_of_one_device(num_devices, devices_per_worker, function, is_host_fed):
    def trained(mesh):
        problem = build(loss=function, mesh=mesh, batch_size=None if is_host_fed else 4)
        result = train(problem, batches() if is_host_fed else None, mesh=mesh)
        return outcome(result), problem.evaluate(result.params), problem.objective(result.params, problem.data)

    mesh = devices.make_mesh(num_devices, devices_per_worker=devices_per_worker)
    assert_close(trained(mesh), trained(None), rtol=1e-10)


def test_each_device_holds_the_weights_once():
    given = jax.tree.map(jnp.asarray, WEIGHTS)
    problem, mesh = build(given), devices.make_mesh(2)
    for placed in (Feed(problem.data, mesh).data, devices.place_data(problem.data, mesh)):
        first, second = (shard.data for shard in placed.frozen.tree["table"].addressable_shards)
        assert first.unsafe_buffer_pointer() == given["table"].unsafe_buffer_pointer()
        assert_same(np.asarray(second), WEIGHTS["table"])
        assert placed.sizes.addressable_shards[0].data.shape == (NUM_WORKERS // 2,)


@pytest.mark.parametrize("way", slow_except(["own data", "other shards", "host", "mesh"], "own data"))
def test_no_program_holds_the_weights_as_constants(way, monkeypatch):
    lengths = []
    compiled = _program.compiled

    def recording(program):
        def advance(*given):
            lengths.append(len(compiled(program).lower(*given).as_text()))
            return compiled(program)(*given)

        advance.lower = compiled(program).lower
        return advance

    monkeypatch.setattr(_program, "compiled", recording)
    mesh = devices.make_mesh(2) if way == "mesh" else None
    problem = build(batch_size=None if way == "host" else 4, mesh=mesh)
    train(problem, {"other shards": base.Shards(*problem.data), "host": batches()}.get(way), mesh=mesh, num_steps=2)
    assert 0 < max(lengths) < SIZE  # a constant takes two characters for each byte


@pytest.mark.slow
def test_a_step_of_your_own_loop_gets_the_weights_as_an_argument():
    problem = build()
    algorithm = method(problem)
    state, step = algorithm.init(KEY, HEAD), jax.jit(algorithm.step)
    assert len(step.lower(KEY, state, problem.data).as_text()) < SIZE
    assert_close(step(KEY, state, problem.data), step(KEY, state, base.Shards(*problem.data)), rtol=1e-10)


@pytest.mark.slow
def test_a_problem_does_not_take_the_weights_of_another():
    problem, other = build(), build(weights(seed=2))
    result = train(problem, metrics={"f": metrics.objective(other, 2), "test": metrics.evaluate(other, 2)})
    expected = {"f": other.objective(result.params, other.data), "test": other.evaluate(result.params)}
    assert_close(result.final, jax.device_get(expected), rtol=1e-10)
    assert_close(train(problem, other.data).params, result.params, rtol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [None, 2])
@pytest.mark.parametrize("way", ["own data", "batch", "wrapped step", "dry run"])
def test_the_memory_of_a_device_counts_the_weights_once(way, num_devices):
    mesh = num_devices and devices.make_mesh(num_devices)

    def memory(num_rows):
        takes_batch = way in ("batch", "wrapped step")
        problem = build(weights(num_rows=num_rows), mesh=mesh, batch_size=None if takes_batch else 4)
        algorithm = method(problem)
        if way == "dry run":
            with dry_run.recording(costs.accelerator("h100")) as programs:
                train(problem, mesh=mesh)
            return programs[0].memory
        if way == "wrapped step":
            algorithm = algorithm._replace(step=lambda key, state, batch: method(problem).step(key, state, batch + 0))
        return run.footprint(algorithm, HEAD, next(batches()) if takes_batch else problem.data, mesh=mesh).memory

    assert memory(2 * 4096) - memory(4096) == pytest.approx(SIZE, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("is_host_fed", [False, True])
def test_a_run_folder_leaves_the_weights_out_and_notices_a_change(is_host_fed, tmp_path):
    def trained(frozen, num_steps, run_dir):
        problem = build(frozen, batch_size=None if is_host_fed else 4)
        return train(problem, batches() if is_host_fed else None, num_steps=num_steps, run_dir=run_dir)

    trained(WEIGHTS, 2, tmp_path)
    assert sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()) < SIZE / 2
    changed = weights()
    changed["table"][-1, -1] += 1e-9
    with pytest.raises(ConfigMismatch, match=r"settings:\n  frozen\[1\]: \"\['table'\] float64\[4096, 8\] crc32 .*$"):
        trained(changed, 4, tmp_path)
    assert_same(trained(weights(), 4, tmp_path).params, trained(WEIGHTS, 4, None).params)


@pytest.mark.slow
def test_the_record_of_a_problem_without_weights_does_not_mention_them(tmp_path):
    train(build(loss=without_weights, frozen=None), run_dir=tmp_path)
    assert '"frozen"' not in json.dumps(json.loads((tmp_path / "config.json").read_text(encoding="utf-8"))["run"])


@pytest.mark.slow
def test_the_checks_hold():
    problem = build()
    summary = proofs_check.check_run(
        method(problem), HEAD, problem.data, problem=problem, num_steps=200, key=KEY, progress=False
    )
    assert summary.is_consistent
    assert_close(summary.result.params, train(problem, num_steps=200).params, rtol=1e-10)


PROBLEM = """
import numpy as np
from elastic_jax.problems import supervised

def loss(head, batch, frozen):
    return ((batch @ frozen @ head - 1) ** 2).mean()

def build(*, num_workers):
    x = np.random.default_rng(0).normal(size=(64, 4))
    return supervised.build(
        init=lambda key: np.zeros(4), loss=loss, frozen=np.eye(4), examples=x, test_examples=x, num_workers=num_workers,
        batch_size=4,
    )
"""


@pytest.mark.slow
@pytest.mark.parametrize(("flag", "expected"), [("--prove", "Yes"), ("--dry-run", "memory")])
def test_train_takes_a_problem_with_weights(flag, expected, tmp_path, capsys):
    file = tmp_path / f"frozen_{expected}.py"  # a module of that name stays loaded
    file.write_text(PROBLEM, encoding="utf-8")
    flags = f"--algorithm local_sgd --num-workers 2 --num-steps 20 {flag}".split()
    assert exit_status("train", *flags, "--problem", file, "--run-dir", tmp_path / "run") == 0
    assert expected in capsys.readouterr().out


@pytest.mark.slow
def test_the_data_are_still_shards():
    with data.without_padding():
        problem = build(split="by_worker", labels=LABELS)
    examples, sizes = problem.data
    assert (examples.shape, sizes.tolist()) == ((NUM_WORKERS, 52, 2), [4, 4, 4, 52])
    for copy in (problem.data._replace(sizes=sizes), pickle.loads(pickle.dumps(problem.data))):
        assert_same(jax.tree.leaves(copy), jax.tree.leaves(problem.data))
    assert oracles.chosen_strategy(problem.oracle, np.zeros((NUM_WORKERS, SIDE)), problem.data).strategy == "vmap"
    with pytest.raises(ValueError, match=r"frozen\['mix'\] .*base.Shards\(\*problem.data\)"):
        problem.objective(HEAD, jax.tree.map(lambda leaf: leaf[:2], problem.data))


@pytest.mark.slow
def test_a_later_change_of_the_given_arrays_has_no_effect():
    mix = _reading._aligned_zeros((SIDE, SIDE), np.dtype(float))  # a CPU device would share this memory
    mix[:] = WEIGHTS["mix"]
    problem = build(WEIGHTS | {"mix": mix})
    mix[:] = 0
    assert_same(problem.evaluate(HEAD), build().evaluate(HEAD))


@pytest.mark.slow
def test_a_loss_that_is_no_mean_is_still_noticed():
    with pytest.raises(ValueError, match=r"loss changes.*batch"):
        build(loss=lambda head, batch, frozen: errors(head, batch, frozen).sum())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"loss": without_weights}, r"loss .*\(x, rows\);.* frozen=.*\(params, batch, frozen\)"),
        (
            {"loss": lambda x, rows, fixed: loss(x, rows, fixed) / 2},
            r"loss .*\(x, rows, fixed\); .*that name",
        ),
        ({"takes_key": True, "measure": measure}, r"take \(params, batch, key, frozen\)"),
        ({"measure": without_weights}, r"^measure takes \(x, rows\)"),
        ({"test_measure": without_weights}, r"^test_measure takes \(x, rows\)"),
        ({"prepare": without_weights}, r"prepare takes .* \(params, calibration, frozen\)"),
        ({"frozen": {"name": "gpt2"}}, r"frozen\['name'\] .*numbers or booleans"),
        ({"frozen": [jax.ShapeDtypeStruct((2,), "float32")]}, r"frozen\[0\] .*ShapeDtypeStruct.*NumPy"),
    ],
)
def test_wrong_arguments_are_named(given, message):
    with pytest.raises(TypeError, match=message):
        build(**given)
