"""Shares: how much of its parameters each worker pushes to which others in a round.

The shares of round k form a matrix P_k:

    x^i <- Σ_j P_k,ij x^j          worker j sends the share P_k,ij to i and keeps P_k,jj

Every P_k is column-stochastic: the shares of one sender sum to 1. Pushing therefore
preserves the sum over workers, and workers need not know who sends to them.

Rows need not sum to 1, so x^i alone would be biased. A weight w^i is pushed along with
x^i and gets the same bias, so that x^i/w^i approaches the mean. Every worker keeps a
share, so that no weight becomes 0.

P_k depends on the number k of earlier rounds, and on random numbers from the schedule's
key. It never depends on the samples' key.

Source: Kempe, Dobra, Gehrke, Gossip-Based Computation of Aggregate Information, FOCS
2003 (recalled), for push-sum; Assran, Loizou, Ballas, Rabbat, Stochastic Gradient Push
for Distributed Deep Learning, ICML 2019, arXiv 1811.10792 (second hand), for graphs.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import stacked, topologies
from elastic_jax._core import arguments, descriptions, limits, products, sparse_matrices
from elastic_jax.base import PyTree

# The type of shares, and the checks of their matrices.

ROUNDING = 1e-9
"""Largest accepted difference between the sum of a column and 1."""


class Shares(NamedTuple):
    """A pattern of pushes, made by a call like `shares.directed_ring(8)`."""

    push: Callable[[Array, Array, PyTree], tuple[PyTree, PyTree]]
    """`push(key, num_rounds int32[], rows [n, ...]) -> (kept, sent)`, both [n, ...].

    Row i of `kept` is P_k,ii x^i. Row i of `sent` is the sum that the other workers
    push to worker i, Σ_{j != i} P_k,ij x^j.
    """
    matrix: Callable[[Array, Array], Array]
    """`matrix(key, num_rounds int32[]) -> float[n, n]`: P_k, whose columns sum to 1."""
    num_messages: Callable[[Array, Array], Array]
    """`num_messages(key, num_rounds int32[]) -> int32[n]`: messages sent per worker.

    The number is 1 if all rows are averaged at once.
    """
    num_workers: int
    """The number of workers n."""
    matrices: np.ndarray | None = None
    """float64[c, n, n]. P_0, ..., P_{c-1}, used in turn; None for random shares."""
    is_all_reduce: bool = False
    """True if rows are averaged in transit, as in an all-reduce.

    Otherwise each row is sent separately to each of its receivers.
    """


def check(shares: Shares | Callable[[int], Shares], *, num_workers: int) -> Shares:
    """Check that `shares` is for `num_workers` workers, and return it.

    If `shares` is a function, it is first called with `num_workers`.
    """
    resolved: Any = shares(num_workers) if callable(shares) and not isinstance(shares, Shares) else shares
    if isinstance(resolved, topologies.Topology):
        resolved = of_topology(resolved)
    if not isinstance(resolved, Shares):
        arguments.instance("shares", shares, Shares, "e.g. shares.directed_ring(8)")
    return arguments.check_num_workers("shares", resolved, num_workers)


def _column_stochastic(name: str, matrix: Any) -> np.ndarray:
    """Return `matrix` as float64[n, n], after checking that it holds shares.

    Its entries must be >= 0, its columns must sum to 1, and its diagonal must be
    positive.
    """
    checked = arguments.square_matrix(name, matrix)
    if checked.min() < 0:
        i, j = np.unravel_index(checked.argmin(), checked.shape)
        raise ValueError(f"{name} has the entry {checked[i, j]:.6g} at [{i}, {j}]; it must be a share, in [0, 1]")
    sums = checked.T.sum(axis=1)
    worst = int(np.argmax(np.abs(sums - 1)))
    if abs(sums[worst] - 1) > ROUNDING:
        raise ValueError(
            f"{name} has a column, number {worst}, that sums to {sums[worst]:.6g}; it must be column-stochastic: "
            "column j has the shares that worker j sends and keeps, which sum to 1"
        )
    if checked.diagonal().min() <= 0:
        worker = int(checked.diagonal().argmin())
        raise ValueError(
            f"{name} has 0 at [{worker}, {worker}]; every worker must keep a share, or its weight can become 0"
        )
    return checked


def _strongly_connected(name: str, matrices: np.ndarray) -> None:
    """Raise a `ValueError` unless the pushes lead from every worker to every other."""
    import networkx  # slow to import and rarely needed

    edges = np.any(matrices > 0, axis=0).T
    num_components = networkx.number_strongly_connected_components(
        networkx.from_numpy_array(edges, create_using=networkx.DiGraph)
    )
    if num_components != 1:
        raise ValueError(
            f"{name} has {num_components} parts that cannot all reach each other; it must be strongly connected: "
            "pushes must lead from every worker to every other"
        )


# How far workers can be from the mean: the constant c in E‖x_t - x_t^i/w_t^i‖² <= (α c M)².

NEGLIGIBLE = 1e-12
MOST_ROUNDS = 100_000
MOST_EXACT = 256
"""Number of steps whose sum is computed exactly, largest upper bounds first."""
PRECISION = 1e-6
"""Relative amount by which the returned constant may be too large."""


def spread(shares: Shares, *, delay: int = 0) -> float | None:
    """Return the least known c with E‖x_t - x_t^i/w_t^i‖² <= (α c M)².

    The bound holds for all i and t, and for all gradients with E‖g‖² <= M².

    The state has a row for each worker. With a delay, it also has a row for each worker
    and round in flight. Let A_s be the column-stochastic matrix that round s applies to
    the state, and let R_m = A_{t-1} ... A_{t-m}.

    All weights start at 1, so w_t^i = Σ_j (R_t)_ij and

        x_t - x_t^i/w_t^i = α Σ_{m <= t} Σ_j ((R_m)_ij/w_t^i - 1/n) g_{t-m}^j

    Minkowski's inequality gives c = max_t max_i (1/w_t^i) Σ_{m <= t} Σ_j
    |w_t^i/n - (R_m)_ij|. Gradients of equal norms with the worst signs attain this
    bound.

    The maximum over t is found in three steps, for each position of t in the cycle of
    matrices:

    1. Find the limit π of the columns of R_m.
    2. Bound the sum for each t by (1/w) [Σ_m Σ_j |π_i - (R_m)_ij| + t |w - n π_i|],
       until the terms are negligible. Once the weight w has reached its limit, the
       bound is exact.
    3. Compute the sums exactly in the order of their bounds, until no remaining bound
       exceeds the largest sum.

    The result is None for random shares, whose weights can be arbitrarily close to 0.
    It is also None if workers do not converge to the mean, or need more than 100000
    rounds to converge.

    Args:
        shares: the shares of n workers.
        delay: the number of rounds d >= 0 that messages are in flight.
    """
    if shares.matrices is None:
        return None
    sizes = {"delay": delay, "num_workers": shares.num_workers}
    limits.check_matrices(2 * len(shares.matrices), shares.num_workers * (1 + delay), sizes)

    rounds = np.stack([_augment_with_delay(matrix, delay) for matrix in shares.matrices])
    largest = 0.0
    for phase in range(len(rounds)):
        # A_{t-1}, A_{t-2}, ... for all t with t mod c = phase
        past_rounds = np.roll(rounds, -phase, axis=0)[::-1]
        limit = _limit_distribution(past_rounds)  # step 1
        phase_spread = None if limit is None else _max_spread_in_phase(past_rounds, limit, shares.num_workers, phase)
        if phase_spread is None:
            return None
        largest = max(largest, phase_spread)
    return largest if largest > NEGLIGIBLE else 0.0


def _augment_with_delay(matrix: np.ndarray, delay: int) -> np.ndarray:
    """Return the matrix A of one round, for a state that includes messages in flight.

    The state has n rows for the workers, and then n rows for each of the d rounds in
    which messages arrive.
    """
    if not delay:
        return matrix
    n = len(matrix)
    self_shares = np.diag(matrix.diagonal())
    extended = np.zeros((n * (1 + delay),) * 2)
    extended[:n, :n] = self_shares
    extended[-n:, :n] = matrix - self_shares
    # messages of the first n rows arrive, and all others move one round nearer
    extended[: n * delay, n:] += np.eye(n * delay)
    return extended


def _limit_distribution(past_rounds: np.ndarray) -> np.ndarray | None:
    """Return the limit π of all columns of A_{t-1} ... A_{t-m}: float64[N].

    The result is None if the columns do not have a common limit.
    """
    power = np.linalg.multi_dot([np.eye(past_rounds.shape[1]), *past_rounds, np.eye(past_rounds.shape[1])])
    for _ in range(64):
        power = power @ power
        power /= power.T.sum(axis=1)
        if np.ptp(power, axis=1).max() <= NEGLIGIBLE / len(power):
            return power.mean(axis=1)
    return None


def _max_spread_in_phase(past_rounds: np.ndarray, limit: np.ndarray, n: int, phase: int) -> float | None:
    """Return the largest sum over all t of one phase.

    The result is None if the sums do not converge within `MOST_ROUNDS`.
    """
    limit = limit[:n, None]

    # step 2: upper bounds of the sums
    total = np.zeros(n)
    upper_bounds = {}
    for t, product in enumerate(_cumulative_products(past_rounds, n, MOST_ROUNDS), start=1):
        term = np.abs(limit - product).sum(axis=1)
        weights = product.sum(axis=1)
        total += term
        weight_errors = np.abs(weights - n * limit[:, 0])
        if t % len(past_rounds) == phase:
            upper_bounds[t] = float(((total + t * weight_errors) / weights).max())
        if max(term.max(), weight_errors.max()) <= NEGLIGIBLE and upper_bounds:
            break
    else:
        return None

    # step 3: exact sums, largest bounds first
    largest = upper_bounds[max(upper_bounds)]
    for rank, t in enumerate(sorted(upper_bounds, key=lambda t: -upper_bounds[t])):
        if upper_bounds[t] <= largest * (1 + PRECISION):
            return max(largest, upper_bounds[t])
        largest = max(largest, _exact_spread(past_rounds, n, t) if rank < MOST_EXACT else upper_bounds[t])
    return largest


def _exact_spread(past_rounds: np.ndarray, n: int, t: int) -> float:
    """Return max_i (1/w_t^i) Σ_{m <= t} Σ_j |w_t^i/n - (R_m)_ij|."""
    totals = np.zeros(n)
    for product in _cumulative_products(past_rounds, n, t):
        weights = product.sum(axis=1)
    for product in _cumulative_products(past_rounds, n, t):
        totals += np.abs(weights[:, None] / n - product).sum(axis=1)
    return float((totals / weights).max())


def _cumulative_products(past_rounds: np.ndarray, num_workers: int, number: int) -> Iterator[np.ndarray]:
    """Yield the blocks of R_1, R_2, ... that act on the workers, float64[n, n]."""
    product = np.eye(num_workers, past_rounds.shape[1])
    for m in range(number):
        product = product @ past_rounds[m % len(past_rounds)]
        yield product[:, :num_workers]


# Fixed shares: one directed graph, or several in turn.


@descriptions.part(name="shares.cycle")
def cycle(matrices: Sequence[Any]) -> Shares:
    """Use several matrices in turn, starting again after the last.

    Args:
        matrices: column-stochastic matrices [c, n, n] with positive diagonals.
            Together, they must connect every worker to every other worker.
    """
    table = arguments.matrices("matrices", matrices, _column_stochastic)
    _strongly_connected(f"matrices = {len(table)} of shape {table[0].shape}", table)
    return _cyclic_shares(table)


@descriptions.part(name="shares.from_matrix")
def from_matrix(matrix: Any) -> Shares:
    """Use the same matrix of shares in every round.

    Args:
        matrix: the matrix P, float[n, n] >= 0. Column j holds the shares that worker j
            sends to the others and keeps, and must sum to 1.
    """
    checked = _column_stochastic("matrix", matrix)
    _strongly_connected(f"matrix = float64{list(checked.shape)}", checked[None])
    return _cyclic_shares(checked[None])


def from_networkx(graph: Any) -> Shares:
    """Push equal shares along the edges of a directed networkx graph.

    Each worker also keeps one such share.

    Args:
        graph: a strongly connected networkx.DiGraph. Its nodes, in their order, become
            workers 0, 1, ..., and a worker pushes along its outgoing edges. Edge
            attributes are ignored, and self-loops do not change anything.
    """
    import networkx  # slow to import and rarely needed

    arguments.instance("graph", graph, networkx.Graph, "e.g. networkx.DiGraph([(0, 1), (1, 2), (2, 0)])")
    if not graph.is_directed() or graph.is_multigraph():
        kind = type(graph).__name__
        raise ValueError(
            f"graph = {graph} is a {kind}; it must be directed without parallel edges: see graph.to_directed()"
        )
    if not len(graph):
        raise ValueError(f"graph = {graph} has no nodes; it must have one for each worker")
    adjacency = networkx.to_numpy_array(graph, weight=None, dtype=float) > 0
    matrix = _equal_shares(adjacency)
    _strongly_connected(f"graph = {graph}", matrix[None])
    return _cyclic_shares(matrix[None])


@descriptions.part(name="shares.of_topology")
def of_topology(topology: topologies.Topology) -> Shares:
    """Use an undirected graph's mixing matrix as shares; all weights then stay 1."""
    topology = topologies.check(topology)
    return _cyclic_shares(_column_stochastic("topology", topology.mixing_matrix)[None])


