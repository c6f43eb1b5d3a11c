"""Whole products run on request, a test that hangs shows its stack, and the run continues."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import products_of_cases
import pytest
import timing

pytestmark = pytest.mark.slow


TESTS = """
import pytest

def test_plain(): pass

@pytest.mark.full
def test_product(): pass
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest, with the project's settings, on a few tests; it returns the output."""
    (tmp_path / "tests").mkdir()
    for plugin in (products_of_cases, timing):
        shutil.copy(plugin.__file__, tmp_path / "tests")
    shutil.copy(Path(__file__).parents[2] / "pyproject.toml", tmp_path)
    (tmp_path / "tests/conftest.py").write_text("pytest_plugins = ['products_of_cases', 'timing']")
    (tmp_path / "tests/test_some.py").write_text(TESTS)

    def output(*flags):
        command = [sys.executable, "-m", "pytest", "-q", *flags]
        own = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        done = subprocess.run(command, cwd=tmp_path, env=own, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    return output


def test_whole_products_run_only_on_request(run):
    assert "1 passed, 1 deselected" in run()
    assert "2 passed" in run("--full")


def test_a_test_that_hangs_shows_all_stacks_and_the_others_run(run, tmp_path):
    settings = tomllib.loads((tmp_path / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]["ini_options"]
    assert settings["faulthandler_timeout"] > 0
    hanging = "import threading\ndef helper(): threading.Event().wait()\ndef test_hangs():\n"
    (tmp_path / "tests/test_hanging.py").write_text(hanging + "    threading.Thread(target=helper).start(); helper()")
    output = run("-p", "xdist", "-n", "1", "--dist", "worksteal", "-o", "faulthandler_timeout=2")
    assert output.count(" in helper") == 2
    assert "1 failed, 1 passed" in output
    assert "processor minutes" in output


def test_a_few_cases_of_a_product_have_each_value():
    cases = [{f"variant {variant}", f"dtype {dtype}"} for variant in range(6) for dtype in range(3)]
    chosen = products_of_cases.covering(cases, always=[4])
    assert 4 in chosen
    assert len(chosen) == 6
    assert set().union(*(cases[place] for place in chosen)) == set().union(*cases)
    assert [sum(f"dtype {dtype}" in cases[place] for place in chosen) for dtype in range(3)] == [2, 2, 2]


def test_durations_are_stored_by_folder_and_function(run, tmp_path):
    (tmp_path / "tests/busy").mkdir()
    busy = "import pytest, time\n@pytest.mark.parametrize('case', [0, 1])\ndef test_busy(case):\n"
    busy += "    end = time.process_time() + 0.2\n    while time.process_time() < end: pass\n"
    (tmp_path / "tests/busy/test_two.py").write_text("def test_idle(): pass\n" + busy)
    run("tests/busy")
    assert not (tmp_path / "tests/durations").exists()
    run("tests/busy", "--store-durations", "-p", "xdist", "-n", "1")
    _, first, second = (line.split(",") for line in (tmp_path / "tests/durations/busy.csv").read_text().splitlines())
    assert (first[1:], second[1:]) == (["2", "test_two.py::test_busy"], ["1", "test_two.py::test_idle"])
    assert float(first[0]) >= 0.3
