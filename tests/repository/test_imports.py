"""Modules are imported on demand: no JAX for `--help`, one variant instead of all, and slow packages only if needed."""

import importlib
import json
import os
import pickle
import pkgutil
import subprocess
import sys

import documented
import pytest

import elastic_jax
from elastic_jax import _namespaces, algorithms
from elastic_jax._core import registry

pytestmark = [pytest.mark.slow, pytest.mark.ci]


SLOW = ("jax", "scipy", "networkx", "matplotlib", "sklearn", "orbax", "flax")
OWN = ("elastic_jax", "proofs_check", "experiments")
FAMILIES = [family.__name__ for family in algorithms.FAMILIES]
REGISTERED = {
    f"{package}.{name}"
    for package in (*FAMILIES, "elastic_jax.problems", "experiments")
    for name in registry.names(package)
}
_NAMES = "_help bench check compare data flags list plan prove reproduce sweep train"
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
        "import experiments, elastic_jax.problems",
        "import elastic_jax.run",
        f"call({('train ' + flags)!r})",
        "elastic_jax.algorithms.gossip_sgd.build(print, num_workers=8)",
    )
    assert package == {"elastic_jax", "elastic_jax._namespaces"}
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
    assert text == {*of_help, "elastic_jax._core.huge_pages", "elastic_jax.problems", *commands}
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


@pytest.fixture
def garden(tmp_path, monkeypatch):
    """Create a package that registers two modules and contains a third."""
    lines = [
        "from typing import TYPE_CHECKING",
        "from elastic_jax._core import registry",
        "if TYPE_CHECKING:",
        "    from collections.abc import Iterator",
        "    from garden import tulip as tulip",
        "    from garden import aster as aster",
        "registry.import_on_demand(__name__)",
    ]
    (tmp_path / "garden").mkdir()
    (tmp_path / "garden" / "__init__.py").write_text("\n".join(lines))
    for name in ("aster", "tulip", "weed"):
        (tmp_path / "garden" / f"{name}.py").write_text(f"colour = '{name}'")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    _namespaces._registered.cache_clear()
    for name in [name for name in sys.modules if name.partition(".")[0] == "garden"]:
        del sys.modules[name]


@pytest.mark.usefixtures("garden")
def test_a_registered_module_is_imported_on_first_use():
    import garden

    assert registry.names("garden") == ("tulip", "aster")
    assert {"aster", "tulip"} <= set(dir(garden))
    assert "garden.tulip" not in sys.modules
    assert garden.tulip.colour == "tulip"
    assert "garden.aster" not in sys.modules
    with pytest.raises(AttributeError, match="module 'garden' has no attribute 'weed'"):
        garden.weed  # noqa: B018
    from garden import weed

    assert weed.colour == "weed"
    assert list(registry.modules("garden")) == ["tulip", "aster"]


@pytest.mark.usefixtures("garden")
def test_a_star_import_gives_all_registered_modules():
    namespace = {}
    exec("from garden import *", namespace)
    assert namespace["aster"].colour == "aster"
    assert namespace["tulip"].colour == "tulip"
    assert "weed" not in namespace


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


def test_dir_shows_what_a_module_offers_and_not_what_it_imports():
    for name in documented.modules():
        module = importlib.import_module(name)
        shown = set(dir(module))
        own = {each for each, value in vars(module).items() if getattr(value, "__module__", "") == name}
        assert shown >= {each for each in own if not each.startswith("_")}, name
        assert not shown & {"annotations", "jax", "jnp", "np", "partial", "Any", "Array", "arguments"}, name
        assert not [each for each in shown if each.startswith("_") and not each.startswith("__")], name
    assert {"diloco", "ddp"} <= set(dir(elastic_jax.presets))
    assert "launch" in vars(elastic_jax.run).keys() - dir(elastic_jax.run)
    assert {"checked", "check_run", "live"} <= set(dir(importlib.import_module("proofs_check")))


def test_a_package_is_pickled_by_name():
    """Job schedulers send functions with the modules that they use."""
    assert pickle.loads(pickle.dumps(algorithms)) is algorithms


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
