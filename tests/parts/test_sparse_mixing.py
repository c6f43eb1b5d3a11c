"""Mixing on a sparse graph costs what its edges need, and gives the result of the matrix product."""

import functools
import inspect
import math

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from elastic_jax import algorithms, clocks, links, metrics, mixings, oracles, shares, topologies
from elastic_jax._core import collectives, nonzeros
from elastic_jax._methods import timing

N = 128
ORACLE = oracles.from_loss(lambda x, batch: jnp.sum((x - batch) ** 2))
KEY = jax.random.key(0)


@functools.cache
def irregular(n):
    """Return a ring with random chords."""
    return topologies.from_networkx(networkx.newman_watts_strogatz_graph(n, 2, 0.5, seed=0))


@functools.cache
def with_hubs(n):
    return topologies.from_networkx(networkx.barabasi_albert_graph(n, 1, seed=0))


def to_one(n):
    """Return shares with which, in every other round, only worker 0 receives."""
    inwards = np.eye(n) / 2
    inwards[0] += 0.5
    return shares.cycle([inwards, shares.directed_ring(n).matrices[0]])


PARTS = {
    "topology": {"irregular": irregular, "star": topologies.star, "hubs": with_hubs},
    "mixing": {
        "irregular": lambda n: mixings.constant(irregular(n)),
        "star": lambda n: mixings.constant(topologies.star(n)),
        "hubs": lambda n: mixings.constant(with_hubs(n)),
        "pairs": lambda n: mixings.pairs(irregular(n)),
        "matchings": lambda n: mixings.matchings(irregular(n)),
        "matcha": lambda n: mixings.matcha(irregular(n), 0.5, optimal=False),
        "in turn": lambda n: mixings.cycle([irregular(n).mixing_matrix, with_hubs(n).mixing_matrix]),
        "small groups": lambda n: mixings.hierarchical(n // 4, 4, every=2),
        "large groups": lambda n: mixings.hierarchical(2, n // 2, every=2),
    },
    "shares": {
        "hubs": lambda n: shares.of_topology(with_hubs(n)),
        "to one": to_one,
        "random peers": shares.random_peers,
    },
    "num_groups": {"of 4": lambda n: n // 4},
    "group_size": {"4": lambda _: 4},
}


@functools.cache
def part(argument, name, n):
    return PARTS[argument][name](n)


VARIANTS = [name for family in algorithms.families().values() for name in family]
CASES = [
    (variant, argument, name)
    for variant in VARIANTS
    for argument in PARTS
    if argument in inspect.signature(algorithms.variant(variant).build).parameters
    for name in PARTS[argument]
]
MIXERS = [(argument, name) for argument in ("mixing", "shares") for name in PARTS[argument]]


def build(variant, argument, name, n, **more):
    return algorithms.variant(variant).build(ORACLE, num_workers=n, **{argument: part(argument, name, n)}, **more)


def work(jaxpr):
    """Return the numbers that a program computes; a product counts its multiplications, a loop all its rounds."""
    total = 0
    for equation in jaxpr.eqns:
        values = [value for each in equation.params.values() for value in (each if type(each) is tuple else [each])]
        inner = [work(getattr(value, "jaxpr", value)) for value in values if hasattr(value, "eqns")]
        own = sum(result.aval.size for result in equation.outvars)
        if equation.primitive.name == "dot_general":
            own *= math.prod(equation.invars[0].aval.shape[axis] for axis in equation.params["dimension_numbers"][0][0])
        total += max(inner) * equation.params.get("length", 1) if inner else own
    return total


def work_of_a_step(algorithm):
    def step(params, data):
        return algorithm.step(KEY, algorithm.init(KEY, params), data)

    return work(jax.make_jaxpr(step)(np.zeros(256), np.zeros(algorithm.num_workers)))


@pytest.mark.parametrize(("variant", "argument", "name"), CASES)
@pytest.mark.slow
def test_a_step_grows_with_the_edges(variant, argument, name):
    """There are twice as many edges, and four times as many pairs."""
    few, many = (work_of_a_step(build(variant, argument, name, n)) for n in (N, 2 * N))
    assert many < 2.4 * few


def mixed(argument, name, number, rows):
    made = part(argument, name, N)
    if argument == "mixing":
        return made.mix(KEY, number, rows)
    return jax.tree.map(jnp.add, *made.push(KEY, number, rows))


@pytest.mark.parametrize(("argument", "name"), MIXERS)
@pytest.mark.slow
def test_the_result_is_that_of_the_matrix(argument, name):
    """In all dtypes; and a NaN reaches the workers that have a share of its row."""
    x = np.random.default_rng(0).normal(size=(N, 2, 3))
    rows = {"x": x, "half": jnp.asarray(x[:, 0, 0], jnp.bfloat16), "nan": np.where(np.arange(N) == 5, np.nan, 1.0)}
    mix = jax.jit(functools.partial(mixed, argument, name))
    for number in (0, 1):
        matrix, found = np.asarray(part(argument, name, N).matrix(KEY, number)), mix(number, rows)
        np.testing.assert_allclose(found["x"], np.tensordot(matrix, x, 1), atol=1e-13)
        assert found["half"].dtype == jnp.bfloat16
        expected = matrix @ np.asarray(rows["half"], float)
        np.testing.assert_allclose(np.asarray(found["half"], float), expected, rtol=2**-7, atol=2**-7)
        assert np.isnan(found["nan"])[matrix[:, 5] != 0].all()


@pytest.mark.parametrize("name", PARTS["topology"])
@pytest.mark.slow
def test_differences_are_those_of_the_matrix(name):
    topology, x = part("topology", name, N), np.random.default_rng(0).normal(size=(N, 3))
    differences = jax.jit(functools.partial(topologies.differences, topology))
    np.testing.assert_allclose(differences(x), x - topology.mixing_matrix @ x, atol=1e-13)
    assert not differences(np.full((N, 3), 0.1)).any()


@pytest.mark.parametrize(("variant", "argument", "name"), [case for case in CASES if "group" in case[1]])
@pytest.mark.slow
def test_many_groups_are_averaged_like_few(variant, argument, name, monkeypatch):
    def run():
        algorithm = build(variant, argument, name, N, period=1)
        state = algorithm.init(KEY, jnp.zeros(3))
        return jax.jit(lambda state: algorithm.step(KEY, state, jnp.sin(jnp.arange(N * 1.0))))(state)

    found = run()
    monkeypatch.setattr(nonzeros, "SPARSE", N)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-13), found, run())


@pytest.mark.parametrize("topology", [topologies.star(32), topologies.erdos_renyi(N, 0.3)], ids=["small", "dense"])
def test_other_graphs_keep_the_product(topology):
    program = str(jax.make_jaxpr(functools.partial(topologies.mix, topology))(np.zeros(len(topology.adjacency))))
    assert "dot_general" in program
    assert "gather" not in program


@pytest.mark.parametrize(("argument", "name"), MIXERS)
@pytest.mark.slow
def test_a_device_receives_less_than_twice_its_own_rows(argument, name):
    """However many neighbours they have, and even if rows are short."""
    mesh, x = Mesh(jax.devices()[:4], ("workers",)), np.random.default_rng(0).normal(size=(N, 64))
    rows = jax.device_put(x, NamedSharding(mesh, PartitionSpec("workers")))
    program = jax.jit(functools.partial(mixed, argument, name)).lower(0, rows).compile()
    np.testing.assert_allclose(program(0, rows), part(argument, name, N).matrix(KEY, 0) @ x, atol=1e-13)
    assert max(collectives.traffic(program.as_text(), 4, 1).between_workers) < 2 * x.nbytes / 4


@pytest.mark.slow
def test_a_large_cycle_contracts_as_its_dense_product_does():
    n = 2 * nonzeros.WHOLE
    first, second, third = shares.directed_ring(n).matrices[0], irregular(n).mixing_matrix, with_hubs(n).mixing_matrix
    blocks = third @ second @ first, first @ third @ second, second @ first @ third
    lost = max(np.linalg.norm(block - 1 / n, 2) ** 2 for block in blocks)
    assert mixings.cycle([first, second, third]).contraction == pytest.approx(1 - lost, abs=1e-12)


# Simulated seconds.

NESTED = links.groups(links.groups(links.link(1e-3, 1e5), links.link(0.01, 1e4), 4), links.link(0.1, 1e3), 16)
TIMED = [
    ("gossip_sgd", "mixing", "hubs", {}),
    ("gossip_sgd", "mixing", "matchings", {"period": 2, "first_exchange": 1}),
    ("gossip_sgd", "mixing", "matcha", {}),
    ("gossip_sgd", "mixing", "in turn", {}),
    ("push_sum_sgd", "shares", "to one", {}),
    ("push_sum_sgd", "shares", "random peers", {"delay": 2}),
    ("gradient_tracking_sgd", "topology", "star", {}),
    ("swarm_sgd", "topology", "irregular", {}),
]


@pytest.mark.parametrize(("variant", "argument", "name", "more"), TIMED)
@pytest.mark.slow
def test_times_need_no_matrix_and_are_those_of_the_matrix(variant, argument, name, more):
    listing = build(variant, argument, name, N, **more)
    how = listing.communication
    whole = listing._replace(communication=how._replace(waits=functools.wraps(how.waits)(lambda now: how.waits(now))))

    def times_of(algorithm):
        def step(carry, t):
            (state, times), key = carry, jax.random.fold_in(KEY, t)
            new_state, info = algorithm.step(key, state, jnp.zeros(N))
            moment = metrics.Moment(t, None, None, info, state, new_state, None, key, algorithm)
            times, duration = timing.advance(times, moment, clock=clocks.exponential(), link=NESTED)
            return (new_state, times), (times.ready, duration)

        first = algorithm.init(KEY, jnp.zeros(3)), timing.start(algorithm, jnp.float64)
        traced = jax.jit(lambda: jax.lax.scan(step, first, jnp.arange(6, dtype=jnp.int32))[1]).trace()
        return f"bool[{N},{N}]" in str(traced.jaxpr), traced.lower().compile()()

    (has_matrix, found), (had_matrix, expected) = times_of(listing), times_of(whole)
    assert (has_matrix, had_matrix) == (False, True)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-12), found, expected)
