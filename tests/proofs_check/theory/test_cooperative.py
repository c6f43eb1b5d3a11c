"""The mixing of a run follows from the arguments of `build`, and the statements try every mixing of the library."""

import importlib.util
import inspect
from functools import partial

import numpy as np
import pytest
import scipy.optimize

from elastic_jax import algorithms, mixings, topologies
from elastic_jax._core import hints
from proofs_check import claims, mixed, settings, two_samples
from proofs_check.theory.cooperative import anchored_gossip, late_averages, mixing_rate, noise, planted, rows, runs
from proofs_check.theory.cooperative_rates import heterogeneous, heterogeneous_sharp, instances, linear_speedup, network

pytestmark = pytest.mark.slow


def build(variant, **given):
    return algorithms.variant(variant).build(two_samples.oracle, num_workers=4, step_size=0.1, **given)


def test_every_constructor_of_mixings_is_tried():
    """A new mixing without a place in CO:P1 is noticed."""
    made = {
        name
        for name, function in vars(mixings).items()
        if inspect.isfunction(function) and hints.of_result(function) == (mixings.Mixing,)
        if not name.startswith("_")
    }
    assert {name.partition(",")[0] for name in mixing_rate.MIXINGS} == made - {"check"}


@pytest.mark.parametrize(
    ("variant", "given", "expected"),
    [
        ("local_sgd", {"period": 3}, mixings.average(4)),
        ("local_sgd", {"period": 3, "num_sampled": 4}, mixings.average(4)),
        ("local_sgd", {"period": 3, "num_sampled": 2}, mixings.sampled(4, 2)),
        ("federated_averaging_sgd", {"period": 3}, mixings.average(4)),
        ("elastic_averaging_sgd", {"period": 3, "elasticity": 0.3}, mixings.elastic(4, 0.3)),
        ("gossip_sgd", {"period": 3, "mixing": mixings.pairs(topologies.ring(4))}, mixings.pairs(topologies.ring(4))),
    ],
)
def test_the_matrix_is_told_from_arguments(variant, given, expected):
    """Its number of rows, p and the period are what the special case has."""
    found = mixed.of(build(variant, **given))
    assert found.period == 3
    assert (found.mixing.num_rows, found.mixing.contraction) == (expected.num_rows, expected.contraction)


@pytest.mark.parametrize(
    ("variant", "given"),
    [
        ("synchronous_sgd", {}),
        ("federated_averaging_sgd", {"num_sampled": 2}),
        ("asynchronous_elastic_averaging_sgd", {}),
        ("local_sgd", {"worker_weights": [1, 2, 3, 4]}),
        ("local_sgd", {"period": [1, 2, 3, 4]}),
        ("overlap_local_sgd", {}),
        ("outer_optimizer_sgd", {}),
    ],
)
def test_rows_that_no_doubly_stochastic_matrix_mixes_are_told(variant, given):
    """A server that overwrites, an anchor met by one at a time, unequal weights or periods: None."""
    assert mixed.of(build(variant, **given)) is None


def test_a_step_without_gradients_applies_the_declared_matrix():
    """Unit vectors become the rows of W; a mixing that is due one step late does not give it."""
    algorithm = build("gossip_sgd", mixing=mixings.around_ring, period=2)
    keys, expected = rows.keys(num_runs=1, num_steps=2), mixings.around_ring(4).constant_matrix
    seen = mixed.without_grads(algorithm, np.eye(4), keys)[0]
    np.testing.assert_allclose(seen, [np.eye(4), np.eye(4), expected], atol=1e-15)
    late = mixed.without_grads(planted.late_mixing(algorithm), np.eye(4), keys, first=1)[0]
    assert not np.allclose(late[1], expected)


def test_one_run_on_orthogonal_gradients_gives_the_mean_over_all_paths():
    """‖(I - J) X_t‖² of that run is the mean over all coins of the workers, per variance of a coin."""
    algorithm = algorithms.variant("gossip_sgd").build(
        two_samples.oracle, num_workers=2, step_size=0.25, mixing=instances.lazy, period=2
    )
    coins = runs.on_paths("", algorithm, "noise_alone", step_size=0.25)
    alone = noise.alone("", algorithm, step_size=0.25, num_steps=coins.trajectory.num_steps)
    squares = np.square(mixed.apart(mixed.rows(coins.trajectory))).sum(axis=(2, 3)).mean(axis=0)
    expected = squares / 0.25**2 / coins.constants.grad_variance
    assert expected[2:].all()
    np.testing.assert_allclose(noise.spread(alone), expected, atol=1e-12)


def test_all_settings_say_how_their_rows_are_mixed():
    """With and without auxiliary rows, in every step and not, at once and combined first; every part has a worker."""
    found = [mixed.known(algorithm) for _, algorithm in runs.every()]
    for each in (lambda f: f.num_auxiliary > 0, lambda f: f.period > 1, lambda f: f.combines_first):
        assert {each(one) for one in found} == {True, False}
    labels = {setting.name.partition(" (")[2].rstrip(")") for setting, _ in runs.every()}
    assert labels - {""} == set(runs.PARTS)
    assert len(settings.every(runs.PARTS)) > len(found)


def test_the_late_averages_of_both_kinds_are_found():
    """Only one of the variants with an anchor has momentum; a sibling stores where rounds began."""
    kinds = (late_averages.is_drawn, late_averages.starts_over)
    found = [a for _, a in runs.every(late_averages.is_late, parts=late_averages.PARTS)]
    assert {tuple(kind(algorithm) for kind in kinds) for algorithm in found} == {(True, False), (False, True)}
    assert any(late_averages.has_momentum(algorithm) for algorithm in found if late_averages.is_drawn(algorithm))


