"""The ends of confidence intervals, against SciPy's t-interval of the values or of Tukey's pseudo-values."""

import numpy as np
import pytest
from scipy import stats

from elastic_jax import bands

VALUES = np.random.default_rng(0).lognormal(size=(5, 3))
POSITIONS = np.array([1.0, 2.0, 7.0])


def t_interval(values, level=0.95):
    return np.array([np.mean(values, axis=0), *stats.ttest_1samp(values, 0).confidence_interval(level)])


def jackknife(statistic, level):
    whole = statistic(VALUES.mean(0))
    pseudo_values = [5 * whole - 4 * statistic(np.delete(VALUES, seed, 0).mean(0)) for seed in range(5)]
    return whole + t_interval(pseudo_values - np.mean(pseudo_values, axis=0), level)


def slope(means):
    return np.polyfit(np.log(POSITIONS), np.log(means), 1)[0]


@pytest.mark.parametrize(("given", "level"), [((), 0.95), ((bands.simultaneous(5),), 0.99)])
def test_intervals_have_their_ends(given, level):
    np.testing.assert_allclose(bands.of_mean(VALUES, *given), t_interval(VALUES, level))
    np.testing.assert_allclose(bands.of_mean(VALUES[:2], *given), t_interval(VALUES[:2], level))
    np.testing.assert_allclose(bands.of_root_mean(VALUES, *given), np.exp(jackknife(np.log, level) / 2))
    np.testing.assert_allclose(bands.of_slope(POSITIONS, VALUES, *given), jackknife(slope, level))
    of_product = np.exp(jackknife(lambda means: np.log(means).sum(), level))
    np.testing.assert_allclose(bands.of_positive(np.prod, VALUES, *given), of_product)
    np.testing.assert_allclose(bands.of_time(np.prod, VALUES, *given), of_product)


@pytest.mark.parametrize(
    ("name", "scale", "least", "most"),
    [
        ("test_accuracy", 1, 0, 1),
        ("test_accuracy", 100, 0, 100),
        ("norm_sq", 1, 0, np.inf),
        ("loss", 1, -np.inf, np.inf),
    ],
)
def test_an_interval_ends_where_its_metric_does(name, scale, least, most):
    values = scale * np.array([0.0, 0.6, 1.0])
    np.testing.assert_allclose(bands.of_metric(name, values), t_interval(values).clip(least, most))


def test_a_single_seed_or_a_time_that_never_comes_gives_no_interval():
    for band in (bands.of_mean([4.0]), bands.of_root_mean([16.0]), bands.of_any(np.sum, [[1.0, 3.0]])):
        np.testing.assert_array_equal(band, [4, np.nan, np.nan])
    np.testing.assert_array_equal(bands.of_time(lambda _: np.inf, VALUES), [np.inf, np.nan, np.nan])
