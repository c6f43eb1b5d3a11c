"""The steps after which workers exchange: T, T + H, T + 2 H, ..., counted from 1.

T is `first_exchange`. The value None stands for T = H, and adds nothing to the compiled
program.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._core import arguments, limits, sparse_matrices
from elastic_jax.base import Communication, PyTree


def check(first_exchange: int | None, name: str = "first_exchange") -> int | None:
    """Check and return the argument `first_exchange` of a `build`."""
    return None if first_exchange is None else arguments.positive_integer(name, first_exchange)


def is_due(num_steps: Any, period: int | Array, first_exchange: int | None) -> Any:
    """Return whether workers exchange after `num_steps` >= 1 steps.

    For periods int32[n], the result is bool[n].
    """
    if isinstance(period, int):
        period = min(period, limits.LARGEST)  # a product of periods may be larger; no run reaches either
    if first_exchange is None:
        return num_steps % period == 0
    return (num_steps >= first_exchange) & ((num_steps - first_exchange) % period == 0)


def skip(*trees: PyTree) -> PyTree:
    """Return the tree unchanged, or a tuple if there are several trees.

    Use this function as the branch of `stacked.if_due` between two exchanges.
    """
    return trees[0] if len(trees) == 1 else trees


def num_exchanges(num_steps: Array, period: int, first_exchange: int | None) -> Array:
    """Return the number of exchanges in the first `num_steps` >= 0 steps, int32[]."""
    if first_exchange is None:
        return num_steps // period
    return jnp.maximum((num_steps - first_exchange) // period + 1, 0)


def longest(period: int, first_exchange: int | None) -> int:
    """Return the length of the longest round, max(H, T).

    A bound for rounds of this length also holds for shorter rounds.
    """
    return max(period, first_exchange or period)


def round_lengths(given: Mapping[str, Any]) -> tuple[int, int] | None:
    """Return T and H from a method's arguments; None if its rounds vary in length.

    Each step of a method without local steps is a round.
    """
    period = given.get("period", None if not given or given.keys() & {"mean_period", "local_steps"} else 1)
    return (given.get("first_exchange") or period, period) if isinstance(period, int) else None


def rounds_in(steps: np.ndarray, given: Mapping[str, Any]) -> np.ndarray | None:
    """Return the rounds in so many steps, float64[m], with fractions; see `round_lengths`."""
    if (lengths := round_lengths(given)) is None:
        return None
    first, period = lengths
    return np.where(steps < first, steps / first, 1 + (steps - first) / period)


def moved(communication: Communication, period: int, first_exchange: int | None) -> Communication:
    """Shift the waits for exchanges after steps H, 2 H, ... to steps T, T + H, ...."""
    if first_exchange is None or communication.waits is None:
        return communication
    return communication._replace(waits=partial(_later, waits=communication.waits, steps=first_exchange - period))


def _messages_later(moment: Any, *, waits: Any, steps: int) -> Any:
    return _later(moment, waits=partial(sparse_matrices.list_entries, waits), steps=steps)


@sparse_matrices.listed_by(_messages_later)
def _later(moment: Any, *, waits: Any, steps: int) -> Any:
    return waits(moment._replace(num_steps=jnp.maximum(moment.num_steps - steps, 0)))