@descriptions.part(name="shares.directed_ring")
def directed_ring(num_workers: int) -> Shares:
    """Worker i pushes half to i + 1 modulo n and keeps half."""
    n = arguments.worker_count(num_workers)
    limits.check_matrices(2, n, {"num_workers": n})
    return _cyclic_shares((np.eye(n) + _shift_matrix(n, 1))[None] / 2)


@descriptions.part(name="shares.one_peer_exponential")
def one_peer_exponential(num_workers: int) -> Shares:
    """Worker i pushes half to one of i + 1, i + 2, i + 4, ... modulo n, in turn.

    If n is a power of two, all workers have the exact mean after log₂ n rounds.

    Source: Assran, Loizou, Ballas, Rabbat, 2019, arXiv 1811.10792 (second hand), the
    directed exponential graph with one peer.
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(2 * (n - 1).bit_length(), n, {"num_workers": n})
    distances = [2**power for power in range((n - 1).bit_length())]
    return _cyclic_shares(
        np.stack([(np.eye(n) + _shift_matrix(n, distance)) / 2 for distance in distances] or [np.eye(n)])
    )


@descriptions.part(name="shares.all_to_all")
def all_to_all(num_workers: int) -> Shares:
    """Push 1/n to every worker, as an all-reduce does, so P = J.

    Each worker sends one message.
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(1, n, {"num_workers": n})
    matrices = np.full((1, n, n), 1.0 / n)
    counts = np.full((1, n), min(1, n - 1), np.int32)
    num_messages = partial(_messages_in_turn, counts=counts)
    return _cyclic_shares(matrices)._replace(push=_push_to_everybody, num_messages=num_messages, is_all_reduce=True)


