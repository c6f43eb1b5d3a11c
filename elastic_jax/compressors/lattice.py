"""A quantiser whose error depends on the distance between message and receiver.

The error does not depend on the norm of the message. The sender holds x and the
receiver holds y. They share a key, which determines a random shift θ of a cubic lattice
with side s:

    s = 2 y_∞/(q - 1)                             for |x - y| <= y_∞; 2 y_∞/(q - 2) if k is rounded at random
    θ ~ U[-s/2, s/2]                              from the shared key
    k = round((x - θ)/s),    c = k mod q          the sender: sends one of q colours for each coordinate
    z = θ + s (c + q round(((y - θ)/s - c)/q))    the receiver: the point of this colour nearest to y

The decoded point z is the sender's point θ + s k if and only if |s k + θ - y| < q s/2.
A sufficient condition is |x - y| <= y_∞.

With rounding to the nearest point, E z = x over the shift, |z - x| <= s/2, and
E(z - x)² = s²/12 = y_∞²/(3 (q - 1)²).

With random rounding, E z = x for every shift, |z - x| < s, and E(z - x)² = s²/6 over
the shift.

If |x - y| > y_∞, then z may be wrong by a multiple of q s. The receiver cannot notice
such an error, but `Nearness.num_failures` can count the errors if both ends are known.

Source: Davies, Gurunathan, Moshrefi, Ashkboos, Alistarh, New Bounds for Distributed
Mean Estimation and Variance Reduction, ICLR 2021, arXiv 2002.09268 (recalled): its
cubic lattice, with the constants derived here.

Departures: the shifts are hashed from the key; see the section on random bits. Each
shift is uniform, but two shifts are not independent. 0 is in the middle of a cell only
for one q, but the results do not show the position of the lattice. The side s is larger
by 16 units of rounding, so that rounding errors at the boundary never lead to a wrong
cell. The receiver does not detect failures. They are counted where both ends are known.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial, reduce
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax import _engine, stacked
from elastic_jax._core import arguments, descriptions, products
from elastic_jax.base import PyTree
from elastic_jax.compressors import split
from elastic_jax.compressors.compressor import UNKNOWN, Compressor, Nearness, wide

Signs: TypeAlias = "tuple[Words, Words] | None"
"""Seeds for the signs of a rotation's blocks, and separately of its last block.

None means that there is no rotation.
"""
Start: TypeAlias = "int | Array"
"""The number of a message's coordinates that precede a leaf.

It is a uint32[] array if several leaves share their compiled code.
"""
ROUNDINGS = ("nearest", "stochastic")
SHIFTS, COINS, SIGNS, LAST_SIGNS = range(4)
"""Uses of the random bits that are derived from the shared key."""
FAILURE = 1e-6
"""The probability δ that the norm bound of a rotated message is too small.

