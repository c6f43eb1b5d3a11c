"""The script on the page about large models runs unchanged, and prints what the page says."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[1] / "docs/large_models.md").read_text(encoding="utf-8")
[SCRIPT] = [code for code in re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL) if "argparse" in code]
ROWS = re.findall(r"^\| `(--size .*?)` \|.*?\| (.*) \|$", PAGE, re.MULTILINE)

pytestmark = pytest.mark.slow


def printed(flags):
    # the level is that of the machine code, which does not change the buffers
    own = os.environ | {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_backend_optimization_level=0"}
    command = [sys.executable, "-W", "error::UserWarning", "-c", SCRIPT, *flags.split()]
    return subprocess.run(command, env=own, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.ci
def test_the_small_model_reaches_the_same_loss_on_one_device_and_on_four():
    one, four = (float(printed(flags).split()[-1]) for flags in re.findall(r"python diloco.py (.*)", PAGE))
    assert one == pytest.approx(four, rel=1e-5)


def test_the_table_has_rows_from_one_device_to_64():
    assert {int(re.search(r"--devices (\d+)", flags)[1]) for flags, _ in ROWS} >= {1, 64}


@pytest.mark.parametrize(("flags", "cells"), ROWS, ids=[flags for flags, _ in ROWS])
def test_the_table_is_what_the_script_prints(flags, cells):
    sizes = re.findall(r"([\d.]+) (bytes|[kMGT]B)$", printed(flags), re.MULTILINE)
    state, memory, between, _, _, within = (
        float(size) * 1000.0 ** ("bkMGT".index(unit[0]) - 3) for size, unit in sizes
    )
    assert [state, memory, between, within] == pytest.approx([float(cell) for cell in cells.split("|")], rel=0.01)
