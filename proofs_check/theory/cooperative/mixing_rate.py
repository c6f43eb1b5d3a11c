"""CO:P1. Without gradients, each mixing brings the rows together at least at the rate that it declares.

Setting
    Each mixing of the library declares a contraction p = `contraction` over a block of b = `block` consecutive mixings.
    Every mixing is tested on 8 rows. The statement also covers the variants that mix their rows every H steps with
    matrices that their arguments determine (`mixed`). These variants run with zero gradients.

Statement (CO:P1)
    any rows (upper):       E‖(I - J) W_{k+b-1} ... W_k X‖² <= (1 - p) ‖(I - J) X‖² for every X and k, over draws;
    the worst rows (equality):  p is exact: both sides agree for some k and for X the top eigenvector of E[ΠᵀΠ], with
                            Π the product;
    decay (upper):          E‖(I - J) X_t‖² <= (1 - p)^⌊m/b⌋ ‖(I - J) X_0‖² with m = ⌊t/H⌋ mixings done: the log of
                            consensus falls by at least -log(1 - p)/(b H) a step.

Why
    The W_k are doubly stochastic, so (I - J) Π X = (Π - J)(I - J) X. They are drawn independently of X, so the
    contraction factors of successive blocks multiply.

Source
    Koloskova, Loizou, Boreiri, Jaggi, Stich, A Unified Theory of Decentralized SGD, ICML 2020, arXiv 2003.10422
    (recalled), the assumption on expected consensus rates; the p of each mixing is proved where it is defined.
"""

import functools
import importlib.util
from collections.abc import Callable, Mapping
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax import mixings, topologies
from elastic_jax._core.platforms import float64_on_cpu
from elastic_jax._engine.xla import jit_fast_compile
from elastic_jax.base import Algorithm
from elastic_jax.laws.quick_keys import quick_key
from elastic_jax.mixings import Mixing
from proofs_check import cases, mixed, record, statistics
from proofs_check.record import Comparison, Judgement
from proofs_check.theory.cooperative import planted, rows, runs

ID = "CO:P1"
NAME = "mixing rate"

NUM_ROWS = 8
NUM_DRAWS = 4096
NUM_RUNS = 4096
NUM_STEPS = 13
SAMPLED_DECAY = 0.1
"""Random mixings are tested until the bound has fallen to this fraction. Later, rare runs dominate the mean."""


