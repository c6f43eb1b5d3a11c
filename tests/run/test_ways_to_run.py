"""Each way to run gives the numbers of a loop in NumPy: in its result, in its folder, and when it is resumed."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import base, metrics, run
from elastic_jax.algorithms import local_sgd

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
        {"engine": False},
        {"seeds": 2, "seed_strategy": "loop"},
        {"seeds": 2, "seed_strategy": "vmap", "share_schedule": True},
    ],
    ids=str,
)
def test_a_run(way, tmp_path):
    samples = jax.random.split(KEY)[1] if "share_schedule" in way else KEY
    expected = [by_hand(jax.random.fold_in(samples, seed)) for seed in range(2)] if "seeds" in way else [by_hand(KEY)]
    start = functools.partial(run.run, build(), START, CENTERS, run_dir=tmp_path, **OPTIONS, **way)
    start(num_steps=6)
    watched = []
    result = start(num_steps=11, watch=lambda num_steps, _: watched.append(num_steps))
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