@pytest.mark.parametrize("period", [1, 3])
def test_what_is_drawn_is_bounded_as_one_matrix_of_the_same_p_is(period):
    """N and k of W drawn with p over one mixing are those of one W with ζ² = 1 - p."""
    ring = mixings.around_ring(8)
    zeta = np.linalg.norm(ring.constant_matrix - 1 / 8, 2)
    drawn = claims.Run({"period": period, "contraction": ring.contraction, "block": 1}.__getitem__)
    noise_of_one = period * (1 + zeta**2) / (1 - zeta**2) - 1
    assert network.noise_of(period, ring.contraction) == pytest.approx(noise_of_one)
    assert network.length(drawn) == pytest.approx(period / (1 - zeta) - 1)


def test_a_mixing_without_its_solver_is_skipped_and_says_so(monkeypatch):
    """Without cvxpy the best rates of MATCHA are not tried."""
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    for check in mixing_rate._check_mixing("matcha, optimal"):
        assert check.verdict == "skipped"
        assert "cvxpy" in check.reason


def known(period, zeta):
    values = {"period": period, "contraction": 1 - zeta**2, "block": 1, "step_size": 1.0, "L": 1.0}
    return claims.Run(values.__getitem__)


def test_the_constant_of_theorem_2_is_that_of_the_paper():
    """D = 3 H (H - 1) (α L)² for W = J. It is below that of CO:T3 up to ζ = 0.32 for H = 3, and 0.79 for H = 10."""
    assert heterogeneous_sharp.divergence(known(10, 0.0)) == pytest.approx(270)
    for period, crossing in ((3, 0.32), (10, 0.79)):
        for zeta in (0.0, crossing - 0.005, crossing + 0.01):
            run = known(period, zeta)
            is_below = heterogeneous_sharp.divergence(run) < heterogeneous.divergence(run, network.length(run))
            assert is_below == (zeta < crossing)


@pytest.mark.parametrize("period", [1, 2, 3, 8])
@pytest.mark.parametrize("zeta", [0.0, 0.1, 0.5, 0.8])
def test_the_proof_of_theorem_2_bounds_the_kernel(period, zeta):
    """The sum in its Why is that of the worst column, bounds the squared norm, and is part of D."""
    H, q = period, zeta / (1 - zeta)
    t, s = np.ogrid[: 24 * H, : 24 * H]
    kernel = np.where(s < t, zeta ** np.maximum(t // H - s // H, 0), 0.0)
    column = H * (H - 1) / 2 + 1.5 * H * (H - 1) * q + (H * q) ** 2
    assert ((t % H + H * q) * kernel).sum(axis=0).max() == pytest.approx(column, rel=0.01)  # 0.8²⁴ is cut off
    assert np.linalg.norm(kernel, 2) ** 2 <= column
    rest = H * q + (H * zeta) ** 2 / (1 - zeta**2)
    assert heterogeneous_sharp.divergence(known(H, zeta)) / 6 == pytest.approx(column + rest)


def test_theorem_2_is_tried_with_steps_that_our_own_form_does_not_allow():
    for setting, algorithm in runs.every(runs.waits, parts=heterogeneous_sharp.EXACT, num_workers=2):
        run = network.declared(algorithm, 1.0)
        if setting.arguments:
            assert 6 * (heterogeneous_sharp.largest_step_size(run) * network.length(run)) ** 2 > 1 / 4


def test_corollary_1_is_tried_at_its_shortest_horizons():
    """20 · 2², 20 · 2², and 20 · (3/2 · 2 · 7/5)² = 352.8 rounded up to a period."""
    built = runs.every(parts=linear_speedup.SETTINGS, num_workers=2)
    horizons = [linear_speedup.horizon(network.declared(each)) for setting, each in built if setting.arguments]
    assert sorted(set(horizons)) == [80, 354]


def gossip_of(entries, n):
    """Any symmetric W whose rows sum to 1 and whose ζ is at most 1, also with negative entries."""
    centred = (np.eye(n) - 1 / n) @ entries.reshape(n, n) @ (np.eye(n) - 1 / n)
    symmetric = centred + centred.T
    return 1 / n + symmetric / max(1.0, np.linalg.norm(symmetric, 2))


def worst_of_theorem_4(n, tie):
    """Search over W and a for the largest error of the formula for ζ_a, and for the most below the minimum."""

    def sides(point):
        each = anchored_gossip.ties("", gossip_of(point[1:], n), point[:1], tie).runs
        return each, anchored_gossip.zeta_of(each.matrices)[1]

    def error(point):
        each, measured = sides(point)
        return -abs(measured - anchored_gossip.zeta(each)[1])

    def margin(point):
        each, measured = sides(point)
        return measured - anchored_gossip.least(each)[0]

    bounds = [(0.0, 1.0), *[(-0.5, 0.5)] * n**2]
    starts = np.random.default_rng(n).uniform(*np.transpose(bounds), (3, len(bounds)))
    search = partial(scipy.optimize.minimize, method="Powell", bounds=bounds, options={"maxfev": 300})
    return [-min(search(function, start).fun for start in starts) for function in (error, margin)]


@pytest.mark.parametrize("n", [2, 3, 5])
def test_no_matrix_and_no_elasticity_refutes_theorem_4(n):
    error, below = worst_of_theorem_4(n, anchored_gossip.tied)
    assert error < 1e-12
    assert -1e-3 < below < 1e-12  # the search comes close to the minimum


def test_the_search_against_theorem_4_notices_another_matrix():
    """One that gossips twice is better than the theorem allows."""
    assert min(worst_of_theorem_4(3, lambda gossip, a: anchored_gossip.tied(gossip @ gossip, a))) > 0.01
