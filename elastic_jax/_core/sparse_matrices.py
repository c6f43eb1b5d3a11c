"""Represent the graphs and mixing matrices of many workers by their few non-zeros.

Eigenvalues are computed by Lanczos' method. If they are too close to 1, as for long
rings, they are computed from the inverse of I - W, whose factors then have few
non-zeros. Both methods agree with a dense decomposition to about 1e-14.
"""

import hashlib
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

import numpy as np

from elastic_jax._core import limits

Function = TypeVar("Function", bound=Callable[..., Any])

WHOLE = 256
"""Most workers for which a matrix is decomposed densely, which takes milliseconds."""
MOST_WORKERS = 1 << 15
"""Largest number of workers in a graph: W is a dense array of n² numbers, here 8 GiB."""
SPARSE = 16
"""A matrix counts as sparse if it has more than this many entries per non-zero.

Dense products are faster per entry.
"""
_RESTARTS = 150
"""Number of restarts of Lanczos' method with 20 vectors.

The products with W then take about a second for 10,000 workers.
"""
_BEYOND = 1e-6
"""Distance outside [-1, 1] at which the shifted matrix is inverted."""
_NORMS: dict[bytes, float] = {}
"""{hash of a matrix: ‖W - J‖₂}: several parts ask for the value of the same graph."""


class Entries(NamedTuple):
    """The non-zeros of a matrix [n, n], row by row.

    Arrays that change from step to step are traced.
    """

    rows: Any
    """int[m]."""
    columns: Any
    """int[m]."""
    values: Any
    """[m]."""


def entries(matrix: np.ndarray) -> Entries:
    """Return the non-zeros of a matrix, including entries that are not finite."""
    indices = np.flatnonzero(matrix != 0)  # on booleans it is three times as fast
    return Entries(*np.divmod(indices, matrix.shape[1]), matrix.reshape(-1)[indices])


def is_sparse(num_nonzeros: int, num_entries: int) -> bool:
    """Return whether a matrix is best handled as a list of its non-zeros.

    This is never so for up to 32 workers that each have a neighbour.
    """
    return SPARSE * num_nonzeros < num_entries


def num_others(matrix: np.ndarray) -> np.ndarray:
    """Return the number of messages that each worker sends, int32[n].

    This is the number of non-zeros in the worker's column, outside the diagonal.
    """
    return (np.count_nonzero(matrix, axis=0) - (matrix.diagonal() != 0)).astype(np.int32)


def as_factor(matrix: np.ndarray) -> Any:
    """Return a matrix [n, n] in the form in which `@` with a dense one is fastest."""
    is_large = len(matrix) > WHOLE and is_sparse(4 * int(np.count_nonzero(matrix)), matrix.size)
    return _to_csr(entries(matrix), len(matrix)) if is_large else matrix


def union_entries(matrices: np.ndarray) -> Entries | None:
    """Return the positions where any of the matrices [c, n, n] is not zero.

    The values have the shape [c, m]. The result is None if there are many positions.
    """
    is_used = np.asarray(matrices.any(axis=0))
    if not is_sparse(int(np.count_nonzero(is_used)), is_used.size):
        return None
    rows, columns, _ = entries(is_used)
    return Entries(rows, columns, matrices[:, rows, columns])


def listed_by(listing: Callable[..., Entries | None]) -> Callable[[Function], Function]:
    """Attach a `listing` of the entries to a function that returns a matrix.

    `listing` takes the same arguments as the function. It returns all relevant entries
    off the diagonal, in any order, and may return None if there are many. The listing
    belongs to the function, so a part whose function is replaced does not keep an
    outdated listing.
    """

    def decorate(function: Function) -> Function:
        vars(function)["listing"] = listing
        return function

    return decorate


def list_entries(function: Callable[..., Any], *args: Any) -> Entries | None:
    """Return the entries of `function(*args)` without building the matrix, or None."""
    bound = function if isinstance(function, partial) else partial(function)
    listing = getattr(bound.func, "listing", None)
    # `functools.wraps` copies the attribute to a function that may return something else
    if listing is None or hasattr(bound.func, "__wrapped__"):
        return None
    return listing(*bound.args, *args, **bound.keywords)


def empty(num_workers: int, dtype: Any) -> np.ndarray:
    """Return zeros [n, n], which take no memory until they are written to.

    Raises:
        ValueError: there are more workers than a graph can have, or the mixing matrix
            does not fit into the address space.
    """
    if num_workers > MOST_WORKERS:
        raise ValueError(
            f"num_workers = {num_workers} is too many for a graph; it can have {MOST_WORKERS}, since its mixing matrix "
            "is one array"
        )
    limits.check_memory(
        8 * num_workers**2, "the mixing matrix", {"num_workers": num_workers}, limits.free_address_space
    )
    return np.zeros((num_workers, num_workers), dtype)


def num_components(nonzero: Entries, num_workers: int) -> int:
    """Return the number of connected components of a graph."""
    others = np.bincount(nonzero.rows[nonzero.rows != nonzero.columns], minlength=num_workers)
    if others.max() == num_workers - 1:  # as in complete graphs and stars
        return 1
    if num_workers <= WHOLE:  # in milliseconds, while importing SciPy takes half a second
        reached = np.eye(num_workers, dtype=np.float32)
        reached[nonzero.rows, nonzero.columns] = reached[nonzero.columns, nonzero.rows] = 1
        for _ in range(int(num_workers).bit_length()):  # each squaring doubles the length of the paths
            reached = np.sign(reached @ reached)
        return len(set(reached.argmax(axis=1)))
    from scipy.sparse import csgraph

    return int(csgraph.connected_components(_to_csr(nonzero, num_workers), directed=False, return_labels=False))


