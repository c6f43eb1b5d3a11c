"""Mixings are doubly stochastic, apply their matrix at the cost of its edges, and reach consensus at their rate."""

import functools
import inspect
import itertools
import math

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from marks import slow_except

from elastic_jax import algorithms, clocks, links, metrics, mixings, oracles, shares, topologies
from elastic_jax._core import sparse_matrices
from elastic_jax._engine import collectives
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax._metrics import timing
from elastic_jax.algorithms import noloco_sgd
from proofs_check import cases

ALL = {
    "ring": mixings.constant(topologies.ring(5)),
    "torus": mixings.constant(topologies.torus(3, 4)),
    "star": mixings.constant(topologies.star(4)),
    "average": mixings.average(4),
    "elastic": mixings.elastic(4),
    "elastic, weak": mixings.elastic(3, 0.1),
    "exponential": mixings.exponential(6),
    "one peer": mixings.one_peer_exponential(8),
    "one peer of six": mixings.one_peer_exponential(6),
    "hierarchical": mixings.hierarchical(2, 3, every=3),
    "cycle": mixings.cycle([[[0.5, 0.5, 0], [0, 0.5, 0.5], [0.5, 0, 0.5]], np.eye(3)]),
    "pairs": mixings.pairs(topologies.ring(5)),
    "matchings": mixings.matchings(topologies.complete(6)),
    "matchings of a ring": mixings.matchings(topologies.ring(5)),
    "matcha": mixings.matcha(topologies.ring(6), 0.5),
    "matcha, equal": mixings.matcha(topologies.star(4), 0.5, optimal=False),
    "sampled": mixings.sampled(6, 3),
    "one worker": mixings.average(1),
}
over_all = pytest.mark.parametrize("mixing", ALL.values(), ids=ALL)
NUM_DRAWS = 64


def draws(mixing):
    """Return matrices with different keys for k = 0, 1, ...: float64[NUM_DRAWS, r, r]."""
    return _draws(next(name for name, each in ALL.items() if each is mixing))


@functools.cache
def _draws(name):
    keys = jax.random.split(jax.random.key(5), NUM_DRAWS)
    return np.asarray(jit_fast_compile(jax.vmap(ALL[name].matrix))(keys, np.arange(NUM_DRAWS, dtype=np.int32)), float)


@over_all
def test_every_matrix_is_doubly_stochastic(mixing):
    """Rows and columns sum to 1 in every draw."""
    matrices = draws(mixing)
    assert matrices.shape[1:] == (mixing.num_rows, mixing.num_rows)
    np.testing.assert_allclose(matrices.sum(1), 1, atol=1e-12)
    np.testing.assert_allclose(matrices.sum(2), 1, atol=1e-12)


@over_all
@pytest.mark.parametrize("dtype", slow_except([jnp.float32, jnp.float64], jnp.float64))
def test_mixing_is_the_product_with_its_matrix(mixing, dtype):
    """`mix` returns W_k X for each leaf, with the matrix of the same key and k, and keeps dtypes."""
    generator = np.random.default_rng(6)
    rows = {
        "a": generator.standard_normal((mixing.num_rows, 2, 3)).astype(dtype),
        "b": np.arange(mixing.num_rows, dtype=dtype),
    }
    both = jit_fast_compile(lambda key, k, rows: (mixing.matrix(key, k), mixing.mix(key, k, rows)))
    for number, key in enumerate(jax.random.split(jax.random.key(6), 8)):
        matrix, mixed = both(key, np.int32(number), rows)
        for name, leaf in rows.items():
            assert mixed[name].dtype == dtype
            expected = np.tensordot(np.asarray(matrix, float), np.asarray(leaf, float), 1)
            np.testing.assert_allclose(mixed[name], expected, atol=50 * np.finfo(dtype).eps)


@pytest.mark.slow
@over_all
def test_rows_converge_at_the_declared_rate(mixing):
    """E‖W X - X̄‖² <= (1 - p) ‖X - X̄‖² for every block, given all draws and the exact mean of their squares."""
    matrices, r = draws(mixing), mixing.num_rows
    if mixing.block > 1:
        products = [
            np.linalg.multi_dot([np.eye(r), *matrices[first : first + mixing.block][::-1]]) for first in range(20)
        ]
        lost = max(np.linalg.norm(product - 1 / r, 2) ** 2 for product in products)
        assert lost == pytest.approx(1 - mixing.contraction, abs=1e-9)
        return
    mean = np.einsum("kij,kil->jl", matrices, matrices) / NUM_DRAWS - 1 / r
    spread = np.einsum("kij,kil->kjl", matrices, matrices).std(0).max() * 6 / np.sqrt(NUM_DRAWS)
    assert np.linalg.eigvalsh(mean)[-1] == pytest.approx(1 - mixing.contraction, abs=r * spread + 1e-9)


