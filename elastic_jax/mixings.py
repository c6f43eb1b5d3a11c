"""Mixings: which workers average with each other in each round.

A mixing is a sequence of matrices W_k, which are fixed or drawn at random:

    X <- W_k X          row i becomes Σ_j W_k,ij x^j; every W_k is doubly stochastic, so the mean does not change

The rows are the workers, followed by any auxiliary rows, such as the anchor of elastic
averaging. W_k depends on the number k of earlier mixings, and on random numbers from
the schedule's key. It never depends on the samples' key.

Every mixing declares how fast it contracts: E‖W_{k+b-1} ... W_k X - X̄‖² <= (1 - p)
‖X - X̄‖² for b = `block`.

Source: Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read); Koloskova,
Loizou, Boreiri, Jaggi, Stich, A Unified Theory of Decentralized SGD, ICML 2020,
arXiv 2003.10422 (recalled), for p.

With n workers and d parameters, one mixing costs:

-------------------------------------------------------------------------  ----------------------------------  ---------
graph                                                                      method                              cost
-------------------------------------------------------------------------  ----------------------------------  ---------
rings, tori and others in which all workers have the same few relative     shifted copies                      edges × d
  neighbours
any other in which less than one entry of W in 16 is not zero: random      each worker reads its neighbours    edges × d
  graphs, stars, MATCHA, shares of push-sum
random pairs, matchings and peers; groups of consecutive workers that      each worker reads its partner, or   n × d
  average                                                                  the mean of its group
dense graphs, and those of up to 32 workers                                a matrix product                    n² × d

The methods agree up to rounding. In a matrix product, a NaN reaches all workers at
once. With the other methods, it travels along the edges. On sparse graphs, the
computation of simulated seconds also looks only at the edges.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, base, stacked, topologies
from elastic_jax._core import arguments, descriptions, limits, products, sparse_matrices
from elastic_jax.base import PyTree

# The type of mixings, and the checks of their matrices.

ROUNDING = 1e-9
"""Largest accepted difference between the sum of a row or column and 1."""


class Mixing(NamedTuple):
    """A mixing, made by a call like `mixings.constant(topologies.ring(8))`."""

    mix: Callable[[Array, Array, PyTree], PyTree]
    """`mix(key, num_mixings int32[], rows [r, ...]) -> [r, ...]`: the product W_k X."""
    matrix: Callable[[Array, Array], Array]
    """`matrix(key, num_mixings int32[]) -> float[r, r]`: the doubly stochastic W_k."""
    num_messages: Callable[[Array, Array], Array]
    """`num_messages(key, num_mixings int32[]) -> int32[r]`: messages sent per row.

    This is the number of other rows that receive the row, or 1 if all rows are averaged
    at once.
    """
    num_rows: int
    """The number r of workers and auxiliary rows."""
    contraction: float
    """The contraction p in [0, 1] of `block` consecutive mixings."""
    block: int = 1
    """The number b of consecutive mixings that contract by p."""
    constant_matrix: np.ndarray | None = None
    """float64[r, r]. The matrix W if it is the same in every mixing, else None."""
    is_all_reduce: bool = False
    """True if rows are averaged in transit, as in an all-reduce.

    Otherwise each row is sent separately to each of its receivers.
    """
    is_drawn: bool = False
    """True if W_k is random, so that `contraction` is an average over draws."""

    def covers(self, num_workers: int, staleness: int) -> bool:
        """Return whether `contraction` holds for every schedule, not only on average."""
        del num_workers, staleness
        return not self.is_drawn


def check(mixing: Mixing | Callable[[int], Mixing], *, num_rows: int) -> Mixing:
    """Check that `mixing` has `num_rows` rows, and return it.

    If `mixing` is a function, it is first called with `num_rows`. A topology or a
    networkx graph is converted to the constant mixing with its matrix.
    """
    resolved: Any = mixing(num_rows) if callable(mixing) and not isinstance(mixing, Mixing) else mixing
    if topologies.is_graph(resolved):
        resolved = constant(topologies.check(resolved))
    if not isinstance(resolved, Mixing):
        arguments.instance("mixing", mixing, Mixing, "e.g. mixings.constant(topologies.ring(8))")
    if resolved.num_rows != num_rows:
        raise ValueError(
            f"mixing is for {resolved.num_rows} rows; it must be for {num_rows}, the workers and the auxiliary rows"
        )
    return resolved


def communication(mixing: Mixing, *, period: int = 1, is_sent_first: bool = False) -> base.Communication:
    """Declare that each worker waits for the workers with which it averages.

    Pass the result to `base.bind`. It determines the simulated time.

    Args:
        mixing: a mixing whose rows are the workers, without auxiliary rows.
        period: the number of steps H >= 1 between mixings. The first mixing is in step
            H.
        is_sent_first: True if parameters are sent before the gradient of their step is
            computed.
    """
    arguments.instance("mixing", mixing, Mixing, "e.g. mixings.constant(topologies.ring(8))")
    period = arguments.positive_integer("period", period)
    arguments.flag("is_sent_first", is_sent_first)
    waits = None if mixing.is_all_reduce else partial(_until_mixed, mixing=mixing, period=period)
    return base.Communication(waits=waits, is_sent_first=is_sent_first, cycle=period * mixing.block)


def _messages_until_mixed(moment: Any, *, mixing: Mixing, period: int) -> sparse_matrices.Entries | None:
    entries = sparse_matrices.list_entries(
        mixing.matrix, base.split_key(moment.key).schedule, moment.num_steps // period
    )
    return entries and entries._replace(values=jnp.where(entries.values != 0, 0, -1))


@sparse_matrices.listed_by(_messages_until_mixed)
def _until_mixed(moment: Any, *, mixing: Mixing, period: int) -> Array:
    """Return `Communication.waits`: workers wait for the workers they average with."""
    matrix = mixing.matrix(base.split_key(moment.key).schedule, moment.num_steps // period)
    return jnp.where(matrix != 0, 0, -1)


def _doubly_stochastic(name: str, matrix: Any) -> np.ndarray:
    """Return `matrix` as float64[r, r], after checking that rows and columns sum to 1.

    The matrix need not be positive or symmetric.
    """
    checked = arguments.balanced(arguments.square_matrix(name, matrix), matrix)
    for line, axis in (("row", 1), ("column", 0)):
        sums = checked.sum(axis=axis)
        worst = int(np.argmax(np.abs(sums - 1)))
        if abs(sums[worst] - 1) > ROUNDING:
            raise ValueError(
                f"{name} has a {line}, number {worst}, that sums to {sums[worst]:.6g}; it must be doubly stochastic: "
                "all rows and columns sum to 1, or mixing would move the mean"
            )
    return checked


def _lost_energy(mean_square: np.ndarray) -> float:
    """Return 1 - p for E[WᵀW]: the largest fraction of ‖X - X̄‖² that can remain."""
    if len(mean_square) > sparse_matrices.WHOLE:
        return topologies.norm_of_deviations((mean_square + mean_square.T) / 2)
    centered = mean_square - 1.0 / len(mean_square)
    return float(np.clip(np.linalg.eigvalsh((centered + centered.T) / 2)[-1], 0.0, None))


# How far rows can be from the mean: the constant c in E‖x_t - x_t^i‖² <= (α c M)².

NEGLIGIBLE = 1e-12
MOST_TERMS = 100_000
_MOST_ROWS = 2048
"""Most rows of a W whose powers are summed; each power takes cubic time."""


def spread(mixing: Mixing, *, period: int, num_workers: int, is_late: bool = False) -> float | None:
    """Return the least known c with E‖x_t - x_t^i‖² <= (α c M)².

    The bound holds for all i and t, and for all gradients with E‖g‖² <= M². Here x is
    the mean of all rows.

    In each step, all rows but the auxiliary rows take a gradient step. W_k is then
    applied if t + 1 is a multiple of the period H. So at most H - 1 gradients of each
    worker have not been mixed yet. For each m >= 1, at most H of its gradients have
    been mixed m times.

    With a constant W, x_t - x_t^i = α Σ_s Σ_j (W^m(s) - J)_ij g_s^j.

    Minkowski's inequality then gives c = max_i [(H - 1) Σ_j |(I - J)_ij| + H Σ_{m>=1}
    Σ_j |(W^m - J)_ij|]. Gradients of equal norms with the worst signs attain this
    bound.

    With any mixing, ‖X - X̄‖ shrinks in expectation by ρ = √(1 - p) in every block of b
    mixings, and Σ_j ‖g^j‖² <= n M². So c = √n (b H / (1 - ρ) - 1). This value is also
    used for a constant W with more than 2,048 rows.

    The result is None if p = 0.

    Args:
        mixing: a mixing whose rows are the workers, followed by auxiliary rows.
        period: the number of steps H >= 1 between mixings.
        num_workers: the number of workers n >= 1.
        is_late: whether steps are mixed one mixing later. This replaces H - 1 by H, and
            b H - 1 by b H.
    """
    rho = math.sqrt(max(0.0, 1.0 - mixing.contraction))
    if rho > 1 - NEGLIGIBLE:
        return None
    offset = 0 if is_late else 1
    general_bound = math.sqrt(num_workers) * (mixing.block * period / (1 - rho) - offset)
    if mixing.constant_matrix is None or mixing.num_rows > _MOST_ROWS:
        return general_bound
    is_symmetric = np.array_equal(mixing.constant_matrix, mixing.constant_matrix.T)
    if is_symmetric and mixing.num_rows == num_workers and period * rho**MOST_TERMS > NEGLIGIBLE:
        return general_bound  # the sum below is at least as large, and does not converge

    # (W - J)^m = W^m - J for a doubly stochastic W
    centered = mixing.constant_matrix - 1.0 / mixing.num_rows
    power = np.eye(mixing.num_rows) - 1.0 / mixing.num_rows
    totals = (period - offset) * np.abs(power[:, :num_workers]).sum(axis=1)
    for _ in range(MOST_TERMS):
        power = centered @ power
        term = period * np.abs(power[:, :num_workers]).sum(axis=1)
        totals += term
        if term.max() <= NEGLIGIBLE:
            return float(min(totals[:num_workers].max(), general_bound))
    return general_bound


# How far workers can be from the mean if past gradients affect new steps, as with corrections and momentum.


def corrected_spread(matrix: np.ndarray, squared: np.ndarray, first: np.ndarray) -> float | None:
    """Return the least c with ‖x_t - x_t^i‖ <= α c M for gossip with corrections.

    The bound holds for gradients with E‖g‖² <= M², and for all methods of this form,
    where the rows of X_0 are equal:

        X_1 = X_0 + F U_0,    X_{t+2} = 2 W X_{t+1} - S X_t + F (U_{t+1} - U_t)

    After k + 1 steps, a gradient has moved the rows by R_k, where R_0 = F, R_1 = 2 W
    F - F and R_{k+1} = 2 W R_k - S R_{k-1}.

    So c = max_i Σ_k Σ_j |(R_k (I - J))_ij|. Gradients with the worst signs attain this
    bound.

    Constant gradients, however different, do not keep workers apart, since Σ_k R_k
    (I - J) = 0.

    Args:
        matrix: the symmetric and doubly stochastic matrix W, float64[n, n].
        squared: the matrix S, which is W or W².
        first: the matrix F, which is I, W or W².

    Returns:
        The constant c, or None if the rows do not converge to their mean.
    """
    return _sum_impulse_response(first, 2 * matrix @ first - first, 2 * matrix, squared)


def heavy_ball_spread(matrix: np.ndarray, momentum: float) -> float | None:
    """Return the constant of `corrected_spread` for gossip SGD with momentum.

    The velocity includes the whole step: x' = x + β p + W (x + u) - x.

    After k + 1 steps, a gradient has moved the rows by R_k W, where R_0 = I,
    R_1 = W + β I and R_{k+1} = (W + β I) R_k - β R_{k-1}.

    Args:
        matrix: the symmetric and doubly stochastic matrix W, float64[n, n].
        momentum: the momentum β, in [0, 1).
    """
    identity = np.eye(len(matrix))
    transition = matrix + momentum * identity
    return _sum_impulse_response(matrix, transition @ matrix, transition, momentum * identity)


def _sum_impulse_response(
    first: np.ndarray, second: np.ndarray, one_back: np.ndarray, two_back: np.ndarray
) -> float | None:
    """Return max_i Σ_k Σ_j |(R_k (I - J))_ij| for R_{k+1} = A R_k - B R_{k-1}.

    The result is None if the sum does not converge.
    """
    centering = np.eye(len(first)) - 1.0 / len(first)
    previous = first @ centering
    current = second @ centering
    totals = np.abs(previous).sum(axis=1)
    for _ in range(MOST_TERMS):
        totals += np.abs(current).sum(axis=1)
        if max(np.abs(current).max(), np.abs(previous).max()) <= NEGLIGIBLE:
            return float(totals.max())
        if not np.abs(current).max() < 1 / NEGLIGIBLE:
            return None
        previous, current = current, one_back @ current - two_back @ previous
    return None


def pairwise_momentum_spread(num_workers: int, step_size: float, momentum: float) -> float | None:
    """Return the total effect of a unit of disagreement if pairs mix with momentum.

    The effect is √n Σ_k √Z_k. Random pairs average by this rule:

        p' = β p + ε (W z - z),    z' = z + p'          W a random perfect matching, all partners equally likely

    Let Z = E‖z‖², C = E⟨z, p⟩ and V = E‖p‖², all for differences from the mean, and let
    q = n/(2 (n - 1)). Without gradients, these moments evolve as

        V' = ε² q Z - 2 β ε q C + β² V,    C' = β C - ε q Z + V',    Z' = Z + 2 (β C - ε q Z) + V'

    starting from (1, 1, 1). If n is odd, one worker does not have a partner, and
    q = 1/2.

    Args:
        num_workers: the number of workers n >= 1.
        step_size: the outer step size ε > 0.
        momentum: the momentum β, in [0, 1).

    Returns:
        The effect, or None if workers do not converge to their mean. They converge if
        ε < 2 (1 - β²)/(1 + β - 2 β q).
    """
    if num_workers == 1:
        return 0.0
    q = 0.5 if num_workers % 2 else num_workers / (2 * (num_workers - 1))
    if step_size >= 2 * (1 - momentum**2) / (1 + momentum - 2 * momentum * q):
        return None

    Z = C = V = 1.0
    total = 0.0
    for _ in range(MOST_TERMS):
        total += Z**0.5
        if max(Z, V) <= NEGLIGIBLE**2:
            return float(num_workers**0.5 * total)
        pull = momentum * C - step_size * q * Z
        V = step_size**2 * q * Z - 2 * momentum * step_size * q * C + momentum**2 * V
        Z = Z + 2 * pull + V
        C = pull + V
    return None


# Fixed mixings: one matrix, or several in turn.


@descriptions.part(name="mixings.constant")
def constant(topology: topologies.Topology) -> Mixing:
    """Use the mixing matrix of a topology in every mixing, so p = 1 - ζ²."""
    topology = topologies.check(topology)
    matrix = topology.mixing_matrix
    mix = partial(_mix_constant, matrix=matrix, grid=topology.grid)
    return _constant_mixing(mix, matrix, sparse_matrices.num_others(matrix), topologies.mixing_rate(topology))


@descriptions.part(name="mixings.around_ring")
def around_ring(num_workers: int) -> Mixing:
    """Average each worker with its two neighbours on a ring, with weights of 1/3.

    This is `constant(topologies.ring(n))`.
    """
    return constant(topologies.ring(num_workers))


@descriptions.part(name="mixings.average")
def average(num_workers: int) -> Mixing:
    """Give every worker the mean of all workers, as an all-reduce does.

    W = J and p = 1. Each worker sends one message.
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(1, n, {"num_workers": n})
    matrix = np.full((n, n), 1.0 / n)
    counts = np.full(n, min(1, n - 1), np.int32)
    return _constant_mixing(_mix_average, matrix, counts, 1.0)._replace(is_all_reduce=True)