A thousandth of this probability would make s 10 % larger.
"""


@descriptions.part(name="compressors.lattice")
def lattice(
    num_levels: int = 256,
    *,
    distance: float | None = None,
    margin: float = 1.5,
    rounding: str = "nearest",
    is_rotated: bool = False,
) -> Compressor:
    """Round to a shifted lattice, for a receiver that has similar parameters.

    The receiver decodes the message relative to its own parameters. The error depends
    on the distance between the two, so the compressor has neither a contraction factor
    nor a variance factor. Use it as `quantizer=` of variants whose workers exchange
    parameters, not in variants that send updates.

    Bits: ⌈log₂ q⌉ per number, packed into words (see `pack`). If the distance is a
    running maximum, it costs one more number.

    Rounding: numbers are reduced modulo q s before they are divided by s. In float32
    with |x| <= 2¹² q s (2²⁶ in float64), the result is as exact as floats of size q s.
    For larger |x|/s, the guarantees hold up to two units in the last place of x, so
    choose a slightly larger `distance`. Leaves in half precision are rounded once more
    when they are decoded. NaN and infinities cannot be sent. They are decoded as
    numbers near the receiver's values, and count as failures.

    Args:
        num_levels: the number of levels q, in [3, 65536]. A power of two is fastest.
        distance: y_∞ > 0, an upper bound on the `Nearness.norm` of the difference
            between message and receiver. With None, workers keep a running maximum of
            that norm.
        margin: the factor c >= 1 that multiplies a running maximum. With `is_rotated`,
            use 1: the norm already includes a margin, and cells that are 1.5 times as
            large cost much accuracy.
        rounding: "nearest" is unbiased over the shift. "stochastic" is unbiased for
            every shift, but has twice the variance.
        is_rotated: whether to apply a random rotation first (see `rotate`). A rotation
            allows a smaller s if only a few coordinates differ much. All coordinates of
            a message whose norm is at most `distance` are then decoded correctly with
            probability 1 - 10⁻⁶.
    """
    num_levels = arguments.integer("num_levels", num_levels, low=3, high=2**WIDEST)
    return _bound(
        None if distance is None else arguments.positive_real("distance", distance),
        num_levels=num_levels,
        rounding=arguments.one_of("rounding", rounding, ROUNDINGS),
        is_rotated=arguments.flag("is_rotated", is_rotated),
        margin=arguments.real("margin", margin, low=1.0),
        is_running=distance is None,
    )


def side(distance: float | Array, num_levels: int, rounding: str) -> float | Array:
    """Return the side s of a lattice cell for |x - y| <= `distance`: float[].

    Args:
        distance: the bound y_∞.
        num_levels: the number of levels q.
        rounding: "nearest" or "stochastic".
    """
    return distance * (2.0 / (num_levels - (2 if rounding == "stochastic" else 1)))


def _bound(
    distance: float | Array | None,
    *,
    num_levels: int,
    rounding: str,
    is_rotated: bool,
    margin: float,
    is_running: bool,
) -> Compressor:
    """Return the compressor for messages within `distance` of the receiver."""
    settings: dict[str, Any] = {"num_levels": num_levels, "rounding": rounding, "is_rotated": is_rotated}
    return Compressor(
        encode=partial(_encode_lattice, distance=distance, **settings),
        decode=partial(_decode_lattice, distance=distance, **settings),
        bits=partial(_bits, num_levels=num_levels, is_running=is_running),
        contraction_factor=UNKNOWN,
        variance_factor=UNKNOWN,
        is_pathwise=False,
        is_shrinking=False,
        nearness=Nearness(
            norm=partial(_norm, is_rotated=is_rotated),
            within=partial(_bound, margin=margin, is_running=is_running, **settings),
            num_failures=partial(_num_failures, distance=distance, **settings),
            margin=margin,
            is_running=is_running,
        ),
        gathers="message" if is_rotated else "nothing",
    )


def _encode_lattice(
    key: Array, message: PyTree, *, distance: float | Array | None, num_levels: int, rounding: str, is_rotated: bool
) -> PyTree:
    signs = _sign_seeds(key) if is_rotated else None
    shifts = seed(key, SHIFTS)
    coins = seed(key, COINS)
    width = _code_width(num_levels)

    def encode_leaf(start: Start, leaf: Array) -> Array:
        is_packed = is_rotated or not split.is_split(leaf)  # a word would hold codes of several devices
        x = _coordinates(signs, leaf, start) if is_packed else wide(leaf)
        period = _period(distance, x.dtype, num_levels, rounding)
        phases = _phases(x, period) - _shifts(shifts, start, x, num_levels)
        colours = _colours(phases, _rounding_offsets(coins, start, x, rounding), num_levels)
        return pack(colours, width) if is_packed else colours.astype(word(width)[0])

    return jax.tree.unflatten(
        jax.tree.structure(message), _map_with_offsets(encode_leaf, _float_leaves("message", message))
    )


def _decode_lattice(
    key: Array,
    code: PyTree,
    reference: PyTree,
    *,
    distance: float | Array | None,
    num_levels: int,
    rounding: str,
    is_rotated: bool,
) -> PyTree:
    leaves = _float_leaves("reference", reference)
    width = _code_width(num_levels)
    treedef = jax.tree.structure(reference)
    code_shapes = [
        packed(leaf.size, width)
        if is_rotated or not split.is_split(leaf)
        else jax.ShapeDtypeStruct(leaf.shape, word(width)[0])
        for leaf in leaves
    ]
    arguments.like("code", code, jax.tree.unflatten(treedef, code_shapes), "its form")
    signs = _sign_seeds(key) if is_rotated else None
    shifts = seed(key, SHIFTS)

    def decode_leaf(start: Start, leaf: Array, words: Array) -> Array:
        is_packed = is_rotated or not split.is_split(leaf)
        y = _coordinates(signs, leaf, start) if is_packed else wide(leaf)
        period = _period(distance, y.dtype, num_levels, rounding)
        phases = _phases(y, period) - _shifts(shifts, start, y, num_levels)
        colours = unpack(words, width, y.size) if is_packed else words
        points = _points(colours.astype(phases.dtype), num_levels)

        # z - y in (-q s/2, q s/2]: unsigned integers wrap around like the colours
        moves = _as_signed(points - phases).astype(y.dtype) * (period * 2.0 ** -(8 * y.dtype.itemsize))
        if signs is not None:
            moves = rotate_back(moves, signs, start)
        return (wide(leaf.reshape(y.shape)) + moves).astype(leaf.dtype).reshape(leaf.shape)

    return jax.tree.unflatten(treedef, _map_with_offsets(decode_leaf, leaves, jax.tree.leaves(code)))


def _num_failures(
    key: Array,
    message: PyTree,
    decoded: PyTree,
    *,
    distance: float | Array | None,
    num_levels: int,
    rounding: str,
    is_rotated: bool,
) -> Array:
    """Count the decoded entries that are farther than q s/2 from the message.

    Correct entries are within s of the message, and wrong entries are beyond (q - 1) s.
    """
    arguments.like("decoded", decoded, message, "message")
    signs = _sign_seeds(key) if is_rotated else None

    def count_failures(start: Start, leaf: Array, decoded_leaf: Array) -> Array:
        difference = wide(decoded_leaf) - wide(leaf)
        if is_rotated:
            difference = _coordinates(signs, difference, start)
        period = _period(distance, difference.dtype, num_levels, rounding)
        return jnp.sum(~(jnp.abs(difference) <= period / 2), dtype=jnp.int32)  # counts NaN, too

    return sum(
        _map_with_offsets(count_failures, _float_leaves("message", message), jax.tree.leaves(decoded)),
        jnp.zeros((), jnp.int32),
    )


def _norm(difference: PyTree, *, is_rotated: bool) -> Array:
    leaves = _float_leaves("difference", difference)
    size = stacked.num_elements(leaves)
    dtype = _widest_dtype(difference)

    def leaf_norm(leaf: Array) -> Array:
        if is_rotated:
            return largest_rotated(wide(leaf).reshape(-1), num_coordinates=size, failure=FAILURE).astype(dtype)
        return jnp.max(jnp.abs(wide(leaf)), initial=0).astype(dtype)

    return reduce(jnp.maximum, _engine.kernels.map_tree(leaf_norm, leaves), jnp.zeros((), dtype))


def _bits(message: PyTree, *, num_levels: int, is_running: bool) -> int:
    words = [packed(leaf.size, _code_width(num_levels)) for leaf in jax.tree.leaves(message)]
    return 8 * stacked.num_bytes(words) + (8 * _widest_dtype(message).itemsize if is_running else 0)


def _float_leaves(name: str, tree: PyTree) -> list[Array]:
    """Return the leaves, after checking that they are floats."""
    leaves = []
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        arguments.floats(name + jax.tree_util.keystr(path), leaf, jnp.shape(leaf))
        leaves.append(jnp.asarray(leaf))
    return leaves


def _map_with_offsets(function: Callable[..., Array], leaves: list[Array], *others: list[Array]) -> list[Array]:
    """Return `function(start, leaf, *others)` for each leaf.

    `start` is the number of entries before the leaf.
    """
    starts = np.cumsum([0, *(leaf.size for leaf in leaves)]).astype(np.uint32)

    def apply_to_leaf(index: int | Array, *arrays: Array) -> Array:
        return function(int(starts[index]) if isinstance(index, int) else jnp.asarray(starts)[index], *arrays)

    return _engine.kernels.map_leaves(apply_to_leaf, leaves, *others)


def _widest_dtype(tree: PyTree) -> np.dtype:
    """Return the dtype that holds all leaves in the precision used for computing."""
    widths = [max(leaf.dtype.itemsize, 4) for leaf in jax.tree.leaves(tree)]
    return np.dtype(f"float{8 * max(widths, default=4)}")


def _coordinates(signs: Signs, leaf: Array, start: Start) -> Array:
    """Return the numbers that are rounded: the leaf's entries, rotated if requested."""
    vector = wide(leaf.reshape(-1))
    return vector if signs is None else rotate(vector, signs, start)


