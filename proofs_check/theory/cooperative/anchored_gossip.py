"""CO:S3. An anchor that is tied to all n workers improves the ζ of their gossip to n ζ/(n + 1 + ζ) at best.

Setting
    There are n > 1 workers, which gossip with a symmetric matrix W whose rows sum to 1. W has the eigenvalues
    1, λ_2, ..., λ_n, and ζ = ‖W - J‖₂ <= 1. An anchor z with elasticity a is added as the last row. The matrix V on all
    n + 1 rows performs x^i <- (1 - a) Σ_j W_ij x^j + a z and z <- (1 - n a) z + a Σ_i x^i, both from the old x and z.
    Let ζ_a = ‖V - J‖₂.

    The statement is tested on the contraction that the library computes for V, and on every variant that takes a mixing
    with an auxiliary row. Without gradients, a run from the unit vectors X_0 = I yields the product of the variant's
    mixing matrices.

Statement (CO:S3)
    spectrum (equality):   eigenvalues of V are 1, 1 - (n + 1) a, and (1 - a) λ_k for k >= 2,
    any a (equality):      ζ_a = max((1 - a) ζ, |1 - (n + 1) a|) for 0 <= a <= 1,
    best a (equality):     ζ_a = n ζ/(n + 1 + ζ) for a = (1 + ζ)/(n + 1 + ζ),
    no better a (lower):   ζ_a >= n ζ/(n + 1 + ζ) for 0 <= a <= 1,
    of a run (equality):   ‖X_t - J‖₂ is ζ_a to the power of the number of mixings so far.
    W = I gives CO:S1.

Why
    An eigenvector of W that is orthogonal to 1 exerts no pull on the anchor. With z = 0, it is an eigenvector of V with
    the eigenvalue (1 - a) λ_k. The vector with all x^i = 1 and z = -n has the eigenvalue 1 - (n + 1) a, and the
    constant vector has the eigenvalue 1. V is symmetric, so ζ_a is the largest magnitude among the eigenvalues other
    than this last one. Both terms of the maximum decrease until a = 1/(n + 1). From there the second term rises from 0,
    and the two meet where (1 - a) ζ = (n + 1) a - 1.

Source
    Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), Theorem 4, for "any a" and "best a"; proved above.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from elastic_jax import mixings, topologies
from proofs_check import cases, mixed, watched
from proofs_check.claims import Bug, Bugs, Claim, Plant, Recording
from proofs_check.theory.cooperative import planted, rows, runs

ID = "CO:S3"
NAME = "gossip with an anchor"

PERIOD = 2
NUM_STEPS = 7
"""Steps per run: three periods and one more step."""

Tie = Callable[[np.ndarray, float], np.ndarray]


def tied(gossip: np.ndarray, elasticity: float) -> np.ndarray:
    """Return V, float64[n + 1, n + 1], for W = `gossip` [n, n] and a = `elasticity`."""
    pulls = np.full((len(gossip), 1), elasticity)
    return np.block([[(1 - elasticity) * gossip, pulls], [pulls.T, 1 - pulls.sum(keepdims=True)]])


def zeta_of(matrices: np.ndarray) -> np.ndarray:
    """Return ‖W - J‖₂: [..., r, r] -> [...]."""
    return np.asarray(np.linalg.norm(matrices - 1 / matrices.shape[-1], ord=2, axis=(-2, -1)))


def best_elasticity(gossip: np.ndarray) -> float:
    """Return a = (1 + ζ)/(n + 1 + ζ) for W = `gossip` [n, n]."""
    zeta = float(zeta_of(gossip))
    return (1 + zeta) / (len(gossip) + 1 + zeta)


def with_anchor(num_rows: int, gossip: Callable[[int], mixings.Mixing] = mixings.around_ring) -> mixings.Mixing:
    """Return the mixing by V with the best a; `gossip` builds the constant mixing of the `num_rows` - 1 workers."""
    W = np.asarray(gossip(num_rows - 1).constant_matrix)
    return mixings.cycle([tied(W, best_elasticity(W))])


class Ties(NamedTuple):
    """A gossip matrix W combined with an anchor, for each of E elasticities."""

    gossip: np.ndarray
    """float64[n, n]. W."""
    elasticities: np.ndarray
    """float64[E]. The elasticities a; the first is the optimal one."""
    matrices: np.ndarray
    """float64[E, n + 1, n + 1]. V for each a. For a run, this holds X_t instead, float64[1, T + 1, n + 1, n + 1]."""


def ties(name: str, gossip: np.ndarray, elasticities: np.ndarray | None = None, tie: Tie = tied) -> Recording:
    """Return the case that tests W = `gossip` at its optimal a and at `elasticities`.

    By default, `elasticities` is a grid on [0, 1] plus a finer grid around the optimum.
    """
    best = best_elasticity(gossip)
    others = np.append(np.linspace(0, 1, 21), best * np.linspace(0.9, 1.1, 8)) if elasticities is None else elasticities
    all_elasticities = np.append(best, others)
    sweep = Ties(gossip, all_elasticities, np.stack([tie(gossip, a) for a in all_elasticities]))
    return Recording(
        f"{name}, {len(all_elasticities)} elasticities",
        sweep,
        len(all_elasticities),
        is_exact=True,
        claims=_MATRIX_CLAIMS,
    )


def tried() -> Iterator[Recording]:
    """Yield cases for three graphs, W = I, W = J, a W whose slowest mode is negative, and runs of the variants."""
    for name, topology in (
        ("a ring of 8", topologies.ring(8)),
        ("a torus of 16", topologies.torus(4, 4)),
        ("a star of 5", topologies.star(5)),
    ):
        yield ties(name, topology.mixing_matrix)
    yield ties("W = I, n = 4", np.eye(4))
    yield ties("W = J, n = 3", np.full((3, 3), 1 / 3))
    yield ties("two workers that nearly swap", np.array([[0.1, 0.9], [0.9, 0.1]]))
    yield from _run_cases()


def _run_cases(plant: Plant = watched.unchanged) -> Iterator[Recording]:
    parts = {"a ring and an anchor": {"mixing": with_anchor, "num_auxiliary": 1, "period": PERIOD}}
    anchored = [(setting, algorithm) for setting, algorithm in runs.every(parts=parts) if setting.arguments]
    for setting, algorithm in cases.subset(anchored):
        n = algorithm.num_workers
        W = topologies.ring(n).mixing_matrix
        products = mixed.without_grads(plant(algorithm), np.eye(n + 1), rows.keys(num_runs=1, num_steps=NUM_STEPS))
        sweep = Ties(W, np.array([best_elasticity(W)]), products)
        yield Recording(f"{setting.name} without gradients, n = {n}", sweep, 1, NUM_STEPS, True, ("of a run",))


def spectrum(each: Ties) -> np.ndarray:
    """Return the claimed eigenvalues in ascending order, [E, n + 1]."""
    a = each.elasticities[:, None]
    n = len(each.gossip)
    # give the direction 1 an eigenvalue that no other mode can have
    modes = np.linalg.eigvalsh(each.gossip + 9.0 / n)[:-1]
    return np.sort(np.hstack([np.ones_like(a), 1 - (n + 1) * a, (1 - a) * modes]))


def declared_sq(each: Ties) -> np.ndarray:
    """Return ζ_a² = 1 - p as the library computes it, [E]. A square root would magnify rounding errors near 0."""
    return np.array([1 - mixings.cycle([matrix]).contraction for matrix in each.matrices])


def zeta(each: Ties, more: int = 1) -> np.ndarray:
    """Return max((1 - a) ζ, |1 - (n + `more`) a|), [E]."""
    a = each.elasticities
    return np.maximum((1 - a) * zeta_of(each.gossip), np.abs(1 - (len(each.gossip) + more) * a))


def least(each: Ties) -> np.ndarray:
    """Return n ζ/(n + 1 + ζ), [1]."""
    n = len(each.gossip)
    gossip_zeta = zeta_of(each.gossip[None])
    return n * gossip_zeta / (n + 1 + gossip_zeta)


_claim = partial(Claim, scale=lambda _: 1.0, axes=())
CLAIMS = (
    _claim(
        "spectrum", "equality", lambda sweep: np.sort(np.linalg.eigvals(sweep.matrices).real), spectrum, axes=("k",)
    ),
    _claim("any a", "equality", declared_sq, lambda sweep: zeta(sweep) ** 2),
    _claim("best a", "equality", lambda sweep: zeta_of(sweep.matrices[:1]), least),
    _claim("no better a", "lower", lambda sweep: zeta_of(sweep.matrices), least, in_every_run=True),
    _claim(
        "of a run",
        "equality",
        lambda sweep: zeta_of(sweep.matrices),
        lambda sweep: least(sweep)[:, None] ** (np.arange(NUM_STEPS + 1) // PERIOD),
        axes=("t",),
    ),
)
_MATRIX_CLAIMS = CLAIMS[:-1]


def _tie_before_gossip(gossip: np.ndarray, elasticity: float) -> np.ndarray:
    """Return a wrong V with W - a I instead of (1 - a) W: the pull uses the workers' parameters before gossip."""
    matrix = tied(gossip, elasticity)
    matrix[:-1, :-1] = gossip - elasticity * np.eye(len(gossip))
    return matrix


def bugs() -> Bugs:
    """Plant wrong matrices, n instead of n + 1, a wrong best a, an overstated minimum, and late or frequent mixing."""
    eigenvalues, any_a, best_a, no_better, _ = CLAIMS
    W = topologies.ring(8).mixing_matrix
    ring = partial(ties, "a ring of 8", W)
    yield Bug("W - a I for (1 - a) W", ring(tie=_tie_before_gossip), [eigenvalues, any_a])
    yield Bug("no gossip", ring(tie=lambda gossip, a: tied(np.eye(len(gossip)), a)), [eigenvalues, any_a, best_a])
    yield Bug("n for n + 1", ring(), [replace(any_a, right=lambda sweep: zeta(sweep, more=0) ** 2)])
    yield Bug("a = 2/(n + 2), the best without gossip", ring(tie=lambda gossip, _: tied(gossip, 0.2)), [best_a])
    yield Bug("the minimum overstated by a thousandth", ring(), [best_a.times(1.001), no_better.times(1.001)])
    yield Bug("mixing one step late", next(_run_cases(planted.late_mixing)))
    yield Bug("mixing in every step", next(_run_cases(planted.mixing_every_step)))
