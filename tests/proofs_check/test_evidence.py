"""Each verdict needs evidence of its own: rounding, rare runs, scales and dimensions do not fool it."""

import itertools

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from wording import says

from elastic_jax import algorithms, compressors, delays, drops
from elastic_jax.base import Constants
from proofs_check import evidence, record
from proofs_check.claims import norms_sq
from proofs_check.own import checks, facts
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import attack, dimensions, programs, saved, semidefinite

GD, GRADIENTS = {"step_size": 1.0}, Constants(grad_second_moment=1.0)


def judged(left, right, **known):
    return record.judge("", "", "upper", "", [], lambda: evidence.compared(left, right, **known))


def test_an_excess_counts_only_beyond_rounding():
    assert judged([[1e-30]], 0.0, is_exact=True).verdict == "violated"
    assert judged([[1e-30]], 0.0, is_exact=True, rounding=1e-28).verdict == "vacuous"
    assert judged([[1e-30, 1.1]], [0.0, 1.0], is_exact=True, rounding=1e-28).where == "t = 1"


def test_an_infinite_or_undefined_place_is_left_out():
    check = judged([[np.nan, 1.0, np.inf, 1.1]], [np.inf, np.inf, 1.0, 1.0], is_exact=True)
    assert (check.verdict, check.where, check.ratios) == ("violated", "t = 3", (None, None, None, 1.1))


def test_a_sample_refutes_only_by_a_test_that_holds_for_any_tails():
    """No run has the rare event that lowers the mean by 0.1 %, so that the standard error is 0."""
    assert judged(np.full(256, 1.001), 1.0, is_exact=False).verdict == "undecided"
    assert judged(np.full(256, 1.001), 1.0, is_exact=False, is_one_sided=True).verdict == "undecided"
    assert judged(np.full(256, 1.5), 1.0, is_exact=False).verdict == "undecided"
    assert judged(np.full(256, 1.5), 1.0, is_exact=False, is_one_sided=True).verdict == "violated"
    # a mean of 1 that a lucky run carries
    assert judged(np.append(np.zeros(255), 1e4), 1.0, is_exact=False, is_one_sided=True).verdict == "undecided"


def test_a_search_whose_sample_is_too_small_has_not_refuted_the_claim():
    check = judged(np.tile([0.0, 1.9], 8), 1.0, is_exact=False)
    assert (check.verdict, evidence.verdict(check, None)) == ("undecided", "not refuted")


def test_attained_needs_an_upper_limit_and_a_place_that_counts():
    reached = judged([[1.0, 0.5]], 1.0, is_exact=True)
    assert [evidence.verdict(reached, limit) for limit in (1.0, None, 1.01)] == ["attained", *["not refuted"] * 2]
    assert evidence.verdict(judged([[1.0, 0.5]], 1.0, is_exact=True, counts=[False, True]), 1.0) == "not refuted"
    assert [evidence.is_exact(ratio, 0.5) for ratio in (0.4, 0.5, 0.6)] == [False, True, False]


