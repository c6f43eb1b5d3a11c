"""Topologies mix symmetrically along their edges, converge to the mean, and have the spectra known from theory."""

from functools import partial

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from marks import slow_except

from elastic_jax import mixings, oracles, topologies
from elastic_jax._core import descriptions, sparse_matrices
from elastic_jax.algorithms import gossip_sgd

ALL = {
    "complete": (topologies.complete(6), networkx.complete_graph(6)),
    "ring": (topologies.ring(7), networkx.cycle_graph(7)),
    "ring of two": (topologies.ring(2), networkx.path_graph(2)),
    "ring of one": (topologies.ring(1), networkx.empty_graph(1)),
    "torus": (topologies.torus(3, 4), networkx.grid_2d_graph(3, 4, periodic=True)),
    "thin torus": (topologies.torus(2, 3), networkx.circular_ladder_graph(3)),
    "hypercube": (topologies.hypercube(8), networkx.hypercube_graph(3)),
    "star": (topologies.star(5), networkx.star_graph(4)),
    "exponential": (topologies.exponential(7), networkx.complete_graph(7)),
}
over_all = pytest.mark.parametrize("name", ALL)
EXACT = ("metropolis", "max_degree", "best_constant")
by_weights = pytest.mark.parametrize("weights", EXACT)


def random_graphs():
    """Generate connected graphs: a tree with some more edges."""
    return st.builds(
        lambda n, seed: networkx.compose(
            networkx.random_labeled_tree(n, seed=seed), networkx.gnp_random_graph(n, 0.3, seed=seed)
        ),
        st.integers(2, 9),
        st.integers(0, 10**6),
    )


@over_all
def test_graphs_agree_with_networkx(name):
    """They are equal up to the numbering of workers and have the same λ₂. `from_networkx` keeps the numbering."""
    topology, graph = ALL[name]
    assert networkx.is_isomorphic(networkx.from_numpy_array(topology.adjacency.astype(int)), graph)
    if len(graph) > 1:
        assert topologies.laplacian_lambda_2(topology) == pytest.approx(
            networkx.laplacian_spectrum(graph)[1], abs=1e-12
        )
    same = topologies.from_networkx(graph)
    np.testing.assert_array_equal(same.adjacency, networkx.to_numpy_array(graph) > 0)
    assert topologies.edges(same).shape == (graph.number_of_edges(), 2)


@settings(deadline=None, max_examples=30)
@given(random_graphs(), st.sampled_from(("metropolis", "max_degree")))
def test_mixing_matrices(graph, weights):
    """W is symmetric, doubly stochastic, positive on edges and diagonal, and zero elsewhere. ζ = 1 - gap < 1."""
    topology = topologies.from_networkx(graph, weights=weights)
    matrix, n = topology.mixing_matrix, len(graph)
    np.testing.assert_array_equal(matrix, matrix.T)
    np.testing.assert_allclose(matrix.sum(0), 1, atol=1e-15 * n)
    np.testing.assert_array_equal(matrix > 0, topology.adjacency | np.eye(n, dtype=bool))
    assert topologies.zeta(topology) == pytest.approx(1 - topologies.spectral_gap(topology), abs=1e-12)
    assert 0 <= topologies.zeta(topology) < 1
    degrees = topologies.degrees(topology)
    for i, j in topologies.edges(topology):
        largest = max(degrees[i], degrees[j]) if weights == "metropolis" else max(degrees)
        assert matrix[i, j] == 1 / (1 + largest)


@pytest.mark.parametrize("n", [3, 4, 5, 8])
def test_the_ring_has_its_theoretical_spectrum(n):
    """The Laplacian has λ₂ = 2 - 2 cos(2π/n). W has 1/3 + (2/3) cos(2πk/n), including the most negative."""
    topology, angles = topologies.ring(n), 2 * np.pi * np.arange(n) / n
    assert topologies.laplacian_lambda_2(topology) == pytest.approx(2 - 2 * np.cos(2 * np.pi / n))
    eigenvalues = 1 / 3 + 2 / 3 * np.cos(angles)
    np.testing.assert_allclose(np.sort(np.linalg.eigvalsh(topology.mixing_matrix)), np.sort(eigenvalues), atol=1e-14)
    assert topologies.spectral_gap(topology) == pytest.approx(1 - np.abs(eigenvalues[1:]).max())


