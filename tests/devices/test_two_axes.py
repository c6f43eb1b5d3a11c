"""A worker on several devices takes the same steps as on one, and its arrays are split as the rules say."""

import functools
from types import SimpleNamespace

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import AxisType, Mesh, PartitionSpec
from laws import majority_vote_sgd
from laws.cases import DEFAULTS, OF_VARIANTS, combined, variant_of
from trajectories import FIRST_OF_FAMILIES
from trees import assert_same

from elastic_jax import algorithms, base, clocks, devices, links, members, metrics, oracles, run, schedules
from elastic_jax._core import sparse_matrices
from elastic_jax._metrics import timing
from elastic_jax.algorithms import local_sgd, outer_optimizer_sgd, parameter_server_sgd
from elastic_jax.laws.cases import Case
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.problems import cnn, language_model

pytestmark = pytest.mark.slow


draw = np.random.default_rng(0).standard_normal
PARAMS = {"bias": 0.1 * draw(2), "weight": 0.02 * draw((2, 2048))}
"""Names and first axes as in the laws, since some cases refer to them; the weight is large enough to be split."""
DATA = base.Shards(draw((4, 6, 2048)), np.array([4, 5, 6, 6], np.int32))


def loss(params, batch, key):
    """Not a mean over examples: they are normalised together, and get noise.

    It does not saturate, since DeMo would then step along the signs of rounding errors.
    """
    hidden = (batch + 0.1 * jax.random.uniform(key, batch.shape, batch.dtype)) @ params["weight"].T
    return 0.01 * jnp.mean((jnp.arcsinh(hidden - hidden.mean(0, keepdims=True) + params["bias"][None]) - 0.5) ** 2)


@functools.cache
def mesh_of(groups, size):
    return devices.make_mesh(groups * size, devices_per_worker=size)


def trained(algorithm, params, data, mesh, num_steps=9, **options):
    measured = {"loss": metrics.loss(1), "apart": metrics.consistency_distance_sq(2)}
    options = {"key": quick_key(1), "check": "every_step", "metrics": measured, "progress": False} | options
    return run.run(algorithm, params, data, num_steps=num_steps, mesh=mesh, **options)


def assert_same_destination(found, expected, start, tolerance):
    """The distance between the runs is small against the distance travelled, and so is that between their losses."""
    distance, travelled = (
        np.sqrt(sum(np.sum((np.asarray(a, float) - np.asarray(b, float)) ** 2) for a, b in zip(*pair, strict=True)))
        for pair in (map(jax.tree.leaves, (each, expected.params)) for each in (found.params, start))
    )
    assert 0 < travelled < np.inf
    assert distance <= tolerance * travelled
    np.testing.assert_allclose(found.history["loss"][1], expected.history["loss"][1], rtol=tolerance)


def on(mesh, case):
    oracle = oracles.from_loss(loss, batch_size=4, takes_key=True, mesh=mesh)
    return trained(case.build(oracle), PARAMS, DATA, mesh, num_steps=20)


@functools.lru_cache(maxsize=4)
def on_one_device(case):
    return on(None, case)


def check_on_two_axes(case):
    """Law 8 on a 2 x 2 mesh; no large array is whole."""
    print(case.name)
    split, alone = on(mesh_of(2, 2), case), on_one_device(case)
    assert_same_destination(split, alone, PARAMS, 1e-9)
    np.testing.assert_allclose(split.history["apart"][1], alone.history["apart"][1], rtol=1e-7, atol=1e-25)
    large = [leaf for leaf in jax.tree.leaves(split.state) if leaf.shape[-2:] == (2, 2048)]
    assert large
    assert max(leaf.addressable_shards[0].data.shape[-1] for leaf in large) <= 1024


