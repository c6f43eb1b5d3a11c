"""`run.footprint` reads memory and traffic from the loop that `run.run` compiles."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from marks import slow_except

from elastic_jax import devices, metrics, oracles, run
from elastic_jax.algorithms import local_sgd
from elastic_jax.run import _footprint, _loop, _program

SIDE = 128
SIZE = 4 * SIDE * SIDE
PARAMS = {"weight": jax.ShapeDtypeStruct((SIDE, SIDE), jnp.float32)}


def loss(params, batch):
    return jnp.mean(jnp.tanh(batch @ params["weight"]) ** 2)


def local(mesh, num_workers=4, **more):
    return local_sgd.build(oracles.from_loss(loss, mesh=mesh), num_workers=num_workers, **more)


def batches(num_workers=4, side=SIDE):
    return jax.ShapeDtypeStruct((num_workers, 2, side), jnp.float32)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("num_devices", "devices_per_worker", "side"),
    [(None, 1, SIDE), (None, 1, 4), (4, 1, SIDE), pytest.param(4, 2, SIDE, marks=pytest.mark.ci), (4, 2, 4)],
)
def test_it_is_the_loop_that_a_run_compiles(num_devices, devices_per_worker, side, monkeypatch):
    """Small states are not checked at every step, and the second metric of large ones is measured separately."""
    mesh = num_devices and devices.make_mesh(num_devices, devices_per_worker=devices_per_worker)
    measured = {"loss": metrics.loss(1), "apart": metrics.consensus_distance_sq(10), "bits": metrics.total_bits(5)}
    given = local(mesh), {"weight": np.ones((side, side), np.float32)}, np.ones((4, 2, side), np.float32)
    advance, texts = _loop.Loop._advance, []

    def recording(self, lane, end):
        if not texts:
            texts.append(_program.compiled(self.program).lower(*self._arguments(lane, end)).compile().as_text())
        return advance(self, lane, end)

    monkeypatch.setattr(_loop.Loop, "_advance", recording)
    run.run(*given, num_steps=2, key=jax.random.key(1), mesh=mesh, metrics=measured, progress=False)
    jax.clear_caches()
    texts.append(_footprint.compile_loop(*given, mesh=mesh, metrics=measured).as_text())
    of_run, of_shapes = (re.findall(r"^ +(?:ROOT )?%.*?(?=, metadata|$)", text, re.MULTILINE) for text in texts)
    assert len(of_run) > 100
    assert of_run == of_shapes


@pytest.mark.parametrize(("devices_per_worker", "rows", "average"), [(1, 1, 2 * 3 / 4), (2, 2 / 2, 2 * 1 / 2 / 2)])
def test_local_sgd_has_its_known_footprint(devices_per_worker, rows, average):
    """Parameters and momentum are split, and the parameters are averaged now and then."""
    mesh = devices.make_mesh(4, devices_per_worker=devices_per_worker)
    found = run.footprint(local(mesh, optimizer=optax.sgd(0.1, momentum=0.9)), PARAMS, batches(), mesh=mesh)
    assert found.state == 4 + 2 * rows * SIZE
    assert found.state + rows * SIZE / 2 < found.memory < 4 * found.state
    assert found.between_workers - found.between_workers_always == average * SIZE
    assert found.between_workers_always < 100
    assert (found.within_worker > 0) == (devices_per_worker > 1)


@pytest.mark.slow
def test_a_measurement_counts_only_in_the_steps_in_which_it_is_due():
    mesh = devices.make_mesh(4)
    rare, always = (
        run.footprint(local(mesh), PARAMS, batches(), mesh=mesh, metrics={"a": metrics.consensus_distance_sq(every)})
        for every in (10, 1)
    )
    assert rare.between_workers_always < 100
    assert always.between_workers_always >= 1.5 * SIZE
    assert rare.between_workers >= 3 * SIZE


@pytest.mark.slow
def test_nothing_is_allocated():
    """The state would have 1.1 TB, in a leaf whose entries cannot be counted in 32 bits."""
    params = {"weight": jax.ShapeDtypeStruct((2**18, 2**18), jnp.float32)}
    found = run.footprint(local(None), params, batches(side=2**18))
    assert found.memory > found.state == 4 + 2**40
    assert found[2:] == (0, 0, 0, 0)


@pytest.mark.slow
def test_it_prints_as_a_table():
    assert str(run.Footprint(5_400_000_000, 8_200_000_000, 1_070_000_000, 12, 0)).splitlines() == [
        "On each device:",
        "  state                                         5.4 GB",
        "  memory in all                                 8.2 GB",
        "  received from other workers, busiest step    1.07 GB",
        "  received from other workers, every step     12 bytes",
        "  received within its worker, busiest step     0 bytes",
        "  received within its worker, every step       0 bytes",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"algorithm": local_sgd}, "^algorithm"),
        ({"params": {"weight": jax.ShapeDtypeStruct((2,), jnp.int32)}}, r"^params\['weight'\].*floating-point"),
        ({"params": "weights.npz"}, "^params"),
        ({"data": iter([batches()])}, "pass one"),
        ({"data": batches(2)}, "^data.* is for 2 workers"),
        ({"mesh": 4}, "^mesh"),
        ({"metrics": {"loss": metrics.loss}}, r"^metrics\['loss'\]"),
    ],
)
def test_a_wrong_argument_is_named(changed, message):
    with pytest.raises((TypeError, ValueError), match=message):
        run.footprint(**{"algorithm": local(None), "params": PARAMS, "data": batches(), **changed})


@pytest.mark.slow
def test_workers_must_divide_over_the_mesh():
    with pytest.raises(ValueError, match="num_workers = 3 cannot be split"):
        run.footprint(local(None, 3), PARAMS, batches(3), mesh=devices.make_mesh(2))


@pytest.mark.parametrize("way", slow_except(["array", "numpy", "in jit", "twice", "reference"], "in jit"))
def test_weights_that_a_loss_closes_over_count_once(way):
    def memory(num_rows):
        frozen = np.random.default_rng(0).standard_normal((num_rows, SIDE), np.float32)
        frozen = {"numpy": np.asarray, "reference": lambda array: jax.new_ref(jnp.asarray(array))}.get(
            way, jnp.asarray
        )(frozen)

        def embed(batch):
            table = frozen[...] if way == "reference" else frozen
            return jnp.take(table, batch[:, 0].astype(int), axis=0)

        def embedded_loss(params, batch):
            inputs = jax.jit(embed)(batch) if way in ("in jit", "twice") else embed(batch)
            return loss(params, inputs + embed(batch) if way == "twice" else inputs)

        return run.footprint(local_sgd.build(oracles.from_loss(embedded_loss), num_workers=4), PARAMS, batches()).memory

    assert memory(11 * SIDE) - memory(SIDE) == pytest.approx(10 * SIZE, rel=0.01)
