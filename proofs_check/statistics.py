"""Decide whether the mean of one quantity is at most the mean of another, at every step and for every worker.

`compare` makes this decision for the library's statements, users' statements and
recorded runs. A *place* is one entry that is compared, such as one step and worker.
Each place has its own allowance for rounding. If the runs cover all paths, their mean
is the exact expectation, and rounding is the only allowance.

**The interval rule** applies to sampled runs. The difference measured - claimed is
computed within each run, so that noise common to both sides cancels. Its mean gets a
confidence interval at every place, see `half_widths`.

    violated    an interval lies above 0. If tails may be heavy, the test in `evidence` must show the excess instead
    holds       no interval lies above 0, and none extends beyond `TOLERANCE` times the size of the sides
    undecided   anything else

Constants in the claim (M, σ) must not be estimated from the tested runs. They must be exact, certified, or from other
seeds.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

ROUNDING = 1e-10
"""Allowed rounding error of a float64 result, relative to the largest number that it was computed from."""

LAST_DIGITS = 2.0**-46
"""Error that a small entry can inherit from the largest entry, relative to the largest: 64 units in the last place."""

CONFIDENCE = 0.01
"""Probability of rejecting a true statement, over all its comparisons."""

TOLERANCE = 0.1
"""A sample supports a claim only if it rules out a violation by this fraction of the sides."""

MIN_RUNS = 8
"""Minimum number of sampled runs for a confidence interval. Fewer runs could easily agree by chance."""

PRECISION = 1e-3
"""The relative precision of a ratio that is reported."""

TOO_WIDE = "too few runs: the confidence interval is too wide to show a violation"
NO_TEST = "the sample exceeds the claim, but runs that are too rare to be sampled could make up for that"
TOO_FEW = "the sample exceeds the claim, but is too small to refute it"
INHERITED = "the excess is below the rounding errors of larger places; give the claim the `scale` of what cancels in it"


class Comparison(NamedTuple):
    """The result of a comparison."""

    measured: float | None
    claimed: float | None
    ratio: float | None
    where: str
    slack: float | None
    holds: bool
    is_vacuous: bool
    ratios: tuple[float | None, ...] = ()
    """measured / claimed at the worst place of every step, or claimed / measured for a negative bound.

    An entry is None where the ratio is undefined, and the tuple is empty if there are
    no steps.
    """
    undecided: str = ""
    """The reason why a sample neither supports nor refutes the claim, or "" if the claim is decided."""
    resolution: float | None = None
    """See `record.Judgement`."""
    num_hidden: int = 0
    """See `record.Judgement`."""

    @property
    def is_undecided(self) -> bool:
        """True if a sample neither supports the claim nor refutes it."""
        return bool(self.undecided)


_NOTHING = Comparison(None, None, None, "", None, holds=True, is_vacuous=True)


def band(num_tests: int) -> float:
    """Return the number of standard errors that are allowed: z = √(2 log(num_tests / CONFIDENCE))."""
    return float(np.sqrt(2 * np.log(num_tests / CONFIDENCE)))


def standard_error(values: np.ndarray) -> np.ndarray:
    """Return the standard error of the mean over the first axis, [s, ...] -> [...]; inf for fewer than two values."""
    if len(values) < 2:
        return np.full(values.shape[1:], np.inf)
    return values.std(axis=0, ddof=1) / np.sqrt(len(values))


def half_widths(errors: np.ndarray, num_runs: int) -> np.ndarray:
    """Return the half-widths of confidence intervals that cover all means at once, from their standard errors.

    A half-width is `band` standard errors (Bonferroni correction; the Gaussian tail is
    below exp(-z²/2)). Student's t quantile is used instead if it is larger, as it is
    for few runs. With fewer than `MIN_RUNS` runs, the half-widths are infinite.
    """
    from scipy.special import stdtrit  # slow to import, and most comparisons are exact

    if num_runs < MIN_RUNS:
        return np.full(errors.shape, np.inf)
    return errors * max(band(errors.size), -float(stdtrit(num_runs - 1, CONFIDENCE / (2 * errors.size))))


Test = Callable[[np.ndarray, np.ndarray], np.ndarray]
"""Returns where a sample refutes E left <= limit: left float[S, places], limits float[places] -> bool[places]."""


@np.errstate(all="ignore")
def compare(
    left: Any,
    right: Any,
    *,
    is_exact: bool,
    rounding: Any,
    relative_rounding: float,
    has_light_tails: bool,
    test: Test | None = None,
    counts: Any = True,
    axes: Sequence[str],
) -> Comparison:
    """Judge E left <= E right at every place where both sides are finite and at least one exceeds the rounding error.

    Args:
        left: float[S, ...], a row for each run.
        right: the same shape, or one that broadcasts to it.
        is_exact: True if the mean of the rows is the exact expectation, False if the
            rows are independent sampled runs.
        rounding: float[...] >= 0. The largest change in E left - E right that rounding
            can cause at each place.
        relative_rounding: >= 0, a further allowance as a fraction of the larger side at each place.
        has_light_tails: True if sample means are close to Gaussian, so that a
            confidence interval can refute the claim.
        test: refutes the claim if tails are not light. If it is None, such a sample
            cannot refute the claim, and any excess is undecided.
        counts: bool[...], False where both sides are identical. Such a place is
            reported only if it is violated.
        axes: names of the places' axes.
    """
    left, right = np.broadcast_arrays(np.asarray(left, float), np.asarray(right, float))
    if not left.size:
        return _NOTHING
    shape = left.shape[1:]
    left, right = (side.reshape(len(side), -1) for side in (left, right))
    rounding, counts = (np.broadcast_to(array, shape).ravel() for array in (rounding, counts))
    measured = left.mean(axis=0)
    claimed = right.mean(axis=0)
    sizes = _mean_magnitudes(left, right)
    is_seen = np.isfinite(measured - claimed) & (sizes > rounding)
    num_hidden = int(np.sum((sizes > 0) & (sizes <= rounding)))
    if not is_seen.any():
        return _NOTHING._replace(num_hidden=num_hidden)

    allowed = rounding + relative_rounding * sizes
    excess = np.where(is_seen, measured - claimed - allowed, np.nan)
    errors = np.zeros_like(excess) if is_exact else standard_error(left - right)
    widths = errors if is_exact else half_widths(errors, len(left))
    is_refuted = is_suspect = excess > widths
    if not is_exact and not has_light_tails:
        is_refuted = (excess > 0) & (False if test is None else test(left, claimed + allowed))
        is_suspect = excess > 0 if test is None else is_suspect
    is_wide = excess + widths > TOLERANCE * sizes
    if is_suspect.any():
        doubt = NO_TEST if test is None else TOO_FEW
    else:
        doubt = TOO_WIDE if is_wide.any() else ""

    ratios = ratios_of(measured, claimed)
    has_ratio = (excess > 0) | (is_seen & (ratios <= 1 + PRECISION))  # not where rounding explains an excess
    ratios = np.where(has_ratio, ratios, -np.inf)
    # report the largest ratio within the most serious category that occurs
    candidates = next(
        mask for mask in (is_refuted, is_suspect, is_wide, has_ratio & counts, has_ratio, is_seen) if mask.any()
    )
    worst = int(np.flatnonzero(candidates)[np.argmax(ratios[candidates])])
    slack = np.min((claimed - measured) / errors, where=is_seen & (errors > 0), initial=np.inf)
    return Comparison(
        measured=float(measured[worst]),
        claimed=float(claimed[worst]),
        ratio=float(ratios[worst]) if has_ratio[worst] else None,
        where=place_of(worst, shape, axes),
        slack=float(slack) if np.isfinite(slack) else None,
        holds=not is_refuted.any(),
        is_vacuous=not has_ratio.any(),
        ratios=by_step(ratios, shape, axes),
        undecided="" if is_refuted.any() else doubt,
        resolution=float((allowed + widths)[worst] / sizes[worst]),
        num_hidden=num_hidden,
    )


def _mean_magnitudes(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return the mean magnitude of the larger side at each place: [S, ...] -> [...]."""
    return np.asarray(np.maximum(np.abs(left).mean(axis=0), np.abs(right).mean(axis=0)))