def _sign_seeds(key: Array) -> tuple[Words, Words]:
    return seed(key, SIGNS), seed(key, LAST_SIGNS)


def _period(distance: float | Array | None, dtype: np.dtype, num_levels: int, rounding: str) -> Array:
    """Return q s, the distance between two points of the same colour."""
    if distance is None:
        raise ValueError(
            "distance = None is a running maximum that workers keep while they exchange parameters; to compress "
            "without them, pass a number > 0: lattice(..., distance=0.1), or compressor.nearness.within(distance)"
        )
    bound = jnp.asarray(distance).astype(dtype)
    return bound * (num_levels * side(1.0, num_levels, rounding) * (1 + 16 * float(jnp.finfo(dtype).eps)))


def _code_width(num_levels: int) -> int:
    return (num_levels - 1).bit_length()


# Steps of encoding and decoding. Numbers modulo q s are unsigned integers of the width w of the floats: 2^w stands for
# q s, so that integer overflow does the reduction.


def _phases(vector: Array, period: Array) -> Array:
    """Return x/(q s) 2^w mod 2^w, up to a constant: float[d] -> uint[d].

    x is reduced by two products, of which the first is exact (Cody and Waite). The
    result is shifted to [1, 2), and its mantissa is the phase. NaN, infinities and
    numbers that are too large have an arbitrary phase.
    """
    float_info = jnp.finfo(vector.dtype)
    width = 8 * vector.dtype.itemsize
    word = np.dtype(f"uint{width}")
    coarse = lax.reduce_precision(period, exponent_bits=float_info.nexp, mantissa_bits=float_info.nmant // 2)
    inverse = jnp.where(period > 0, 1 / jnp.where(period > 0, period, 1), 0)
    quotient = jnp.round(vector * inverse)
    remainder = (vector - quotient * coarse) - quotient * (period - coarse)
    mantissas = lax.bitcast_convert_type(remainder * inverse + 1.5, word)
    return mantissas << word.type(width - float_info.nmant)


def _shifts(words: Words, start: Start, vector: Array, num_levels: int) -> Array:
    """Return θ in [0, s) as a phase."""
    uniform = _random_words(words, start, vector)
    return uniform // uniform.dtype.type(num_levels)


def _rounding_offsets(words: Words, start: Start, vector: Array, rounding: str) -> Array:
    """Return the offset to add before truncation: 1/2, or random per coordinate."""
    if rounding == "stochastic":
        return _random_words(words, start, vector)
    width = 8 * vector.dtype.itemsize
    return jnp.asarray(2 ** (width - 1), np.dtype(f"uint{width}"))


def _random_words(words: Words, start: Start, vector: Array) -> Array:
    """Return a word as wide as each coordinate, whose highest 32 bits are random."""
    bits = _bits_like(words, start, vector)
    return bits if vector.dtype.itemsize == 4 else bits.astype(jnp.uint64) << np.uint64(32)


def _colours(phases: Array, roundings: Array, num_levels: int) -> Array:
    """Return ⌊q phase/2^w + rounding/2^w⌋ mod q: uint[d] -> uint[d].

    The computation uses half words to avoid overflow.
    """
    uint = phases.dtype.type
    width = 8 * phases.dtype.itemsize
    half = uint(width // 2)
    mask = uint(2 ** (width // 2) - 1)
    if num_levels == 2 ** _code_width(num_levels):
        return (phases + (roundings >> uint(_code_width(num_levels)))) >> uint(width - _code_width(num_levels))
    low = ((phases & mask) * uint(num_levels) + (roundings & mask)) >> half
    colours = ((phases >> half) * uint(num_levels) + low + (roundings >> half)) >> half
    return jnp.where(colours == uint(num_levels), uint(0), colours)


def _points(colours: Array, num_levels: int) -> Array:
    """Return c/q 2^w, rounded to the nearest integer: uint[d] -> uint[d]."""
    uint = colours.dtype.type
    width = 8 * colours.dtype.itemsize
    if num_levels == 2 ** _code_width(num_levels):
        return colours << uint(width - _code_width(num_levels))
    quotient, remainder = divmod(2**width, num_levels)
    return colours * uint(quotient) + (colours * uint(remainder) + uint(num_levels // 2)) // uint(num_levels)


def _as_signed(words: Array) -> Array:
    return lax.bitcast_convert_type(words, np.dtype(f"int{8 * words.dtype.itemsize}"))


# Randomised Hadamard rotations, which spread a few large coordinates over all coordinates.
#
#     R = H D,    random D = diag(±1),    H = (±1/√B)^(B × B), Walsh-Hadamard up to the order of its rows
#
# 1. Split the vector into blocks of B coordinates, where B is the largest power of two with B <= 4096 and B <= d.
# 2. Apply R to each block. R is orthogonal, and no coordinate of the result is large: with independent signs,
#    P(|(H D v)_i| > t ‖v‖₂/√B) <= 2 exp(-t²/2) for each coordinate (Hoeffding).
# 3. If B does not divide d, rotate the last B coordinates once more, with other signs. This avoids padding.
#
# To apply H, treat a block as a matrix V [m, n] with m n = B and m, n <= 64. V -> H_n Vᵀ H_m equals H up to the order
# of rows, and needs two products with small matrices instead of twelve passes over memory.
#
# Source: Ailon, Chazelle, The Fast Johnson-Lindenstrauss Transform, 2009 (recalled); for lattices Davies et al.,
# arXiv 2002.09268 (recalled). Departures: the signs are hashed from the key, see `scrambled_bits`. A message is rotated
# block by block.

LARGEST_BLOCK = 4096

Words = tuple[Array, Array]


def block_size(size: int) -> int:
    """Return the block size B of a rotation, for a leaf of `size` numbers.

    B is the largest power of two that is at most 4096 and at most `size`.
    """
    return min(LARGEST_BLOCK, 1 << (size.bit_length() - 1)) if size else 1


def rotate(vector: Array, words: tuple[Words, Words], start: Start) -> Array:
    """Return R v, a randomised Hadamard rotation of a vector: [d] -> [d].

    Args:
        vector: the vector v.
        words: two results of `seed`, one for the signs of the blocks and one for the
            signs of the last block.
        start: the number of the message's coordinates that precede this vector.
    """
    size, block, blocks_end = _block_layout(vector)
    blocks = _hadamard(_flip_signs(vector[:blocks_end], words[0], start), block, is_inverse=False)
    if blocks_end == size:
        return blocks
    mixed = lax.dynamic_update_slice(vector, blocks, (0,))
    last = _hadamard(_flip_signs(mixed[-block:], words[1], start), block, is_inverse=False)
    return lax.dynamic_update_slice(mixed, last, (size - block,))


def rotate_back(vector: Array, words: tuple[Words, Words], start: Start) -> Array:
    """Return R⁻¹ w, which undoes `rotate`: [d] -> [d].

    Args:
        vector: the rotated vector w.
        words: the `words` that were passed to `rotate`.
        start: the `start` that was passed to `rotate`.
    """
    size, block, blocks_end = _block_layout(vector)
    if blocks_end < size:
        last = _flip_signs(_hadamard(vector[-block:], block, is_inverse=True), words[1], start)
        vector = lax.dynamic_update_slice(vector, last, (size - block,))
    blocks = _flip_signs(_hadamard(vector[:blocks_end], block, is_inverse=True), words[0], start)
    return blocks if blocks_end == size else lax.dynamic_update_slice(vector, blocks, (0,))


def largest_rotated(vector: Array, *, num_coordinates: int, failure: float) -> Array:
    """Return a high-probability bound on all rotated coordinates |(R v)_i|: [d] -> [].

    The bound is the maximum over blocks of min(√(2 log(2 N/δ)), √B) ‖v‖₂/√B.

    The first term follows from a union bound over N coordinates, each of which exceeds
    the term with probability at most δ/N. The second term always holds.

    For the block that is rotated last, ‖v‖² is at most the square norm of the last
    whole block plus the square norm of the coordinates after it.

    Args:
        vector: the vector v.
        num_coordinates: N, the number of coordinates of the whole message.
        failure: δ, the probability that any of the N coordinates exceeds the bound.
    """
    size, block, blocks_end = _block_layout(vector)
    if not size:
        return jnp.zeros((), vector.dtype)
    largest = jnp.max(jnp.abs(vector))
    ratios = vector / jnp.where(largest > 0, largest, 1)  # squares neither overflow nor underflow
    squares = ratios * ratios
    lengths_sq = jnp.sum(squares[:blocks_end].reshape(-1, block), axis=1)
    longest_sq = jnp.maximum(jnp.max(lengths_sq), lengths_sq[-1] + jnp.sum(squares[blocks_end:]))
    factor = math.sqrt(min(2 * math.log(2 * num_coordinates / failure), block) / block)
    return factor * jnp.sqrt(longest_sq) * largest


def _block_layout(vector: Array) -> tuple[int, int, int]:
    """Return d, B, and the number of coordinates in whole blocks."""
    block = block_size(vector.size)
    return vector.size, block, vector.size // block * block


def _flip_signs(vector: Array, words: Words, start: Start) -> Array:
    is_minus = scrambled_bits(words, start, vector.size) >> np.uint32(31)
    return jnp.where(is_minus == 0, vector, -vector)


def _hadamard(vector: Array, block: int, *, is_inverse: bool) -> Array:
    """Map V [m, n] to H_n Vᵀ H_m for every block; the inverse exchanges m and n."""
    exponent = block.bit_length() - 1
    sides = (1 << (exponent // 2), 1 << (exponent - exponent // 2))
    m, n = sides[::-1] if is_inverse else sides
    by_rows = products.matmul(vector.reshape(-1, n), _matrix(n, vector.dtype))
    transposed = by_rows.reshape(-1, m, n).swapaxes(1, 2).reshape(-1, m)
    return products.matmul(transposed, _matrix(m, vector.dtype)).reshape(-1)


def _matrix(size: int, dtype: np.dtype) -> Array:
    """Return H with `size` rows, orthogonal and symmetric."""
    from scipy import linalg

    return jnp.asarray(linalg.hadamard(size) / math.sqrt(size), dtype)


# Packing of integers of a few bits into unsigned words.
#
# A code has `width` bits, and a word holds as many complete codes as fit. Widths 1, 2, 4, 8 and 16 waste no bits. For
# any other width, the word of up to 32 bits that wastes least is used, and of equal ones the smallest: five codes of 3
# bits in 16, three codes of 10 bits in 32. Word j of W holds the codes j, j + W, j + 2 W, ..., starting from its lowest
# bits, so that packing reads and writes contiguous slices.

WIDEST = 16
"""Maximum number of bits of a code."""

WORDS = tuple(np.dtype(f"uint{size}") for size in (8, 16, 32))


def word(width: int) -> tuple[np.dtype, int]:
    """Return the dtype of a word, and how many codes of `width` bits it holds."""
    fitting = [(dtype, 8 * dtype.itemsize // width) for dtype in WORDS if 8 * dtype.itemsize >= width]
    return min(fitting, key=lambda fit: (fit[0].itemsize / fit[1], fit[0].itemsize))


def packed(size: int, width: int) -> jax.ShapeDtypeStruct:
    """Return the shape and dtype of `size` packed codes of `width` bits."""
    dtype, codes_per_word = word(width)
    return jax.ShapeDtypeStruct((-(-size // codes_per_word),), dtype)


def pack(codes: Array, width: int) -> Array:
    """Pack codes in [0, 2^width) into words: uint[d] -> uint[W].

    Args:
        codes: unsigned integers of any dtype.
        width: bits per code.
    """
    dtype, codes_per_word = word(width)
    num_words = packed(codes.size, width).shape[0]
    narrow = codes.astype(dtype)
    if codes_per_word == 1 or not codes.size:
        return narrow
    num_whole, num_left = divmod(codes.size, num_words)  # full rows, and codes in the last, partial one
    rows = narrow[: num_whole * num_words].reshape(num_whole, num_words)
    if num_whole == codes_per_word == 2:
        return rows[0] | (rows[1] << dtype.type(width))

    def pack_row(index: Array, words: Array) -> Array:
        return words | (rows[index] << (index.astype(dtype) * dtype.type(width)))

    # XLA does not fuse a loop with the code after it, which would compute each code several times
    words = lax.fori_loop(0, num_whole, pack_row, jnp.zeros(num_words, dtype))
    last_row = narrow[num_whole * num_words :] << dtype.type(num_whole * width % (8 * dtype.itemsize))
    return lax.dynamic_update_slice(words, words[:num_left] | last_row, (0,))


def unpack(words: Array, width: int, size: int) -> Array:
    """Return the codes that `pack` packed: uint[W] -> uint[d], in the words' dtype.

    Args:
        words: the result of `pack`.
        width: bits per code.
        size: d, the number of codes.
    """
    dtype, codes_per_word = word(width)
    mask = dtype.type(2**width - 1)
    if codes_per_word == 1:
        return words
    if codes_per_word == 2:
        return jnp.concatenate([words & mask, words >> dtype.type(width)])[:size]

    def unpack_row(index: Array, rows: Array) -> Array:
        return rows.at[index].set((words >> (index.astype(dtype) * dtype.type(width))) & mask)

    rows = lax.fori_loop(0, codes_per_word, unpack_row, jnp.zeros((codes_per_word, words.size), dtype))
    return rows.reshape(-1)[:size]


# Random bits that sender and receiver both derive from their shared key, with a few operations per coordinate.
#
# Threefry, JAX's generator, takes a hundred operations per number, more than the rest of a quantiser. Here, four rounds
# of a Feistel network turn the key into two words a and b, and the bits of coordinate j of a message are
#
#     h_j = M₂ (m(M₁ j + a) + b) mod 2³²,     m(u) = u ⊕ ⌊u/2¹⁵⌋,     M₁, M₂ odd.
#
# Every map is a bijection, so each h_j is exactly uniform if the key is, which is true for keys from `split` and
# `fold_in`. Two of them are not independent, but tests find no correlation.
# Source of the multipliers and of the scrambling of one word: the hash `lowbias32`, C. Wellons, 2018 (recalled).

FIRST = np.uint32(0x7FEB352D)
SECOND = np.uint32(0x846CA68B)
GOLDEN = 0x9E3779B9
NUM_ROUNDS = 4
_LENGTHS = range(4096, 63, -1)
"""Candidate lengths of the rows in which coordinates are hashed, best first."""


def seed(key: Array, use: int) -> Words:
    """Return the words a, b for one use of a key: key[] -> uint32[], uint32[].

    Different uses get different words.

    Args:
        key: a typed key of any generator. If it has more than two words, all are mixed
            in.
        use: a small integer that identifies what the bits are used for.
    """
    data = jax.random.key_data(key).reshape(-1)
    first = data[0]
    second = data[-1]
    for index in range(1, data.size - 1):
        first, second = second, first + data[index]
    for number in range(NUM_ROUNDS):
        constant = jnp.uint32(GOLDEN * (NUM_ROUNDS * use + number + 1) % 2**32)
        first, second = second, first + _scramble(second + constant)
    return first, second


def bits(words: Words, start: Start, size: int) -> Array:
    """Return the hashes h_j for j = start, ..., start + size - 1: uint32[size].

    The highest bits are the most random.

    Args:
        words: the words a and b from `seed`.
        start: the number of the message's coordinates that precede this part.
        size: the number of coordinates.
    """
    # in rows of equal length, j = first + column and M₁ j + a = (M₁ first + a) + M₁ column, where the second part comes
    # from a table; for a single row, XLA would use 64-bit indices, which takes twice as long
    length = next((candidate for candidate in _LENGTHS if size % candidate == 0), 1)
    firsts = lax.iota(jnp.uint32, size // length) * np.uint32(length) + _counter(start)
    columns = np.arange(length, dtype=np.uint32) * FIRST
    mixed = ((FIRST * firsts + words[0])[:, None] + columns[None]).reshape(-1)
    return _finish_hash(mixed, words)


def _bits_like(words: Words, start: Start, leaf: Array) -> Array:
    """Return `bits` for the coordinates of a vector, or of a split leaf: uint32[...]."""
    if leaf.ndim == 1 and not split.is_split(leaf):
        return bits(words, start, leaf.size)
    return _finish_hash(FIRST * (split.numbers(leaf.shape) + _counter(start)) + words[0], words)


def _counter(start: Start) -> Any:
    return start if isinstance(start, Array) else np.uint32(start % 2**32)


def _finish_hash(mixed: Array, words: Words) -> Array:
    mixed = mixed ^ (mixed >> np.uint32(15))
    return SECOND * (mixed + words[1])


def scrambled_bits(words: Words, start: Start, size: int) -> Array:
    """Return `bits` hashed once more, for uses that need practically independent bits.

    This costs three times as much as `bits`.
    """
    return _scramble(bits(words, start, size) + words[1])


def _scramble(word: Array) -> Array:
    word = (word ^ (word >> np.uint32(16))) * FIRST
    word = (word ^ (word >> np.uint32(15))) * SECOND
    return word ^ (word >> np.uint32(16))
