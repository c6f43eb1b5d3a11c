"""`check run` describes what the workers of a watched job exchange, and claims no more than the data determine."""

import re
import tracemalloc

import documented
import jax.numpy as jnp
import numpy as np
import pytest
import watched_jobs as jobs
from commands import exit_status
from wording import says

from elastic_jax.recorder import Recorder
from proofs_check.implementations import rank_files
from proofs_check.implementations.exchanges import description, recordings, report
from proofs_check.implementations.exchanges.tensors import Tensor, Tensors

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.usefixtures("as_users_run")]

DILOCO = {"step_size": 0.7, "momentum": 0.9, "is_nesterov": True}
MEAN = np.full((4, 4), 0.25)
PAIRS = [np.kron(np.eye(2), np.full((2, 2), 0.5)), np.kron(np.full((2, 2), 0.5), np.eye(2))]
ONE_PEER = [(np.eye(4) + np.roll(np.eye(4), shift, axis=0)) / 2 for shift in (1, 2)]


@pytest.fixture
def describe(tmp_path):
    return lambda exchange, **options: jobs.check(jobs.run(tmp_path / "run", exchange, **options))


def only_group(found):
    assert found["status"] == 0
    (group,) = found["exchanges"]
    assert sorted(group["tensors"]) == sorted(jobs.SHAPES)
    return group


@pytest.mark.parametrize("dtype", [np.float32, np.float64, jnp.bfloat16, np.float16])
def test_diloco_in_each_dtype(describe, dtype):
    found = describe(jobs.outer(8), dtype=dtype)
    group = only_group(found)
    assert (group["steps"], group["mixings"], group["outer"]) == ([7, 15, 23, 31], None, DILOCO)
    assert says(found["text"], "every 8 steps, … outer step … 0.7, … Nesterov momentum 0.9.")
    assert documented.lacking("check run", found) == []


@pytest.mark.parametrize(("dtype", "saved_as"), [(jnp.bfloat16, "f4"), (np.float16, "f4"), (np.float32, "f8")])
def test_numbers_that_were_converted_keep_their_rounding(describe, dtype, saved_as):
    assert only_group(describe(jobs.outer(8), dtype=dtype, saved_as=saved_as))["outer"] == DILOCO


def test_a_tensor_whose_steps_are_mostly_rounded_away_is_no_exception(describe):
    found = describe(jobs.outer(8), dtype=jnp.bfloat16, size=0.001)
    assert only_group(found)["outer"] == DILOCO


def test_an_anchor_in_float32_for_workers_in_bfloat16(describe):
    exchange = jobs.outer(8)
    found = describe(
        lambda t, name, *rows: exchange(t, name, *(each.astype("f4") for each in rows)), dtype=jnp.bfloat16
    )
    assert only_group(found)["outer"] == DILOCO


def test_each_tensor_has_the_rounding_of_its_own_dtype(describe):
    """An error of 0.1 % is rounding in bfloat16, and none in float32."""
    dtypes = dict.fromkeys(jobs.SHAPES, jnp.bfloat16) | {"norm/scale": np.float32, "dense/bias": np.float32}
    exchange = jobs.except_for({"norm/scale"}, jobs.mixed(MEAN * 1.001, period=4), jobs.averaged(4))
    usual, other = describe(exchange, dtype=dtypes)["exchanges"]
    assert other["tensors"] == ["norm/scale"]
    np.testing.assert_allclose(other["mixings"], [MEAN * 1.001] * 8, atol=1e-4)
    np.testing.assert_array_equal(usual["mixings"], [MEAN] * 8)


@pytest.mark.parametrize(
    ("size", "momentum", "is_nesterov"), [(1.0, 0.7, False), (0.35, 0.0, False), (2.8, 0.9, True), (0.123, 0.456, True)]
)
def test_other_outer_steps(describe, size, momentum, is_nesterov):
    found = describe(jobs.outer(4, size, momentum, is_nesterov=is_nesterov))
    assert only_group(found)["outer"] == {"step_size": size, "momentum": momentum, "is_nesterov": is_nesterov}
    assert ("size 0.7 on the sum" in found["text"]) == (size == 2.8)


