"""Methods that end where ∇f is not zero are found, also from a class of functions alone, and no others are reported."""

import json
from dataclasses import replace

import corrected_local_sgd
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from commands import exit_status
from wording import says

from elastic_jax import algorithms, delays, drops, oracles
from elastic_jax.algorithms import (
    delayed_sgd,
    gossip_sgd,
    local_sgd,
    lossy_sgd,
    outer_optimizer_sgd,
    scaffold_sgd,
    synchronous_sgd,
)
from elastic_jax.base import Constants
from proofs_check.own import functions
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import (
    class_stalls,
    cycles,
    ends,
    interpolation,
    ledger,
    membership,
    saved,
    stalls,
    steepest,
)
from proofs_check.worst_cases.interpolation import Interpolant
from proofs_check.worst_cases.similar import SIMILAR
from proofs_check.worst_cases.steepest import Class

pytestmark = pytest.mark.slow


BOX = {"low": jnp.full(2, -1.5), "high": jnp.full(2, 1.5)}
BOTH = jnp.arange(2)


def valleys(params, worker, *, difference=1e-3):
    """Return F ± h with minima of F at (1, ±1), and a ridge between them on which the slope is u.

    If h drives two workers from the ridge to different minima, their mean returns to (1, 0).
    """
    u, y = params
    sign = jnp.where(worker == 0, 1.0, -1.0)
    return (u - y**2) ** 2 / 2 + (y**2 - 1) ** 2 / 4 + sign * difference * u * y


VALLEYS = oracles.from_loss(valleys)


def test_bisecting_finds_a_stall_that_random_starts_miss():
    """The method really stays there when it is run again, and the slope is that of F."""
    algorithm = corrected_local_sgd.build(VALLEYS, num_workers=2, step_size=0.25, period=150)
    stall = stalls.search(algorithm, BOTH, **BOX, num_starts=16, longest_cycle=200)
    assert stall.num_runs > 2 * 16  # the first 16 are random, and the last 16 are around the start
    assert 0 < stall.radius < 1e-2
    assert stall.length == 150
    assert abs(stall.point[1]) < 1e-9

    def one_round(state, _):
        state = jax.lax.fori_loop(0, 150, lambda _, state: algorithm.step(jax.random.key(1), state, BOTH)[0], state)
        return state, algorithm.global_params(state)

    _, averages = jax.lax.scan(one_round, algorithm.init(jax.random.key(0), jnp.asarray(stall.start)), length=60)
    np.testing.assert_allclose(averages[-3:], np.broadcast_to(stall.point, (3, 2)), atol=1e-7)
    slope = jax.grad(lambda x: (valleys(x, 0) + valleys(x, 1)) / 2)(jnp.asarray(stall.point))
    assert stall.grad_norm_sq == pytest.approx(float(slope @ slope))
    assert stall.grad_norm_sq > 0.9


def test_a_method_that_reaches_a_minimum_from_everywhere_is_not_reported():
    """With few local steps, the same workers do not get to different minima."""
    algorithm = corrected_local_sgd.build(VALLEYS, num_workers=2, step_size=0.25, period=10)
    reason = stalls.search(algorithm, BOTH, **BOX, num_starts=4, longest_cycle=20)
    assert "runs stalls" in reason
    assert "not settled" not in reason


def test_a_fixed_point_that_is_biased_by_local_steps_is_found():
    """For f_i = (i + 1) (x - i)²/2, i = 0, 1, α = 1/2 and H = 2, worker 0 goes to x/4 in a round, and worker 1 to 1.

    So x = (x/4 + 1)/2 at the fixed point, 4/7, while f' = 0 at 2/3.
    """
    oracle = oracles.from_loss(lambda x, centre: 0.5 * (1 + centre) * jnp.sum((x - centre) ** 2))
    algorithm = local_sgd.build(oracle, num_workers=2, step_size=0.5, period=2)
    centres = jnp.array([0.0, 1.0])
    stall = stalls.search(algorithm, centres, low=jnp.zeros(1), high=jnp.ones(1), num_starts=2, longest_cycle=10)
    np.testing.assert_allclose(stall.point, [4 / 7], rtol=1e-6)
    assert stall.length == 2
    assert stall.grad_norm_sq == pytest.approx((1.5 * (4 / 7 - 2 / 3)) ** 2, rel=1e-5)


