"""Every variant passes `elastic-jax check`, typed as a user types it."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from elastic_jax import algorithms
from laws.cases import PLANS

pytestmark = pytest.mark.slow

TYPED = {name: name for name in algorithms.variants()} | {"outer_optimizer_sgd": "DiLoCo"}
IN_CI = {"local_sgd", "outer_optimizer_sgd", *(next(iter(family)) for family in algorithms.families().values())}


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.ci] * (name in IN_CI)) for name in TYPED])
def test_a_variant_passes(name, tmp_path):
    program = shutil.which("elastic-jax", path=Path(sys.executable).parent)
    # Users have none of the flags with which the tests compile faster.
    environment = {key: value for key, value in os.environ.items() if key != "XLA_FLAGS" or name not in IN_CI}
    command = [program, "check", TYPED[name], "--json", "found.json"]
    ran = subprocess.run(command, capture_output=True, encoding="utf-8", cwd=tmp_path, env=environment, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "warning" not in (ran.stdout + ran.stderr).lower()

    found = json.loads((tmp_path / "found.json").read_text(encoding="utf-8"))
    last_line = ran.stdout.splitlines()[-1]
    assert last_line.startswith(f"Passed: {name} obeys all ")
    assert last_line.endswith(f"Not checked: {'; '.join(found['not_checked'])}.")
    planned = [(law.__name__, case.name) for case, case_laws in PLANS[name].items() for law in case_laws]
    assert [(f"law_{each['law'].replace(' ', '_')}", each["case"]) for each in found["findings"]] == planned