@pytest.mark.parametrize(
    ("num_steps", "words"),
    [
        (12, "1.33 times"),
        (20, "Nesterov momentum 0.9, or of size 1.33, with plain momentum 0.426"),
    ],
)
def test_one_or_two_rounds_do_not_determine_an_outer_step(describe, num_steps, words):
    found = describe(jobs.outer(8), num_steps=num_steps)
    group = only_group(found)
    assert (group["outer"], group["mixings"], found["method"]) == (None, None, None)
    assert group["undetermined_steps"] == group["steps"]
    assert words in found["text"]


@pytest.mark.parametrize("first", [16, 19])
def test_a_recording_that_begins_late(describe, first):
    found = describe(jobs.outer(8), num_steps=57, first=first)
    assert only_group(found)["outer"] == DILOCO
    assert "has begun before" in found["text"]


def test_a_forgotten_all_reduce_is_no_exchange(describe):
    anchors = {}

    def exchange(t, name, before, after):
        anchor = anchors.setdefault(name, before)
        if t % 4 == 3:
            after = anchors[name] = anchor + np.float32(0.7) * (after - anchor)
        return after

    found = describe(exchange)
    assert only_group(found)["outer"] is None
    assert "exchange nothing" in found["text"]


def test_an_outer_step_on_one_workers_change(describe):
    found = describe(jobs.outer(4, reduce=lambda rows: rows[0]))
    assert only_group(found)["outer_form"]["weights"] == [1, 0, 0, 0]
    assert found["method"] is None


@pytest.mark.parametrize(
    ("matrices", "words"),
    [
        ([MEAN], "every 2 steps, the mean."),
        ([4 * MEAN], "sum, not"),
        ([np.tile([0.1, 0.2, 0.3, 0.4], (4, 1))], "weights 0.1, 0.2, 0.3 and 0.4"),
        ([np.tile([0, 0, 1.0, 0], (4, 1))], "copy of worker 2"),
        ([jobs.ring(4)], "gossip … ring, … 0.333, … gap 0.667"),
        ([(np.eye(4) + jobs.ring(4)) / 2], "ring, … 0.667 and 0.167, … gap 0.333"),
        (PAIRS[:1], "groups {0, 1} and {2, 3}, … never meet"),
        (ONE_PEER, "cycle … gap 1"),
        (
            [np.array([[1, 1, 0, 1], [1, 1, 0, 1], [0, 0, 3, 0], [1, 1, 0, 1]]) / 3],
            "mean of workers 0, 1 and 3,",
        ),
        ([np.array([[2, 2, 0, 0], [1, 2, 1, 0], [0, 1, 2, 1], [0, 0, 2, 2]]) / 4], "columns … 0.75 to 1.25"),
    ],
)
def test_mixings(describe, matrices, words):
    found = describe(jobs.mixed(*matrices, period=2), num_steps=9)
    group = only_group(found)
    assert (group["steps"], group["outer"]) == ([1, 3, 5, 7], None)
    np.testing.assert_allclose(group["mixings"], (matrices * 4)[:4], atol=1e-4)
    assert says(found["text"], words)


@pytest.mark.parametrize("seed", range(6))
def test_random_matrices_are_recovered(describe, seed):
    random = np.random.default_rng(seed)
    n = int(random.integers(2, 12))
    matrices = random.dirichlet(np.ones(n), (7, n))
    group = only_group(describe(jobs.mixed(*matrices), n=n, num_steps=8, seed=seed))
    np.testing.assert_allclose(group["mixings"], matrices, atol=1e-4)


def test_who_takes_part(describe):
    def partial_mean(absent):
        matrix = np.full((4, 4), 1 / 3)
        matrix[absent] = matrix[:, absent] = 0
        matrix[absent, absent] = 1
        return matrix

    found = describe(jobs.mixed(*map(partial_mean, [0, 1, 2, 3, 3]), period=2), num_steps=11)
    assert says(found["text"], "mean of 3 of the 4 … 4, 4, 4 and 3 times")
    assert found["method"] == {"name": "local_sgd", "set": ["period=2", "num_sampled=3"]}


