"""A value "after N steps" is that of the model after N steps, and a run says if it has not done its job."""

import pickle
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, base, clocks, comparisons, links, metrics, oracles, presets, run, schedules
from elastic_jax.algorithms import fedbuff_sgd, hierarchical_sgd, local_sgd, scheduled_sgd, synchronous_sgd
from elastic_jax.problems import finite_sum, supervised

pytestmark = pytest.mark.filterwarnings("error:the run never")

TARGETS = np.random.default_rng(0).normal(3, 1, (4, 2))
ORACLE = oracles.from_loss(lambda x, target: jnp.sum((x - target.astype(x.dtype)) ** 2) / 2)
START = np.zeros(2)


def objective(x, targets=TARGETS):
    return jnp.mean((x[None] - targets) ** 2)


PROBLEM = base.Problem(ORACLE, lambda _: START, TARGETS, objective, lambda x: {"test_x": x[0]}, base.Constants(), 4)
MEASURED = {"objective": metrics.objective(PROBLEM, 4), "test": metrics.evaluate(PROBLEM, 4)}
SERVED = ("fedavg", "fedadam", "fedprox", "diloco", "scaffold_sgd", "hierarchical_sgd")


def train(algorithm, num_steps, start=START, **more):
    return run.run(algorithm, start, TARGETS, num_steps=num_steps, key=jax.random.key(0), progress=False, **more)


def by_hand(algorithm, num_steps, key):
    state, step = algorithm.init(base.step_key(key, run.INIT), START), jax.jit(algorithm.step)
    for t in range(num_steps):
        state, _ = step(base.step_key(key, t), state, TARGETS)
    return algorithm.global_params(state)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", [*SERVED, "local_sgd", "gossip_sgd"])
def test_final_values_are_of_the_model_after_the_last_step(name, tmp_path):
    """A server holds the x of the end of the last round. The run is extended, and ends within a round too."""
    more = {"global_period": 1, "merge": 0.0} if name == "hierarchical_sgd" else {}
    algorithm = algorithms.variant(name).build(ORACLE, num_workers=4, period=3, **more)
    key = jax.random.key(0)
    for num_steps in (6, 8):
        result = train(algorithm, num_steps, metrics=MEASURED, run_dir=tmp_path)
        model = by_hand(algorithm, 6 if name in SERVED else num_steps, key)
        (row,) = comparisons.compare(comparisons.read([tmp_path]), after=[("steps", num_steps)])
        reported = [result.final["objective"], row.value.middle, row.after["objective", "steps", num_steps].middle]
        np.testing.assert_allclose(reported, objective(model), rtol=1e-12)
        np.testing.assert_allclose(run.read(tmp_path).final["test.test_x"], model[0], rtol=1e-12)
        np.testing.assert_allclose(result.stored_params if name in SERVED else result.model_params, model, rtol=1e-12)
        np.testing.assert_allclose(result.params, by_hand(algorithm, num_steps, key), rtol=1e-12)
        last_row = result.history["objective"][1][-1]
        np.testing.assert_allclose(last_row, objective(by_hand(algorithm, num_steps - 1, key)), rtol=1e-12)
    assert pickle.loads(pickle.dumps(result)).final == result.final


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "engine"), [("vmap", True), ("loop", True), ("loop", False)])
def test_a_sweep_has_the_final_value_of_each_point_and_seed(strategy, engine):
    build, key = partial(presets.fedadam, ORACLE, num_workers=4, period=3, num_sampled=2), jax.random.key(1)
    options = {"num_steps": 7, "key": key, "seeds": 2, "seed_strategy": strategy, "engine": engine}
    swept = run.sweep(build, START, TARGETS, over={"step_size": [0.1, 0.3]}, metrics=MEASURED, **options)
    expected = [[objective(by_hand(build(**point), 6, run.seed_key(key, s))) for s in (0, 1)] for point in swept.points]
    np.testing.assert_allclose(swept.last(), expected, rtol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip_sgd", "swarm_sgd", "overlap_local_sgd", "asynchronous_sgd", "fedavg"])
def test_a_sweep_measures_what_a_run_measures(name):
    build, key = partial(algorithms.variant(name).build, ORACLE, num_workers=4), jax.random.key(0)
    seconds = metrics.total_seconds(4, clock=clocks.exponential(), link=links.link(0.5, 100.0))
    measured = {"seconds": seconds, "own": metrics.total_seconds(4), "B": metrics.consistency_constant(4)}
    swept = run.sweep(build, START, TARGETS, over={"step_size": [0.1, 0.3]}, num_steps=9, key=key, metrics=measured)
    for metric, (_, values) in train(build(step_size=0.3), 9, metrics=measured).history.items():
        np.testing.assert_allclose(swept.history[metric][1][1], values, rtol=1e-5, err_msg=metric)


def test_a_folder_without_final_values_says_so_and_gets_them(tmp_path):
    start = partial(train, local_sgd.build(ORACLE, num_workers=4), metrics=MEASURED, run_dir=tmp_path)
    start(5)
    outdated = (tmp_path / "final.json").read_bytes()
    start(6)
    (tmp_path / "final.json").write_bytes(outdated)
    assert "before the last" in comparisons.compare(comparisons.read([tmp_path]))[0].remarks[0]
    start(6)
    assert comparisons.compare(comparisons.read([tmp_path]))[0].remarks == ()


@pytest.mark.slow
def test_a_replay_does_not_run_past_its_log():
    key = jax.random.key(0)
    schedule = schedules.replay(schedules.record(schedules.k_async(4, 1), key, 7), num_workers=4)
    build = partial(scheduled_sgd.build, ORACLE, num_workers=4, schedule=schedule)
    assert np.isfinite(train(build(), 7).params).all()
    for call in (
        lambda: train(build(), 8),
        lambda: run.sweep(build, START, TARGETS, over={"step_size": [0.1]}, num_steps=8, key=key),
        lambda: schedules.record(schedule, key, 8),
    ):
        with pytest.raises(ValueError, match="schedule ends after 7 steps"):
            call()


def test_parameters_that_the_last_step_has_lost_are_reported():
    build = partial(synchronous_sgd.build, ORACLE, num_workers=4)
    with pytest.warns(UserWarning, match="finite after step 0"):
        train(build(step_size=1e308), 1)
    options = {"num_steps": 1, "key": jax.random.key(0), "metrics": {"loss": metrics.loss(1)}}
    swept = run.sweep(build, START, TARGETS, over={"step_size": [1e308, 0.1]}, **options)
    assert np.isinf(swept.last("loss")[:, 0]).tolist() == [True, False]


EIGHT = optax.MultiSteps(optax.sgd(0.1), 8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "name", "idle", "working", "words"),
    [
        (presets.diloco, "period", 13, 12, "completes a period"),
        (local_sgd.build, "first_exchange", 13, 12, "completes a period"),
        (partial(hierarchical_sgd.build, period=4), "global_period", 4, 3, "completes a period"),
        (local_sgd.build, "warmup_steps", 12, 3, "leaves its warm-up"),
        (partial(presets.fedopt, server_optimizer=EIGHT), "period", 2, 1, "changed the server's model"),
    ],
)
def test_a_run_says_if_it_never_does_what_its_method_is_for(build, name, idle, working, words):
    with pytest.warns(UserWarning, match=f"the run never {words}") as warned:
        train(build(ORACLE, num_workers=4, **{name: idle}), 12)
    assert len(warned) == 1
    train(build(ORACLE, num_workers=4, **{name: working}), 12)


