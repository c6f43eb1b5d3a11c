"""Topologies: undirected graphs of workers, their mixing matrices and their spectra.

In one mixing, each worker takes a weighted mean of its own and its neighbours' values:

    x^i = Σ_j W_ij y^j          one mixing, W symmetric and doubly stochastic

W_ij is zero if workers i and j are not neighbours. One mixing shrinks the distance to
the mean at least by the factor ζ = ‖W - J‖₂, where J = 11ᵀ/n. For a symmetric W, this
factor is max(|λ₂|, |λ_n|).

Sources: Xiao, Boyd, Fast Linear Iterations for Distributed Averaging, Systems & Control
Letters 2004 (recalled), for the weights; Wang, Joshi, Cooperative SGD, JMLR 2021,
arXiv 1808.07576 (read), for ζ.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._core import arguments, descriptions, limits, products, sparse_matrices
from elastic_jax.base import PyTree

# The type of topologies, and how to make one from your own graph or matrix.

ROUNDING = 1e-9
"""Tolerance with which a mixing matrix must be symmetric and doubly stochastic."""


class Topology(NamedTuple):
    """A connected graph on n workers, made by a call like `topologies.ring(8)`."""

    name: str
    """The call that made the topology, for use in messages."""
    mixing_matrix: np.ndarray
    """float64[n, n]. The symmetric W: rows and columns sum to 1, and ‖W - J‖₂ < 1."""
    adjacency: np.ndarray
    """bool[n, n]. True for neighbours; symmetric, and False on the diagonal."""
    grid: tuple[int, ...] | None = None
    """Shape of a periodic grid on which all workers have the same relative neighbours.

    For example, a ring has the shape (n,). None means (n,), a single ring.
    """


def from_networkx(graph: Any, *, weights: str = "metropolis") -> Topology:
    """Make a topology from an undirected networkx graph.

    Args:
        graph: a connected, undirected graph without parallel edges or self-loops. Its
            nodes, in their order, become workers 0, 1, ... Edge attributes are ignored.
        weights: the rule for the mixing weights; see `from_adjacency`.
    """
    import networkx  # slow to import, and needed only for graphs

    arguments.instance("graph", graph, networkx.Graph, "e.g. networkx.path_graph(4)")
    if graph.is_directed() or graph.is_multigraph():
        kind = type(graph).__name__
        raise ValueError(f"graph = {graph} is a {kind}; it must be undirected without parallel edges")
    if not len(graph):
        raise ValueError(f"graph = {graph} has no nodes; it must have one for each worker")
    looped = list(networkx.nodes_with_selfloops(graph))
    if looped:
        raise ValueError(
            f"graph = {graph} has an edge from {looped[0]!r} to itself, one of {len(looped)}; it must have none: see "
            "graph.remove_edges_from(list(networkx.selfloop_edges(graph)))"
        )
    sparse_matrices.empty(len(graph), bool)  # raises an error if there are too many workers
    adjacency = networkx.to_scipy_sparse_array(graph, weight=None, dtype=bool).toarray()
    return from_adjacency(adjacency, weights=weights, name=graph.name or f"from_networkx({len(graph)})")


@descriptions.part(name="topologies.from_matrix")
def from_matrix(matrix: Any, *, name: str = "from_matrix") -> Topology:
    """Make a topology from a mixing matrix, whose non-zero entries are the edges.

    Args:
        matrix: the mixing matrix W, float[n, n], as an array or a SciPy sparse matrix.
            It must be symmetric, with rows that sum to 1 and ‖W - J‖₂ < 1. Entries may
            be negative.
        name: the name of the topology, for use in messages.
    """
    if _is_sparse(matrix):
        return from_matrix(_densify("matrix", matrix), name=name)
    matrix = arguments.balanced(arguments.square_matrix("matrix", matrix), matrix)
    adjacency = np.abs(matrix) > ROUNDING
    np.fill_diagonal(adjacency, False)
    return check(Topology(name, matrix, adjacency))


@descriptions.part(name="topologies.from_adjacency")
def from_adjacency(
    adjacency: Any,
    *,
    weights: str = "metropolis",
    name: str = "from_adjacency",
    grid: tuple[int, ...] | None = None,
) -> Topology:
    """Make a topology from an adjacency matrix.

    Args:
        adjacency: the adjacency matrix of a connected graph, bool[n, n], symmetric and
            False on the diagonal. A SciPy sparse matrix is also accepted, and its
            entries may also be the numbers 0 and 1.
        weights: the rule for the weight of neighbours i, j with degrees d_i, d_j.
            "metropolis" is W_ij = 1 / (1 + max(d_i, d_j)), and "max_degree" is
            W_ij = 1 / (1 + max_k d_k). Both rules give a positive diagonal, so mixing
            also converges on bipartite graphs. "best_constant" is the best weight that
            is the same for all edges. "fastest" gives the best weights of all, and
            needs cvxpy.
        name: the name of the topology, for use in messages.
        grid: the shape of the periodic grid; see `Topology`.

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and what it must be.
    """
    arguments.one_of("weights", weights, WEIGHTS)
    if _is_sparse(adjacency):
        matrix = _densify("adjacency", adjacency)
        if matrix.dtype != bool and not np.isin(matrix[matrix != 0], 1).all():
            invalid_entry = next(entry for entry in matrix[matrix != 0].tolist() if entry != 1)
            raise ValueError(f"adjacency has an entry {invalid_entry}; all must be 0 or 1, as in adjacency != 0")
        return from_adjacency(matrix.astype(bool), weights=weights, name=name, grid=grid)

    matrix = arguments.array("adjacency", adjacency)
    if matrix.dtype != bool or matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or not matrix.size:
        raise ValueError(f"adjacency = {arguments.describe(matrix)}; it must be bool[n, n] with n >= 1")
    edges = sparse_matrices.entries(matrix)
    if matrix.diagonal().any() or not matrix[edges.columns, edges.rows].all():
        raise ValueError(f"adjacency of {name} must be symmetric and False on the diagonal")
    _check_connected(edges, len(matrix), f"topology = {name}")
    return check(Topology(name, WEIGHTS[weights](matrix), matrix, grid))


def _is_sparse(matrix: Any) -> bool:
    return any(base.__module__.startswith("scipy.sparse") for base in type(matrix).__mro__)


def _densify(name: str, matrix: Any) -> np.ndarray:
    """Convert a sparse matrix of SciPy to an array."""
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1]:
        raise ValueError(f"{name} = {matrix.dtype}{list(matrix.shape)}; it must be [n, n] with n >= 1")
    sparse_matrices.empty(matrix.shape[0], bool)  # raises an error if there are too many workers
    return np.asarray(matrix.toarray())


def check(topology: Topology | Callable[[int], Topology], *, num_workers: int | None = None) -> Topology:
    """Validate a topology and return it.

    The topology must be connected, and repeated mixing must converge to the mean. If
    `num_workers` is given, the topology must have that many workers.

    With `num_workers`, `topology` may also be a function such as `topologies.ring`,
    which is called with that number. A networkx graph is converted by `from_networkx`.

    Raises:
        TypeError, ValueError: if a condition does not hold. The message names it.
    """
    resolved: Any = topology(num_workers) if num_workers is not None and callable(topology) else topology
    if is_graph(resolved) and not isinstance(resolved, Topology):
        resolved = from_networkx(resolved)
    if not isinstance(resolved, Topology):
        arguments.instance("topology", topology, Topology, "e.g. topologies.ring(8)")

    matrix = np.asarray(resolved.mixing_matrix)
    adjacency = np.asarray(resolved.adjacency)
    subject = f"topology = {resolved.name}"
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or matrix.shape != adjacency.shape:
        raise ValueError(
            f"{subject} has a mixing matrix of shape {matrix.shape} and an adjacency of shape "
            f"{adjacency.shape}; both must be [n, n]"
        )
    if num_workers is not None and matrix.shape[0] != num_workers:
        raise ValueError(f"{subject} has {matrix.shape[0]} workers; it must have num_workers = {num_workers}")

    weights = sparse_matrices.entries(matrix)
    if not np.isfinite(weights.values).all():
        raise ValueError(f"{subject} has a mixing matrix with an entry {matrix.min()}; all must be finite")
    if sparse_matrices.asymmetry(matrix, weights) > ROUNDING:
        raise ValueError(f"{subject} has a mixing matrix that is not symmetric")
    sums = matrix.sum(axis=1)
    row_errors = np.abs(sums - 1)
    if row_errors.max() > ROUNDING:
        worst = row_errors.argmax()
        raise ValueError(
            f"{subject} has a mixing matrix whose row {worst} sums to {sums[worst]}; it must be doubly "
            "stochastic: all rows and columns sum to 1"
        )

    is_edge = adjacency[weights.rows, weights.columns].astype(bool) | (weights.rows == weights.columns)
    non_edges = np.flatnonzero((np.abs(weights.values) > ROUNDING) & ~is_edge)
    if non_edges.size:
        i = weights.rows[non_edges[0]]
        j = weights.columns[non_edges[0]]
        raise ValueError(f"{subject} mixes workers {i} and {j}, which are not neighbours")

    edges = sparse_matrices.entries(adjacency)
    _check_connected(edges, len(matrix), subject)
    deviation = _norm_of_deviations(matrix, weights)
    if deviation > 1 - ROUNDING:
        raise ValueError(
            f"{subject} has ‖W - J‖₂ = {deviation:.6g}; it must be below 1{_explain_no_convergence(matrix, edges)}"
        )
    return resolved


def is_graph(value: Any) -> bool:
    """Return whether `value` is a topology or a networkx graph.

    The test does not import networkx.
    """
    return isinstance(value, Topology) or any(base.__module__.startswith("networkx.") for base in type(value).__mro__)


def num_workers(topology: Topology) -> int:
    """Return n, the number of workers."""
    return len(topology.mixing_matrix)


def degrees(topology: Topology) -> np.ndarray:
    """Return the number of neighbours of each worker: int[n]."""
    return np.asarray(topology.adjacency).sum(axis=1)


def neighbours(topology: Topology) -> list[list[int]]:
    """Return the neighbours of every worker, in ascending order."""
    return [np.flatnonzero(row).tolist() for row in topology.adjacency]


def edges(topology: Topology) -> np.ndarray:
    """Return every edge once, smaller worker first, sorted by workers: int32[m, 2]."""
    return np.argwhere(np.triu(topology.adjacency)).astype(np.int32)


@descriptions.part(name="topologies.lazy")
def lazy(topology: Topology, share: float = 0.5) -> Topology:
    """Make mixing lazy: replace W by (1 - s) I + s W.

    Workers then move only a fraction s of the way. With s = 1/2, no eigenvalue is
    negative.

    Args:
        topology: the topology with the mixing matrix W.
        share: the fraction s, in (0, 1].

    Raises:
        TypeError, ValueError: if an argument is invalid. The message names the
            argument, its value and its range.
    """
    topology = check(topology)
    share = arguments.fraction("share", share)
    matrix = share * np.asarray(topology.mixing_matrix)
    np.fill_diagonal(matrix, (1 - share) + matrix.diagonal())
    return topology._replace(mixing_matrix=matrix)


def num_messages(topology: Topology) -> np.ndarray:
    """Return how many other workers each worker sends its parameters to: int32[n]."""
    return sparse_matrices.num_others(np.asarray(topology.mixing_matrix).T)


def norm_of_deviations(matrix: np.ndarray) -> float:
    """Return ‖W - J‖₂ of any matrix [n, n] whose rows and columns sum to 1."""
    matrix = np.asarray(matrix)
    return _norm_of_deviations(matrix, sparse_matrices.entries(matrix))


def _norm_of_deviations(matrix: np.ndarray, nonzero: sparse_matrices.Entries) -> float:
    """Return ‖W - J‖₂, using the entries `nonzero` to be fast for many workers."""
    if len(matrix) > sparse_matrices.WHOLE and sparse_matrices.asymmetry(matrix, nonzero) <= ROUNDING:
        return sparse_matrices.zeta(matrix, nonzero)
    return float(np.linalg.norm(matrix - 1.0 / len(matrix), 2))


def _check_connected(edges: sparse_matrices.Entries, num_workers: int, subject: str) -> None:
    parts = sparse_matrices.num_components(edges, num_workers)
    if parts != 1:
        raise ValueError(f"{subject} falls into {parts} parts; it must be connected")


def _explain_no_convergence(matrix: np.ndarray, edges: sparse_matrices.Entries) -> str:
    """Explain why a connected graph does not mix to the mean."""
    if sparse_matrices.is_bipartite(edges, len(matrix)) and not matrix.diagonal().any():
        return (
            ": the graph is bipartite and no worker keeps a share, so that the two halves swap their means forever; "
            "give every worker a weight of its own, e.g. (I + W)/2"
        )
    return ": an eigenvalue other than that of the mean is not inside (-1, 1)"


# Weights: from a graph to a symmetric and doubly stochastic matrix.


def _metropolis(adjacency: np.ndarray) -> np.ndarray:
    """Return W_ij = 1 / (1 + max(d_i, d_j)), where d are the degrees.

    Workers need to know only the degrees of their neighbours.
    """
    degrees = adjacency.sum(axis=1)
    edges = sparse_matrices.entries(adjacency)
    return _matrix_from_edge_weights(
        edges, len(adjacency), 1.0 / (1.0 + np.maximum(degrees[edges.rows], degrees[edges.columns]))
    )


def _max_degree(adjacency: np.ndarray) -> np.ndarray:
    """W_ij = 1 / (1 + max_k d_k)."""
    return _matrix_from_edge_weights(
        sparse_matrices.entries(adjacency), len(adjacency), 1.0 / (1.0 + adjacency.sum(axis=1).max())
    )


def _best_constant(adjacency: np.ndarray) -> np.ndarray:
    """Return the W with the least ζ that has the same weight on all edges.

    It is W = I - a L, with the Laplacian L and a = 2 / (λ₂(L) + λ_n(L)). The diagonal
    may be negative, e.g. 1 - a d_i for the centre of a star.
    """
    if len(adjacency) == 1:
        return np.ones((1, 1))
    smallest, largest = sparse_matrices.laplacian_extremes(adjacency)
    return _matrix_from_edge_weights(sparse_matrices.entries(adjacency), len(adjacency), 2.0 / (smallest + largest))


def _fastest(adjacency: np.ndarray) -> np.ndarray:
    """Compute the symmetric W with the least ζ by a semidefinite program in `cvxpy`.

    Raises:
        ImportError: cvxpy is not installed; the message says how to install it.
    """
    try:
        import cvxpy
    except ImportError as error:
        raise ImportError("weights = 'fastest' needs cvxpy; install it with: pip install cvxpy") from error

    n = len(adjacency)
    smaller, larger = np.nonzero(np.triu(adjacency))
    if not len(smaller):
        return np.ones((1, 1))
    incidence = np.zeros((n, len(smaller)))
    incidence[smaller, np.arange(len(smaller))] = 1.0
    incidence[larger, np.arange(len(smaller))] = -1.0

    edge_weights = cvxpy.Variable(len(smaller))
    deviations = np.eye(n) - incidence @ cvxpy.diag(edge_weights) @ incidence.T - np.full((n, n), 1.0 / n)
    cvxpy.Problem(cvxpy.Minimize(cvxpy.norm(deviations, 2))).solve()
    matrix = np.zeros((n, n))
    matrix[smaller, larger] = matrix[larger, smaller] = edge_weights.value
    return _completed(matrix)


def _matrix_from_edge_weights(
    edges: sparse_matrices.Entries, num_workers: int, weights: np.ndarray | float
) -> np.ndarray:
    """Return the matrix with these edge weights, and rows that sum to 1."""
    matrix = sparse_matrices.empty(num_workers, float)
    matrix[edges.rows, edges.columns] = weights
    return _completed(matrix)


def _completed(matrix: np.ndarray) -> np.ndarray:
    """Fill in the diagonal that makes rows sum to 1."""
    # summed without the diagonal, so that rows sum to 1 as exactly as possible
    np.fill_diagonal(matrix, 0.0)
    np.fill_diagonal(matrix, 1.0 - matrix.sum(axis=1))
    return matrix


WEIGHTS: Mapping[str, Callable[[np.ndarray], np.ndarray]] = {
    "metropolis": _metropolis,
    "max_degree": _max_degree,
    "best_constant": _best_constant,
    "fastest": _fastest,
}
"""Rules for mixing weights by name. Each maps the adjacency bool[n, n] to W."""


# Common graphs.

MOST_DRAWS = 100
"""Number of random graphs to draw before giving up on a connected one."""


@descriptions.part(name="topologies.complete")
def complete(num_workers: int, *, weights: str = "metropolis") -> Topology:
    """Connect every worker with every other worker, so W = J."""
    n = arguments.worker_count(num_workers)
    if n <= sparse_matrices.MOST_WORKERS:  # above, that limit is the one to name
        limits.check_matrices(4, n, {"num_workers": n})  # W, and the row, column and weight of each edge
    adjacency = ~sparse_matrices.empty(n, bool)
    np.fill_diagonal(adjacency, False)
    return from_adjacency(adjacency, weights=weights, name=f"complete({n})", grid=(n,))


@descriptions.part(name="topologies.ring")
def ring(num_workers: int, *, weights: str = "metropolis") -> Topology:
    """Connect worker i with workers i - 1 and i + 1 modulo n.

    For n >= 3, the worker and both its neighbours have weight 1/3.
    """
    n = arguments.worker_count(num_workers)
    return from_adjacency(_circulant(n, [1]), weights=weights, name=f"ring({n})", grid=(n,))


@descriptions.part(name="topologies.torus")
def torus(num_rows: int, num_columns: int, *, weights: str = "metropolis") -> Topology:
    """Connect workers in a grid with periodic boundaries.

    Worker r · num_columns + c is at row r and column c.
    """
    rows = arguments.positive_integer("num_rows", num_rows)
    columns = arguments.positive_integer("num_columns", num_columns)
    if rows * columns > sparse_matrices.MOST_WORKERS:
        raise ValueError(
            f"num_rows = {rows} and num_columns = {columns} are too many workers for a graph; their product must be at "
            f"most {sparse_matrices.MOST_WORKERS}"
        )
    workers = np.arange(rows * columns)
    row, column = np.divmod(workers, columns)
    adjacency = _adjacency_from_edges(
        workers, [(row + 1) % rows * columns + column, row * columns + (column + 1) % columns]
    )
    return from_adjacency(adjacency, weights=weights, name=f"torus({rows}, {columns})", grid=(rows, columns))


def _squarest_torus(num_workers: int) -> Topology:
    """Return the graph that a bare `torus` means in commands: 2 by 4 for 8 workers."""
    num_rows = max(rows for rows in range(1, int(num_workers**0.5) + 1) if num_workers % rows == 0)
    return torus(num_rows, num_workers // num_rows)


@descriptions.part(name="topologies.hypercube")
def hypercube(num_workers: int, *, weights: str = "metropolis") -> Topology:
    """Connect workers whose numbers differ in one binary digit.

    `num_workers` must be a power of two.
    """
    n = arguments.worker_count(num_workers)
    if n & (n - 1):
        raise ValueError(f"num_workers = {n} is not a power of two; a hypercube has 1, 2, 4, 8, ... workers")
    workers = np.arange(n)
    adjacency = _adjacency_from_edges(workers, [workers ^ (1 << digit) for digit in range(n.bit_length() - 1)])
    return from_adjacency(adjacency, weights=weights, name=f"hypercube({n})", grid=(2,) * (n.bit_length() - 1) or (1,))


@descriptions.part(name="topologies.exponential")
def exponential(num_workers: int, *, weights: str = "metropolis") -> Topology:
    """Connect worker i with i ± 1, i ± 2, i ± 4, ... modulo n.

    A worker has about 2 log₂ n neighbours, and the spectral gap shrinks as 1 / log n.
    """
    n = arguments.worker_count(num_workers)
    powers = [2**power for power in range(max(1, (n - 1).bit_length()))]
    return from_adjacency(_circulant(n, powers), weights=weights, name=f"exponential({n})", grid=(n,))


@descriptions.part(name="topologies.star")
def star(num_workers: int, *, weights: str = "metropolis") -> Topology:
    """Connect worker 0 with all others."""
    n = arguments.worker_count(num_workers)
    adjacency = sparse_matrices.empty(n, bool)
    adjacency[0, 1:] = adjacency[1:, 0] = True
    return from_adjacency(adjacency, weights=weights, name=f"star({n})")


@descriptions.part(name="topologies.erdos_renyi")
def erdos_renyi(num_workers: int, rate: float, *, seed: int = 0, weights: str = "metropolis") -> Topology:
    """Connect each pair of workers with probability `rate`.

    Graphs are drawn until one is connected.

    Args:
        num_workers: the number of workers n >= 1.
        rate: the probability of an edge, in [0, 1].
        seed: an integer >= 0. The same seed gives the same graph.
        weights: the rule for the mixing weights; see `from_adjacency`.

    Raises:
        ValueError: if an argument is out of range, or none of 100 graphs is connected.
    """
    n = arguments.worker_count(num_workers)
    rate = arguments.zero_to_one("rate", rate)
    seed = arguments.integer("seed", seed, low=0)
    sparse_matrices.empty(n, bool)  # raises an error if there are too many workers
    limits.check_matrices(1, n, {"num_workers": n})

    generator = np.random.default_rng(seed)
    for _ in range(MOST_DRAWS):
        upper = np.triu(generator.random((n, n)) < rate, 1)
        adjacency = upper | upper.T
        if sparse_matrices.num_components(sparse_matrices.entries(adjacency), n) == 1:
            return from_adjacency(adjacency, weights=weights, name=f"erdos_renyi({n}, {rate:g}, seed={seed})")
    raise ValueError(
        f"rate = {rate} is too small: none of {MOST_DRAWS} random graphs on {n} workers is connected; most are for "
        f"rates above {np.log(max(n, 2)) / n:.3g}"
    )


def _circulant(num_workers: int, distances: list[int]) -> np.ndarray:
    """Return bool[n, n]: True for workers at one of the distances on a ring."""
    workers = np.arange(num_workers)
    return _adjacency_from_edges(workers, [(workers + distance) % num_workers for distance in distances])


def _adjacency_from_edges(workers: np.ndarray, ends: list[np.ndarray]) -> np.ndarray:
    """Return the adjacency bool[n, n] that joins workers[k] with each ends[...][k].

    Self-loops are left out.
    """
    adjacency = sparse_matrices.empty(len(workers), bool)
    for partners in ends:
        adjacency[workers, partners] = adjacency[partners, workers] = True
    np.fill_diagonal(adjacency, False)
    return adjacency


# Spectral constants of mixing matrices and graphs.


def zeta(topology: Topology) -> float:
    """Return ζ = ‖W - J‖₂ in [0, 1), for which ‖W X - X̄‖ <= ζ ‖X - X̄‖."""
    return norm_of_deviations(topology.mixing_matrix)


def spectral_gap(topology: Topology) -> float:
    """Return the spectral gap 1 - max(|λ₂|, |λ_n|) of W, in (0, 1]; 1 for n = 1."""
    if num_workers(topology) > sparse_matrices.WHOLE:
        return 1.0 - zeta(topology)
    eigenvalues = np.linalg.eigvalsh(topology.mixing_matrix)[::-1]
    return float(1.0 - np.abs(eigenvalues[1:]).max(initial=0.0))


def mixing_rate(topology: Topology) -> float:
    """Return p = 1 - ζ² in (0, 1], for which ‖W X - X̄‖² <= (1 - p) ‖X - X̄‖².

    Source: Koloskova, Loizou, Boreiri, Jaggi, Stich, A Unified Theory of Decentralized
    SGD, ICML 2020, arXiv 2003.10422 (recalled).
    """
    return 1.0 - zeta(topology) ** 2


def laplacian_lambda_2(topology: Topology) -> float:
    """Return the eigenvalue λ₂ > 0 of the graph's Laplacian D - A.

    It is 2 - 2 cos(2π/n) for a ring, and ∞ for n = 1.
    """
    if num_workers(topology) == 1:
        return float("inf")
    return sparse_matrices.laplacian_extremes(np.asarray(topology.adjacency))[0]


def is_bipartite(topology: Topology) -> bool:
    """Return whether the workers form two groups, with edges only between the groups.

    On such a graph, W needs a positive diagonal.
    """
    return sparse_matrices.is_bipartite(sparse_matrices.entries(np.asarray(topology.adjacency)), num_workers(topology))


# Mixing of stacked parameters: by rolls, by reading only neighbours, or by a matrix product.


def mix(topology: Topology, rows: PyTree) -> PyTree:
    """Mix the workers' rows once: return W X, leaf by leaf, [n, ...] -> [n, ...].

    W is applied in one of three ways:

    - By rolls, if all workers of a grid have the same few relative neighbours (rings,
      tori). Rolls cost O(n d). If workers are spread over devices, only neighbours
      communicate.
    - Otherwise by reading only the neighbours' rows, if fewer than one in 16 entries of
      W is non-zero. This costs O(d) for each edge.
    - Otherwise by a matrix product in full precision.
    """
    return products.product_or_rolls(topology.mixing_matrix, topology.grid, rows)


def differences(topology: Topology, rows: PyTree) -> PyTree:
    """Return (I - W) X = Σ_j W_ij (x^i - x^j), leaf by leaf: [n, ...] -> [n, ...].

    The result is in float32 or wider. It is computed from the differences, so its
    rounding errors are relative to the differences. X - W X would have errors relative
    to X. A dual variable that accumulated those errors would make the workers' mean
    drift with the square of the number of steps.
    """
    rows = jax.tree.map(products.wide, rows)
    return jax.tree.map(
        jnp.negative, products.product_or_rolls(topology.mixing_matrix, topology.grid, rows, is_relative=True)
    )
