"""Two functions of one run are a statement: expectations, skipped cases and planted bugs are the library's work."""

from dataclasses import replace
from types import SimpleNamespace

import jax.numpy as jnp
import numpy as np
import pytest

from proofs_check import cases, claims
from proofs_check.claims import Bug, Claim, Recording


@pytest.fixture(scope="module")
def case():
    """Two workers that lose half of their gradients in odd steps, over all paths."""
    return next(cases.dropping(("rational",)))


def judge(claim, case, **misread):
    """The only record of a claim."""
    (check,) = claims.judged("mine", [claim], case, misread)
    return check


def test_two_functions_are_judged_in_all_runs_at_once(case):
    """x_t is what was generated; what the right side alone misreads is noticed."""
    claim = Claim("x", "equality", lambda run: run.params, lambda run: run.generated, ("plain",))
    assert judge(claim, case).verdict == "holds"
    assert judge(claim, case).seeds == case.trajectory.num_runs
    assert judge(claim, case, weights=1.1).verdict == "violated"


@pytest.mark.slow
def test_expectations_are_taken_unless_each_run_is_a_place(case):
    """Gradients are ∇f(v) in the mean over all paths, not in every run."""
    unbiased = Claim("g", "upper", lambda run: run.grads[..., 0], lambda run: run.view_slopes[..., 0])
    in_each = Claim("g", "upper", unbiased.left, unbiased.right, in_every_run=True)
    assert judge(unbiased, case).verdict == "holds"
    assert judge(in_each, case).verdict == "violated"


def test_a_lower_bound_exchanges_its_sides(case):
    """‖x‖² is at least 0 and not at least twice itself; what is measured is the left side."""
    square = Claim("x²", "lower", lambda run: claims.norms_sq(run.params), lambda _: 0.5)
    found = judge(square, case)
    assert found.verdict == "holds"
    assert found.measured > found.claimed == 0.5
    assert judge(square.times(1e3), case).verdict == "violated"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("claim", "reason"),
    [
        (Claim("L", "upper", lambda run: run.staleness, lambda run: run.L), "missing L"),
        (Claim("any", "upper", lambda run: run.staleness, lambda run: run.luck), "missing luck"),
        (Claim("cap", "upper", jnp.size, jnp.size, (claims.below("1/L", lambda run: 1 / run.L),)), "cap None"),
    ],
)
def test_what_a_run_does_not_have_skips_the_case(case, claim, reason):
    """With the name that is missing."""
    found = judge(claim, case.believing(smoothness=None))
    assert found.verdict == "skipped"
    assert reason in found.reason


@pytest.mark.slow
def test_the_runs_of_a_recording_are_read_at_once():
    """Sides have an axis of runs. Means are equal within statistical error, and bounds hold in every run."""
    runs = np.random.default_rng(0).standard_normal((4000, 3))
    case = Recording("normal numbers", runs, len(runs))
    mean = Claim("mean", "equality", lambda x: x, lambda _: 0.0, of_means=True)
    least = Claim("least", "lower", lambda x: x, np.min, in_every_run=True)
    assert judge(mean, case).verdict == judge(least, case).verdict == "holds"
    assert judge(replace(mean, of_means=False), case).verdict == "violated"
    assert judge(replace(least, right=np.median), case).verdict == "violated"


@pytest.mark.slow
def test_a_case_can_be_for_some_claims_only():
    """They are given by their names, also for a planted bug."""
    same, double = (
        Claim(name, "equality", lambda x: x, lambda x, f=f: f * x) for name, f in (("same", 1), ("double", 2))
    )
    case = Recording("ones", np.ones((1, 1)), claims=["same"])
    bugs = [Bug("twice", case, ["double"]), Bug("none", case, expected="holds")]
    module = SimpleNamespace(ID="mine", CLAIMS=(same, double), tried=lambda: [case], bugs=lambda: bugs)
    assert [(check.name, check.verdict) for check in claims.checks(module)] == [("same", "holds")]
    assert [(check.name, check.control_tripped) for check in claims.controls(module)] == [
        ("double", True),
        ("same", True),
    ]


@pytest.mark.slow
def test_a_distance_of_rounding_errors_is_zero():
    """So a view may differ in its last digits from parameters that it is promised to equal."""
    params = np.array([[3.0, 0.1 + 0.2], [3.0, 0.3]])
    for difference, expected in ((0.0, 0.0), (1e-9, 1e-18)):
        views = np.array([[[3.0, 0.3 + difference]]])
        with claims.as_numpy():
            found = claims.Run({"params": jnp.asarray(params), "views": jnp.asarray(views)}.__getitem__).distances_sq
        assert found[0, 0] == pytest.approx(expected, rel=1e-6)
