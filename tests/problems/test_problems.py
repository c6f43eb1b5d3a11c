"""All constants that an analytic problem declares are true, in float64, and its full gradients are exact."""

import functools
import inspect
import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import data, problems
from elastic_jax._engine.packing import Packed
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Constants, Problem
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.problems import finite_sum, log_cosh, logistic, nonconvex_logistic, quadratic

pytestmark = pytest.mark.slow


NUM_WORKERS = 3
RADIUS = 3.0
SMALL = {"num_examples": 31, "dim": 4}
CASES = {
    "binary": (logistic.build, {**SMALL, "reg": 0.05, "radius": RADIUS}),
    "multinomial": (logistic.build, {**SMALL, "reg": 0.05, "radius": RADIUS, "num_classes": 3}),
    "unregularised": (logistic.build, {**SMALL, "reg": 0.0}),
    "binary with an intercept": (logistic.build, {**SMALL, "reg": 0.05, "radius": RADIUS, "intercept": True}),
    "intercepts": (logistic.build, {**SMALL, "reg": 0.1, "num_classes": 3, "intercept": True, "init_scale": 0.1}),
    "by label": (logistic.build, {**SMALL, "reg": 0.1, "split": "by_label", "batch_size": 2}),
    "non-convex": (nonconvex_logistic.build, SMALL),
    "log-cosh": (log_cosh.build, {**SMALL, "batch_size": 3}),
    "non-convex with an intercept": (nonconvex_logistic.build, {**SMALL, "intercept": True}),
    "log-cosh with an intercept": (log_cosh.build, {**SMALL, "intercept": True}),
    "identical": (quadratic.build, {"dim": 5, "centre_spread": 0.0}),
    "centres": (quadratic.build, {"dim": 5, "noise": 0.0}),
    "curvatures": (quadratic.build, {"dim": 5, "curvature_spread": 0.5}),
    "ball": (quadratic.build, {"dim": 5, "curvature_spread": 0.5, "radius": RADIUS}),
}
FINITE_SUMS = [name for name, (build, _) in CASES.items() if build is not quadratic.build]


class Measured(NamedTuple):
    """Measured properties of a problem at points of norm at most `RADIUS`, the first of which is 0."""

    values: np.ndarray
    """[points], f."""
    slopes: np.ndarray
    """[points, n, d], ∇f_i."""
    curvatures: np.ndarray
    """[points, n, d], eigenvalues of ∇²f_i, ascending."""
    mean_curvatures: np.ndarray
    """[points, d], eigenvalues of ∇²f."""
    variances: np.ndarray
    """[points, n], E‖g_i - ∇f_i‖²."""
    optimal_value: float
    optimal_slope: float
    """f and ‖∇f‖ at the stated optimum; NaN without one."""


@functools.cache
def problem_of(name: str) -> Problem:
    build, given = CASES[name]
    return build(num_workers=NUM_WORKERS, **given)


def points(problem: Problem) -> jax.Array:
    """Return points [7, ...]: 0, four in random directions, and both ends of the last axis.

    Quadratics are steepest along the last axis.
    """
    start = problem.init(quick_key(0))
    directions = jax.random.normal(quick_key(1), (4, start.size))
    lengths = jnp.asarray([0.5, 1.5, 2.5, RADIUS]) / jnp.linalg.norm(directions, axis=1)
    end = RADIUS * jnp.eye(start.size)[-1:]
    return jnp.concatenate([0 * end, lengths[:, None] * directions, end, -end]).reshape(7, *start.shape)