@functools.cache
def chosen():
    """Return few cases that have every variant and every value of an argument."""
    values = {case: labels for name in OF_VARIANTS for case, labels in combined(name).items()}
    missing, found = set().union(*values.values()), []
    while missing:
        variants = set(map(variant_of, found))
        found.append(max(values, key=lambda case: (len(values[case] & missing), variant_of(case) not in variants)))
        missing -= values[found[-1]]
    variants = set(map(variant_of, found)) - {*FIRST_OF_FAMILIES}
    return {*found, *(case for case in DEFAULTS if case.name not in variants)}


@pytest.mark.parametrize(
    ("variant", "is_chosen"),
    [
        *(
            pytest.param(name, True, id=name, marks=[pytest.mark.ci] * (name in FIRST_OF_FAMILIES))
            for name in OF_VARIANTS
        ),
        *(pytest.param(name, False, id=f"{name}, other cases", marks=pytest.mark.full) for name in OF_VARIANTS),
    ],
)
def test_two_axes_give_the_trajectory_of_one_device(variant, is_chosen):
    cases = [case for case in (OF_VARIANTS[variant][0], *combined(variant)) if (case in chosen()) == is_chosen]
    assert cases or not is_chosen
    for case in cases:
        check_on_two_axes(case)


def test_two_axes_give_it_for_a_users_variant():
    check_on_two_axes(Case("a user's variant", majority_vote_sgd))


@pytest.mark.each_value_once
@pytest.mark.parametrize("variant", FIRST_OF_FAMILIES)
@pytest.mark.parametrize("shape", [(1, 4), (4, 1), (1, 3)], ids=str)
def test_other_meshes_give_it_too(variant, shape):
    """One group; one axis, on which few active workers share all devices; devices that divide nothing."""
    case = OF_VARIANTS[variant][0]
    assert_same_destination(on(mesh_of(*shape), case), on_one_device(case), PARAMS, 1e-9)


def _counted(workers):
    return timing._scatter_to_workers(jnp.ones(5), workers, jnp.zeros(4))


def _begun(workers):
    jobs = schedules.Jobs(jnp.zeros(4, jnp.float32), jnp.zeros(4, jnp.int32))
    return schedules.begin_some(quick_key(0), jobs, clocks.constant(), workers[:3])


def _kept(workers):
    found = SimpleNamespace(kept_slots=workers, next_reads=jnp.arange(5))
    return schedules.keep(
        SimpleNamespace(num_slots=4, num_awaited=1), found, 0, jnp.ones(()), jnp.ones(()), jnp.zeros(4)
    )


def _arrived(workers):
    messages = sparse_matrices.Entries(workers, workers - 1, jnp.zeros(5, jnp.int32))
    return timing._simulate_point_to_point(
        jnp.full((1, 4), -9.0), links.link(), jnp.arange(1.0, 5), jnp.ones(4), 0, messages
    )


@pytest.mark.ci
@pytest.mark.parametrize("function", [_counted, _begun, _kept, _arrived])
def test_indices_that_the_groups_do_not_divide_leave_worker_0_alone(function):
    """XLA pads them with zeros. They are split because they come from an entry for each worker."""
    workers = np.array([1, 2, 3, 3], np.int32)
    appended = jax.jit(lambda workers: function(jnp.append(workers, workers[-1])))
    assert_same(appended(devices.place_data(workers, mesh_of(2, 2))), appended(workers))


@pytest.mark.ci
def test_a_worker_of_fedbuff_keeps_its_model_while_another_one_arrives():
    """With members, a step writes five slots."""
    check_on_two_axes(Case("", algorithms.variant("fedbuff_sgd"), {"members": members.random(4, 2)}))


def operations(mesh, variant):
    """Return the floating-point operations of one device in a step."""
    oracle = oracles.from_loss(lambda x, batch: jnp.mean(jnp.tanh(batch @ x) ** 2), mesh=mesh)
    algorithm, key = variant.build(oracle, num_workers=4), quick_key(0)
    state, data = algorithm.init(key, jnp.ones((128, 128))), jnp.ones((4, 256, 128))
    if mesh is not None:
        state, data = devices.place(state, mesh), devices.place_data(data, mesh)
    return jax.jit(lambda *given: algorithm.step(*given)[0]).lower(key, state, data).compile().cost_analysis()["flops"]