@descriptions.part(name="mixings.elastic")
def elastic(num_workers: int, elasticity: float | None = None) -> Mixing:
    """Pull every worker towards an anchor, and the anchor towards all workers.

    The anchor z is the last row.

        x^i = (1 - a) x^i + a z,    z = (1 - n a) z + a Σ_i x^i          with the old x and z on the right

    ζ = max(|1 - a|, |1 - (n + 1) a|). It is smallest at a = 2 / (n + 2), where it is
    n / (n + 2).

    Args:
        num_workers: the number of workers n >= 1. The mixing has n + 1 rows.
        elasticity: the strength a of the pull, 0 < a < 2 / (n + 1). The default is
            2 / (n + 2).

    Source: Zhang, Choromanska, LeCun, Deep Learning with Elastic Averaging SGD, NeurIPS
    2015, arXiv 1412.6651 (second hand); the spectrum and the best a are from
    Cooperative SGD, arXiv 1808.07576 (read).
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(1, n + 1, {"num_workers": n})
    a = stable_elasticity(elasticity, num_workers=n)
    matrix = np.diag(np.full(n + 1, 1.0 - a))
    matrix[n, :n] = matrix[:n, n] = a
    matrix[n, n] = 1.0 - n * a
    zeta = max(abs(1 - a), abs(1 - (n + 1) * a)) if n > 1 else abs(1 - 2 * a)
    return _constant_mixing(
        partial(_mix_elastic, elasticity=a), matrix, sparse_matrices.num_others(matrix), 1.0 - zeta**2
    )


def stable_elasticity(elasticity: float | None, *, num_workers: int) -> float:
    """Return an elasticity a with which the workers and the anchor converge.

    A given value must satisfy 0 < a < 2 / (n + 1). None gives 2 / (n + 2).
    """
    if elasticity is None:
        return 2.0 / (num_workers + 2)
    return arguments.real("elasticity", elasticity, above=0.0, below=2.0 / (num_workers + 1))


@descriptions.part(name="mixings.cycle")
def cycle(matrices: Sequence[Any]) -> Mixing:
    """Use several matrices in turn, starting again after the last.

    p is the contraction of a whole cycle.

    Args:
        matrices: doubly stochastic matrices [c, r, r]. They need not be symmetric.
    """
    table = arguments.matrices("matrices", matrices, _doubly_stochastic)
    # a block may begin at any position in the cycle
    factors = [sparse_matrices.as_factor(matrix) for matrix in table]
    blocks = (
        reduce(lambda product, factor: factor @ product, factors[first + 1 :] + factors[:first], table[first])
        for first in range(len(table))
    )
    return Mixing(
        partial(_mix_cycle, matrices=table),
        partial(_cycle_matrix, matrices=table),
        partial(_cycle_messages, counts=np.stack([sparse_matrices.num_others(matrix) for matrix in table])),
        table.shape[1],
        1.0 - max(_lost_energy(block.T @ block) for block in blocks),
        block=len(table),
        constant_matrix=table[0] if len(table) == 1 else None,
    )


@descriptions.part(name="mixings.exponential")
def exponential(num_workers: int) -> Mixing:
    """Mix over the directed exponential graph.

    Worker i averages itself and the workers i + 1, i + 2, i + 4, ... modulo n.

    Source: Ying, Yuan, Chen, Hu, Pan, Yin, Exponential Graph is Provably Efficient for
    Decentralized Deep Training, NeurIPS 2021, arXiv 2110.13363 (recalled).
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(3, n, {"num_workers": n})
    powers = _powers_of_two_below(n)
    return cycle([(np.eye(n) + sum(_shift_matrix(n, power) for power in powers)) / (1 + len(powers))])