@functools.cache
def measured(name: str) -> Measured:
    problem = problem_of(name)
    where = points(problem)
    shape = where.shape[1:]
    is_finite = name in FINITE_SUMS

    def of_worker(flat, rows):
        alone = jax.tree.map(lambda leaf: leaf[None], rows)  # the objective for one worker's data is its f_i
        return problem.objective(flat.reshape(shape), alone)

    def at(x):
        flat = x.reshape(-1)
        slopes = jax.vmap(jax.grad(of_worker), (None, 0))(flat, problem.data)
        hessians = jax.vmap(jax.hessian(of_worker), (None, 0))(flat, problem.data)
        variances = finite_sum.moments(problem, x).variance if is_finite else jnp.zeros(NUM_WORKERS)
        return problem.objective(x, problem.data), slopes, hessians, variances

    everything = jit_fast_compile(jax.vmap(at))
    optimum = problem.constants.optimum
    has_optimum = optimum is not None
    given = jnp.concatenate([where, jnp.asarray(optimum)[None]]) if has_optimum else where
    values, slopes, hessians, variances = map(np.asarray, everything(given))
    if not is_finite:
        variances = variances + problem.oracle.keywords["noise"] ** 2
    count = len(where)
    return Measured(
        values=values[:count],
        slopes=slopes[:count],
        curvatures=np.linalg.eigvalsh(hessians)[:count],
        mean_curvatures=np.linalg.eigvalsh(hessians.mean(axis=1))[:count],
        variances=variances[:count],
        optimal_value=values[-1] if has_optimum else np.nan,
        optimal_slope=float(np.linalg.norm(slopes[-1].mean(axis=0))) if has_optimum else np.nan,
    )


def violations(seen: Measured, constants: Constants) -> set[str]:
    """Return the names of the constants that the measurements contradict, beyond rounding."""
    within = 1 + 1e-12
    offsets = seen.slopes - seen.slopes.mean(axis=1, keepdims=True)
    heterogeneity = np.sum(offsets**2, axis=2).mean(axis=1)
    second_moments = np.sum(seen.slopes**2, axis=2) + seen.variances
    is_true = {
        "smoothness": np.abs(seen.curvatures).max() <= constants.smoothness * within,
        "strong_convexity": constants.strong_convexity is None
        or seen.mean_curvatures.min() >= constants.strong_convexity - 1e-12,
        "grad_variance": seen.variances.max() <= constants.grad_variance * within,
        "grad_second_moment": constants.grad_second_moment is None
        or second_moments.max() <= constants.grad_second_moment * within,
        "heterogeneity": constants.heterogeneity is None
        or heterogeneity.max() <= constants.heterogeneity * within + 1e-24,
        "optimum": constants.optimum is None
        or (seen.optimal_slope <= 1e-10 and abs(seen.optimal_value - constants.optimal_value) <= 1e-12),
        "optimal_value": seen.values.min() >= constants.optimal_value,
    }
    return {name for name, holds in is_true.items() if not holds}


@pytest.mark.parametrize("name", CASES)
def test_no_constant_is_contradicted_by_measurements(name):
    assert violations(measured(name), problem_of(name).constants) == set()


@pytest.mark.parametrize(
    ("name", "constant", "factor"),
    [
        ("binary", "smoothness", 0.5),
        ("non-convex", "smoothness", 0.5),
        ("curvatures", "smoothness", 0.99),
        ("log-cosh", "smoothness", 0.5),
        ("curvatures", "strong_convexity", 1.01),
        ("multinomial", "strong_convexity", 2.0),
        ("binary", "grad_variance", 0.2),
        ("curvatures", "grad_variance", 0.99),
        ("log-cosh", "grad_second_moment", 0.2),
        ("ball", "grad_second_moment", 0.9),
        ("centres", "heterogeneity", 0.99),
        ("ball", "heterogeneity", 0.4),
        ("binary", "optimal_value", 1.5),
    ],
)
def test_a_wrong_constant_is_noticed(name, constant, factor):
    right = problem_of(name).constants
    assert constant in violations(measured(name), right._replace(**{constant: factor * getattr(right, constant)}))


