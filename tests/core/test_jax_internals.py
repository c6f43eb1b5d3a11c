"""Only one file uses JAX's unstable interfaces; they exist, and its options for XLA give right results."""

import ast
import importlib
import importlib.util
import json
import pathlib
import re
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import oracles
from elastic_jax._core import opt_states, registry
from elastic_jax._engine import constant_propagation, dataflow, forward_pass, jax_internals, switch, xla
from elastic_jax._engine.xla import in_place_options

pytestmark = pytest.mark.slow


HOME = pathlib.Path(importlib.util.find_spec("elastic_jax").origin).parent
INTERNALS = HOME / "_engine/jax_internals.py"
UNSTABLE = re.compile(r"jax\.(_src|core|experimental|extend|interpreters|lib)\b|jaxlib\b")


def taken(text):
    """Yield (module, name) for everything that a file imports from JAX's unstable modules, anywhere in the file."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            yield from ((alias.name, None) for alias in node.names if UNSTABLE.match(alias.name))
        elif isinstance(node, ast.ImportFrom) and node.module:
            whole = [(node.module, alias.name) for alias in node.names]
            yield from (pair for pair in whole if UNSTABLE.match(".".join(pair)))
        elif isinstance(node, ast.Attribute) and UNSTABLE.fullmatch(ast.unparse(node)):
            yield ast.unparse(node), None


def gone(text):
    """Return the imported names that the installed JAX does not have."""

    def is_there(module, name):
        try:
            return name is None or hasattr(importlib.import_module(module), name)
        except ImportError:
            return False

    return [f"{module}.{name}" for module, name in taken(text) if not is_there(module, name)]


def test_jax_has_everything_that_the_library_imports_from_it():
    """The file is parsed, not imported, so that all missing names are listed and not only the first."""
    text = INTERNALS.read_text()
    assert len(list(taken(text))) > 5, "no imports were found, so nothing is tested"
    assert not gone(text), f"JAX {jax.__version__} does not have {gone(text)}: adapt {INTERNALS.name}"


def test_missing_names_are_listed():
    """Negative control."""
    text = "from jax.extend.core import Var, Gone\nfrom jax.extend.nowhere import anything\nfrom jax import jit\n"
    assert gone(text) == ["jax.extend.core.Gone", "jax.extend.nowhere.anything"]


def test_only_one_file_uses_unstable_interfaces():
    """All other code goes through `jax_internals`."""
    files = [
        path for name in ("elastic_jax", "proofs_check", "experiments") for path in (HOME.parent / name).rglob("*.py")
    ]
    assert INTERNALS in files
    others = {str(path.relative_to(HOME.parent)): list(taken(path.read_text())) for path in files if path != INTERNALS}
    assert {path: names for path, names in others.items() if names} == {}


@pytest.mark.parametrize("text", ["import jax\nx = jax.core.Tracer", "import jax.extend as e", "from jax import core"])
def test_other_uses_are_noticed(text):
    """Negative control."""
    assert list(taken(text))


def test_unknown_compiler_options_are_left_out():
    """A new release may remove some. A wrong value for an existing option is still an error."""
    options = {"xla_backend_optimization_level": 0, "xla_cpu_is_no_option": True}
    assert xla.known_options(options) == {"xla_backend_optimization_level": 0}
    with pytest.raises(jax.errors.JaxRuntimeError, match="not a valid int32"):
        xla.known_options({"xla_backend_optimization_level": "high"})
    doubled = xla.jit_fast_compile(lambda x, *, factor: factor * x, options=options, static_argnames="factor")
    np.testing.assert_array_equal(doubled(jnp.arange(3.0), factor=2), [0.0, 2.0, 4.0])


def test_xla_accepts_the_flags_in_the_documentation():
    """XLA does not start with an unknown flag."""
    root = pathlib.Path(__file__).parents[2]
    pages = [*root.glob("docs/*.md"), root / "README.md"]
    flags = {flag for page in pages for flag in re.findall(r"--(xla_\w+)=(\w+)", page.read_text(encoding="utf-8"))}
    assert ("xla_gpu_deterministic_ops", "true") in flags
    options = {name: {"true": True, "false": False}.get(value, value) for name, value in flags}
    assert xla.known_options(options) == options


ORDERED, SMALL_LOOPS = "xla_cpu_copy_insertion_use_region_analysis", "small-while-loop-hoisting"
WITH_FLAGS = {
    "--xla_disable_hlo_passes=cse,dce": {ORDERED: True, "xla_disable_hlo_passes": f"cse,dce,{SMALL_LOOPS}"},
    "--xla_disable_hlo_passes='cse' --xla_disable_hlo_passes=dce": {
        ORDERED: True,
        "xla_disable_hlo_passes": f"cse,dce,{SMALL_LOOPS}",
    },
    f"--{ORDERED}=false": {"xla_disable_hlo_passes": SMALL_LOOPS},
    "--xla_enable_hlo_passes_only=cse": {},
}


@pytest.mark.parametrize("is_in_a_file", [False, True])
@pytest.mark.parametrize("flags", WITH_FLAGS)
def test_options_do_not_override_the_users_flags(flags, is_in_a_file, tmp_path, monkeypatch):
    assert in_place_options(), "XLA has read its flags before they are changed"
    (tmp_path / "flags").write_text(flags)
    monkeypatch.setenv("XLA_FLAGS", str(tmp_path / "flags") if is_in_a_file else flags)
    assert in_place_options() == WITH_FLAGS[flags]


FROM_THE_CACHE = """
import sys
import jax
import numpy as np
from jax import lax
from jax.sharding import Mesh, PartitionSpec