@descriptions.part(name="mixings.one_peer_exponential")
def one_peer_exponential(num_workers: int) -> Mixing:
    """Average worker i with one of i + 1, i + 2, i + 4, ... modulo n, in turn.

    If n is a power of two, the product of log₂ n mixings is J.

    Source: the same as for `exponential`.
    """
    n = arguments.worker_count(num_workers)
    limits.check_matrices(3 * len(_powers_of_two_below(n)), n, {"num_workers": n})
    return cycle([(np.eye(n) + _shift_matrix(n, power)) / 2 for power in _powers_of_two_below(n)] or [np.eye(n)])


@descriptions.part(name="mixings.hierarchical")
def hierarchical(num_groups: int, group_size: int, *, every: int) -> Mixing:
    """Average within groups, and over all workers in every `every`-th mixing.

    Args:
        num_groups: the number of groups, >= 1. The workers of a group have consecutive
            numbers.
        group_size: the number of workers in a group, >= 1.
        every: the number of mixings, >= 1, from one global average to the next.

    Source: the hierarchical averaging of Cooperative SGD, arXiv 1808.07576 (read),
    without auxiliary rows.
    """
    groups = arguments.positive_integer("num_groups", num_groups)
    size = arguments.positive_integer("group_size", group_size)
    every = arguments.integer("every", every, low=1, high=limits.MOST_UNROLLED)
    limits.check_matrices(3 * every, groups * size, {"num_groups": groups, "group_size": size, "every": every})
    within = np.kron(np.eye(groups), np.full((size, size), 1.0 / size))
    n = groups * size
    return cycle([within] * (every - 1) + [np.full((n, n), 1.0 / n)])