def _repeated(shares: Shares, num_pushes: int) -> Shares:
    """Return shares whose round k consists of the rounds k r, ..., k r + r - 1 of `shares`."""
    matrices = shares.matrices
    if matrices is not None:
        firsts = range(0, math.lcm(len(matrices), num_pushes), num_pushes)
        limits.check_matrices(len(firsts), shares.num_workers, {"num_pushes": num_pushes})
        pushes = ([matrices[(first + push) % len(matrices)] for push in range(num_pushes)] for first in firsts)
        matrices = np.stack([functools.reduce(_matrix_of_both, in_order) for in_order in pushes])
    repeated: dict[str, Any] = {"shares": shares, "num_pushes": num_pushes}
    matrix = partial(_matrix_of_pushes, **repeated) if matrices is None else partial(_matrix_in_turn, matrices=matrices)
    push, num_messages = partial(_push_again, matrix=matrix, **repeated), partial(_messages_of_pushes, **repeated)
    return shares._replace(push=push, matrix=matrix, num_messages=num_messages, matrices=matrices)


def _matrix_of_both(earlier: np.ndarray, later: np.ndarray) -> np.ndarray:
    return np.asarray(sparse_matrices.as_factor(later) @ earlier)


def _pushes(key: Array, num_rounds: Array, num_pushes: int) -> list[tuple[Array, Array]]:
    return [(jax.random.fold_in(key, push), num_rounds * num_pushes + push) for push in range(num_pushes)]


