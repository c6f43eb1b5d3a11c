"""Compressors that treat every entry separately.

They round at random, round to powers of two, send signs, or select entries.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine
from elastic_jax._core import arguments, descriptions, platforms, precision
from elastic_jax.base import PyTree
from elastic_jax.compressors import chunks, split
from elastic_jax.compressors.compressor import (
    UNKNOWN,
    Compressor,
    any_shape,
    check_decodes_alone,
    contraction_of_unbiased,
    decode_whole,
    scoped,
    total_of,
    wide,
)
from elastic_jax.compressors.sparse import with_values

FINEST = 2**23
"""Maximum number of levels. float32 cannot resolve finer levels."""


@descriptions.part(name="compressors.qsgd")
def qsgd(num_levels: int, *, scope: str = "leaf") -> Compressor:
    """Round |w_j|/‖w‖₂ randomly to a neighbouring multiple of 1/s, so that E C(w) = w.

    Let f_j be the fractional part of s |w_j|/‖w‖₂. Then E‖C(w) - w‖² = (‖w‖₂/s)² Σ_j
    f_j (1 - f_j) exactly.

    For d <= 4 s², this gives ω = d/(4 s²), because f (1 - f) <= 1/4. Otherwise
    ω = √d/s - 1, which a message with all entries equal attains. Both values are below
    the source's min(d/s², √d/s). The compressor is a contraction, with δ = 1 - ω, only
    if ω < 1.

    Bits: one number, plus 1 + ⌈log₂(s + 1)⌉ bits per entry for a sign and one of s + 1
    levels. This code has a fixed width. The source's variable-width code is shorter on
    average, but does not have a fixed length.

    Source: Alistarh, Grubic, Li, Tomioka, Vojnovic, QSGD, NeurIPS 2017,
    arXiv 1610.02132 (read), §3.1, Lemma 3.1.

    Args:
        num_levels: the number of levels s, in [1, 2^23].
        scope: "leaf" for one norm per leaf, "chunk" for one per chunk (see `top_k`), or
            "model" for one for the whole tree.
    """
    num_levels = arguments.integer("num_levels", num_levels, low=1, high=FINEST)
    variance = partial(_variance_of_levels, num_levels=num_levels)
    return scoped(
        scope,
        compress=partial(_qsgd, num_levels=num_levels),
        bits=partial(_bits_levels, num_levels=num_levels),
        contraction=partial(_contraction, variance=variance),
        variance=variance,
        is_pathwise=False,
        is_shrinking=False,
    )


@descriptions.part(name="compressors.terngrad")
def terngrad(*, scope: str = "leaf") -> Compressor:
    """Send each entry as -‖w‖∞, 0 or ‖w‖∞, at random.

    An entry is non-zero with probability |w_j|/‖w‖∞, so E C(w) = w.

    E‖C(w)‖² = ‖w‖₁ ‖w‖∞ exactly, so ω = (√d - 1)/2. This is attained if one entry is 1
    and the others are 1/(1 + √d). The compressor is a contraction, with δ = 1 - ω, only
    for d < 9.

    Bits: two per entry, plus one number.

    Source: Wen, Xu, Yan, Wu, Wang, Chen, Li, TernGrad, NeurIPS 2017,
    arXiv 1705.07878 (recalled), §3.1, without its clipping of gradients and without a
    scale that workers share.

    Args:
        scope: "leaf" for one scale per leaf, "chunk" for one per chunk (see `top_k`),
            or "model" for one for the whole tree.
    """
    return scoped(
        scope,
        compress=_terngrad,
        bits=_bits_ternary,
        contraction=partial(_contraction, variance=_variance_of_ternary),
        variance=_variance_of_ternary,
        is_pathwise=False,
        is_shrinking=False,
    )


@any_shape
def _qsgd(key: Array, vector: Array, *, num_levels: int) -> Array:
    ratios, largest = _normalize_by_max(vector)
    root = jnp.maximum(jnp.sqrt(jnp.sum(ratios * ratios)), 1)  # ‖w‖₂/‖w‖∞
    exact = jnp.minimum(jnp.abs(ratios) / root * num_levels, num_levels)
    lower = jnp.floor(exact)
    is_up = jax.random.uniform(key, vector.shape, exact.dtype) < exact - lower
    levels = lower + is_up.astype(exact.dtype)
    # multiply by zero levels instead of selecting zeros, so that a NaN is sent and not hidden
    return (jnp.sign(ratios) * levels / num_levels * (largest * root)).astype(vector.dtype)


@any_shape
def _terngrad(key: Array, vector: Array) -> Array:
    ratios, largest = _normalize_by_max(vector)
    is_sent = jax.random.uniform(key, vector.shape, ratios.dtype) < jnp.abs(ratios)
    return (jnp.sign(ratios) * is_sent.astype(ratios.dtype) * largest).astype(vector.dtype)


def _normalize_by_max(vector: Array) -> tuple[Array, Array]:
    """Return w/‖w‖∞ and ‖w‖∞, so that squares neither overflow nor underflow.

    A vector of zeros stays zero.
    """
    exact = wide(vector)
    largest = jnp.max(jnp.abs(exact))
    return exact / jnp.where(largest == 0, 1, largest), largest


def _variance_of_levels(size: int, *, num_levels: int) -> float:
    return size / (4 * num_levels**2) if size <= 4 * num_levels**2 else math.sqrt(size) / num_levels - 1.0


def _variance_of_ternary(size: int) -> float:
    return (math.sqrt(size) - 1.0) / 2.0


def _contraction(size: int, *, variance: Callable[[int], float]) -> float | None:
    return contraction_of_unbiased(variance(size))


def _bits_levels(size: int, width: int, *, num_levels: int) -> int:
    return width + size * (1 + num_levels.bit_length())


def _bits_ternary(size: int, width: int) -> int:
    return width + 2 * size


# A compressor that rounds every entry to a power of two, like floats with a few bits for sign and exponent.


@descriptions.part(name="compressors.powers_of_two")
def powers_of_two(num_bits: int = 4, *, scope: str = "leaf") -> Compressor:
    """Round each entry to 0, or to the largest magnitude times a power of two.

    w_j becomes the nearest of 0 and ±‖w‖∞ 2^-k, k = 0, ..., L - 1, with
    L = 2^(num_bits - 1) - 1.

    An entry below ‖w‖∞ 2^-L becomes 0. The error of any other entry is at most its
    magnitude. Above ‖w‖∞ 2^(1-L), the error is at most a third of the magnitude. The
    largest entry is exact.

    The lost fraction γ of ‖w‖² is therefore at most the larger of two values:

    - (d-1)/(4^L + d-1), attained if all other entries are just below ‖w‖∞ 2^-L.
    - For L > 1, (d-1)/(16 + 9 (d-1)), attained if all other entries are 3/4 ‖w‖∞.

    The contraction factor is δ = 1 - γ.

    Bits: one number, plus `num_bits` per entry for a sign and an exponent. One value of
    the exponent means 0. With four bits, the codes are the E3M0 floats in which
    Streaming DiLoCo sends outer gradients, here relative to the largest entry.

    Source: Douillard et al., Streaming DiLoCo with overlapping communication, 2025,
    arXiv 2501.18512 (second hand).

    Args:
        num_bits: the bits per entry, in [2, 8].
        scope: where the largest entry is taken: in each "leaf", in each "chunk" (see
            `top_k`), or in the whole "model".
    """
    num_bits = arguments.integer("num_bits", num_bits, low=2, high=8)
    num_powers = 2 ** (num_bits - 1) - 1
    return scoped(
        scope,
        compress=partial(_powers_of_two, num_powers=num_powers),
        bits=partial(_bits_powers, num_bits=num_bits),
        contraction=partial(_contraction_of_powers, num_powers=num_powers),
        is_shrinking=False,
    )


@any_shape
def _powers_of_two(key: Array, vector: Array, *, num_powers: int) -> Array:
    del key
    ratios, largest = _normalize_by_max(vector)
    mantissas, exponents = jnp.frexp(jnp.abs(ratios))  # ratio = mantissa 2^exponent, mantissa in [1/2, 1)
    nearest = jnp.where(mantissas < 0.75, exponents - 1, exponents)
    powers = jnp.ldexp(jnp.ones_like(ratios), jnp.maximum(nearest, 1 - num_powers))
    is_sent = jnp.abs(ratios) >= 2.0**-num_powers
    # multiply by zero instead of selecting zeros, so that a NaN is sent and not hidden
    return (jnp.sign(ratios) * is_sent.astype(ratios.dtype) * powers * largest).astype(vector.dtype)


def _bits_powers(size: int, width: int, *, num_bits: int) -> int:
    return width + num_bits * size


def _contraction_of_powers(size: int, *, num_powers: int) -> float:
    num_others = size - 1
    residual = num_others / (4**num_powers + num_others)
    return 1.0 - (max(residual, num_others / (16 + 9 * num_others)) if num_powers > 1 else residual)


# Compressors that send one bit per entry, its sign, and one or two numbers for the magnitude.
#
# One bit cannot represent 0, so an entry whose update is exactly 0 moves. This happens to rows of an embedding that no
# example uses, and with scope="model" to whole leaves without a gradient, unless the optimiser freezes them. With error
# feedback, the error is corrected later.


@descriptions.part(name="compressors.scaled_sign")
def scaled_sign(*, scope: str = "leaf") -> Compressor:
    """Send signs and one scale: C(w) = (‖w‖₁/d) sign(w), with sign(0) = +1.

    ‖w - C(w)‖² = ‖w‖² - ‖w‖₁²/d exactly, so δ >= 1/d. A message with a single non-zero
    entry attains this bound.

    An entry of exactly 0 is sent as +1 times the scale, so parameters without a
    gradient move. Leaves that the optimiser freezes do not move.

    Bits: d signs and one number.

    Source: Karimireddy, Rebjock, Stich, Jaggi, Error Feedback Fixes SignSGD, 2019,
    arXiv 1901.09847 (recalled), §3.

    Args:
        scope: "leaf" for one scale per leaf, "chunk" for one per chunk (see `top_k`),
            or "model" for one for the whole tree.
    """
    return scoped(
        scope,
        compress=_scaled_sign,
        bits=partial(_bits_sign, num_numbers=1),
        contraction=_one_entry,
    )


@descriptions.part(name="compressors.two_means")
def two_means(*, scope: str = "leaf") -> Compressor:
    """Send signs and two numbers: the mean of the entries of each sign.

    Each entry becomes the mean of all entries with the same sign, where sign(0) = +1.

    Suppose that n₊ entries are >= 0 with mean m₊, and n₋ entries are < 0 with mean m₋.
    Then ‖w - C(w)‖² = ‖w‖² - n₊ m₊² - n₋ m₋² exactly. This error is never larger than
    with `scaled_sign`, so δ >= 1/d. A message with a single positive entry attains this
    bound.

    An entry of exactly 0 is sent as the mean m₊, so parameters without a gradient move.
    Leaves that the optimiser freezes do not move.

    Bits: d signs and two numbers.

    Source: Seide, Fu, Droppo, Li, Yu, 1-Bit Stochastic Gradient Descent, Interspeech
    2014 (recalled), §3.2, with one pair of numbers per leaf or model instead of one per
    column of a matrix.

    Args:
        scope: "leaf" for two means per leaf, "chunk" for two per chunk (see `top_k`),
            or "model" for two for the whole tree.
    """
    return scoped(
        scope,
        compress=_two_means,
        bits=partial(_bits_sign, num_numbers=2),
        contraction=_one_entry,
    )


@descriptions.part(name="compressors.sign_l2")
def sign_l2(*, scope: str = "leaf") -> Compressor:
    """Send signs with a scale that is too large, for comparison.

    C(w) = (‖w‖₂/√d) sign(w), with sign(0) = +1, so C(w) has the same norm as w.

    ‖w - C(w)‖² = 2 ‖w‖² - 2 ‖w‖₁ ‖w‖₂/√d exactly. This error is largest for a single
    non-zero entry, where it is 2 - 2/√d times ‖w‖². So δ = 2/√d - 1 for d <= 3. With
    more entries, the compressor is not a contraction, and error feedback may diverge.

    An entry of exactly 0 is sent as +1 times the scale, so parameters without a
    gradient move. Leaves that the optimiser freezes do not move.

    Bits: d signs and one number.

    Args:
        scope: "leaf" for one scale per leaf, "chunk" for one per chunk (see `top_k`),
            or "model" for one for the whole tree.
    """
    return scoped(
        scope,
        compress=_sign_l2,
        bits=partial(_bits_sign, num_numbers=1),
        contraction=_kept_by_wrong_scale,
    )


@any_shape
def _scaled_sign(key: Array, vector: Array) -> Array:
    del key
    return jnp.mean(jnp.abs(vector)) * _signs(vector)


@any_shape
def _two_means(key: Array, vector: Array) -> Array:
    del key
    is_minus = vector < 0
    num_minus = jnp.sum(is_minus, dtype=jnp.uint32)
    exact = wide(vector)

    def masked_mean(mask: Array, count: Array) -> Array:
        return (jnp.sum(exact, where=mask) / jnp.maximum(count, 1).astype(exact.dtype)).astype(vector.dtype)

    return jnp.where(
        is_minus, masked_mean(is_minus, num_minus), masked_mean(~is_minus, np.uint32(vector.size) - num_minus)
    )


@any_shape
def _sign_l2(key: Array, vector: Array) -> Array:
    del key
    ratios, largest = _normalize_by_max(vector)
    return (largest * jnp.sqrt(jnp.mean(ratios * ratios))).astype(vector.dtype) * _signs(vector)


def _signs(vector: Array) -> Array:
    return jnp.where(vector < 0, -1, 1).astype(vector.dtype)


def _one_entry(size: int) -> float:
    """Return δ = 1/d of `scaled_sign` and `two_means`."""
    return 1.0 / size


def _kept_by_wrong_scale(size: int) -> float | None:
    """Return δ of `sign_l2`."""
    return 2.0 / math.sqrt(size) - 1.0 if size < 4 else None


def _bits_sign(size: int, width: int, *, num_numbers: int) -> int:
    return size + num_numbers * width


# A compressor that sends two bits per entry, and the numbers that they stand for.


@descriptions.part(name="compressors.four_means")
def four_means(*, scope: str = "leaf") -> Compressor:
    """Sort the entries into four bins, and send each entry as the mean of its bin.

    Let m and σ be the mean and standard deviation of all entries. Entries are rounded
    to m - 3 σ, m - 1.5 σ, m or m + 1.5 σ, so the two inner bins are 1.5 σ wide. The
    receiver gets the means of the four bins instead of these values.

    The compressor is meant for the numbers that `top_k` keeps. They are far from 0, and
    mostly use two bins, one for each sign. For normally distributed numbers, the
    largest 1/64 lose 1 % of their square norm, whereas the full set would lose 18 %.

    C(w) is a projection that keeps the mean, so the worst case has mean 0. Entries of
    the middle bin then have squares of at most 9/16 σ². The other entries keep at least
    the fraction δ = 3 (√(7 d + 9) - 3)/(4 d) of ‖w‖², which is about 2/√d. If d < 4,
    the fraction is (7 + 9/d)/16. The bound is nearly attained for large d.

    Bits: two per entry, and four numbers.

    Source: the quantiser of SparseLoCo in templar, github.com/tplr-ai/templar (read),
    with four bins.

    Departures: σ divides by d instead of d - 1. Otherwise, a message of two numbers
    would always have both in the same bin.

    Args:
        scope: "leaf" for four means per leaf, "chunk" for four per chunk (see `top_k`),
            or "model" for four for the whole tree.
    """
    return scoped(scope, compress=_four_means, bits=_bits_of_bins, contraction=_kept_by_bins)


@any_shape
def _four_means(key: Array, vector: Array) -> Array:
    del key
    ratios, largest = _normalize_by_max(vector)
    centered = ratios - jnp.mean(ratios)
    deviation = jnp.sqrt(jnp.mean(centered * centered))
    bins = jnp.clip(jnp.round(centered / jnp.where(deviation == 0, 1, 1.5 * deviation)), -2, 1)
    sent = ratios * 0  # so that a NaN is sent and not hidden
    for level in range(-2, 2):
        is_in_bin = bins == level
        count = jnp.maximum(jnp.sum(is_in_bin, dtype=jnp.uint32), 1).astype(ratios.dtype)
        sent = jnp.where(is_in_bin, sent + jnp.sum(ratios, where=is_in_bin) / count, sent)
    return (sent * largest).astype(vector.dtype)


def _bits_of_bins(size: int, width: int) -> int:
    return 2 * size + 4 * width


def _kept_by_bins(size: int) -> float:
    """Return δ of `four_means`."""
    return (7 + 9 / size) / 16 if size < 4 else 3 * (math.sqrt(7 * size + 9) - 3) / (4 * size)


# Compressors that keep k entries of a message, either the largest or random ones.


@descriptions.part(name="compressors.top_k")
def top_k(fraction: float, *, scope: str = "leaf", values: Compressor | None = None) -> Compressor:
    """Keep the k entries of largest magnitude, with exactly k = ⌈fraction · d⌉.

    Ties go to the lowest index.

    Args:
        fraction: the fraction of entries to keep, in (0, 1].
        scope: where entries are selected. "leaf" keeps k entries per leaf, and δ is the
            smallest k/d over the leaves. "chunk" keeps k entries of each 64 × 64 chunk
            of a matrix, which gives shorter indices and a faster selection. "model"
            keeps k entries of the whole tree.
        values: a compressor for the numbers that are sent, e.g. `four_means()`; by
            default none. It sees one vector per leaf, or a single vector with
            scope="model".

    Bits: k · (bits of a number + ⌈log₂ d⌉ of an index), summed over the leaves or
    chunks. With `values`, the bits of that compressor replace the bits of the numbers.

    Source: Stich, Cordonnier, Jaggi, Sparsified SGD with Memory, 2018,
    arXiv 1809.07599 (recalled), Definition 2.1; chunks and two bits per value: Sarfi,
    Thérien, Lidin, Belilovsky, SparseLoCo, 2025, arXiv 2508.15706 (second hand).
    """
    fraction = arguments.fraction("fraction", fraction)
    selection = scoped(
        scope,
        compress=partial(_top_k, fraction=fraction),
        bits=partial(_bits_indexed, fraction=fraction),
        contraction=partial(_kept_fraction, fraction=fraction),
    )._replace(is_sparse=True)
    return _add_value_compressor(
        values, selection, total_of(scope, partial(_num_indexed, fraction=fraction)), whole=scope == "model"
    )


@descriptions.part(name="compressors.chunk_top_k")
def chunk_top_k(k: int, *, chunk_size: int = 64, values: Compressor | None = None) -> Compressor:
    """Keep the k largest entries of each chunk, with DeMo's and SparseLoCo's chunks.

    As in the authors' code, each side of a leaf is cut by its largest divisor that is
    at most `chunk_size`. A leaf with more than two axes is treated as a matrix whose
    columns are the last axis.

    k is a count, not a fraction. It is the same for a vector's chunk of 64 entries as
    for a matrix's chunk of 64 × 64. Chunks with fewer than k entries are sent whole.

    Args:
        k: the number of entries to keep per chunk, >= 1.
        chunk_size: the maximum side of a chunk, >= 1.
        values: a compressor for the numbers that are sent of each leaf, as in `top_k`;
            by default none.

    Bits: as for `top_k`.

    Source: github.com/bloc97/DeMo (read); Sarfi, Thérien, Lidin, Belilovsky,
    SparseLoCo, 2025, arXiv 2508.15706 (second hand).
    """
    settings: dict[str, Any] = {
        "k": arguments.positive_integer("k", k),
        "divisor": arguments.positive_integer("chunk_size", chunk_size),
    }
    selection = Compressor(
        encode=partial(_chunk_top_k, **settings),
        decode=decode_whole,
        bits=partial(_bits_of_counts, **settings),
        contraction_factor=partial(_kept_of_counts, **settings),
        variance_factor=UNKNOWN,
        is_pathwise=True,
        is_shrinking=True,
        is_sparse=True,
        gathers="nothing",
    )
    return _add_value_compressor(values, selection, partial(_num_of_counts, **settings), whole=False)


def _add_value_compressor(
    values: Any, selection: Compressor, count_entries: Callable[[PyTree], int], *, whole: bool
) -> Compressor:
    if values is None:
        return selection
    arguments.instance("values", values, Compressor, "e.g. compressors.four_means()")
    return with_values(selection, check_decodes_alone("values", values), num_kept=count_entries, whole=whole)


def _chunk_top_k(key: Array, message: PyTree, *, k: int, divisor: int) -> PyTree:
    def sparsify_chunks(keys: None, blocks: Array) -> Array:
        del keys
        vectors = blocks.reshape(len(blocks), -1)
        is_kept = jax.vmap(partial(largest, k=min(k, vectors.shape[1])))(jnp.abs(vectors))
        return jnp.where(is_kept, vectors, 0).reshape(blocks.shape)

    del key
    return _engine.kernels.map_tree(
        lambda leaf: chunks.apply(sparsify_chunks, leaf, divisor=divisor) if leaf.size else leaf, message
    )


def _chunk_counts(message: PyTree, k: int, divisor: int) -> list[tuple[int, int, int, int]]:
    """Return the counts from which the bits of `chunk_top_k` follow, for each leaf.

    They are (number of chunks, entries per chunk, entries kept per chunk, bits per
    number).
    """
    return [
        (number, size, min(k, size), 8 * leaf.dtype.itemsize)
        for leaf in jax.tree.leaves(precision.as_sent(message))
        for number, size in (chunks.sizes(leaf, divisor=divisor) if leaf.size else ())
    ]


def _num_of_counts(message: PyTree, *, k: int, divisor: int) -> int:
    """Return the number of entries that `chunk_top_k` sends."""
    return sum(number * num_sent for number, _, num_sent, _ in _chunk_counts(message, k, divisor))


def _bits_of_counts(message: PyTree, *, k: int, divisor: int) -> int:
    """Return the bits that `chunk_top_k` sends: a number and an index for each entry."""
    counts = _chunk_counts(message, k, divisor)
    return sum(number * num_sent * (width + (size - 1).bit_length()) for number, size, num_sent, width in counts)


def _kept_of_counts(message: PyTree, *, k: int, divisor: int) -> float:
    """Return δ of `chunk_top_k`."""
    return min((num_sent / size for _, size, num_sent, _ in _chunk_counts(message, k, divisor)), default=1.0)


@descriptions.part(name="compressors.random_k")
def random_k(fraction: float, *, is_scaled: bool = False, scope: str = "leaf") -> Compressor:
    """Keep k = ⌈fraction · d⌉ entries, chosen uniformly without replacement.

    Args:
        fraction: the fraction of entries to keep, in (0, 1].
        is_scaled: whether to multiply the kept entries by d/k. Unscaled, the
            contraction with δ = k/d holds with equality, but only in expectation.
            Scaled, the compressor is unbiased with ω = d/k - 1, and is not a
            contraction if d >= 2k.
        scope: "leaf", "chunk" or "model", as in `top_k`.

    Bits: k numbers, and one 32-bit seed from which the receiver draws the same indices.

    Source: Stich, Cordonnier, Jaggi, 2018, arXiv 1809.07599 (recalled), Definition 2.1;
    scaled: Wangni et al., arXiv 1710.09854 (recalled).
    """
    fraction = arguments.fraction("fraction", fraction)
    arguments.flag("is_scaled", is_scaled)
    return scoped(
        scope,
        compress=partial(_random_k, fraction=fraction, is_scaled=is_scaled),
        bits=partial(_bits_seeded, fraction=fraction),
        contraction=partial(_scaled_contraction if is_scaled else _kept_fraction, fraction=fraction),
        variance=partial(_scaled_variance, fraction=fraction) if is_scaled else UNKNOWN,
        is_pathwise=False,
        is_shrinking=not is_scaled,
    )._replace(is_sparse=True)


def num_kept(fraction: float, size: int) -> int:
    """Return how many entries a sparsifier keeps: k = ⌈fraction · size⌉, at least 1."""
    return max(1, min(size, math.ceil(fraction * size - 1e-9)))


@any_shape
def _top_k(key: Array, vector: Array, *, fraction: float) -> Array:
    del key
    select = split.largest if split.is_split(vector) else largest
    return jnp.where(select(jnp.abs(vector), num_kept(fraction, vector.size)), vector, 0)


@any_shape
def _random_k(key: Array, vector: Array, *, fraction: float, is_scaled: bool) -> Array:
    num_sent = num_kept(fraction, vector.size)
    select = split.largest if split.is_split(vector) else largest
    is_selected = select(jax.random.uniform(key, vector.shape, jnp.float32), num_sent)
    factor = vector.size / num_sent if is_scaled else 1.0
    return jnp.where(is_selected, vector * jnp.asarray(factor, vector.dtype), 0)


def _kept_fraction(size: int, *, fraction: float) -> float:
    return num_kept(fraction, size) / size


def _scaled_variance(size: int, *, fraction: float) -> float:
    return size / num_kept(fraction, size) - 1.0


def _scaled_contraction(size: int, *, fraction: float) -> float | None:
    return contraction_of_unbiased(_scaled_variance(size, fraction=fraction))


def _bits_indexed(size: int, width: int, *, fraction: float) -> int:
    return num_kept(fraction, size) * (width + (size - 1).bit_length())


def _num_indexed(size: int, width: int, *, fraction: float) -> int:
    del width
    return num_kept(fraction, size)


def _bits_seeded(size: int, width: int, *, fraction: float) -> int:
    return num_kept(fraction, size) * width + 32


# Select exactly the k largest entries of a vector, fast for all sizes.

LONGEST_SORTED = 4096
"""Longest vector whose top k a GPU finds by sorting, and not by radix selection."""
LARGE = 50_000
"""Size above which a CPU uses radix selection, and compresses workers in turn."""


def largest(magnitudes: Array, k: int) -> Array:
    """Return a mask of exactly the k largest entries of a non-negative vector.

    Ties go to the lowest index.

    Args:
        magnitudes: the vector, float[d], >= 0.
        k: the number of entries to select, in [1, d].

    Returns:
        bool[d] with k True entries.
    """
    d = magnitudes.size
    if platforms.is_gpu():  # for k > 16 its top-k is a full sort, which is cheap only for short vectors
        is_top_k_faster = k <= 16 or d <= LONGEST_SORTED
    else:  # above LARGE, both are equally fast at k/d = 0.7 to 1.3 %, depending on the processor
        is_top_k_faster = d <= LARGE or k <= d // 200
    return by_indices(magnitudes, k) if is_top_k_faster else by_digits(magnitudes, k)


def by_indices(magnitudes: Array, k: int) -> Array:
    """Return the mask of `largest`, computed by XLA's top-k."""
    # keep both outputs of top_k: with the values alone, XLA compiles a full sort
    _, indices = lax.top_k(magnitudes, k)
    if k == 1:  # a scatter takes three more kernels
        return indices == lax.iota(indices.dtype, magnitudes.size)
    return jnp.zeros(magnitudes.size, bool).at[indices].set(True)


