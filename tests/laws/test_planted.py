"""Every law can fail: each planted bug is rejected by the law that is responsible for it."""

import inspect
from functools import partial
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from elastic_jax import laws
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.laws import _contract, runs
from elastic_jax.oracles import strategies
from laws.cases import DEFAULTS
from laws.planted import BUGS, _bug, _scaled_bound

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.case.name)
def test_a_planted_bug_is_caught(bug):
    """The law must raise `AssertionError`, which shows that it reached its comparison."""
    with pytest.raises(AssertionError):
        bug.law(bug.case)


def test_a_loose_bound_is_a_warning_and_no_broken_law():
    case = _bug("bound vacuous", laws.law_consistency, "local_sgd", partial(_scaled_bound, 1e4)).case
    with pytest.warns(laws.LooseBoundWarning, match="is loose"):
        laws.law_consistency(case)
    finding = laws._check_law(laws.law_consistency, case)
    assert finding.verdict == laws.HOLDS
    assert "is loose" in finding.reason


def test_every_law_catches_a_bug():
    """Some laws have tests of their own: below, in test_traffic.py, test_cost.py and test_declared.py."""
    known = {name for name, value in inspect.getmembers(laws) if name.startswith("law_")}
    caught = {getattr(bug.law, "func", bug.law).__name__ for bug in BUGS}
    elsewhere = {"traces_once", "strategies_at_views", "traffic", "cost", "names", "live_checks"}
    assert known - caught == {f"law_{name}" for name in elsewhere}


def test_a_step_that_is_traced_again_is_caught():
    """If the dtype of the state changes in the first step, the second one is traced again."""
    (bug,) = [bug for bug in BUGS if bug.case.name == "float64 in a float32 run"]
    with pytest.raises(AssertionError, match="traced again"):
        laws.law_traces_once(bug.case, jnp.float32)


def test_a_bug_inside_a_strategy_is_caught(monkeypatch):
    """The law runs the strategies themselves. If one permutes the rows of its groups, a variant shows it."""

    def mixed_up(mapped, in_loop, chunk, /, *rows):
        return mapped(*jax.tree.map(lambda leaf: leaf[::-1], rows))

    monkeypatch.setattr(strategies, "_evaluate_in_groups", mixed_up)
    with pytest.raises(AssertionError, match="groups of 3"):
        laws.law_strategies(DEFAULTS[0])
    gradients_at = _contract._gradients_at.__wrapped__
    # a new function, since JAX has cached the program without the bug
    monkeypatch.setattr(_contract, "_gradients_at", jit_fast_compile(lambda *arguments: gradients_at(*arguments)))
    for dtype in (jnp.float64, jnp.float32):
        with pytest.raises(AssertionError, match="groups of 3"):
            laws.law_strategies_at_views(DEFAULTS[0], dtype)


def test_missing_numbers_are_not_accepted():
    """One expected number may stand for all, but one row may not stand for several."""
    runs.agree(np.ones((2, 3)), 1.0, "all are 1")
    with pytest.raises(AssertionError, match=r"^rows: \(2, 3\) numbers, not \(3,\)"):
        runs.agree(np.ones((2, 3)), np.ones(3), "rows")
    with pytest.raises(AssertionError, match=r"^rows: got 2, expected 1.*step 1, worker 0$"):
        runs.agree(np.array([[1.0, 1.0], [2.0, np.nan]]), 1.0, "rows", axes="step worker")


@pytest.mark.parametrize("bits", [0.0, 8.0])
def test_a_view_is_as_old_as_the_last_message(bits, monkeypatch):
    """In step 1 a worker reads x_0 again, because no worker has sent anything. If one has, the age must be 1."""
    info = SimpleNamespace(
        views=np.zeros((2, 1, 1)), staleness=np.zeros((2, 1), int), bits_sent=np.array([[bits], [8.0]])
    )
    run = SimpleNamespace(batch=lambda _: (np.arange(3.0)[:, None], info))
    monkeypatch.setattr(runs, "run", lambda _: run)
    if not bits:
        laws.law_ages(DEFAULTS[0])
        return
    with pytest.raises(AssertionError, match=r"step 1: staleness 0,.*\[1\]"):
        laws.law_ages(DEFAULTS[0])