@pytest.mark.parametrize("shape", [(4, 1), (2, 2), (1, 4)], ids=str)
@pytest.mark.parametrize("variant", [parameter_server_sgd, algorithms.variant("swarm_sgd"), local_sgd])
def test_no_device_repeats_the_work_of_another(variant, shape):
    """With one, two or all workers active, each of four devices does a quarter, and a little for the update."""
    assert operations(mesh_of(*shape), variant) < 0.3 * operations(None, variant)


def split_axes(tree, mesh):
    return [tuple(each.spec) for each in jax.tree.leaves(devices.shardings(tree, mesh))]


@pytest.mark.parametrize(
    ("shape", "dtype", "expected"),
    [
        ((64, 128), "float32", (None, "model")),
        ((64, 64), "bfloat16", ("model",)),
        ((50257, 768), "float32", (None, "model")),
        ((12, 64, 256), "int8", (None, None, "model")),
        ((63, 64), "float32", ()),
        ((101, 101), "float32", ()),
        ((8192,), "int32", ()),
    ],
)
def test_the_longest_axis_that_the_devices_divide_is_split(shape, dtype, expected):
    assert split_axes(jax.ShapeDtypeStruct(shape, dtype), mesh_of(2, 2)) == [expected]


@pytest.mark.parametrize(
    ("box", "expected"),
    [
        (lambda x: nn.Partitioned(x, ("model", None)), ("model",)),
        (lambda x: nn.Partitioned(x, ("tensor", None)), ("model",)),
        (lambda x: nn.Partitioned(x, ("model", "data")), ("model",)),
        (lambda x: nn.Partitioned(x, (("data", "model"), "other")), ("model",)),
        (lambda x: nn.Partitioned(x, (None, None)), ()),
        (lambda x: nn.Partitioned(x[None], ("model", None)), (None, "model")),
        (lambda x: nn.Partitioned(x[0], ("model", None)), ()),
        (lambda x: nn.LogicallyPartitioned(x, ("embed", "mlp")), (None, "model")),
        (lambda x: nn.LogicallyPartitioned(x, ("embed", "mlp"), rules=(("embed", "model"),)), ("model",)),
        (lambda x: nn.LogicallyPartitioned(x, ("a", "b"), rules=(("a", None), ("b", None))), ()),
        (lambda x: nnx.Param(x, out_sharding=("model", None), eager_sharding=False), ("model",)),
        (nnx.Param, (None, "model")),
    ],
)
def test_the_axis_that_flax_declares_is_split(box, expected):
    assert split_axes({"kernel": box(np.zeros((64, 128)))}, mesh_of(2, 2)) == [expected]


class Declared(nn.Module):
    """Two layers whose shorter axes are declared, which the library would not choose."""

    partitioning: object
    axis: str

    @nn.compact
    def __call__(self, inputs):
        def layer(width, names):
            return nn.Dense(width, kernel_init=self.partitioning(nn.initializers.lecun_normal(), names), use_bias=False)

        hidden = jnp.tanh(layer(128, (self.axis, None))(inputs))
        return layer(32, (None, self.axis))(hidden)


def of_linen(partitioning, axis):
    model = Declared(partitioning, axis)
    return model.init(jax.random.key(0), jnp.ones((1, 32), "float32")), model.apply


def of_nnx(axis):
    def layer(inputs, outputs, names):
        start = nnx.with_partitioning(nnx.initializers.lecun_normal(), names, eager_sharding=False)
        return nnx.Linear(inputs, outputs, kernel_init=start, use_bias=False, rngs=nnx.Rngs(0))

    graph, params = nnx.split(nnx.Sequential(layer(32, 128, (axis, None)), jnp.tanh, layer(128, 32, (None, axis))))
    return params, lambda params, inputs: nnx.merge(graph, params)(inputs)