def by_digits(magnitudes: Array, k: int) -> Array:
    """Return the mask of `largest`, computed by radix selection.

    Entries are compared by the digits of their bit patterns, and then by the digits of
    their indices.

    The passes are a loop, so that all passes read the same numbers from memory.
    Otherwise XLA computes the magnitudes again in each kernel. That is slow for random
    magnitudes, and may round them differently each time.
    """
    size = magnitudes.size
    width = 8 * magnitudes.dtype.itemsize
    bits = lax.bitcast_convert_type(magnitudes, jnp.dtype(f"uint{width}"))
    value_shifts = _digit_shifts(width)
    index_shifts = _digit_shifts((size - 1).bit_length())
    shifts = jnp.asarray(value_shifts + index_shifts, jnp.uint32)

    def next_digit(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        position, wanted, status = carry
        from_end = np.uint32(size - 1) - lax.iota(jnp.uint32, size)
        words = (bits >> shifts[position].astype(bits.dtype)).astype(jnp.uint32), from_end >> shifts[position]
        digits = (jnp.where(position < len(value_shifts), *words) & np.uint32(2**_DIGIT - 1)).astype(jnp.int32)

        is_open = status == _OPEN
        if platforms.is_gpu():  # its loop continues after the selection is complete
            is_open &= wanted > 0
        counts = jnp.zeros(2**_DIGIT, jnp.int32).at[jnp.where(is_open, digits, 2**_DIGIT)].add(1, mode="drop")
        at_least = lax.cumsum(counts, reverse=True)
        digit = jnp.sum(at_least >= wanted, dtype=jnp.int32) - 1
        status = jnp.where(is_open, jnp.sign(digits - digit).astype(jnp.int8), status)
        return position + 1, jnp.where(at_least[digit] == wanted, 0, wanted - at_least[digit] + counts[digit]), status

    # `wanted` of the open entries are still to be chosen; 0 stands for all of them
    start = jnp.int32(0), jnp.asarray(k, jnp.int32), jnp.full(size, _OPEN, jnp.int8)
    if platforms.is_gpu():  # all passes, since the host would wait for the test of each
        status: Array = lax.fori_loop(0, len(shifts), lambda _, carry: next_digit(carry), start)[2]
    else:
        status = lax.while_loop(lambda carry: (carry[1] > 0) & (carry[0] < len(shifts)), next_digit, start)[2]
    return status >= _OPEN


_DIGIT = 11
"""Bits of a digit."""
_OPEN = 0
"""The status of an entry whose digits so far match the k-th largest entry.

The status 1 means kept, and -1 means dropped.
"""


def _digit_shifts(num_bits: int) -> list[int]:
    """Return the lowest bit of each digit of a number, from the highest digit down.

    The last two digits may overlap.
    """
    return [*range(num_bits - _DIGIT, 0, -_DIGIT), 0]