@over_all
def test_the_measured_rate_agrees_with_the_declared_one(mixing):
    """It is exact without randomness, else within five standard errors for 4,096 draws, plus bias."""
    measured = mixings.measured_contraction(mixing, key=jax.random.key(7))
    is_drawn = bool(np.ptp(draws(mixing)[:: mixing.block], axis=0).max() > 0)
    assert measured == pytest.approx(mixing.contraction, abs=5 / np.sqrt(4096) if is_drawn else 1e-12)


@pytest.mark.slow
def test_a_mixing_that_is_lazier_than_declared_is_noticed():
    """A user's matrix mixes half as much as the p taken from another mixing says, and the measured p shows it."""
    mixing = mixings.sampled(6, 3)
    lazy = mixing._replace(matrix=lambda key, k: (mixing.matrix(key, k) + jnp.eye(6)) / 2)
    measured = mixings.measured_contraction(lazy, key=jax.random.key(7))
    # E[((W + I)/2)²] = (3 E[W] + I)/4 for a projection, which leaves three quarters of p
    assert measured == pytest.approx(0.75 * mixing.contraction, abs=5 / np.sqrt(4096))
    assert measured < mixing.contraction - 5 / np.sqrt(4096)


def test_a_sample_of_workers_has_the_theoretical_factor():
    """Over all subsets, E‖W X - X̄‖² = ((n - c)/(n - 1)) ‖X - X̄‖² for every X, and subsets are drawn uniformly."""
    n, c = 5, 3
    mixing, counts = mixings.sampled(n, c), {}
    rows = np.asarray(jax.random.normal(jax.random.key(1), (n, 4)))
    away = rows - rows.mean(0)
    squares = []
    for chosen in itertools.combinations(range(n), c):
        after = away.copy()
        after[list(chosen)] = away[list(chosen)].mean(0)
        squares.append((after**2).sum())
    assert np.mean(squares) == pytest.approx((n - c) / (n - 1) * (away**2).sum())
    assert mixing.contraction == pytest.approx(1 - (n - c) / (n - 1))
    keys = jax.random.split(jax.random.key(2), 4000)
    for drawn in np.asarray(jax.vmap(lambda key: mixings.draw_sample(key, num_workers=n, num_sampled=c))(keys)):
        counts[tuple(drawn)] = counts.get(tuple(drawn), 0) + 1
    assert len(counts) == 10
    assert max(abs(count - 400) for count in counts.values()) < 5 * np.sqrt(400)


def test_the_rate_of_pairs_follows_from_the_laplacian():
    """The rate is p = λ₂/(2m), which is 1/(n - 1) on the complete graph."""
    for topology in (topologies.ring(6), topologies.star(5), topologies.complete(5)):
        expected = topologies.laplacian_lambda_2(topology) / (2 * len(topologies.edges(topology)))
        assert mixings.pairs(topology).contraction == pytest.approx(expected)
    assert mixings.pairs(topologies.complete(5)).contraction == pytest.approx(1 / 4)


@pytest.mark.parametrize("n", [2, 3, 5, 8])
def test_elastic_averaging_has_the_theoretical_spectrum(n):
    """Eigenvalues are 1, 1 - a (n - 1 times) and 1 - (n + 1) a. The best a is 2/(n + 2), with ζ = n/(n + 2)."""
    for a in (0.05, 1.9 / (n + 1)):
        matrix = mixings.elastic(n, a).constant_matrix
        expected = sorted([1.0, *[1 - a] * (n - 1), 1 - (n + 1) * a])
        np.testing.assert_allclose(np.linalg.eigvalsh(matrix), expected, atol=1e-12)
    best = mixings.elastic(n)
    assert best.contraction == pytest.approx(1 - (n / (n + 2)) ** 2)
    others = np.linspace(0.01, 1.99, 60) / (n + 1)
    assert all(mixings.elastic(n, a).contraction <= best.contraction + 1e-12 for a in others)


def test_one_peer_exponential_averages_exactly_after_one_cycle():
    """With n = 8, three mixings give J. With n = 6 they do not."""
    assert mixings.one_peer_exponential(8).contraction == pytest.approx(1)
    assert mixings.one_peer_exponential(8).block == 3
    assert 0 < mixings.one_peer_exponential(6).contraction < 1