def _constant_mixing(mix: Callable[..., PyTree], matrix: np.ndarray, counts: np.ndarray, contraction: float) -> Mixing:
    """Return the mixing that always applies `matrix`, using the function `mix`.

    Row i sends counts[i] messages.
    """
    return Mixing(
        mix,
        partial(_constant_matrix, matrix=matrix),
        partial(_constant_messages, counts=counts),
        len(matrix),
        contraction,
        constant_matrix=matrix,
    )


def _powers_of_two_below(num_workers: int) -> list[int]:
    return [2**power for power in range((num_workers - 1).bit_length())]


def _shift_matrix(num_workers: int, distance: int) -> np.ndarray:
    """Return the matrix with which row i becomes row i + distance."""
    return np.roll(np.eye(num_workers), distance, axis=1)


def _mix_constant(key: Array, num_mixings: Array, rows: PyTree, *, matrix: np.ndarray, grid: Any) -> PyTree:
    del key, num_mixings
    return products.product_or_rolls(matrix, grid, rows)


def _mix_average(key: Array, num_mixings: Array, rows: PyTree) -> PyTree:
    del key, num_mixings
    return stacked.broadcast(stacked.worker_mean(rows), stacked.num_rows(rows))


def _mix_elastic(key: Array, num_mixings: Array, rows: PyTree, *, elasticity: float) -> PyTree:
    del key, num_mixings
    n = stacked.num_rows(rows) - 1
    anchor = stacked.weighted_sum(jnp.full(n + 1, elasticity).at[n].set(1.0 - n * elasticity), rows)

    def pull_to_anchor(leaf: Array, anchor: Array) -> Array:
        wide_leaf = products.wide(leaf)
        pulled = wide_leaf + jnp.asarray(elasticity, wide_leaf.dtype) * (wide_leaf[n][None] - wide_leaf)
        return pulled.astype(leaf.dtype).at[n].set(anchor)

    return jax.tree.map(pull_to_anchor, rows, anchor)


