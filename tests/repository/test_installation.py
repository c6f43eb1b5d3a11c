"""Installing the library leaves a user's own folders importable, and keeps JAX in the supported range."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
BESIDE = """
import experiments.mine, experiments.swarm_spread, proofs_check.mine, tools.mine
from elastic_jax._core import registry
assert experiments.swarm_spread.IS_MINE
with registry.bundled_package("experiments") as own:
    assert own.experiment("swarm_spread").QUESTION
from experiments import swarm_spread
assert swarm_spread.IS_MINE
"""


@pytest.mark.parametrize("is_package", [False, True])
def test_folders_of_a_user_are_imported_beside_ours(is_package, tmp_path):
    for folder in ("experiments", "proofs_check", "tools"):
        (tmp_path / folder).mkdir()
        for name in ["mine", "swarm_spread"] + ["__init__"] * (is_package and folder != "proofs_check"):
            (tmp_path / folder / f"{name}.py").write_bytes(b"IS_MINE = True\n")
    program = BESIDE + ("" if is_package else "import experiments.how_b_scales, proofs_check.report")
    ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, encoding="utf-8")
    assert ran.returncode == 0, ran.stderr


def test_commands_work_beside_a_package_named_proofs_check(tmp_path):
    (tmp_path / "proofs_check").mkdir()
    (tmp_path / "proofs_check/__init__.py").touch()
    subprocess.run([sys.executable, "-m", "elastic_jax.cli", "prove", "--list"], cwd=tmp_path, check=True)


def test_no_page_upgrades_jax_without_the_library():
    """Otherwise pip takes the newest JAX, even one that the library excludes."""
    upgrade = re.compile(rb"""pip install (-U|--upgrade) ["']?jax""")
    assert [
        page for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")) if upgrade.search(page.read_bytes())
    ] == []
