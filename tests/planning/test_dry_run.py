"""A dry run executes no expensive program, records all of them, and has no lasting effect."""

import json

import documented
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from commands import exit_status
from wording import says

from elastic_jax import costs, data, devices, dry_run, metrics, run, stacked
from elastic_jax.algorithms import local_sgd
from elastic_jax.problems import language_model, logistic, mlp

pytestmark = pytest.mark.slow


GPU, TPU = costs.ACCELERATORS["h100"], costs.ACCELERATORS["tpu-v5e"]


@jax.jit
def dear(x):
    return x @ x


@jax.jit
def cheap(x):
    return x + 1


def test_an_expensive_program_is_recorded_and_returns_ones():
    x = jnp.zeros((1024, 1024))
    before = cheap(jnp.zeros(3))
    with dry_run.recording(GPU) as programs:
        np.testing.assert_array_equal(cheap(jnp.zeros(3)), before)
        np.testing.assert_array_equal(dear(x), np.ones_like(x))
        dear(x)
    assert [each.name for each in programs] == ["dear", "dear"]
    assert programs[0].cost.flops == 2 * 1024**3
    assert programs[0].memory == 2 * x.nbytes
    np.testing.assert_array_equal(dear(x), x)


def test_programs_that_later_code_depends_on_can_be_computed():
    x = jnp.zeros((1024, 1024))
    with dry_run.recording(GPU) as programs:
        with dry_run.computing():
            with dry_run.computing():  # its end does not end the outer one
                pass
            np.testing.assert_array_equal(dear(x), x)
        assert programs == []
        np.testing.assert_array_equal(dear(x), np.ones_like(x))
    with dry_run.computing():  # has no effect outside of a dry run
        np.testing.assert_array_equal(dear(x), x)


def test_the_optimum_of_a_problem_is_computed_even_if_that_is_not_cheap(monkeypatch):
    expected = logistic.build(num_workers=2).constants.optimal_value
    monkeypatch.setattr(dry_run, "CHEAP", 1e4)
    with dry_run.recording(GPU):
        assert logistic.build(num_workers=2).constants.optimal_value == pytest.approx(expected)


def test_a_cheap_program_is_estimated_again_if_its_loop_may_be_longer():
    @jax.jit
    def many(x, n):
        return jax.lax.fori_loop(0, n, lambda _, x: x @ x, x)

    with dry_run.recording(GPU) as programs:
        np.testing.assert_array_equal(many(jnp.zeros((64, 64)), 2), np.zeros((64, 64)))
        assert programs == []
        np.testing.assert_array_equal(many(jnp.zeros((64, 64)), 1000), np.ones((64, 64)))
    assert programs[0].cost.flops == pytest.approx(1000 * 2 * 64**3, rel=1e-3)


@pytest.mark.parametrize("seeds", [None, 3])
def test_a_run_takes_no_step_and_returns_results_of_the_right_shapes(seeds):
    problem = mlp.build(num_workers=4, dataset=data.load("digits"))
    algorithm = local_sgd.build(problem.oracle, num_workers=4, step_size=0.1, period=2)

    def train():
        return run.run(
            algorithm,
            problem.init(jax.random.key(0)),
            problem.data,
            num_steps=5,
            key=jax.random.key(1),
            seeds=seeds,
            metrics={"loss": metrics.loss(2), "evaluate": metrics.evaluate(problem, 4)},
            progress=False,
        )

    real = train()
    with dry_run.recording(GPU) as programs:
        planned = train()
    (program,) = programs
    assert (program.name, program.num_steps) == ("local_sgd", 5)
    for name, (steps, values) in real.history.items():
        np.testing.assert_array_equal(planned.history[name][0], steps)
        assert jax.tree.map(np.shape, planned.history[name][1]) == jax.tree.map(np.shape, values)
    assert jax.tree.map(np.shape, planned.params) == jax.tree.map(np.shape, real.params)
    assert jax.tree.map(np.shape, planned.state) == jax.tree.map(np.shape, real.state)
    one_gradient = jax.make_jaxpr(lambda *args: problem.oracle(*args))(
        jax.random.split(jax.random.key(0), 4),
        jax.tree.map(lambda leaf: jnp.stack([leaf] * 4), problem.init(jax.random.key(0))),
        problem.data,
        jnp.arange(4),
    )
    expected = 5 * (seeds or 1) * costs.of(one_gradient).flops
    assert expected <= program.cost.flops <= 2 * expected


