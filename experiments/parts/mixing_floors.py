"""Compute exact second moments of rows that mix periodically, on diagonal quadratics.

In each coordinate of a quadratic with minimum 0 the rows X of Cooperative SGD, n workers with curvatures a_i and minima
b_i and then auxiliary rows without curvature, follow

    X_{t+1} = W_t (X_t - α (a (X_t - b) + noise)),    W_t = W_k if t + 1 = (k + 1) H, else I

with noise of variance s in each worker's row. With an additional row of ones, Y = (X,
1), this is linear, so S = E Y Yᵀ follows a linear recursion. One step turns S into D S
Dᵀ + α² s P, where D has 1 - α a_i on its diagonal and α a_i b_i in its last column, and
P = diag(1, ..., 1, 0, ...). A mixing turns it into E W_k S W_kᵀ, a sum over all values
of W_k. S contains the second moment of x, the mean of all rows. It also contains the
workers' second moment, the mean of S_ii. With a fixed W and all b_i = 0 there is one
solution with a period of H steps.

Without curvature, x drifts away, but distances from it stay bounded. In units of α² s / 2 the mean over workers and a
period of E (x^i - x)² is

    (1/n) Σ over modes of (noise in the mode) (H (1 + λ²) / (1 - λ²) - 1),    at most   N = H (1 + ζ²) / (1 - ζ²) - 1.

N is the network error in Wang, Joshi, Cooperative SGD, JMLR 2021, arXiv 1808.07576 (read), by which methods are
compared: averaging all workers with period H is better than gossip in every step if H - 1 < 2 ζ² / (1 - ζ²). If W_k
changes, 1 - p replaces ζ² and b H replaces H, where rows contract by p over every b mixings.
"""

import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from scipy import linalg

from elastic_jax import base, mixings, problems

Draws = tuple[tuple[float, np.ndarray], ...]
"""All possible values of W_k: (probability, float64[r, r]), with probabilities that sum to 1."""


class Mixed(NamedTuple):
    """A quadratic with minimum 0, and the mixing of its workers."""

    curvatures: np.ndarray
    """float64[n, d], > 0."""
    variances: np.ndarray
    """float64[d], gradient units squared: the variance of the noise in each coordinate."""
    cycle: tuple[Draws, ...]
    """The distributions of W_0, W_1, ..., used in turn; r >= n."""
    period: int
    """H >= 1, steps; the first mixing is after step H."""
    step_size: float
    """The step size α > 0 of each worker."""
    centres: np.ndarray | float = 0.0
    """float64[n, d], parameter units: b_i, with Σ_i a_i b_i = 0."""


def quadratic(config: Any, *, curvature_spread: float = 0.0, centre_spread: float = 0.0) -> base.Problem:
    """Build the quadratic that the fields of an experiment's `Config` describe, with curvatures of at most 1."""
    return problems.quadratic.build(
        num_workers=config.num_workers,
        dim=config.dim,
        noise=config.noise,
        low_curvature=config.low_curvature,
        curvature_spread=curvature_spread,
        centre_spread=centre_spread,
        seed=config.seed,
    )


def of_quadratic(problem: base.Problem, cycle: tuple[Draws, ...], *, period: int, step_size: float) -> Mixed:
    """Convert a `problems.quadratic` to a `Mixed`, shifted so its minimum is 0. All coordinates have the same noise."""
    curvatures, centres = (np.asarray(problem.data[name], np.float64) for name in ("curvatures", "centres"))
    dim = curvatures.shape[1]
    variance = problem.constants.grad_variance or 0.0
    offsets = centres - np.asarray(problem.constants.optimum, np.float64)
    return Mixed(curvatures, np.full(dim, variance / dim), cycle, period, step_size, offsets)


class Moments(NamedTuple):
    """Second moments in each coordinate, parameter units squared."""

    mean: np.ndarray
    """[..., d]: E x², x the mean of all rows."""
    workers: np.ndarray
    """[..., d]: (1/n) Σ_i E (x^i)²."""


def constant(matrix: np.ndarray) -> tuple[Draws, ...]:
    """Return the cycle of a fixed, doubly stochastic W."""
    return (((1.0, matrix),),)


def draws(mixing: mixings.Mixing) -> tuple[Draws, ...]:
    """Return the distribution of W_k for k = 0, 1, ..., used in turn."""
    keywords = mixing.matrix.keywords  # type: ignore[attr-defined]  # of a partial
    identity = np.eye(mixing.num_rows)
    if "partners" in keywords:
        partners = keywords["partners"]
        return (tuple((1 / len(partners), (identity + identity[row]) / 2) for row in partners),)
    if "laplacians" in keywords:
        return (_enumerate_active_matchings(keywords["laplacians"], keywords["rates"], keywords["step"]),)
    key = jax.random.key(0)
    cycle_length = 1 if mixing.constant_matrix is not None else mixing.block
    return tuple(((1.0, np.asarray(mixing.matrix(key, jnp.int32(k)), np.float64)),) for k in range(cycle_length))


def _enumerate_active_matchings(laplacians: np.ndarray, rates: np.ndarray, step: float) -> Draws:
    """Return a matrix for every set of active matchings."""
    outcomes = []
    for active in itertools.product((False, True), repeat=len(rates)):
        probability = float(np.prod(np.where(active, rates, 1 - rates)))
        outcomes.append((probability, np.eye(laplacians.shape[1]) - step * laplacians[list(active)].sum(axis=0)))
    return tuple(outcomes)