def test_an_intercept_shifts_all_scores_and_is_not_regularised():
    images = np.random.default_rng(0).normal(size=(12, 4))
    given = {"num_workers": 2, "dataset": (images, np.arange(12) % 3), "reg": 0.2}
    plain, shifted = logistic.build(**given), logistic.build(**given, intercept=True, init_scale=0.5)
    weights = jax.random.normal(quick_key(0), (4, 3))
    both = jnp.concatenate([weights, jnp.ones((1, 3))])  # a constant for all classes does not change the probabilities
    np.testing.assert_allclose(shifted.objective(both, shifted.data), plain.objective(weights, plain.data), rtol=1e-12)
    assert shifted.constants.optimal_value < plain.constants.optimal_value
    starts = jax.vmap(shifted.init)(jax.random.split(quick_key(1), 400))
    assert starts.shape == (400, 5, 3)
    assert float(starts.std()) == pytest.approx(0.5, rel=0.05)


def test_constants_are_known_if_they_exist():
    known = {
        name: {field for field, value in problem_of(name).constants._asdict().items() if value is not None}
        for name in CASES
    }
    of_statements = {"hessian_heterogeneity", "heterogeneity_at_optimum"}  # classes of functions have these
    every = set(Constants._fields) - of_statements
    assert known["binary"] == known["multinomial"] == known["log-cosh"] == known["ball"] == every
    assert known["unregularised"] == every - {"optimum"}
    assert known["by label"] == known["centres"] == every - {"grad_second_moment"}
    assert known["non-convex"] == every - {"strong_convexity", "optimum"}
    assert known["curvatures"] == every - {"grad_second_moment", "heterogeneity"}


@pytest.mark.parametrize("name", ["identical", "centres", "curvatures"])
def test_the_constants_of_a_quadratic_are_attained(name):
    seen, constants = measured(name), problem_of(name).constants
    np.testing.assert_allclose(seen.curvatures.max(), constants.smoothness, rtol=1e-12)
    np.testing.assert_allclose(seen.mean_curvatures.min(), constants.strong_convexity, rtol=1e-12)
    if constants.heterogeneity is not None:
        offsets = seen.slopes - seen.slopes.mean(axis=1, keepdims=True)
        measured_each = np.sum(offsets**2, axis=2).mean(axis=1)
        np.testing.assert_allclose(measured_each, constants.heterogeneity, rtol=1e-10, atol=1e-24)


@pytest.mark.parametrize("name", FINITE_SUMS)
def test_stochastic_gradients_are_unbiased(name):
    """The enumerated mean is the gradient of f_i, with and without padding, and f is the mean over real examples."""
    problem = problem_of(name)
    x = points(problem)[3]
    moments = finite_sum.moments(problem, x)
    np.testing.assert_allclose(moments.mean.reshape(NUM_WORKERS, -1), measured(name).slopes[3], rtol=1e-12, atol=1e-14)
    loss = problem.objective.keywords["loss"]
    values = [
        loss(x, jax.tree.map(lambda leaf, i=worker, m=int(size): leaf[i, :m], problem.data.examples))
        for worker, size in enumerate(problem.data.sizes)
    ]
    np.testing.assert_allclose(np.mean(values), measured(name).values[3], rtol=1e-13)


def test_enumerated_moments_equal_those_of_all_mini_batches():
    """The reference uses the gradients of all 4³ batches of 3 out of 4 examples, with replacement."""
    problem = log_cosh.build(num_workers=2, num_examples=8, dim=3, batch_size=3)
    x = points(problem)[3]
    batches = jnp.asarray(list(itertools.product(range(4), repeat=3)))
    examples = problem.data.examples
    grads = jax.vmap(
        jax.vmap(
            lambda rows, chosen: jax.grad(log_cosh.loss)(x, jax.tree.map(lambda leaf: leaf[chosen], rows)),
            (None, 0),
        ),
        (0, None),
    )(examples, batches)
    moments = finite_sum.moments(problem, x)
    mean = np.asarray(grads).mean(axis=1)
    np.testing.assert_allclose(moments.mean, mean, rtol=1e-12)
    np.testing.assert_allclose(moments.second_moment, np.sum(np.asarray(grads) ** 2, axis=2).mean(axis=1), rtol=1e-12)
    offsets = np.asarray(grads) - mean[:, None]
    np.testing.assert_allclose(moments.variance, np.sum(offsets**2, axis=2).mean(axis=1), rtol=1e-12)


