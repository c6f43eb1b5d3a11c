"""The source tree is in order: imports only point down, modules keep the contract, and docstrings are complete."""

import ast
import collections
import dataclasses
import functools
import inspect
import itertools
import os
import pathlib
import re
import subprocess
import sys

import networkx
import pytest

import elastic_jax
from elastic_jax import algorithms
from elastic_jax._methods import declarations

pytestmark = [pytest.mark.slow, pytest.mark.ci]


HOME = pathlib.Path(elastic_jax.__file__).parent
ROOT = HOME.parent
VARIANTS = algorithms.variants()
CONTRACT = ["State", "init", "step", "global_params", "consistency_bound", "build"]
DECLARATIONS = {field.name.upper() for field in dataclasses.fields(declarations.Declarations)} | {"objective_weights"}
PROJECT = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in ("elastic_jax", "proofs_check", "experiments")
    for path in sorted((ROOT / package).rglob("*.py"))
}
MODULES = {name: path for name, path in PROJECT.items() if name.startswith("elastic_jax")}
FILES = list(MODULES.values())

PARTS = (
    "_methods _metrics barriers clocks compensations compressors crashes data deadlines delays devices drops links "
    "invariants members mixings oracles periods problems reads routes schedules shares topologies"
)
PROOFS = (
    "evidence record statistics",
    "_other_arguments _stash cases claims function_families hardest hypotheses kinds missing_messages mixed planted "
    "settings trajectory two_samples watched",
    "theory",
    "listing page report",
    "own rewritten rounding traced worst_cases",
    "live recorded implementations",
)
"""The layers of `proofs_check`: the judge, runs, the theory, output, searches, and checks of real runs."""
LEVELS = {
    **dict.fromkeys(("_core", "_engine", "_io", "_reports", "keys"), 0),
    **dict.fromkeys(("base", "stacked"), 1),
    **dict.fromkeys(("_core.frozen_weights", "_engine.forward_pass", "_engine.packing"), 2),
    **dict.fromkeys(PARTS.split(), 2),
    "algorithms": 3,
    "_core.by_name": 4,
    **dict.fromkeys(("laws.cases", "laws.quick_keys", "laws.settings"), 5),
    **{f"proofs_check.{name}": 6 + number for number, layer in enumerate(PROOFS) for name in layer.split()},
    "proofs_check": 8,  # the registry of `theory`
    **dict.fromkeys(("laws", "cli", "experiments", "benchmarks"), 12),
}
"""Levels of the packages. Each may import from its own level and below."""
MEASUREMENT = 4
"""The level of all others: the loop and its metrics."""


@functools.cache
def nodes(path):
    """Return all nodes of a file's syntax tree, except those that only a type checker reads."""
    body = ast.parse(path.read_text()).body
    kept = (node for node in body if not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"))
    return tuple(itertools.chain.from_iterable(map(ast.walk, kept)))


def imported(path):
    """Yield the project's modules that a file imports, anywhere in the file, as dotted names."""
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path} imports relatively"
            for alias in node.names:
                whole = f"{node.module}.{alias.name}"
                yield whole if whole in PROJECT else node.module


def level(module):
    """Return the level of a module. The package itself, which holds the version, is below all others."""
    parts = module.split(".")
    if parts[0] == "proofs_check":
        return LEVELS[".".join(parts[:2])]
    name = parts[1] if parts[0] == "elastic_jax" and len(parts) > 1 else parts[0]
    return -1 if name == "elastic_jax" else LEVELS.get(".".join(parts[1:]), LEVELS.get(name, MEASUREMENT))


def upward(files):
    """Return all imports from a higher level, as "file imports module"."""
    return [
        f"{name} imports {target}"
        for name, path in files.items()
        for target in imported(path)
        if target.split(".")[0] in ("elastic_jax", "proofs_check", "experiments") and level(target) > level(name)
    ]


def test_imports_only_point_down():
    """The levels are: arguments, base, parts, algorithms, run and metrics, cases, proofs_check, laws and commands."""
    assert upward(PROJECT) == []


