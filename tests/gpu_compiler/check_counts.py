"""The counts of a step on an H100 stay within limits. `make test-gpu-compiler` installs the compiler and runs this."""

import json

import gpu_counts
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from jax import lax

from elastic_jax import algorithms, dry_run, oracles, run, stacked
from elastic_jax._core import platforms, products, usual_names
from elastic_jax._engine import gpu_compiler

pytestmark = pytest.mark.usefixtures("as_users_run")
LIMITS = {"kernels": 105, "waits": 1, "share": 0.6, "sorted": 2**16}
"""Local SGD by hand has 35 kernels. The one wait is the test of the loop."""

SELECTS = {"kernels": 250}  # five passes of radix selection for each large leaf
SORTS_CHUNKS = {"kernels": 150, "sorted": 35e6}  # 4,096 entries at a time
ON_A_MESH = {"kernels": 5000, "waits": 3}  # the host decides each condition that holds a collective or a loop
COPIES_ONCE = {"share": 1.0}
TOP_K = "synchronous_sgd --set error_feedback=True compressor=top_k({})"
LARGE = (
    "DiLoCo --problem language_model --num-workers {} --num-devices {} --devices-per-worker {} --problem-set width={} "
    "num_heads={} num_layers={} hidden_width={} num_subwords=32000 length=1024 batch_size=8 is_scanned=True "
    "is_rematerialized=True"
)
TEN_BILLION = LARGE.format(8, 64, 8, 4096, 32, 50, 16384)
PROGRAMS = {name: {} for name in (*algorithms.variants(), *usual_names.presets())} | {
    "adasync_sgd": {"waits": 2},  # a loop over the workers that read; without it, each step would write all n models
    "rennala_sgd": {"waits": 2},  # a loop over an unknown number of arrivals
    "sparta_sgd": SELECTS,
    "demo_sgd": SORTS_CHUNKS,
    "demo": SORTS_CHUNKS,
    "sparse_loco": {"waits": 2},
    "easgd": COPIES_ONCE,  # these two mix in every step, and a row is still read when its successor is written
    "d_psgd": COPIES_ONCE,
    TOP_K.format(0.001): SELECTS,
    TOP_K.format(0.01): SELECTS,
    "gossip_sgd --problem cnn": {},
    "local_sgd --problem resnet --problem-set depth=20": COPIES_ONCE | {"kernels": 450},  # 9 MB
    "local_sgd --problem language_model": {"share": 1.4},  # 0.6 MB
    "local_sgd --num-seeds 4": {},
    "k_async_sgd --num-seeds 4": {},
    LARGE.format(2, 8, 4, 2048, 16, 20, 8192): ON_A_MESH | {"memory": 8.5e9},
    TEN_BILLION: ON_A_MESH | {"memory": 36.5e9},
}
"""{variant and flags: limits that differ from `LIMITS`}.

These were set just above measured values. They guard against regressions, and do not show that a target was met.
"""
TYPICAL = (
    *("local_sgd", "outer_optimizer_sgd", "asynchronous_sgd", "k_async_sgd", TOP_K.format(0.01)),
    *("gossip_sgd --problem cnn", "local_sgd --num-seeds 4", TEN_BILLION),
)


@pytest.fixture(autouse=True)
def compiled_again():
    """XLA writes no dump for a program from the cache."""
    jax.config.update("jax_enable_compilation_cache", False)
    jax.clear_caches()


def exceeded(command):
    counts, text = gpu_counts.of_train(command)
    print(f"{command}: {gpu_counts.as_text(counts)}")
    assert counts["kernels"] >= 20
    assert " f64[" not in text
    return {name: counts[name] for name, limit in (LIMITS | PROGRAMS[command]).items() if counts[name] > limit}


@pytest.mark.parametrize("command", PROGRAMS, ids=lambda command: "typical: " * (command in TYPICAL) + command[:70])
def test_a_step_is_within_its_limits(command, capfd):
    assert exceeded(command) == {}
    printed = capfd.readouterr()
    print(printed.out, end="")
    assert "involuntary full remat" not in printed.err.lower()


@pytest.mark.parametrize(
    ("command", "planted", "count"),
    [
        ("local_sgd", (stacked, "if_due", lambda *given, **_: lax.cond(*given)), "share"),
        ("asynchronous_sgd", (products, "prevent_merging", lambda *factors: factors), "share"),
        (TOP_K.format(0.001), (platforms, "is_gpu", lambda: False), "sorted"),
        (TOP_K.format(0.01), (platforms, "is_gpu", lambda: False), "waits"),
    ],
)
def test_the_form_for_a_cpu_is_noticed(command, planted, count, monkeypatch):
    monkeypatch.setattr(*planted)
    assert count in exceeded(command)


def test_the_counts_of_a_known_program():
    def loop(x, number):
        return lax.fori_loop(0, number, lambda _, x: jnp.sin(jnp.sort(x)), x)

    given = [np.zeros((3, 100), np.float32)], [np.int32(0)], None
    counts, _ = gpu_counts.counted(lambda options: gpu_compiler.compile_for("H100", loop, *given, options))
    assert (counts["waits"], counts["sorted"], counts["copied"]) == (1, 300, 0)


@pytest.mark.parametrize("flags", ["", "--num-seeds 4", "--num-devices 4 --devices-per-worker 2"])
def test_a_dry_run_reports_the_memory_of_the_compiler(flags, tmp_path, capsys):
    command, file = f"local_sgd {flags} {gpu_counts.MLP}", tmp_path / "needs.json"
    assert exit_status("train", "--algorithm", *command.split(), "--dry-run", "--json", str(file)) == 0
    assert dry_run.FOR_GPU.format("H100") in " ".join(capsys.readouterr().out.split())
    record = json.loads(file.read_text("utf-8"))
    start = (record["programs"][0]["on_mesh"] or {}).get("start_bytes", 0)
    assert record["compiler"] == "gpu"
    assert record["memory_bytes"] - start == pytest.approx(gpu_counts.of_train(command)[0]["memory"], rel=0.01)


@pytest.mark.parametrize(("accelerator", "compiler"), [("a100", "gpu"), ("h200", "gpu"), ("tpu-v5e", None)])
def test_a_sweep_is_compiled_for_each_gpu(accelerator, compiler, tmp_path):
    words = f"sweep --algorithm local_sgd --problem logistic --over step_size=0.1,0.2 --accelerator {accelerator}"
    assert exit_status(*words.split(), "--dry-run", "--json", str(tmp_path / "needs.json")) == 0
    assert json.loads((tmp_path / "needs.json").read_text("utf-8"))["compiler"] == compiler


def test_a_dry_run_continues_if_the_compiler_refuses_a_program(monkeypatch):
    def work():
        sgd = algorithms.synchronous_sgd.build(oracles.from_loss(lambda x, y: jnp.sum((x - y) ** 2)), num_workers=2)
        run.run(sgd, jnp.ones(3), jnp.ones((2, 3)), num_steps=5, key=jax.random.key(0))

    monkeypatch.setitem(gpu_compiler.xla.WITHOUT_A_GPU, "xla_option_of_another_version", True)
    monkeypatch.setattr(gpu_compiler.xla, "known_options", dict)  # or the option would not reach the compiler
    with pytest.warns(RuntimeWarning, match="continues without the GPU's compiler"):
        record, status = dry_run.report(work, name="it", accelerator="h100")
    assert (record["compiler"], status) == (None, 0)