@pytest.mark.parametrize("is_sent_to_all", [False, True])
def test_idle_workers_that_are_equal(tmp_path, is_sent_to_all):
    """Two workers step and average. The others rest, and may get the result."""
    random = np.random.default_rng(0)
    rows, matrices = np.ones((6, 32), "f4"), []
    recorders = [Recorder(tmp_path / "run", rank=rank, num_workers=6) for rank in range(6)]
    for _ in range(12):
        pair, after, matrix = random.choice(6, 2, replace=False), rows.copy(), np.eye(6)
        after[pair] += random.normal(size=(2, 32)) / 100
        for recorder, *trees in zip(recorders, rows, after, strict=True):
            recorder.record_step(*trees)
        matrix[slice(None) if is_sent_to_all else pair] = np.eye(6)[pair].mean(0)
        rows = (matrix @ after).astype("f4")
        matrices.append(matrix)
    np.testing.assert_array_equal(jobs.check(tmp_path / "run")["exchanges"][0]["mixings"], matrices[:-1])


def test_too_few_entries_determine_no_matrix(describe):
    """Some matrix maps any 4 entries of 4 workers to any others."""
    random = np.random.default_rng(0)
    found = describe(lambda *rows: rows[-1] + 0.003 * random.normal(size=(4, 4)), shapes={"w": (4,)}, num_steps=3)
    (group,) = found["exchanges"]
    assert (group["mixings"], group["outer"], group["undetermined_steps"]) == (None, None, [0, 1])


def test_steps_together_determine_what_one_does_not(describe):
    (group,) = describe(jobs.mixed(jobs.ring(8)), n=8, shapes={"w": (6,)})["exchanges"]
    np.testing.assert_allclose(group["mixings"], [jobs.ring(8)] * 32, atol=1e-9)


def top_half(rows):
    return jobs.mean(np.where(np.abs(rows) > np.median(np.abs(rows)), rows, 0).astype(rows.dtype))


def in_bfloat16(rows):
    return jobs.mean(rows.astype(jnp.bfloat16).astype(rows.dtype))


@pytest.mark.parametrize("reduce", [top_half, in_bfloat16, lambda rows: np.sign(rows).mean(0) / 100])
def test_compression_is_unexplained(describe, reduce):
    found = describe(jobs.outer(4, 1.0, 0.0, reduce=reduce))
    group = only_group(found)
    assert (group["mixings"], group["outer"], group["unexplained_steps"]) == (None, None, [*range(3, 32, 4)])
    assert "unexplained" in found["text"]
    assert ("lower precision" in found["text"]) == (reduce is in_bfloat16)


@pytest.mark.parametrize("names", [{"embedding"}, {"dense/bias", "norm/scale"}, {"dense/kernel", "dense/bias"}])
@pytest.mark.parametrize(
    ("make", "key", "value"),
    [
        (lambda: jobs.never, "steps", []),
        (lambda: jobs.averaged(8), "mixings", [MEAN.tolist()] * 4),
        (lambda: jobs.outer(8, 1.4), "outer", DILOCO | {"step_size": 1.4}),
        (lambda: jobs.outer(4), "steps", [*range(3, 32, 4)]),
        (lambda: jobs.outer(8, reduce=top_half), "unexplained_steps", [7, 15, 23, 31]),
    ],
)
def test_exceptions_are_listed(describe, names, make, key, value):
    found = describe(jobs.except_for(names, make(), jobs.outer(8)))
    usual, other = sorted(found["exchanges"], key=lambda group: set(group["tensors"]) == names)
    assert (set(other["tensors"]), other[key], usual["outer"]) == (names, value, DILOCO)
    assert all(name in found["text"] for name in names)
    assert found["method"] is None


def test_a_tensor_that_departs_late_is_an_exception(describe):
    def late(t, _name, _before, after):
        return after[0] if t == 25 else jobs.mean(after)

    usual, other = describe(jobs.except_for({"dense/bias"}, late, jobs.averaged(1)))["exchanges"]
    assert (other["tensors"], other["mixings"][25], usual["mixings"][25]) == (
        ["dense/bias"],
        [[1, 0, 0, 0]] * 4,
        MEAN.tolist(),
    )


