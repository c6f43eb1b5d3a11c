"""When exchanges are due, as computed by routes.

Steps use `_methods.timetables`. Routes count independently, so that they notice a bug
in that module.
"""

from __future__ import annotations

from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax._core import limits
from elastic_jax.periods import Period


def count_exchanges(num_steps: Array, period: Any, first: int | None = None) -> Array:
    """Return how many of the steps T, T + H, ... are at most `num_steps`.

    T is `first`, by default H. The result is int32[], or int32[n] if each worker has
    its own period H_i.
    """
    lengths = jnp.asarray(min(period, limits.LARGEST) if isinstance(period, int) else period, jnp.int32)
    start = lengths if first is None else jnp.int32(min(first, limits.LARGEST))
    return jnp.where(num_steps < start, 0, 1 + (num_steps - start) // lengths)


def is_exchange(t: Array, period: Any, first: int | None = None) -> Array:
    """Return whether step t, counted from 0, ends with an exchange.

    The result is bool[], or bool[n] if each worker has its own period H_i.
    """
    return count_exchanges(t + 1, period, first) > count_exchanges(t, period, first)


def ends_round(t: Array, period: Any, first: int | None, state: Any) -> tuple[Array, dict[str, Array]]:
    """Return whether step t ends a round, and the new values of the state's counters.

    Unlike `is_exchange`, this also handles a period that changes. Only such a period
    has a counter, `next_averaging`.
    """
    if not isinstance(period, Period):
        return is_exchange(t, period, first), {}

    def end_of_round(start: Array) -> Array:
        length = jnp.maximum(jnp.floor(jnp.asarray(period.length(start))).astype(jnp.int32), 1)
        return start + jnp.minimum(length, limits.LARGEST - start)

    end = jnp.where(t == 0, first or end_of_round(jnp.int32(0)), state.next_averaging)
    is_due = t + 1 == end
    return is_due, {"next_averaging": jnp.where(is_due, end_of_round(t + 1), end)}