MODELS = {
    "linen": lambda: of_linen(nn.with_partitioning, "model"),
    "linen, another name": lambda: of_linen(nn.with_partitioning, "tensor"),
    "linen, with its mesh": lambda: of_linen(functools.partial(nn.with_partitioning, mesh=mesh_of(2, 2)), "model"),
    "linen, logical": lambda: of_linen(nn.with_logical_partitioning, "embed"),
    "nnx": lambda: of_nnx("model"),
    "nnx, another name": lambda: of_nnx("tensor"),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("shape", [(2, 2), (1, 4), (4, 1)], ids=str)
@pytest.mark.parametrize("name", MODELS)
def test_a_model_that_declares_its_partitioning_trains_with_it(name, shape):
    """Parameters and moments are split as declared; on one axis the declaration does no harm."""
    (params, apply), data = MODELS[name](), draw((4, 8, 32)).astype("float32")

    def on(mesh):
        oracle = oracles.from_loss(lambda x, batch: jnp.mean((apply(x, batch) - batch) ** 2), mesh=mesh)
        algorithm = local_sgd.build(oracle, num_workers=4, period=2, optimizer=optax.sgd(0.1, momentum=0.9))
        return trained(algorithm, params, data, mesh, num_steps=3)

    split = on(mesh_of(*shape))
    assert_same_destination(split, on(None), params, 1e-5)
    rows, part = 4 // shape[0], 32 // shape[1]
    held = [leaf.addressable_shards[0].data.shape for leaf in jax.tree.leaves(split.state) if leaf.ndim == 3]
    assert held == [(rows, part, 128), (rows, 128, part)] * 2


@pytest.mark.parametrize("variant", [local_sgd, parameter_server_sgd])
def test_a_model_that_was_created_under_the_mesh_trains_under_it(variant):
    """Nnx wants `jax.set_mesh` for a model that declares its partitioning, and a loss may constrain its activations."""
    mesh, data = mesh_of(2, 2), draw((4, 8, 32)).astype("float32")

    def on(mesh, params):
        def loss(params, batch):
            outputs = nnx.merge(graph, params)(batch)
            outputs = outputs if mesh is None else jax.lax.with_sharding_constraint(outputs, PartitionSpec("model"))
            return jnp.mean((outputs - batch) ** 2)

        return trained(variant.build(oracles.from_loss(loss, mesh=mesh), num_workers=4), params, data, mesh, 3)

    with jax.set_mesh(mesh):
        start = nnx.with_partitioning(nnx.initializers.lecun_normal(), (None, "model"))
        graph, params = nnx.split(nnx.Linear(32, 32, kernel_init=start, rngs=nnx.Rngs(0)))
        inside = on(mesh, params)
    on_host = jax.tree.map(np.asarray, params)
    for split in (inside, on(mesh, params)):
        assert_same_destination(split, on(None, on_host), on_host, 1e-5)


@pytest.mark.parametrize("options", [{"strategy": "vmap"}, {"strategy": "map"}, {"strategy": "unrolled", "chunk": 1}])
def test_every_strategy_works_on_two_axes(options):
    def on(mesh):
        oracle = oracles.from_loss(loss, batch_size=4, takes_key=True, mesh=mesh, **options)
        return trained(local_sgd.build(oracle, num_workers=4), PARAMS, DATA, mesh, key=jax.random.key(0))

    assert_same_destination(on(mesh_of(2, 2)), on(None), PARAMS, 1e-9)


def test_parameters_in_bfloat16_differ_by_less_than_their_rounding_does():
    """Sums over examples are rounded in another order, so the measure is the distance from float32."""

    def on(mesh, dtype):
        oracle = oracles.from_loss(lambda x, batch: jnp.mean((jnp.tanh(batch @ x) - 0.5) ** 2), mesh=mesh)
        algorithm = outer_optimizer_sgd.build(oracle, num_workers=4, period=3, step_size=0.5)
        result = trained(algorithm, jnp.zeros((64, 64), dtype), jnp.asarray(DATA.examples[:, :4, :64], dtype), mesh)
        assert result.params.dtype == dtype
        return np.asarray(result.params, float)

    alone = on(None, jnp.bfloat16)
    assert np.linalg.norm(on(mesh_of(2, 2), jnp.bfloat16) - alone) <= 2 * np.linalg.norm(on(None, jnp.float32) - alone)


def test_a_mesh_has_consecutive_devices_for_a_worker():
    mesh = mesh_of(2, 2)
    assert (mesh.axis_names, mesh.device_ids.tolist()) == (("workers", "model"), [[0, 1], [2, 3]])
    assert devices.make_mesh(4, devices_per_worker=1) == devices.make_mesh(4)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: devices.make_mesh(4, devices_per_worker=3), r"devices_per_worker = 3 .* 4 devices .* 1, 2, 4"),
        (lambda: devices.make_mesh(4, devices_per_worker=0), "devices_per_worker = 0"),
        (lambda: devices.place_data(np.ones(2), mesh_of(4, 1)), r"make_mesh\(4, devices_per_worker=2\)"),
        (lambda: devices.place_data(np.ones(3), mesh_of(2, 2)), r"2 groups of 2 devices .*devices_per_worker=4"),
        (
            lambda: devices.place((), Mesh(mesh_of(2, 2).devices, ("model", "workers"), (AxisType.Auto,) * 2)),
            r"\('workers', 'model'\)",
        ),
    ],
)
def test_errors_say_which_mesh_would_fit(call, message):
    with pytest.raises(ValueError, match=message):
        call()