@pytest.mark.parametrize("make", [lambda: jobs.averaged(2), lambda: jobs.outer(2)])
def test_one_odd_exchange_is_named(describe, make):
    usual = make()
    found = describe(lambda t, *more: usual(t, *more) + np.float32(t == 27) / 100, num_steps=61)
    group = only_group(found)
    assert (group["unexplained_steps"][0], group["mixings"], group["outer"]) == (27, None, None)
    assert re.search(
        r"every 2 steps, an exchange; in 2[79] of 30, (the mean|an outer step.* 0.7.*); unexplained after steps? 27",
        found["text"],
    )


def test_a_term_that_is_added_and_taken_away_is_no_exchange(describe):
    found = describe(lambda t, *more: (jobs.averaged(4)(t, *more) + np.float32(0.004)) - np.float32(0.004))
    assert only_group(found)["steps"] == [*range(3, 32, 4)]


def test_a_missed_exchange_is_named(describe):
    found = describe(lambda t, *more: jobs.averaged(4)(t - (t == 19), *more))
    assert says(found["text"], "every 4 steps … 3 to 31, … not after step 19")


def test_a_step_that_one_worker_does_not_record(describe):
    found = describe(jobs.outer(8), lacks={(10, 1), (17, 2), (18, 2)})
    assert (only_group(found)["steps"], only_group(found)["outer"], found["warnings"]) == ([7, 15, 23, 31], DILOCO, [])
    assert "in step 15 by worker 1; in steps 22 and 23 by worker 2" in found["text"]


def test_equal_workers_show_no_exchange(tmp_path):
    for rank in range(2):
        recorder = Recorder(tmp_path / "run", rank=rank, num_workers=2)
        for t in range(5):
            recorder.record_step(
                {"w": np.full(9, t, "f4"), "frozen": np.ones(3)}, {"w": np.full(9, t + 1, "f4"), "frozen": np.ones(3)}
            )
    found = jobs.check(tmp_path / "run")
    assert ([group["steps"] for group in found["exchanges"]], found["constant_tensors"]) == ([[]], ["frozen"])
    assert "is not seen" in found["text"]


def test_an_exchange_inside_the_step(tmp_path):
    random = np.random.default_rng(0)
    rows = np.ones((2, 32), "f4")
    recorders = [Recorder(tmp_path / "run", rank=rank, num_workers=2) for rank in range(2)]
    for t in range(13):
        before, rows = rows, rows + random.normal(size=rows.shape).astype("f4") / 100
        rows = np.tile(rows.mean(0), (2, 1)) if t % 4 == 3 else rows
        for recorder, *pair in zip(recorders, before, rows, strict=True):
            recorder.record_step(*pair)
    found = jobs.check(tmp_path / "run")
    assert (found["exchanges"][0]["steps"], found["exchanges"][0]["mixings"]) == ([3, 7, 11], None)
    assert "inside the optimiser" in found["text"]


def test_the_distance_and_the_step_sizes(tmp_path):
    """The workers move apart by 1 in each entry and step, so they are t updates from their mean before step t."""
    for rank, sign in enumerate((1.0, -1.0)):
        recorder = Recorder(tmp_path / "run", rank=rank, num_workers=2)
        for t, size in enumerate([0, 0.1, 0.2, 0.1, 0.05, 0.2, 0.2 + rank]):
            recorder.record_step(
                *([np.full(shape, sign * each) for shape in (5, (50, 9))] for each in (t, t + 1)), step_size=size
            )
    found = jobs.check(tmp_path / "run")
    np.testing.assert_allclose(found["distances"], range(7))
    assert says(found["text"], "0 in step 0, 0.2 in step 2, 0.05 in step 4 and 1.2 in step 6; … rises")
    assert says(found["text"], "sizes differ … step 6")


def test_the_distance_weighs_a_sample_by_the_size_of_its_tensor(tmp_path):
    for rank, sign in enumerate((1.0, -1.0)):
        before = {"small": np.full(32, sign), "large": np.zeros(3168)}
        Recorder(tmp_path / "run", rank=rank, num_workers=2).record_step(
            before, {name: leaf + 1 for name, leaf in before.items()}
        )
    np.testing.assert_allclose(jobs.check(tmp_path / "run")["distances"], [0.1])


