"""The evidence that each verdict on a user's claim needs. Searches only propose problems; these rules judge them.

    exceeded, violated   an excess beyond rounding: on all paths, or by a test that holds for any tails
    undecided            a sample exceeds the claim, but no valid test refutes it
    exact                a checked upper limit of left / right, and a run that meets it
    attained             a ratio near 1, and a checked upper limit of 1
    not refuted          anything else

**The test.** Let left >= 0 in every run, and let right be the same number in all. If E left <= right, then

    W = Π over independent runs of (1 + λ (left / right - 1)),      0 < λ < 1

is a nonnegative supermartingale, so it ever exceeds K with a probability of at most 1/K (Ville's inequality). A mean
cannot be tested without such a limit on one side: a run that is too rare to be sampled can move it anywhere.

docs/own_statement.md has the conditions for an upper limit, and docs/verdicts.md the allowance for rounding.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from proofs_check import statistics
from proofs_check.record import Check
from proofs_check.statistics import Comparison

MARGIN = 1e-6
"""A smaller excess, relative to the sides, does not count: that is how well a function is known to be in its class."""
ODDS = 1e6
"""The test refutes a true claim on a problem with a probability of at most 1 / ODDS."""
BETS = 0.5 ** np.arange(1, 11)
"""The values of λ."""
TIGHT = 0.99
"""The smallest ratio at which a bound can be called attained."""
PRECISION = statistics.PRECISION
"""The largest relative difference between a ratio that is exact and its upper limit."""
LIMIT = 1 + 1e-5
"""The largest upper limit that counts as 1; no solver is exact."""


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
    """Judge a user's claim, whose tails are unknown, by `statistics.compare`; it describes the other arguments.

    `is_one_sided` says that left >= 0 in every possible run and that right is not random, so that the test applies.
    Sampled runs must not have chosen the problem.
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
    """Return where W of the module's test refutes E left <= limit: float[S, places], float[places] -> bool[places]."""
    gains = left / limits - 1
    wealth = np.max([np.log1p(bet * gains).sum(axis=0) for bet in BETS], axis=0)
    # a mean of numbers >= 0 is above a limit <= 0 as soon as one of them is
    rejects: np.ndarray = (limits <= 0) | (wealth > np.log(ODDS * len(BETS) * len(limits)))
    return rejects


def is_exact(ratio: float | None, limit: float | None) -> bool:
    """Return whether the ratio of a run is the largest of all, to three digits, given a checked upper limit or None.

    Both must also agree on whether the claim is true.
    """
    if ratio is None or limit is None or (limit > LIMIT and ratio <= 1 + 2 * MARGIN):
        return False
    return bool(abs(ratio - limit) <= PRECISION * limit < np.inf)


def verdict(check: Check | None, limit: float | None) -> str:
    """Return "exceeded", "undecided", "attained", "not refuted" or "skipped".

    Args:
        check: the record of a new run on the worst problem that was found; None if there is none.
        limit: a checked upper limit of left / right for all problems; None if there is none.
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
