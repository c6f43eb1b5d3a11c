"""Semidefinite programs that write themselves find the exact worst cases of statements."""

import jax.numpy as jnp
import optax
import pytest
from wording import says

from elastic_jax import algorithms, compressors, delays
from elastic_jax.base import Constants
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import forms, programs, semidefinite
from proofs_check.worst_cases.forms import Form

pytestmark = pytest.mark.slow


CONVEX = Constants(smoothness=1.0, strong_convexity=0.0, heterogeneity=0.0)


def last_value(run):
    return run.values[-1]


def start_distance_sq(run):
    return run.start_distance_sq


def stated(variant, given, *, left=last_value, right=start_distance_sq, constants=CONVEX, num_steps=5, num_workers=1):
    method = Method("it", algorithms.variant(variant), given)
    named = {"name": "mine", "claim": "", "text": "", "code": "", "methods": {"it": method}}
    sides = {"left": left, "right": right, "num_steps": num_steps, "num_workers": num_workers}
    return Statement(**named, **sides, constants=constants), method


def solved(variant, given, **others):
    return programs.solve(*stated(variant, given, **others))


def test_gradient_descent_has_its_known_worst_case():
    """f(x_T) - f* <= L ‖x_0 - x*‖² / (4 T + 2) for α = 1/L."""
    assert solved("synchronous_sgd", {"step_size": 1.0}).ratio == pytest.approx(1 / 22, rel=1e-3)


def test_without_convexity_the_minimum_follows_from_the_values():
    """GD with α = 1/L: mean ‖∇f(x_t)‖² <= 2 L (f(x_0) - f*)/T, for the mean over t < T."""
    ratio = solved(
        "synchronous_sgd",
        {"step_size": 1.0},
        left=lambda run: (run.slopes[:-1] ** 2).sum(axis=1).mean(),
        right=lambda run: run.values[0],
        constants=CONVEX._replace(strong_convexity=None),
    ).ratio
    assert ratio == pytest.approx(2 / 5, rel=1e-3)


def test_heavy_ball_has_its_known_worst_case():
    """The value was computed with a program that was written by hand."""
    given = {"optimizer": optax.sgd(1.0, momentum=0.5)}
    assert solved("synchronous_sgd", given, num_steps=8).ratio == pytest.approx(0.032482, rel=1e-3)


def test_old_gradients_cost_nothing_up_to_a_step_size():
    """With α = 0.3 and T = 8, gradients that are 2 steps old do not slow down gradient descent; 4 steps do."""

    def bound(run):
        return run.start_distance_sq / (4 * run.step_size * run.num_steps + 2)

    ratios = [
        solved("delayed_sgd", {"delays": delays.constant(delay), "step_size": 0.3}, right=bound, num_steps=8).ratio
        for delay in (2, 4)
    ]
    assert ratios == pytest.approx([1, 4.2897], rel=1e-3)


def test_different_functions_of_workers_are_limited_at_the_optimum():
    """Local SGD with H = 4: the largest f(x_8) - f* for ‖x_0 - x*‖ <= 1 and mean ‖∇f_i(x*)‖² <= 1."""
    free, given = CONVEX._replace(heterogeneity=None), {"period": 4, "step_size": 0.2}
    found = forms.read(*stated("local_sgd", given, constants=free, num_steps=8, num_workers=2))
    one = Form(0 * found.left[0].quadratic, 0 * found.left[0].linear, 1.0)
    limited = free._replace(heterogeneity_at_optimum=1.0)
    worst = semidefinite.worst(found, found.left[0], [found.right[0], one], limited, 2)
    assert worst.ratio == pytest.approx(0.14676, rel=1e-3)
    assert semidefinite.worst(found, found.left[0], found.right, free, 2).ratio > 5  # far more if they are not limited


@pytest.mark.parametrize(
    "constants",
    [CONVEX._replace(heterogeneity=1.0), Constants(smoothness=1.0, heterogeneity=0.0)],
    ids=["different workers", "not convex"],
)
def test_the_worst_case_is_a_real_function(constants):
    """A new run on it attains the value of the program, which no function can exceed."""
    mine = stated(
        "local_sgd",
        {"period": 2, "step_size": 0.5},
        left=lambda run: (run.slopes[:-1] ** 2).sum(axis=1).mean(),
        right=lambda run: run.values[0] + 1,
        constants=constants,
        num_steps=4,
        num_workers=2,
    )
    found = programs.search(*mine)
    assert found.ratio == pytest.approx(programs.solve(*mine).ratio, rel=1e-5)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("reason", "given"),
    [
        ("gradients have noise", {"constants": CONVEX._replace(grad_variance=1.0)}),
        ("a smoothness", {"constants": Constants(grad_second_moment=1.0)}),
        ("grad_second_moment is not", {"constants": CONVEX._replace(grad_second_moment=1.0)}),
        ("minimum is unknown", {"constants": Constants(smoothness=1.0), "num_workers": 2}),
    ],
)
def test_other_classes_are_refused_with_the_reason(reason, given):
    assert reason in solved("synchronous_sgd", {}, **given)


def test_methods_and_sides_that_are_not_quadratic_are_refused():
    """Otherwise the program would be about something else."""
    compressor = {"compressor": compressors.top_k(0.25)}
    assert "sum of its" in solved("synchronous_sgd", compressor, num_steps=2)
    reason = solved("synchronous_sgd", {}, left=lambda run: run.values.min(), num_steps=2)
    assert says(reason, "left(run) is not … squares")
    for right in (lambda run: run.start_distance_sq**2, lambda run: jnp.maximum(1, run.start_distance_sq)):
        reason = solved("synchronous_sgd", {}, right=right, num_steps=2)
        assert says(reason, "right(run) is not … squares")


def test_a_missing_solver_is_named(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda _: None)
    assert "pip install cvxpy" in solved("synchronous_sgd", {})
