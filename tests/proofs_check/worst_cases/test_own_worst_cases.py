"""Attacks on statements of one's own: the worst case is judged in a new run, saved, drawn, and run again."""

import ast
import json
import sys
from pathlib import Path
from types import ModuleType

import documented
import jax
import numpy as np
import pytest
from commands import exit_status
from wording import says

from proofs_check import claims, own
from proofs_check.own import evaluation, members, statements
from proofs_check.worst_cases import Found, attack, saved

pytestmark = pytest.mark.slow


STATEMENT = '''
"""Delays cost nothing."""
from elastic_jax import delays
from elastic_jax.base import Constants

CONSTANTS = Constants(smoothness=1.0, strong_convexity=0.0)
METHODS = {
    f"{tau}": ("delayed_sgd", {"delays": delays.constant(tau), "step_size": size})
    for tau, size in ((1, 0.3), (4, 0.9), (2, 1.5))
}

def assume(run):
    return {"α <= 1/L": run.step_size <= 1 / run.L}

def left(run):
    return run.values

def right(run):
    return run.start_distance_sq / 2
'''


def search(statement, method, *, seed=0):
    """Return the worst of a few random functions."""
    paths = evaluation.paths_of(statement, method)
    with claims.as_numpy():
        batch = members.random(statement, paths.num_steps, 8, seed=seed)
    found = evaluation.of_members(statement, method, members.family(statement), batch, paths, seed=seed)
    ratios = [float(evaluation.closeness(evaluation.Sides(*(leaf[place] for leaf in found)))) for place in range(8)]
    worst = int(np.argmax(ratios))
    member = jax.tree.map(lambda leaf: leaf[worst], batch)
    return Found(ratios[worst], members.family(statement), member, seed + worst, "a few functions")


@pytest.fixture
def ways(monkeypatch):
    """Replace the ways of searching by one that does not apply and one that tries a few functions."""
    first, second = ModuleType("first"), ModuleType("second")
    first.search, second.search = (lambda *_, **__: "not for delays"), search
    for name, module in {"first": first, "second": second}.items():
        monkeypatch.setitem(sys.modules, f"proofs_check.worst_cases.{name}", module)
    monkeypatch.setattr(attack, "WAYS", ("first", "second"))


@pytest.mark.usefixtures("ways")
def test_worst_cases_are_saved_drawn_and_run_again(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("attacked.py").write_text(STATEMENT, encoding="utf-8")
    assert exit_status("tighten", "./attacked.py", "--folder", "found", "--json", "found.json") == 1
    printed = " ".join(capsys.readouterr().out.split())
    written = json.loads(Path("found.json").read_text(encoding="utf-8"))
    assert documented.lacking("tighten ./my_theorem.py", written) == []
    near, far, assumed = written["methods"]
    assert near["verdict"] == "not refuted"  # at x_0, for a quadratic of the largest curvature
    assert near["ratio"] == pytest.approx(1)
    assert far["verdict"] == "exceeded"
    assert far["not_applicable"] == {"first": "not for delays"}
    assert (assumed["verdict"], assumed["file"]) == ("skipped", None)
    assert "2 is skipped: assume: not α <= 1/L (assumed)." in printed
    assert "elastic-jax prove ./attacked.py found/attacked/attacked_4.npz" in printed
    for suffix in (".npz", ".png", ".pdf"):
        assert Path(far["file"]).with_suffix(suffix).stat().st_size > 0

    assert exit_status("prove", "./attacked.py", far["file"], "--json", "again.json") == 1
    [again] = json.loads(Path("again.json").read_text(encoding="utf-8"))["statements"]
    assert again["ratio"] == pytest.approx(far["ratio"], rel=1e-12)
    assert exit_status("prove", far["file"]) == 2
    assert "of its statement" in capsys.readouterr().err


@pytest.mark.usefixtures("ways")
def test_a_file_that_is_no_counterexample_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("refuted.py").write_text(STATEMENT, encoding="utf-8")
    Path("text.npz").write_text("x")
    np.savez("other.npz", x=1.0)
    for name in ("text.npz", "other.npz", "none.npz"):
        assert exit_status("prove", "./refuted.py", name) == 2
        assert name in capsys.readouterr().err
    statement = statements.load("./refuted.py")
    found = search(statement, statement.methods["1"])
    instance = saved.Instance("another", "1", found.family, found.member, found.seed)
    file = saved.save(instance, tmp_path)
    assert exit_status("prove", "./refuted.py", file) == 2
    assert says(capsys.readouterr().err, "statement 'another', … 'refuted'")
    file = saved.save(instance._replace(statement="refuted", method="3"), tmp_path)
    assert exit_status("prove", "./refuted.py", file) == 2
    assert "counterexample = '3'" in capsys.readouterr().err


# There is one search for worst cases, above `own/`, and the former names of its modules work.


def imported(source):
    """Return the full names of all that a source imports, inside functions too."""
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Import | ast.ImportFrom)]
    return {f"{getattr(node, 'module', '')}.{alias.name}" for node in nodes for alias in node.names}


def of_the_search(source):
    return sorted(name for name in imported(source) if {"worst_cases", "tightness"} & set(name.split(".")))


def test_statements_of_ones_own_do_not_import_the_search():
    assert of_the_search("def f():\n    from proofs_check import worst_cases") == ["proofs_check.worst_cases"]
    found = {path.name: of_the_search(path.read_text("utf-8")) for path in Path(own.__file__).parent.glob("*.py")}
    assert "evaluation.py" in found
    assert {name: names for name, names in found.items() if names} == {}
