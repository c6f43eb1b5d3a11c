"""The smallest period with which workers compute for a given fraction of the time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from elastic_jax._core import (
    arguments,
)
from elastic_jax.planning._rows import plan

if TYPE_CHECKING:
    pass


def smallest_period(share: float, variant: str, *, most: int = 2**16, **settings: Any) -> int | None:
    """Return the smallest H with which workers compute for at least `share` of the time; None if H <= `most` has none.

    Args:
        share: in (0, 1).
        variant: one that takes `period`.
        most: >= 1, the largest H to try.
        **settings: as in `plan`, without `periods`.
    """
    share = arguments.real("share", share, above=0.0, below=1.0)

    def suffices(period: int) -> bool:
        return plan([variant], periods=(period,), **settings)[0].compute_share >= share

    high = 1
    while not suffices(high):
        if high >= most:
            return None
        high = min(2 * high, most)
    low = high // 2  # does not suffice, or is 0
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if suffices(middle) else (middle, high)
    return high