def _barbell_graph() -> topologies.Topology:
    """Return two complete halves joined by one edge, whose matching should be active more often than others."""
    import networkx

    return topologies.from_networkx(networkx.barbell_graph(NUM_ROWS // 2, 0))


def _lazy_ring(weight: float) -> np.ndarray:
    """Return an asymmetric matrix on the ring: one neighbour has this weight and the other half of it."""
    identity = np.eye(NUM_ROWS)
    after = np.roll(identity, 1, axis=1)
    before = np.roll(identity, -1, axis=1)
    return (1 - 1.5 * weight) * identity + weight * after + 0.5 * weight * before


MIXINGS: Mapping[str, Callable[[], Mixing]] = {
    "average": partial(mixings.average, NUM_ROWS),
    "around_ring": partial(mixings.around_ring, NUM_ROWS),
    "constant, a hypercube": lambda: mixings.constant(topologies.hypercube(NUM_ROWS)),
    "constant, a star": lambda: mixings.constant(topologies.star(NUM_ROWS)),
    "elastic": partial(mixings.elastic, NUM_ROWS - 1),
    "elastic, weak": partial(mixings.elastic, NUM_ROWS - 1, 0.1),
    "exponential": partial(mixings.exponential, NUM_ROWS),
    "one_peer_exponential": partial(mixings.one_peer_exponential, NUM_ROWS),
    "hierarchical": partial(mixings.hierarchical, 2, NUM_ROWS // 2, every=2),
    "cycle": partial(mixings.cycle, [np.roll(np.eye(NUM_ROWS), 1, axis=0), _lazy_ring(0.2), _lazy_ring(0.4)]),
    "pairs": lambda: mixings.pairs(topologies.ring(NUM_ROWS)),
    "matchings": lambda: mixings.matchings(topologies.complete(NUM_ROWS)),
    "matchings, a star": lambda: mixings.matchings(topologies.star(NUM_ROWS)),
    "sampled": partial(mixings.sampled, NUM_ROWS, 3),
    "matcha": lambda: mixings.matcha(topologies.ring(NUM_ROWS), 0.5, optimal=False),
    "matcha, optimal": lambda: mixings.matcha(_barbell_graph(), 0.5, optimal=True),
}
"""{label: function that builds the mixing}, for all constructors of `mixings`."""

NEED_CVXPY = ("matcha, optimal",)
"""Labels in `MIXINGS` that need the optional dependency cvxpy."""


def check() -> list[Judgement]:
    """Test every mixing, and every variant that mixes rows."""
    checks = [result for name in cases.subset(MIXINGS, number=2) for result in _check_mixing(name)]
    return [
        *checks,
        *(_check_run(setting.name, algorithm) for setting, algorithm in cases.subset(runs.every())),
    ]


def control() -> list[Judgement]:
    """Plant a p or a 1 - p that is too small by a tenth, missing and late mixings, and growing rows."""
    checks = []
    for name in ("around_ring", "hierarchical", "sampled"):
        p = MIXINGS[name]().contraction
        if p < 1 - statistics.ROUNDING:
            overstated = _check_mixing(name, contraction=p + 0.1 * (1 - p))
            checks += [record.planted(result, "1 - p understated by a tenth") for result in overstated]
        checks.append(record.planted(_check_mixing(name, contraction=0.9 * p)[1], "p understated by a tenth"))
    for bug, plant, applies_to in (
        ("what is due is left out", planted.never_mixing, runs.is_gossip),
        ("rows are multiplied by n", planted.summing, runs.is_gossip),
        ("mixing one step late", planted.starting_late, runs.is_late_average),
    ):
        setting, algorithm = runs.every(applies_to)[0]
        checks.append(record.planted(_check_run(setting.name, plant(algorithm)), bug))
    return checks


def _check_mixing(name: str, *, contraction: float | None = None) -> list[Judgement]:
    """Test one of `MIXINGS` against its declared p, or against `contraction`. Skip it if its solver is missing."""
    if name in NEED_CVXPY and importlib.util.find_spec("cvxpy") is None:
        forms = {"any rows": "upper", "the worst rows": "equality"}
        reason = "cvxpy of the extra `fastest` is missing"
        return [record.skip(ID, form, kind, name, reason)._replace(is_exact=True) for form, kind in forms.items()]

    p = MIXINGS[name]().contraction if contraction is None else contraction
    products, held_out = np.split(_block_products(name), 2)
    if np.all(products == products[:1]):
        # a deterministic mixing: every key gives the same matrices
        products = held_out = products[:1]
    judge = partial(record.judge, ID, setting=name, hypotheses=[], seeds=len(products), is_exact=len(products) == 1)
    return [
        judge("any rows", "upper", compare=partial(_compare_any_rows, p, products, held_out)),
        judge("the worst rows", "equality", compare=partial(_compare_worst_rows, p, products, held_out)),
    ]


@functools.cache
def _block_products(name: str) -> np.ndarray:
    """Return W_{k+b-1} ... W_k for k = 0, ..., b - 1: float64[S, b, r, r]."""
    with float64_on_cpu():
        mixing = MIXINGS[name]()
        keys = jax.random.split(quick_key(2), (2 * NUM_DRAWS, 2 * mixing.block))
        numbers = jnp.arange(2 * mixing.block, dtype=jnp.int32)
        draw = jit_fast_compile(jax.vmap(jax.vmap(mixing.matrix), (0, None)))
        matrices = np.asarray(draw(keys, numbers), np.float64)
    products = [matrices[:, first] for first in range(mixing.block)]
    for offset in range(1, mixing.block):
        products = [matrices[:, first + offset] @ product for first, product in enumerate(products)]
    return np.stack(products, axis=1)


def _slowest_modes(held_out: np.ndarray) -> np.ndarray:
    """Estimate from held-out draws the unit vector that shrinks least on average, for each k: float64[b, r]."""
    centered = held_out - 1.0 / held_out.shape[-1]
    squares = np.einsum("skji,skjl->kil", centered, centered) / len(held_out)
    return np.linalg.eigh(squares)[1][..., -1]


def _remaining_fraction(products: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    """Return ‖(I - J) Π x‖²/‖(I - J) x‖², float64[S, b], with a separate vector for each k."""
    centered = products - 1.0 / products.shape[-1]
    deviations = vectors - vectors.mean(axis=1, keepdims=True)
    return np.square(np.einsum("skij,kj->ski", centered, deviations)).sum(axis=2) / np.square(deviations).sum(axis=1)


def _compare_any_rows(p: float, products: np.ndarray, held_out: np.ndarray) -> Comparison:
    """Test the contraction on the standard basis vectors, the slowest modes, and random vectors."""
    vectors = [*np.eye(NUM_ROWS), *rows.far_apart(NUM_ROWS).T]
    candidates = [_slowest_modes(held_out), *(np.tile(vector, (products.shape[1], 1)) for vector in vectors)]
    measured = np.stack([_remaining_fraction(products, candidate) for candidate in candidates], axis=2)
    return statistics.at_most(measured, 1 - p, is_exact=len(products) == 1, scale=1.0, axes=("k", "vector"))


def _compare_worst_rows(p: float, products: np.ndarray, held_out: np.ndarray) -> Comparison:
    remaining = _remaining_fraction(products, _slowest_modes(held_out))
    worst = remaining[:, [int(remaining.mean(axis=0).argmax())]]
    if len(products) == 1:
        # add 1 to both sides: for p = 1 nothing is left, so rounding must be relative to the rows' size of 1
        return statistics.equal(worst + 1, np.full_like(worst, 2 - p), axes=("s", "k"))
    return statistics.same_mean(worst, 1 - p, scale=1.0, axes=("k",))


def _check_run(name: str, algorithm: Algorithm) -> Judgement:
    setting = f"{name} without gradients, n = {algorithm.num_workers}"
    compare = partial(_compare_decay, algorithm)
    return record.judge(ID, "decay", "upper", setting, [], compare, seeds=NUM_RUNS, is_exact=False, steps=NUM_STEPS)


def _compare_decay(algorithm: Algorithm) -> Comparison:
    """Compare the squared consensus distance after each step with its initial value times the declared decay."""
    mixing, period, *_ = mixed.known(algorithm)
    keys = rows.keys(num_runs=NUM_RUNS, num_steps=NUM_STEPS)
    mixed_rows = mixed.without_grads(algorithm, rows.far_apart(mixing.num_rows), keys)
    squares = np.square(mixed.apart(mixed_rows)).sum(axis=(2, 3))
    num_blocks = np.arange(NUM_STEPS + 1) // period // mixing.block
    claimed = (1 - mixing.contraction) ** num_blocks * squares[:, :1]

    is_tested = num_blocks > 0
    if not np.allclose(squares, squares[:1]):
        is_tested &= (num_blocks == 1) | (claimed[0] >= SAMPLED_DECAY * squares[0, 0])
    measured = squares[:, is_tested]
    claimed = claimed[:, is_tested]
    return statistics.at_most(measured, claimed, is_exact=False, scale=float(squares[0, 0]), axes=("t",))