def _push_again(
    key: Array, num_rounds: Array, rows: PyTree, *, matrix: Callable[..., Array], shares: Shares, num_pushes: int
) -> tuple[PyTree, PyTree]:
    """Push several times. What comes back to a worker counts as kept."""
    kept = stacked.scale_rows(jnp.diagonal(matrix(key, num_rounds)), rows)
    for push in _pushes(key, num_rounds, num_pushes):
        rows = stacked.add(*shares.push(*push, rows))
    return kept, stacked.subtract(rows, kept)


def _matrix_of_pushes(key: Array, num_rounds: Array, *, shares: Shares, num_pushes: int) -> Array:
    return functools.reduce(
        products.matmul, [shares.matrix(*push) for push in _pushes(key, num_rounds, num_pushes)][::-1]
    )


def _messages_of_pushes(key: Array, num_rounds: Array, *, shares: Shares, num_pushes: int) -> Array:
    return functools.reduce(jnp.add, [shares.num_messages(*push) for push in _pushes(key, num_rounds, num_pushes)])


def _cyclic_shares(matrices: np.ndarray) -> Shares:
    return Shares(
        partial(_push_in_turn, matrices=matrices),
        partial(_matrix_in_turn, matrices=matrices),
        partial(_messages_in_turn, counts=np.stack([sparse_matrices.num_others(matrix) for matrix in matrices])),
        matrices.shape[1],
        matrices,
    )


