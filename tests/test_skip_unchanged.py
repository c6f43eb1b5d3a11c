"""A planted change reruns exactly the tests that it can affect, on a small checkout with the structure of this one."""

import json
import multiprocessing
import os
import platform
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

import pytest

FILES = {
    "elastic_jax/__init__.py": "",
    "elastic_jax/stacked.py": """
from functools import singledispatch
from math import floor as rounded


def add(x, y):
    return rounded(x) + y


@singledispatch
def shown(x):
    return "?"


@shown.register
def _(x: int):
    return "a number"


class State:
    '''Bytes: 4 n.'''
""",
    "elastic_jax/lazy.py": "FACTOR = 2\n\n\ndef double(x):\n    '''Double x.'''\n    return FACTOR * x\n",
    "elastic_jax/algorithms/__init__.py": """
import importlib

from elastic_jax.algorithms import local

FAMILIES = (local,)


def variant(name):
    return importlib.import_module(f"{FAMILIES[0].__name__}.{name}")
""",
    "elastic_jax/algorithms/local/__init__.py": "",
    "elastic_jax/algorithms/local/local_sgd.py": "def build():\n    return 1\n",
    "elastic_jax/algorithms/local/swarm_sgd.py": "def build():\n    return 2\n",
    "elastic_jax/installed.py": "def build():\n    return 3\n",
    "elastic_jax/files.py": """
import importlib.util
from pathlib import Path


def own():
    return list(Path(__file__).parent.iterdir())


def of_the_user():
    return list(Path.cwd().iterdir())


def optional(expression=None):
    return expression.eval() if importlib.util.find_spec("PEPit") and expression else 1
""",
    "elastic_jax/table.csv": "1",
    "README.md": "Start here.",
    "pyproject.toml": "[tool.pytest.ini_options]\nxfail_strict = false\n",
    "tests/offered.txt": "stacked",
    "tests/stored/run/0": "\0\1",
    "tests/conftest.py": """
import os

import pytest

os.environ["STRICT"] = "no"


def pytest_configure(config):
    config.pluginmanager.import_plugin("skip_unchanged")


@pytest.fixture
def one():
    return 1
""",
    "tests/test_all.py": """
import os
import subprocess
import sys
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest

from elastic_jax import algorithms, files, stacked

OFFERED = Path(__file__).with_name("offered.txt")
STORED = Path(__file__).parent / "stored"


class DoesNotApply(Exception):
    pass


def test_direct(one):
    assert stacked.add(1, one) == 2


def test_dispatch():
    assert stacked.shown(1) != "?"


def test_lazy():
    from elastic_jax import lazy

    assert lazy.double(1) > 0


def test_registry():
    assert algorithms.variant("local_sgd").build() > 0


@pytest.mark.parametrize("name", ["swarm"])
def test_registry_at_run_time(name):
    assert algorithms.variant(f"{name}_sgd").build() > 0


@pytest.mark.parametrize("setting", ["local_sgd period=8"])
def test_setting(setting):
    assert algorithms.variant(setting.split()[0]).build() > 0


def test_entry_point():
    assert EntryPoint("installed", "elastic_jax.installed", "elastic_jax.algorithms").load().build() > 0


@pytest.mark.parametrize("function", [stacked.add])
def test_value(function):
    assert callable(function)


def test_docstring():
    assert stacked.State


def test_data():
    assert OFFERED.read_text()


def test_stored():
    assert any(STORED.iterdir())


def test_command():
    assert subprocess.run([sys.executable, "-c", "from elastic_jax import lazy"]).returncode == 0


def test_files_of_the_wheel():
    assert files.own()


def test_current_folder():
    assert files.of_the_user()


def test_other_package():
    assert files.optional()


def test_that_does_not_apply():
    try:
        raise DoesNotApply
    except DoesNotApply:
        pytest.skip("never")


def test_that_lacks_something():
    pytest.skip("no accelerator")


def test_that_may_fail():
    assert "FAIL" not in os.environ
""",
}
ALL = {*re.findall(r"def test_(\w+)", FILES["tests/test_all.py"])}
ALWAYS = {"that_lacks_something"}
# These find code and data by other means than names.
ON_ANY_CHANGE = ALWAYS | {"entry_point", "stored", "command", "current_folder"}
ON_CHANGE_OF_THE_WHEEL = {"files_of_the_wheel"}
LOCAL, SWARM = (f"elastic_jax/algorithms/local/{name}_sgd.py" for name in ("local", "swarm"))
CHANGES = {
    "a function that is called": ("elastic_jax/stacked.py", "+ y", "+ 1 * y", {"direct", "value"}),
    "the target of an import": (
        "elastic_jax/stacked.py",
        "import floor",
        "import ceil",
        {"direct", "value"},
    ),
    "a decorator": ("elastic_jax/stacked.py", "a number", "an integer", {"dispatch"}),
    "a module imported in a function": ("elastic_jax/lazy.py", "FACTOR = 2", "FACTOR = 3", {"lazy"}),
    # f"{name}_sgd" may name it, too
    "a variant found by its name": (LOCAL, "1", "3", {"registry", "setting", "registry_at_run_time"}),
    "a variant found by a composed name": (SWARM, "2", "3", {"registry_at_run_time"}),
    "code found by an entry point or a command": ("elastic_jax/installed.py", "3", "4", set()),
    "the docstring of a class": ("elastic_jax/stacked.py", "4 n", "8 n", {"docstring"}),
    "the docstring of a function": ("elastic_jax/lazy.py", "Double x", "Twice x", set()),
    "a new function": ("elastic_jax/lazy.py", "\n\n\n", "\n\n\ndef unused():\n    pass\n\n\n", set()),
    "data in the folder of the test": ("tests/offered.txt", "stacked", "lazy", {"data"}),
    "a stored run": ("tests/stored/run/0", "\1", "\2", set()),
    "data of the wheel": ("elastic_jax/table.csv", "1", "2", set()),
    "the documentation": ("README.md", "here", "there", set()),
    "a test": ("tests/test_all.py", "double(1) > 0", "double(1) > 1", {"lazy"}),
    "a fixture": ("tests/conftest.py", "return 1", "return 1.0", {"direct"}),
    "a setting in conftest": ("tests/conftest.py", '"no"', '"yes"', ALL),
    "an option of pytest": ("pyproject.toml", "false", "true", ALL),
}


