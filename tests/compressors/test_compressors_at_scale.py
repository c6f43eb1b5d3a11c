"""Compressors give the same results on any mesh and for many leaves, within their memory and number of kernels."""

import functools
import math
import operator
import re
from functools import partial

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from marks import slow_except
from trees import assert_close

from elastic_jax import algorithms, compressors, devices, keys, oracles, reads, run
from elastic_jax._core import descriptions, layouts
from elastic_jax._engine import hlo_text, kernels
from elastic_jax._methods import senders
from elastic_jax._migrations import spellings
from elastic_jax.algorithms import swarm_sgd, synchronous_sgd
from elastic_jax.algorithms.decentralized import _exchanges
from elastic_jax.algorithms.synchronous import _dct, _hooks
from elastic_jax.compressors import entrywise, low_rank
from elastic_jax.compressors.compressor import scoped
from elastic_jax.run._footprint import compile_loop

SHAPES = {
    "embedding": (1003, 40),  # shards end within chunks, and the last chunks are shorter
    "layers": (3, 200, 67),  # split along an axis in the middle
    "vector": (40200,),
    "declared": (4, 70, 144),  # split along its first axis, by flax
    "bias": (7,),
    "empty": (0, 3),
}
WHOLE = min(math.prod(shape) for shape in SHAPES.values() if math.prod(shape) > layouts.SMALLEST_SPLIT)


def _running_mean(key, vector):
    """A user's compressor of vectors, which depends on their order and on its key."""
    return jnp.cumsum(vector) / vector.size * jax.random.uniform(key, (), vector.dtype)


def own(scope):
    return scoped(scope, compress=_running_mean, bits=operator.mul, contraction=lambda _: None)


COMPRESSORS = {
    "chunk_top_k": compressors.chunk_top_k(8),
    "chunk_top_k, four means": compressors.chunk_top_k(2, chunk_size=20, values=compressors.four_means()),
    "top_k, random values": compressors.top_k(0.02, values=compressors.qsgd(2)),
    "top_k of chunks": compressors.top_k(0.02, scope="chunk"),
    "top_k of the model": compressors.top_k(0.02, scope="model"),
    "random_k": compressors.random_k(0.1),
    "qsgd of chunks": compressors.qsgd(4, scope="chunk"),
    "contracted": compressors.contracted(compressors.qsgd(4)),
    "power": compressors.power(2),
    "lattice": compressors.lattice(5, distance=1.0, rounding="stochastic"),
    "lattice, rotated": compressors.lattice(distance=1.0, is_rotated=True),
    "own, of leaves": own("leaf"),
    "own, of chunks": own("chunk"),
    **{name: getattr(compressors, name)() for name in ("bfloat16", "float16", "identity", "power_sgd", "terngrad")},
    **{name: getattr(compressors, name)() for name in ("four_means", "powers_of_two", "scaled_sign", "sign_l2")},
    "two_means": compressors.two_means(),
}
GATHERING = {"top_k of the model": "message", "lattice, rotated": "message", "own, of leaves": "leaves"}


def messages(n, *, has_ties=True):
    """Return rows of which many entries are 0 or have equal magnitudes."""
    generator = np.random.default_rng(0)
    rows = {name: generator.normal(size=(n, *shape)) for name, shape in SHAPES.items()}
    rows = {name: leaf.round(1) if has_ties else leaf for name, leaf in rows.items()}
    return rows | {"declared": nn.Partitioned(rows["declared"], ("model", None, None))}


def on_mesh(function, rows, devices_per_worker, *, num_devices=4):
    """Return `function(rows)` on a mesh, and the entries of the largest array that a device holds for it."""
    mesh = devices.make_mesh(num_devices, devices_per_worker=devices_per_worker)
    n = len(jax.tree.leaves(rows)[0])
    leading = (None if n % layouts.num_groups(mesh) else layouts.AXIS,)

    def placed(tree, leading):
        return jax.tree.map(partial(NamedSharding, mesh), layouts.specs(tree, mesh, leading))

    rows, shapes = jax.device_put(rows, placed(rows, leading)), jax.eval_shape(function, rows)
    is_stacked = jax.tree.map(jnp.shape, shapes) == jax.tree.map(jnp.shape, rows)
    program = jax.jit(function, out_shardings=placed(shapes, leading * is_stacked)).lower(rows).compile()
    return jax.device_get(program(rows)), largest_array(program)