from elastic_jax import devices
from elastic_jax.oracles import strategies

jax.config.update("jax_num_cpu_devices", 2)
jax.config.update("jax_enable_compilation_cache", True)
jax.config.update("jax_compilation_cache_dir", sys.argv[1])
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
mesh, events = Mesh(np.array(jax.devices()), ("workers",), axis_types=(jax.sharding.AxisType.Auto,)), []
jax.monitoring.register_event_listener(lambda event, **_: events.append(event))
eval(sys.argv[2])


def one(x):
    return lax.psum(x, "workers")


def two(x):
    return one(x) + lax.cond(x[0] > 0, lambda x: lax.pmax(x, "workers"), lambda x: x, x)


def spread(function):
    return jax.shard_map(function, mesh=mesh, in_specs=PartitionSpec(), out_specs=PartitionSpec(), check_vma=False)


for function in (lax.sin, spread(one), spread(two)):
    for _ in range(2):
        events.clear()
        jax.clear_caches()
        jax.jit(function).lower(np.ones(3, np.float32)).compile()
    print("/jax/compilation_cache/cache_hits" in events)
"""


@pytest.mark.parametrize(
    "call",
    ["devices.make_mesh()", "devices.check_mesh('mesh', mesh)", "strategies.pmap(lambda rows: rows, (np.ones(2),), 2)"],
)
def test_programs_with_several_collectives_on_the_cpu_do_not_come_from_the_cache(call, tmp_path):
    """From there, their collectives are not ordered, and a long run deadlocks. Other programs are still reused."""
    ran = subprocess.run([sys.executable, "-c", FROM_THE_CACHE, tmp_path, call], capture_output=True, text=True)
    assert ran.stdout.split() == ["True", "True", "False"], ran.stderr


# A step that writes in place still gives the old value to all that read it.


def test_a_small_loop_reads_the_old_value():
    assert xla.keeps_order(tuple(in_place_options().items()))


def test_another_version_of_xla_is_tested_before_it_writes_in_place(monkeypatch):
    """It may have renamed the pass that loses the order, since XLA ignores unknown names."""
    monkeypatch.setattr(xla, "TESTED", ())
    assert in_place_options()
    monkeypatch.setattr(xla, "SMALL_LOOPS", "a-former-name")
    assert in_place_options() == {}


WITHOUT_A_NAME = """
import importlib, json, sys, warnings
import flax.linen, jax, numpy as np, optax

module, _, name = sys.argv[1].rpartition(".")
home = importlib.import_module(module)
vars(home).pop(name, None), vars(home).pop("__getattr__", None)

from elastic_jax import algorithms, data, devices, oracles, run

devices.request_cpu_devices(2)
variants, inputs = algorithms.variants(), np.linspace(0, 1, 128, dtype="float32").reshape(32, 1, 2, 2)
oracle = oracles.from_loss(lambda x, batch: (jax.lax.conv(batch, x, (1, 1), "VALID") ** 2).mean())
method = variants["federated_averaging_sgd"].build(oracle, num_workers=16, num_sampled=2)
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    found = []
    for options in ({}, {"mesh": devices.make_mesh(2)}, {"engine": False}):
        batches = data.batches(inputs, num_workers=16, batch_size=2)
        found.append(run.run(method, inputs[-1:], batches, num_steps=4, key=jax.random.key(0), **options).params)
print(json.dumps([np.ravel(found).tolist(), [str(each.message) for each in caught]]))
"""


@pytest.mark.parametrize("name", jax_internals.HOMES)
def test_without_one_of_its_names_jax_still_runs_the_library(name):
    """Each trick that needs the name says once that it is off."""
    command = [sys.executable, "-c", WITHOUT_A_NAME, f"{jax_internals.HOMES[name]}.{name}"]
    params, warned = json.loads(subprocess.check_output(command))
    np.testing.assert_allclose(params, 3 * params[-4:], rtol=1e-5)
    expected = [trick for trick, names in switch.NEEDS.items() if name in names]
    assert sorted(each.rpartition("continues without ")[2] for each in warned) == expected


def test_what_decides_a_result_fails_loudly(monkeypatch):
    """As if JAX had renamed an operation, or the call."""
    monkeypatch.setattr(constant_propagation, "_CALLS", ())
    monkeypatch.setattr(dataflow, "_called_programs", lambda _: [])
    for check in (constant_propagation._self_test, forward_pass.check_ranks):
        check.cache_clear()
    with pytest.raises(NotImplementedError, match="freezes"):
        opt_states.find_fixed_leaves(optax.sgd(0.1), jnp.zeros(2))
    with pytest.raises(NotImplementedError, match="model's layers"):
        oracles.leaf_ranks(oracles.from_loss(jnp.dot), jnp.zeros(2), jnp.zeros((1, 2)))


def test_tricks_are_imported_when_they_are_needed():
    program = "import sys; from elastic_jax import algorithms, run; algorithms.variants(); print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert "elastic_jax._engine.switch" in imported
    tricks = {*registry.names("elastic_jax._engine")} - {"choices", "jaxprs"}
    assert {f"elastic_jax._engine.{name}" for name in tricks}.isdisjoint(imported)