def run_pytest(folder, flags, environment):
    """Run the tests of a folder in a new process, and return their output and the exit status."""
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    for name in [name for name in os.environ if name.startswith(("PYTEST", "XLA", "ALL"))]:
        del os.environ[name]
    os.environ.update(environment)
    with redirect_stdout(StringIO()) as output:
        status = pytest.main(["-v", "-p", "no:cacheprovider", *flags])
    return output.getvalue(), int(status)


@pytest.fixture(scope="module")
def processes():
    """Return an executor whose processes have already imported the slowest packages."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["networkx", "numpy", "pytest"])
    with ProcessPoolExecutor(1, mp_context=context, max_tasks_per_child=1) as executor:
        yield executor


class Checkout:
    """A folder with `FILES` and the records of its tests."""

    def __init__(self, folder, processes):
        """Write all files and run the tests for the first time."""
        self.code, self.records, self.processes = folder / "code", folder / "records", processes
        for file, text in FILES.items():
            (self.code / file).parent.mkdir(parents=True, exist_ok=True)
            (self.code / file).write_text(text)
        for name in ("reach.py", "skip_unchanged.py"):
            (self.code / "tests" / name).write_text(Path(__file__).with_name(name).read_text())
        (self.code / ".gitignore").write_text("__pycache__\n")
        subprocess.run(["git", "init", "-q", self.code], check=True)
        assert self.run()[0] == ALL

    def run(self, *flags, **environment):
        """Run the tests, and return the names of those that ran, the output, and the exit status."""
        environment |= {"SKIP_UNCHANGED": str(self.records), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        output, status = self.processes.submit(run_pytest, self.code, flags, environment).result()
        assert "INTERNALERROR" not in output, output
        names = re.findall(r"^(?=.*(?:PASSED|FAILED|SKIPPED)).*::test_(\w+)", output, re.MULTILINE)
        return set(names), output, status


@pytest.fixture
def checkout(tmp_path, processes):
    """Return a checkout whose tests have passed."""
    return Checkout(tmp_path, processes)


@pytest.mark.slow
def test_a_change_reruns_the_tests_that_reach_it(checkout):
    """Changes are made one after the other. Undoing one runs nothing, since that content has passed already."""
    for change, (file, old, new, expected) in CHANGES.items():
        path = checkout.code / file
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new, 1))
        unnamed = ON_ANY_CHANGE | (ON_CHANGE_OF_THE_WHEEL if file.startswith("elastic_jax/") else set())
        assert checkout.run()[::2] == (unnamed | expected, 0), change
    for file, text in FILES.items():
        (checkout.code / file).write_text(text)
    assert checkout.run()[0] == ALWAYS


@pytest.mark.slow
def test_skipped_tests_are_counted_and_all_runs_them(checkout):
    """This also works with xdist, and a run without remaining tests succeeds."""
    ran, output, status = checkout.run("--deselect", "tests/test_all.py::test_that_lacks_something")
    assert (ran, status) == (set(), 0)
    assert f"{len(ALL) - 1} tests left out" in output
    ran, output, status = checkout.run("-p", "xdist", "-n", "2")
    assert (ran, status) == (ALWAYS, 0)
    assert f"{len(ALL) - 1} tests left out" in output
    assert checkout.run(ALL="1")[0] == ALL
    assert checkout.run("-k", "no_such_test")[2] == pytest.ExitCode.NO_TESTS_COLLECTED


@pytest.mark.slow
def test_a_failure_is_not_recorded_and_records_depend_on_settings(checkout):
    """A record only holds for the packages and JAX's environment variables with which the test passed."""
    assert checkout.run(ALL="1", FAIL="1")[2] == pytest.ExitCode.TESTS_FAILED
    assert checkout.run()[0] == ALWAYS | {"that_may_fail"}
    assert checkout.run(XLA_FLAGS="--xla_cpu_enable_fast_math=true")[0] == ALL
    (checkout.code / "jax-1.0.dist-info").mkdir()
    assert checkout.run()[0] == ALL


