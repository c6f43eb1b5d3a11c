"""The evidence required for each verdict on a user's claim. Searches only propose problems; these rules judge them.

    exceeded, violated   left exceeds right beyond rounding: exactly over all paths, or by a test valid for any tails
    undecided            a sample exceeds the claim, but no valid test refutes it
    exact                a verified upper limit on left / right, and a run that reaches this limit
    attained             a ratio near 1, and a verified upper limit of 1
    not refuted          anything else

**The test.** Let left >= 0 in every run, and let right be the same number in all runs. If E left <= right, then

    W = Π over independent runs of (1 + λ (left / right - 1)),      0 < λ < 1

is a nonnegative supermartingale, so the probability that it ever exceeds K is at most
1/K (Ville's inequality). A mean cannot be tested without a one-sided bound such as
left >= 0: a run that is too rare to be sampled could move the mean anywhere.

docs/verdicts.md has the allowance for rounding.

An upper limit has these conditions:

- The traced program reads no random key and is linear in the gradients. Its sides are
  quadratic in parameters and gradients, and linear in values of f. One of them is a sum
  of squares and values of f, so that the bound is never negative. These facts are read
  from the program, since a test could miss a branch that no run takes.
- `grad_variance` and `grad_second_moment` are not given. `heterogeneity` is 0, or is
  not given and f is convex. The run has at most 48 gradients, and the sides 16 entries.
- The solver reports success on the problem in units with L = 1. Its multipliers are
  then added up again in float64, and any shortfall is charged to the limit, for
  problems up to 100 times as large as the worst case. With fast contractions the solver
  is too inaccurate to give a limit.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from proofs_check import statistics
from proofs_check.record import Judgement
from proofs_check.statistics import Comparison

MARGIN = 1e-6
"""Smallest excess that counts, relative to the sides. A function is known to be in its class only to this precision."""
ODDS = 1e6
"""The test refutes a true claim on a problem with a probability of at most 1 / ODDS."""
BETS = 0.5 ** np.arange(1, 11)
"""The values of λ that the test tries."""
TIGHT = 0.99
"""The smallest ratio at which a bound can be called attained."""
PRECISION = statistics.PRECISION
"""Largest relative difference between a ratio and its upper limit for the verdict "exact"."""
LIMIT = 1 + 1e-5
"""Largest upper limit that still counts as 1, to allow for solver error."""


def compared(
    left: Any,
    right: Any,
    *,
    rounding: Any = 0.0,
    is_exact: bool,
    is_one_sided: bool = False,
    counts: Any = True,
    axes: Sequence[str] = ("t", "i", "j"),
) -> Comparison:
    """Judge a user's claim, whose sides may have heavy tails. See `statistics.compare` for the other arguments.

    Set `is_one_sided` if left >= 0 in every possible run and right is not random; the
    martingale test then applies. Sampled runs must not have been used to choose the
    problem.
    """
    return statistics.compare(
        left,
        right,
        is_exact=is_exact,
        rounding=rounding,
        relative_rounding=MARGIN,
        counts=counts,
        axes=axes,
        has_light_tails=False,
        test=_martingale_test_rejects if is_one_sided else None,
    )


def _martingale_test_rejects(left: np.ndarray, limits: np.ndarray) -> np.ndarray:
    """Return where the martingale W refutes E left <= limit: float[S, places], float[places] -> bool[places]."""
    gains = left / limits - 1
    wealth = np.max([np.log1p(bet * gains).sum(axis=0) for bet in BETS], axis=0)
    # the mean of nonnegative numbers exceeds a limit <= 0 as soon as one of the numbers does
    rejects: np.ndarray = (limits <= 0) | (wealth > np.log(ODDS * len(BETS) * len(limits)))
    return rejects


def is_exact(ratio: float | None, limit: float | None) -> bool:
    """Return whether a run's ratio is the worst case: it matches the verified upper limit to three digits.

    The ratio and the limit must also agree on whether the claim is true. The result is
    False if either is None.
    """
    if ratio is None or limit is None or (limit > LIMIT and ratio <= 1 + 2 * MARGIN):
        return False
    return bool(abs(ratio - limit) <= PRECISION * limit < np.inf)


def verdict(check: Judgement | None, limit: float | None) -> str:
    """Return "exceeded", "undecided", "attained", "not refuted" or "skipped".

    Args:
        check: the record of a new run on the worst problem that was found; None if there is none.
        limit: a verified upper limit on left / right over all problems; None if there
            is none.
    """
    if check is None:
        return "skipped"
    if check.reason == statistics.TOO_WIDE:
        return "not refuted"  # unlike "holds", this does not say that a violation would have shown
    if check.verdict in ("skipped", "undecided"):
        return check.verdict
    if check.verdict == "violated":
        return "exceeded"
    return "attained" if limit is not None and limit <= LIMIT and (check.ratio or 0.0) >= TIGHT else "not refuted"