def test_better_weights_mix_faster():
    """ζ decreases from Metropolis to best-constant to fastest weights.

    The fastest give 1/2 on a torus and 5/7 on a star of six.
    """
    for make in (partial(topologies.ring, 8), partial(topologies.star, 6), partial(topologies.torus, 3, 4)):
        zetas = [topologies.zeta(make(weights=weights)) for weights in ("metropolis", "best_constant", "fastest")]
        assert zetas[0] > zetas[1] > zetas[2] - 1e-6
    assert topologies.zeta(topologies.torus(3, 4, weights="fastest")) == pytest.approx(1 / 2, abs=1e-6)
    assert topologies.zeta(topologies.star(6, weights="fastest")) == pytest.approx(5 / 7, abs=1e-6)
    eigenvalues = np.linalg.eigvalsh(np.diag([2.0] * 8) - topologies.ring(8).adjacency)
    best = (eigenvalues[-1] - eigenvalues[1]) / (eigenvalues[-1] + eigenvalues[1])
    assert topologies.zeta(topologies.ring(8, weights="best_constant")) == pytest.approx(best)


def test_exponential_graphs_have_short_paths():
    """They are circulant with about 2⌈log₂ n⌉ - 1 neighbours, and their gap is much larger than that of the ring."""
    topology = topologies.exponential(16)
    assert topologies.neighbours(topology)[0] == [1, 2, 4, 8, 12, 14, 15]
    assert topologies.spectral_gap(topology) > 5 * topologies.spectral_gap(topologies.ring(16))
    assert topologies.is_bipartite(topologies.ring(6))
    assert not topologies.is_bipartite(topology)
    assert topologies.mixing_rate(topology) == pytest.approx(1 - topologies.zeta(topology) ** 2)


def test_random_graphs_are_connected_and_reproducible():
    """A seed always gives the same Erdős–Rényi graph with about rate · n (n - 1)/2 edges. Too few edges are refused."""
    one, same, other = (topologies.erdos_renyi(20, 0.4, seed=seed) for seed in (1, 1, 2))
    np.testing.assert_array_equal(one.adjacency, same.adjacency)
    assert not np.array_equal(one.adjacency, other.adjacency)
    assert 0.4 * 190 - 40 < len(topologies.edges(one)) < 0.4 * 190 + 40
    with pytest.raises(ValueError, match=r"rate = 0.01 .* 100 "):
        topologies.erdos_renyi(20, 0.01)


def test_a_users_matrix_becomes_a_topology():
    """Edges are its non-zero entries, which may be negative if the matrix still mixes."""
    topology = topologies.from_matrix([[0.6, 0.5, -0.1], [0.5, 0.0, 0.5], [-0.1, 0.5, 0.6]])
    assert topologies.edges(topology).tolist() == [[0, 1], [0, 2], [1, 2]]
    with pytest.raises(ValueError, match=r"^matrix = float64\[3\];.*\[n, n\]"):
        topologies.from_matrix(np.ones(3))


@by_weights
@pytest.mark.parametrize("n", [1, 2, 5])
def test_the_complete_graph_averages_in_one_step(n, weights):
    """W = J, so ζ = 0, the gap is 1, and the Laplacian has λ₂ = n."""
    topology = topologies.complete(n, weights=weights)
    np.testing.assert_allclose(topology.mixing_matrix, np.full((n, n), 1 / n), atol=1e-15)
    assert topologies.zeta(topology) == pytest.approx(0, abs=1e-14)
    assert topologies.spectral_gap(topology) == pytest.approx(1)
    assert topologies.laplacian_lambda_2(topology) == (pytest.approx(n) if n > 1 else np.inf)


def test_the_most_negative_eigenvalue_counts():
    """W = 0.1 I + 0.9 · swap has λ₂ = -0.8 and a gap of 0.2, not 1.8.

    A bipartite graph without a diagonal has ζ = 1.
    """
    swap = np.eye(2)[::-1]
    adjacency = swap.astype(bool)
    topology = topologies.check(topologies.Topology("swap", 0.1 * np.eye(2) + 0.9 * swap, adjacency))
    assert topologies.spectral_gap(topology) == pytest.approx(0.2)
    assert topologies.zeta(topologies.Topology("bipartite", swap, adjacency)) == pytest.approx(1)


def test_hypercubes_and_stars_have_their_theoretical_spectra():
    """A hypercube of dimension m has Laplacian λ₂ = 2 and gap 2/(m + 1).

    A star has λ₂ = 1 and a Metropolis gap of 1/n.
    """
    assert topologies.laplacian_lambda_2(topologies.hypercube(16)) == pytest.approx(2)
    assert topologies.spectral_gap(topologies.hypercube(16)) == pytest.approx(2 / 5)
    assert topologies.laplacian_lambda_2(topologies.star(6)) == pytest.approx(1)
    assert topologies.spectral_gap(topologies.star(6)) == pytest.approx(1 / 6)


