"""A sweep gives the results of single runs, and uses one program for settings that only differ in numbers."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, compressors, metrics, problems, run
from elastic_jax.algorithms import elastic_averaging_sgd, inexact_admm_sgd, local_sgd, outer_optimizer_sgd
from elastic_jax.run import _sweeps

N, T = 4, 12
KEY = jax.random.key(3)


@pytest.fixture(scope="module")
def problem():
    return problems.problem("log_cosh").build(num_workers=N)


@pytest.fixture(scope="module")
def params(problem):
    return problem.init(jax.random.key(0))


def swept(problem, params, build, over, **options):
    measured = {"objective": metrics.objective(problem, 5)}
    return run.sweep(build, params, problem.data, over=over, num_steps=T, key=KEY, metrics=measured, **options)


def alone(problem, params, algorithm, **options):
    measured = {"objective": metrics.objective(problem, 5)}
    return run.run(algorithm, params, problem.data, num_steps=T, key=KEY, metrics=measured, **options)


def agrees(found, place, single):
    np.testing.assert_allclose(
        found.history["objective"][1][place], single.history["objective"][1], rtol=2e-5, atol=1e-7
    )
    for leaf, other in zip(jax.tree.leaves(found.params), jax.tree.leaves(single.params), strict=True):
        np.testing.assert_allclose(leaf[place], other, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "over"),
    [
        ("local_sgd", {"step_size": [0.01, 0.3]}),
        # the penalty follows from the step size
        ("inexact_admm_sgd", {"step_size": [0.05, 0.1]}),
        ("elastic_averaging_sgd", {"elasticity": [0.05, 0.1], "step_size": [0.01, 0.1]}),
    ],
)
def test_settings_that_differ_in_numbers_share_a_program(name, over, problem, params):
    build = functools.partial(algorithms.variant(name).build, problem.oracle, num_workers=N)
    found = swept(problem, params, build, over, seeds=2)
    assert found.num_programs == 1
    assert found.last().shape == (len(found.points), 2)
    for place, point in enumerate(found.points):
        agrees(found, place, alone(problem, params, build(**point), seeds=2))


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("name", algorithms.variants())
def test_the_step_size_of_every_variant_can_be_traced(name, problem, params):
    """No program may depend on its value."""

    def start(step_size):
        algorithm = algorithms.variant(name).build(problem.oracle, num_workers=N, step_size=step_size)
        return algorithm.step(KEY, algorithm.init(KEY, params), problem.data)

    jax.eval_shape(start, jax.ShapeDtypeStruct((), params.dtype))


@pytest.mark.slow
@pytest.mark.ci
def test_a_users_optimiser_can_be_swept(problem, params):
    """`build` may be any function of the numbers."""

    def build(rate, momentum):
        optimizer = optax.chain(optax.trace(momentum), optax.scale_by_learning_rate(rate))
        return local_sgd.build(problem.oracle, num_workers=N, optimizer=optimizer)

    found = swept(problem, params, build, {"rate": [0.01, 0.1], "momentum": [0.5, 0.9]})
    assert found.num_programs == 1
    agrees(found, 2, alone(problem, params, build(0.1, 0.5)))


@pytest.mark.slow
def test_sizes_and_names_have_separate_programs(problem, params):
    """There is one program for each of their values, with all numbers that belong to it.

    Results are in the usual order.
    """
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    over = {"step_size": np.array([0.01, 0.1]), "period": [1, 3], "opt_states_at_averaging": ["kept", "reset"]}
    found = swept(problem, params, build, over)
    assert found.num_programs == 4
    assert found.points[1] == {"step_size": 0.01, "period": 1, "opt_states_at_averaging": "reset"}
    agrees(found, 6, alone(problem, params, build(step_size=0.1, period=3)))


@pytest.mark.slow
@pytest.mark.ci
def test_the_best_setting_is_returned_with_its_band():
    """Diverged runs are excluded. If the best value is at the edge of the sweep, a better one may lie beyond."""
    problem = problems.problem("quadratic").build(num_workers=N)
    params = problem.init(jax.random.key(0))
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    found = swept(problem, params, build, {"step_size": [1e-4, 0.1, 1e30]}, seeds=3)
    last = found.last()
    assert np.isinf(last[2]).all()
    best = found.best()
    assert best.point == {"step_size": 0.1}
    assert best.value == last[1].mean()
    assert best.high - best.value == pytest.approx(4.3027 * last[1].std(ddof=1) / 3**0.5, rel=1e-4)  # Student's t
    assert best.edges == ()
    assert swept(problem, params, build, {"step_size": [1e-4, 0.01]}).best().edges == ("step_size",)
    with pytest.raises(ValueError, match=r"every run.*diverged"):
        swept(problem, params, build, {"step_size": [1e30]}).best()


def test_nothing_lies_beyond_the_range_of_an_argument():
    """A choice between True and a number is not a range, either."""
    build = functools.partial(outer_optimizer_sgd.build, print, num_workers=N, compressor=compressors.top_k(0.5))
    for tried, limits in (([0.5, 1.0], (1.0,)), ([0.5, 0.9], ())):
        assert _sweeps._hard_limits(build, "error_feedback", tried) == limits
    for tried, limits, edges in (
        ([0.5, 1.0], (), ("x",)),
        ([0.5, 1.0], (1.0,), ()),
        ([0.5, True, False], (), ()),
    ):
        losses = np.linspace(1, 0, len(tried))[:, None]
        history = {"objective": (np.array([0]), losses)}
        found = run.Sweep(tuple({"x": x} for x in tried), history, None, 1, None, 1, 0.0, 0.0, {"x": limits})
        assert found.best().edges == edges


@pytest.mark.slow
def test_a_sweep_can_be_resumed(problem, params, tmp_path):
    """Every program has a run folder that records its settings."""
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    whole = swept(problem, params, build, {"step_size": [0.01, 0.1], "period": [1, 3]})
    options = {"over": {"step_size": [0.01, 0.1], "period": [1, 3]}, "key": KEY, "run_dir": tmp_path / "sweep"}
    options["metrics"] = {"objective": metrics.objective(problem, 5)}
    run.sweep(build, params, problem.data, num_steps=T // 2, **options)
    found = run.sweep(build, params, problem.data, num_steps=T, **options)
    np.testing.assert_array_equal(found.history["objective"][1], whole.history["objective"][1])
    with pytest.raises(run.ConfigMismatch, match="seeds"):
        run.sweep(build, params, problem.data, num_steps=T, seeds=2, **options)
    lines: list[str] = []
    options["over"] = {"step_size": [0.01, 0.05, 0.1], "period": [1, 2, 3]}
    grown = run.sweep(build, params, problem.data, num_steps=T, announce=lines.append, **options)
    assert lines == [
        "program 1 of 5: step_size=0.01,0.1 period=1",
        "program 2 of 5: step_size=0.01,0.1 period=3",
        "program 3 of 5: step_size=0.05 period=1",
        "program 4 of 5: step_size=0.01,0.05,0.1 period=2",
        "program 5 of 5: step_size=0.05 period=3",
    ]
    np.testing.assert_array_equal(grown.history["objective"][1][[0, 2, 6, 8]], whole.history["objective"][1])


@pytest.mark.slow
def test_a_program_that_is_only_listed_keeps_its_folder(problem, params, tmp_path):
    """A process that comes a little after process 0 finds this. With another folder, the others would hang."""
    _sweeps.write_points(tmp_path, {"0": [("0.01",), ("0.1",)]})
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N, period=3)
    swept(problem, params, build, {"step_size": [0.01, 0.1]}, run_dir=tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0", "points.json"]


@pytest.mark.slow
def test_dtypes_of_parameters_are_kept(problem):
    """This includes half precision and mixed trees: a number is only traced if that does not change a dtype."""
    optimum = {"a": jnp.ones(3, jnp.bfloat16), "b": jnp.ones(2, jnp.float32)}
    for params in (optimum, {"a": optimum["a"]}):

        def oracle(keys, views, data, workers):
            del data, workers
            return jnp.zeros(keys.shape[0]), views

        build = functools.partial(elastic_averaging_sgd.build, oracle, num_workers=2)
        found = run.sweep(build, params, over={"step_size": [0.1, 0.2]}, num_steps=3, key=KEY)
        assert jax.tree.map(lambda leaf: leaf.dtype, found.params) == jax.tree.map(lambda leaf: leaf.dtype, params)
        assert found.num_programs == (1 if len(params) == 1 else 2)


@pytest.mark.slow
def test_a_loaders_batches_cannot_be_shared(problem, params):
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    with pytest.raises(TypeError, match="batch by batch"):
        run.sweep(build, params, iter([problem.data]), over={"step_size": [0.1]}, num_steps=1, key=KEY)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("over", "message"),
    [
        ({}, "over = {} is empty"),
        ({"step_size": []}, r"over\['step_size'\] = \[\]"),
        ({"step_size": [0.1, 0.1]}, "has 0.1 twice"),
        ({"step_size": [0.1, -1.0]}, r"step_size = -1.0 .*range"),
    ],
)
def test_invalid_sweeps_are_refused(over, message, problem, params):
    build = functools.partial(inexact_admm_sgd.build, problem.oracle, num_workers=N)
    with pytest.raises(ValueError, match=message):
        swept(problem, params, build, over)


@pytest.mark.slow
def test_parts_are_distinguished_by_their_labels(problem, params):
    """An optimiser does not show its numbers, so two of them could not be distinguished without labels."""

    def build(optimizer):
        return local_sgd.build(problem.oracle, num_workers=N, optimizer=optimizer)

    rates = {"slow": optax.sgd(0.01), "fast": optax.sgd(0.1)}
    found = swept(problem, params, build, {"optimizer": rates})
    assert found.points == ({"optimizer": "slow"}, {"optimizer": "fast"})
    agrees(found, 1, alone(problem, params, build(rates["fast"])))
    with pytest.raises(ValueError, match=r"need labels, \{label: value\}"):
        swept(problem, params, build, {"optimizer": list(rates.values())})


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ([0.01, 0.1], [1.0, 10.0]),
        ([0.01, 0.03, 0.1], [0.3, 1.0]),
        ([0.1, 0.03, 0.01], [0.003, 0.001]),
        ([0.5, 0.6, 0.7], [0.8, 0.9]),
        ([0.8, 0.9], [1.0, 1.1]),
        ([0.3, 0.2, 0.1], [0.05, 0.025]),
        ([1.0, 0.0, -1.0], [-2.0, -3.0]),
    ],
)
def test_a_grid_continues_as_it_is_spaced(numbers, expected):
    """By its ratio or its difference; positive numbers stay positive."""
    for number in expected:
        assert _sweeps._next_number(numbers) == number
        numbers = [*numbers, number]


def test_parts_that_differ_in_one_real_number_have_a_range():
    numbers, with_number = _sweeps.find_varying_number(["sgd(0.1,momentum=0.9)", "sgd(3e-2,momentum=0.9)"])
    assert numbers == [0.1, 0.03]
    assert with_number(0.3) == "sgd(0.3,momentum=0.9)"
    for texts in (["sgd(0.1)"], ["sgd(0.1)", "adam(0.2)"], ["f(0.1,1)", "f(0.2,2)"], ["f(1)", "f(2)"], [0.1, 0.2]):
        assert _sweeps.find_varying_number(texts) is None


@pytest.mark.slow
def test_a_grid_is_widened_until_its_best_point_is_inside(problem, params, tmp_path, monkeypatch):
    """The result is that of the whole grid. Only the added points are run, and the same call resumes all of them."""
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    numbers_of_points, launch = [], _sweeps.launch

    def counted(*given, points, **named):
        numbers_of_points.append(len(points))
        return launch(*given, points=points, **named)

    monkeypatch.setattr(_sweeps, "launch", counted)
    whole = swept(problem, params, build, {"step_size": [0.1, 1.0, 10.0]})
    for _ in range(2):
        found = swept(problem, params, build, {"step_size": [0.1, 1.0]}, widen="objective", run_dir=tmp_path)
        assert found.points == whole.points
        np.testing.assert_allclose(found.last(), whole.last(), rtol=1e-5)
    assert found.best().point == {"step_size": 1.0}
    assert numbers_of_points == [3, *(2, 1) * 2]
    assert found.num_programs == 2


def test_a_grid_in_which_all_runs_diverge_is_widened_downwards():
    problem = problems.problem("quadratic").build(num_workers=N)
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    params = problem.init(jax.random.key(0))
    found = swept(problem, params, build, {"step_size": [1e28, 1e30]}, widen="objective")
    assert len(found.points) == 2 + _sweeps.MAX_WIDENINGS
    assert np.isfinite(found.last()[0])
    assert found.best().edges == ("step_size",)
    assert found.num_programs == 2  # for two points at once, and for one


@pytest.mark.slow
def test_a_grid_without_real_numbers_cannot_be_widened(problem, params):
    build = functools.partial(local_sgd.build, problem.oracle, num_workers=N)
    for over in ({"step_size": [0.1]}, {"period": [1, 2]}):
        with pytest.raises(ValueError, match=r"widen = 'objective' .*real numbers"):
            swept(problem, params, build, over, widen="objective")
    with pytest.raises(ValueError, match=r"widen = 'loss' is unknown.*'objective'"):
        swept(problem, params, build, {"step_size": [0.1, 0.2]}, widen="loss")
