"""Models whose workers span several devices: their start, evaluation and micro-batches, up to ten billion parameters.

As a script, this file prints the bytes of one device for DiLoCo, from programs that are compiled and never run:

    python tests/devices/test_shared_models.py SIZE NUM_WORKERS NUM_DEVICES [TOP_K]

With TOP_K, workers send that many entries of each chunk in two bits, with error feedback, as in SparseLoCo.
"""

import json
import os
import re
import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from large_models_page import PAGE, printed

from elastic_jax import compressors, data, devices, metrics, oracles, run, stacked
from elastic_jax._core import limits
from elastic_jax.algorithms import outer_optimizer_sgd
from elastic_jax.problems import language_model, sequences, supervised

pytestmark = pytest.mark.slow


def measure(size, num_workers, num_devices, top_k=None):
    """Return the footprint with AdamW in float32 and 8 x 1,024 tokens a worker, and the memory of `problem.init`."""
    devices.request_cpu_devices(num_devices)
    mesh = devices.make_mesh(num_devices, devices_per_worker=num_devices // num_workers)
    problem = language_model.build(
        num_workers=num_workers,
        dataset=data.from_tokens(np.arange(2**20) % 32_000, num_tokens=32_000, length=1024),
        batch_size=8,
        mesh=mesh,
        is_rematerialized=True,
        is_scanned=True,
        **language_model.SIZES[size],
    )
    params = jax.eval_shape(problem.init, jax.random.key(0))
    given = {"num_workers": num_workers, "optimizer": optax.adamw(1e-4)}
    if top_k is not None:
        given |= {"compressor": compressors.chunk_top_k(top_k, values=compressors.four_means()), "error_feedback": 0.95}
    algorithm = outer_optimizer_sgd.build(problem.oracle, **given)
    measured = {"loss": metrics.loss(1), "test": metrics.evaluate(problem, 100)}
    found = run.footprint(algorithm, params, problem.data, mesh=mesh, metrics=measured)
    start = jax.jit(problem.init).lower(jax.random.key(0)).compile().memory_analysis()
    return found._asdict() | {
        "num_parameters": stacked.num_elements(params),
        "start": start.output_size_in_bytes + start.temp_size_in_bytes,
    }


def measure_apart(*given):
    command = [sys.executable, __file__, *map(str, given)]
    # the level is that of the machine code, which does not change the buffers
    own = os.environ | {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": "--xla_backend_optimization_level=0"}
    own["PYTHONPATH"] = os.pathsep.join(sys.path)  # for the helpers of the tests
    return json.loads(subprocess.run(command, env=own, stdout=subprocess.PIPE, text=True, check=True).stdout)


@pytest.mark.parametrize(
    ("size", "billions", "num_workers", "num_devices", "most"), [("1b", 1.07, 2, 8, 9e9), ("10b", 10.2, 8, 64, 40e9)]
)
def test_billions_of_parameters_fit_on_their_devices(size, billions, num_workers, num_devices, most):
    found = measure_apart(size, num_workers, num_devices)
    share = 4 * found["num_parameters"] * num_workers / num_devices
    assert found["num_parameters"] == pytest.approx(billions * 1e9, rel=0.005)
    assert 5 * share <= found["state"] < found["memory"] <= most
    assert share <= found["start"] < 1.25 * share
    assert found["between_workers"] <= 2 * 2 * share  # the average of a round, and that of the evaluation


def test_ten_billion_parameters_fit_with_the_chunks_of_sparse_loco():
    """Outer momentum is kept too, which the preset does without. One whole message would take 41 GB."""
    found = measure_apart("10b", 8, 64, 64)
    assert 6 * 4 * found["num_parameters"] / 8 <= found["state"] < found["memory"] <= 60e9


@pytest.fixture
def mesh():
    return devices.make_mesh(4, devices_per_worker=2)


def is_placed(tree, mesh):
    pairs = zip(jax.tree.leaves(tree), jax.tree.leaves(devices.shardings(tree, mesh)), strict=True)
    return all(leaf.sharding.is_equivalent_to(sharding, leaf.ndim) for leaf, sharding in pairs)


def small_model(**given):
    dataset = sequences.chain(length=4, num_train=32, num_test=10)
    return language_model.build(num_workers=2, dataset=dataset, batch_size=8, num_layers=2, is_scanned=True, **given)


def test_the_language_model_is_the_same_on_two_axes(mesh, key):
    """It starts split, and has the same values, gradients of micro-batches and evaluation as on one device."""

    def results(problem, place=lambda data: data):
        params, shards = problem.init(key), place(problem.data)
        rows = jax.random.split(key, 2), stacked.broadcast(params, 2), shards, np.arange(2)
        return params, jax.jit(problem.oracle)(*rows), problem.evaluate(params), problem.objective(params, shards)

    shared = small_model(mesh=mesh, is_rematerialized=True, num_microbatches=2)
    found = results(shared, lambda data: devices.place_data(data, mesh))
    assert is_placed(found[0], mesh)
    assert not found[0]["layers"]["dense_in"]["kernel"].is_fully_replicated
    assert shared.init.keywords["module"].is_scanned
    chex.assert_trees_all_close(*jax.device_get((found, results(small_model()))), rtol=0, atol=1e-5)


def own_problem(init, mesh, apply=lambda params, batch: batch @ params):
    def loss(params, batch):
        return jnp.mean(apply(params, batch) ** 2)

    return supervised.build(
        init=init, loss=loss, examples=np.ones((8, 64), np.float32), num_workers=2, batch_size=2, mesh=mesh
    )


def test_a_users_model_starts_split_and_is_measured_whatever_its_boxes_name(mesh, key):
    layer = nn.Dense(8, use_bias=False, kernel_init=nn.with_partitioning(nn.initializers.ones, (None, "tensor")))
    problem = own_problem(lambda key: layer.init(key, np.ones((1, 64), np.float32)), mesh, layer.apply)
    params = problem.init(key)
    assert jax.tree.leaves(params)[0].sharding.shard_shape((64, 8)) == (64, 4)
    assert problem.objective(params, devices.place_data(problem.data, mesh)) == 64**2


def test_a_start_has_the_same_bits_under_every_layout(mesh, key, monkeypatch):
    """Run folders know their start by a checksum. XLA would merge the two factors of this one."""

    def init(key):
        return 0.1 * jax.random.normal(key, (64, 64), jnp.float32) / 3

    np.testing.assert_array_equal(own_problem(init, mesh).init(key), init(key))
    monkeypatch.setattr(limits, "ALWAYS_FITS", 0)
    large = own_problem(jax.jit(init), mesh).init(key)
    assert is_placed(large, mesh)
    np.testing.assert_array_equal(large, jax.jit(init)(key))


def test_weights_from_elsewhere_stay_out_of_programs(mesh, key):
    pretrained = np.ones((64, 2**15), np.float32)
    assert own_problem(lambda _: pretrained, mesh).init(key) is pretrained
    by_numpy = own_problem(lambda key: np.full((64, 64), float(jax.random.uniform(key)), np.float32), mesh)
    assert isinstance(by_numpy.init(key), np.ndarray)


def test_only_a_share_of_the_parameters_must_fit_on_a_device(mesh, key, monkeypatch):
    monkeypatch.setattr(limits, "ALWAYS_FITS", 0)
    need = stacked.num_bytes(jax.eval_shape(small_model().init, key))
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory(0.6 * need, "of this test"))
    with pytest.raises(ValueError, match=r"memory.* the parameters"):
        small_model().init(key)
    assert is_placed(small_model(mesh=mesh).init(key), mesh)
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory(0.4 * need, "of this test"))
    with pytest.raises(ValueError, match=r"devices_per_worker = 2: .*memory.*share"):
        small_model(mesh=mesh).init(key)