def test_slow_convergence_is_not_taken_for_a_stall():
    """Each step is 1e-9, which is less than the last digits of a cycle in `ends.CLOSED`."""
    algorithm = synchronous_sgd.build(oracles.from_loss(lambda x, _: jnp.sum(x)), num_workers=2, step_size=1e-9)
    reason = stalls.search(
        algorithm, BOTH, low=jnp.ones(1), high=jnp.full(1, 1.1), num_starts=2, num_steps=20, longest_cycle=10
    )
    assert says(reason, "no run … settled … 20 steps")


def test_steps_that_are_lost_to_rounding_are_not_taken_for_a_stall():
    algorithm = synchronous_sgd.build(oracles.from_loss(lambda x, _: jnp.sum(x)), num_workers=2, step_size=1e-18)
    reason = stalls.search(
        algorithm, BOTH, low=jnp.ones(1), high=jnp.full(1, 1.1), num_starts=2, num_steps=20, longest_cycle=10
    )
    assert says(reason, "no run … settled")


def test_a_cycle_of_a_delayed_method_is_found():
    """On |x|, rounded at 0, with a delay of one step, x_t crosses the minimum by up to two steps, and returns."""
    oracle = oracles.from_loss(lambda x, _: jnp.sum(jnp.sqrt(x**2 + 1e-24)))
    algorithm = delayed_sgd.build(oracle, num_workers=1, step_size=0.25, delays=delays.constant(1))
    stall = stalls.search(
        algorithm, jnp.arange(1), low=jnp.full(1, 0.3), high=jnp.full(1, 0.4), num_starts=2, longest_cycle=20
    )
    assert stall.length == 6
    assert np.ptp(stall.cycle) == pytest.approx(0.75)


def test_heavy_ball_runs_in_a_cycle_if_curvatures_change():
    """The slope is 25 x, but grows by 1 only between 1 and 2; α and β are best for curvatures between 1 and 25."""

    def loss(x, _):
        bend = jnp.clip(x, 1, 2) - 1
        return jnp.sum(12.5 * x**2 - 12 * bend**2 - 24 * jnp.maximum(x - 2, 0))

    algorithm = synchronous_sgd.build(
        oracles.from_loss(loss), num_workers=1, optimizer=optax.sgd(4 / 36, momentum=(4 / 6) ** 2)
    )
    stall = stalls.search(
        algorithm, jnp.arange(1), low=jnp.full(1, 3.2), high=jnp.full(1, 3.4), num_starts=2, longest_cycle=100
    )
    assert stall.length == 3
    assert stall.grad_norm_sq > 1


def test_the_period_is_found_although_x_rests_for_most_of_it():
    rests = np.tile(np.r_[1.0, 2.0, np.full(28, 3.0)], 4)[:, None]
    assert ends.period(rests, 1e-9) == 30
    assert ends.period(rests + 1e-6 * np.arange(120)[:, None], 1e-9) == 0  # it drifts


def test_a_run_that_explodes_with_bounded_gradients_has_no_cycle():
    """The square of its rounding error overflows before x_t or ‖∇f‖² does."""
    ones = np.ones(8)
    history = ends.KeptSteps(1e200 * 2.0 ** np.arange(8)[:, None], 0 * ones, ones, ones, ones, ones)
    with np.errstate(over="ignore"):
        assert ends._detect_cycle(history, smallest=1e-10, is_strict=False) == (False, None)


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ({"high": jnp.full(2, -2.0)}, r"finite.*> low"),
        ({"high": jnp.ones(3)}, "high"),
        ({"num_starts": 1}, "num_starts = 1"),
        ({"longest_cycle": 0}, "longest_cycle = 0"),
    ],
)
def test_wrong_arguments_are_named(wrong, error):
    algorithm = synchronous_sgd.build(VALLEYS, num_workers=2)
    with pytest.raises((TypeError, ValueError), match=error):
        stalls.search(algorithm, BOTH, **(BOX | wrong))


def test_random_gradients_are_refused():
    noisy = oracles.from_loss(lambda x, _, key: jnp.sum(x * jax.random.normal(key, x.shape, x.dtype)), takes_key=True)
    with pytest.raises(ValueError, match="random"):
        stalls.search(synchronous_sgd.build(noisy, num_workers=2), BOTH, **BOX)


# A class of functions is enough to find those on which a method stalls. They are real, and can be run again.


