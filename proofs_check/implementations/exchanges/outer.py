"""Fit an outer optimiser, SGD with momentum, to a job's rounds.

    Δ_r = Σ_j p_j (y_r^j - z_{r-1}^j)       the mean change in round r
    s_r = z_r - z_{r-1}                     the outer step
    s_r = β s_{r-1} + η Δ_r                                 with plain momentum β and step size η
    s_r = β s_{r-1} + η ((1 + β) Δ_r - β Δ_{r-1})           with Nesterov momentum

Workers resume from z_r, or from b y^i + (1 - b) z_r if they merge it with their own parameters. With an overlap D,
y_r is taken D steps earlier.

The first round shows only the factor η or η (1 + β). Two rounds fit both kinds of momentum; it takes three to
tell them apart.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from proofs_check.implementations.exchanges import mixing
from proofs_check.implementations.exchanges.channels import Exchange, Models, Parameters

LONGEST_OVERLAP = 16
FEWEST_ENTRIES = 6
"""Minimum number of entries for a fit: three times the number of unknowns."""
IN_FLOAT32 = 1e-7
"""The rounding error of a number that the job stores in float32."""
UNKNOWN_ROUNDS = 2
"""Number of initial rounds that depend on unrecorded state, if the recording begins in the middle of a job."""


class OuterForm(NamedTuple):
    """The weights in the mean change of a round, and the way that the result reaches the workers."""

    weights: str | tuple[float, ...] = "equal"
    """p: "equal", "sizes", a tuple of weights, or "own" if each worker uses only its own change."""
    merge: float = 0.0
    overlap: int = 0


class Optimizer(NamedTuple):
    """η, β, and the kind of momentum."""

    step_size: float
    momentum: float
    is_nesterov: bool

    def coefficients(self) -> np.ndarray:
        """Return the coefficients with which Δ_r, Δ_{r-1}, s_{r-1} and s_r sum to 0."""
        ahead = self.momentum * self.is_nesterov
        return np.array([self.step_size * (1 + ahead), -self.step_size * ahead, self.momentum, -1])

    @property
    def gain(self) -> float:
        """The factor by which the step multiplies rounding errors, beyond that of a usual step; at least 1."""
        return max(1.0, float(1 + np.abs(self.coefficients()[:2]).sum()) / 3)


class Outer(NamedTuple):
    """An outer step that fits."""

    form: OuterForm
    optimizers: list[Optimizer]
    """All optimisers that fit. If it is empty, the rounds determine only the factor in `fitted`."""
    fitted: Optimizer
    error: float
    """The absolute uncertainty of β, which is also the relative uncertainty of η."""

    @property
    def is_mixing(self) -> bool:
        """True if the outer step cannot be distinguished from plain averaging."""
        is_bare = abs(self.fitted.step_size - 1) <= 2 * self.error and abs(self.fitted.momentum) <= 2 * self.error
        return is_bare and not self.form.overlap


class _Estimate(NamedTuple):
    optimizer: Optimizer
    error: float

    def shorten(self) -> Optimizer:
        size, momentum, is_nesterov = self.optimizer
        return Optimizer(_shorten(size, self.error * abs(size)), _shorten(momentum, self.error), is_nesterov)


class Equation(NamedTuple):
    """The terms of the outer-step equation in one round, with their rounding error."""

    terms: np.ndarray
    """Δ_r, Δ_{r-1}, s_{r-1} and s_r, [4, m, d]."""
    rounding: np.ndarray


def fit(
    channel: Parameters | Models, steps: Sequence[int], previous: int, columns: np.ndarray | slice, *, is_thorough: bool
) -> Outer | None:
    """Return an outer step that explains the entries `columns` in consecutive rounds, or None.

    Args:
        channel: the job's exchanges.
        steps: the steps after which the rounds end.
        previous: the step after which the round before them ends, or -1.
        columns: the entries to fit.
        is_thorough: also try unequal weights and overlaps, which take longer.
    """
    for form in _list_forms(channel, steps, previous, columns, is_thorough=is_thorough):
        rounds = list(equations(channel, steps, previous, columns, form))
        for first in range(0 if previous < 0 else UNKNOWN_ROUNDS, min(UNKNOWN_ROUNDS + 1, len(rounds))):
            outer = _fit_optimizers(rounds[first:], form)
            if outer and (outer.optimizers or first == 0):
                return outer
    return None


def may_fit(channel: Parameters | Models, steps: Sequence[int], columns: np.ndarray | slice) -> bool:
    """Return whether some outer step fits the first rounds within rounding, even if they do not determine it."""
    rounds = list(equations(channel, steps, -1, columns, OuterForm("sizes")))
    triangle = _triangulate(np.hstack([(each.terms / each.rounding)[:, 0] for each in rounds]))
    optimizers = (_minimize(triangle, is_nesterov=kind)[0] for kind in (False, True))
    return any(all(np.all(misfits(each, optimizer) <= 1) for each in rounds) for optimizer in optimizers)


def holds(
    channel: Parameters | Models, steps: Sequence[int], columns: np.ndarray | slice, known: Outer, *, is_late: bool
) -> bool:
    """Return whether the outer step `known` fits, within rounding, all rounds that are fully recorded."""
    rounds = islice(equations(channel, steps, -1, columns, known.form), UNKNOWN_ROUNDS * is_late, None)
    return all(np.all(misfits(each, known.fitted) <= 1) for each in rounds)


def equations(
    channel: Parameters | Models, steps: Sequence[int], previous: int, columns: np.ndarray | slice, form: OuterForm
) -> Iterator[Equation]:
    """Yield the equation of each round, as if the momentum were 0 before the first."""
    last_terms: np.ndarray | None = None
    last_rounding = 0.0
    for changes, move, rounding, shares in _read_rounds(channel, steps, previous, columns, form):
        terms = np.zeros((4, *move.shape))
        terms[0] = changes if form.weights == "own" else client_weights(form.weights, len(changes), shares) @ changes
        terms[3] = move
        if last_terms is not None:
            terms[1], terms[2] = last_terms[0], last_terms[3]
        yield Equation(terms, np.maximum(rounding, last_rounding))
        last_terms, last_rounding = terms, rounding  # type: ignore[assignment]


def client_weights(weights: str | tuple[float, ...], num_clients: int, sizes: np.ndarray | None) -> np.ndarray:
    """Return p, [k], for the `weights` of a form other than "own"."""
    if isinstance(weights, tuple):
        return np.array(weights)
    is_by_size = weights == "sizes" and sizes is not None and sizes.sum() > 0
    return sizes / sizes.sum() if is_by_size else np.full(num_clients, 1 / num_clients)  # type: ignore[union-attr]


def misfits(equation: Equation, optimizer: Optimizer) -> np.ndarray:
    """Return the residual of each entry, [d], relative to the rounding errors of its terms."""
    coefficients = optimizer.coefficients()
    residuals = np.abs(np.tensordot(coefficients, equation.terms, 1)).max(0)
    return residuals / (equation.rounding * (1 + np.abs(coefficients[:2]).sum()))


def _read_rounds(
    channel: Parameters | Models, steps: Sequence[int], previous: int, columns: np.ndarray | slice, form: OuterForm
) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray | None]]:
    """Yield y_r - z_{r-1} [k, d], s_r [m, d], the rounding error [d] and the size-based weights [k] of each round."""
    anchors = channel.start(previous + 1)[:, columns]
    for t in steps:
        exchange = channel.read(t, previous).take(columns)
        sent, rounding = exchange.sent, exchange.rounding / (1 - form.merge)
        if isinstance(channel, Models):
            anchors = channel.start(t)[:, columns]
        elif form.overlap:
            sent = channel.sent(t - form.overlap)[:, columns]
        results = (
            (exchange.received - form.merge * exchange.sent) / (1 - form.merge) if form.merge else exchange.received
        )
        if form.merge or form.overlap:
            sizes = np.zeros(len(channel.tensors.eps))
            sizes[columns] = np.abs([sent, anchors, results]).max((0, 1))
            rounding = np.maximum(rounding, channel.tensors.rounding(sizes, len(sent))[columns])
        yield sent - anchors, results - anchors, rounding, exchange.shares
        anchors, previous = results, t


def _list_forms(
    channel: Parameters | Models, steps: Sequence[int], previous: int, columns: np.ndarray | slice, *, is_thorough: bool
) -> Iterator[OuterForm]:
    """Yield the forms that could fit, the usual ones first."""
    if isinstance(channel, Models):
        yield from (OuterForm("sizes"), OuterForm("equal"))
        if is_thorough and all(
            channel.rounds.clients[r] == [*range(channel.rounds.num_workers)] for r in range(len(channel.rounds.sizes))
        ):
            yield from _fit_weights(channel, steps, previous, columns)
        return

    yield OuterForm()
    yield OuterForm("own")
    if not is_thorough:
        return
    merge = _fit_merge(channel.read(steps[-1], previous).take(columns))
    if merge is not None:
        longest = min(LONGEST_OVERLAP, int(np.diff([previous, *steps]).min()) - 1)
        yield from (OuterForm("equal", merge, overlap) for overlap in range(not merge, longest + 1))
    if merge == 0:
        yield from _fit_weights(channel, steps, previous, columns)


def _fit_merge(exchange: Exchange) -> float | None:
    """Return the factor b in [0, 1) by which the exchange scales the workers' deviations from their mean, or None."""
    sent, received = ((rows - rows.mean(0)) / exchange.rounding for rows in (exchange.sent, exchange.received))
    if not (norm := np.linalg.norm(sent)):
        return None
    merge = _shorten(float(np.vdot(sent, received) / norm**2), float(1 / norm + IN_FLOAT32))
    return merge if 0 <= merge < 1 and np.abs(received - merge * sent).max() <= 2 else None