@pytest.mark.parametrize("n", [2, 3, 4, 5, 6, 7, 8])
def test_matchings_are_disjoint_and_cover_all_edges(n):
    """No worker is in a matching twice, and every edge is in exactly one.

    A complete graph has n - 1 or n matchings.
    """
    for topology in (topologies.complete(n), topologies.ring(n), topologies.star(n)):
        found = mixings._edge_colours(topology.adjacency)
        for matching in found:
            workers = [worker for pair in matching for worker in pair]
            assert len(workers) == len(set(workers))
        assert sorted(itertools.chain(*found)) == [tuple(edge) for edge in topologies.edges(topology).tolist()]
    assert len(mixings._edge_colours(topologies.complete(n).adjacency)) == (n - 1 if n % 2 == 0 else n)


def test_edges_are_coloured_as_by_networkx():
    """All colours must agree, since stored runs resume with these matchings."""
    for seed in range(20):
        graph = networkx.line_graph(networkx.gnp_random_graph(9, 0.5, seed=seed))
        expected = networkx.greedy_color(graph, strategy="DSATUR")
        assert list(networkx.greedy_color(graph, strategy=mixings._dsatur_order).items()) == list(expected.items())


def test_matcha_spends_its_budget_on_the_important_edges():
    """A bridge between two cliques is active most often.

    λ₂ and p are larger than with equal rates, and the budget is kept.
    """
    adjacency = np.kron(np.eye(2, dtype=bool), ~np.eye(4, dtype=bool))
    adjacency[3, 4] = adjacency[4, 3] = True
    topology = topologies.from_adjacency(adjacency)
    best, equal = mixings.matcha(topology, 0.4), mixings.matcha(topology, 0.4, optimal=False)
    assert best.contraction > 1.05 * equal.contraction
    rates, laplacians = best.matrix.keywords["rates"], best.matrix.keywords["laplacians"]
    of_best, of_equal = (
        np.linalg.eigvalsh(np.tensordot(p, laplacians, 1))[1] for p in (rates, np.full(len(rates), 0.4))
    )
    assert of_best > 1.2 * of_equal
    assert rates.sum() <= 0.4 * len(rates) + 1e-6
    with_bridge = int(np.flatnonzero(laplacians[:, 3, 4])[0])
    assert rates[with_bridge] == pytest.approx(rates.max())


def test_messages_are_counted():
    """`num_messages` gives the number of receivers of each worker's message."""
    key, k = jax.random.key(0), jnp.int32(0)
    assert ALL["ring"].num_messages(key, k).tolist() == [2] * 5
    assert ALL["star"].num_messages(key, k).tolist() == [3, 1, 1, 1]
    assert ALL["average"].num_messages(key, k).tolist() == [1] * 4
    assert ALL["elastic"].num_messages(key, k).tolist() == [1, 1, 1, 1, 4]
    assert ALL["one worker"].num_messages(key, k).tolist() == [0]
    for name in ("pairs", "matchings", "matcha", "sampled"):
        mixing = ALL[name]
        for number in range(10):
            key = jax.random.key(number)
            matrix = np.asarray(mixing.matrix(key, k))
            others = ((matrix != 0) & ~np.eye(len(matrix), dtype=bool)).sum(0)
            counted = np.asarray(mixing.num_messages(key, k))
            np.testing.assert_array_equal(counted, np.minimum(others, 1) if name == "sampled" else others)


def test_a_mixing_that_changes_the_mean_is_refused():
    """Examples are column sums other than 1, a wrong number of rows, and an elasticity out of range, which is shown."""
    with pytest.raises(ValueError, match=r"matrices\[1\] .*column.* 0,.* 1.5"):
        mixings.cycle([np.eye(2), [[0.5, 0.5], [1.0, 0.0]]])
    with pytest.raises(ValueError, match="same"):
        mixings.cycle([np.eye(2), np.eye(3)])
    with pytest.raises(ValueError, match=r"mixing .* 5 rows.* 4"):
        mixings.check(mixings.elastic(4), num_rows=4)
    with pytest.raises(ValueError, match=r"elasticity = 0.4 .*< 0.4"):
        mixings.elastic(4, 0.4)
    with pytest.raises(ValueError, match=r"num_sampled = 7 .*\[1, 6\]"):
        mixings.sampled(6, 7)