def statement(module, constants, num_workers=2, **given):
    """Return a statement about one method; its sides do not matter here."""
    method = Method("m", algorithms.variant(module) if isinstance(module, str) else module, given)
    sides = {"left": lambda run: (run.slopes[0] ** 2).sum(), "right": lambda run: run.values[0]}
    texts = dict.fromkeys(("name", "claim", "text", "code"), "s")
    return Statement(**texts, constants=constants, methods={"m": method}, num_workers=num_workers, **sides), method


def similar_workers(difference, period):
    """Return corrected local SGD with α = 1, for f with L = 1 whose workers' Hessians differ from its own by δ."""
    constants = Constants(smoothness=1 + difference, hessian_heterogeneity=difference)
    return statement(corrected_local_sgd, constants, period=period, step_size=1.0)


def test_the_largest_slope_of_a_stall_agrees_with_a_semidefinite_program():
    """Its upper bound is 1.284 for δ = 1/2 and H = 5."""
    stall = class_stalls.search(*similar_workers(0.5, 5))
    assert stall.grad_norm_sq == pytest.approx(1.284, abs=2e-3)
    assert stall.value == pytest.approx(1, abs=1e-6)
    assert stall.length == 5


def test_a_stall_is_on_functions_of_the_class_and_is_saved(tmp_path):
    """An independent check measures both functions, and the saved file has the same slope."""
    claim, method = similar_workers(0.5, 6)
    stall = class_stalls.search(claim, method)
    assert stall.num_repeats == class_stalls.NUM_REPEATS
    function = stall.instance.member.function
    points = np.random.default_rng(0).standard_normal((5, claim.dim))
    evaluate_all = jax.jit(jax.vmap(interpolation.value_and_slope, (None, 0)))
    for part, bound in ((Interpolant(*function[:4]), 1.0), (Interpolant(*function[4:8]), 0.5)):
        bottom, minimizer = jax.device_get(jax.jit(interpolation.lowest)(part))
        measured = membership.measure(
            lambda x, part=part: jax.device_get(evaluate_all(part, x)), np.vstack([points, minimizer]), smoothness=bound
        )
        rounding = membership.TOLERANCE * bound
        assert 0.5 * bound + rounding < measured.most <= bound + rounding
        assert measured.least >= -bound - rounding
        assert measured.reachable == pytest.approx(bottom, abs=rounding * measured.extent**2)
    sides = saved.run(claim, saved.load(saved.save(stall.instance, tmp_path)))
    np.testing.assert_allclose(sides.left / sides.right, stall.grad_norm_sq, rtol=1e-6)


def test_heavy_ball_can_run_in_a_cycle_on_a_strongly_convex_function():
    """With the step size and the momentum that are best for quadratics whose curvatures are between 1 and 25.

    The start is another point than those of the cycle, since the method remembers its last step.
    """
    optimizer = optax.sgd(4 / (5 + 1) ** 2, momentum=((5 - 1) / (5 + 1)) ** 2)
    constants = Constants(smoothness=25.0, strong_convexity=1.0)
    stall = class_stalls.search(*statement("synchronous_sgd", constants, num_workers=1, optimizer=optimizer))
    assert stall.length == 3
    assert stall.radius > 0
    assert 1 < stall.grad_norm_sq / stall.value <= 2 * 25 * (1 + 1e-6)


def test_gradient_descent_has_no_stall():
    claim, method = statement("synchronous_sgd", Constants(smoothness=1.0), num_workers=1, step_size=1.0)
    assert "∇f = 0" in class_stalls.search(claim, method)


def test_a_cycle_that_does_not_close_is_noticed():
    """The planted bug changes one gradient of a cycle: a new run on the functions leaves it in the first round."""
    claim, method = similar_workers(0.5, 6)
    cycle = cycles.of(method.build(ledger.oracle, 2), 6)
    chosen = class_stalls.class_of(claim)
    data = steepest.search(cycle, chosen, np.random.default_rng(0))
    wrong = data._replace(slopes=data.slopes.at[0, -1].add(0.5))
    assert not isinstance(class_stalls.run_again(claim, method, chosen, cycle, data), str)
    assert says(class_stalls.run_again(claim, method, chosen, cycle, wrong), "cycle … not repeat")