def test_neighbours_degrees_and_edges_agree():
    """The expected values for a star of four are counted by hand."""
    topology = topologies.star(4)
    assert topologies.neighbours(topology) == [[1, 2, 3], [0], [0], [0]]
    assert topologies.degrees(topology).tolist() == [3, 1, 1, 1]
    assert topologies.edges(topology).tolist() == [[0, 1], [0, 2], [0, 3]]
    assert topologies.num_workers(topology) == 4


@over_all
@pytest.mark.parametrize("dtype", slow_except([jnp.float32, jnp.float64], jnp.float64))
def test_mixing_is_a_matrix_product(name, dtype, key):
    """Each leaf is multiplied by W, with rolls or a product. Dtypes and the mean over workers stay the same."""
    topology = ALL[name][0]
    n = topologies.num_workers(topology)
    rows = {"a": jax.random.normal(key, (n, 2, 3), dtype), "b": jax.random.normal(key, (n,), dtype)}
    mixed = topologies.mix(topology, rows)
    tolerance = 4 * np.finfo(dtype).eps
    for name_of_leaf, leaf in rows.items():
        expected = np.tensordot(topology.mixing_matrix, np.asarray(leaf, np.float64), 1)
        assert mixed[name_of_leaf].dtype == dtype
        np.testing.assert_allclose(mixed[name_of_leaf], expected, atol=4 * tolerance)
        np.testing.assert_allclose(np.mean(mixed[name_of_leaf], 0), np.mean(leaf, 0), atol=4 * tolerance)


@pytest.mark.slow
@pytest.mark.ci
@over_all
def test_differences_are_what_mixing_removes(name, key):
    """The mean of (I - W) X is zero up to rounding of the differences, however large X is."""
    topology = ALL[name][0]
    rows = 1000 + jax.random.normal(key, (topologies.num_workers(topology), 3), jnp.float32)
    found = topologies.differences(topology, rows)
    exact = np.asarray(rows, np.float64)
    np.testing.assert_allclose(found, exact - topology.mixing_matrix @ exact, atol=4e-6)
    np.testing.assert_allclose(np.mean(np.asarray(found, np.float64), 0), 0.0, atol=1e-6)


def test_rings_and_tori_are_mixed_by_rolls_and_other_graphs_by_a_product():
    """Rolls only move rows between neighbours. An asymmetric circulant checks their direction."""

    def primitives(topology):
        rows = jnp.zeros((topologies.num_workers(topology), 3))
        return {
            equation.primitive.name for equation in jax.make_jaxpr(lambda x: topologies.mix(topology, x))(rows).eqns
        }

    assert "dot_general" not in primitives(topologies.ring(6))
    assert "dot_general" not in primitives(topologies.torus(3, 4))
    assert "dot_general" not in primitives(topologies.exponential(256))
    assert "dot_general" in primitives(topologies.star(6))
    assert "dot_general" in primitives(topologies.complete(6))

    first = np.array([0.5, 0.3, 0.0, 0.2])
    directed = topologies.Topology("directed", np.stack([np.roll(first, i) for i in range(4)]), np.ones((4, 4), bool))
    rows = jnp.arange(8.0).reshape(4, 2)
    assert "dot_general" not in primitives(directed)
    np.testing.assert_allclose(topologies.mix(directed, rows), directed.mixing_matrix @ np.asarray(rows))


@pytest.mark.slow
@over_all
def test_mixing_contracts_the_distance_to_the_mean_by_zeta(name, key):
    """‖W X - X̄‖ <= ζ ‖X - X̄‖, with equality for an eigenvector."""
    topology = ALL[name][0]
    n = topologies.num_workers(topology)
    rows = np.asarray(jax.random.normal(key, (n, 5)))
    away = rows - rows.mean(0)
    after = np.asarray(topologies.mix(topology, jnp.asarray(away)))
    assert np.linalg.norm(after) <= topologies.zeta(topology) * np.linalg.norm(away) + 1e-12
    values, vectors = np.linalg.eigh(topology.mixing_matrix - 1 / n)
    slowest = vectors[:, np.argmax(np.abs(values))]
    slow = np.linalg.norm(np.asarray(topologies.mix(topology, jnp.asarray(slowest))) - slowest.mean())
    assert slow == pytest.approx(topologies.zeta(topology), abs=1e-9)


