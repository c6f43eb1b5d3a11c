"""Marks follow the stored seconds, a test that hangs shows its stack, and the run continues."""

import os
import shutil
import subprocess
import sys
import tomllib

import pytest
import timing

TESTS = """
import time

import pytest

def test_new(): pass

def test_long(): pass

@pytest.mark.parametrize("number", range(8))
def test_many(number): time.sleep(0.01)

@pytest.mark.full
def test_product(): pass
"""
SECONDS = {
    "test_some.py::test_long": 2 * timing.IN_CI,
    "test_some.py::test_many": timing.QUICK / 3,
    "test_slow.py::test_alone": 2 * timing.QUICK,
    "test_some.py::test_deleted": 1.0,
}


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest, with the project's settings, on a few tests; it returns the output."""
    (tmp_path / "tests").mkdir()
    shutil.copy(timing.__file__, tmp_path / "tests")
    shutil.copy(timing.HOME.parent / "pyproject.toml", tmp_path)
    files = {
        "conftest.py": "pytest_plugins = ['timing']",
        "test_some.py": TESTS,
        "test_slow.py": "open('imported', 'w').close()\ndef test_alone(): pass",
        "seconds.txt": "".join(f"{seconds} {name}\n" for name, seconds in SECONDS.items()),
    }
    for name, text in files.items():
        (tmp_path / "tests" / name).write_text(text)

    def output(*flags):
        command = [sys.executable, "-m", "pytest", "-q", *flags]
        own = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        done = subprocess.run(command, cwd=tmp_path, env=own, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    return output


def test_marks_follow_the_stored_seconds(run, tmp_path):
    def chosen(*flags):
        return {line.partition("::test_")[2] for line in run("--collect-only", *flags).splitlines() if "::" in line}

    many = {f"many[{number}]" for number in range(8)}
    assert chosen("--quick") == {"new", "many[0]", "many[4]"}
    assert not (tmp_path / "imported").exists()
    assert chosen("-m", "ci") == {"new", "alone", *many}
    assert chosen() == {"new", "alone", "long", *many}
    assert chosen("--full") - chosen() == {"product"}


def test_a_measurement_replaces_the_stored_one_and_a_quick_one_only_raises_it(run, tmp_path):
    stored = tmp_path / "tests/seconds.txt"
    run("--measure", "--quick")
    assert timing.read(stored)["test_some.py::test_many"] >= round(timing.QUICK / 3, 4)
    assert "processor minutes" in run("--measure", "-p", "xdist", "-n", "1")
    found = timing.read(stored)
    assert found.keys() == SECONDS.keys() - {"test_some.py::test_deleted"} | {"test_some.py::test_new"}
    assert found["test_some.py::test_many"] >= 0.01
    assert found["test_some.py::test_long"] != SECONDS["test_some.py::test_long"]


def test_a_test_that_hangs_shows_all_stacks_and_the_others_run(run, tmp_path):
    settings = tomllib.loads((tmp_path / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]["ini_options"]
    assert settings["faulthandler_timeout"] > 0
    hanging = "import threading\ndef helper(): threading.Event().wait()\ndef test_hangs():\n"
    (tmp_path / "tests/test_hanging.py").write_text(hanging + "    threading.Thread(target=helper).start(); helper()")
    output = run("-p", "xdist", "-n", "1", "--dist", "worksteal", "-o", "faulthandler_timeout=2")
    assert output.count(" in helper") == 2
    assert "1 failed, 11 passed" in output


def test_a_few_cases_of_a_product_have_each_value():
    cases = [{f"variant {variant}", f"dtype {dtype}"} for variant in range(6) for dtype in range(3)]
    chosen = timing.covering(cases, always=[4])
    assert 4 in chosen
    assert len(chosen) == 6
    assert set().union(*(cases[place] for place in chosen)) == set().union(*cases)
    assert [sum(f"dtype {dtype}" in cases[place] for place in chosen) for dtype in range(3)] == [2, 2, 2]
