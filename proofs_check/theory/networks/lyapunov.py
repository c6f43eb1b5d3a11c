"""CH:P1. For a small enough γ, gossip with compressed messages makes the rows converge to their mean.

Setting
    Variants whose state has estimates X̂, run without gradients. The rows of X, which are the workers' parameters,
    start far apart, and the estimates start at 0. W is symmetric, ρ = 1 - ‖W - J‖₂, β = ‖I - W‖₂; C is a contraction,
    E‖C(w) - w‖² <= (1 - δ) ‖w‖². If quantising comes first, E_t = X_t - X̂_{t+1}, which the mixing of step t uses; if
    mixing comes first, E_t = X_t - X̂_t.

Statement (CH:P1)
    rows (tight):       ‖X_{t+1} - X̄‖ <= (1 - γ ρ) ‖X_t - X̄‖ + γ β ‖E_t‖           for all t, every run and γ in (0, 1];
    estimates (upper):  ‖E_{t+1}‖ <= √(1 - δ) [(1 + γ β) ‖E_t‖ + γ β ‖X_t - X̄‖]     the same, C pathwise;
    both (upper):       ‖X_t - X̄‖ is at most the first entry of M^t (‖X_0 - X̄‖, ‖E_0‖), M the matrix of these two; its
                        powers tend to 0 if γ < ρ (1 - s)/(s β (ρ + β)), s = √(1 - δ): at half of that;
    decay (upper):      E[‖X_t - X̄‖² + ‖E_t‖²] <= (1 - ρ² δ/82)^t (‖X_0 - X̄‖² + ‖E_0‖²)
                        at γ* = ρ δ/(16 ρ + ρ² + 4 β² + 2 ρ β² - 8 ρ δ), over messages;
    factors (upper):    ρ² δ/82 is at most the contraction in the proof of the last one, for all ρ, δ, β of a grid.

Why
    X_{t+1} - X̄ = (I + γ (W - I)) (X_t - X̄) - γ (W - I) E_t, and on rows of mean 0 the first matrix has eigenvalues
    1 - γ (1 - λ), at most 1 - γ ρ in modulus. X_{t+1} minus the estimate before its correction is (I - γ (W - I))
    E_t + γ (W - I) (X_t - X̄), and C leaves the fraction 1 - δ of its squared norm. Use
    (a + b)² <= (1 + c) a² + (1 + 1/c) b², with c = γ ρ/2 for the rows and δ/2 for the estimates. The sum of the two
    squared norms then shrinks by the larger of the factors
        (1 - γ ρ)² (1 + γ ρ/2) + (1 - δ) γ² β² (1 + 2/δ),   γ² β² (1 + 2/(γ ρ)) + (1 - δ) (1 + γ β)² (1 + δ/2).
    The first form is attained by the eigenvector of λ₂ if nothing is lost and |λ_n| <= λ₂.

Source
    Koloskova, Stich, Jaggi, Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication,
    ICML 2019, arXiv 1902.00340 (recalled), Theorem 2 (CHOCO-Gossip); proved above. γ* is often written with ρ² instead
    of ρ in its numerator. Then the rate 1 - ρ² δ/82 fails for small ρ, because rows converge at most by (1 - γ ρ)² even
    without any loss, and the proof gives 1 - ρ³ δ/82.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from elastic_jax import compressors, topologies
from elastic_jax.compressors import Compressor
from elastic_jax.topologies import Topology
from proofs_check import cases, watched
from proofs_check.claims import Bug, Bugs, Claim, Recording
from proofs_check.record import Hypothesis
from proofs_check.theory.compression import specimens
from proofs_check.theory.networks import planted, runs
from proofs_check.watched import Watched

ID = "CH:P1"
NAME = "consensus of compressed gossip"

NUM_COORDINATES = 8
NUM_STEPS = 60
NUM_SEEDS = 256
"""Number of seeds if the compressor is random."""

PARTS: Mapping[str, tuple[Compressor, Callable[[int], Topology], int]] = {
    "everything sent, ring": (compressors.identity(), topologies.ring, 8),
    "top-k, ring": (compressors.top_k(0.25), topologies.ring, 8),
    "top-k, complete": (compressors.top_k(0.25), topologies.complete, 5),
    "one of eight, star": (compressors.top_k(1 / NUM_COORDINATES), topologies.star, 5),
    "random-k, ring": (compressors.random_k(0.5), topologies.ring, 6),
    "signs, hypercube": (compressors.scaled_sign(), topologies.hypercube, 8),
    "contracted ternary, ring": (compressors.contracted(compressors.terngrad()), topologies.ring, 5),
}
"""{label: (compressor C, graph, number of workers n)}."""


class NetworkConstants(NamedTuple):
    """The constants in the statement: numbers, or arrays of the same shape."""

    rho: Any
    """1 - ‖W - J‖₂."""
    beta: Any
    """‖I - W‖₂."""
    delta: Any

    @property
    def proved(self) -> Any:
        """γ*, the consensus step size for which the form "decay" is proved."""
        rho, beta, delta = self
        return rho * delta / (16 * rho + rho**2 + 4 * beta**2 + 2 * rho * beta**2 - 8 * rho * delta)

    @property
    def pathwise(self) -> float:
        """Half of the threshold on γ below which the powers of M tend to 0, capped at 1."""
        rho, beta, delta = self
        s = (1 - delta) ** 0.5
        return 1.0 if s == 0 else min(1.0, rho * (1 - s) / (2 * s * beta * (rho + beta)))


def known(label: str, num_workers: int | None = None) -> NetworkConstants:
    """Return the constants for an entry of `PARTS`. `num_workers` overrides the entry's number of workers."""
    compressor, graph, n = PARTS[label]
    topology = graph(num_workers or n)
    delta = compressor.contraction_factor(np.zeros(NUM_COORDINATES))
    beta = float(1 - np.linalg.eigvalsh(topology.mixing_matrix)[0])
    return NetworkConstants(topologies.spectral_gap(topology), beta, delta)