def circles(files):
    """Return the groups of modules that import each other, also inside functions or by way of `__init__` files."""
    graph = networkx.DiGraph((name, target) for name, path in files.items() for target in imported(path))
    return [circle for circle in networkx.strongly_connected_components(graph) if len(circle) > 1]


def test_no_modules_import_each_other():
    assert circles(PROJECT) == []


def test_nothing_below_a_command_knows_its_flags():
    """Not even for its types."""
    commands = [path.stem for path in (HOME / "cli").glob("[!_]*.py") if "def execute" in path.read_text()]
    assert {"train", "sweep", "plan"} <= set(commands)
    importing = re.compile(rf"from elastic_jax\.cli\.({'|'.join(commands)}) import|\bflags: ")
    helpers = [path for path in (HOME / "cli").glob("_[!_]*.py") if path.stem != "_help"]
    assert [path.name for path in helpers if importing.search(path.read_text())] == []


def test_a_circle_through_a_package_is_noticed(tmp_path):
    """Negative control."""
    (wrong := tmp_path / "wrong.py").write_text("def f():\n    from elastic_jax.run import sweep\n")
    files = {"elastic_jax.run": PROJECT["elastic_jax.run"], "elastic_jax.run._launch": wrong}
    assert circles(files) == [set(files)]


def on_demand(package):
    """Return {name: its module within the package} for what the stub of a package lists."""
    stub = PROJECT[package].with_suffix(".pyi")
    lines = [node for node in nodes(stub) if isinstance(node, ast.ImportFrom)] if stub.exists() else []
    return {alias.name: line.module or alias.name for line in lines for alias in line.names}


def used(path):
    """Yield the modules that a file imports, and those that it loads on demand, as in `_engine.threefry`."""
    imports = set(imported(path))
    yield from imports
    packages = {name.rpartition(".")[2]: name for name in imports if name in PROJECT}
    for node in nodes(path):
        if isinstance(node, ast.Attribute) and (package := packages.get(getattr(node.value, "id", None))):
            home = on_demand(package).get(node.attr)
            if home:
                yield f"{package}.{home}"


def needed_by(module, files=PROJECT):
    """Return all modules of the project that a module needs, directly or not, with the packages around them."""
    needed, new = set(), {module}
    while new:
        needed |= new
        uses = {target for name in new for target in (*used(files[name]), name.rpartition(".")[0])}
        new = (uses & files.keys()) - needed
    return needed


def within(modules, *packages):
    """Return the modules that belong to these modules or packages of elastic_jax."""
    return {name for name in modules if name.removeprefix("elastic_jax.").partition(".")[0] in packages}


def core_below_the_engine(files):
    """Return which of `base`, `stacked` and `keys` are needed by modules of the engine that they use."""
    core = "base", "stacked", "keys"
    engine = within(set().union(*(needed_by(f"elastic_jax.{name}", files) for name in core)), "_engine")
    assert {"elastic_jax._engine.threefry", "elastic_jax._engine.constant_propagation"} <= engine
    return within(set().union(*(needed_by(name, files) for name in engine)), *core)


def test_the_engine_below_the_core_does_not_need_the_core():
    assert core_below_the_engine(PROJECT) == set()


def test_as_optax_needs_neither_the_loop_nor_data_nor_reports():
    assert within(needed_by("elastic_jax.own_loop"), "run", "metrics", "data", "_reports") == set()


def test_a_local_method_needs_no_parts_of_other_families():
    needed = needed_by("elastic_jax.algorithms.local.local_sgd")
    assert "elastic_jax.routes._averaging" in needed
    assert within(needed, "clocks", "compressors", "delays", "links", "schedules", "run") == set()


def test_an_import_inside_a_function_crosses_these_borders(tmp_path):
    """Negative control."""
    (wrong := tmp_path / "wrong.py").write_text("def f():\n    from elastic_jax import keys, run\n")
    assert "elastic_jax.keys" in core_below_the_engine(PROJECT | {"elastic_jax._engine.threefry": wrong})
    assert within(needed_by("elastic_jax.own_loop", PROJECT | {"elastic_jax._methods.start": wrong}), "run")


