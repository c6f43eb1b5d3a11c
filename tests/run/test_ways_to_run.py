"""Each way to run gives the numbers of a loop in NumPy: in its result, in its folder, and when it is resumed."""

import functools
import time
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import base, costs, dry_run, members, metrics, optimizers, oracles, run
from elastic_jax.algorithms import local_sgd
from elastic_jax.run import _reference, _seeds, _sweeps

KEY = jax.random.key(3)
CENTERS = np.array([[1.0], [4.0]])
START = np.array([-2.0])


def oracle(keys, views, centers, workers):
    return (views - centers)[:, 0] ** 2, views - centers + jax.random.key_data(keys)[:, :1].astype(float) / 2**32


PROBLEM = base.Problem(oracle, lambda _: START, CENTERS, lambda x, _: jnp.sum(x**2), dict, base.Constants(), 2)
METRICS = {"loss": metrics.loss(3), "bits": metrics.total_bits(4), "objective": metrics.objective(PROBLEM, 5)}
OPTIONS = {"key": KEY, "metrics": METRICS, "progress": False}
build = functools.partial(local_sgd.build, oracle, num_workers=2, period=2)


def by_hand(key, step_size=0.1):
    """Return x after 11 steps, and {metric: its value in each step}."""
    rows, values = np.tile(START, 2), []
    for t in range(11):
        noise = [int(jax.random.key_data(jax.random.fold_in(jax.random.fold_in(key, t), i))[0]) for i in range(2)]
        values.append((np.mean((rows - CENTERS[:, 0]) ** 2), 128 * ((t + 1) // 2), rows.mean() ** 2))
        rows = rows - step_size * (rows - CENTERS[:, 0] + np.array(noise) / 2**32)
        rows = np.full(2, rows.mean()) if t % 2 else rows
    return rows.mean(), dict(zip(METRICS, np.transpose(values), strict=True))


def assert_measured(found, expected):
    np.testing.assert_allclose(np.ravel(found.final["objective"]), [x**2 for x, _ in expected])
    for name, steps in {"loss": [0, 3, 6, 9, 10], "bits": [0, 4, 8, 10], "objective": [0, 5, 10]}.items():
        assert found.history[name][0].tolist() == steps
        np.testing.assert_allclose(found.history[name][1].ravel(), np.ravel([own[name][steps] for _, own in expected]))


@pytest.mark.parametrize(
    "way",
    [
        {"check": "chunks", "chunk": 3, "checkpoint_every": 4},
        {"seeds": 2, "seed_strategy": "loop"},
        {"seeds": 2, "seed_strategy": "vmap", "share_schedule": True},
        {"seeds": 2, "seed_strategy": "vmap", "engine": False},
    ],
    ids=str,
)
def test_a_run(way, tmp_path):
    samples = jax.random.split(KEY)[1] if "share_schedule" in way else KEY
    expected = [by_hand(jax.random.fold_in(samples, seed)) for seed in range(2)] if "seeds" in way else [by_hand(KEY)]
    start = functools.partial(run.run, build(), START, CENTERS, run_dir=tmp_path, **OPTIONS, **way)
    start(num_steps=6)
    watched, begin = [], time.perf_counter()
    result = start(num_steps=11, watch=lambda num_steps, _: watched.append(num_steps))
    assert 0 < result.seconds < result.seconds + result.compile_seconds < time.perf_counter() - begin
    assert 6 <= min(watched) <= max(watched) == result.num_steps == 11
    np.testing.assert_allclose(result.params.ravel(), [x for x, _ in expected])
    assert_measured(result, expected)
    assert_measured(run.read(tmp_path), expected)


def test_a_sweep(tmp_path):
    sizes = (0.02, 0.06, 0.3)
    expected = [by_hand(jax.random.fold_in(KEY, seed), size) for size in sizes for seed in range(2)]
    sweep = run.sweep(
        build, START, CENTERS, over={"step_size": sizes}, num_steps=11, seeds=2, run_dir=tmp_path, **OPTIONS
    )
    assert_measured(sweep, expected)
    best = sweep.best()
    assert (best.point, best.edges) == ({"step_size": 0.06}, ())
    assert best.value == pytest.approx(np.mean([x**2 for x, _ in expected[2:4]]))


def test_a_sweep_is_widened_until_its_best_point_is_inside_and_resumes(tmp_path):
    """X passes 0 after 11 steps of about 0.06."""
    options = {"over": {"step_size": (0.015, 0.03)}, "num_steps": 11, "widen": "objective", "run_dir": tmp_path}
    sweep = run.sweep(build, START, CENTERS, **options, **OPTIONS)
    sizes = [0.015, 0.03, 0.06, 0.12]
    assert [point["step_size"] for point in sweep.points] == sizes
    assert_measured(sweep, [by_hand(KEY, size) for size in sizes])

    points = _sweeps.grid_points(build, _sweeps.labelled_values({"step_size": [*sizes, 0.5]}))
    programs = _sweeps._assign_programs(tmp_path, points, ["step_size"], is_first=True)
    found = [(len(program.points), (tmp_path / program.folder).exists()) for program in programs]
    assert found == [(2, True), (1, True), (1, True), (1, False)]


@pytest.mark.parametrize(
    ("name", "values", "limits"),
    [("period", range(1, 4), (1,)), ("period", (2, 3, 4), ()), ("period", (1, 2), None), ("step_size", (0.1, 0.2), ())],
)
def test_the_ends_of_a_grid_that_are_limits_of_the_argument(name, values, limits):
    has_ends = _sweeps._has_ends(_sweeps.labelled_values({name: values})[name])
    assert (_sweeps._hard_limits(build, name, values) if has_ends else None) == limits


def test_the_plain_reference():
    state, history = _reference.run(build(), START, lambda _: CENTERS, 11, KEY, METRICS)
    final = {"objective": np.mean(state.local_params) ** 2}
    assert_measured(SimpleNamespace(history=history, final=final), [by_hand(KEY)])


def test_distances_in_updates_and_the_constant_have_their_values():
    """Updates are -0.1 and -0.3, so after 0, 1 and 2 local steps both workers are 0, 0.1 and 0.2 from x."""
    algorithm = local_sgd.build(oracles.from_loss(jnp.vdot), num_workers=2, period=3)
    expected = {"distance_in_updates": np.sqrt(1 / 3), "consistency_constant": 2}
    expected |= {f"{name}_bound": value for name, value in expected.items()}
    measured = {name: getattr(metrics, name)(1) for name in expected}
    _, history = _reference.run(algorithm, START, lambda _: np.array([[1.0], [3.0]]), 4, KEY, measured)
    assert {name: values[2] for name, (_, values) in history.items()} == pytest.approx(expected)
    assert history["consistency_constant"][1][3] == pytest.approx(2)


@pytest.mark.usefixtures("as_users_run")
def test_a_schedule_free_model_leaves_out_absent_workers():
    """X = (y - (1 - β) z)/β."""
    optimizer = optax.contrib.schedule_free_sgd(0.1, b1=0.75)
    algorithm = build(num_workers=3, optimizer=optimizer, members=members.random(4, 2))
    state = jax.jit(algorithm.init)(KEY, START)
    state = optax.tree.set(state, z=jnp.array([[2.0], [99.0], [6.0]]), is_present=np.array([True, False, True]))
    assert jax.jit(optimizers.evaluation_params)(jnp.array([7.0]), state) == pytest.approx(8)


def test_a_dry_run_has_the_steps_of_the_run_and_its_cost_grows_with_the_seeds():
    with dry_run.recording(costs.ACCELERATORS["h100"]) as programs:
        for seeds in (None, 3):
            result = run.run(build(), START, CENTERS, num_steps=11, seeds=seeds, seed_strategy="loop", **OPTIONS)
    one, three = programs
    assert result.history["loss"][0].tolist() == [0, 3, 6, 9, 10]
    assert three.cost == pytest.approx(one.cost.times(3))
    state_bytes, others = 4 + 2 * 8, CENTERS.nbytes + one.cost.memory  # a counter and two rows
    assert (one.memory, three.memory) == (state_bytes + others, 3 * state_bytes + others)


def test_a_stored_leaf_is_only_shared_if_all_seeds_agree():
    shared = SimpleNamespace(state=(True, True, False))
    same, different = jnp.array([3, 3]), jnp.array([3, 4])
    assert _seeds.shared_leaves_agree(shared, (same, same, different))
    assert not _seeds.shared_leaves_agree(shared, (same, different, same))