def test_a_job_that_diverges_is_described_until_then(describe):
    usual = jobs.outer(4)
    found = describe(lambda t, *more: usual(t, *more) * (np.nan if t == 21 else 1))
    assert (found["num_steps"], only_group(found)["outer"]) == (22, DILOCO)
    assert says(found["text"], "not finite … step 22")


def with_gradients(apply, *, is_same_data=False, rescaled_by=None):
    """Describe synchronous SGD whose optimisers get `apply(t, own gradients)`."""
    random = np.random.default_rng(0)
    own = random.normal(size=(12, 1 if is_same_data else 4, 48)).astype("f4") * np.ones((4, 1), "f4")
    applied = np.array([np.broadcast_to(apply(t, rows), rows.shape) for t, rows in enumerate(own)], "f4")
    views = np.cumsum([np.ones((4, 48)), *(-applied / 100)], axis=0, dtype="f4").astype(float)
    tensors = Tensors([Tensor(name, "parameter", "float32", (24,), 24, 24, None) for name in "ab"])
    notes = [[{"rescaled_by": rescaled_by and rescaled_by(t)}] * 4 for t in range(12)]
    steps = recordings.WorkerSteps(
        tensors, notes, lambda t: views[t : t + 2], lambda t: np.array([applied[t], own[t]], float)
    )
    return report.as_data(description.fit(steps))


def clipping(t):
    return 0.1 + t / 100


@pytest.mark.parametrize(
    ("apply", "rescaled_by", "reading", "last"),
    [
        (lambda _, rows: rows.mean(0), None, "one", "--algorithm DDP"),
        (lambda _, rows: rows.sum(0), None, "sum", "sum, not"),
        (lambda t, rows: rows.sum(0) * min(t / 8 + 0.1, 1), None, "sum", "sum, not"),
        (lambda t, rows: rows.mean(0) * min(t / 8 + 0.1, 1), None, "mean", "mean, not"),
        (lambda t, rows: rows.mean(0) * clipping(t), clipping, "mean", "backward() leaves the mean"),
        (lambda t, rows: rows.mean(0) * clipping(t), None, "unknown", "told apart"),
        (lambda t, rows: rows.sum(0) * clipping(t), None, "unknown", "told apart"),
        (lambda t, rows: rows.sum(0) * clipping(t), clipping, "unknown", "backward() leaves the sum"),
        (lambda _, rows: rows.mean(0) / 4, None, "unknown", "by 4 once more"),
        (lambda _, rows: rows.mean(0) / 65536, None, "unknown", "told apart"),
    ],
)
def test_the_factor_on_gradients(apply, rescaled_by, reading, last):
    found = with_gradients(apply, rescaled_by=rescaled_by)
    assert found["gradient_factor"]["reading"] == reading
    assert last in found["lines"][-1]
    assert found["gradient_exchanges"][0]["mixings"] == [MEAN.tolist()] * 12


def test_gradients_that_are_not_exchanged_or_are_equal():
    own = with_gradients(lambda t, rows: rows * clipping(t))
    assert [group["steps"] for group in own["gradient_exchanges"]] == [[]]
    half = with_gradients(lambda _, rows: np.where(np.arange(48) < 24, rows.mean(0), rows))
    assert [(group["tensors"], len(group["steps"])) for group in half["gradient_exchanges"]] == [
        (["a"], 12),
        (["b"], 0),
    ]
    equal = with_gradients(lambda _, rows: rows.mean(0), is_same_data=True)
    assert (equal["num_equal_gradients"], equal["method"], own["num_equal_gradients"]) == (12, None, 0)


@pytest.mark.parametrize("dtype", [np.float32, jnp.bfloat16])
@pytest.mark.parametrize("label", [int, str, "client {}".format])
def test_sampled_clients_weighted_by_size(tmp_path, label, dtype):
    samples = jobs.federated(tmp_path / "run", jobs.by_size, num_sampled=3, label=label, dtype=dtype)
    found = jobs.check(tmp_path / "run")
    order = list(dict.fromkeys(np.ravel(samples))) if label not in (int, str) else range(5)
    weights = [[(client + 1) * (client in sample) / sum(sample + 1) for client in order] for sample in samples]
    np.testing.assert_allclose(np.array(only_group(found)["mixings"])[:, 0], weights)
    assert "every round, the mean, weighted" in found["text"]
    assert found["method"] == {"name": "FedAvg", "set": ["num_sampled=3"]}