def start(run):
    return run.values[0] + run.start_distance_sq + norms_sq(run.slopes[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("left", "right", "is_one_sided"),
    [
        (lambda run: run.values[-1], start, True),
        (lambda run: run.values[-1], lambda run: run.values[1], False),
        (lambda run: run.values[-1], lambda run: norms_sq(run.grads[0, 0]), False),
        (lambda run: run.values[-1] - run.values[0], start, False),
        (lambda run: run.view_values[-1], start, False),  # a single f_i can be below f*
    ],
)
def test_the_program_shows_whether_a_sample_can_be_tested(left, right, is_one_sided):
    statement = stated("synchronous_sgd", GD, convex(1.0, grad_variance=1.0), left, right, 3, num_workers=2)
    assert facts.is_one_sided(statement, statement.methods["it"]) == is_one_sided


def last_value(run):
    return run.values[-1]


def distance(run):
    return run.start_distance_sq


@pytest.mark.slow
def test_all_reasons_for_a_missing_exact_search_are_given():
    given = {"delays": delays.geometric(1e-9, max_delay=2), "optimizer": optax.chain(optax.clip(1e30), optax.sgd(1.0))}
    sides = last_value, lambda run: jnp.minimum(distance(run), 1e30)
    statement = stated("delayed_sgd", given, convex(1.0, grad_variance=1.0), *sides, 2)
    reasons = "; ".join(programs.not_exact(statement, statement.methods["it"]))
    for words in ("noise", "sum of its", "right(run) is not", "schedule is random"):
        assert words in reasons
    assert "left(run)" not in reasons


@pytest.mark.slow
@pytest.mark.parametrize(
    "left", [lambda run: run.params[1, 3] ** 2, lambda run: last_value(run) + 1e-30 * run.params[1, 0]]
)
def test_a_polynomial_that_treats_coordinates_differently_is_no_form(left):
    statement = stated("synchronous_sgd", GD, convex(1.0), left, distance)
    assert says(programs.solve(statement, statement.methods["it"]), "left(run) is not … squares")


@pytest.mark.slow
def test_wrong_multipliers_make_nothing_exact(monkeypatch):
    statement = stated("synchronous_sgd", GD, convex(1.0), last_value, distance, 2)
    assert programs.search(statement, statement.methods["it"]).limit == pytest.approx(1 / 10, rel=1e-5)
    solve = semidefinite._solve
    monkeypatch.setattr(semidefinite, "_solve", lambda program: (*(found := solve(program))[:2], 0.999 * found[2]))
    assert not programs.search(statement, statement.methods["it"]).is_exact


@pytest.mark.slow
def test_steps_that_are_lost_in_the_parameters_refute_nothing():
    """An identity for α = 1e-13, but x_1 - x_0 keeps three digits of the step, or none."""
    sides = (lambda run: 1e-26 * norms_sq(run.slopes[0])), (lambda run: norms_sq(run.params[1] - run.params[0]))
    statement = stated("synchronous_sgd", {"step_size": 1e-13}, convex(1.0), *sides)
    assert attack.worst(statement, statement.methods["it"]).verdict == "not refuted"


@pytest.mark.slow
@pytest.mark.parametrize(("dimension", "verdict"), [(4, "not refuted"), (None, "not refuted"), ("any", "exceeded")])
def test_a_claim_that_fails_only_in_high_dimension(dimension, verdict, tmp_path):
    """The scaled sign loses 1 - 1/d of a unit vector, and never more."""
    given = {"step_size": 1.0, "compressor": compressors.scaled_sign()}
    sides = (lambda run: norms_sq(run.params[1] - run.params[0] + run.grads[0, 0])), (lambda _: 0.75)
    statement = stated("synchronous_sgd", given, GRADIENTS, *sides, dimension=dimension)
    worst = attack.worst(statement, statement.methods["it"])
    assert (worst.verdict, worst.beside is not None) == (verdict, dimension is None)
    assert worst.covers.dimensions == ((4, 1000) if dimension == "any" else (4,))
    largest = worst.beside or worst
    assert largest.check.ratio == pytest.approx(1 if dimension == 4 else 0.999 / 0.75, rel=1e-3)
    again = saved.run(statement, saved.load(saved.save(largest.instance, tmp_path)))
    assert again.left[0] / again.right[0] == pytest.approx(largest.check.ratio)


@pytest.mark.slow
def test_a_fraction_that_means_something_else_is_named():
    given = {"compressor": compressors.top_k(0.0025)}
    statement = stated("synchronous_sgd", given, GRADIENTS, lambda _: 0.0, lambda _: 1.0, dimension=None)
    [remark] = dimensions.remarks(statement, statement.methods["it"])
    assert "top_k(0.0025) keeps 1 of 4 entries" in remark
    assert dimensions.others(statement, statement.methods["it"]) == [2000]
    assert list(dimensions.remarks(statement.in_dimension(2000), statement.methods["it"])) == []


@pytest.mark.slow
def test_a_second_moment_holds_at_the_last_point_too():
    """No gradient is taken at x_T, and with α = 3/L a quadratic would have a larger one there."""
    sides = (lambda run: norms_sq(run.slopes)), (lambda _: 1.0)
    statement = stated("synchronous_sgd", {"step_size": 3.0}, convex(1.0, grad_second_moment=1.0), *sides)
    assert attack.worst(statement, statement.methods["it"]).verdict == "not refuted"


# No verdict is unsound on statements whose truth is known: a tight bound times 0.9 or 1.1, in random units.
#
# A false statement that is not refuted is a miss. That is allowed, and counted as an expected failure.


def stated(variant, given, constants, left, right, num_steps=1, **others):
    methods = {"it": Method("it", algorithms.variant(variant), given)}
    others = {"num_steps": num_steps, "dimension": 4, **others}
    return Statement("known", "", "", "", constants, methods, left, right, **others)


def convex(smoothness, **others):
    return Constants(smoothness=smoothness, strong_convexity=0.0, **others)


# Each returns the arguments of `stated` for a bound that some problem attains at every scale.


def descent(unit, generator):
    """Drori and Teboulle: a Huber function attains f(x_T) - f* <= L D²/(4 T + 2)."""
    num_steps = int(generator.integers(1, 5))
    sides = (lambda run: run.values[-1]), (lambda run: unit * run.start_distance_sq / (4 * num_steps + 2))
    return "synchronous_sgd", {"step_size": 1 / unit}, convex(unit), *sides, {"num_steps": num_steps}


def momentum(unit, generator):
    """Equal gradients of the largest size attain ‖x_3 - x_2‖ <= α (1 + β + β²) max ‖g‖."""
    beta = generator.uniform(0.1, 0.9)
    given = {"optimizer": optax.sgd(1 / unit, momentum=beta)}

    def right(run):
        return ((1 + beta + beta**2) / unit) ** 2 * norms_sq(run.grads).max()

    sides = (lambda run: norms_sq(run.params[3] - run.params[2])), right
    return "synchronous_sgd", given, Constants(grad_second_moment=unit**2), *sides, {"num_steps": 3}


def noise(unit, generator):
    """An identity, on more paths than can be enumerated: the mean of n noises has the variance σ²/n."""
    n, constants = int(generator.integers(17, 24)), convex(1.0, grad_variance=unit**2, heterogeneity=0.0)
    sides = (lambda run: norms_sq(run.grads[0].mean(0) - run.slopes[0])), (lambda _: unit**2 / n)
    return "synchronous_sgd", {"step_size": 0.5}, constants, *sides, {"num_workers": n}


def random_k(unit, generator):
    """An identity, read as a lower bound: random-k keeps k/d of the squared step."""
    kept = int(generator.integers(1, 4)) / 4
    given = {"step_size": 1 / unit, "compressor": compressors.random_k(kept)}
    sides = (lambda run: kept * norms_sq(run.slopes[0] / unit)), (lambda run: norms_sq(run.params[1] - run.params[0]))
    return "synchronous_sgd", given, convex(unit), *sides, {}


def rare_drop(unit, generator, *, is_mean=False):
    """A view misses half of a step with the probability q."""
    rate = 10 ** generator.uniform(-6, -3)
    given = {"step_size": 1 / unit, "drops": drops.random(rate), "piggyback": False, "substitute": False}

    def right(run):
        return (rate if is_mean else 1) * norms_sq(run.slopes[0] / unit) / 4

    sizes = {"num_steps": 2, "num_workers": 2, "averages_schedules": is_mean}
    return "lossy_sgd", given, convex(unit, heterogeneity=0.0), (lambda run: run.distances_sq[1, 0]), right, sizes


def mean_of_rare_drops(unit, generator):
    return rare_drop(unit, generator, is_mean=True)


# Each returns the sides of a claim that is true if and only if `factor` >= 1.


def plain(left, right, factor, _):
    return left, lambda run: factor * right(run)


def threshold(left, right, factor, generator):
    """The factor holds only far from the usual scale, on either side of it."""
    edge = 10 ** (generator.choice([-1, 1]) * generator.uniform(3, 6))

    def is_far(run):
        size = jnp.linalg.norm(run.params[0])
        return size > edge if edge > 1 else size < edge

    return left, lambda run: jnp.where(is_far(run), factor, 2.0) * right(run)


def signed(left, right, factor, _):
    """Both sides have a term that can have either sign."""

    def term(run):
        return 3 * right(run) - 6 * left(run)

    return (lambda run: left(run) - term(run)), (lambda run: factor * right(run) - term(run))


CASES = [
    *itertools.product((descent, momentum, noise, random_k), (threshold, signed), (0.9, 1.1)),
    *itertools.product((rare_drop, mean_of_rare_drops), (plain, signed), (0.9, 1.1)),
]


def case(seed):
    """Each bound is tried as a true and as a false claim; bounds take turns with the twists."""
    bound, twist, factor = CASES[seed]
    marks = [pytest.mark.ci] * ((bound, twist) == (descent, threshold))
    marks += [pytest.mark.full] * ((twist is signed) != (bound in (momentum, noise, mean_of_rare_drops)))
    return pytest.param(seed, id=f"{bound.__name__}, {twist.__name__}, {factor}", marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [case(seed) for seed in range(len(CASES))])
def test_no_verdict_is_unsound(seed):
    (bound, twist, factor), generator = CASES[seed], np.random.default_rng(seed)
    variant, given, constants, left, right, sizes = bound(10 ** generator.uniform(-6, 6), generator)
    statement = stated(variant, given, constants, *twist(left, right, factor, generator), **sizes)
    worst = attack.worst(statement, statement.methods["it"])
    is_violated = any(check.verdict == "violated" for check in checks.outcome(statement, is_quick=True).checks)
    assert worst.verdict != "skipped"
    if worst.is_exact and twist is not signed:
        assert worst.check.ratio == pytest.approx(1 / factor, rel=1e-3)
    if factor > 1:
        assert worst.verdict in ("not refuted", "undecided")
        assert not is_violated
    elif worst.verdict != "exceeded":
        assert worst.verdict != "attained"
        assert not worst.is_exact
        pytest.xfail("a miss")
