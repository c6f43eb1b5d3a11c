"""Compressors are compiled once for each shape of a leaf, and give what they give leaf by leaf."""

import functools
import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from test_compressors_on_meshes import COMPRESSORS, assert_same, on_mesh, own

from elastic_jax import algorithms, compressors, keys, oracles, reads
from elastic_jax._core import compiled_text, kernels
from elastic_jax.compressors import entrywise, low_rank

pytestmark = pytest.mark.slow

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
        kernels, "map_leaves", lambda one, *lists: [one(*each) for each in zip(range(99), *lists, strict=False)]
    )
    assert_same(actual, jax.jit(partial(function))(*arguments))


@pytest.mark.usefixtures("stacks_of_three")
@pytest.mark.parametrize("name", [*PER_PLACE, "chunk_top_k", "own, of leaves"])
def test_the_result_is_that_of_one_leaf_after_the_other(name, monkeypatch):
    compress = partial(compressors.compress_rows, COMPRESSORS[name])
    assert_as_leaf_by_leaf(compress, monkeypatch, jax.random.split(KEY), MIXED)


@pytest.mark.usefixtures("stacks_of_three")
def test_generators_that_depend_on_vmap_keep_their_numbers(monkeypatch):
    compress = partial(compressors.compress, compressors.random_k(0.3))
    assert_as_leaf_by_leaf(compress, monkeypatch, jax.random.key(0, impl="unsafe_rbg"), MIXED)


@pytest.mark.usefixtures("stacks_of_three")
def test_unseen_writes_are_those_of_one_leaf_after_the_other(monkeypatch):
    assert_as_leaf_by_leaf(reads.ages(2).draw, monkeypatch, KEY, 0, MIXED)


@pytest.mark.usefixtures("stacks_of_three")
def test_each_matrix_keeps_its_factor(monkeypatch):
    def step(key, rows):
        return low_rank.shared_step(rows, low_rank.first_factors(key, [leaf[0] for leaf in rows], rank=2), rank=2)

    assert_as_leaf_by_leaf(step, monkeypatch, KEY, MIXED)


@pytest.mark.usefixtures("stacks_of_three")
@pytest.mark.parametrize(("name", "devices_per_worker"), [("random_k", 1), ("random_k", 2), ("lattice", 2)])
def test_equal_leaves_on_a_mesh_are_not_gathered(name, devices_per_worker):
    compress = partial(compressors.compress_rows, COMPRESSORS[name], jax.random.split(jax.random.key(1), 2))
    given = rows([(64, 80), (5,)] * 3)
    actual, largest = on_mesh(compress, given, devices_per_worker, num_devices=2 * devices_per_worker)
    assert_same(actual, jax.jit(compress)(given))
    assert largest <= (3 * 64 * 80 if devices_per_worker == 1 else 64 * 80 // 2)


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
    _, bodies = compiled_text.computations(program.as_text())
    fusions = [each for body in bodies.values() for each in body if each.operation == "fusion"]
    return {
        tuple((each.shape, each.operation, re.sub(r"%[\w.\-]+|, metadata=.*", "", each.rest)) for each in bodies[name])
        for fusion in fusions
        for name in fusion.called("calls")
    }


@pytest.mark.parametrize("name", ["random_k", "qsgd of chunks", "power", "lattice", "own, of leaves"])
def test_a_large_leaf_adds_no_kernel_if_its_shape_is_known(name):
    few, more = (different_kernels(compiled_for(COMPRESSORS[name], number)) for number in (3, 5))
    assert 0 < len(more) <= len(few)


def test_large_leaves_are_not_stacked():
    program = compiled_for(compressors.qsgd(4), kernels.FEWEST_STACKED)
    assert f"f32[{kernels.FEWEST_STACKED}," not in program.as_text()


def test_a_function_is_traced_once_for_each_shape():
    sizes = []

    def compress(key, vector):
        sizes.append(vector.size)
        return vector * jax.random.uniform(key, (), vector.dtype)

    counting = own("leaf")._replace(encode=partial(own("leaf").encode, compress=compress))
    jax.eval_shape(partial(compressors.compress, counting), KEY, [np.ones(3), np.ones(4), np.ones(3)] * 6)
    assert sorted(sizes) == [3, 4]


def test_sparta_draws_the_numbers_of_a_large_leaf_once():
    """A draw is twenty rounds of Threefry, each of which shifts to the left."""
    text = compiled_step("sparta_sgd", 1, 230).as_text()
    shapes = re.findall(r"= (\S+) shift-left\(", text)
    assert sum(compiled_text.num_bytes(shape) >= 4 * 230**2 for shape in shapes) == 20


def test_all_passes_of_a_selection_read_the_same_magnitudes():
    """If XLA computed them again, it could round them differently, and other than k entries would be kept."""
    program = jax.jit(lambda x, y: entrywise.by_digits(jnp.abs(x * y + x), 50)).lower(*np.ones((2, 999))).compile()
    assert len(re.findall(r"= f64\S+ multiply\(", program.as_text())) == 1
