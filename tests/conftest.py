"""Strict JAX for every test, four virtual devices, and keys derived from the test's name."""

import gc
import sys
import zlib

import hypothesis
import jax
import pytest

pytest_plugins = ["products_of_cases", "timing"]
pytest.register_assert_rewrite("contract", "elastic_jax.laws", "trees")  # they show their values, as failing tests do

hypothesis.settings.register_profile("seeded", derandomize=True)
hypothesis.settings.load_profile("seeded")
gc.set_threshold(100_000, 50, 100)  # tracing creates many small objects, few of which are in reference cycles
jax.config.update("jax_num_cpu_devices", 4)
jax.config.update("jax_enable_x64", True)
jax.config.update("jax_numpy_rank_promotion", "raise")
jax.config.update("jax_numpy_dtype_promotion", "strict")


def pytest_configure(config):
    """Most tests take only a few steps; those of a warning ask for it."""
    config.addinivalue_line("filterwarnings", "ignore:the run never (completes a period|leaves its warm-up)")
    config.addinivalue_line("filterwarnings", "ignore:the run never changed the server")  # some have gradients of 0


def pytest_collection_finish():
    """Keep the collected tests out of all later garbage collections."""
    gc.freeze()


@pytest.fixture
def key(request: pytest.FixtureRequest) -> jax.Array:
    """Return a key that depends only on the test's name, not on the date or the order of tests."""
    from elastic_jax.laws.quick_keys import quick_key  # imported late, so that pytest can rewrite its assertions

    return quick_key(zlib.crc32(request.node.name.encode()))


@pytest.fixture
def as_users_run():
    """Run a test with JAX's default settings, without the strictness of the test suite."""
    with jax.enable_x64(False), jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture(scope="module", autouse=True)
def nothing_of_other_files(tmp_path_factory):
    """After each test file, forget its compiled programs and the modules that it has written.

    Otherwise a process grows to several gigabytes, and the next file cannot write a module of the same name.
    """
    yield
    jax.clear_caches()
    temporary = str(tmp_path_factory.getbasetemp())
    sys.path[:] = [folder for folder in sys.path if not str(folder).startswith(temporary)]
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(temporary):
            del sys.modules[name]
