"""Fit a mixing matrix to one exchange.

    r^i = c_i Σ_j W_ij s^j          s^j is sent, r^i received; c_i = 1 unless the channel is scaled

The least-squares fit weights each entry by the inverse of its rounding error. A matrix
fits if every residual is within rounding. It is determined if rounding cannot change a
weight by more than `COARSEST`, and if the entries beyond the number of unknowns confirm
it.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from proofs_check.implementations.exchanges.channels import Exchange

COARSEST = 0.05
"""The largest uncertainty of a weight, a momentum or a relative step size that counts as determined."""
CHANCE = 1e-4
"""The largest acceptable probability that unrelated numbers would fit equally well."""
TYPICAL_ERROR = 0.3
"""Rounding errors have at most this root mean square, relative to their bound."""
LARGEST_DENOMINATOR = 64
MANY = 64
"""With more senders than this, least squares is slow: the usual means come first, and it needs enough entries."""
MOST_SENDERS = 256
"""With more, least squares is never tried, since its time grows with the square of their number."""


class Fit(NamedTuple):
    """A mixing matrix fitted to an exchange of d entries."""

    matrix: np.ndarray
    """W, [m, k]."""
    factors: np.ndarray
    """c, [m]."""
    error: float
    """The uncertainty of a weight; infinite if the data do not determine the matrix."""
    misfits: np.ndarray
    """[d]. The residual of each entry, relative to its rounding error."""


def fit(
    exchange: Exchange, core: np.ndarray | slice, known: Sequence[np.ndarray] = (), *, is_scaled: bool = False
) -> Fit:
    """Fit a matrix to the entries `core`, and test it on all.

    If least squares does not find a matrix, the usual means and the `known` matrices
    are tried. They have no free weights, so fewer entries are enough to confirm them,
    and a few tensors that differ do not spoil the fit.
    """
    part = exchange.take(core)
    signal = np.ptp(part.sent, axis=0) / part.rounding
    has_few_entries = len(signal) <= len(part.sent)
    are_many = len(part.sent) > MANY
    guessed = _guess(exchange, core, signal, known, is_scaled=is_scaled) if has_few_entries or are_many else None
    if guessed and np.all(guessed.misfits[core] <= 1):
        return guessed
    if (has_few_entries and are_many) or len(part.sent) > MOST_SENDERS:  # some matrix may fit
        return Fit(usual_means(exchange)[0], np.ones(len(exchange.received)), np.inf, np.zeros(len(exchange.rounding)))

    # Rounding is biased in entries in which the workers differ by less. But all entries show whether anything fits.
    matrix, error = _solve(part, signal > 1)
    if error > COARSEST:
        matrix = _solve(part, signal >= 0)[0]
    if error > COARSEST or not _is_confirmed(signal, num_unknowns=len(part.sent)):
        error = np.inf
    factors = matrix.sum(1) if is_scaled else np.ones(len(matrix))
    with np.errstate(all="ignore"):
        fitted = _test(exchange, matrix / factors[:, None], factors, error)
    fits = np.all(fitted.misfits[core] <= 1)
    if error <= COARSEST and fits:
        return fitted
    if error > COARSEST and not is_scaled and (of_distinct := _fit_distinct_senders(exchange, core)):
        return of_distinct
    guessed = _guess(exchange, core, signal, known, is_scaled=is_scaled)
    return guessed if guessed and (not fits or np.all(guessed.misfits[core] <= 1)) else fitted


def _guess(
    exchange: Exchange, core: np.ndarray | slice, signal: np.ndarray, known: Sequence[np.ndarray], *, is_scaled: bool
) -> Fit | None:
    """Return the usual mean or the known matrix that fits most of the entries `core`, if it fits more than half."""
    part = exchange.take(core)
    resolution = 1 / max(float(np.linalg.norm(signal[signal > 1])), 1e-30) if len(part.sent) > 1 else 0.0
    is_clear = len(part.sent) == 1 or (resolution <= COARSEST and _is_confirmed(signal, num_unknowns=is_scaled))
    tried = [
        _test(
            exchange, guess, _fit_factors(part, guess) if is_scaled else np.ones(len(guess)), min(resolution, COARSEST)
        )
        for guess in ([*known, *usual_means(exchange)] if is_clear else known)
    ]
    is_informative = signal > 1 if np.any(signal > 1) else signal >= 0
    shares = [float(np.mean(each.misfits[core][is_informative] <= 1)) for each in tried]
    best = [each for each, share in zip(tried, shares, strict=True) if share == max(shares) > 0.5]
    # Unclear data may still rule out all but one of the matrices that other steps have determined.
    return min(best, key=lambda each: each.misfits[core].mean()) if best and (is_clear or len(best) == 1) else None


def usual_means(exchange: Exchange) -> list[np.ndarray]:
    """Return the matrices of the size-weighted mean, if the senders' sizes are known, and of the plain mean."""
    shape = len(exchange.received), len(exchange.sent)
    by_size = [] if exchange.shares is None else [np.broadcast_to(exchange.shares, shape)]
    return [*by_size, np.broadcast_to(np.full(shape[1], 1 / shape[1]), shape)]


def distinct_rows(matrix: np.ndarray) -> np.ndarray:
    """Return one row, [1, k], of a matrix that repeats it by broadcasting, as a usual mean does; else the matrix."""
    return matrix if matrix.strides[0] else matrix[:1]