@pytest.mark.usefixtures("as_users_run")
@pytest.mark.parametrize("has_shapes", [False, True], ids=["init", "shapes"])
def test_on_a_mesh_the_memory_is_that_of_a_device_and_nothing_large_is_allocated(has_shapes):
    mesh, key = devices.make_mesh(4, devices_per_worker=4), jax.random.key(0)
    sizes = {"width": 2048, "hidden_width": 8192, "num_layers": 6, "is_scanned": True}
    problem = language_model.build(num_workers=2, batch_size=4, mesh=mesh, **sizes)
    algorithm = local_sgd.build(problem.oracle, num_workers=2)
    with dry_run.recording(GPU) as programs:
        params = jax.eval_shape(problem.init, key) if has_shapes else problem.init(key)
        result = run.run(algorithm, params, problem.data, num_steps=5, key=key, mesh=mesh)
        problem.evaluate(result.params)
        footprint = run.footprint(algorithm, params, problem.data, mesh=mesh)
    assert all(map(dry_run.is_unallocated, jax.tree.leaves(result.params)))
    (planned,) = (each for each in programs if each.on_mesh)
    whole = stacked.num_bytes(params)
    assert planned.on_mesh.state_bytes == pytest.approx(2 * whole / 4, rel=1e-3)
    assert planned.memory == footprint.memory
    assert dry_run.needs([planned], GPU)[0].memory_bytes == pytest.approx(footprint.memory + whole / 4, rel=1e-3)
    assert planned.on_mesh.within_worker_bytes == footprint.within_worker > 0
    assert len(programs) == 3 - has_shapes
    assert all(each.memory < whole for each in programs if each is not planned)
    assert planned.seconds(GPU) < planned.cost.seconds(GPU)


def test_an_unsupported_operation_is_noticed():
    with pytest.raises(Exception, match=r"platform|lowering|supported"), dry_run.recording(TPU):
        jax.jit(lambda x: (x @ x, jnp.linalg.eig(x)[0]))(jnp.ones((1024, 1024)))


def dry_run_of(tmp_path, name, size, *flags):
    file = tmp_path / "needs.json"
    status = exit_status("reproduce", name, "--size", size, "--dry-run", "--json", file, *flags)
    return json.loads(file.read_text()), status


def test_a_dry_run_of_an_experiment(tmp_path, capsys):
    record, status = dry_run_of(tmp_path, "families_on_digits", "smoke", "--accelerator", "tpu-v5e")
    assert not status
    assert documented.lacking("reproduce --dry-run", record) == []
    assert {"synchronous_sgd", "local_sgd", "gossip_sgd"} <= {need["name"] for need in record["programs"]}
    assert record["hours"] > 0
    assert "on one TPU v5e" in capsys.readouterr().out


def test_a_dry_run_of_an_experiment_on_a_mesh(tmp_path, monkeypatch):
    """Its networks are so small that they would stay on one device."""
    monkeypatch.setattr("elastic_jax.run._launch.SMALL_STATE_BYTES", 0)
    record, _ = dry_run_of(tmp_path, "families_on_digits", "smoke", "--num-devices", 4, "--devices-per-worker", 2)
    (need,) = (need for need in record["programs"] if need["name"] == "local_sgd")
    assert (need["on_mesh"]["num_devices"], need["on_mesh"]["devices_per_worker"]) == (4, 2)
    assert need["on_mesh"]["between_workers_bytes"] > need["on_mesh"]["between_workers_always_bytes"]


def test_the_help_names_every_accelerator(capsys):
    exit_status("reproduce", "--help")
    assert {*costs.ACCELERATORS} <= {*capsys.readouterr().out.replace(",", " ").split()}


def test_a_program_that_does_not_fit_is_reported(tmp_path, capsys, monkeypatch):
    small = costs.ACCELERATORS["h100"]._replace(memory=1e5)
    monkeypatch.setitem(costs.ACCELERATORS, "h100", small)
    assert dry_run_of(tmp_path, "families_on_digits", "smoke")[1] == 1
    assert says(capsys.readouterr().out, "needs more … 0 GB")


@pytest.mark.parametrize(
    "name",
    [
        "families_on_digits",
        pytest.param("elastic_constants_in_training", marks=pytest.mark.realdata),
    ],
)
def test_the_size_for_an_accelerator_fits_into_one(tmp_path, name):
    record, status = dry_run_of(tmp_path, name, "paper")
    assert not status
    assert record["is_complete"]
    assert 0 < record["hours"] < 24