def _equal_shares(adjacency: np.ndarray) -> np.ndarray:
    """Return P for an adjacency matrix bool[n sender, n receiver]."""
    receives = adjacency.T | np.eye(len(adjacency), dtype=bool)
    return receives / receives.T.sum(axis=1)


def _shift_matrix(num_workers: int, distance: int) -> np.ndarray:
    """Return the matrix whose column j has its 1 at j + distance."""
    return np.roll(np.eye(num_workers), distance, axis=0)


def _push_in_turn(key: Array, num_rounds: Array, rows: PyTree, *, matrices: np.ndarray) -> tuple[PyTree, PyTree]:
    del key
    branches = [partial(_push_with_matrix, matrix) for matrix in matrices]
    return lax.switch(num_rounds % len(matrices), branches, rows) if len(branches) > 1 else branches[0](rows)


def _push_with_matrix(matrix: np.ndarray, rows: PyTree) -> tuple[PyTree, PyTree]:
    self_shares = matrix.diagonal()
    sent_shares = matrix - np.diag(self_shares)
    sent = (
        products.product_or_rolls(sent_shares, None, rows) if sent_shares.any() else jax.tree.map(jnp.zeros_like, rows)
    )
    return stacked.scale_rows(jnp.asarray(self_shares), rows), sent


def _push_to_everybody(key: Array, num_rounds: Array, rows: PyTree) -> tuple[PyTree, PyTree]:
    del key, num_rounds
    n = stacked.num_rows(rows)
    retained_rows = stacked.scale(1.0 / n, rows)
    return retained_rows, stacked.subtract(stacked.broadcast(stacked.worker_mean(rows), n), retained_rows)


@sparse_matrices.listed_by(products.entries_in_turn)
def _matrix_in_turn(key: Array, num_rounds: Array, *, matrices: np.ndarray) -> Array:
    del key
    return jnp.asarray(matrices)[num_rounds % len(matrices)]


def _messages_in_turn(key: Array, num_rounds: Array, *, counts: np.ndarray) -> Array:
    del key
    return jnp.asarray(counts, jnp.int32)[num_rounds % len(counts)]


# Random shares, drawn in every round.


@descriptions.part(name="shares.random_peers")
def random_peers(num_workers: int) -> Shares:
    """Each worker pushes half to another worker, drawn at random.

    A worker may receive from several workers, or from none.

    Source: Kempe, Dobra, Gehrke, Gossip-Based Computation of Aggregate Information,
    FOCS 2003 (recalled), uniform gossip, where a worker may also draw itself.
    """
    n = arguments.worker_count(num_workers)
    return Shares(
        partial(_push, num_workers=n),
        partial(_matrix, num_workers=n),
        partial(_num_messages, num_workers=n),
        n,
    )


def _draw_receivers(key: Array, num_workers: int) -> Array:
    """Return int32[n]: the other worker that each one pushes to."""
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    return (workers + jax.random.randint(key, (num_workers,), 1, num_workers, jnp.int32)) % num_workers


def _draw_sent_shares(key: Array, num_workers: int) -> Array:
    """Return float[n receiver, n sender]: 0.5 for each drawn receiver; 0 if n = 1."""
    if num_workers == 1:
        return jnp.zeros((1, 1))
    workers = jnp.arange(num_workers, dtype=jnp.int32)
    return jnp.where(workers[:, None] == _draw_receivers(key, num_workers)[None, :], 0.5, 0.0)


def _self_share(num_workers: int) -> float:
    return 0.5 if num_workers > 1 else 1.0


def _push(key: Array, num_rounds: Array, rows: PyTree, *, num_workers: int) -> tuple[PyTree, PyTree]:
    del num_rounds
    if sparse_matrices.is_sparse(2 * num_workers, num_workers**2):
        sent = products.push_shares(rows, _draw_receivers(key, num_workers), 0.5)
    else:
        sent = products.product(_draw_sent_shares(key, num_workers), rows)
    return stacked.scale(_self_share(num_workers), rows), sent


def _entries(key: Array, num_rounds: Array, *, num_workers: int) -> sparse_matrices.Entries:
    del num_rounds
    return sparse_matrices.Entries(_draw_receivers(key, num_workers), np.arange(num_workers), np.full(num_workers, 0.5))


@sparse_matrices.listed_by(_entries)
def _matrix(key: Array, num_rounds: Array, *, num_workers: int) -> Array:
    del num_rounds
    return _draw_sent_shares(key, num_workers) + _self_share(num_workers) * jnp.eye(num_workers)


def _num_messages(key: Array, num_rounds: Array, *, num_workers: int) -> Array:
    del key, num_rounds
    return jnp.full(num_workers, min(1, num_workers - 1), jnp.int32)