def test_the_oracle_draws_exactly_the_enumerated_gradients(key):
    problem = problem_of("binary")
    x = points(problem)[3]
    workers = jnp.arange(NUM_WORKERS, dtype=jnp.int32)
    views = jnp.broadcast_to(x, (NUM_WORKERS, *x.shape))
    draw = jax.jit(jax.vmap(lambda keys: problem.oracle(keys, views, problem.data, workers)[1]))
    drawn = np.asarray(draw(jax.random.split(key, (300, NUM_WORKERS))))
    listed = np.asarray(finite_sum.enumerate_grads(problem, x))
    for worker, size in enumerate(problem.data.sizes):
        distances = np.linalg.norm(drawn[:, worker, None] - listed[None, worker, :size], axis=2)
        assert distances.min(axis=1).max() <= 1e-14, "a drawn gradient belongs to no example"
        assert distances.min(axis=0).max() <= 1e-14, "an example was never drawn"


def test_the_noise_of_the_quadratic_oracle_has_mean_zero_and_the_declared_variance(key):
    problem = quadratic.build(num_workers=NUM_WORKERS, dim=5, noise=0.7)
    exact = quadratic.build(num_workers=NUM_WORKERS, dim=5, noise=0.0)
    views = jnp.broadcast_to(points(problem)[3], (NUM_WORKERS, 5))
    workers = jnp.arange(NUM_WORKERS, dtype=jnp.int32)
    draws = 4000
    keys = jax.random.split(key, (draws, NUM_WORKERS))
    losses, grads = jax.jit(jax.vmap(lambda each: problem.oracle(each, views, problem.data, workers)))(keys)
    exact_losses, slopes = exact.oracle(keys[0], views, exact.data, workers)
    np.testing.assert_allclose(losses, np.broadcast_to(exact_losses, losses.shape), rtol=1e-12)
    noise = np.asarray(grads) - np.asarray(slopes)
    squares = np.sum(noise**2, axis=2)
    error = squares.std(axis=0) / np.sqrt(draws)
    assert np.all(np.abs(squares.mean(axis=0) - problem.constants.grad_variance) <= 5 * error)
    assert np.all(np.linalg.norm(noise.mean(axis=0), axis=1) <= 5 * 0.7 / np.sqrt(draws))
    products = np.einsum("sd,sd->s", noise[:, 0], noise[:, 1])
    assert abs(products.mean()) <= 5 * products.std() / np.sqrt(draws), "the workers' noise is correlated"


def test_a_noiseless_quadratic_gives_the_gradients_of_its_objectives():
    problem = problem_of("centres")
    views = jnp.broadcast_to(points(problem)[3], (NUM_WORKERS, 5))
    keys = jax.random.split(quick_key(0), NUM_WORKERS)
    losses, grads = problem.oracle(keys, views, problem.data, jnp.arange(NUM_WORKERS, dtype=jnp.int32))
    np.testing.assert_allclose(grads, measured("centres").slopes[3], rtol=1e-12)
    np.testing.assert_allclose(losses.mean(), measured("centres").values[3], rtol=1e-12)


def test_the_quadratic_oracle_gives_any_subset_of_workers_their_own_gradients():
    problem = quadratic.build(num_workers=NUM_WORKERS, dim=5, noise=1.0, curvature_spread=0.5)
    views = jax.random.normal(quick_key(0), (NUM_WORKERS, 5))
    keys = jax.random.split(quick_key(1), NUM_WORKERS)
    whole = problem.oracle(keys, views, problem.data, jnp.arange(NUM_WORKERS, dtype=jnp.int32))
    chosen = jnp.asarray([2, 0], jnp.int32)
    some = problem.oracle(keys[chosen], views[chosen], problem.data, chosen)
    for all_rows, rows in zip(whole, some, strict=True):
        np.testing.assert_allclose(rows, all_rows[chosen], rtol=1e-14)