def grid() -> Recording:
    """Return constants on a grid of ρ, β and δ."""
    rho = np.geomspace(0.01, 1, 25)
    delta = np.geomspace(0.01, 1, 25)[:, None, None]
    points = map(np.ravel, np.broadcast_arrays(rho, np.geomspace(rho, 2, 25), delta))
    return Recording("a grid of ρ, β, δ", Watched(known=NetworkConstants(*points)), claims=["factors"])


def tried() -> Iterator[Recording]:
    """Yield the grid, and runs with several compressors, graphs and γ."""
    yield grid()
    for label in cases.subset(PARTS, number=2):
        constants = known(label)
        for gamma in sorted({constants.proved, constants.pathwise, 1.0}):
            claims = ["rows", "estimates"]
            if gamma == constants.pathwise:
                claims.append("both")
            if gamma == constants.proved:
                claims.append("decay")
            yield from recorded(label, gamma, *claims)


def recorded(
    label: str, size: float, *claims: str, compressor: Compressor | None = None, begin: np.ndarray | None = None
) -> Iterator[Recording]:
    """Run every variant whose state has `estimates`, without gradients, with quantising first and with mixing first.

    Args:
        label: a key of `PARTS`.
        size: the consensus step size γ.
        *claims: names of the claims to test.
        compressor: overrides the compressor in `PARTS`.
        begin: float[n, 8]. X_0; by default, independent normal entries with mean 2.
    """
    default_compressor, graph, n = PARTS[label]
    compressor = default_compressor if compressor is None else compressor
    begin = 2.0 + np.random.default_rng(0).standard_normal((n, NUM_COORDINATES)) if begin is None else begin
    arguments = {"compressor": compressor, "topology": graph, "consensus_step_size": size}
    text = f"{label} of {len(begin)}, γ = {size:.3g}"
    parts = {text: arguments, f"{text}, mixing first": {**arguments, "quantize_first": False}}

    # of the pathwise compressors of the library, only those that round at random are not deterministic
    is_random = not compressor.is_pathwise or compressor.variance_factor(begin[0]) not in (None, 0.0)
    for case in runs.far_apart(parts, num_steps=NUM_STEPS, num_seeds=NUM_SEEDS if is_random else 1, begin=begin):
        yield watched.believing(case, known=known(label, len(begin)))._replace(is_exact=not is_random, claims=claims)


def is_pathwise(run: Watched) -> Hypothesis:
    """Check that the compressor is a contraction for every draw."""
    return specimens.is_pathwise(run.compressor)


def norms(run: Watched) -> np.ndarray:
    """Return ‖X_t - X̄‖ and ‖E_t‖, float64[2, S, T]."""
    rows = run.local_params
    estimates = run.estimates[:, 1:] if run.quantize_first else run.estimates[:, :-1]
    deviations = rows - rows.mean(axis=2, keepdims=True)
    return np.sqrt(np.square([deviations[:, :-1], rows[:, :-1] - estimates]).sum(axis=(3, 4)))