@np.errstate(all="ignore")
def at_most(
    measured: ArrayLike,
    claimed: ArrayLike,
    *,
    is_exact: bool,
    scale: float = 0.0,
    axes: Sequence[str] = ("t", "i"),
) -> Comparison:
    """Test E measured <= E claimed with `compare`, for float64 sides with light tails. A NaN is a violation.

    Args:
        measured: float[s, ...], one row for each run, one column for each place (step, worker).
        claimed: the same shape, or one number.
        is_exact: the rows are all possible runs, equally likely; otherwise they are a sample.
        scale: the largest magnitude that cancels when either side is computed. The
            rounding allowance is relative to it, and to the sides at each place. If it
            is 0, an excess within `LAST_DIGITS` of the largest place is undecided.
        axes: names of the places' axes.
    """
    measured = np.asarray(measured, np.float64)
    claimed = np.broadcast_to(np.asarray(claimed, np.float64), measured.shape)
    if not measured.size:
        return _NOTHING
    if np.isposinf(claimed).all():
        return _NOTHING._replace(measured=float(np.max(measured)), claimed=float("inf"), ratio=0.0)

    left = measured.mean(axis=0)
    right = claimed.mean(axis=0)
    smaller = np.minimum(abs(left), abs(right))
    inherited = LAST_DIGITS * np.max(smaller, where=np.isfinite(smaller), initial=0.0)
    compare_with = partial(
        compare, measured, claimed, is_exact=is_exact, relative_rounding=ROUNDING, has_light_tails=True
    )
    # a side that is 0 does not give a scale
    comparison = compare_with(rounding=ROUNDING * scale + inherited * (smaller == 0), axes=axes)
    if not comparison.holds and not scale and compare_with(rounding=inherited, axes=axes).holds:
        comparison = comparison._replace(holds=True, undecided=INHERITED)

    is_broken = ~np.isfinite(left - right) & ~(left <= right)
    if comparison.measured is not None and not is_broken.any():
        return comparison
    first = int(np.argmax(is_broken))
    sides = float(left.flat[first]), float(right.flat[first])
    where = place_of(first, left.shape, axes)
    holds = not is_broken.any()
    return Comparison(*sides, None, where, None, holds, is_vacuous=holds, num_hidden=comparison.num_hidden)


