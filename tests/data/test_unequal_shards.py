"""Very unequal shards cost what their examples cost, and give the results of padded shards."""

import json
import pickle
import tracemalloc
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trees import assert_close, assert_same
from unequal import owners

from elastic_jax import base, costs, data, devices, metrics, oracles, problems, run, stacked
from elastic_jax._engine.packing import Packed
from elastic_jax.algorithms import federated_averaging_sgd, synchronous_sgd
from elastic_jax.cli import _inputs
from elastic_jax.problems import finite_sum, supervised
from elastic_jax.run._storage import run_folder

pytestmark = pytest.mark.slow


N, M = 40, 400
RANDOM = np.random.default_rng(0)
EXAMPLES = {"x": RANDOM.normal(size=(M, 6)), "y": np.arange(M, dtype=np.int32) % 4}
SPLIT = {"num_workers": N, "split": "by_worker", "labels": owners(M, N, 0.2)}
X = jnp.asarray(RANDOM.normal(size=6))
KEY = jax.random.key(0)


def loss(params, batch):
    return jnp.mean((jnp.tanh(batch["x"] @ params) - batch["y"].astype(params.dtype)) ** 2)


def masked_loss(params, batch):
    """Only the labels 2 and 3 count, so some workers have the weight 0."""
    weights = jnp.maximum(batch["y"] - 1, 0).astype(params.dtype)
    return oracles.Weighted(jnp.sum(weights * (batch["x"] @ params) ** 2) / weights.sum(), weights.sum())


def build(loss=loss, **more):
    return supervised.build(init=lambda _: X, loss=loss, examples=EXAMPLES, batch_size=2, **SPLIT, **more)


def without_padding(make):
    with data.without_padding():
        return make()


@pytest.fixture(scope="module")
def pair():
    """The same problem without and with padding."""
    packed, padded = without_padding(build), build()
    assert (type(packed.data), type(padded.data)) == (Packed, base.Shards)
    return packed, padded


@pytest.mark.parametrize("alpha", [0.5, 0.1, 0.01])
def test_shards_take_the_memory_of_their_examples_also_while_they_are_made(alpha):
    examples, labels = np.ones((5000, 500), np.float32), owners(5000, 500, 10 * alpha)
    tracemalloc.start()
    with data.without_padding():
        shards = data.shard(examples, num_workers=500, split="by_worker", labels=labels)
    run_folder.fingerprint(shards)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert examples.nbytes <= stacked.num_bytes(shards) <= 1.01 * examples.nbytes
    assert peak <= 1.5 * examples.nbytes


@pytest.mark.parametrize("name", ["log_cosh", "logistic", "mlp", "nonconvex_logistic"])
def test_an_objective_and_its_gradient_take_the_operations_of_equal_shards(name, monkeypatch):
    monkeypatch.setattr(finite_sum, "LARGEST_SOLVED", 0)
    digits = data.load("digits")
    num_classes = 2 if name == "nonconvex_logistic" else 10
    targets = digits.train_targets % num_classes
    dataset = digits._replace(
        train_targets=targets,
        test_targets=digits.test_targets % num_classes,
        num_classes=num_classes,
        workers=owners(len(targets), 100, 0.5),
    )
    unequal = partial(problems.problem(name).build, num_workers=100, batch_size=2, dataset=dataset)
    make = partial(unequal, split="iid")
    equal, packed, padded = make(), without_padding(unequal), unequal()
    shapes = jax.eval_shape(equal.init, KEY)

    def flops(problem):
        return costs.of(jax.make_jaxpr(jax.value_and_grad(problem.objective))(shapes, problem.data)).flops

    assert flops(packed) <= 1.2 * flops(equal) < flops(padded) / 2
    assert packed.constants == padded.constants


@pytest.mark.parametrize("own", [loss, masked_loss])
def test_the_objective_and_its_gradient_are_those_of_padded_shards(own):
    both = without_padding(partial(build, own)), build(own)
    assert_close(*(jax.value_and_grad(problem.objective)(X, problem.data) for problem in both), rtol=1e-12)


def test_finite_sums_are_those_of_padded_shards(pair):
    def exact(problem):
        value = finite_sum.objective(X, problem.data, loss=loss)
        return value, finite_sum.moments(problem, X), finite_sum.enumerate_grads(problem, X)

    assert_close(*(jax.jit(partial(exact, problem))() for problem in pair), rtol=1e-11)


@pytest.mark.parametrize("workers", [range(N), [7, 39, 7], [-1, N]])
@pytest.mark.parametrize("batch_size", [2, None])
def test_a_key_draws_the_same_batches(pair, workers, batch_size):
    """Also for a worker that is out of range; without a batch size, each gets its padded row."""
    workers = jnp.asarray(workers, jnp.int32)
    draw = jax.jit(partial(oracles.batches.draw, batch_size=batch_size, takes_key=False))
    found, expected = (draw(jax.random.split(KEY, len(workers)), problem.data, workers) for problem in pair)
    if batch_size is None and N in workers:
        found, expected = jax.tree.map(lambda leaf: leaf[0], (found, expected))
    assert_same(found, expected)


def first_examples(shard):
    return shard.examples["x"][:5], shard.sizes


@jax.jit
def selected(shards, workers):
    return jax.tree.map(lambda leaf: leaf[workers], shards)