def test_the_length_of_a_round_is_read_from_a_run():
    """The corrected method forgets all but x when it averages, and SCAFFOLD does not."""

    def built(name, **given):
        module = algorithms.variant(name) if isinstance(name, str) else name
        return module.build(ledger.oracle, num_workers=2, step_size=1.0, **given)

    corrected = built(corrected_local_sgd, period=5)
    assert cycles.round_length(corrected) == 5
    cycle = cycles.of(corrected, 5)
    assert not cycle.has_memory
    assert len(cycle.weights) == 8  # both workers share the first two of their five points
    assert cycles.of(built("scaffold_sgd", period=3), 3).has_memory
    assert cycles.round_length(built("synchronous_sgd")) == 1
    assert says(cycles.round_length(built("delayed_sgd", delays=delays.uniform(2))), "schedule is random")


def test_the_class_of_the_mean_leaves_room_for_the_differences():
    def chosen(n=2, **constants):
        return class_stalls.class_of(statement("local_sgd", Constants(**constants), num_workers=n)[0])

    assert chosen(smoothness=1.5, hessian_heterogeneity=0.5) == Class(1.0, -1.0, 0.5)
    assert chosen(smoothness=1.0, strong_convexity=0.0, hessian_heterogeneity=0.1) == Class(0.9, 0.1, 0.1)
    assert chosen(smoothness=1.0, heterogeneity=0.0) == Class(1.0, -1.0, 0.0)
    assert chosen(n=1, smoothness=1.0) == Class(1.0, -1.0, 0.0)
    assert "heterogeneity" in chosen(smoothness=1.0, heterogeneity=1.0)
    assert "heterogeneity" in chosen(smoothness=1.0, heterogeneity_at_optimum=1.0)
    assert "grad_variance" in chosen(smoothness=1.0, grad_variance=1.0)
    assert "smoothness" in chosen(grad_second_moment=1.0)


FILE = '''
"""Local SGD reaches a stationary point."""
import jax.numpy as jnp
from elastic_jax.base import Constants

CONSTANTS, NUM_WORKERS = Constants(smoothness=2.0), 2
METHODS = {f"H = {H}": ("local_sgd", {"period": H, "step_size": 0.5}) for H in (2,)}

def left(run):
    return (run.slopes[-1] ** 2).sum()

def right(run):
    return 0 * run.values[0]
'''

OBJECTIVE = """
STARTS = [0.0], [1.0]

def objective(params, worker):
    return 0.5 * (1 + worker) * jnp.sum((params - worker) ** 2)
"""


@pytest.mark.usefixtures("as_users_run")
def test_tighten_searches_for_stalls(tmp_path, monkeypatch, capsys):
    """With an objective, on it; otherwise in the class."""
    monkeypatch.chdir(tmp_path)
    for name, text in (("of_class", FILE), ("given", FILE + OBJECTIVE)):
        (tmp_path / f"{name}.py").write_text(text, encoding="utf-8")
        assert exit_status("tighten", f"./{name}.py", "--stalls", "--json", "found.json") == 1
        found = json.loads((tmp_path / "found.json").read_text(encoding="utf-8"))["stalls"]
        assert [each["reason"] for each in found] == [None]
        assert found[0]["grad_norm_sq"] > 1e-3
        assert (found[0]["verdict"], found[0]["length"]) == ("stalls", 2)
        assert "n = 2, d = " in found[0]["covers"]
        assert "H = 2: " in capsys.readouterr().out


def test_stalls_need_a_statement(capsys):
    assert exit_status("tighten", "local_sgd", "--stalls") == 2
    assert "needs a statement" in capsys.readouterr().err


def test_an_objective_needs_starts(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "starts_missing.py").write_text(FILE + OBJECTIVE.replace("STARTS", "_"), encoding="utf-8")
    assert exit_status("tighten", "./starts_missing.py", "--stalls") == 2
    assert "STARTS" in capsys.readouterr().err


# Methods whose limit is known: none that converges is said to stall, however long it seems to.


TWO_BOWLS = oracles.from_loss(lambda x, i: 0.5 * (1 + i) * jnp.sum((x - i) ** 2))
"""f' = 0 at 2/3, and f'' = 3/2."""


def searched(variant, oracle=TWO_BOWLS, **given):
    algorithm = variant.build(oracle, num_workers=2, **given)
    box = {"low": jnp.full(1, 2.0), "high": jnp.full(1, 3.0)}
    return stalls.search(algorithm, jnp.arange(2.0), **box, num_starts=2, num_steps=400, longest_cycle=10)