SQUARE = topologies.ring(4).adjacency
LINE = np.array([[0, 1, 0], [1, 0, 1], [0, 1, 0]], bool)


@pytest.mark.parametrize(
    ("matrix", "adjacency", "reason"),
    [
        (np.eye(3), np.zeros((3, 3), bool), "3 parts"),
        ([[0.5, 0.5, 0], [0.5, 0, 0.5], [0, 0.5, 0.4]], LINE, "row 2 sums to 0.9"),
        ([[0.6, 0.4, 0], [0.3, 0.3, 0.4], [0.1, 0.3, 0.6]], LINE, "not symmetric"),
        (
            [[0.5, 0.3, 0.2], [0.3, 0.4, 0.3], [0.2, 0.3, 0.5]],
            LINE,
            r"workers 0 and 2,.*neighbours",
        ),
        ([[1.5, -0.5, 0], [-0.5, 1, 0.5], [0, 0.5, 0.5]], LINE, "eigenvalue"),
        ([[0, 0.5, 0, 0.5], [0.5, 0, 0.5, 0], [0, 0.5, 0, 0.5], [0.5, 0, 0.5, 0]], SQUARE, "= 1; .*is bipartite"),
        (np.full((3, 3), np.nan), LINE, "an entry nan"),
        (np.eye(2), LINE, r"shape \(2, 2\)"),
    ],
)
def test_invalid_mixing_matrices_are_refused_with_a_reason(matrix, adjacency, reason):
    """Each condition has its own error message."""
    with pytest.raises(ValueError, match=f"^topology = mine .*{reason}"):
        topologies.check(topologies.Topology("mine", np.asarray(matrix, float), adjacency))


def test_the_number_of_workers_must_match():
    """For a value of another type, the error shows how to create a topology."""
    with pytest.raises(ValueError, match=r"8 workers.*num_workers = 6"):
        topologies.check(topologies.ring(8), num_workers=6)
    with pytest.raises(TypeError, match=r"topologies\.ring\(8\)"):
        topologies.check("ring")
    with pytest.raises(ValueError, match=r"^adjacency"):
        topologies.from_adjacency(np.eye(3, dtype=bool))
    with pytest.raises(ValueError, match=r"^adjacency = int64\[2, 2\];.*bool"):
        topologies.from_adjacency([[0, 1], [1, 0]])


def test_rounding_in_float32_matrices_is_corrected():
    """Rows then sum to 1, and zeros stay zeros. Errors beyond the precision of the matrix are refused."""
    exact = topologies.ring(7).mixing_matrix
    for matrix in (exact.astype(np.float32), jnp.asarray(exact, jnp.float32), (exact + 1e-9).astype(np.float32)):
        found = topologies.from_matrix(matrix).mixing_matrix
        np.testing.assert_allclose(found.sum(0), 1, atol=1e-14)
        np.testing.assert_allclose(found, exact, atol=1e-6)
    np.testing.assert_array_equal(topologies.from_matrix(exact.astype(np.float32)).mixing_matrix == 0, exact == 0)
    with pytest.raises(ValueError, match="sums to"):
        topologies.from_matrix((exact * 1.001).astype(np.float32))


def test_a_graph_can_be_given_as_a_mixing_or_a_topology():
    """This works for graphs from networkx and from the library."""
    import networkx

    graph = networkx.cycle_graph(5)
    expected = topologies.from_networkx(graph).mixing_matrix
    np.testing.assert_array_equal(topologies.check(graph).mixing_matrix, expected)
    for either in (graph, topologies.from_networkx(graph)):
        np.testing.assert_array_equal(mixings.check(either, num_rows=5).constant_matrix, expected)


def odd_ring_without_shares():
    """Return a ring whose workers move halfway between their neighbours.

    Its λ_n is near -1 and larger than λ₂ in absolute value.
    """
    matrix = (topologies.ring(401).mixing_matrix * 1.5) * ~np.eye(401, dtype=bool)
    return topologies.Topology("odd", matrix, matrix != 0)