def test_a_noiseless_quadratic_draws_no_random_numbers():
    problem = quadratic.build(num_workers=2, dim=3, noise=0.0)
    keys = jax.random.split(quick_key(0), 2)
    traced = jax.make_jaxpr(problem.oracle)(keys, jnp.ones((2, 3)), problem.data, jnp.arange(2, dtype=jnp.int32))
    assert "random" not in str(traced)


def test_a_real_data_set_is_learnt_and_scored():
    digits = data.load("digits")
    train, test = (digits.train_targets < 2), (digits.test_targets < 2)
    two = digits._replace(
        train_inputs=digits.train_inputs[train],
        train_targets=digits.train_targets[train],
        num_classes=2,
        test_inputs=digits.test_inputs[test],
        test_targets=digits.test_targets[test],
    )
    problem = logistic.build(num_workers=4, dataset=two, reg=1e-2)
    scores = problem.evaluate(jnp.asarray(problem.constants.optimum))
    assert float(scores["test_accuracy"]) > 0.95
    assert float(problem.evaluate(problem.init(quick_key(0)))["test_accuracy"]) < 0.6


def test_raw_arrays_are_accepted_and_bytes_are_scaled_but_not_floats():
    problem = log_cosh.build(num_workers=1, dataset=([[0.5]], [2.0]))
    assert [leaf.tolist() for leaf in problem.data.examples] == [[[[0.5]]], [[2.0]]]
    pixels = np.asarray([[[255, 0]], [[0, 255]], [[255, 255]]], np.uint8)
    problem = nonconvex_logistic.build(num_workers=1, dataset=(pixels, np.asarray([0, 1, 1])))
    features, labels = problem.data.examples
    assert sorted(map(tuple, features[0].tolist())) == [(0.0, 1.0), (1.0, 0.0), (1.0, 1.0)]
    assert sorted(labels[0].tolist()) == [0, 1, 1]
    assert problem.evaluate(problem.init(quick_key(0))) == {}


@pytest.mark.parametrize("module", [quadratic, logistic, nonconvex_logistic, log_cosh])
def test_with_single_precision_everything_is_in_single_precision(module):
    with jax.enable_x64(False):
        problem = module.build(num_workers=2, dim=3)
        x = problem.init(quick_key(0))
        keys = jax.random.split(quick_key(0), 2)
        views = jnp.broadcast_to(x, (2, 3))
        losses, grads = problem.oracle(keys, views, problem.data, jnp.arange(2, dtype=jnp.int32))
        value = problem.objective(x, problem.data)
    assert {array.dtype for array in (x, losses, grads, value)} == {jnp.dtype("float32")}


def test_a_missing_minimum_is_an_error():
    shards = problem_of("binary").data
    with pytest.raises(ArithmeticError, match=r"minimiser .*norm 2,"):
        finite_sum.minimise(lambda params, batch: jnp.sum(params) + 0 * batch[0].sum(), shards, (4,))


@pytest.mark.parametrize(
    ("module", "given", "message"),
    [
        (module, {name: value}, f"{name} = ")
        for module in (quadratic, logistic, nonconvex_logistic, log_cosh)
        for name, value in {
            "num_workers": 0,
            "dim": 0,
            "num_examples": -1,
            "reg": -1.0,
            "noise": float("nan"),
            "batch_size": 0,
            "radius": 0.0,
            "curvature_spread": 1.0,
            "high_curvature": 0.01,
            "num_classes": 1,
            "seed": -1,
        }.items()
        if name in inspect.signature(module.build).parameters
    ]
    + [
        (logistic, {"dataset": ([[1.0], [2.0]], [0.5, 1.5])}, "at least 2"),
        (logistic, {"dataset": ([[1.0], [2.0]], [0])}, "same m"),
        (logistic, {"dataset": ([[1.0], [2.0]], [-1, 1])}, "label -1"),
        (nonconvex_logistic, {"dataset": ([[1.0], [2.0], [3.0]], [0, 1, 2])}, "3 classes"),
    ],
)
def test_a_wrong_argument_is_named_with_its_value(module, given, message):
    with pytest.raises(ValueError, match=message):
        module.build(**{"num_workers": 2, **given})


