"""Recognise mixing matrices: means over subsets of workers, named graphs, and cycles of matrices."""

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import reduce

import numpy as np

from elastic_jax import topologies
from proofs_check.implementations.exchanges.groups import Group
from proofs_check.implementations.exchanges.recordings import Rounds

GRAPHS = {
    "complete": "the complete graph",
    "ring": "a ring",
    "hypercube": "a hypercube",
    "torus": "a torus",
    "exponential": "the exponential graph",
    "star": "a star",
}
"""{name of a function in `topologies`: a description of its graph}."""
LONGEST_CYCLE = 64


def count(matrices: Sequence[np.ndarray | None]) -> list[tuple[np.ndarray, int]]:
    """Return each matrix with the number of its uses, the most frequent first."""
    distinct = {id(matrix): matrix for matrix in matrices if matrix is not None}
    return [(distinct[key], number) for key, number in Counter(map(id, matrices)).most_common() if key in distinct]


def find_cycle(matrices: Sequence[np.ndarray | None]) -> list[np.ndarray] | None:
    """Return the cycle of matrices that repeats, or None. A cycle of several matrices must occur at least twice."""
    known = [matrix for matrix in matrices if matrix is not None]
    keys = list(map(id, known))
    lengths = range(1, min(max(len(keys) // 2, 1), LONGEST_CYCLE) + 1) if len(known) == len(matrices) > 0 else ()
    return next((known[:length] for length in lengths if keys[length:] == keys[:-length]), None)


def find_parties(matrix: np.ndarray, error: float) -> list[list[int]] | None:
    """Return the sets of two or more workers that average among themselves, if all others keep their values."""
    parties = sorted({tuple(np.flatnonzero(row).tolist()) for row in matrix})
    expected = np.zeros_like(matrix)
    for party in parties:
        expected[np.ix_(party, party)] += 1 / max(len(party), 1)
    return [list(party) for party in parties if len(party) > 1] if np.abs(matrix - expected).max() <= error else None


def have_equal_rows(matrix: np.ndarray, error: float) -> bool:
    """Return whether all workers get the same weighted sum."""
    return bool(np.ptp(matrix, axis=0).max() <= 2 * error)


def keeps_mean(matrix: np.ndarray, error: float) -> bool:
    """Return whether rows and columns sum to 1."""
    return bool(np.abs(np.concatenate([matrix.sum(0), matrix.sum(1)]) - 1).max() <= len(matrix) * error)


def spectral_gap(matrices: Sequence[np.ndarray]) -> float:
    """Return 1 - |λ₂| for the product of the matrices, where λ₂ is the eigenvalue with the second largest modulus."""
    moduli = np.sort(np.abs(np.linalg.eigvals(reduce(lambda product, matrix: matrix @ product, matrices))))
    return max(round(float(1 - moduli[-2]), 6), 0.0)


def name_graph(matrix: np.ndarray, error: float) -> tuple[str, str | None] | None:
    """Return the library's name for a matrix's graph, and the call that builds it if it has the default weights."""
    n = len(matrix)
    has_edge = (matrix != 0) & ~np.eye(n, dtype=bool)
    sides = max(side for side in range(1, int(n**0.5) + 1) if n % side == 0)
    for name in GRAPHS:
        sizes = (sides, n // sides) if name == "torus" else (n,)
        with contextlib.suppress(ValueError):  # the graph has no such number of workers
            graph = getattr(topologies, name)(*sizes)
            if np.array_equal(graph.adjacency, has_edge):
                is_default = np.abs(graph.mixing_matrix - matrix).max() <= error
                return name, f"{name}({','.join(map(str, sizes))})" if is_default else None
    return None


def compare_weights(group: Group, rounds: Rounds) -> Iterator[tuple[int, np.ndarray, bool, bool]]:
    """Yield (round, client weights [k], whether they are by size, whether they are equal) for each fitted round."""
    for r, matrix, error in zip(group.steps, group.matrices, group.errors, strict=True):
        if matrix is not None:
            row, sizes = matrix[0], rounds.sizes[r]
            is_by_size = np.abs(row * sizes.sum() - sizes).max() < 2 * error * sizes.sum()
            yield r, row, is_by_size, np.abs(row - 1 / len(row)).max() <= 2 * error


def name_weights(group: Group, rounds: Rounds) -> str | None:
    """Return "sizes" or "equal" if the server weights its clients that way in all fitted rounds, otherwise None."""
    _, _, are_by_size, are_equal = zip(*compare_weights(group, rounds), strict=True)
    return "sizes" if all(are_by_size) else "equal" if all(are_equal) else None


def largest_error(group: Group) -> float:
    """Return the uncertainty of the weights of a group's matrices."""
    return max(
        (error for error, matrix in zip(group.errors, group.matrices, strict=True) if matrix is not None), default=0.0
    )