LARGE = {
    "ring": partial(topologies.ring, 400),
    "odd ring": odd_ring_without_shares,
    "torus": partial(topologies.torus, 20, 15),
    "star": partial(topologies.star, 300),
    "complete": partial(topologies.complete, 300),
    "path": lambda: topologies.from_networkx(networkx.path_graph(300)),
    "random": lambda: topologies.from_networkx(networkx.random_regular_graph(4, 300, seed=0)),
    "best weights": partial(topologies.ring, 300, weights="best_constant"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LARGE)
def test_constants_of_large_graphs_agree_with_a_dense_decomposition(name, monkeypatch):
    """They are computed by Lanczos' method, or with the inverse if it does not converge."""
    topology = LARGE[name]()
    matrix, n = topology.mixing_matrix, topologies.num_workers(topology)
    laplacian = np.diag(topologies.degrees(topology)) - topology.adjacency.astype(float)
    expected = np.abs(np.linalg.eigvalsh(matrix - 1 / n)).max()
    monkeypatch.setattr(sparse_matrices, "WHOLE", 10)
    for restarts in (sparse_matrices._RESTARTS, 1):
        monkeypatch.setattr(sparse_matrices, "_RESTARTS", restarts)
        monkeypatch.setattr(sparse_matrices, "_NORMS", {})
        assert topologies.zeta(topology) == pytest.approx(expected, abs=1e-13)
        assert topologies.spectral_gap(topology) == pytest.approx(1 - expected, abs=1e-13)
        assert topologies.laplacian_lambda_2(topology) == pytest.approx(
            np.linalg.eigvalsh(laplacian)[1], abs=1e-14 * laplacian.max()
        )
    assert topologies.is_bipartite(topology) == networkx.is_bipartite(
        networkx.from_numpy_array(topology.adjacency.astype(int))
    )


@pytest.mark.parametrize("n", [1, 2, 7, 129, sparse_matrices.WHOLE, sparse_matrices.WHOLE + 1])
def test_components_are_those_of_networkx(n):
    """A path has the longest distances; edges may be given in one direction only."""
    for graph in (networkx.path_graph(n), networkx.empty_graph(n), networkx.gnm_random_graph(n, n // 2, seed=0)):
        edges = sparse_matrices.entries(np.triu(networkx.to_numpy_array(graph)))
        assert sparse_matrices.num_components(edges, n) == networkx.number_connected_components(graph)


def test_the_norm_of_a_graph_is_computed_once(monkeypatch):
    """This holds for any number of parts that the graph passes through on its way to an algorithm."""
    found = []
    largest = sparse_matrices._spectral_radius
    monkeypatch.setattr(sparse_matrices, "_NORMS", {})
    monkeypatch.setattr(
        sparse_matrices, "_spectral_radius", lambda *given: found.append(given[0].shape) or largest(*given)
    )
    oracle = oracles.from_loss(lambda x, batch: jnp.sum((x - batch) ** 2))
    algorithm = gossip_sgd.build(oracle, num_workers=2100, mixing=mixings.constant(topologies.torus(42, 50)))
    zeta = 0.6 + 0.4 * np.cos(2 * np.pi / 50)
    assert algorithm.step.keywords["mixing"].contraction == pytest.approx(1 - zeta**2, abs=1e-13)
    assert found == [(2100, 2100)]
    topology = topologies.ring(300)
    topology.mixing_matrix[:] = (np.eye(300) + topology.mixing_matrix) / 2  # programs may write to it
    assert topologies.zeta(topology) == pytest.approx(2 / 3 + np.cos(2 * np.pi / 300) / 3, abs=1e-13)


@pytest.mark.parametrize("form", ["csr_array", "coo_matrix"])
@pytest.mark.parametrize("dtype", [bool, int, float])
def test_sparse_matrices_are_equivalent_to_dense_ones(form, dtype):
    """This also holds for the records of runs."""
    from scipy import sparse

    edges = getattr(sparse, form)(topologies.star(5).adjacency.astype(dtype))
    found, expected = (topologies.from_adjacency(each) for each in (edges, topologies.star(5).adjacency))
    np.testing.assert_array_equal(found.mixing_matrix, expected.mixing_matrix)
    assert descriptions.as_record(found) == descriptions.as_record(expected)
    weights = topologies.from_matrix(getattr(sparse, form)(expected.mixing_matrix))
    np.testing.assert_array_equal(weights.mixing_matrix, expected.mixing_matrix)
    with pytest.raises(ValueError, match=r"adjacency .* 0.5;.*0 or 1"):
        topologies.from_adjacency(getattr(sparse, form)(0.5 * topologies.star(5).adjacency))
    with pytest.raises(ValueError, match=r"adjacency = float64\[2, 3\];.*\[n, n\]"):
        topologies.from_adjacency(getattr(sparse, form)(np.ones((2, 3))))


@pytest.mark.parametrize(
    "make",
    [topologies.ring, topologies.complete, topologies.star, partial(topologies.torus, 2), topologies.exponential],
)
def test_too_many_workers_are_refused_immediately(make):
    with pytest.raises(ValueError, match=r" = 100000 .*graph.* 32768"):
        make(100_000)