def is_bipartite(nonzero: Entries, num_workers: int) -> bool:
    """Return whether the workers form two groups, with edges only between the groups.

    The test builds a graph on two copies of the workers, with edges only between the
    copies. If the original graph is bipartite, this graph has twice as many components.
    """
    sources = np.concatenate([nonzero.rows, nonzero.columns])
    targets = np.concatenate([nonzero.columns, nonzero.rows]) + num_workers
    doubled = Entries(sources, targets, np.ones(len(sources), bool))
    return num_components(doubled, 2 * num_workers) == 2 * num_components(nonzero, num_workers)


def asymmetry(matrix: np.ndarray, nonzero: Entries) -> float:
    """Return the largest |W_ij - W_ji|."""
    return float(np.abs(nonzero.values - matrix[nonzero.columns, nonzero.rows]).max(initial=0.0))


def zeta(matrix: np.ndarray, nonzero: Entries) -> float:
    """Return ‖W - J‖₂ for a symmetric matrix whose rows sum to 1, given its non-zeros.

    Results are cached.
    """
    n = len(matrix)
    are_few = 8 * len(nonzero.rows) < matrix.size
    content = hashlib.blake2b(f"{n} {are_few}".encode(), digest_size=16)
    for part in nonzero if are_few else [matrix]:
        content.update(np.ascontiguousarray(part).data)
    key = content.digest()
    if key not in _NORMS:
        # limited to the time of a dense decomposition
        restarts = min(_RESTARTS, 5 + n**3 // (400 * max(1, len(nonzero.rows))))
        _NORMS[key] = _spectral_radius(_to_csr(nonzero, n) if are_few else matrix, restarts)
    return _NORMS[key]


def laplacian_extremes(adjacency: np.ndarray) -> tuple[float, float]:
    """Return λ₂ and λ_n of the Laplacian D - A of a connected graph with n >= 2."""
    degrees = adjacency.sum(axis=1)
    if len(adjacency) <= 4 * WHOLE:  # computed densely, since weights depend on them to the last digit
        eigenvalues = np.linalg.eigvalsh(np.diag(degrees) - adjacency.astype(float))
        return float(eigenvalues[1]), float(eigenvalues[-1])

    from scipy import sparse

    scale = 2.0 * degrees.max()
    edges = sparse.csr_array(adjacency, dtype=float)
    scaled = sparse.diags_array(degrees / scale) - edges / scale  # L / (2 max d), with eigenvalues in [0, 1]
    complement = sparse.eye_array(len(adjacency)) - scaled
    return scale * (1 - _spectral_radius(complement, _RESTARTS)), scale * _spectral_radius(scaled, _RESTARTS)


def _to_csr(nonzero: Entries, num_workers: int) -> Any:
    from scipy import sparse

    return sparse.csr_array((nonzero.values, (nonzero.rows, nonzero.columns)), shape=(num_workers, num_workers))


def _spectral_radius(matrix: Any, restarts: int) -> float:
    """Return the largest |eigenvalue| of a symmetric matrix, with all in [-1, 1].

    The eigenvalue of the constant vector is ignored.
    """
    from scipy.sparse import linalg

    start = np.random.default_rng(0).normal(size=matrix.shape[0])

    def apply(vector: np.ndarray) -> np.ndarray:
        return _subtract_mean(matrix @ _subtract_mean(vector))

    residual = np.linalg.norm(apply(start)) / np.linalg.norm(_subtract_mean(start))
    if residual < 1e-12:  # W = J up to rounding
        return float(residual)
    try:
        return abs(_dominant_eigenvalue(apply, start, maxiter=restarts))
    except linalg.ArpackNoConvergence:
        radii = abs(matrix).sum(axis=1)  # no |eigenvalue| exceeds the largest; each is >= 2 W_ii - radius for some i
        if radii.max() > 1 + _BEYOND / 2:
            return float(np.abs(np.linalg.eigvalsh(np.asarray(matrix @ np.eye(len(start))) - 1 / len(start))).max())
        highest = _nearest_eigenvalue(matrix, 1 + _BEYOND, start)
        lowest = 2 * matrix.diagonal() - radii
        return max(highest, 0.0 if lowest.min() > -highest else -_nearest_eigenvalue(matrix, -1 - _BEYOND, start))


def _nearest_eigenvalue(matrix: Any, shift: float, start: np.ndarray) -> float:
    """Return the eigenvalue of W nearest to `shift`, which is outside the spectrum.

    The eigenvalue of the constant vector is ignored.
    """
    from scipy import sparse
    from scipy.sparse import linalg

    shifted = sparse.csc_array(matrix) - shift * sparse.eye_array(matrix.shape[0], format="csc")
    solve = linalg.splu(
        shifted, permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True}
    ).solve
    return shift + 1 / _dominant_eigenvalue(lambda vector: _subtract_mean(solve(_subtract_mean(vector))), start)


def _dominant_eigenvalue(
    apply: Callable[[np.ndarray], np.ndarray], start: np.ndarray, maxiter: int | None = None
) -> float:
    """Return the eigenvalue of largest magnitude of a symmetric linear function."""
    from scipy.sparse import linalg

    function = linalg.LinearOperator((len(start), len(start)), matvec=apply, dtype=float)
    vector = linalg.eigsh(function, k=1, which="LM", v0=start, maxiter=maxiter)[1][:, 0]
    # the Rayleigh quotient, since ARPACK's own value accumulates rounding errors with each restart
    return float(vector @ apply(vector) / (vector @ vector))


def _subtract_mean(vector: np.ndarray) -> np.ndarray:
    return vector - vector.mean()
