"""Diagnostics of a run, such as σ², ζ², B and curvature, agree with known constants and examples worked by hand."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from any_optimizer import build_of

from elastic_jax import algorithms, base, devices, metrics, oracles, run
from elastic_jax._metrics import noise
from elastic_jax.algorithms import outer_optimizer_sgd, synchronous_sgd
from elastic_jax.problems import log_cosh, quadratic

N, DIM = 4, 30
PROBLEM = quadratic.build(num_workers=N, dim=DIM, noise=3.0, centre_spread=0.5, low_curvature=0.5)
"""All workers have the same curvature, so that ζ² does not depend on x."""
WANTED = {"variance": metrics.grad_variance(50), "heterogeneity": metrics.heterogeneity(50)}
MORE = {
    "batch": metrics.critical_batch_size(50, batch_size=8),
    "cosine": metrics.update_cosine(50),
    "noise_cosine": metrics.noise_cosine(50),
    "rank": metrics.update_rank(50),
}
"""These need steps in which all workers have the same view, too."""


def start(name: str, num_steps: int = 400, *, given: Any = None, wanted: Any = None, **settings: Any) -> run.Result:
    algorithm = build_of(algorithms.variant(name))(PROBLEM.oracle, num_workers=N, **{"step_size": 0.1, **(given or {})})
    key = jax.random.key(1)
    settings = {"metrics": wanted or WANTED, "progress": False, **settings}
    return run.run(algorithm, jnp.ones(DIM), PROBLEM.data, num_steps=num_steps, key=key, **settings)


def as_run(rows: np.ndarray, views: np.ndarray | None = None) -> noise.Pairs:
    """Add gradients [T, n, d] step by step."""
    views = np.zeros_like(rows) if views is None else views
    algorithm = algorithms.variant("synchronous_sgd").build(PROBLEM.oracle, num_workers=rows.shape[1])
    begin = noise.start(algorithm, jnp.zeros(rows.shape[2], rows.dtype))

    def add(pairs: noise.Pairs, step: Any) -> Any:
        grads, view = step
        n = len(grads)
        info = base.info(
            workers=jnp.arange(n, dtype=jnp.int32),
            views=view,
            losses=jnp.zeros(n),
            grads=grads,
            updates=-grads,
            weights=jnp.ones(n) / n,
        )
        return noise.add(pairs, info), None

    return jax.lax.scan(add, begin, (jnp.asarray(rows), jnp.asarray(views)))[0]


def test_estimates_and_bands_follow_from_the_formulas() -> None:
    """With 47 steps there are 46 pairs: 11 full blocks of 4, and half a one, which only enters the mean."""
    rows = np.random.default_rng(0).normal(size=(47, N, 3)) + np.arange(N)[:, None]
    deviations = rows - rows.mean(1, keepdims=True)
    products = (deviations[:-1] * deviations[1:]).sum((1, 2)) / N
    variances = (deviations[1:] ** 2).sum((1, 2)) / (N - 1) - products * N / (N - 1)
    pairs = as_run(rows)
    for values, found in ((products, noise.heterogeneity(pairs)), (variances, noise.grad_variance(pairs))):
        means = values[:44].reshape(11, 4).mean(1)
        half = noise.QUANTILE * means.std(ddof=1) / 11**0.5
        np.testing.assert_allclose(found, values.mean() + np.array([0, -half, half]), rtol=1e-10)


@pytest.mark.slow
def test_only_steps_in_which_all_workers_have_the_same_view_are_compared() -> None:
    """Other steps can have any gradients."""
    random = np.random.default_rng(0)
    rows, views = random.normal(size=(60, N, 3)), np.zeros((60, N, 3))
    rows[1::2] *= 1e6
    views[1::2] = random.normal(size=(30, N, 3))
    np.testing.assert_allclose(noise.heterogeneity(as_run(rows, views)), noise.heterogeneity(as_run(rows[::2])))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given"), [("synchronous_sgd", {}), ("local_sgd", {"period": 4}), ("synchronous_sgd", {"optimizer": None})]
)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_noise_and_heterogeneity_are_those_of_the_problem(name: str, given: Any, dtype: str) -> None:
    """The mean over 8 runs is within 4 standard errors, and most bands contain the true value; also with Adam."""
    if "optimizer" in given:
        given = {"optimizer": optax.adam(0.01), "step_size": None}
    with jax.enable_x64(dtype == "float64"):
        history = start(name, 1000, given=given, seeds=8).history
    constants = PROBLEM.constants
    for metric, expected in (("variance", constants.grad_variance), ("heterogeneity", constants.heterogeneity)):
        assert expected is not None
        value, low, high = history[metric][1][:, -1].T
        assert value.dtype == dtype
        assert abs(value.mean() - expected) < 4 * value.std(ddof=1) / 8**0.5
        assert np.sum((low <= expected) & (expected <= high)) >= 6
        assert np.all(high - low < 0.2 * expected)


@pytest.mark.slow
def test_comparing_views_that_differ_would_be_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """In local steps, a worker's own noise moves its own view, and makes ζ² too small."""
    monkeypatch.setattr(noise, "has_common_view", lambda _: jnp.bool_(True))
    local = start("local_sgd", 1001, given={"period": 8, "step_size": 0.3})
    high = local.history["heterogeneity"][1][-1, 2]
    assert high < 0.9 * PROBLEM.constants.heterogeneity


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip_sgd", "parameter_server_sgd"])
def test_there_is_no_estimate_if_workers_never_compute_at_the_same_view(name: str) -> None:
    """All three numbers are NaN."""
    history = start(name, 60, wanted=WANTED | MORE).history
    assert all(np.isnan(values).all() for _, values in history.values())


