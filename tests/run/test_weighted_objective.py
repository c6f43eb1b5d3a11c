"""A method that weights its workers is judged by Σ_i p_i f_i."""

import contextlib
import itertools
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from wording import says

from elastic_jax import algorithms, comparisons, data, devices, metrics, oracles, run, tables
from elastic_jax._engine import packing
from elastic_jax._metrics import weighting
from elastic_jax.problems import log_cosh, quadratic, supervised

pytestmark = [pytest.mark.slow, pytest.mark.ci]

KEY = jax.random.key(0)
SIZES = [41, *[1, 2, 3] * 6, 3]
OWNERS = np.repeat(np.arange(20), SIZES)
VALUES = np.random.default_rng(0).normal(size=len(OWNERS)) + (OWNERS > 0)


def squares(**options):
    options = {"loss": lambda x, batch: ((x - batch) ** 2).mean(), "batch_size": 1} | options
    return supervised.build(
        init=lambda _: jnp.zeros(()), examples=VALUES, labels=OWNERS, split="by_worker", num_workers=20, **options
    )


def objectives(problem):
    return {name: getattr(metrics, name)(problem, 10) for name in ("objective", "weighted_objective")}


def train(problem, variant="local_sgd", weights=SIZES, **options):
    algorithm = algorithms.variant(variant).build(problem.oracle, num_workers=len(weights), worker_weights=weights)
    measured = objectives(problem)
    return run.run(algorithm, problem.init(KEY), problem.data, num_steps=8, key=KEY, metrics=measured, **options)


@pytest.mark.parametrize(
    ("variant", "layout"), [("local_sgd", "mesh"), ("federated_averaging_sgd", "packed"), ("inexact_admm_sgd", "")]
)
def test_with_sizes_as_weights_it_is_the_pooled_loss(variant, layout):
    mesh = devices.make_mesh(4) if layout == "mesh" else None
    with data.without_padding() if layout == "packed" else contextlib.nullcontext():
        problem = squares(mesh=mesh)
    assert isinstance(problem.data, packing.Packed) == (layout == "packed")
    result = train(problem, variant, mesh=mesh)
    losses = (float(result.model_params) - VALUES) ** 2
    assert result.final["weighted_objective"] == pytest.approx(losses.mean())
    assert result.final["objective"] == pytest.approx(np.mean(np.bincount(OWNERS, losses) / SIZES))
    assert result.history["weighted_objective"][1][0] == pytest.approx(np.mean(VALUES**2))


@pytest.mark.parametrize("is_packed", [False, True])
def test_workers_without_unmasked_examples_are_left_out(is_packed):
    def loss(x, batch):
        return oracles.Weighted(jnp.mean((x - batch) ** 2, where=batch > 1), jnp.sum(batch > 1))

    with packing.allow_packing(is_packed):
        problem = squares(loss=loss)
    counts = np.bincount(OWNERS, VALUES > 1)
    assert 0 in counts
    value = weighting.objective(problem, jnp.zeros(()), problem.data, np.maximum(counts, 1))
    assert value == pytest.approx(np.mean(VALUES[VALUES > 1] ** 2))


@pytest.mark.parametrize("build", [partial(quadratic.build, centre_spread=1.0), log_cosh.build])
def test_it_weights_the_objectives_of_single_workers(build):
    problem = build(num_workers=2)
    result = train(problem, weights=[1, 3])
    own = [problem.objective(result.params, jax.tree.map(lambda a, i=i: a[i : i + 1], problem.data)) for i in (0, 1)]
    assert result.final["weighted_objective"] == pytest.approx(own[0] / 4 + 3 * own[1] / 4)


@pytest.mark.parametrize("num_sampled", range(1, 6))
def test_sampling_changes_the_weights_to_their_mean_over_all_samples(num_sampled):
    sizes = np.array([300.0, 50, 25, 5, 80])
    expected = np.zeros(5)
    for sample in map(list, itertools.combinations(range(5), num_sampled)):
        expected[sample] += sizes[sample] / sizes[sample].sum()
    build = algorithms.federated_averaging_sgd.build
    weights = weighting.weights_of(build(print, num_workers=5, worker_weights=sizes, num_sampled=num_sampled))
    np.testing.assert_allclose(weights, expected / expected.sum(), atol=0.002)


def test_a_sweep_chooses_by_it_or_warns():
    problem = quadratic.build(num_workers=2, centre_spread=1.0, noise=0.0)
    build = partial(algorithms.local_sgd.build, problem.oracle, num_workers=2, period=1, worker_weights=[1, 9])
    sweep = partial(run.sweep, build, jnp.array(problem.constants.optimum), problem.data, num_steps=20, key=KEY)
    result = sweep(over={"step_size": [0.001, 0.5]}, metrics=objectives(problem))
    assert (result.best().point, result.best("objective").point) == ({"step_size": 0.5}, {"step_size": 0.001})
    with pytest.warns(UserWarning, match="Measure metrics.weighted_objective"):
        sweep(over={"step_size": [0.5]}, metrics={"objective": metrics.objective(problem, 10)})
    with pytest.warns(UserWarning, match=r"sweep.*no ranking"):
        sweep(over={"worker_weights": [None, (1, 9)]}, metrics=objectives(problem))


def test_a_table_says_if_its_methods_minimise_different_functions(tmp_path):
    problem = quadratic.build(num_workers=2)
    for name, weights in {"equal": [1, 1], "nearly": [128, 129], "unequal": [1, 3]}.items():
        train(problem, weights=weights, run_dir=tmp_path / name)
    rows = comparisons.compare(comparisons.read([tmp_path]))
    assert ["no ranking" in " ".join(row.remarks) for row in rows] == [False, False, True]
    assert says(tables.as_markdown(comparisons.table(rows)), "objectives … no ranking")
