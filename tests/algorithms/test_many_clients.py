"""With a few of many clients, a run computes and allocates what these few need, and draws the samples of JAX."""

import inspect
import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from elastic_jax import algorithms, keys, metrics, mixings, oracles, presets, stacked
from elastic_jax._core import arguments
from elastic_jax._engine import hlo_cost, shuffles
from elastic_jax._engine.jaxprs import eliminate_dead_code
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.algorithms import federated_averaging_sgd, local_sgd, scaffold_sgd
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.run._footprint import compile_loop

pytestmark = pytest.mark.slow


ORACLE = oracles.from_loss(lambda x, batch: jnp.sum((x - batch) ** 2))
PARAMS = jax.ShapeDtypeStruct((509,), np.float32)
GENERATORS = {
    "quick": quick_key,
    "threefry": jax.random.key,
    "unrolled": lambda seed: keys.unrolled(jax.random.key(seed)),
    "rbg": partial(jax.random.key, impl="rbg"),
    "unsafe_rbg": partial(jax.random.key, impl="unsafe_rbg"),
}


def assert_drawn_as_by_jax(key, size, number, num_keys=20):
    def both(key):
        drawn = mixings.draw_participants(key, num_workers=size, num_sampled=number)
        return drawn, jnp.sort(jax.random.permutation(key, size)[:number])

    np.testing.assert_array_equal(*jit_fast_compile(partial(jax.lax.map, both))(jax.random.split(key, num_keys)))