@pytest.mark.slow
def test_a_mesh_and_a_resumed_run_give_the_same_estimate(tmp_path: Any) -> None:
    """Values that metrics carry are split over devices by worker, and saved in checkpoints, also within a round."""
    settings = {"given": {"period": 4}, "wanted": WANTED | MORE | {"alignment": metrics.momentum_alignment(50)}}
    expected = start("outer_optimizer_sgd", 60, **settings).history
    start("outer_optimizer_sgd", 26, run_dir=tmp_path, **settings)
    for result in (
        start("outer_optimizer_sgd", 60, run_dir=tmp_path, **settings),
        start("outer_optimizer_sgd", 60, mesh=devices.make_mesh(2), **settings),
    ):
        for name in expected:
            assert np.isfinite(expected[name][1][-1]).all() or name in WANTED  # their bands need more rounds
            np.testing.assert_allclose(result.history[name][1], expected[name][1], rtol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["synchronous_sgd", "local_sgd"])
def test_different_data_do_not_count_as_noise(name: str) -> None:
    """The critical batch size is b σ²/‖∇f‖², and workers' updates differ by more than noise, with known constants.

    Steps are so short that the gradient at the starting point is that of the whole run.
    """
    given = {"step_size": 1e-6, **({"period": 2} if name == "local_sgd" else {})}
    history = start(name, 1000, given=given, wanted=MORE, seeds=8).history
    size_sq = np.sum(np.asarray(jax.grad(PROBLEM.objective)(jnp.ones(DIM), PROBLEM.data)) ** 2)
    variance, heterogeneity = PROBLEM.constants.grad_variance, PROBLEM.constants.heterogeneity
    variance_of_round = variance / given.get("period", 1)
    for metric, expected in (
        ("batch", 8 * variance / size_sq),
        ("noise_cosine", size_sq / (size_sq + variance_of_round)),
    ):
        values = history[metric][1][:, -1]
        assert abs(values.mean() - expected) < 4 * values.std(ddof=1) / 8**0.5
        assert abs(values.mean() / expected - 1) < 0.1
    with_data = (size_sq - heterogeneity / (N - 1)) / (size_sq + heterogeneity + variance_of_round)
    assert history["cosine"][1][:, -1].mean() == pytest.approx(with_data, rel=0.05)


@pytest.mark.slow
def test_the_consistency_constant_is_the_largest_distance_over_the_step_size() -> None:
    """It includes the steps between measurements, and is NaN if there is no constant α."""
    wanted = {"b": metrics.consistency_constant(9), "distances": metrics.consistency_distance_sq(1)}
    history = start("local_sgd", 40, given={"period": 4}, wanted=wanted).history
    largest = np.maximum.accumulate(history["distances"][1].max(1)) ** 0.5 / 0.1
    steps, values = history["b"]
    np.testing.assert_allclose(values, largest[steps], rtol=1e-12)
    assert values[-1] > values[0] == 0
    for given in ({"optimizer": optax.adam(0.1), "step_size": None}, {"step_size": optax.constant_schedule(0.1)}):
        assert np.isnan(start("local_sgd", 3, given=given, wanted=wanted).history["b"][1]).all()


@pytest.mark.slow
def test_the_curvature_is_the_largest_eigenvalue_of_the_hessian() -> None:
    """Power iteration reaches it from below."""
    problem = log_cosh.build(num_workers=N)
    x = problem.init(jax.random.key(0))
    moment: Any = metrics.Moment(jnp.int32(0), x, x, *[None] * 3, problem.data)  # type: ignore[arg-type]
    found = metrics.curvature(problem, 1, num_iterations=100).measure(moment)  # type: ignore[operator]
    expected = np.linalg.norm(np.asarray(jax.hessian(problem.objective)(x, problem.data)), ord=2)
    assert 0.98 * expected <= found <= expected * (1 + 1e-9)


# Metrics of the workers' updates have the values of small examples, whose arithmetic fits on paper.

ROWS = np.array([[3.0, 0.0], [1.0, 2.0], [2.0, 1.0]])
"""Gradients of three workers: their mean is (2, 1), their noise σ² = 2, and the signal 5 - 2/3 = 13/3."""
FIRST = np.array([[2.0, 1.0]] * 3)
"""Gradients without noise, which a first step needs for an estimate of ζ²: it is 0."""