def reads_declarations(path):
    """Return whether a file reads a declaration from a module, as an attribute or by `getattr` or `hasattr`."""
    texts = (ast.unparse(node) for node in nodes(path) if isinstance(node, ast.Call | ast.Attribute))
    names = "|".join(DECLARATIONS)
    return any(re.match(rf"(get|has)attr\(.*, '({names})'|[\w.]*module\.({names})$", text) for text in texts)


def test_one_module_reads_the_declarations_of_variants(tmp_path):
    mentioning = {name: path for name, path in PROJECT.items() if re.search("|".join(DECLARATIONS), path.read_text())}
    assert [name for name, path in mentioning.items() if reads_declarations(path)] == []
    for number, text in enumerate(("getattr(variant, 'ROUTE', None)", "case.module.COOPERATIVE")):
        (wrong := tmp_path / f"wrong_{number}.py").write_text(text)
        assert reads_declarations(wrong)


def test_only_the_engine_looks_into_equations():
    fields = {"eqns", "primitive", "invars", "outvars", "constvars"}
    readers = {name for name, path in MODULES.items() if fields & {getattr(node, "attr", None) for node in nodes(path)}}
    assert "elastic_jax._engine.jaxprs" in readers
    assert {name for name in readers if not name.startswith("elastic_jax._engine.")} == set()


def test_only_the_engine_names_options_of_xla():
    """Benchmarks start processes with flags of their own."""
    naming = {name for name, path in MODULES.items() if re.search(r"[\"']xla_\w+[\"']", path.read_text())}
    assert naming == {"elastic_jax._engine.xla"}


def test_an_import_from_a_higher_level_is_noticed(tmp_path):
    """Negative control."""
    wrong = tmp_path / "wrong.py"
    wrong.write_text("def f():\n    from elastic_jax.algorithms.local import local_sgd\n    return local_sgd\n")
    assert upward({"elastic_jax.compressors": wrong}) == [
        "elastic_jax.compressors imports elastic_jax.algorithms.local.local_sgd"
    ]


def test_an_import_of_a_search_into_the_theory_is_noticed(tmp_path):
    (wrong := tmp_path / "wrong.py").write_text("from proofs_check.worst_cases import bounds\n")
    assert upward({"proofs_check.theory.rates": wrong})


def test_algorithms_do_not_import_each_other():
    """Variants may share parts, but not each other's code."""
    variants = {module.__name__ for module in VARIANTS.values()}
    for module in VARIANTS.values():
        assert not variants & set(imported(pathlib.Path(module.__file__))), module.__name__


def test_every_file_of_algorithms_is_registered():
    """Each file belongs to one line in the registry. A file that is not registered is not a variant."""
    files = {path.stem for path in (HOME / "algorithms").rglob("*.py") if not path.stem.startswith("_")}
    assert files == set(VARIANTS)
    for family, members in algorithms.families().items():
        assert {path.stem for path in (HOME / "algorithms" / family).glob("[!_]*.py")} == set(members)


over_variants = pytest.mark.parametrize("module", VARIANTS.values(), ids=VARIANTS)


def definitions(path):
    """Yield the names that a file defines at its top level, in order."""
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.AnnAssign | ast.Assign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from (target.id for target in targets if isinstance(target, ast.Name))


@over_variants
def test_the_names_of_the_contract_are_in_order(module):
    """This way, a diff of two files shows the difference of two algorithms.

    All other names are private, constants, or the one declaration that is a function.
    """
    names = list(definitions(pathlib.Path(module.__file__)))
    assert [name for name in names if name in CONTRACT] == CONTRACT
    public = {name for name in names if not name.startswith("_") and not name.isupper()}
    assert public <= {*CONTRACT, "objective_weights"}
    assert "SGD_LIMIT" in names