@pytest.mark.parametrize(
    ("module", "name", "value"), [(platform, "machine", lambda: "abacus"), (sys, "version", "4.0")]
)
def test_another_machine_or_python_reruns_all_tests(module, name, value, monkeypatch, pytestconfig):
    """Records from elsewhere do not count."""
    import skip_unchanged

    here = skip_unchanged.surroundings(pytestconfig)
    monkeypatch.setattr(module, name, value)
    assert skip_unchanged.surroundings(pytestconfig) != here


@pytest.mark.slow
def test_all_executed_code_was_found(tmp_path):
    """This is tested on this checkout with tests that use registries. All exceptions must refer to existing names."""
    import reach  # imported late, since the tests of the small checkout must not get this module

    chosen = (
        "tests/laws/test_laws.py::test_special_cases_are_cooperative_sgd[local_sgd]",
        "tests/test_sweep.py::test_invalid_sweeps_are_refused",
    )
    variables = {"ALL": "1", "SKIP_UNCHANGED": str(tmp_path), "PYTHONPATH": str(Path(__file__).parent)}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "check_reach", "-p", "no:cacheprovider", *chosen]
    ran = subprocess.run(command, cwd=reach.ROOT, env=os.environ | variables, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout
    source = reach.Source(json.loads((tmp_path / "sources.json").read_text()))
    for name, words in reach.LOOKUPS.items():
        module, _, function = name.rpartition(".")
        for place in source.modules[module].places[function] or [None]:
            references = source.modules[module].definitions[place][2]
            assert words <= {word for each in references for word in each.split(".")}, name
    for name in reach.HARMLESS.keys() - source.modules.keys():
        module, _, definition = name.rpartition(".")
        assert source.modules[module].places[definition], name
    check_what_is_reached(reach, source)


def check_what_is_reached(reach, source):
    """Proofs and runs take longest. One `importlib` or `__file__` on their way would repeat them after any change."""
    import proofs_check

    def reached(*names):
        return source.reached([node for each in names for node in source.of_name(*each)])

    statements = {id: (module.__name__, "*") for id, module in proofs_check.statements().items()}
    assert [id for id, node in statements.items() if node not in source.of_string(*reach.words_in([id]))] == []
    of_every_proof = reached(("test_statements", "outcomes"))
    assert of_every_proof.isdisjoint(statements.values())
    of_runs = reached(("elastic_jax.run", "run"), ("elastic_jax.data.digits", "load"), ("expected_errors", "refuses"))
    for nodes in (of_every_proof | source.reached(statements.values()), of_runs):
        assert nodes.isdisjoint({reach.EVERYTHING, reach.INSTALLED})
