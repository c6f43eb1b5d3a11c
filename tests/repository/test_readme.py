"""Every command of the README runs as it stands, and prints what the README shows."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.ci]


ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"^```sh\n(.*?)^```", README, re.DOTALL | re.MULTILINE)
ANSWER, EQUATIONS = re.findall(r"^```text\n(.*?)^```", README, re.DOTALL | re.MULTILINE)
FINDS_A_FAULT = ("tighten",)
"""Commands that the README shows with a false claim, so that their exit status is 1."""


def without_numbers(text: str) -> str:
    """Return the words of a text with # for each decimal fraction, whose last digits depend on the processor."""
    return " ".join(re.sub(r"\d+\.\d+", "#", text).split())


@pytest.mark.parametrize("block", BLOCKS, ids=lambda block: re.findall(r"elastic-jax (\w+)", block)[0])
def test_the_commands_run(block, tmp_path):
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    for line in block.splitlines():
        if line.startswith("make install"):  # it has made the environment of this test
            continue
        command = shlex.split(line, comments=True)
        ran = subprocess.run(command, capture_output=True, encoding="utf-8", cwd=tmp_path, env=environment, check=False)
        assert ran.returncode == any(part in line for part in FINDS_A_FAULT), ran.stdout + ran.stderr
        assert "Traceback" not in ran.stderr
        for expected in ANSWER.splitlines() if "--prove" in line else ():
            assert without_numbers(expected) in without_numbers(ran.stdout), ran.stdout


def test_the_variant_is_that_of_the_file_that_new_writes():
    source = (ROOT / "elastic_jax/laws/examples/gossip.py").read_text(encoding="utf-8")
    _, *body = re.findall(r"^```py\n(.*?)^```", README, re.DOTALL | re.MULTILINE)[0].splitlines()
    assert EQUATIONS in source
    assert [line for line in body if line.removesuffix("...)") not in source] == []


def test_the_published_table_is_the_stored_one():
    stored = json.loads((ROOT / "docs/experiments/niid_bench.json").read_bytes())["table"]
    rows = [line.strip("| ").split(" | ") for line in stored.splitlines()[2:6]]
    for title, cells in zip(("(%)", "ours, one seed", "by Flower"), zip(*rows, strict=True), strict=True):
        assert f"{title} | {' | '.join(cells)} |" in README