@over_all
@pytest.mark.parametrize("period", [1, 3])
def test_the_spread_is_reached_by_the_worst_gradients(mixing, period):
    """For a constant W, gradients of norm M whose signs push x and x^i apart reach α c M, computed step by step."""
    if mixing.constant_matrix is None:
        pytest.skip("a random mixing does not have a single worst-case run")
    claimed = mixings.spread(mixing, period=period, num_workers=mixing.num_rows)
    mean = 1 / mixing.num_rows
    powers = [np.eye(mixing.num_rows) - mean]
    while len(powers) < 400:
        powers.append((mixing.constant_matrix - mean) @ powers[-1])
    reached = 0.0
    for t in range(300 * period, 301 * period):
        # a gradient of step s is mixed by all mixings at the ends of steps s, ..., t - 1
        num_mixings = [t // period - s // period for s in range(t)]
        reached = max(reached, np.sum([np.abs(powers[m]).sum(axis=1) for m in num_mixings], axis=0).max())
    assert claimed == pytest.approx(reached, rel=1e-6, abs=1e-9)


def test_a_mixing_without_consensus_has_no_spread():
    """Two separate pairs never agree, so p = 0."""
    apart = mixings.cycle([np.kron(np.eye(2), np.full((2, 2), 0.5))])
    assert apart.contraction == pytest.approx(0)
    assert mixings.spread(apart, period=1, num_workers=4) is None


@pytest.mark.slow
@pytest.mark.ci
@over_all
def test_a_mixing_is_drawn_if_its_matrix_depends_on_the_key(mixing):
    found = {np.asarray(mixing.matrix(jax.random.key(seed), jnp.int32(0))).tobytes() for seed in range(20)}
    assert mixing.is_drawn == (len(found) > 1)
    assert mixing.covers(mixing.num_rows, 0) == (not mixing.is_drawn)


def test_the_bound_of_noloco_is_an_average_over_its_random_pairs():
    algorithm = noloco_sgd.build(oracles.from_loss(lambda x, batch: jnp.sum(x * batch)), num_workers=4)
    assert cases.averages_over(algorithm, 1) == ["pairs"]


# Mixing on a sparse graph costs what its edges need, and gives the result of the matrix product.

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


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "argument", "name"), CASES)
def test_a_step_grows_with_the_edges(variant, argument, name):
    """There are twice as many edges, and four times as many pairs."""
    few, many = (work_of_a_step(build(variant, argument, name, n)) for n in (N, 2 * N))
    assert many < 2.4 * few


def mixed(argument, name, number, rows):
    made = part(argument, name, N)
    if argument == "mixing":
        return made.mix(KEY, number, rows)
    return jax.tree.map(jnp.add, *made.push(KEY, number, rows))


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(("argument", "name"), MIXERS)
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
def test_differences_are_those_of_the_matrix(name):
    topology, x = part("topology", name, N), np.random.default_rng(0).normal(size=(N, 3))
    differences = jax.jit(functools.partial(topologies.differences, topology))
    np.testing.assert_allclose(differences(x), x - topology.mixing_matrix @ x, atol=1e-13)
    assert not differences(np.full((N, 3), 0.1)).any()


@pytest.mark.parametrize(("variant", "argument", "name"), [case for case in CASES if "group" in case[1]])
def test_many_groups_are_averaged_like_few(variant, argument, name, monkeypatch):
    def run():
        algorithm = build(variant, argument, name, N, period=1)
        state = algorithm.init(KEY, jnp.zeros(3))
        return jax.jit(lambda state: algorithm.step(KEY, state, jnp.sin(jnp.arange(N * 1.0))))(state)

    found = run()
    monkeypatch.setattr(sparse_matrices, "SPARSE", N)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-13), found, run())


@pytest.mark.parametrize("topology", [topologies.star(32), topologies.erdos_renyi(N, 0.3)], ids=["small", "dense"])
def test_other_graphs_keep_the_product(topology):
    program = str(jax.make_jaxpr(functools.partial(topologies.mix, topology))(np.zeros(len(topology.adjacency))))
    assert "dot_general" in program
    assert "gather" not in program


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "name"), MIXERS)
def test_a_device_receives_less_than_twice_its_own_rows(argument, name):
    """However many neighbours they have, and even if rows are short."""
    mesh, x = Mesh(jax.devices()[:4], ("workers",)), np.random.default_rng(0).normal(size=(N, 64))
    rows = jax.device_put(x, NamedSharding(mesh, PartitionSpec("workers")))
    program = jax.jit(functools.partial(mixed, argument, name)).lower(0, rows).compile()
    np.testing.assert_allclose(program(0, rows), part(argument, name, N).matrix(KEY, 0) @ x, atol=1e-13)
    assert max(collectives.traffic(program.as_text(), 4, 1).between_workers) < 2 * x.nbytes / 4


@pytest.mark.slow
def test_a_large_cycle_contracts_as_its_dense_product_does():
    n = 2 * sparse_matrices.WHOLE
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


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "argument", "name", "more"), TIMED)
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


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [mixings.constant, mixings.pairs, mixings.matchings, mixings.matcha, shares.of_topology]
)
def test_a_networkx_graph_gives_the_matrices_of_its_topology(make):
    graph = networkx.path_graph(4)
    budget = {"budget": 0.5} if make is mixings.matcha else {}
    direct = make(graph, **budget)
    converted = make(topologies.from_networkx(graph), **budget)
    when = jax.random.key(0), jnp.int32(0)
    np.testing.assert_array_equal(direct.matrix(*when), converted.matrix(*when))
