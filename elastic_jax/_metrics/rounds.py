"""Compare the workers' updates over a round.

A round lasts until all workers have the same view again. In synchronous methods, it is
one step. In local methods, it consists of the steps between two averagings. In a round,
worker i moves by Δ^i, the sum of its updates.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax import stacked
from elastic_jax._core import pytrees
from elastic_jax._metrics import noise
from elastic_jax.base import Algorithm, Info, Params, PyTree, Stacked


class Round(NamedTuple):
    """The updates of an unfinished round."""

    moves: Stacked[PyTree]
    """[n, ...], parameter units. Δ^i so far."""
    has_begun: Array
    """bool[]. False before all workers have had the same view."""


class Ratio(NamedTuple):
    """Two sums over all finished rounds, which are divided at the end."""

    round: Round
    numerator: Array
    """float[]."""
    denominator: Array
    """float[]."""


def start(algorithm: Algorithm, params: Params) -> Round:
    """Return the state before the first round."""
    return Round(stacked.broadcast(stacked.zeros(params), algorithm.num_workers), jnp.zeros((), bool))


def add(current: Round, info: Info) -> tuple[Round, Array]:
    """Add a step's updates; also return bool[]: whether `current` ended before it."""
    if info.workers.shape[0] != stacked.num_rows(current.moves):
        return current, jnp.zeros((), bool)
    is_common = noise.all_share_view(info)
    earlier = jax.tree.map(lambda leaf: jnp.where(is_common, 0, leaf), current.moves)
    has_begun = (current.has_begun | is_common) & noise.all_active(info)
    return Round(stacked.add(earlier, info.updates), has_begun), current.has_begun & is_common


def start_ratio(algorithm: Algorithm, params: Params) -> Ratio:
    """Return the sums over no rounds."""
    return Ratio(start(algorithm, params), jnp.zeros(()), jnp.zeros(()))


def add_to_ratio(ratio: Ratio, info: Info, terms: Callable[[PyTree], tuple[Array, Array]]) -> Ratio:
    """Add a step to the current round.

    If the step begins a new round, terms(Δ [n, ...]) of the finished round are added to
    the two sums.
    """
    current, is_finished = add(ratio.round, info)
    sums = ratio.numerator, ratio.denominator
    numerator, denominator = lax.cond(
        is_finished, lambda moves: stacked.like(terms(moves), sums), lambda _: pytrees.zeros(sums), ratio.round.moves
    )
    return Ratio(current, ratio.numerator + numerator, ratio.denominator + denominator)


def read_ratio(ratio: Ratio) -> Array:
    """Return the quotient of the sums, float[]; NaN if both are 0."""
    return ratio.numerator / ratio.denominator


def cosine(rows: Stacked[PyTree]) -> tuple[Array, Array]:
    """Return the numerator and the denominator of the cosine, float[] each.

    They are n times the mean of ⟨row, row'⟩ over any two rows, and n times the mean of
    ‖row‖².
    """
    products = stacked.gram(rows)
    lengths_sq = jnp.trace(products)
    return (jnp.sum(products) - lengths_sq) / (len(products) - 1), lengths_sq


def effective_rank(rows: Stacked[PyTree]) -> tuple[Array, Array]:
    """Return the effective rank of the rows and the count 1; 0 and 0 if all rows are 0.

    The rank is (tr K)²/‖K‖², in [1, n], with the products K = ⟨row, row'⟩.
    """
    products = stacked.gram(rows)
    length = jnp.linalg.norm(products)
    is_moving = length > 0
    return (jnp.trace(products) / jnp.where(is_moving, length, 1)) ** 2, is_moving.astype(length.dtype)