def matrix(run: Watched) -> np.ndarray:
    """Return M."""
    rho, beta, delta = run.known
    gamma = run.consensus_step_size
    s = (1 - delta) ** 0.5
    return np.array([[1 - gamma * rho, gamma * beta], [s * gamma * beta, s * (1 + gamma * beta)]])


def next_norms(run: Watched) -> np.ndarray:
    """Return M (‖X_t - X̄‖, ‖E_t‖)."""
    return np.einsum("ab,bst->ast", matrix(run), norms(run)[:, :, :-1])


def from_start(run: Watched) -> np.ndarray:
    """Return the first entry of M^t (‖X_0 - X̄‖, ‖E_0‖) for t >= 1."""
    powers = [np.linalg.matrix_power(matrix(run), t) for t in range(1, NUM_STEPS)]
    return np.stack([power[0] @ norms(run)[:, :, 0] for power in powers], axis=1)


def squares(run: Watched) -> np.ndarray:
    """Return ‖X_t - X̄‖² + ‖E_t‖²."""
    return (norms(run) ** 2).sum(axis=0)


def decayed(run: Watched) -> np.ndarray:
    """Return (1 - ρ² δ/82)^t (‖X_0 - X̄‖² + ‖E_0‖²) for t >= 1."""
    return (1 - run.known.rho**2 * run.known.delta / 82) ** np.arange(1, NUM_STEPS) * squares(run)[:, :1]


def share_of_contraction(run: Watched) -> np.ndarray:
    """Return ρ² δ/82 divided by the contraction in the proof. The ratio is compared because both numbers are small."""
    rho, beta, delta = run.known
    gamma = run.known.proved
    c = gamma * rho / 2
    spread = (gamma * beta) ** 2
    row_factor = (1 - gamma * rho) ** 2 * (1 + c) + (1 - delta) * spread * (1 + 2 / delta)
    estimate_factor = spread * (1 + 1 / c) + (1 - delta) * (1 + gamma * beta) ** 2 * (1 + delta / 2)
    return rho**2 * delta / 82 / (1 - np.maximum(row_factor, estimate_factor))


_pathwise_claim = partial(Claim, in_every_run=True, scale=runs.scale, axes=("t",))
CLAIMS = (
    _pathwise_claim("rows", "tight", lambda run: norms(run)[0, :, 1:], lambda run: next_norms(run)[0]),
    _pathwise_claim(
        "estimates", "upper", lambda run: norms(run)[1, :, 1:], lambda run: next_norms(run)[1], (is_pathwise,)
    ),
    _pathwise_claim("both", "upper", lambda run: norms(run)[0, :, 1:], from_start, (is_pathwise,)),
    Claim("decay", "upper", lambda run: squares(run)[:, 1:], decayed, scale=runs.scale, axes=("t",)),
    Claim("factors", "upper", share_of_contraction, lambda _: 1.0, in_every_run=True, axes=()),
)


def bugs() -> Bugs:
    """Plant γ = 1, a compressor that sends nothing, λ₂ of the Laplacian for ρ, ρ² in γ*, and 20 instead of 82."""
    yield Bug("γ = 1", next(recorded("one of eight, star", 1.0, "decay")))

    label = "top-k, complete"
    claims = ("estimates", "both", "decay")
    silent = planted.nothing_arrives(PARTS[label][0])
    yield Bug("nothing arrives", next(recorded(label, known(label).pathwise, *claims, compressor=silent)))

    label = "everything sent, ring"
    _, graph, n = PARTS[label]
    laplacian = known(label)._replace(rho=topologies.laplacian_lambda_2(graph(n)))
    case = next(recorded(label, 0.3, "rows"))
    yield Bug("λ₂ of the Laplacian for ρ", watched.believing(case, known=laplacian))

    # start along the eigenvector of λ₂
    slowest = np.tile(np.linalg.eigh(graph(32).mixing_matrix)[1][:, [-2]], NUM_COORDINATES)
    large_ring = known(label, 32)
    case = next(recorded(label, large_ring.rho * large_ring.proved, "decay", begin=slowest))
    yield Bug("ρ² in the numerator of γ*", case)
    yield Bug("1 - ρ² δ/20", grid(), [CLAIMS[-1].times(20 / 82)])
