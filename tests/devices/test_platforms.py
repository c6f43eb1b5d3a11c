"""Branches for accelerators, executed on the CPU; tests/run/test_reference.py has those of every variant."""

import re
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from trees import assert_close

from elastic_jax import algorithms, compressors, delays, devices, oracles, problems, run
from elastic_jax._core import platforms
from elastic_jax.compressors import entrywise
from elastic_jax.problems import finite_sum
from elastic_jax.run import _reference

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
ORACLE = oracles.from_loss(lambda x, centre: jnp.sum((x - centre) ** 2) / 2)


def test_only_one_module_chooses_by_the_backend():
    files = [path for name in ("elastic_jax", "experiments", "proofs_check") for path in (ROOT / name).rglob("*.py")]
    asking = [path for path in files if re.search(r"default_backend\(\) [=!]=", path.read_text("utf-8"))]
    assert {path.name for path in asking if "benchmarks" not in path.parts} == {"platforms.py"}
    in_float64 = [path for path in files if "enable_x64(True)" in path.read_text("utf-8")]
    assert {path.name for path in in_float64} == {"platforms.py"}


def test_a_program_for_the_cpu_of_a_machine_with_a_tpu_takes_the_branches_of_a_cpu(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    for context in (
        jax.default_device("cpu"),
        platforms.tracing_for_mesh(devices.make_mesh(2)),
        platforms.float64_on_cpu(),
    ):
        assert platforms.current() == "tpu"
        with context:
            assert platforms.is_cpu()


def test_a_minimum_in_float64_is_computed_on_the_cpu(monkeypatch):
    shards, seen = problems.logistic.build(num_workers=2).data, set()
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")

    def loss(x, batch):
        seen.add(platforms.current())
        return jnp.sum((x - batch[0].mean()) ** 2)

    finite_sum.minimise(loss, shards, (2,))
    assert seen == {"cpu"}


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32, jnp.float64])
@pytest.mark.parametrize("k", [16, 17, 2500, 5000])
def test_the_selection_of_a_gpu_is_that_of_a_stable_sort(dtype, k):
    draw = np.random.default_rng(k)
    rows = jnp.asarray([draw.random(5000), draw.integers(3, size=5000), np.zeros(5000), np.arange(5000) < k], dtype)
    with platforms.tracing_for("gpu"):
        found = jax.jit(jax.vmap(lambda row: entrywise.largest(row, k)))(rows)
    np.testing.assert_array_equal(found, np.argsort(np.argsort(-np.asarray(rows, float), kind="stable")) < k)


LARGE = {
    "synchronous_sgd": {"compressor": compressors.top_k(0.01), "error_feedback": True},
    "asynchronous_sgd": {"delays": delays.uniform(8)},
    "local_sgd": {"period": 2},
    "outer_optimizer_sgd": {"period": 2},
    "shared_memory_sgd": {},
    "sparta_sgd": {},
}


@pytest.mark.parametrize("name", LARGE)
def test_a_large_model_has_the_states_and_derivatives_of_the_reference(name, key):
    centres = np.random.default_rng(0).normal(size=(2, entrywise.LARGE + 1))
    algorithm, start = algorithms.variant(name).build(ORACLE, num_workers=2, **LARGE[name]), jnp.sin(centres[0])

    def end(start):
        def step(state, key):
            return algorithm.step(key, state, centres)[0], None

        state = jax.lax.scan(step, algorithm.init(key, start), jax.random.split(key, 5))[0]
        return jnp.sum(algorithm.global_params(state) ** 2)

    with platforms.tracing_for("gpu"):
        state = run.run(algorithm, start, centres, num_steps=5, key=key, progress=False).state
        derivative = jax.jit(jax.grad(end))(start)
    assert_close(state, _reference.run(algorithm, start, lambda _: centres, 5, key, {})[0], rtol=1e-9, atol=1e-12)
    assert_close(derivative, jax.jit(jax.grad(end))(start), rtol=1e-9, atol=1e-12)


@pytest.mark.ci
def test_the_examples_of_pmap_print_what_the_page_says():
    section = (ROOT / "docs/devices.md").read_text("utf-8").partition("## Coming from `jax.pmap`")[2].split("\n## ")[0]
    code = "".join(re.findall(r"```python\n(.*?)```", section, re.DOTALL))
    printed = subprocess.check_output([sys.executable, "-c", code], encoding="utf-8").splitlines()
    assert printed == re.findall(r"print\(.*  # (.*)", code)
    assert len(printed) == 4