@pytest.mark.parametrize(
    ("server", "words"),
    [
        (lambda _name, _start, models, _sizes: models.mean(0), "plain mean, not"),
        (lambda _name, _start, models, sizes: jobs.weighted_sum(sizes / 150, models), "which sum to 0."),
        (lambda _name, _start, models, sizes: jobs.weighted_sum(sizes[::-1] / sizes.sum(), models), "other weights"),
        (
            lambda name, start, *more: start if name == "norm/scale" else jobs.by_size(name, start, *more),
            "(norm/scale): never",
        ),
        (
            lambda name, start, *more: (start + jobs.by_size(name, start, *more)) / 2,
            "size 0.5, without momentum, … mean by size",
        ),
        (
            lambda _name, start, models, sizes: start + jobs.weighted_sum(sizes / 50, models - start),
            "weighted sum",
        ),
        (lambda _name, _start, models, _sizes: np.median(models, axis=0), "unexplained"),
    ],
)
def test_other_servers(tmp_path, server, words):
    jobs.federated(tmp_path / "run", server, num_sampled=3)
    assert says(jobs.check(tmp_path / "run", "--html", tmp_path / "run.html")["text"], words)
    assert ("Weights of the clients" in (tmp_path / "run.html").read_text(encoding="utf-8")) == (words != "unexplained")


@pytest.mark.parametrize("is_weighted", [True, False])
def test_more_clients_than_entries(tmp_path, is_weighted):
    server = jobs.by_size if is_weighted else lambda _name, _start, models, _sizes: models.mean(0)
    jobs.federated(tmp_path / "run", server, sizes=range(10, 210), num_sampled=150, num_rounds=3)
    assert ("mean, weighted" if is_weighted else "the plain mean") in jobs.check(tmp_path / "run")["text"]


def test_equal_sizes_do_not_show_the_weighting(tmp_path):
    jobs.federated(tmp_path / "run", jobs.by_size, sizes=[7] * 5)
    assert "not show whether" in jobs.check(tmp_path / "run")["text"]


def test_a_start_that_is_not_a_copy(tmp_path):
    random = np.random.default_rng(0)
    recorder, server = Recorder(tmp_path / "run", rank=0, num_workers=2), [np.ones(20, "f4")]
    for _ in range(4):
        models = [[server[0] + random.normal(size=20).astype("f4")] for _ in range(2)]
        server[0][:] = (models[0][0] + 3 * models[1][0]) / 4
        recorder.record_round(server, models, [1, 3], server)
    found = jobs.check(tmp_path / "run")
    assert found["exchanges"][0]["mixings"] == [[[0.25, 0.75]] * 2] * 4
    assert "not a copy" in found["warnings"][0]


def test_the_page_draws_four_panels_and_keeps_names_as_text(tmp_path):
    shapes = {"<b>$w$</b>": (40,), "other": (40,)}
    folder = jobs.run(tmp_path / "run", jobs.except_for({"other"}, jobs.never, jobs.mixed(jobs.ring(4))), shapes=shapes)
    assert exit_status("check", folder, "--html", tmp_path / "run.html") == 0
    page = (tmp_path / "run.html").read_text(encoding="utf-8")
    assert all(title in page for title in ("Exchanges", "Mixing of parameters", "Step sizes", "Distance from"))
    assert "&lt;b&gt;$w$" in page
    assert "<b>" not in page


def test_a_long_recording_is_not_held_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(recordings, "CACHED_BYTES", 2**20)
    folder = jobs.run(tmp_path / "run", jobs.averaged(4), num_steps=400, shapes={"w": (4000,)}, num_entries=None)
    tracemalloc.start()
    description.describe(rank_files.load(folder))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < sum(path.stat().st_size for path in folder.iterdir()) / 5
