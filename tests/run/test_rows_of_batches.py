"""A run gets only the rows of `data.batches` that its steps read, and computes what it does with whole batches."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import algorithms, data, devices, metrics, oracles, run
from elastic_jax.algorithms import fedbuff_sgd, federated_averaging_sgd, parameter_server_sgd
from elastic_jax.data import feeding
from elastic_jax.run import _program, _reading

N, KEY, X = 16, jax.random.key(0), {"w": jnp.zeros(3)}
RANDOM = np.random.default_rng(0)
EXAMPLES = {"x": RANDOM.normal(size=(200, 3)), "y": RANDOM.normal(size=200), "unread": np.arange(200)}


def loss(params, batch):
    return jnp.mean((batch["x"] @ params["w"] - batch["y"]) ** 2)


ORACLE = oracles.from_loss(loss)
SERVER = parameter_server_sgd.build(ORACLE, num_workers=N, step_size=0.01)


def feed(start=0):
    return data.batches(EXAMPLES, num_workers=N, batch_size=2, seed=3, start=start)


def start(algorithm, batches, num_steps=40, **more):
    return run.run(algorithm, X, batches, num_steps=num_steps, key=KEY, progress=False, **more)


@pytest.fixture
def counted(monkeypatch):
    """Count whole batches, and windows, which have at most 8 steps here."""
    counts = {"__next__": 0, "rows": 0}

    def counting(name, method):
        def call(*given):
            counts[name] += 1
            return method(*given)

        return call

    for name in counts:
        monkeypatch.setattr(feeding.Batches, name, counting(name, getattr(feeding.Batches, name)))
    monkeypatch.setattr(_reading, "LONGEST_WINDOW", 8)
    return counts


def assert_as_with_whole_batches(found, algorithm, first=0, **more):
    expected = start(algorithm, (batch for batch in feed(first)), **more)
    np.testing.assert_array_equal(found.params["w"], expected.params["w"])
    jax.tree.map(np.testing.assert_array_equal, dict(found.history), dict(expected.history))


@pytest.mark.parametrize("sizes", [[5, 1, 1, 7, 2, 1], [1, 1], [1, 3], [3 * 2**20, 1, 3 * 2**20 - 1, 9]])
@pytest.mark.parametrize("batch_size", [1, 3, 1001])
def test_rows_are_those_of_the_batches(sizes, batch_size):
    """Shards of one example use no random bits, and for large ones NumPy often draws again."""
    numbers = np.arange(sum(sizes), dtype=np.int32)
    batches = feeding.Batches((numbers, numbers), np.split(numbers, np.cumsum(sizes)[:-1]), batch_size, 5, 4)
    workers = [np.random.default_rng(k).integers(len(sizes), size=(20, k)) for k in (1, 2)]
    found = [np.zeros((22, k, batch_size), dtype) for k, dtype in ((1, np.int32), (2, np.float64))]
    batches.rows(4, workers, found)
    for step in range(20):
        for rows, own, batch in zip(found, workers, next(batches), strict=True):
            np.testing.assert_array_equal(rows[step], batch[own[step]])


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.variants())
def test_every_variant_with_few_active_workers_gets_only_their_rows(name):
    """Its schedule is predicted, too. Nothing is compiled."""
    asked = []

    def oracle(keys, views, batch, workers):
        asked.append(len(workers))
        return ORACLE(keys, views, batch, workers)

    algorithm = algorithms.variant(name).build(oracle, num_workers=N)
    program, given = shapes_of_run(algorithm, X, next(feed()))
    if max(asked) <= N // 2:
        assert len(_reading.allocate_windows(program, given)[0][0]) == _reading.LONGEST_WINDOW


def shapes_of_run(algorithm, params, batch):
    program, state = _program.Program(algorithm, (), False, True, None), jax.eval_shape(algorithm.init, KEY, params)
    core, rows = jax.eval_shape(partial(_program.start, program, _program.shapes(program, KEY, state, batch)), state)
    return program, _reading.LoopInputs(core, rows, KEY, batch, *[np.int32(0)] * 3, np.True_)


@pytest.mark.slow
def test_neither_the_batch_nor_the_state_is_copied():
    """Each has 256 rows of 8 kB."""
    algorithm = parameter_server_sgd.build(ORACLE, num_workers=256)
    batch = {"x": np.zeros((256, 1, 1000)), "y": np.zeros((256, 1))}
    program, given = shapes_of_run(algorithm, {"w": jnp.zeros(1000)}, batch)
    rows = [leaf[:4, None] for leaf in batch.values()]
    window = _reading._Window(np.int32(0), np.int32(0), [np.zeros((4, 1), np.int32)] * 2, rows)
    for lowered in (_reading._jit_advance(program).lower(*given, window), _reading._prefetch.lower(program, given)):
        text = lowered.compile().as_text()
        assert not re.search(r"\[256,(1,)?1000\]\S* copy\(", text)
    assert "1000]" not in text


@pytest.mark.parametrize(("seed", "first"), [(0, 0), (2**32 - 1, 7), (2**32, 1), (3, 2**40)])
def test_a_batch_depends_on_the_seed_and_its_index_as_in_stored_runs(seed, first):
    batches = feeding.Batches(np.arange(100), [np.arange(100)], 9, seed, first)
    np.testing.assert_array_equal(next(batches)[0], np.random.default_rng([seed, first, 1]).integers(100, size=9))


def own_oracle(keys, views, batch, workers):
    own = {"x": batch["x"][workers[0]][None], "y": jnp.take(batch["y"], (workers + 1) % N, axis=0)}
    return jax.vmap(jax.value_and_grad(loss))(views, own)


NEIGHBOUR = metrics.metric(lambda moment: moment.data["y"][moment.info.workers[0] - 2], 3)
FEDERATED = partial(federated_averaging_sgd.build, num_workers=N, num_sampled=4, period=3)
CASES = {
    "server": (SERVER, {}),
    "clients": (FEDERATED(ORACLE), {"metrics": {"loss": metrics.loss(7)}}),
    "steps in a loop": (fedbuff_sgd.build(ORACLE, num_workers=N, num_awaited=2, local_steps=3), {}),
    "own oracle": (parameter_server_sgd.build(own_oracle, num_workers=N, step_size=0.01), {}),
    "own metric": (SERVER, {"metrics": {"neighbour": NEIGHBOUR}}),
    "batched seeds": (SERVER, {"seeds": 3, "seed_strategy": "vmap", "share_batches": True}),
    "looped seeds": (SERVER, {"seeds": 2, "seed_strategy": "loop", "share_batches": True}),
    "mesh": (FEDERATED(oracles.from_loss(loss, mesh=devices.make_mesh(4))), {"mesh": devices.make_mesh(4)}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_a_run_draws_rows_for_several_steps_at_once(case, counted):
    algorithm, more = CASES[case]
    batches = feed(5)
    found = start(algorithm, batches, chunk=20, **more)
    assert counted == {"__next__": 1, "rows": (1 + 2 * 3) * (2 if case == "looped seeds" else 1)}
    assert batches.get_state() == {"next_index": 45}
    assert_as_with_whole_batches(found, algorithm, 5, **more)


@pytest.mark.slow
def test_a_metric_of_the_whole_batch_gets_it(counted):
    measured = {"mean": metrics.metric(lambda moment: moment.data["y"].mean(), 5)}
    found = start(SERVER, feed(), metrics=measured)
    assert counted == {"__next__": 40, "rows": 0}
    assert_as_with_whole_batches(found, SERVER, metrics=measured)


@pytest.mark.slow
def test_workers_that_depend_on_the_data_are_found_step_by_step(counted):
    def oracle(keys, views, batch, workers):
        return ORACLE(keys, views, batch, (1e6 * views["w"][:, 0]).astype(jnp.int32) % N)

    algorithm = parameter_server_sgd.build(oracle, num_workers=N, step_size=0.01)
    found = start(algorithm, feed())
    assert counted == {"__next__": 1, "rows": 1 + 40}
    assert_as_with_whole_batches(found, algorithm)


@pytest.mark.slow
def test_a_wrongly_foreseen_worker_is_noticed(counted, monkeypatch):
    prefetch = _reading._prefetch

    def wrong(program, given):
        return [
            (workers + (np.arange(len(workers)) == 5)[:, None]) % N
            for workers in jax.device_get(prefetch(program, given))
        ]

    wrong.eval_shape = prefetch.eval_shape
    monkeypatch.setattr(_reading, "_prefetch", wrong)
    assert_as_with_whole_batches(start(SERVER, feed(), chunk=40), SERVER)


def test_a_run_resumes_with_rows_or_whole_batches(tmp_path, monkeypatch, counted):
    start(SERVER, feed(2), 7, run_dir=tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(_reading, "FEW_WORKERS", N)
        start(SERVER, feed(), 15, run_dir=tmp_path)

    def interrupt(num_steps, measured):
        if num_steps == 25:
            raise OSError("in the middle")

    with pytest.raises(OSError, match="in the middle"):
        start(SERVER, feed(), run_dir=tmp_path, chunk=5, watch=interrupt)
    assert_as_with_whole_batches(start(SERVER, feed(9), run_dir=tmp_path), SERVER, 2)


@pytest.mark.slow
def test_a_run_stops_at_the_same_non_finite_loss():
    examples = {**EXAMPLES, "y": np.where(np.arange(200) == 17, np.nan, EXAMPLES["y"])}
    batches = partial(data.batches, examples, num_workers=N, batch_size=2)
    found, expected = (start(SERVER, each, 2000, on_divergence="stop") for each in (batches(), (b for b in batches())))
    assert found.divergence == expected.divergence is not None
    assert found.num_steps == expected.num_steps