def until(last_step, first, then):
    """Return a step size that changes once."""
    return lambda step: jnp.where(step < last_step, first, then)


def rarely_noisy(x, _, key):
    return jnp.sum(x**2) / 2 + jnp.sum(x) * jnp.where(jax.random.uniform(key) < 1e-6, 1.0, 0.0)


@pytest.mark.parametrize(
    ("variant", "given", "reason"),
    [
        (synchronous_sgd, {"step_size": 4 / 3 * (1 - 1e-9)}, "does not close"),
        (outer_optimizer_sgd, {"step_size": 0.5, "period": 1, "outer_optimizer": optax.sgd(1e-8)}, "does not close"),
        (synchronous_sgd, {"step_size": until(10**5, 0.0, 0.5)}, "leaves"),
        (local_sgd, {"step_size": until(10**6, 0.5, 1e-3), "period": 2}, "leaves"),
        (lossy_sgd, {"step_size": 4 / 3, "drops": drops.random(1e-6)}, "random"),
        (synchronous_sgd, {"step_size": 2.0, "oracle": oracles.from_loss(rarely_noisy, takes_key=True)}, "random"),
        (scaffold_sgd, {"step_size": 0.5, "period": 12_345}, "leaves"),
    ],
    ids=["slow zigzag", "tiny outer steps", "late start", "late decay", "rare drops", "rare noise", "long rounds"],
)
def test_what_only_looks_like_a_cycle_is_undecided(variant, given, reason):
    found = searched(variant, **given)
    assert isinstance(found, str)
    assert found.verdict == "undecided"
    assert reason in found


@pytest.mark.parametrize(
    ("variant", "given", "length"),
    [
        (synchronous_sgd, {"step_size": 4 / 3}, 2),
        (local_sgd, {"step_size": 0.05, "period": 3}, 3),
        (local_sgd, {"optimizer": optax.sgd(0.1, momentum=0.5), "period": 5}, 5),
        (local_sgd, {"step_size": until(100, 0.1, 0.5), "period": 2}, 2),
        (gossip_sgd, {"step_size": 0.25, "combine_first": True}, 1),
    ],
    ids=["zigzag", "small local steps", "momentum", "after a warm-up", "gossip"],
)
def test_a_real_stall_is_confirmed(variant, given, length):
    assert searched(variant, **given).length == length


def test_a_search_without_a_stall_says_what_counted_as_zero():
    found = searched(delayed_sgd, step_size=0.1, delays=delays.constant(1))
    assert found.verdict == "not found"
    assert "‖∇f‖² <= " in found


def test_a_rare_schedule_is_random():
    algorithm = lossy_sgd.build(ledger.oracle, num_workers=2, drops=drops.random(1e-6))
    assert "random" in cycles.round_length(algorithm)


SMOOTH = Constants(smoothness=1.0, strong_convexity=0.0)


@pytest.mark.parametrize("step_size", [2 * (1 - 1e-5), until(1000, 2.0, 1.0)], ids=["slow zigzag", "late decay"])
def test_gradient_descent_that_converges_has_no_stall_in_the_class(step_size):
    assert isinstance(class_stalls.search(*statement("synchronous_sgd", SMOOTH, 1, step_size=step_size)), str)


def test_workers_with_equal_data_get_equal_functions():
    """α = 2/L runs in a cycle."""
    stall = class_stalls.search(*statement("synchronous_sgd", SMOOTH._replace(heterogeneity=0.0), step_size=2.0))
    member = stall.instance.member
    points = np.repeat(np.random.default_rng(0).normal(size=(1, len(member.start))), 2, axis=0)
    _, slopes = functions.of_workers(SIMILAR, jax.tree.map(jnp.asarray, member), points, jnp.arange(2))
    np.testing.assert_array_equal(*slopes)


@pytest.mark.parametrize("dimension", [1, 6])
def test_a_stall_is_in_the_dimension_of_the_statement(dimension):
    claim, method = statement("synchronous_sgd", SMOOTH, 1, step_size=2.0)
    claim = replace(claim, dimension=dimension)
    stall = class_stalls.search(claim, method)
    assert stall.point.shape == (dimension,)
    sides = saved.run(claim, stall.instance)
    np.testing.assert_allclose(sides.left / sides.right, stall.grad_norm_sq, rtol=1e-6)