USES = {
    "examples": lambda shards: shards.examples["x"][3, : shards.sizes[3]],
    "unpacked": lambda shards: (*shards, shards[0], shards[-1], shards._asdict()),
    "replaced": lambda shards: shards._replace(sizes=shards.sizes - 1),
    "converted in jit": lambda shards: jax.jit(lambda own: jax.tree.map(lambda leaf: leaf * 1, own).examples)(shards),
    "converted": lambda shards: jax.tree.map(lambda leaf: leaf * 2 if leaf.dtype == float else leaf, shards).examples,
    "as an argument": lambda shards: jax.jit(lambda own: own.examples)(shards),
    "as a constant": lambda shards: (jax.jit(lambda: shards.examples)(), shards.examples),
    "on the host": lambda shards: jax.device_get(shards).examples,
    "pickled": lambda shards: tuple(pickle.loads(pickle.dumps(shards))),
    "placed": lambda shards: devices.place_data(shards, devices.make_mesh(4)),
}
BY_WORKER = {
    "one worker": lambda shards: jax.tree.map(lambda leaf: leaf[5], shards).examples,
    "some workers": lambda shards: jax.tree.map(lambda leaf: leaf[2:5], shards).examples,
    "shuffled": lambda shards: jax.tree.map(lambda leaf: leaf[np.arange(N)[::-1]], shards).examples,
    "traced workers": lambda shards: selected(shards, np.arange(N) // 2).examples,
    "stacked": lambda shards: jax.tree.map(lambda *leaves: jnp.stack(leaves), shards, shards).examples,
    "mapped": lambda shards: jax.vmap(first_examples)(shards),
    "one by one": lambda shards: jax.lax.map(first_examples, shards),
}


@pytest.mark.parametrize("use", USES)
def test_programs_see_padded_shards(use):
    make = partial(data.shard, EXAMPLES, **SPLIT)
    assert isinstance(without_padding(make), Packed)
    assert_same(USES[use](without_padding(make)), USES[use](make()))


@pytest.mark.parametrize("use", BY_WORKER)
def test_a_map_over_the_workers_of_shards_without_padding_is_refused(use):
    make = partial(data.shard, EXAMPLES, **SPLIT)
    with pytest.raises(ValueError, match=r"map over the padded ones|inconsistent sizes|different leading axis sizes"):
        BY_WORKER[use](without_padding(make))
    assert_same(BY_WORKER[use](base.Shards(*without_padding(make))), BY_WORKER[use](make()))


def test_shards_are_a_plain_named_tuple_unless_they_are_asked_for_without_padding():
    for shards in (data.shard(EXAMPLES, **SPLIT), build().data):
        assert type(shards) is base.Shards
        assert {len(leaf) for leaf in jax.tree.leaves(shards)} == {N}


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize(("variant", "kind"), [("DiLoCo", Packed), ("laws.majority_vote_sgd", base.Shards)])
def test_commands_leave_out_the_padding_unless_a_users_code_gets_the_data(variant, kind):
    given = ("num_examples=4000", "split=dirichlet", "alpha=0.5", "batch_size=2")
    assert type(_inputs.build_problem(_inputs.Source("logistic", given), N, None, [variant])[0].data) is kind


def mapped_oracle(keys, views, shards, workers):
    return jax.vmap(lambda view, own: jax.value_and_grad(loss)(view, own.examples))(views, shards)


def indexing_oracle(keys, views, shards, workers):
    return jax.vmap(jax.value_and_grad(loss))(views, jax.tree.map(lambda leaf: leaf[workers, :2], shards.examples))


def selecting_oracle(keys, views, shards, workers):
    return mapped_oracle(keys, views, jax.tree.map(lambda leaf: leaf[workers[::-1]], shards), workers)


@pytest.mark.parametrize("oracle", [mapped_oracle, indexing_oracle, selecting_oracle, None])
def test_a_run_pads_shards_once_if_an_oracle_reads_them_so(pair, oracle):
    """Otherwise every step would pad them, or fail."""
    measured = {"is_packed": metrics.metric(lambda moment: isinstance(moment.data, Packed), 1)}
    algorithm = synchronous_sgd.build(oracle or (lambda *given: pair[0].oracle(*given)), num_workers=N)
    start = partial(run.run, algorithm, X, num_steps=3, key=KEY, metrics=measured, progress=False)
    found, expected = (start(problem.data) for problem in pair)
    assert_close(found.params, expected.params, rtol=1e-13)
    assert found.history["is_packed"][1].all() == (oracle is None)


@pytest.mark.ci
def test_a_run_resumes_with_or_without_padding_and_a_mesh(pair, tmp_path):
    packed, padded = without_padding(build), pair[1]

    def start(problem, num_steps, **more):
        algorithm = federated_averaging_sgd.build(problem.oracle, num_workers=N, num_sampled=4, period=2)
        measured = {"f": metrics.objective(problem, 1)}
        return run.run(
            algorithm, X, problem.data, num_steps=num_steps, key=KEY, metrics=measured, progress=False, **more
        )

    def recorded():
        record = json.loads((tmp_path / "config.json").read_text())["run"]
        return [record[name] for name in ("data", "measures", "metrics")]

    start(padded, 3, run_dir=tmp_path)
    with_padded = recorded()
    start(packed, 6, run_dir=tmp_path)
    assert recorded() == with_padded
    with pytest.warns(UserWarning, match="1 -> 4 devices"):
        start(packed, 9, run_dir=tmp_path, mesh=devices.make_mesh(4))
    with pytest.warns(UserWarning, match="4 -> 1 devices"):
        found = start(packed, 12, run_dir=tmp_path)
    expected = start(padded, 12)
    assert_close((found.params, found.history["f"][1]), (expected.params, expected.history["f"][1]), rtol=1e-12)
    assert "_examples" not in vars(packed.data), "the padding was made"