def _fit_weights(
    channel: Parameters | Models, steps: Sequence[int], previous: int, columns: np.ndarray | slice
) -> Iterator[OuterForm]:
    """Yield a form with the least-squares weights p of the last round. The previous round gets free coefficients."""
    *earlier, (changes, move, rounding, _) = _read_rounds(channel, steps, previous, columns, OuterForm())
    memory = [*earlier[-1][0], earlier[-1][1][0]] if earlier else []
    terms = np.array([*changes, *memory]) / rounding
    if terms.shape[1] > 2 * len(terms) and len(changes) <= mixing.MOST_SENDERS:
        weights = np.linalg.lstsq(terms.T, move[0] / rounding)[0][: len(changes)]
        if weights.sum():
            yield OuterForm(tuple(mixing.simplify(weights / weights.sum(), 1e-5).tolist()))


def _fit_optimizers(rounds: Sequence[Equation], form: OuterForm) -> Outer | None:
    """Return the optimisers that fit all rounds; None if none fits, or if rounding dominates the rounds."""
    rows = slice(None if form.weights == "own" else 1)  # otherwise the workers repeat one equation
    terms = np.hstack([(each.terms[:, rows] / each.rounding).reshape(4, -1) for each in rounds])
    terms = terms[:, np.abs(terms[[0, 2]]).max(0) > 2]  # small terms are mostly rounding, which would bias the fit
    if terms.shape[1] < FEWEST_ENTRIES:
        return None
    triangle = _triangulate(terms)

    def cost(optimizer: Optimizer) -> float:
        return float(np.sum((triangle @ optimizer.coefficients()) ** 2))

    def typical_cost(optimizer: Optimizer) -> float:
        return float(terms.shape[1] * (optimizer.gain * mixing.TYPICAL_ERROR) ** 2)

    def fits(optimizer: Optimizer) -> bool:
        is_typical = cost(optimizer) <= typical_cost(optimizer)
        return is_typical and all(np.all(misfits(each, optimizer) <= 1) for each in rounds)

    def estimate(optimizer: Optimizer, slope: float) -> _Estimate:
        """More entries shrink the random part of the error, but not the bias from rounded terms on both sides."""
        bias = min(cost(optimizer), typical_cost(optimizer)) / slope**2
        return _Estimate(optimizer, optimizer.gain / slope + bias + IN_FLOAT32)

    plain, nesterov = (estimate(*_minimize(triangle, is_nesterov=kind)) for kind in (False, True))
    is_determined = plain.error <= mixing.COARSEST
    if not is_determined or abs(plain.optimizer.momentum) <= plain.error:
        norm = float(np.linalg.norm(triangle[:, 0])) + 1e-30
        bare = Optimizer(float(triangle[:, 0] @ triangle[:, 3]) / norm**2, 0.0, is_nesterov=False)
        error = estimate(bare, norm).error
        if not fits(bare) or error > mixing.COARSEST:
            return None
        optimizers = [bare._replace(step_size=_shorten(bare.step_size, error))] * is_determined
        return Outer(form, optimizers, bare, plain.error if is_determined else error)

    found = [
        each for each in (nesterov, plain) if 0 < each.optimizer.momentum <= 1 + each.error and fits(each.optimizer)
    ]
    lowest = min((cost(each.optimizer) for each in found), default=0.0)
    # The two kinds weigh the rounding errors differently, so even where both are right, their costs differ by a factor.
    fit_both = len(rounds) <= 2 and not rounds[0].terms[1:3].any()  # as the first two rounds of any job do
    found = [each for each in found if fit_both or cost(each.optimizer) <= 2 * lowest + 4]
    error = max((each.error for each in found), default=np.inf)
    return (
        Outer(form, [each.shorten() for each in found], found[0].optimizer, error) if error <= mixing.COARSEST else None
    )