def measured(batches, wanted, *, build=synchronous_sgd.build, params=None, **settings):
    """Return the history of a run whose gradients are the batches, [n, ...] for each step."""
    oracle = oracles.from_loss(lambda x, batch: sum(map(jnp.vdot, jax.tree.leaves(x), jax.tree.leaves(batch))))
    num_workers = len(jax.tree.leaves(batches[0])[0])
    algorithm = build(oracle, num_workers=num_workers, step_size=0.5, **settings)
    params = jnp.zeros(2) if params is None else params
    key = jax.random.key(0)
    result = run.run(algorithm, params, iter(batches), num_steps=len(batches), key=key, metrics=wanted, progress=False)
    return {name: values for name, (_, values) in result.history.items()}


@pytest.mark.parametrize("dtype", ["float64", "bfloat16"])
def test_a_step_with_three_gradients_has_the_values_computed_by_hand(dtype):
    """An update counts when the next step shows that its round has ended; sums of half precision are in float32."""
    wanted = {
        "batch": metrics.critical_batch_size(1, batch_size=4),
        "cosine": metrics.update_cosine(1),
        "noise": metrics.noise_cosine(1),
        "rank": metrics.update_rank(1),
    }
    batches = [np.asarray(rows, dtype) for rows in (FIRST, ROWS, FIRST)]
    history = measured(batches, wanted, params=jnp.zeros(2, dtype))
    assert history["batch"][1] == pytest.approx(4 * 2 / (13 / 3))
    assert history["noise"][2] == pytest.approx((13 / 3) / (13 / 3 + 2))
    assert history["cosine"][1:] == pytest.approx([1, (5 + 13 / 3) / (5 + 19 / 3)])
    assert history["rank"][1:] == pytest.approx([1, (1 + 19**2 / 253) / 2])
    assert all(np.isnan(values[0]) for values in history.values())


def test_numerator_and_denominator_are_averaged_before_they_are_divided():
    """The second pair of steps alone has a signal of 0 - 2/3, and with more of them there is none."""
    centred = ROWS - ROWS.mean(0)
    turned = centred[[1, 2, 0]] @ np.array([[0.0, 1.0], [-1.0, 0.0]])
    batch = measured([FIRST, ROWS, FIRST, centred, FIRST], {"batch": metrics.critical_batch_size(1, batch_size=1)})
    signal = np.mean([13 / 3, 5, -2 / 3])
    assert batch["batch"][3] == pytest.approx(np.mean([2, 0, 2]) / signal)
    lost = measured([0 * FIRST, turned], {"batch": metrics.critical_batch_size(1, batch_size=1)})
    assert np.isnan(lost["batch"][1])


@pytest.mark.slow
def test_updates_of_zero_are_left_out():
    """A warm-up of the step size often starts at 0."""
    wanted = {"cosine": metrics.update_cosine(1), "rank": metrics.update_rank(1)}
    history = measured([0 * ROWS, ROWS, 0 * ROWS], wanted)
    assert history["rank"][2] == pytest.approx(19**2 / 253)
    assert history["cosine"][2] == pytest.approx(13 / 19)


@pytest.mark.parametrize("num_fragments", [1, 2])
def test_the_alignment_is_the_cosine_of_pseudo_gradient_and_momentum(num_fragments):
    """Both are old minus new, so that equal steps have 1; fragments are compared when they are sent."""
    a, b = np.array([[3.0, 4.0]]), np.array([[0.0, 1.0]])
    wanted = {"alignment": metrics.momentum_alignment(1)}
    settings = {
        "build": outer_optimizer_sgd.build,
        "outer_optimizer": optax.sgd(1.0, momentum=0.5),
        "period": num_fragments,
        "num_fragments": num_fragments,
        "params": (jnp.zeros(2), jnp.zeros(2)),
    }
    rounds = [each for each in (a, a, b) for _ in range(num_fragments)]
    alignment = measured([(each, each) for each in rounds], wanted, **settings)["alignment"]
    if num_fragments == 1:
        last = (0.8 * 7.5) / 7.5  # m = 1.5 Δ(a), whose second entry has 4/5 of its length
        assert alignment == pytest.approx([np.nan, 1, (1 + last) / 2], nan_ok=True)
    else:
        assert alignment[2:4] == pytest.approx([1, 1])


def test_the_rank_of_a_matrix_is_the_exponential_of_an_entropy():
    """Singular values of 3 and 1 have shares of 3/4 and 1/4; vectors are left out."""
    grads = (np.diag([3.0, 1.0])[None], np.ones((1, 3)), np.ones((1, 2, 2)))
    params = (jnp.zeros((2, 2)), jnp.zeros(3), jnp.zeros((2, 2)))
    rank = measured([grads], {"rank": metrics.matrix_rank(1)}, params=params)["rank"]
    expected = np.exp(-0.75 * np.log(0.75) - 0.25 * np.log(0.25))
    np.testing.assert_allclose(rank, [[expected, 1.0]], rtol=1e-6)