def _mix_cycle(key: Array, num_mixings: Array, rows: PyTree, *, matrices: np.ndarray) -> PyTree:
    del key
    branches = [partial(products.product_or_rolls, matrix, None) for matrix in matrices]
    return lax.switch(num_mixings % len(matrices), branches, rows) if len(branches) > 1 else branches[0](rows)


def _constant_entries(key: Array, num_mixings: Array, *, matrix: np.ndarray) -> sparse_matrices.Entries | None:
    return products.entries_in_turn(key, num_mixings, matrices=np.asarray(matrix)[None])


@sparse_matrices.listed_by(_constant_entries)
def _constant_matrix(key: Array, num_mixings: Array, *, matrix: np.ndarray) -> Array:
    del key, num_mixings
    return jnp.asarray(matrix)


@sparse_matrices.listed_by(products.entries_in_turn)
def _cycle_matrix(key: Array, num_mixings: Array, *, matrices: np.ndarray) -> Array:
    del key
    return jnp.asarray(matrices)[num_mixings % len(matrices)]


def _constant_messages(key: Array, num_mixings: Array, *, counts: np.ndarray) -> Array:
    del key, num_mixings
    return jnp.asarray(counts, jnp.int32)


def _cycle_messages(key: Array, num_mixings: Array, *, counts: np.ndarray) -> Array:
    del key
    return jnp.asarray(counts, jnp.int32)[num_mixings % len(counts)]


# Random mixings: pairs, matchings, or a sample of the workers.


@descriptions.part(name="mixings.pairs")
def pairs(topology: topologies.Topology) -> Mixing:
    """Average the two workers of one random edge.

    p = λ₂ / (2 m), where λ₂ belongs to the Laplacian and m is the number of edges.

    Source: Boyd, Ghosh, Prabhakar, Shah, Randomized Gossip Algorithms, IEEE
    Transactions on Information Theory 2006 (recalled).
    """
    topology = topologies.check(topology)
    n = topologies.num_workers(topology)
    return _random_matching_mixing(_partners([[edge] for edge in topologies.edges(topology)], n))


@descriptions.part(name="mixings.matchings")
def matchings(topology: topologies.Topology) -> Mixing:
    """Average the pairs of one random matching.

    Edge colouring splits the edges into matchings, and each mixing draws one of them
    uniformly. The best colouring has as many matchings as the largest degree, or one
    more. The greedy colourings used here are not guaranteed to be the best.

    A complete graph with an even n is split into n - 1 perfect matchings, so all
    partners of a worker are equally likely.
    """
    return _random_matching_mixing(partners(topology))


def partners(topology: topologies.Topology) -> np.ndarray:
    """Return each worker's partner in each of the graph's c matchings: int32[c, n].

    A worker without a partner is its own partner.
    """
    topology = topologies.check(topology)
    return _partners(_edge_colours(topology.adjacency), topologies.num_workers(topology))


@descriptions.part(name="mixings.sampled")
def sampled(num_workers: int, num_sampled: int) -> Mixing:
    """Replace a uniformly random sample of c workers by the sample's mean.

    The other workers do not change, and the mean of all workers is preserved.

    p = (c - 1) / (n - 1) exactly: E‖W X - X̄‖² = ((n - c) / (n - 1)) ‖X - X̄‖².

    Args:
        num_workers: the number of workers n >= 1.
        num_sampled: the size c of the sample, in [1, n].
    """
    n = arguments.worker_count(num_workers)
    c = arguments.integer("num_sampled", num_sampled, low=1, high=n)
    draw = partial(draw_sample, num_workers=n, num_sampled=c)
    return Mixing(
        partial(_mix_sample, draw=draw, num_sampled=c),
        partial(_sample_matrix, draw=draw, num_sampled=c),
        partial(_sample_messages, draw=draw),
        n,
        (c - 1) / (n - 1) if n > 1 else 1.0,
        is_all_reduce=True,
        is_drawn=c < n,
    )


