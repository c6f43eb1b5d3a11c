"""The ledger that checks carry, so that a step need not read large tables: fingerprints of rows, and x_t."""

import math
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax.base import Algorithm, Params, PyTree

MOST_ROWS = 8
"""A table is large if it has more rows than this, and more than two for each active worker."""


class Plan(NamedTuple):
    """The large tables of a variant."""

    algorithm: Algorithm
    state: PyTree
    """The shapes of its state."""
    fields: frozenset[str]
    """The fields with large tables."""
    period: int
    """Steps between two audits, which compute sums over all rows: as many as active workers need to visit them all."""
    written: tuple[str, ...] = ()
    """The large tables in which a row keeps its bits until a step writes it."""
    of_route: tuple[str, ...] = ()
    """Likewise, but only a route knows which rows a step writes."""
    summed: tuple[str, ...] = ()
    """The large tables of which x_t is a sum."""
    averaged: tuple[str, ...] = ()
    """A field with a running mean, and the large table of gradients whose mean it is; () if there are none."""

    @property
    def has_mean(self) -> bool:
        """Return whether x_t is a sum over a large table, so that it is carried."""
        return bool(self.summed)


class Ledger(NamedTuple):
    """A summary of the large tables before a step."""

    is_known: Array
    """bool[]. If False, the other fields mean nothing, and the step fills them in from its new state."""
    fingerprints: dict[str, Array]
    """{`name`: uint32[rows]}, of each row when it was written."""
    params: Params
    """[...], parameter units. x_t, as of the last audit plus all that `Info` has reported since; () if it is stored."""
    sizes: list[Array]
    """float32[] for each leaf of these parameters: the largest magnitude in the tables since the last audit."""
    mean_error: Params
    """[...], gradient units. The `mean_error` of `Plan.averaged` at the last audit; () without these fields."""


class Audit(NamedTuple):
    """The ledger before a step, and whether all rows are read after it."""

    plan: Plan
    ledger: Ledger
    is_due: Array
    """bool[]. Whether sums over all rows are computed; the same for all seeds."""
    is_regular: Array
    """bool[]. Whether they enter the ledger. Those of the last step do not, so that the run can resume unchanged."""


ADDED = {name: attrgetter(name) for name in Ledger._fields} | {"is_known": lambda old: jnp.zeros_like(old.is_known)}
"""For checkpoints without a ledger; see `checkpointing.completed`."""


def name(field: str, num_rows: int) -> str:
    """Return the key of the fingerprints of those leaves of a field that have so many rows."""
    return f"{field}_{num_rows}"


def leaves(state: PyTree, field: str, num_rows: int) -> list[Array]:
    """Return the leaves of a field that have so many rows: all, unless each leaf has a ring of its own length."""
    return [leaf for leaf in jax.tree.leaves(getattr(state, field)) if leaf.shape[0] == num_rows]


def mean_error(mean_grad: Params, tables: PyTree) -> Params:
    """Return `mean_grad` [...] less the mean of `tables` [n, q, ...]."""
    n, q = jax.tree.leaves(tables)[0].shape[:2]
    return stacked.subtract(mean_grad, stacked.weighted_sum(jnp.full((n, q), 1.0 / (n * q)), tables, num_axes=2))


def fingerprint(row: Sequence[Array]) -> Array:
    """Return a hash of the leaves of one row, uint32[]: the sum of one for each number and its place.

    A change of one float32 always changes it, any other change with a probability of about 1 - 2^-32. Zeros of either
    sign and subnormal numbers count as equal, and so do all NaNs: devices that exchange a row do not preserve them.
    """
    total = jnp.zeros((), jnp.uint32)
    offset = 0
    for leaf in row:
        wide = stacked.wide(leaf)
        limits = jnp.finfo(leaf.dtype)
        # XLA may keep half precision in float32, and round it in one place but not in another
        if wide.dtype != leaf.dtype:
            wide = lax.reduce_precision(wide, limits.nexp, limits.nmant)
        values = jnp.where(jnp.abs(wide) < jnp.finfo(wide.dtype).tiny, 0, jnp.where(jnp.isnan(wide), jnp.nan, wide))
        words = lax.bitcast_convert_type(values, jnp.uint32)

        indices = jnp.full(words.shape, offset % 2**32, jnp.uint32)
        for axis in range(words.ndim):  # flattening would gather a leaf that is split over devices
            stride = np.uint32(math.prod(words.shape[axis + 1 :]) % 2**32)
            indices += stride * lax.broadcasted_iota(jnp.uint32, words.shape, axis)
        total += jnp.sum(_mix_bits(words + indices * np.uint32(0x9E3779B1)), dtype=jnp.uint32)
        offset += words.size
    return total


def _mix_bits(words: Array) -> Array:
    """Return a bijection of uint32 in which each bit affects all others: the finaliser of MurmurHash3."""
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        words = (words ^ (words >> shift)) * np.uint32(factor)
    return words ^ (words >> 16)