def test_an_unknown_problem_gets_the_closest_name():
    with pytest.raises(ValueError, match="did you mean 'log_cosh'"):
        problems.problem("logcosh")


def test_every_problem_is_registered_by_name():
    assert {"quadratic", "logistic", "nonconvex_logistic", "log_cosh"} <= set(problems.names())
    assert all(problems.problem(name).build for name in problems.names())


def test_many_parameters_have_their_own_losses_for_many_classes():
    """With this size, jaxlib 0.10.2 fuses wrongly on a CPU: all parameters got the cross-entropy of the first."""
    random = np.random.default_rng(0)
    features = random.uniform(size=(32_000, 16)).astype(np.float32)
    problem = logistic.build(
        num_workers=8, dataset=(features, np.arange(32_000) % 10), reg=0.0, batch_size=1, split="iid"
    )
    params = jnp.asarray(random.normal(size=(3, 16, 10)), jnp.float32)
    together = jax.jit(jax.vmap(problem.objective, (0, None)))(params, problem.data)
    scores = np.einsum("md,sdc->smc", features.astype(np.float64), np.asarray(params, np.float64))
    logs = scores - np.log(np.exp(scores).sum(axis=2, keepdims=True))
    expected = -logs[:, np.arange(32_000), np.arange(32_000) % 10].mean(axis=1)
    np.testing.assert_allclose(together, expected, rtol=1e-5)


# Without a batch size, the oracle of a finite sum returns each worker's exact gradient.

UNEVEN = {"num_workers": 3, "num_examples": 8, "dim": 2, "split": "in_order"}
PACKED = {"num_workers": 17, "num_examples": 200, "dim": 2, "split": "dirichlet", "alpha": 0.7, "reg": 0.0}
OF_FULL_GRADIENTS = {
    "binary": (logistic.build, {**UNEVEN, "reg": 0.0}),
    "multinomial": (logistic.build, {**UNEVEN, "reg": 0.1, "num_classes": 3}),
    "non-convex": (nonconvex_logistic.build, UNEVEN),
    "log-cosh": (log_cosh.build, UNEVEN),
    "stored without padding": (logistic.build, PACKED),
}


@pytest.mark.parametrize("name", OF_FULL_GRADIENTS)
def test_a_full_gradient_is_the_mean_over_the_workers_examples(name):
    """Shards differ in size, so padding must not count."""
    build, given = OF_FULL_GRADIENTS[name]
    with data.without_padding():
        full, sampled = build(**given, batch_size=None), build(**given)
    assert isinstance(full.data, Packed) == (given is PACKED)
    params = full.init(jax.random.key(0)) + 0.3
    expected, found = (jit_fast_compile(lambda x, p=each: finite_sum.moments(p, x))(params) for each in (sampled, full))
    np.testing.assert_allclose(found.mean, expected.mean, atol=1e-14)
    assert not np.any(found.variance)
    assert full.constants.grad_variance == 0
    for workers in (np.arange(full.num_workers, dtype=np.int32), np.array([2, 0], np.int32)):
        keys, views = jax.random.split(jax.random.key(1), len(workers)), jnp.stack([params] * len(workers))
        _, grads = jit_fast_compile(full.oracle)(keys, views, full.data, workers)
        np.testing.assert_allclose(grads, np.asarray(expected.mean)[workers], atol=1e-14)


def test_errors_say_how_to_ask_for_full_gradients():
    with pytest.raises(TypeError, match=r"batch_size = 'full'.*None"):
        nonconvex_logistic.build(**UNEVEN, batch_size="full")
    with pytest.raises(ValueError, match=r"num_microbatches = 2 .*batch_size = None"):
        nonconvex_logistic.build(**UNEVEN, batch_size=None, num_microbatches=2)
