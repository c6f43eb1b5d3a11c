"""The search over functions through points finds exact worst cases, and its results are functions of the class."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import algorithms, delays
from elastic_jax.base import Constants
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import interpolation, kinks, points, saved
from proofs_check.worst_cases.saved import Instance

pytestmark = pytest.mark.slow


CONVEX, NOT_CONVEX = Constants(smoothness=1.0, strong_convexity=0.0), Constants(smoothness=1.0)


def last_value(run):
    return run.values[-1]


def start_distance_sq(run):
    return run.start_distance_sq


def smallest_slope_sq(run):
    return jnp.min(jnp.sum(run.slopes**2, axis=-1))


def statement(variant, given, left, right, *, constants=CONVEX, num_steps=5, num_workers=1):
    """Return a statement with one method."""
    method = Method(variant, algorithms.variant(variant), given)
    return Statement(
        name="claim",
        claim="",
        text="",
        code="",
        constants=constants,
        methods={variant: method},
        left=left,
        right=right,
        num_steps=num_steps,
        num_workers=num_workers,
    )


def search(claim):
    [method] = claim.methods.values()
    return points.search(claim, method)


DESCENT = statement("synchronous_sgd", {"step_size": 1.0}, last_value, start_distance_sq)
LATE = {"delays": delays.constant(1), "step_size": 0.5}
WORST = {
    "gradient descent, 1/(4 α L T + 2)": (DESCENT, 1 / 22),
    "the smallest of several gradients": (
        statement(
            "delayed_sgd",
            LATE,
            smallest_slope_sq,
            lambda run: run.values[0] - run.values[-1],
            constants=NOT_CONVEX,
            num_steps=6,
        ),
        0.438245,
    ),
    "workers with different functions": (
        statement(
            "local_sgd",
            {"period": 4, "step_size": 0.2},
            last_value,
            lambda run: jnp.maximum(1.0, run.start_distance_sq),
            constants=CONVEX._replace(heterogeneity=1.0),
            num_steps=8,
            num_workers=2,
        ),
        0.137850,
    ),
}
"""{name: (statement, largest left / right)}. The last two are the results of semidefinite programs with PEPit 0.5.1."""


@pytest.mark.parametrize(("claim", "worst"), WORST.values(), ids=WORST)
def test_the_search_attains_the_exact_worst_case(claim, worst):
    """In a new run on the function that was found."""
    assert search(claim).ratio == pytest.approx(worst, rel=1e-4)


def test_a_saved_worst_case_can_be_run_again(tmp_path):
    """Its ratio is the same."""
    found = search(DESCENT)
    path = saved.save(Instance("claim", "synchronous_sgd", found.family, found.member, found.seed), tmp_path)
    sides = saved.run(DESCENT, saved.load(path))
    assert float(sides.left[0] / sides.right[0]) == pytest.approx(found.ratio, rel=1e-9)


def test_a_search_in_too_large_a_class_does_not_exceed_the_worst_case(monkeypatch):
    """Negative control: with conditions for 1.9 L it finds values with a ratio of 0.33, but a function of the class."""
    conditions = interpolation.conditions
    monkeypatch.setattr(interpolation, "conditions", lambda *data: conditions(*data[:3], 1.9 * data[3], data[4]))
    assert search(DESCENT).ratio <= (1 + 1e-6) / 22


@pytest.mark.parametrize(
    ("constants", "reason"),
    [
        (Constants(grad_second_moment=1.0), "not about functions"),
        (CONVEX._replace(grad_variance=1.0), "expectations need"),
        (CONVEX._replace(hessian_heterogeneity=0.1), "hessian_heterogeneity"),
    ],
)
def test_the_search_says_why_it_does_not_apply(constants, reason):
    """The answer is text."""
    assert reason in search(statement("synchronous_sgd", {}, last_value, start_distance_sq, constants=constants))


def test_kinks_are_changed_outside_loops():
    """Minima and maxima of floats are replaced, in the order in which they are computed."""

    def sides(x):
        return jnp.min(x) + jnp.maximum(1.0, jnp.sum(x)), jnp.argmax(x)

    changed = []

    def change(sign, operands, result):
        changed.append((sign, [np.shape(operand) for operand in operands], float(result)))
        return result + 10

    x = jnp.arange(3.0)
    total, place = kinks.call(lambda: sides(x), change)
    assert changed == [(-1, [(3,)], 0.0), (1, [(), ()], 3.0)]
    assert (float(total), int(place)) == (23.0, 2)
    slope = jax.jacfwd(lambda x: kinks.call(lambda: sides(x), lambda *given: given[-1])[0])(x)
    np.testing.assert_array_equal(slope, [2.0, 1.0, 1.0])
