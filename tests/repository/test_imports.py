"""Modules are imported on demand: no JAX for `--help`, one variant instead of all, and slow packages only if needed."""

import importlib
import json
import os
import pkgutil
import subprocess
import sys

import pytest

import elastic_jax
from elastic_jax import algorithms
from elastic_jax._core import registry

pytestmark = [pytest.mark.slow, pytest.mark.ci]


SLOW = ("jax", "scipy", "networkx", "matplotlib", "sklearn", "pandas", "orbax", "flax")
OWN = ("elastic_jax", "proofs_check", "experiments")
FAMILIES = [family.__name__ for family in algorithms.FAMILIES]
REGISTERED = {
    f"{package}.{name}"
    for package in (*FAMILIES, "elastic_jax.problems", "experiments")
    for name in registry.names(package)
}
_NAMES = "_help _repeated bench check compare data flags list plan prove reproduce sweep train"
COMMANDS = ("", *(f".{name}" for name in _NAMES.split()))

IN_TURN = """
import contextlib, io, json, sys

def call(line):
    from elastic_jax import cli
    with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()):
        cli.main(line.split())

found = []
for statement in sys.argv[1:]:
    before = set(sys.modules)
    exec(statement)
    found.append(sorted(set(sys.modules) - before))
print(json.dumps(found))
"""


def imported(*statements: str) -> list[set[str]]:
    """Run statements in one new process and return the modules that each adds: slow packages and the project's own."""
    environment = {**os.environ, "JAX_PLATFORMS": "cpu"}
    command = [sys.executable, "-c", IN_TURN, *statements]
    ran = subprocess.run(command, capture_output=True, text=True, env=environment, check=True)
    return [{name for name in names if name in SLOW or name.split(".")[0] in OWN} for names in json.loads(ran.stdout)]


def test_each_command_imports_only_what_it_needs(tmp_path):
    """All commands run in one process, so a module that appears late was not needed before."""
    flags = f"--algorithm local_sgd --problem quadratic --num-workers 2 --num-steps 1 --run-dir {tmp_path}"
    package, variants, text, listed, names, loop, trained, gossiped = imported(
        "import elastic_jax",
        "import elastic_jax.algorithms",
        "for line in ('--help', '--version', 'train --help', 'bench --help', 'prove --help'): call(line)",
        "call('list')",
        "import experiments, elastic_jax.problems; experiments.names()",
        "import elastic_jax.run",
        f"call({('train ' + flags)!r})",
        "elastic_jax.algorithms.gossip_sgd.build(print, num_workers=8)",
    )
    assert package == {"elastic_jax"}
    assert variants == {
        "elastic_jax.algorithms",
        "elastic_jax._core",
        "elastic_jax._io",
        "elastic_jax._io.files",
        "elastic_jax._core.registry",
        "elastic_jax._core.usual_names",
        *FAMILIES,
    }
    of_help = "elastic_jax._io.texts", "elastic_jax._reports", "elastic_jax._reports.field_docs"
    commands = [f"elastic_jax.cli{name}" for name in COMMANDS]
    of_problems = "elastic_jax.problems", "elastic_jax.problems._lookup"
    assert text == {*of_help, *of_problems, "elastic_jax._core.huge_pages", *commands}
    assert listed == {
        "elastic_jax._core.cgroups",
        "elastic_jax._reports.console",
        "elastic_jax._core.compilation_cache",
        "elastic_jax._core.limits",
    }
    assert names & set(SLOW) == {"jax"}
    assert loop & set(SLOW) == set()
    assert trained & set(SLOW) == {"orbax"}
    assert gossiped & set(SLOW) == set()
    assert (names | loop) & REGISTERED == set()
    assert trained & REGISTERED == {"elastic_jax.algorithms.local.local_sgd", "elastic_jax.problems.quadratic"}
    assert {name for name in trained if name.startswith(("proofs_check", "experiments"))} == set()


def test_a_star_import_gives_the_variants_and_the_functions_that_find_them():
    namespace = {}
    exec("from elastic_jax.algorithms import *", namespace)
    assert namespace["variants"]().items() <= namespace.items()


def test_each_family_begins_with_the_variant_that_represents_it():
    firsts = [registry.names(family)[0] for family in FAMILIES]
    assert firsts == ["synchronous_sgd", "asynchronous_sgd", "local_sgd", "gossip_sgd"]


def test_every_variant_is_an_attribute_of_its_family_and_of_algorithms():
    for family, variants in algorithms.families().items():
        for name, module in variants.items():
            assert getattr(algorithms, name) is getattr(getattr(algorithms, family), name) is module
            assert algorithms.variant(name) is module


def test_the_package_offers_and_maps_its_public_modules():
    public = {each.name for each in pkgutil.iter_modules(elastic_jax.__path__) if not each.name.startswith("_")}
    names = public - {"cli", "benchmarks"} | {"as_optax"}
    assert {name for name in dir(elastic_jax) if not name.startswith("__")} == names
    assert [name for name in names if f"`{name}`" not in elastic_jax.__doc__] == []
    assert all(getattr(elastic_jax, name).__name__.endswith(name) for name in names)


def test_proofs_check_offers_its_checks():
    package = importlib.import_module("proofs_check")
    for name in ("check_job", "check_run", "checked", "live", "own", "recorded", "statement"):
        assert name in dir(package)
        assert getattr(package, name).__name__.endswith(name)


def test_a_size_far_past_its_limit_is_refused_without_jax():
    plan = "plan --algorithm local_sgd --num-parameters 9 --step-seconds 1"
    lines = [f"{plan} --num-workers 4 --period 8,100000000", f"{plan} --num-workers 10000000"]
    lines += ["train --algorithm local_sgd --problem quadratic --set period=10000000000"]
    assert not any("jax" in names for names in imported(*(f"call({line!r})" for line in lines)))


REPRODUCE = """
import experiments
from elastic_jax._core import registry
with registry.bundled_package("experiments") as own:
    from experiments import how_b_scales
    print(own.experiment("how_b_scales").QUESTION == how_b_scales.QUESTION)
import experiments as again
print(again is experiments, again.MINE, hasattr(again, "how_b_scales"))
"""


def test_a_users_package_does_not_hide_the_projects_own(tmp_path):
    """Many research repositories have a folder named `experiments`."""
    (tmp_path / "experiments").mkdir()
    (tmp_path / "experiments/__init__.py").write_text("MINE = 'mine'\n")
    ran = subprocess.run([sys.executable, "-c", REPRODUCE], capture_output=True, text=True, cwd=tmp_path, check=False)
    assert ran.stdout == "True\nTrue mine False\n", ran.stderr