def _partners(matchings_as_pairs: list[list[tuple[int, int]]], num_workers: int) -> np.ndarray:
    """Return the partners int32[c, n] for matchings that are given as lists of pairs.

    An empty list gives one matching without pairs.
    """
    table = np.tile(np.arange(num_workers, dtype=np.int32), (max(1, len(matchings_as_pairs)), 1))
    for row, matching in zip(table, matchings_as_pairs, strict=False):
        for i, j in matching:
            row[i], row[j] = j, i
    return table


def _random_matching_mixing(table: np.ndarray) -> Mixing:
    """Return the mixing that draws uniformly from matchings int32[c, n]."""
    num_workers = table.shape[1]
    # W = (I + P)/2 is a projection, so E[WᵀW] = E[W]
    mean = np.eye(num_workers) / 2
    for row in table:
        mean[np.arange(num_workers), row] += 1 / (2 * len(table))
    return Mixing(
        partial(_mix_pairs, partners=table),
        partial(_pairs_matrix, partners=table),
        partial(_pairs_messages, partners=table),
        num_workers,
        1.0 - _lost_energy(mean),
        is_drawn=len(table) > 1,
    )


def _draw_partners(key: Array, num_mixings: Array, partners: np.ndarray) -> Array:
    """Return int32[n]: the partner of each worker, or the worker itself."""
    del num_mixings
    return jnp.asarray(partners)[jax.random.randint(key, (), 0, len(partners), jnp.int32)]


def _mix_pairs(key: Array, num_mixings: Array, rows: PyTree, *, partners: np.ndarray) -> PyTree:
    n = partners.shape[1]
    if sparse_matrices.is_sparse(2 * n, n * n):
        return products.average_pairs(rows, _draw_partners(key, num_mixings, partners))
    return products.product(_pairs_matrix(key, num_mixings, partners=partners), rows)


def _pairs_entries(key: Array, num_mixings: Array, *, partners: np.ndarray) -> sparse_matrices.Entries:
    n = partners.shape[1]
    return sparse_matrices.Entries(np.arange(n), _draw_partners(key, num_mixings, partners), np.full(n, 0.5))


@sparse_matrices.listed_by(_pairs_entries)
def _pairs_matrix(key: Array, num_mixings: Array, *, partners: np.ndarray) -> Array:
    partner_indices = _draw_partners(key, num_mixings, partners)
    identity = jnp.eye(partners.shape[1])
    return (identity + identity[partner_indices]) / 2


def _pairs_messages(key: Array, num_mixings: Array, *, partners: np.ndarray) -> Array:
    partner_indices = _draw_partners(key, num_mixings, partners)
    return (partner_indices != jnp.arange(partners.shape[1], dtype=jnp.int32)).astype(jnp.int32)


def draw_sample(key: Array, *, num_workers: int, num_sampled: int) -> Array:
    """Return a mask bool[n] with c True entries, uniform over all such masks."""
    return jax.random.permutation(key, jnp.arange(num_workers, dtype=jnp.int32)) < num_sampled


def draw_participants(key: Array, *, num_workers: int, num_sampled: int) -> Array:
    """Return a uniformly random sample of c workers, in ascending order: int32[c].

    The workers are the first c entries of `jax.random.permutation(key, n)`. Finding
    them takes a few passes over n integers, so call this function inside the `lax.cond`
    that ends a round.
    """
    if num_sampled == num_workers:  # so that the traced program shows that nothing is random
        return jnp.arange(num_workers, dtype=jnp.int32)
    return jnp.sort(_engine.shuffles.permutation_prefix(key, num_workers, num_sampled))


def _mix_sample(key: Array, num_mixings: Array, rows: PyTree, *, draw: Any, num_sampled: int) -> PyTree:
    del num_mixings
    is_sampled = draw(key)
    mean = stacked.weighted_sum(jnp.where(is_sampled, 1.0 / num_sampled, 0.0), rows)
    return stacked.where_rows(is_sampled, stacked.broadcast(mean, is_sampled.shape[0]), rows)


def _sample_matrix(key: Array, num_mixings: Array, *, draw: Any, num_sampled: int) -> Array:
    del num_mixings
    is_sampled = draw(key)
    are_both_sampled = is_sampled[:, None] & is_sampled[None, :]
    return jnp.where(
        is_sampled[:, None], jnp.where(are_both_sampled, 1.0 / num_sampled, 0.0), jnp.eye(is_sampled.shape[0])
    )


def _sample_messages(key: Array, num_mixings: Array, *, draw: Any) -> Array:
    del num_mixings
    return draw(key).astype(jnp.int32)


# Edge colouring: splitting a graph into matchings.


