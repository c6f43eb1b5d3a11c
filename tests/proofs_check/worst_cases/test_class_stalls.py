"""A class of functions is enough to find those on which a method stalls. They are real, and can be run again."""

import json
from functools import partial

import corrected_local_sgd
import jax
import numpy as np
import optax
import pytest
from commands import exit_status

from elastic_jax import algorithms, delays
from elastic_jax.base import Constants
from proofs_check.own.statements import Method, Statement
from proofs_check.worst_cases import class_stalls, cycles, interpolation, ledger, membership, saved, steepest
from proofs_check.worst_cases.interpolation import Interpolant
from proofs_check.worst_cases.steepest import Class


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


@pytest.mark.slow
def test_the_largest_slope_of_a_stall_agrees_with_a_semidefinite_program():
    """Its upper bound is 1.284 for δ = 1/2 and H = 5."""
    stall = class_stalls.search(*similar_workers(0.5, 5))
    assert stall.grad_norm_sq == pytest.approx(1.284, abs=2e-3)
    assert stall.value == pytest.approx(1, abs=1e-6)
    assert stall.length == 5


@pytest.mark.slow
def test_a_stall_is_on_functions_of_the_class_and_is_saved(tmp_path):
    """An independent check measures both functions, and the saved file has the same slope."""
    claim, method = similar_workers(0.5, 6)
    stall = class_stalls.search(claim, method)
    assert stall.num_repeats == class_stalls.NUM_REPEATS
    function = stall.instance.member.function
    points = np.random.default_rng(0).standard_normal((5, claim.dim))
    evaluate_all = jax.jit(jax.vmap(interpolation.value_and_slope, (None, 0)))
    for part, bound in ((Interpolant(*function[:4]), 1.0), (Interpolant(*function[4:8]), 0.5)):
        evaluate = partial(evaluate_all, part)
        values, slopes = evaluate(points)
        given = (lambda x, evaluate=evaluate: tuple(map(np.asarray, evaluate(x)))), points, slopes, values
        lowest = tuple(map(np.asarray, jax.jit(interpolation.lowest)(part)))
        measured = membership.verify(*given, smoothness=bound, convexity=-bound, lowest=lowest)
        assert all(each.holds for each in measured), measured
        wrong = membership.verify(*given, smoothness=0.5 * bound, convexity=-bound, lowest=lowest)
        assert not all(each.holds for each in wrong)
    sides = saved.run(claim, saved.load(saved.save(stall.instance, tmp_path)))
    np.testing.assert_allclose(sides.left / sides.right, stall.grad_norm_sq, rtol=1e-6)


@pytest.mark.slow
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


@pytest.mark.slow
def test_gradient_descent_has_no_stall():
    claim, method = statement("synchronous_sgd", Constants(smoothness=1.0), num_workers=1, step_size=1.0)
    assert "∇f = 0" in class_stalls.search(claim, method)


@pytest.mark.slow
def test_a_cycle_that_does_not_close_is_noticed():
    """The planted bug changes one gradient of a cycle: a new run on the functions leaves it in the first round."""
    claim, method = similar_workers(0.5, 6)
    cycle = cycles.of(method.build(ledger.oracle, 2), 6)
    chosen = class_stalls.class_of(claim)
    data = steepest.search(cycle, chosen, np.random.default_rng(0))
    wrong = data._replace(slopes=data.slopes.at[0, -1].add(0.5))
    assert not isinstance(class_stalls.run_again(claim, method, chosen, cycle, data), str)
    assert class_stalls.run_again(claim, method, chosen, cycle, wrong) == "the cycle found does not repeat in a new run"


@pytest.mark.slow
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
    assert cycles.round_length(built("delayed_sgd", delays=delays.uniform(2))) == "its schedule is random"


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


@pytest.mark.slow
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