MODEL_PROBLEMS = {
    "convolutions": lambda mesh: cnn.build(num_workers=4, batch_size=4, channels=(16, 32), mesh=mesh),
    "batch normalisation": lambda mesh: cnn.build(num_workers=4, batch_size=4, norm="batch", mesh=mesh),
    "attention": lambda mesh: language_model.build(num_workers=4, batch_size=4, mesh=mesh),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("variant", [outer_optimizer_sgd, parameter_server_sgd])
@pytest.mark.parametrize("name", MODEL_PROBLEMS)
def test_networks_take_the_same_steps_on_two_axes(name, variant):
    def on(mesh):
        problem = MODEL_PROBLEMS[name](mesh)
        params = problem.init(jax.random.key(0))
        algorithm = variant.build(problem.oracle, num_workers=4, step_size=0.05)
        return trained(algorithm, params, problem.data, mesh, num_steps=5), params

    alone, params = on(None)
    assert_same_destination(on(mesh_of(2, 2))[0], alone, params, 1e-4)


@pytest.mark.parametrize("shape", [None, (2, 2)], ids=str)
def test_donated_parameters_are_gone_in_the_first_step_and_change_nothing(shape, tmp_path):
    """Also when the run resumes, and if one array is in the tree twice."""
    mesh = shape and mesh_of(*shape)
    oracle = oracles.from_loss(lambda x, batch: jnp.mean((batch @ (x[0] + x[1]) - 1) ** 2), mesh=mesh)
    algorithm, data = parameter_server_sgd.build(oracle, num_workers=4), DATA.examples[:, :4, :64]

    def after(num_steps, **options):
        leaf, are_gone = jnp.zeros((64, 64)) if mesh is None else devices.place(np.zeros((64, 64)), mesh), set()
        options["watch"] = lambda *_: are_gone.add(leaf.is_deleted())
        return trained(algorithm, (leaf, leaf), data, mesh, num_steps, **options).params, are_gone

    expected, are_gone = after(4)
    assert are_gone == {False}
    for num_steps in (2, 4):
        found, are_gone = after(num_steps, donate_params=True, run_dir=tmp_path)
        assert are_gone == {True}
    np.testing.assert_array_equal(found, expected)