def _edge_colours(adjacency: np.ndarray) -> list[list[tuple[int, int]]]:
    """Split the edges into few matchings, each a list of pairs (i, j), i < j.

    A complete graph gets a round-robin tournament, with n - 1 rounds for an even n and
    n rounds for an odd n. Other graphs get the best of several greedy colourings of the
    line graph. A colouring has at least as many colours as the largest degree.
    """
    n = len(adjacency)
    if adjacency.sum() == n * (n - 1):
        return _round_robin(n)
    import networkx  # slow to import, and not needed for a complete graph

    graph = networkx.from_numpy_array(np.asarray(adjacency, int))
    line = networkx.line_graph(graph)
    strategies = (_dsatur_order, "largest_first", "smallest_last", "connected_sequential_bfs")
    colourings = [networkx.greedy_color(line, strategy=strategy) for strategy in strategies]
    best = min(colourings, key=lambda colouring: len(set(colouring.values())))

    by_colour: dict[int, list[tuple[int, int]]] = {}
    for edge, colour in sorted(best.items()):
        i, j = sorted(edge)
        by_colour.setdefault(colour, []).append((int(i), int(j)))
    return [by_colour[colour] for colour in sorted(by_colour)]


def _dsatur_order(graph: Any, colours: dict[Any, int]) -> Iterator[Any]:
    """Order nodes like networkx's "DSATUR", without visiting all edges for each node.

    The next node is the one with the most colours among its neighbours; ties are broken
    by the number of neighbours, and then by the order of the nodes.
    """
    neighbour_colours: dict[Any, set[int]] = {node: set() for node in graph}
    indices = {node: index for index, node in enumerate(graph)}
    heap = [(0, -graph.degree(node), index, node) for node, index in indices.items()]
    heapq.heapify(heap)
    while heap:
        saturation, _, _, node = heapq.heappop(heap)
        # an entry is outdated if its node was pushed again with more colours
        if node in colours or -saturation != len(neighbour_colours[node]):
            continue
        yield node
        for neighbour in graph[node]:
            if neighbour not in colours and colours[node] not in neighbour_colours[neighbour]:
                neighbour_colours[neighbour].add(colours[node])
                heapq.heappush(
                    heap, (-len(neighbour_colours[neighbour]), -graph.degree(neighbour), indices[neighbour], neighbour)
                )


def _round_robin(num_players: int) -> list[list[tuple[int, int]]]:
    """Pair all players by the circle method; if their number is odd, one rests."""
    players = list(range(num_players + num_players % 2))
    rounds = []
    for _ in range(len(players) - 1):
        half = len(players) // 2
        couples = zip(players[:half], reversed(players[half:]), strict=True)
        rounds.append(sorted((min(pair), max(pair)) for pair in couples if max(pair) < num_players))
        players = [players[0], players[-1], *players[1:-1]]
    return [matching for matching in rounds if matching]


# MATCHA: matchings of a graph that are activated independently, the most important ones most often.


@descriptions.part(name="mixings.matcha")
def matcha(topology: topologies.Topology, budget: float, *, optimal: bool = True) -> Mixing:
    """MATCHA: activate each matching of a graph independently at random.

    W_k = I - a Σ_l B_l L_l, where L_l is the Laplacian of matching l, P(B_l = 1) = p_l
    and P(B_l = 0) = 1 - p_l.

    The probabilities maximise λ₂(Σ_l p_l L_l) under Σ_l p_l <= budget · (number of
    matchings). The weight a minimises E‖W X - X̄‖².

    Args:
        topology: the graph whose edges are split into matchings.
        budget: the mean fraction of matchings that are active, in (0, 1].
        optimal: whether to compute the best probabilities, which needs cvxpy. Otherwise
            all matchings have the probability `budget`.

    Raises:
        ImportError: if cvxpy is not installed. The message says how to install it.

    Source: Wang, Sahu, Yang, Joshi, Kar, MATCHA, 2019, arXiv 1905.09435 (second hand).

    Departure: the weight a minimises E[WᵀW] - J itself, by a search over one number.
    The paper solves a relaxed semidefinite program.
    """
    from scipy import optimize  # slow to import and rarely needed

    topology = topologies.check(topology)
    budget = arguments.fraction("budget", budget)
    arguments.flag("optimal", optimal)
    n = topologies.num_workers(topology)

    laplacians = np.stack(
        [_laplacian(matching, n) for matching in _edge_colours(topology.adjacency)] or [np.zeros((n, n))]
    )
    rates = _best_rates(laplacians, budget) if optimal else np.full(len(laplacians), budget)
    best = optimize.minimize_scalar(
        partial(_matcha_residual, laplacians=laplacians, rates=rates), bounds=(0.0, 1.0), method="bounded"
    )
    step = float(best.x)
    return Mixing(
        partial(_mix, step=step, laplacians=laplacians, rates=rates),
        partial(_matrix, step=step, laplacians=laplacians, rates=rates),
        partial(_num_messages, laplacians=laplacians, rates=rates),
        n,
        1.0 - _matcha_residual(step, laplacians=laplacians, rates=rates) if n > 1 else 1.0,
        is_drawn=True,
    )


def _best_rates(laplacians: np.ndarray, budget: float) -> np.ndarray:
    """Return the probabilities float[l] that maximise λ₂(Σ_l p_l L_l).

    They are in [0, 1], and satisfy Σ_l p_l <= budget · l.
    """
    try:
        import cvxpy
    except ImportError as error:
        raise ImportError(
            "optimal = True needs cvxpy; set optimal=False, or install it with: pip install cvxpy"
        ) from error
    n = laplacians.shape[1]
    rates = cvxpy.Variable(len(laplacians))
    mean = sum(rates[number] * laplacian for number, laplacian in enumerate(laplacians))
    # raise the eigenvalue of the mean direction, so that the smallest one is λ₂
    lifted = mean + np.ones((n, n))
    constraints = [rates >= 0, rates <= 1, cvxpy.sum(rates) <= budget * len(laplacians)]
    cvxpy.Problem(cvxpy.Maximize(cvxpy.lambda_min(lifted)), constraints).solve()
    return np.clip(np.asarray(rates.value), 0.0, 1.0)


