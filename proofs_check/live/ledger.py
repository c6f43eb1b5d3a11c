"""Summarise the large tables of a state, so that a check need not read all their rows.

The summary is the ledger, which the checks carry from step to step. It holds a
fingerprint of each row, and x_t if x_t is a sum over a large table. An audit is a step
after which the sums over all rows are computed from scratch.
"""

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
"""A large table has more rows than this, and more than two per active worker."""


class Plan(NamedTuple):
    """The large tables of a variant, and how each is checked."""

    algorithm: Algorithm
    state: PyTree
    """The shapes of the algorithm's state."""
    fields: frozenset[str]
    """The fields that hold large tables."""
    period: int
    """Number of steps between two audits, which compute sums over all rows.

    It is the number of steps that the active workers need to visit all rows.
    """
    written: tuple[str, ...] = ()
    """The large tables whose rows stay bit for bit the same until a step writes them."""
    of_route: tuple[str, ...] = ()
    """Tables like `written`, for which only a route knows which rows a step writes."""
    summed: tuple[str, ...] = ()
    """The large tables that are summed to give x_t."""
    averaged: tuple[str, ...] = ()
    """The field with a running mean, and the large table of gradients that it averages.

    It is () if the state does not have such fields.
    """

    @property
    def has_mean(self) -> bool:
        """True if x_t is a sum over a large table, so that the ledger carries x_t."""
        return bool(self.summed)


class TableLedger(NamedTuple):
    """A summary of the large tables before a step."""

    is_known: Array
    """bool[]. False if the other fields are not valid yet.

    The step then fills them in from its new state.
    """
    fingerprints: dict[str, Array]
    """{`name`: uint32[rows]}. The fingerprint of each row, taken when it was written."""
    params: Params
    """[...], parameter units. x_t, or () if x_t is not a sum over a large table.

    It is x at the last audit, plus all moves that `Info` has reported since.
    """
    sizes: list[Array]
    """The largest magnitude in the tables since the last audit.

    There is one float32[] for each leaf of `params`.
    """
    mean_error: Params
    """[...], gradient units. The `mean_error` of `Plan.averaged` at the last audit.

    It is () if `Plan.averaged` is empty.
    """


class Audit(NamedTuple):
    """The ledger before a step, and whether all rows are read after the step."""

    plan: Plan
    ledger: TableLedger
    is_due: Array
    """bool[], the same for all seeds. True if the sums over all rows are computed."""
    is_regular: Array
    """bool[]. True if the computed sums are stored in the ledger.

    The sums of an extra audit after the last step are not stored, so that a resumed run
    continues unchanged.
    """


ADDED = {name: attrgetter(name) for name in TableLedger._fields} | {
    "is_known": lambda old: jnp.zeros_like(old.is_known)
}
"""How to fill in a checkpoint that lacks a ledger; see `checkpointing.completed`."""


def name(field: str, num_rows: int) -> str:
    """Return the key of the fingerprints for a field's leaves with `num_rows` rows."""
    return f"{field}_{num_rows}"


def leaves(state: PyTree, field: str, num_rows: int) -> list[Array]:
    """Return the leaves of a field that have `num_rows` rows.

    These are all its leaves, unless each leaf has a ring buffer of its own length.
    """
    return [leaf for leaf in jax.tree.leaves(getattr(state, field)) if leaf.shape[0] == num_rows]


def mean_error(mean_grad: Params, tables: PyTree) -> Params:
    """Return `mean_grad` [...] minus the mean of `tables` [n, q, ...]."""
    n, q = jax.tree.leaves(tables)[0].shape[:2]
    return stacked.subtract(mean_grad, stacked.weighted_sum(jnp.full((n, q), 1.0 / (n * q)), tables, num_axes=2))


def fingerprint(row: Sequence[Array]) -> Array:
    """Return a hash of the leaves of one row, uint32[].

    Each number is hashed together with its position, and these hashes are added.
    Changing a single float32 always changes the fingerprint. Any other change does so
    with a probability of about 1 - 2^-32.

    Zeros of either sign and subnormal numbers count as equal, and so do all NaNs,
    because devices that exchange a row do not preserve these differences.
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
    """Apply the finaliser of MurmurHash3.

    It is a bijection of uint32 in which each bit affects all other bits.
    """
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        words = (words ^ (words >> shift)) * np.uint32(factor)
    return words ^ (words >> 16)
