"""A device never holds much more than its share of the state: at the start, when a run resumes, and at its end.

As a script, this file prints the resident memory of runs with checkpoints.
"""

import contextlib
import functools
import inspect
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, clocks, devices, metrics, oracles, run, stacked
from elastic_jax._core import arrays, limits
from elastic_jax.algorithms import local_sgd, outer_optimizer_sgd
from elastic_jax.run import _first_lanes, _launch, _loop, _outcome, _program
from elastic_jax.run._storage import checkpointing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_users_run")]
NUM_WORKERS = 4
PARAMS = [np.full((256, 256), 0.01, np.float32) for _ in range(2)]
DATA = np.ones((NUM_WORKERS, 2, 256), np.float32)
MESHES = {"no mesh": None, "4 x 1": 1, "2 x 2": 2}
AVERAGE = metrics.Metric(
    metrics.Running(
        start=lambda _, params: params,
        update=lambda total, moment: stacked.add(total, moment.params),
        read=stacked.norm_sq,
    ),
    every=1,
)


def loss(params, batch):
    for matrix in params:
        batch = batch + jnp.tanh(batch @ matrix)
    return jnp.mean(batch**2)


def mesh_of(name):
    return MESHES[name] and devices.make_mesh(4, devices_per_worker=MESHES[name])


def build(mesh, step_size=1e-3):
    oracle = oracles.from_loss(loss, mesh=mesh)
    return outer_optimizer_sgd.build(oracle, num_workers=NUM_WORKERS, optimizer=optax.adamw(step_size))


algorithm_on = functools.cache(build)


def train(mesh, params=PARAMS, **given):
    return run.run(algorithm_on(mesh), params, DATA, key=jax.random.key(0), mesh=mesh, progress=False, **given)


def fullest(leaves):
    """Return the bytes of large arrays on the fullest device; memory that several share is counted once."""
    pieces = {
        (shard.device, shard.data.unsafe_buffer_pointer()): shard.data.nbytes
        for leaf in leaves
        if not leaf.is_deleted() and leaf.size > 4096
        for shard in leaf.addressable_shards
    }
    held = Counter()
    for (device, _), size in pieces.items():
        held[device] += size
    return max(held.values(), default=0)


@contextlib.contextmanager
def watching():
    """Yield a list that gets the bytes of new arrays on the fullest device whenever a function of a run returns."""
    files = {module.__file__ for module in (checkpointing, _launch, _loop, devices)}
    old = jax.live_arrays()
    old += [shard.data for leaf in old if not leaf.is_deleted() for shard in leaf.addressable_shards]
    known, peaks = set(map(id, old)), []

    def observe(frame, event, _):
        if event == "return" and frame.f_code.co_filename in files and frame.f_code.co_name[0] != "<":
            peaks.append(fullest(leaf for leaf in jax.live_arrays() if id(leaf) not in known))

    sys.setprofile(observe)
    try:
        yield peaks
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize(
    ("name", "seeds"),
    [
        pytest.param("2 x 2", None, marks=pytest.mark.ci),
        ("no mesh", None),
        ("4 x 1", None),
        ("no mesh", 2),
        ("2 x 2", 2),
    ],
)
def test_a_run_starts_resumes_and_ends_with_its_share(name, seeds, tmp_path, monkeypatch):
    mesh = mesh_of(name)
    for num_steps in (1, 2):
        with watching() as peaks:
            result = train(mesh, num_steps=num_steps, run_dir=tmp_path, seeds=seeds)
        share = fullest(jax.tree.leaves(result.state))
        assert share <= max(peaks) <= 1.5 * share
        assert share == (seeds or 1) * {"no mesh": 14, "4 x 1": 5, "2 x 2": 4}[name] * stacked.num_bytes(PARAMS)
    with monkeypatch.context() as patch:  # a resumed run does not even create a first state
        patch.setattr(_first_lanes, "_place_params", pytest.fail)
        found = train(mesh, num_steps=3, run_dir=tmp_path, seeds=seeds)
    np.testing.assert_equal(*devices.gather([found.state, train(mesh, num_steps=3, seeds=seeds).state]))


def test_what_a_metric_carries_is_split_like_the_parameters():
    with watching() as peaks:
        train(mesh_of("2 x 2"), num_steps=1, metrics={"average": AVERAGE})
    buffer = 4 * (_program.MAX_ROWS + 1)
    assert max(peaks) <= (4 + 0.5 + 0.5) * stacked.num_bytes(PARAMS) + buffer  # the state, the metric and the result


def test_a_sweep_holds_the_states_of_one_program():
    mesh = mesh_of("2 x 2")
    over = {"period": [1, 2], "step_size": [1e-3, 1e-2]}

    def local(**point):
        return local_sgd.build(oracles.from_loss(loss, mesh=mesh), num_workers=NUM_WORKERS, **point)

    with watching() as peaks:
        run.sweep(local, PARAMS, DATA, over=over, num_steps=1, key=jax.random.key(0), mesh=mesh, progress=False)
    assert max(peaks) <= 2 * 2 * stacked.num_bytes(PARAMS)  # two runs of 1 P each, before and after they are stacked