def largest_array(program):
    return max(math.prod(map(int, shape.split(","))) for shape in re.findall(r"\w\[([\d,]+)\]\{", program.as_text()))


@pytest.mark.slow
def test_the_law_covers_every_compressor():
    made = {name for name, item in vars(compressors).items() if hasattr(item, "__wrapped__")}
    used = {name.split(",")[0].split()[0] for name in COMPRESSORS}
    assert len(made) > 10
    assert made <= used


@pytest.mark.parametrize("name", slow_except(COMPRESSORS, "top_k of chunks", "top_k, random values"))
def test_a_mesh_gives_the_result_of_one_device_and_gathers_only_what_is_declared(name):
    compressor, rows = COMPRESSORS[name], messages(2, has_ties="top_k" in name)
    compress = partial(compressors.compress_rows, compressor, jax.random.split(jax.random.key(1), 2))
    expected = jax.jit(compress)(rows)
    actual, largest = on_mesh(compress, rows, 2)
    assert_close(actual, expected, atol=1e-11)
    assert compressor.gathers == GATHERING.get(name, "nothing")
    assert (largest >= WHOLE) == (name in GATHERING)

    actual, largest = on_mesh(compress, rows, 1, num_devices=2)
    assert_close(actual, expected, atol=1e-11)
    assert "model" in name or largest < 2 * WHOLE  # no leaf of two workers