@pytest.mark.parametrize(("devices_per_worker", "k"), [(4, 1), (2, 2)])
def test_micro_batches_and_their_sum_stay_split(devices_per_worker, k, key):
    """No device receives another's examples, or holds a whole part or a whole gradient."""

    def loss(params, batch):
        return jnp.mean(jnp.tanh(batch)) * jnp.sum(params**2)

    mesh = devices.make_mesh(4, devices_per_worker=devices_per_worker)
    oracle = oracles.from_loss(loss, num_microbatches=3, mesh=mesh)
    rows = jax.random.split(key, k), np.ones((k, 640, 16)), devices.place_data(np.ones((k, 24, 7)), mesh), np.arange(k)
    text = jax.jit(oracle).lower(*rows).compile().as_text()
    loop = text[: text.index("\nENTRY")]
    assert not any(kind in text for kind in ("all-to-all", "all-gather", "collective-permute"))
    assert f"f64[3,{8 // devices_per_worker},7]" in loop
    assert f"f64[{640 // devices_per_worker},16]" in loop
    assert "f64[640,16]" not in loop


# The script on the page about large models runs unchanged; `make test-gpu-compiler` checks its table.


@pytest.mark.ci
def test_the_small_model_reaches_the_same_loss_on_one_device_and_on_four():
    one, four = (float(printed(flags).split()[-1]) for flags in re.findall(r"python diloco.py (.*)", PAGE))
    assert one == pytest.approx(four, rel=1e-5)


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1], *map(int, sys.argv[2:]))))
