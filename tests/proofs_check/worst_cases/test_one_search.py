"""There is one search for worst cases, above `own/`, and the former names of its modules work."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from proofs_check import own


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


FORMER = """
import proofs_check
assert proofs_check.tightness.search.best and proofs_check.tightness.ledger.record and proofs_check.tightness.hardest
from proofs_check.own import saved
from proofs_check.tightness import FOUND, exact, instances, kinds, ledger, search
from proofs_check.tightness.instances import Instance, load, replay
from proofs_check.tightness.kinds import KINDS, num_layers, step_keys
from proofs_check.tightness.ledger import Ledger
from proofs_check.tightness.search import TIGHT, Sizes, best, settings
from proofs_check import worst_cases
assert saved is worst_cases.saved and ledger is worst_cases.ledger and Instance is worst_cases.bounds.instances.Instance
assert saved.outcome.__name__ == "outcome"
"""


@pytest.mark.slow
@pytest.mark.ci
def test_former_names_work_and_name_the_present_ones():
    ran = subprocess.run([sys.executable, "-c", FORMER], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "proofs_check.own.saved has moved to proofs_check.worst_cases.saved" in ran.stderr