# JAX sorts twice from 1,626 entries on; among 100,000 numbers of 32 bits, two are equal more often than not
@pytest.mark.parametrize(
    ("size", "number"),
    [(256, 3), (257, 256), (512, 1), (513, 100), (1625, 10), pytest.param(1626, 10, marks=pytest.mark.ci), (10**5, 99)],
)
def test_participants_are_the_first_of_the_permutation_of_jax(size, number):
    assert_drawn_as_by_jax(quick_key(size), size, number, num_keys=min(20, 10**5 // size))


@pytest.mark.parametrize("name", GENERATORS)
def test_participants_are_those_of_jax_with_every_generator(name):
    assert_drawn_as_by_jax(GENERATORS[name](1), 2000, 10)


def test_seeds_side_by_side_draw_the_participants_that_they_draw_alone():
    draw = partial(mixings.draw_participants, num_workers=300, num_sampled=5)
    seeds = jax.random.split(quick_key(0), 8)
    np.testing.assert_array_equal(*jit_fast_compile(lambda: (jax.vmap(draw)(seeds), jax.lax.map(draw, seeds)))())


@pytest.mark.parametrize("size", [2, pytest.param(64, marks=pytest.mark.ci), 65])
def test_places_are_those_of_a_stable_sort_also_with_ties_and_full_buckets(size):
    random, find = np.random.default_rng(size), jit_fast_compile(shuffles.argsort_at)
    uniform = random.integers(2**32, size=size, dtype=np.uint32)
    ends = np.array([0, 1, 2**31, 2**32 - 2, 2**32 - 1], np.uint32)
    for numbers in (uniform, uniform >> 28, uniform << 30, random.choice(ends, size), *np.tile(ends[:, None], size)):
        places = random.permutation(size).astype(np.int32)
        np.testing.assert_array_equal(find(numbers, places), np.argsort(numbers, kind="stable")[places])


def equations(jaxpr, *, in_branches=True):
    """Yield the equations of a program and of those inside it."""
    for equation in jaxpr.eqns:
        yield equation
        if in_branches or equation.primitive.name != "cond":
            for inner in jax.tree.leaves(list(equation.params.values())):
                if hasattr(inner, "eqns"):
                    yield from equations(inner, in_branches=in_branches)


def sizes(closed, primitive=None, **how):
    """Return the numbers of entries of the results of all equations, or of those of one primitive."""
    found = [each for each in equations(closed.jaxpr, **how) if primitive in (None, each.primitive.name)]
    return [math.prod(result.aval.shape) for each in found for result in each.outvars]


SAMPLING = [
    name
    for name in algorithms.variants()
    if "num_sampled" in inspect.signature(algorithms.variant(name).build).parameters
]


@pytest.mark.ci
@pytest.mark.parametrize("name", SAMPLING)
def test_a_sample_is_drawn_only_when_it_is_due(name):
    algorithm = algorithms.variant(name).build(ORACLE, num_workers=1000, num_sampled=4)
    key = quick_key(0)
    step = jax.make_jaxpr(algorithm.step)(key, jax.eval_shape(algorithm.init, key, PARAMS), np.ones((1000, 1), "f"))
    assert 1000 in sizes(step, "random_bits")
    assert 1000 not in sizes(step, "random_bits", in_branches=False)


def test_participants_are_found_without_sorting_all_clients():
    draw = partial(mixings.draw_participants, num_workers=10_000, num_sampled=10)
    assert max(sizes(jax.make_jaxpr(draw)(quick_key(0)), "sort")) == 10


MOMENTUM = optax.sgd(0.1, momentum=0.9)
OF_TRAIN = {name: getattr(metrics, name)(10) for name in ("loss", "consistency_distance_sq", "total_seconds")}
RUNS = {
    "SCAFFOLD": (scaffold_sgd.build, OF_TRAIN),
    "SCAFFOLD, period 1": (partial(scaffold_sgd.build, period=1), {"c": metrics.consistency_distance_sq(1)}),
    "SCAFFOLD, momentum": (partial(scaffold_sgd.build, optimizer=MOMENTUM), {"c": metrics.consistency_constant(10)}),
    "FedAvg, Adam": (partial(federated_averaging_sgd.build, optimizer=optax.adam(0.1)), OF_TRAIN),
    "FedProx, momentum": (partial(presets.fedprox, optimizer=MOMENTUM, mu=0.1), OF_TRAIN),
    "FedAdam, diagnostics": (presets.fedadam, {"n": metrics.noise_cosine(10), "h": metrics.heterogeneity(10)}),
}


@pytest.mark.parametrize("name", RUNS)
def test_no_kernel_of_a_step_passes_over_a_table_of_all_clients(name):
    build, measured = RUNS[name]
    algorithm = build(ORACLE, num_workers=1000, num_sampled=4)
    loop = compile_loop(algorithm, PARAMS, np.ones((1000, 1), "f"), metrics=measured)
    largest = max(hlo_cost.loop_work(loop.as_text()).worst, key=lambda kernel: kernel.cost.num_bytes)
    assert largest.cost.num_bytes < 1000 * stacked.num_bytes(PARAMS) / 4, largest.what


@pytest.mark.parametrize("name", algorithms.variants())
def test_init_makes_no_rows_for_all_workers_that_it_throws_away(name):
    """Outside of `jit`, as users and small runs call it, every array of the traced program is allocated."""
    algorithm = algorithms.variant(name).build(ORACLE, num_workers=16)
    init = jax.make_jaxpr(algorithm.init)(quick_key(0), PARAMS)
    made, needed = (sum(size >= 16 * PARAMS.size for size in sizes(each)) for each in (init, eliminate_dead_code(init)))
    assert made == needed


@pytest.mark.parametrize(
    "optimizer", [optax.adagrad(0.1), optax.contrib.schedule_free_sgd(0.1), optax.noisy_sgd(0.1, key=0)]
)
def test_optimisers_start_from_one_set_of_parameters_as_from_its_copies(optimizer):
    params, key = {"a": jnp.arange(3.0), "b": jnp.ones(())}, jax.random.key(0)
    found = stacked.init_optimizers(optimizer, params, key, num_workers=4)
    expected = stacked.init_optimizers(optimizer, stacked.broadcast(params, 4), key)
    for one, other in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert jax.typeof(one) == jax.typeof(other)
        assert jnp.all(one == other)
    with pytest.raises(ValueError, match="num_workers = 0"):
        stacked.init_optimizers(optimizer, params, key, num_workers=0)


def test_the_weights_of_clients_are_summed_once(monkeypatch):
    sums = []
    monkeypatch.setattr(math, "fsum", lambda numbers: sums.append(numbers) or sum(numbers))
    assert arguments.weights("worker_weights", [1, 3], number=2) == (0.25, 0.75)
    assert len(sums) == 1


@pytest.mark.parametrize("build", [federated_averaging_sgd.build, partial(local_sgd.build, period=(2, 3) * 50)])
def test_jax_does_not_inspect_a_python_number_for_each_client(build, monkeypatch):
    def only_short(given, *more, convert=jnp.asarray, **named):
        assert not isinstance(given, tuple | list) or len(given) < 100
        return convert(given, *more, **named)

    algorithm, key = build(ORACLE, num_workers=100), quick_key(0)
    monkeypatch.setattr(jnp, "asarray", only_short)
    state = jax.eval_shape(algorithm.init, key, PARAMS)
    jax.eval_shape(algorithm.step, key, state, np.ones((100, 1), "f"))
    jax.eval_shape(algorithm.global_params, state)
