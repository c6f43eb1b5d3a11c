"""Local epochs: which examples a client sees, what a waiting client costs, and what is counted."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, data, devices, metrics, oracles, presets, run
from elastic_jax.oracles import epochs
from elastic_jax.problems import supervised
from proofs_check import live

SIZES = (3, 8, 13, 4)
OWNERS = np.repeat(np.arange(4), SIZES)
BUILDS = {
    "fedavg": presets.fedavg,
    "fednova": presets.fednova,
    "scaffold": partial(algorithms.scaffold_sgd.build, worker_weights="sizes", opt_states_at_joining="reset"),
}


def counting(params, batch):
    """The gradient of entry j is the number of times that example j is in the batch."""
    return jnp.sum(params[batch])


def problem_of(loss=counting, **options):
    given = {
        "examples": np.arange(len(OWNERS)),
        "labels": OWNERS,
        "split": "by_worker",
        "allow_faults": "inexact_measure",
    }
    return supervised.build(
        init=lambda _: jnp.ones(len(OWNERS)), loss=loss, num_workers=4, batch_size=4, **given | options
    )


def squared(params, batch):
    return jnp.mean((params[batch] + params[0] - batch.astype(params.dtype)) ** 2)


def train(problem, algorithm, num_rounds, measured=(), **options):
    num_steps = num_rounds * algorithm.arguments["period"]
    measured = {"info": metrics.metric(lambda moment: (moment.info.workers, moment.info.grads), 1), **dict(measured)}
    return run.run(
        algorithm,
        problem.init(None),
        problem.data,
        num_steps=num_steps,
        key=jax.random.key(0),
        metrics=measured,
        **options,
    )


@pytest.mark.parametrize("num_sampled", [4, 2])
def test_each_epoch_has_every_example_of_the_shard_in_a_new_order(num_sampled):
    with data.without_padding():
        problem = problem_of()
    algorithm = presets.fedavg(problem.oracle, num_workers=4, local_epochs=2, num_sampled=num_sampled)
    result = train(problem, algorithm, 6, {"total": metrics.total_gradients(1000)})
    workers, counts = (values.reshape(6, 8, *values.shape[1:]) for values in result.history["info"][1])
    orders = set()
    for of_round, counts_of_round in zip(workers, counts, strict=True):
        assert np.array_equal(of_round[0], of_round[-1])
        for worker in of_round[0]:
            num_batches = -(-SIZES[worker] // 4)
            passes = counts_of_round[of_round == worker].reshape(2, num_batches, -1)
            assert np.array_equal(passes.sum(1) > 0, [worker == OWNERS] * 2)
            assert passes.sum(1).max() == 1 + bool(SIZES[worker] % 4)
            orders |= {each.tobytes() for each in passes if worker == 2}
    assert len(orders) == 2 * np.count_nonzero(workers[:, 0] == 2) > 0
    assert result.history["total"][1][-1] == np.count_nonzero(workers >= 0)


def test_the_orders_are_uniform():
    places = epochs.Places(jnp.arange(6000, dtype=jnp.uint32), jnp.zeros(6000, jnp.int32), jnp.ones(6000, bool))
    orders = np.asarray(jax.jit(epochs.indices, static_argnums=2)(places, jnp.full(6000, 4), 4))
    _, counts = np.unique(orders, axis=0, return_counts=True)
    assert len(counts) == 24
    assert np.sum((counts - 250) ** 2 / 250) < 50  # the 99.9 % quantile of χ² with 23 degrees of freedom


def test_a_client_that_waits_computes_no_gradient():
    calls = []

    def loss(params, batch):
        jax.debug.callback(lambda: calls.append(1))
        return counting(params, batch)

    problem = problem_of(loss)
    algorithm = presets.fedavg(problem.oracle, num_workers=4, local_epochs=1)
    state, step = algorithm.init(jax.random.key(0), problem.init(None)), jax.jit(algorithm.step)
    jax.effects_barrier()
    calls.clear()
    for t in range(4):
        state, _ = step(jax.random.key(t), state, problem.data)
    jax.effects_barrier()
    assert len(calls) == 1 + 2 + 4 + 1


@pytest.mark.slow
@pytest.mark.parametrize("name", BUILDS)
@pytest.mark.parametrize(
    "options", [{"step_size": 0.05}, {"num_sampled": 2, "optimizer": optax.sgd(0.02, 0.9)}], ids=["all", "sampled"]
)
def test_the_checks_hold_and_a_mesh_gives_the_same(name, options):
    problem = problem_of(squared)
    algorithm = BUILDS[name](problem.oracle, num_workers=4, local_epochs=2, **options)
    checks = live.checks(algorithm, problem.init(None), problem)
    result = train(problem, algorithm, 4, {"proofs": live.metric(checks, 8)})
    assert live.exit_status(live.verdicts(checks, result.history["proofs"][1])) == 0

    mesh = devices.make_mesh(2)
    problem = problem_of(squared, mesh=mesh)
    spread = train(problem, BUILDS[name](problem.oracle, num_workers=4, local_epochs=2, **options), 4, mesh=mesh)
    np.testing.assert_allclose(spread.params, result.params, rtol=1e-9)


def test_fednova_finds_the_optimum_that_fedavg_misses():
    oracle = oracles.from_loss(lambda x, centre: jnp.sum((x - centre) ** 2) / 2)
    ends = [
        run.run(
            build(oracle, num_workers=2, period=(9, 1), optimizer=optax.sgd(1e-4, 0.9)),
            jnp.zeros(1),
            jnp.array([[1.0], [-1.0]]),
            num_steps=27_000,
            key=jax.random.key(0),
        ).params.item()
        for build in (presets.fednova, presets.fedavg)
    ]
    assert abs(ends[0]) < 0.01
    assert ends[1] > 0.9


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"local_epochs": 1, "period": 4}, "both given"),
        ({"local_epochs": 0}, "local_epochs = 0"),
        ({"local_epochs": 1, "first_exchange": 2}, "first_exchange = 2"),
        ({"period": (1, 2)}, "period"),
        ({"worker_weights": "size"}, "'sizes'"),
    ],
)
def test_unclear_rounds_are_refused(given, named):
    with pytest.raises(ValueError, match=named):
        presets.fedavg(problem_of().oracle, num_workers=4, **given)


@pytest.mark.parametrize("given", [{"local_epochs": 1}, {"worker_weights": "sizes"}])
def test_an_oracle_without_shards_is_refused(given):
    with pytest.raises(ValueError, match="problem with shards"):
        presets.fedavg(oracles.from_loss(counting, batch_size=4), num_workers=4, **given)