@pytest.mark.slow
@pytest.mark.parametrize(("build", "name"), [(presets.fedavg, "period"), (fedbuff_sgd.build, "local_steps")])
def test_a_reset_between_two_accumulated_updates_is_refused(build, name):
    for length in (4, 12):
        with pytest.raises(ValueError, match=rf"^{name} = {length}, .*MultiSteps.* multiple of the 8 "):
            train(build(ORACLE, num_workers=4, optimizer=EIGHT, **{name: length}), 12)
    train(build(ORACLE, num_workers=4, optimizer=EIGHT, **{name: 8}), 12)


@pytest.mark.slow
@pytest.mark.usefixtures("as_users_run")
def test_server_steps_that_round_away_are_reported():
    build, start = partial(presets.fedadam, ORACLE, num_workers=4), jnp.ones(2, jnp.bfloat16)
    with pytest.warns(UserWarning, match=r"server.* 100% .*bfloat16"):
        train(build(server_step_size=1e-3)._replace(pure_half_precision=True), 12, start, seeds=2)
    train(build(server_step_size=0.1)._replace(pure_half_precision=True), 12, start)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "size"), [("float16", 70_000), ("bfloat16", 261)])
def test_sums_over_a_data_set_are_not_in_half_precision(dtype, size):
    def loss(x, batch):
        return jnp.mean(x.astype(dtype) + batch.astype(dtype))

    examples, x = np.random.default_rng(0).integers(9, size=2 * size).astype("float32"), jnp.zeros((), "float32")
    problem = supervised.build(init=lambda _: x, loss=loss, examples=examples, test_examples=examples, num_workers=2)
    values = problem.objective(x, problem.data), finite_sum.objective(x, problem.data, loss=loss)
    np.testing.assert_allclose([*values, problem.evaluate(x)["test_loss"]], examples.mean(), rtol=1e-5)