def ratios_of(measured: np.ndarray, claimed: np.ndarray) -> np.ndarray:
    """Return measured / claimed. If claimed < 0, return the ratio of the equivalent claim -claimed <= -measured."""
    inverted = np.where(measured < 0, claimed / measured, np.inf)
    return np.where(claimed < 0, inverted, measured / claimed)


def equal(
    left: ArrayLike, right: ArrayLike, *, scale: float = 0.0, axes: Sequence[str] = ("s", "t", "i")
) -> Comparison:
    """Test left == right up to rounding, in every run and at every place, without statistics.

    Args:
        left: float[...].
        right: float[...], the same shape.
        scale: as in `at_most`. The rounding allowance is also relative to the largest
            entry of each step, where steps are along the axis "t".
        axes: names of the axes.

    Returns:
        A comparison of the largest residual with `ROUNDING` · scale. It is vacuous if both sides are zero
        everywhere.
    """
    left = np.asarray(left, np.float64)
    right = np.asarray(right, np.float64)
    return _compare_for_equality(left[None], right[None], scale, axes, is_exact=True)._replace(slack=None)


def same_mean(
    left: np.ndarray, right: np.ndarray | float, *, scale: float = 0.0, axes: Sequence[str] = ("t", "i")
) -> Comparison:
    """Test E left = E right at every place, from a sample of runs; the difference is computed within each run.

    Args:
        left: float[s, ...], one row for each run, one column for each place.
        right: the same shape, or one that broadcasts to it.
        scale: as in `equal`.
        axes: names of the places' axes.

    Returns:
        A comparison of the largest difference of means with the statistical and rounding error allowed there.
    """
    left = np.asarray(left, np.float64)
    right = np.broadcast_to(np.asarray(right, np.float64), left.shape)
    return _compare_for_equality(left, right, scale, axes, is_exact=False)


@np.errstate(all="ignore")
def _compare_for_equality(
    left: np.ndarray, right: np.ndarray, scale: float, axes: Sequence[str], *, is_exact: bool
) -> Comparison:
    """Judge E left = E right for [S, ...]. All entries of a step are judged relative to that step's largest entry."""
    if not left.size:
        return _NOTHING
    difference = np.abs((left - right).mean(axis=0))
    sizes = _mean_magnitudes(left, right)
    step_axis = axes.index("t") if "t" in axes else None
    sizes = sizes.max(axis=tuple(axis for axis in range(sizes.ndim) if axis != step_axis), keepdims=True)
    rounding = np.maximum(ROUNDING * np.maximum(scale, sizes), LAST_DIGITS * sizes.max())
    errors = np.zeros(difference.shape) if is_exact else standard_error(left - right)
    widths = errors if is_exact else half_widths(errors, len(left))
    allowed = widths + rounding

    is_seen = np.broadcast_to(sizes > rounding, difference.shape)
    ratios = np.where(allowed == 0, 0.0, difference / allowed)
    worst = int(np.argmax(np.where(is_seen | ~(ratios <= 1), ratios, -1)))  # the position of a NaN, if there is any
    holds = bool(np.all(ratios <= 1))
    is_wide = holds and np.any(is_seen & (difference + widths - rounding > TOLERANCE * sizes))
    return Comparison(
        measured=float(difference.flat[worst]),
        claimed=float(allowed.flat[worst]),
        ratio=float(ratios.flat[worst]) if allowed.any() else None,
        where=place_of(worst, difference.shape, axes),
        slack=-float(np.max(difference / errors, where=errors > rounding, initial=0.0)),
        holds=holds,
        is_vacuous=holds and not is_seen.any(),
        ratios=by_step(ratios, difference.shape, axes) if allowed.any() else (),
        undecided=TOO_WIDE if is_wide else "",
        resolution=float((allowed / sizes).flat[worst]) if is_seen.flat[worst] else None,
        num_hidden=int(np.sum(~is_seen & (sizes > 0))),
    )


def by_step(ratios: np.ndarray, shape: tuple[int, ...], axes: Sequence[str]) -> tuple[float | None, ...]:
    """Return the largest ratio at each entry of the axis "t", to four digits; None where no ratio is finite."""
    names = tuple(axes)[: len(shape)]
    if "t" not in names:
        return ()
    by_step = np.moveaxis(ratios.reshape(shape), names.index("t"), 0)
    largest = by_step.reshape(len(by_step), -1).max(axis=1)
    return tuple(float(f"{value:.4g}") if np.isfinite(value) else None for value in largest)


def place_of(flat: int, shape: tuple[int, ...], axes: Sequence[str]) -> str:
    """Describe the position of entry number `flat`, such as "t = 3, i = 1"; axes without a name are omitted."""
    position = np.unravel_index(flat, shape) if shape else ()
    return ", ".join(f"{axis} = {index}" for axis, index in zip(axes, position, strict=False))
