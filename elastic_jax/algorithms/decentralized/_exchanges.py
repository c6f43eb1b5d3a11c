"""Exchanges: two workers send each other their parameters, in full or quantised.

The workers also track the distance between their parameters.

    r^i = Q(m^j; y^i)       what i receives: the message m^j of j, decoded near i's own parameters y^i

Without a quantiser, r^i = m^j. A quantiser that decodes with the receiver's parameters
needs an upper bound on the distance between the message and those parameters. If the
bound is not given, each worker keeps a running distance d^i, and two workers that meet
use c max(d^i, d^j):

    d^i <- d^i + 2 ‖u^i‖                        in a local step: the other worker may have moved as far
    d^i <- max(‖r^i - y^i‖, d^i / 2)            after a meeting

The norm is the quantiser's norm, and c is the quantiser's margin.

A wrongly decoded r^i is near y^i too, so the update of d^i cannot reveal that d^i is
too small. With `resend`, a message therefore carries a checksum of the sender's lattice
point. If the receiver's checksum differs, the receiver asks for m^j in full. The
simulated checksum is ideal. A real checksum would miss one wrong message in 2³¹.

Source: Davies, Gurunathan, Moshrefi, Ashkboos, Alistarh, New Bounds for Distributed
Mean Estimation and Variance Reduction, ICLR 2021, arXiv 2002.09268 (recalled), §9,
which uses c times the largest distance in the previous round.

Departures: each worker has its own distance, which grows with its local steps. The
second message is not quantised.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import Array

from elastic_jax import stacked
from elastic_jax._core import products
from elastic_jax.base import Params, PyTree
from elastic_jax.compressors import Compressor

CHECK_BITS = 32
"""A checksum of 31 bits, and one bit that answers the partner's checksum."""


class Received(NamedTuple):
    """The result of an exchange between k workers."""

    rows: PyTree
    """[k, ...]. The received parameters r^i; y^i for workers without a partner."""
    distances: PyTree
    """float32[k]. The running distances d^i after the exchange; () if not tracked."""
    num_failures: Array
    """int32[k]. 1 if the message was decoded wrongly, at the first attempt."""


def swap(rows: PyTree, partners: Array) -> PyTree:
    """Send each row to its partner: [k, ...] and int32[k] -> [k, ...]."""
    if partners.shape[0] == 2:
        return jax.tree.map(lambda leaf: leaf[::-1], rows)
    return products.permute_rows(rows, partners)


def exchange(
    keys: Array,
    messages: PyTree,
    references: PyTree,
    distances: PyTree,
    partners: Array,
    *,
    quantizer: Compressor | None,
    resend: bool = False,
) -> Received:
    """Send messages [k, ...] to the partners, which decode them near `references`.

    Args:
        keys: the senders' keys, key[k]. A receiver decodes with the sender's key.
        messages: the messages m^i.
        references: the workers' own parameters y^i, [k, ...].
        distances: the running distances d^i, float32[k]; () if they are not tracked.
        partners: the position of each worker's partner, int32[k].
        quantizer: the quantiser Q. None sends full parameters.
        resend: whether a message that was decoded wrongly is sent again in full.
    """
    sent = swap(messages, partners)
    is_met = partners != jnp.arange(partners.shape[0], dtype=jnp.int32)
    received = sent
    num_failures = jnp.zeros(partners.shape, jnp.int32)
    if quantizer is not None:
        pair_distances = jnp.maximum(distances, distances[partners]) if has_distances(quantizer) else ()
        received, num_failures = _map_rows(
            quantizer, partial(_decode, quantizer=quantizer), keys[partners], sent, references, pair_distances
        )
    if resend:
        received = stacked.where_rows(num_failures > 0, sent, received)
    if partners.shape[0] > 2:  # two workers always have a partner
        received = stacked.where_rows(is_met, received, references)

    if has_distances(quantizer):
        observed = _norms(quantizer, stacked.subtract(received, references))
        distances = jnp.where(is_met, jnp.maximum(observed, distances / 2), distances)
    return Received(received, distances, jnp.where(is_met, num_failures, 0))


def moved(distances: PyTree, updates: PyTree, *, quantizer: Compressor | None) -> PyTree:
    """Return the distances d^i + 2 ‖u^i‖ after a step with `updates` [k, ...].

    The result is float32[k], or () if distances are not tracked.
    """
    return distances + 2 * _norms(quantizer, updates) if has_distances(quantizer) else ()


def has_distances(quantizer: Compressor | None) -> bool:
    """Return whether running distances are tracked."""
    return quantizer is not None and quantizer.nearness is not None and quantizer.nearness.is_running


def message_bits(quantizer: Compressor | None, params: Params) -> float:
    """Return the number of bits in one message."""
    return 8.0 * stacked.num_bytes(params) if quantizer is None else float(quantizer.bits(params))


def bits_sent(quantizer: Compressor | None, params: Params, num_resent: Array | None) -> float | Array:
    """Return the bits that each worker sends in a meeting.

    `num_resent` is int32[k], or None if messages are not checked.
    """
    bits = message_bits(quantizer, params)
    return bits if num_resent is None else bits + CHECK_BITS + jnp.where(num_resent, message_bits(None, params), 0.0)


def _decode(
    key: Array, message: PyTree, reference: PyTree, apart: PyTree, *, quantizer: Compressor
) -> tuple[PyTree, Array]:
    """Return Q(m; y), and 1 if it differs from what was sent, else 0."""
    if quantizer.nearness is not None and quantizer.nearness.is_running:
        quantizer = quantizer.nearness.within(quantizer.nearness.margin * apart)
    decoded = quantizer.decode(key, quantizer.encode(key, message), reference)
    if quantizer.nearness is None:
        return decoded, jnp.zeros((), jnp.int32)
    return decoded, (quantizer.nearness.num_failures(key, message, decoded) > 0).astype(jnp.int32)


def _norms(quantizer: Compressor | None, rows: PyTree) -> Array:
    """Return float32[k], the norms of the rows in the norm of the quantiser."""
    assert quantizer is not None
    assert quantizer.nearness is not None
    return jnp.asarray(_map_rows(quantizer, quantizer.nearness.norm, rows), jnp.float32)


def _map_rows(quantizer: Compressor, function: Callable[..., PyTree], *rows: PyTree) -> PyTree:
    return stacked.map_rows(function, *rows, in_turn=False, is_split=quantizer.gathers != "message")