@pytest.mark.slow
@pytest.mark.each_value_once
@pytest.mark.parametrize(("n", "devices_per_worker"), [(1, 2), (4, 2), (2, 4)])
@pytest.mark.parametrize("name", ["top_k, random values", "qsgd of chunks"])
def test_fewer_or_more_workers_than_groups_of_devices(name, n, devices_per_worker):
    compress = partial(compressors.compress_rows, COMPRESSORS[name], jax.random.split(jax.random.key(1), n))
    actual, largest = on_mesh(compress, messages(n), devices_per_worker)
    assert_close(actual, jax.jit(compress)(messages(n)), atol=1e-11)
    assert largest < max(1, n // 2) * WHOLE


@pytest.mark.slow
def test_leaves_are_gathered_one_after_the_other():
    mesh = devices.make_mesh(4, devices_per_worker=4)
    sharding = NamedSharding(mesh, jax.P(layouts.AXIS, layouts.MODEL_AXIS))
    rows = [jax.ShapeDtypeStruct((1, 128, 128), np.float32, sharding=sharding)] * 12
    compress = partial(compressors.compress_rows, own("leaf"), jax.random.split(jax.random.key(1), 1))
    temporaries = jax.jit(compress, out_shardings=sharding).lower(rows).compile().memory_analysis().temp_size_in_bytes
    assert temporaries < 6 * (4 * 128 * 128)


def _hook(compressor, num_steps, rows):
    factors = _hooks.start(jax.random.key(0), jax.tree.map(lambda leaf: leaf[0], rows), compressor)
    return compressor.all_reduce.mean(rows, factors, jnp.int32(num_steps))[0]


def _over_senders(rows):
    n = len(rows["bias"])
    shares = jnp.arange(1.0, n + 1) / (n * (n + 1) / 2)
    return senders.mean(shares, rows, compressor=compressors.top_k(0.1), mean_over="senders")


def _exchanged(rows):
    keys, near = jax.random.split(jax.random.key(0), 1), jax.tree.map(lambda leaf: 1.01 * leaf, rows)
    distances, partners = jnp.ones(1, jnp.float32), jnp.zeros(1, jnp.int32)
    return _exchanges.exchange(keys, rows, near, distances, partners, quantizer=compressors.lattice(16)).rows


AROUND = {
    "the transform of DeMo": (2, partial(_dct.transform, divisor=None)),
    "the mean over senders": (2, _over_senders),
    "the ring of float16": (2, partial(_hook, compressors.float16(), 1)),
    "the factors of PowerSGD": (2, partial(_hook, compressors.power_sgd(2), 0)),
    "an exchange of parameters": (1, _exchanged),
    "the largest unseen writes": (1, partial(reads.largest(1, 0.1).draw, None, None)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", AROUND)
def test_what_surrounds_a_compressor_does_not_gather(name):
    n, function = AROUND[name]
    actual, largest = on_mesh(function, messages(n), 2)
    assert_close(actual, jax.jit(function)(messages(n)), atol=1e-11)
    assert largest < WHOLE


@pytest.mark.slow
@pytest.mark.parametrize("n", [4, 8])
@pytest.mark.parametrize(
    "mean", [_over_senders, partial(_hook, compressors.float16(), 0), partial(_hook, compressors.bfloat16(), 1)]
)
def test_means_that_are_not_sums_keep_their_order_on_one_axis(mean, n):
    assert_close(on_mesh(mean, messages(n), 1)[0], jax.jit(mean)(messages(n)), atol=1e-11)


@pytest.mark.slow
@pytest.mark.parametrize("num_leaves", [1, 2])
def test_a_run_draws_only_its_share_of_the_random_numbers(num_leaves):
    """On a CPU, runs have a generator of their own."""

    def start(mesh):
        oracle = oracles.from_loss(lambda params, batch: jnp.sum(sum(params) ** 2) * jnp.sum(batch), mesh=mesh)
        algorithm = synchronous_sgd.build(oracle, num_workers=2, compressor=compressors.qsgd(64))
        return algorithm, [messages(1)["layers"][0].copy() for _ in range(num_leaves)], np.ones((2, 2))

    mesh, given = devices.make_mesh(4, devices_per_worker=2), {"key": jax.random.key(0), "progress": False}
    assert largest_array(compile_loop(*start(mesh), mesh=mesh)) < WHOLE
    assert_close(*(run.run(*start(each), num_steps=2, mesh=each, **given).params for each in (mesh, None)), atol=1e-11)


def _train(compressor, devices_per_worker, side=256, *, variant=synchronous_sgd, name="compressor"):
    mesh = devices.make_mesh(2, devices_per_worker=devices_per_worker)
    oracle = oracles.from_loss(lambda params, batch: jnp.sum(batch @ params["in"] @ params["out"]), mesh=mesh)
    params = {"in": np.ones((side, side), np.float32), "out": np.ones((side, 32), np.float32)}
    algorithm, data = variant.build(oracle, num_workers=2, **{name: compressor}), np.ones((2, 2, side), np.float32)
    run.run(algorithm, params, data, num_steps=1, key=jax.random.key(0), mesh=mesh, progress=False)


def halved(key, message):
    del key
    return jax.tree.map(lambda leaf: leaf / 2, message)


HALVED = compressors.Compressor(halved, *compressors.identity()[1:7])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "words"),
    [
        (HALVED, r"compressor = halved .* 2 devices .*whole.* 1\.18 MB .*chunk_top_k"),
        (own("leaf"), r"compress=running_mean.* every leaf .* 1\.05 MB"),
        (compressors.scaled_sign(scope="model"), r"compressors.scaled_sign\(scope='model'\) cannot"),
    ],
)
def test_a_compressor_that_gathers_says_so_once(compressor, words):
    with pytest.warns(UserWarning, match=words) as said:
        _train(compressor, 2)
    assert len(said) == 1


@pytest.mark.slow
def test_a_quantizer_that_gathers_says_so():
    with pytest.raises(UserWarning, match=r"quantizer = compressors.lattice\(.*whole"):
        _train(compressors.lattice(is_rotated=True), 2, variant=swarm_sgd, name="quantizer")


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("case", [(HALVED, 1), (HALVED, 2, 64), (HALVED._replace(gathers="nothing"), 2)])
def test_nothing_is_said_on_one_axis_or_if_little_is_gathered(case):
    _train(*case)


@pytest.mark.slow
def test_what_is_gathered_is_checked_and_no_obstacle_to_older_runs():
    with pytest.raises(ValueError, match=r"compressor.gathers = 'none'"):
        compressors.check(HALVED._replace(gathers="none"))
    record = descriptions.as_record(HALVED)
    older = {name: value for name, value in record.items() if name != "gathers"}
    assert spellings.aligned(older, record) == (older, older)


# Compressors are compiled once for each shape of a leaf, and give what they give leaf by leaf.

KEY = keys.unrolled(jax.random.key(3))
PER_PLACE = ("random_k", "qsgd of chunks", "top_k, random values", "power", "lattice", "lattice, rotated")
"""Compressors whose result depends on the place of a leaf."""


def rows(shapes, n=2):
    generator = np.random.default_rng(0)
    return [generator.normal(size=(n, *shape)) for shape in shapes]


MIXED = rows([(9, 8), (5,), (9, 8), (0,), (5,), (9, 8), (0,), (), (0,)])
"""With `stacks_of_three`: a stack, leaves that share kernels, empty ones, and a single one."""


@pytest.fixture
def stacks_of_three(monkeypatch):
    monkeypatch.setattr(kernels, "FEWEST_STACKED", 3)


def assert_as_leaf_by_leaf(function, monkeypatch, *arguments):
    actual = jax.jit(partial(function))(*arguments)
    monkeypatch.setattr(kernels, "leaf_keys", lambda key, _: partial(jax.random.fold_in, key))
    monkeypatch.setattr(
        kernels, "map_leaves", lambda one, *lists, **_: [one(*each) for each in zip(range(99), *lists, strict=False)]
    )
    assert_close(actual, jax.jit(partial(function))(*arguments), atol=1e-11)


@pytest.mark.slow
@pytest.mark.usefixtures("stacks_of_three")
@pytest.mark.parametrize("name", [*PER_PLACE, "chunk_top_k", "own, of leaves"])
def test_the_result_is_that_of_one_leaf_after_the_other(name, monkeypatch):
    compress = partial(compressors.compress_rows, COMPRESSORS[name])
    assert_as_leaf_by_leaf(compress, monkeypatch, jax.random.split(KEY), MIXED)


@pytest.mark.slow
@pytest.mark.usefixtures("stacks_of_three")
def test_generators_that_depend_on_vmap_keep_their_numbers(monkeypatch):
    compress = partial(compressors.compress, compressors.random_k(0.3))
    assert_as_leaf_by_leaf(compress, monkeypatch, jax.random.key(0, impl="unsafe_rbg"), MIXED)


@pytest.mark.slow
@pytest.mark.usefixtures("stacks_of_three")
def test_unseen_writes_are_those_of_one_leaf_after_the_other(monkeypatch):
    assert_as_leaf_by_leaf(reads.ages(2).draw, monkeypatch, KEY, 0, MIXED)


@pytest.mark.slow
@pytest.mark.usefixtures("stacks_of_three")
def test_each_matrix_keeps_its_factor(monkeypatch):
    def step(key, rows):
        return low_rank.shared_step(rows, low_rank.first_factors(key, [leaf[0] for leaf in rows], rank=2), rank=2)

    assert_as_leaf_by_leaf(step, monkeypatch, KEY, MIXED)


@pytest.mark.slow
@pytest.mark.usefixtures("stacks_of_three")
@pytest.mark.parametrize(("name", "devices_per_worker"), [("random_k", 1), ("random_k", 2), ("lattice", 2)])
def test_equal_leaves_on_a_mesh_are_not_gathered(name, devices_per_worker):
    compress = partial(compressors.compress_rows, COMPRESSORS[name], jax.random.split(jax.random.key(1), 2))
    given = rows([(64, 80), (5,)] * 3)
    actual, largest = on_mesh(compress, given, devices_per_worker, num_devices=2 * devices_per_worker)
    assert_close(actual, jax.jit(compress)(given), atol=1e-11)
    assert largest <= (3 * 64 * 80 if devices_per_worker == 1 else 64 * 80 // 2)


@pytest.mark.slow
def test_outside_of_a_program_a_function_gets_numbers():
    assert kernels.map_leaves(lambda place, leaf: place + float(leaf), [jnp.ones(())] * 20) == list(range(1, 21))


def _loss(layers, batch):
    for weights, bias in layers:
        batch = jnp.tanh(batch @ weights + bias[None])
    return jnp.mean(batch**2)


def compiled_step(name, num_layers, width, **given):
    algorithm = algorithms.variant(name).build(oracles.from_loss(_loss), num_workers=2, **given)
    params = [(np.ones((width, width), np.float32), np.ones(width, np.float32))] * num_layers
    state, data = jax.eval_shape(algorithm.init, KEY, params), np.ones((2, 3, width), np.float32)
    return jax.jit(lambda *given: algorithm.step(*given)[0]).lower(KEY, state, data).compile()


@functools.cache
def instructions_of_a_layer(name, **given):
    few, more = (compiled_step(name, kernels.FEWEST_STACKED + extra, 12, **given).as_text() for extra in (0, 1))
    return more.count(" = ") - few.count(" = ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given"),
    [("sparta_sgd", {}), ("demo_sgd", {}), ("power_sgd", {}), ("synchronous_sgd", {"compressor": compressors.qsgd(4)})],
)
def test_a_small_layer_adds_at_most_three_times_the_instructions_that_it_adds_to_plain_sgd(name, given):
    assert 0 < instructions_of_a_layer(name, **given) <= 3 * instructions_of_a_layer("local_sgd")


def compiled_for(compressor, number):
    leaves = [jax.ShapeDtypeStruct((130, 128), np.float32)] * number
    return jax.jit(partial(compressors.compress, compressor)).lower(KEY, leaves).compile()


def different_kernels(program):
    """Return the kernels without names and metadata: XLA compiles those that are equal once."""
    _, bodies = hlo_text.computations(program.as_text())
    fusions = [each for body in bodies.values() for each in body if each.operation == "fusion"]
    return {
        tuple((each.shape, each.operation, re.sub(r"%[\w.\-]+|, metadata=.*", "", each.rest)) for each in bodies[name])
        for fusion in fusions
        for name in fusion.callees("calls")
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", ["random_k", "qsgd of chunks", "power", "lattice", "own, of leaves"])
def test_a_large_leaf_adds_no_kernel_if_its_shape_is_known(name):
    few, more = (different_kernels(compiled_for(COMPRESSORS[name], number)) for number in (3, 5))
    assert 0 < len(more) <= len(few)


@pytest.mark.slow
def test_large_leaves_are_not_stacked():
    program = compiled_for(compressors.qsgd(4), kernels.FEWEST_STACKED)
    assert f"f32[{kernels.FEWEST_STACKED}," not in program.as_text()


@pytest.mark.slow
def test_a_function_is_traced_once_for_each_shape():
    sizes = []

    def compress(key, vector):
        sizes.append(vector.size)
        return vector * jax.random.uniform(key, (), vector.dtype)

    counting = own("leaf")._replace(encode=partial(own("leaf").encode, compress=compress))
    jax.eval_shape(partial(compressors.compress, counting), KEY, [np.ones(3), np.ones(4), np.ones(3)] * 6)
    assert sorted(sizes) == [3, 4]


@pytest.mark.slow
def test_sparta_draws_the_numbers_of_a_large_leaf_once():
    """A draw is twenty rounds of Threefry, each of which shifts to the left."""
    text = compiled_step("sparta_sgd", 1, 230).as_text()
    shapes = re.findall(r"= (\S+) shift-left\(", text)
    assert sum(hlo_text.num_bytes(shape) >= 4 * 230**2 for shape in shapes) == 20


@pytest.mark.slow
def test_all_passes_of_a_selection_read_the_same_magnitudes():
    """If XLA computed them again, it could round them differently, and other than k entries would be kept."""
    program = jax.jit(lambda x, y: entrywise.by_digits(jnp.abs(x * y + x), 50)).lower(*np.ones((2, 999))).compile()
    assert len(re.findall(r"= f64\S+ multiply\(", program.as_text())) == 1
