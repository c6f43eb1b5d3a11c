"""Functions of a class go through given points, and a wrong constant or minimum is noticed."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from proofs_check.worst_cases import interpolation, membership, simplex
from proofs_check.worst_cases.interpolation import Interpolant

pytestmark = pytest.mark.slow


NUM_POINTS, SIZE = 12, 3
CLASSES = {"convex": (1.0, 0.0), "not convex": (1.0, -1.0), "strongly convex": (2.0, 0.3), "weakly convex": (2.0, -0.5)}
"""{name: (L, c)}."""
evaluate_all = jax.jit(jax.vmap(interpolation.value_and_slope, (None, 0)))
find_lowest = jax.jit(interpolation.lowest)
classes = pytest.mark.parametrize(("smoothness", "convexity"), CLASSES.values(), ids=CLASSES)


def evaluate(function, points):
    return jax.device_get(evaluate_all(function, points))


def member(smoothness, convexity, seed=0):
    """Return a function of the class with random centres, and its data at random points."""
    generator = np.random.default_rng(seed)
    centres, offsets = generator.standard_normal((6, SIZE)), 0.3 * generator.standard_normal(6)
    function = Interpolant(*map(jnp.asarray, (smoothness, convexity, centres, offsets)))
    points = generator.standard_normal((NUM_POINTS, SIZE))
    return function, (points, *reversed(evaluate(function, points)))


@classes
def test_data_of_a_member_satisfies_the_conditions_and_is_interpolated(smoothness, convexity):
    """The function through the data has the same values and gradients, but is another one."""
    _, data = member(smoothness, convexity)
    margins = interpolation.conditions(*data, smoothness, convexity)
    assert margins.shape == (NUM_POINTS * (NUM_POINTS - 1),)
    assert margins.min() > -1e-14
    values, slopes = evaluate(interpolation.through(*data, smoothness, convexity), data[0])
    np.testing.assert_allclose(values, data[2], rtol=0, atol=1e-14)
    np.testing.assert_allclose(slopes, data[1], rtol=0, atol=1e-14)


@classes
def test_conditions_are_violated_outside_the_class(smoothness, convexity):
    """The data of a function whose curvature exceeds [c, L] on either side violates them."""
    points = np.random.default_rng(0).standard_normal((NUM_POINTS, SIZE))
    for curvature in (1.01 * smoothness, convexity - 0.01):
        data = points, curvature * points, curvature / 2 * np.sum(points**2, axis=1)
        assert interpolation.conditions(*data, smoothness, convexity).min() < -1e-4


@pytest.mark.parametrize("kind", ["random", "on a line", "in pairs", "equal"])
def test_weights_are_optimal(kind):
    """The dual bound proves it: no weights give less than min_i [d_i - ⟨s, c_i - x⟩] - ‖s‖²/(2M), for any s."""
    generator = np.random.default_rng(1)
    centres, offsets = generator.standard_normal((NUM_POINTS, SIZE)), 0.3 * generator.standard_normal(NUM_POINTS)
    if kind == "on a line":
        centres[:, 1:] = 0
    elif kind == "in pairs":
        centres[6:], offsets[6:] = centres[:6] + 1e-8 * centres[6:], offsets[:6] + 1e-8 * offsets[6:]
    elif kind == "equal":
        centres[:], offsets[:] = 1, 0.5
    points = np.concatenate([centres, 2 * generator.standard_normal((52, SIZE))])
    solve = jax.jit(jax.vmap(simplex.weights, (0, None, None, None)))
    weights = np.asarray(solve(points, centres, offsets, 2.0))
    assert weights.min() >= 0
    np.testing.assert_allclose(weights.sum(1), 1, rtol=1e-15)
    slopes = 2 * (points - weights @ centres)
    squares = np.sum(slopes**2, axis=1) / 4
    lower = np.min(offsets - np.einsum("xd,xid->xi", slopes, centres - points[:, None]), axis=1) - squares
    np.testing.assert_allclose(squares + weights @ offsets, lower, rtol=0, atol=1e-13)


@classes
def test_wrong_constants_and_minima_are_noticed(smoothness, convexity):
    """The function holds what it claims; a smaller L, a larger c and a point that is no minimum are refuted."""
    _, (points, slopes, values) = member(smoothness, convexity)
    function = interpolation.through(points, slopes, values, smoothness, convexity)
    bottom, minimizer = jax.device_get(find_lowest(function))
    measured = membership.measure(partial(evaluate, function), np.vstack([points, minimizer]), smoothness=smoothness)
    rounding = membership.TOLERANCE * smoothness
    assert 0.99 * smoothness + rounding < measured.most <= smoothness + rounding
    assert convexity - rounding <= measured.least < convexity + 0.01 - rounding
    assert measured.reachable >= bottom - rounding * measured.extent**2
    elsewhere = membership.measure(partial(evaluate, function), points, smoothness=smoothness)
    assert elsewhere.reachable < values[0] - rounding * elsewhere.extent**2


@classes
def test_the_lowest_value_is_attained_at_a_stationary_point(smoothness, convexity):
    """This is sufficient for convex functions. For c <= 0 the minimum is min_i f_i - ‖g_i‖²/(2L)."""
    _, (points, slopes, values) = member(smoothness, convexity)
    function = interpolation.through(points, slopes, values, smoothness, convexity)
    bottom, minimizer = find_lowest(function)
    at_minimum, slope = evaluate(function, np.asarray(minimizer)[None])
    np.testing.assert_allclose(slope, 0, atol=1e-13)
    assert at_minimum[0] == pytest.approx(float(bottom), abs=1e-14)
    if convexity <= 0:
        assert bottom == pytest.approx(float(np.min(values - np.sum(slopes**2, axis=1) / (2 * smoothness))), abs=1e-14)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"smoothness": 0.0}, "smoothness = 0.0"),
        ({"convexity": 1.0}, "convexity = 1.0"),
        ({"convexity": -1.5}, "convexity = -1.5"),
        ({"slopes": np.zeros((2, SIZE))}, "slopes = float64"),
        ({"values": np.zeros(2)}, "values = float64"),
    ],
)
def test_errors_name_invalid_arguments(changes, message):
    """They also show the value."""
    points = np.zeros((NUM_POINTS, SIZE))
    given = {"points": points, "slopes": points, "values": np.zeros(NUM_POINTS), "smoothness": 1.0, "convexity": 0.0}
    with pytest.raises((TypeError, ValueError), match=message):
        interpolation.conditions(**given | changes)


def test_a_function_that_fails_between_the_samples_is_measured_as_nan():
    """Rounding can keep `simplex.weights` from a solution at a few points."""

    def evaluate(points):
        slopes = np.where(np.arange(len(points))[:, None] == 100, np.nan, points)
        return np.sum(slopes**2, axis=1) / 2, slopes

    assert np.isnan(membership.measure(evaluate, np.eye(4), smoothness=1.0).most)
