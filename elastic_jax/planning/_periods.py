"""The smallest period with which workers compute for a given fraction of the time."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from elastic_jax import links
from elastic_jax._core import arguments
from elastic_jax.planning import _horizon, _methods
from elastic_jax.planning._rows import Row, plan
from elastic_jax.planning._simulation import Case


class SmallestPeriod(NamedTuple):
    """The result of `period_for`."""

    period: int | None
    """The period H in steps; None if no period suffices."""
    reason: str | None = None
    """The reason why no period suffices; None if one does."""


def smallest_period(share: float, variant: str, *, most: int = 2**16, **settings: Any) -> int | None:
    """Return the smallest H at which workers compute at least `share` of the time.

    The result is None if no H <= `most` suffices. `period_for` takes the same
    arguments, and also gives the reason for None.
    """
    return period_for(share, variant, most=most, **settings).period


def period_for(
    share: float, variant: str, *, most: int = 2**16, bound: Mapping[str, Any] | None = None, **settings: Any
) -> SmallestPeriod:
    """Find the smallest H with which workers compute for at least `share` of the time.

    The search tries only periods that fit the variant's other arguments, for example
    periods longer than its `overlap`. It assumes that the share grows with the period.

    Args:
        share: the fraction of the time to spend computing, in (0, 1).
        variant: the name of a variant that takes `period`. Any other variant has the
            period 1.
        most: the largest H to try, in [1, `MOST_PERIOD`].
        bound: further arguments of the variant. A period among them is replaced.
        **settings: the other arguments of `plan`, except `periods`.

    Raises:
        TypeError, ValueError: as in `plan`, or no period fits the arguments of the
            variant.
    """
    share = arguments.real("share", share, above=0.0, below=1.0)
    most = arguments.integer("most", most, low=1, high=_horizon.MOST_PERIOD)
    bound = {name: value for name, value in (bound or {}).items() if name != "period"}
    n = arguments.integer("num_workers", settings.get("num_workers"), low=1, high=_horizon.MOST_WORKERS)
    (method,) = _methods.configure_methods([variant], num_workers=n, periods=(), bound=bound)
    bound = dict(method.bound)
    if not method.takes("period"):
        (only,) = plan([variant], bound=bound, **settings)
        return SmallestPeriod(1) if only.compute_share >= share else SmallestPeriod(None, _explain_low_share(only))
    cluster = Case(settings.get("clock"), links.check(settings.get("link")))  # type: ignore[arg-type]  # `plan` checks

    def first_valid(periods: Iterable[int]) -> int | None:
        for period in periods:
            with contextlib.suppress(ValueError):
                _horizon.compute_horizon(variant, method._replace(bound={**bound, "period": period}).make(cluster), n)
                return period
        return None

    # `low` does not suffice, or is 0; `high` suffices, or is above all periods
    low = 0
    high = most + 1
    guess = 1
    row = None
    for attempt in range(most + 1):
        guess = min(max(guess, low + 1), high - 1)
        period = None
        if high - low > 1:
            period = first_valid(range(guess, high)) or first_valid(range(guess - 1, low, -1))
        if period is None and row is not None:
            break
        (row,) = plan([variant], periods=(period or most,), bound=bound, **{**settings, "has_shares": False})
        if row.compute_share >= share:
            high = row.period
        else:
            low = row.period

        # if a round waits equally long for any H, then H (1/share - 1) is constant
        guess = math.ceil(row.period * (1 / row.compute_share - 1) / (1 / share - 1))
        if attempt >= 2 and high > most and guess > 1.1 * low:  # it is not, as with stragglers
            guess = most
        elif attempt >= 4 and attempt % 2 == 0:
            guess = math.isqrt(low * high)
    assert row is not None
    return SmallestPeriod(high) if high <= most else SmallestPeriod(None, _explain_low_share(row))


def _explain_low_share(row: Row) -> str:
    """Return why workers do not compute for longer, given the row of the largest period."""
    slow = "workers wait for the slowest" if row.slowest_worker is None else f"rank {row.slowest_worker} is slower"
    causes = {
        slow: row.straggler_share,
        "the latency is too long": row.latency_share,
        "the link is too slow": row.bandwidth_share,
    }
    rest = 1 - row.compute_share / max(1 - sum(causes.values()), row.compute_share)
    causes["only some of the workers take part in a step"] = rest
    cause = max(causes, key=causes.__getitem__)
    return f"{cause}: even with period {row.period}, workers compute for {row.compute_share:.1%} of the time"