def _triangulate(terms: np.ndarray) -> np.ndarray:
    """Return R, with 4 columns, for which ‖R coefficients‖ is the norm of the residuals of the terms [4, entries]."""
    return np.asarray(np.linalg.qr(terms.T, mode="r"))


def _minimize(triangle: np.ndarray, *, is_nesterov: bool) -> tuple[Optimizer, float]:
    """Minimise ‖R coefficients‖ by Gauss-Newton, starting from the best β on a grid; also return its least slope."""
    momenta = np.linspace(0, 1, 21)
    slopes = triangle[:, :2] @ np.array([1 + is_nesterov * momenta, -1.0 * is_nesterov * momenta])
    targets = triangle[:, 3:] - triangle[:, 2:3] * momenta
    sizes = np.sum(slopes * targets, axis=0) / (np.sum(slopes**2, axis=0) + 1e-30)
    best = np.argmin(np.sum((targets - sizes * slopes) ** 2, axis=0))
    size, momentum = sizes[best], momenta[best]
    for _ in range(12):
        ahead = is_nesterov * momentum
        jacobian = triangle[:, :3] @ np.array(
            [[1 + ahead, is_nesterov * size], [-ahead, -1.0 * is_nesterov * size], [0, 1]]
        )
        residual = triangle @ Optimizer(size, momentum, is_nesterov).coefficients()
        size, momentum = np.clip([size, momentum] - np.linalg.lstsq(jacobian, residual)[0], -1e6, 1e6)
    smallest = np.linalg.svd(jacobian * [abs(size), 1], compute_uv=False)[-1]
    return Optimizer(float(size), float(momentum), is_nesterov), float(smallest) + 1e-30


def _shorten(number: float, error: float) -> float:
    """Return the number with the fewest decimals that is within `error`."""
    return next(
        (short + 0.0 for digits in range(12) if abs((short := round(number, digits)) - number) <= error), number
    )