@pytest.mark.parametrize("name", ["no mesh", "2 x 2"])
def test_parameters_that_are_in_place_are_neither_copied_nor_donated(name, monkeypatch):
    mesh = mesh_of(name)
    params = devices.place(PARAMS, mesh) if mesh else jax.device_put(PARAMS)
    expected = train(mesh, num_steps=1)
    monkeypatch.setattr(devices, "place", pytest.fail)
    with watching() as peaks:
        found = train(mesh, params, num_steps=1)
    assert max(peaks) <= fullest(jax.tree.leaves((found.state, found.params)))
    np.testing.assert_equal(devices.gather((params, found.params)), devices.gather((PARAMS, expected.params)))


def test_parameters_may_be_split_over_another_mesh():
    other = jax.NamedSharding(jax.make_mesh((4,), ("x",)), jax.P(None, "x"))
    found, expected = (train(mesh_of("2 x 2"), each, num_steps=1) for each in (jax.device_put(PARAMS, other), PARAMS))
    np.testing.assert_equal(devices.gather(found.state), devices.gather(expected.state))


@pytest.mark.optimized
@pytest.mark.parametrize("name", algorithms.variants())
def test_a_large_state_starts_with_the_bits_of_a_small_one(name, monkeypatch):
    """The one comes from a compiled program, the other from single operations."""
    variant = algorithms.variant(name)
    parts = {"clock": clocks.gamma(2.0)} if "clock" in inspect.signature(variant.build).parameters else {}
    algorithm = variant.build(oracles.from_loss(loss), num_workers=NUM_WORKERS, **parts)
    monkeypatch.setattr(_outcome, "final_params_warnings", lambda *_, **__: ())
    monkeypatch.setattr(
        _launch, "execute", lambda loop, *_: SimpleNamespace(state=devices.gather(loop.cores()), num_steps=0)
    )
    params, found = [np.linspace(-1, 1, 9, dtype=np.float32).reshape(3, 3)], []
    for size in (arrays.SMALL_BYTES, 0):
        monkeypatch.setattr(arrays, "SMALL_BYTES", size)
        found.append(run.run(algorithm, params, DATA[..., :3], num_steps=1, key=jax.random.key(0)).state)
    np.testing.assert_equal(*found)


@pytest.mark.parametrize(("name", "share"), [("4 x 1", 5 + 1), ("2 x 2", 4 + 1)])
def test_a_run_is_refused_by_the_share_of_a_device(name, share, monkeypatch):
    """Shares are of the state and the gradients, in sets of parameters."""
    monkeypatch.setattr(limits, "ALWAYS_FITS", 0)
    monkeypatch.setattr(_outcome, "final_params_warnings", lambda *_, **__: ())
    monkeypatch.setattr(_launch, "execute", lambda *_: SimpleNamespace(state=(), num_steps=0))
    size = stacked.num_bytes(PARAMS)
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory((share + 0.1) * size, "of this test"))
    train(mesh_of(name), num_steps=1)
    monkeypatch.setattr(limits, "device_memory", lambda: limits.Memory((share - 0.1) * size, "of this test"))
    with pytest.raises(ValueError, match=r"memory.*state.*gradients"):
        train(mesh_of(name), num_steps=1)


class Grown(NamedTuple):
    old: jax.Array
    new: jax.Array


ADDED = {"new": lambda state: state.new + state.old}


def test_only_a_checkpoint_that_lacks_a_field_needs_the_first_state(tmp_path):
    with checkpointing.Checkpoints(tmp_path) as checkpoints:
        checkpoints.save(1, {"old": jnp.ones(2)})
        shape = jax.ShapeDtypeStruct((2,), jnp.float32)
        _, same = checkpoints.restore(checkpointing.Deferred({"old": shape}, pytest.fail))
        first = Grown(jnp.zeros(2), jnp.full(2, 5.0))
        _, grown = checkpoints.restore(checkpointing.Deferred(Grown(shape, shape), lambda: first))
    assert not same["old"].committed
    assert [leaf.tolist() for leaf in (same["old"], *grown)] == [[1, 1], [1, 1], [6, 6]]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_resident_memory_with_checkpoints_stays_near_that_of_state_and_gradients(tmp_path):
    # with a fixed threshold the C library returns freed arrays at once
    env = os.environ | {"MALLOC_MMAP_THRESHOLD_": "131072", "JAX_PLATFORMS": "cpu"}
    done = subprocess.run([sys.executable, __file__, tmp_path], env=env, capture_output=True, text=True, check=True)
    saved, resumed = map(float, done.stdout.split())
    assert 0.5 < min(saved, resumed) <= max(saved, resumed) < 1.5


def resident(field):
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def print_resident_memory(folder):
    """Print the peaks of a run with checkpoints and of its continuation, over the bytes of state and gradients."""
    import orbax.checkpoint  # noqa: F401  # so that its code is not counted

    draw = np.random.default_rng(0)
    params = [draw.standard_normal((768, 768), np.float32) / 768 for _ in range(8)]
    data = draw.standard_normal((NUM_WORKERS, 2, 768), np.float32)
    algorithm = local_sgd.build(oracles.from_loss(loss), num_workers=NUM_WORKERS, optimizer=optax.adamw(1e-4))
    floor = metrics.promised_state_bytes(algorithm, params) + NUM_WORKERS * stacked.num_bytes(params)
    start = functools.partial(run.run, algorithm, params, data, key=jax.random.key(0), progress=False)
    start(num_steps=1)  # so that the compiler is not counted
    for num_steps in (2, 3):
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = resident("VmRSS")
        start(num_steps=num_steps, run_dir=folder, checkpoint_every=1)
        print((resident("VmHWM") - before) / floor)


if __name__ == "__main__":
    print_resident_memory(sys.argv[1])