def simplify(weights: np.ndarray, error: float) -> np.ndarray:
    """Round weights to simple fractions within `error`. If there are none, only set the weights near 0 to 0."""
    for denominator in range(1, LARGEST_DENOMINATOR + 1):
        fractions = np.round(weights * denominator) / denominator
        if denominator > 1 and denominator * error > 0.25:  # any number is that close to such a fraction
            break
        if np.abs(fractions - weights).max() <= error:
            return fractions + 0.0
    return np.where(np.abs(weights) <= error, 0.0, weights)


def distance_from_mean(exchange: Exchange, *, is_scaled: bool) -> float:
    """Return how far the received rows are from the usual mean, relative to the distance of the sent rows from it."""
    matrix = usual_means(exchange)[0]
    mean = distinct_rows(matrix) @ exchange.sent
    with np.errstate(all="ignore"):
        received = exchange.received / _fit_factors(exchange, matrix)[:, None] if is_scaled else exchange.received
        return float(np.sqrt(np.mean((received - mean) ** 2) / np.mean((exchange.sent - mean[0]) ** 2)))


def _fit_distinct_senders(exchange: Exchange, core: np.ndarray | slice) -> Fit | None:
    """Fit an exchange in which some workers send identical rows, as idle workers do.

    The data determine only the total weight of such workers. It must either be 0, or
    belong to the only one of them whose values change.
    """
    sent, received = exchange.sent[:, core], exchange.received[:, core]
    kinds = [row.tobytes() for row in sent]
    firsts = sorted({kinds.index(kind) for kind in kinds})
    if len(sent) != len(received) or not 1 < len(firsts) < len(sent):
        return None
    fitted = fit(exchange._replace(sent=exchange.sent[firsts]), core)
    if fitted.error > COARSEST or np.any(fitted.misfits[core] > 1):
        return None
    is_changed = np.any(sent != received, axis=1)
    matrix = np.diag(1.0 * ~is_changed)
    for first, weights in zip(firsts, fitted.matrix[is_changed].T, strict=True):
        twins = [worker for worker, kind in enumerate(kinds) if kind == kinds[first]]
        senders = [worker for worker in twins if is_changed[worker]]
        if len(twins) > 1 and len(senders) != 1 and np.abs(weights).max(initial=0) > fitted.error:
            return None
        matrix[is_changed, (senders or twins)[0]] = weights
    return fitted._replace(matrix=matrix, misfits=_test(exchange, matrix, fitted.factors, fitted.error).misfits)


def _solve(exchange: Exchange, is_used: np.ndarray) -> tuple[np.ndarray, float]:
    """Return the least-squares matrix, and the largest uncertainty of its weights relative to their sum.

    The workers' rows are close to each other, so the problem is solved in terms of
    their mean and their deviations from it.
    """
    rotation = _rotation(len(exchange.sent))
    weights = is_used / exchange.rounding
    basis = (rotation @ exchange.sent) * weights
    gram = basis @ basis.T
    norms = np.sqrt(np.diag(gram)) + 1e-30
    values, vectors = np.linalg.eigh(gram / norms / norms[:, None])
    is_seen = values > 1e-12
    directions = vectors[:, is_seen] / norms[:, None]
    covariance = rotation.T @ (directions / values[is_seen])
    matrix = ((exchange.received * weights) @ basis.T @ directions) @ covariance.T
    variances = np.sum(covariance * (rotation.T @ directions), axis=1)
    # A real error is rarely above a tenth of its bound, so half the bound is five standard deviations or more.
    return matrix, 0.5 * float(np.sqrt(variances.max())) if is_seen.all() else np.inf


@functools.cache
def _rotation(size: int) -> np.ndarray:
    """Return an orthogonal matrix whose first row is constant."""
    return np.linalg.qr(np.tril(np.ones((size, size))))[0].T


def _fit_factors(exchange: Exchange, matrix: np.ndarray) -> np.ndarray:
    """Return the median ratio of the received to the mixed entries that are well above their rounding."""
    mixed = np.broadcast_to(distinct_rows(matrix) @ exchange.sent, exchange.received.shape)
    sizes = np.abs(mixed) / exchange.rounding
    are_large = sizes >= np.maximum(0.3 * sizes.max(1, keepdims=True), 1e-30)
    triples = zip(exchange.received, mixed, are_large, strict=True)
    return np.array([np.median(got[large] / row[large]) if large.any() else 1.0 for got, row, large in triples])


def _test(exchange: Exchange, matrix: np.ndarray, factors: np.ndarray, error: float) -> Fit:
    with np.errstate(all="ignore"):
        received = exchange.received if np.all(factors == 1) else exchange.received / factors[:, None]
        misfits = np.abs(received - distinct_rows(matrix) @ exchange.sent).max(0) / exchange.rounding
    return Fit(matrix, factors, error, np.where(misfits >= 0, misfits, np.inf))


def _is_confirmed(signal: np.ndarray, *, num_unknowns: int) -> bool:
    """Return whether the entries are unlikely to fit by chance. Each unknown can be chosen to fit one entry."""
    spare = np.sort(signal[signal > 1])[::-1][num_unknowns:]
    return bool(np.log(spare[:64]).sum() >= -np.log(CHANCE))
