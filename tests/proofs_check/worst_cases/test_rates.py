"""The rates of the theory are attacked where they apply, and no stored worst case exceeds one."""

from functools import partial
from pathlib import Path

import jax
import numpy as np
import pytest

import proofs_check
from elastic_jax._engine.xla import jit_fast_compile
from proofs_check import claims, listing, trajectory
from proofs_check.cases import Case
from proofs_check.own import evaluation, functions, members
from proofs_check.worst_cases import attack, rates, stored

pytestmark = pytest.mark.slow


PAGE = Path("docs/statements/tightness.md").read_text(encoding="utf-8")
OF_CLAIMS = [rate for rate in rates.RATES if isinstance(rate.form, int)]


def name(rate):
    return f"{rate.id}, {rate.form}, {rate.variant}"


def case_of(rate):
    """One run with exact gradients on a random function, as the statement's own checks would record it."""
    rate = rate._replace(constants=rate.constants._replace(grad_variance=None))
    statement = rates.statement(rate)
    [method] = statement.methods.values()
    family, chosen = members.family(statement), evaluation.paths_of(statement, method)
    with jax.enable_x64(True), claims.as_numpy():
        member = jax.tree.map(lambda leaf: jax.numpy.asarray(leaf[3]), members.random(statement, chosen.num_steps, 4))
        run = partial(evaluation.roll, statement, method, family, member)
        seen = jax.device_get(jax.jit(jax.vmap(run))(chosen.keys(0), chosen.signs(0)))
        points, views = seen.params.reshape(-1, functions.DIM), seen.info.views.reshape(-1, functions.DIM)
        workers = np.append(np.full(len(points), -1), seen.info.workers.ravel())
        evaluate = jit_fast_compile(partial(functions.of_workers, family))  # as one program, not operation by operation
        values, slopes = jax.device_get(evaluate(member, np.concatenate([points, views]), workers))
    laid_out = trajectory.laid_out(seen, values, slopes, is_exact=True)
    algorithm = evaluation.algorithm(statement, method, family)
    constants = rate.constants._replace(grad_variance=0.0, optimum=np.zeros(functions.DIM), optimal_value=0.0)
    return Case(name(rate), algorithm, laid_out, constants, method.step_size)


@pytest.mark.parametrize("rate", OF_CLAIMS, ids=name)
def test_a_rate_is_attacked_where_its_assumptions_hold(rate):
    case, claim = case_of(rate), proofs_check.statement(rate.id).CLAIMS[rate.form]
    assert claim.applies_to(case.algorithm)
    tested = [claims.tested(each, case) for each in claim.assumes]
    assert [test for test in tested if not test.holds] == []


@pytest.mark.parametrize("rate", rates.RATES, ids=name)
def test_the_stored_worst_case_of_a_rate_does_not_exceed_it(rate):
    closest = stored.closest(rate)
    assert closest is not None, "python -m proofs_check.worst_cases.stored searches for it"
    assert closest.check.verdict == "holds"
    cells = (f"[{rate.id} (", f"| {listing.form(rate.id, closest.form)} | ", f"`{rate.variant}`")
    [shown] = [line for line in PAGE.splitlines() if all(cell in line for cell in cells)]
    assert ("exact" in shown.split("|")[-2]) == closest.is_exact
    ratio = float(shown.split("|")[-2].partition(",")[0].strip(" *"))
    assert ratio == pytest.approx(closest.check.ratio, abs=2e-3), "run make docs"


@pytest.mark.parametrize("named", [("EC:X7", 0), ("CO:T1", 1)], ids=str)
def test_rates_that_are_attained_have_an_upper_limit(named):
    [rate] = [rate for rate in rates.RATES if (rate.id, rate.form) == named]
    statement = rates.statement(rate)
    worst = attack.worst(statement, *statement.methods.values())
    assert (worst.verdict, worst.is_exact) == ("attained", True)
    assert stored.closest(rate).limit == pytest.approx(worst.limit, rel=1e-5)