@pytest.mark.parametrize(
    "path", [*HOME.glob("algorithms/*/[!_]*.py"), *HOME.glob("laws/examples/[!_]*.py")], ids=lambda p: p.stem
)
def test_declarations_come_after_build(path):
    """Then the equations are followed by `State` and `step`."""
    names = list(definitions(path))
    assert DECLARATIONS.isdisjoint(names[: names.index("build")])


@over_variants
def test_state_is_documented_and_step_has_the_common_signature(module):
    """Every field of `State` has a docstring with a shape, and the signature is `step(key, state, data, *, ...)`."""
    tree = ast.parse(inspect.getsource(module.State)).body[0].body
    fields = [node.target.id for node in tree if isinstance(node, ast.AnnAssign)]
    described = [
        before.target.id
        for before, after in itertools.pairwise(tree)
        if isinstance(before, ast.AnnAssign) and isinstance(after, ast.Expr)
    ]
    assert described == fields == list(module.State._fields)
    assert fields[0] == "num_steps"
    kinds = [(name, parameter.kind) for name, parameter in inspect.signature(module.step).parameters.items()]
    positional, keyword = inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY
    assert kinds[:3] == [("key", positional), ("state", positional), ("data", positional)]
    assert {kind for _, kind in kinds[3:]} <= {keyword}
    assert list(inspect.signature(module.init).parameters)[:2] == ["key", "params"]


@over_variants
def test_build_has_defaults_and_an_algorithm_prints_its_numbers(module):
    """Only `oracle` and `num_workers` have no default. Printing an algorithm shows its bound arguments."""
    parameters = inspect.signature(module.build).parameters
    without = [name for name, parameter in parameters.items() if parameter.default is inspect.Parameter.empty]
    assert without == ["oracle", "num_workers"]
    assert list(parameters)[:2] == ["oracle", "num_workers"]
    algorithm = module.build(print, num_workers=4)
    assert algorithm.num_workers == 4
    shown = repr(algorithm)
    assert shown.startswith(f"{module.__name__.rpartition('.')[2]}.build(")
    assert all(f" {name}=" in shown for name in set(algorithm.step.keywords) | {"step_size", "num_workers"})
    assert not re.search(r"lambda|functools| at 0x", shown)


@over_variants
def test_module_docstrings_have_their_paragraphs(module):
    """They explain the view, x, the limit, the source, and the departures from the source."""
    for paragraph in ("View:", "Global parameters:", "Optimiser:", "Limit:", "Source:", "Departures:"):
        assert re.search(rf"^{paragraph}", module.__doc__, re.MULTILINE), paragraph


def documented(docstring):
    """Return the names under "Args:", in order."""
    section = re.search(
        r"^( *)(?:Keyword )?Args:\n((?:\1    .*\n|\n)+)", inspect.cleandoc(docstring) + "\n", re.MULTILINE
    )
    return re.findall(r"^    (\w+)(?: \([^)]*\))?:", section[2], re.MULTILINE) if section else []


def public_functions():
    """Yield (name, function) for all public functions with an "Args:" section, and for every `build`."""
    for name in MODULES:
        if not level(name) <= MEASUREMENT:
            continue
        __import__(name)
        for attribute, function in vars(sys.modules[name]).items():
            is_own = inspect.isfunction(function) and function.__module__ == name
            if is_own and (attribute == "build" or "Args:\n" in (function.__doc__ or "")):
                yield pytest.param(function, id=f"{name.removeprefix('elastic_jax.')}.{attribute}")


@pytest.mark.parametrize("function", list(public_functions()))
def test_docstrings_document_existing_arguments(function):
    """The section "Args:" lists parameters of the signature in order, and for `build` all of them."""
    parameters, names = list(inspect.signature(function).parameters), documented(function.__doc__)
    if function.__name__ == "build":
        assert names == parameters
    else:
        assert names
        assert [name for name in parameters if name in names] == names


EXAMPLES = """
import doctest, importlib, sys
results = {name: doctest.testmod(importlib.import_module(name)) for name in sys.argv[1:]}
wrong = [name for name, result in results.items() if result.failed or not result.attempted]
sys.exit(f"wrong examples: {wrong}" if wrong else 0)
"""