def num_messages(cycle: tuple[Draws, ...]) -> float:
    """Return the mean number of messages that a worker sends in a mixing, over workers, draws and the cycle."""
    is_diagonal = np.eye(len(cycle[0][0][1]), dtype=bool)
    counts = (probability * np.count_nonzero(matrix[~is_diagonal]) for probability, matrix in itertools.chain(*cycle))
    return float(sum(counts) / (len(cycle) * len(is_diagonal)))


def stationary(mixed: Mixed) -> Moments:
    """Return the moments of the periodic solution, averaged over one period, [d]. Requires a fixed W and equal minima.

    Raises:
        ValueError: if a coordinate is unstable, so that there is no such solution.
    """
    (((_, matrix),),) = mixed.cycle
    starts = []
    decays, noises = (np.diagonal(term, axis1=1, axis2=2)[:, :-1] for term in _recursion_matrices(mixed))
    for decay, noise in zip(decays, noises, strict=True):
        transition = matrix * decay**mixed.period
        spectral_radius = np.abs(np.linalg.eigvals(transition)).max()
        if spectral_radius >= 1:
            raise ValueError(f"α = {mixed.step_size:g} is unstable: a period multiplies rows by {spectral_radius:.4g}")
        accumulated_noise = np.diag(sum(decay ** (2 * step) for step in range(mixed.period)) * noise)
        starts.append(linalg.solve_discrete_lyapunov(transition, matrix @ accumulated_noise @ matrix.T))
    moments = _propagate_moments(mixed, np.pad(starts, ((0, 0), (0, 1), (0, 1))), mixed.period)
    return Moments(moments.mean.mean(axis=0), moments.workers.mean(axis=0))


def path(mixed: Mixed, start: np.ndarray, num_steps: int) -> Moments:
    """Return the moments of x_0, ..., x_{T-1}, [T, d], if all rows start at `start` [d]."""
    num_rows = len(mixed.cycle[0][0][1])
    rows = np.stack([*[np.asarray(start, np.float64)] * num_rows, np.ones(len(start))], axis=1)
    return _propagate_moments(mixed, rows[:, :, None] * rows[:, None, :], num_steps)


def worst_network_error(matrix: np.ndarray, period: int) -> float:
    """Return N for a fixed W, as if all noise were in the slowest mode; ζ = ‖W - J‖₂."""
    return _network_error(float(np.linalg.norm(matrix - 1 / len(matrix), 2)) ** 2, period)


def promised_network_error(mixing: mixings.Mixing, period: int) -> float:
    """Return N for any mixing; ∞ if a contraction is not guaranteed."""
    return _network_error(1 - mixing.contraction, mixing.block * period)


def _network_error(zeta_sq: float, period: int) -> float:
    return period * (1 + zeta_sq) / (1 - zeta_sq) - 1 if zeta_sq < 1 else np.inf


def network_error(matrix: np.ndarray, period: int, *, num_workers: int) -> float:
    """Return N with the noise in its actual modes, as the mean over workers in the case without curvature."""
    deviation = matrix - 1 / len(matrix)
    centred = np.eye(len(matrix)) - 1 / len(matrix)
    noise = centred[:, :num_workers] @ centred[:num_workers]
    after_mixing = linalg.solve_discrete_lyapunov(deviation, period * deviation @ noise @ deviation.T)
    period_mean = after_mixing + (period - 1) / 2 * noise
    return float(2 * np.trace(period_mean[:num_workers, :num_workers]) / num_workers)


def _recursion_matrices(mixed: Mixed) -> tuple[np.ndarray, np.ndarray]:
    """Return D and α² s P: [d, r + 1, r + 1]."""
    num_workers, dim = mixed.curvatures.shape
    decays = np.tile(np.eye(len(mixed.cycle[0][0][1]) + 1), (dim, 1, 1))
    noise = np.zeros_like(decays)
    rows = np.arange(num_workers)
    decays[:, rows, rows] -= mixed.step_size * mixed.curvatures.T
    decays[:, rows, -1] = mixed.step_size * (mixed.curvatures * mixed.centres).T
    noise[:, rows, rows] = mixed.step_size**2 * mixed.variances[:, None]
    return decays, noise


def _propagate_moments(mixed: Mixed, moments: np.ndarray, num_steps: int) -> Moments:
    """Iterate the recursion from S_0, [d, r + 1, r + 1], the moments at the start or right after a mixing."""
    decays, noise = _recursion_matrices(mixed)
    cycle = [
        [(probability, linalg.block_diag(matrix, 1)) for probability, matrix in outcomes] for outcomes in mixed.cycle
    ]
    means = []
    workers = []
    for step in range(num_steps):
        means.append(moments[:, :-1, :-1].mean(axis=(1, 2)))
        workers.append(np.einsum("dii->di", moments)[:, : len(mixed.curvatures)].mean(axis=1))
        moments = decays @ moments @ decays.transpose(0, 2, 1) + noise
        if (step + 1) % mixed.period == 0:
            outcomes = cycle[step // mixed.period % len(cycle)]
            moments = np.sum([probability * (matrix @ moments @ matrix.T) for probability, matrix in outcomes], axis=0)
    return Moments(np.array(means), np.array(workers))