def _matcha_residual(step: float, *, laplacians: np.ndarray, rates: np.ndarray) -> float:
    """Return 1 - p, from E[WᵀW] = (I - a L̄)² + a² Σ_l p_l (1 - p_l) L_l²."""
    mean = np.tensordot(rates, laplacians, 1)
    variance = 2 * np.tensordot(rates * (1 - rates), laplacians, 1)  # L² = 2 L for a matching
    mean_matrix = np.eye(len(mean)) - step * mean
    return _lost_energy(mean_matrix @ mean_matrix + step**2 * variance)


def _laplacian(matching: list[tuple[int, int]], num_workers: int) -> np.ndarray:
    laplacian = np.zeros((num_workers, num_workers))
    for i, j in matching:
        laplacian[[i, j], [i, j]] = 1.0
        laplacian[i, j] = laplacian[j, i] = -1.0
    return laplacian


def _draw(key: Array, rates: np.ndarray) -> Array:
    """Return bool[l]: the matchings that are active in this mixing."""
    return jax.random.bernoulli(key, jnp.asarray(rates))


def _entries(
    key: Array, num_mixings: Array, *, step: float, laplacians: np.ndarray, rates: np.ndarray
) -> sparse_matrices.Entries | None:
    del num_mixings
    if (
        edges := sparse_matrices.union_entries(laplacians)
    ) is None:  # it has the diagonal, since every worker has a neighbour
        return None
    total = products.tensordot(_draw(key, rates).astype(float), jnp.asarray(edges.values), 1)
    return edges._replace(values=jnp.asarray(edges.rows == edges.columns, float) - step * total)


@sparse_matrices.listed_by(_entries)
def _matrix(key: Array, num_mixings: Array, *, step: float, laplacians: np.ndarray, rates: np.ndarray) -> Array:
    del num_mixings
    total = products.tensordot(_draw(key, rates).astype(float), jnp.asarray(laplacians), 1)
    return jnp.eye(laplacians.shape[1]) - step * total


def _mix(
    key: Array, num_mixings: Array, rows: PyTree, *, step: float, laplacians: np.ndarray, rates: np.ndarray
) -> PyTree:
    matrix = partial(_matrix, step=step, laplacians=laplacians, rates=rates)
    if len(laplacians[0]) > 1 and (weights := sparse_matrices.list_entries(matrix, key, num_mixings)):
        return products.sparse_product(weights, rows)
    return products.product(matrix(key, num_mixings), rows)


def _num_messages(key: Array, num_mixings: Array, *, laplacians: np.ndarray, rates: np.ndarray) -> Array:
    del num_mixings
    degrees = np.diagonal(laplacians, axis1=1, axis2=2)
    return products.tensordot(_draw(key, rates).astype(float), jnp.asarray(degrees), 1).astype(jnp.int32)


# Measured contraction, for mixings of your own whose p is not known.


def measured_contraction(mixing: Mixing, *, key: Array, num_draws: int = 4096) -> float:
    """Estimate a mixing's contraction p from random draws.

    Use this for a mixing of your own whose p is not known. p is defined by
    E‖Π X - X̄‖² <= (1 - p) ‖X - X̄‖² with Π = W_{k+b-1} ... W_k. The result is the
    least p over k = 0, ..., b - 1.

    1 - p is the largest eigenvalue of the mean of ΠᵀΠ - J over the draws. For a fixed
    mixing, the result is exact. For a random mixing, the largest eigenvalue of a sample
    mean is biased upwards by O(1/√num_draws), so p is not overestimated on average.

    Args:
        mixing: the mixing to measure. Its `block` is b, and its `contraction` is
            ignored.
        key: the key for the draws.
        num_draws: the number of blocks to draw, >= 1.

    Example:
        >>> import jax
        >>> from elastic_jax import mixings, topologies
        >>> ring = mixings.constant(topologies.ring(8))
        >>> round(mixings.measured_contraction(ring, key=jax.random.key(0)), 3), round(ring.contraction, 3)
        (0.352, 0.352)
    """
    arguments.instance("mixing", mixing, Mixing, "e.g. mixings.constant(topologies.ring(8))")
    num_draws = arguments.positive_integer("num_draws", num_draws)
    limits.check_matrices(num_draws * (2 * mixing.block - 1), mixing.num_rows, {"num_draws": num_draws})

    mixing_indices = jnp.arange(2 * mixing.block - 1, dtype=jnp.int32)
    keys = jax.random.split(key, (num_draws, len(mixing_indices)))
    matrices = np.asarray(jax.vmap(jax.vmap(mixing.matrix), (0, None))(keys, mixing_indices), float)
    residuals = []
    for first in range(mixing.block):
        block = np.moveaxis(matrices[:, first : first + mixing.block], 1, 0)
        product = reduce(lambda product, matrix: matrix @ product, block)
        residuals.append(_lost_energy(np.einsum("sji,sjk->ik", product, product) / num_draws))
    return 1.0 - max(residuals)