def test_doctests_pass():
    """They run in a new process, since users run JAX with its defaults, not with the strictness of the tests."""
    names = [name for name, path in MODULES.items() if ">>> " in path.read_text()]
    environment = {**os.environ, "JAX_PLATFORMS": "cpu"}
    command = [sys.executable, "-c", EXAMPLES, *names]
    ran = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_every_build_has_an_example():
    """An example has about five lines and prints numbers."""
    assert [name for name, module in VARIANTS.items() if ">>> " not in (module.build.__doc__ or "")] == []


SLOW_REDUCTION = re.compile(r"\.(mean|sum)\((axis=)?0\)|jnp\.(mean|sum)\([^()]*(\([^()]*\))?[^()]*, (axis=)?0\)")


def test_no_reduction_over_the_worker_axis():
    """`.mean(0)` of a stacked leaf is up to 90 times slower than a product: use `stacked.worker_mean`."""
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for name, path in MODULES.items()
        if level(name) <= MEASUREMENT and re.search(r"^(import|from) jax\b", path.read_text(), re.MULTILINE)
        for line in path.read_text().splitlines()
        if SLOW_REDUCTION.search(line) and "`" not in line
    ]
    assert found == []
    for slow in ("x.mean(0)", "rows.sum(axis=0)", "jnp.mean(rows, 0)", "jnp.sum(f(rows), axis=0)"):
        assert SLOW_REDUCTION.search(slow)
    for fine in ("x.mean()", "jnp.sum(x, axis=1)", "x.sum(-1)", "jnp.sum(x)"):
        assert not SLOW_REDUCTION.search(fine)


def test_no_old_style_keys_and_no_hidden_randomness():
    """The library uses new-style keys, and never the global generators of numpy or Python."""
    pattern = re.compile(
        r"PRNGKey|np\.random\.(seed|rand|normal|randint|uniform|choice|permutation)\b|^import random$", re.M
    )
    assert [path.name for path in FILES if pattern.search(path.read_text())] == []


COPIES = [
    ("init", ("delay_adaptive_sgd", "k_async_sgd", "k_batch_async_sgd", "scheduled_sgd")),
    ("step", ("k_async_sgd", "k_batch_async_sgd")),
    ("init", ("k_batch_sync_sgd", "k_sync_sgd", "rennala_sgd")),
    ("step", ("k_batch_sync_sgd", "k_sync_sgd", "rennala_sgd")),
]
"""Functions that are equal in variants with a server, which only differ in their schedules: which workers are awaited.
The code is repeated in each file, so that a diff of two files shows the difference of two algorithms."""


def code(variant, function):
    """Return the code of a variant's function without docstring and comments."""
    tree = ast.parse(pathlib.Path(VARIANTS[variant].__file__).read_text())
    (found,) = (node for node in tree.body if isinstance(node, ast.FunctionDef) and node.name == function)
    return ast.unparse(found.body[1:])


@pytest.mark.parametrize(("function", "variants"), COPIES)
def test_copies_are_equal(function, variants):
    """A change to one of them must be made in all."""
    codes = {variant: code(variant, function) for variant in variants}
    assert dict.fromkeys(variants, codes[variants[0]]) == codes


def test_copies_that_differ_are_noticed():
    """Negative control: K-async SGD can give late gradients less weight."""
    assert code("scheduled_sgd", "step") != code("k_async_sgd", "step")


def test_names_of_files_are_ascii():
    folders = ("docs", "elastic_jax", "experiments", "proofs_check", "tests")
    others = [path for folder in folders for path in (ROOT / folder).rglob("*") if not path.name.isascii()]
    assert [path for path in others if not path.is_relative_to(ROOT / "docs" / "runs")] == []  # notebooks write there


def test_the_classes_of_proofs_check_have_distinct_names():
    trees = (ast.parse(path.read_text()) for name, path in PROJECT.items() if name.startswith("proofs_check"))
    counts = collections.Counter(node.name for tree in trees for node in tree.body if isinstance(node, ast.ClassDef))
    assert [name for name, count in counts.items() if count > 1] == []
