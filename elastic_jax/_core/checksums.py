"""Compute the CRC-32 of an array that may be split over devices, without gathering it.

The checksum is over the array's bytes in row-major order. CRC-32 is linear: crc(A
B) = shift(crc(A), len(B)) xor crc(B), as in zlib's `crc32_combine`. So every run of
bytes that is contiguous in the whole array contributes a separate term, and each
process computes the terms for its own pieces.
"""

import functools
import math
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from elastic_jax._core import arrays
from elastic_jax._engine.jax_internals import process_allgather


def is_split(leaf: Any) -> bool:
    """Return whether this process has only a part of an array."""
    return isinstance(leaf, jax.Array) and not (leaf.is_fully_addressable or leaf.is_fully_replicated)


def checksum_copies(leaf: Any) -> list[str]:
    """Return the dtype, shape and CRC-32 of each replica of an array.

    If the array `is_split`, all processes must call this function. Only such an array
    has several results, because processes that hold the same piece may have different
    numbers in it.
    """
    if arrays.is_key_array(leaf):
        return [f"{leaf.dtype} {text}" for text in checksum_copies(jax.random.key_data(leaf))]
    leaf = leaf if isinstance(leaf, jax.Array) else np.asarray(leaf)
    sums = _zero_sums(leaf)
    for copies, corner, piece in _local_pieces(leaf):
        sums[copies] ^= _crc_term(piece, corner, leaf.shape)
    return [f"{leaf.dtype}{list(leaf.shape)} crc32 {crc:08x}" for crc in _combine_across_processes(leaf, sums).tolist()]


def checksum_rows(leaf: Any, axis: int) -> list[list[str]]:
    """Return the CRC-32 of every slice along `axis`, for each replica.

    The replicas are the same as in `checksum_copies`.
    """
    leaf = jax.random.key_data(leaf) if arrays.is_key_array(leaf) else leaf
    sums = _zero_sums(leaf, leaf.shape[axis])
    shape = np.delete(leaf.shape, axis).tolist()
    for copies, corner, piece in _local_pieces(leaf):
        for number, row in enumerate(np.moveaxis(piece, axis, 0), corner[axis]):
            sums[copies, number] ^= _crc_term(row, np.delete(corner, axis).tolist(), shape)
    return [[f"{crc:08x}" for crc in copy] for copy in _combine_across_processes(leaf, sums).tolist()]


def _zero_sums(leaf: Any, *more: int) -> np.ndarray:
    """Return zeros uint32[copies, *more]."""
    num_copies = 1 + max(shard.replica_id for shard in leaf.global_shards) if is_split(leaf) else 1
    return np.zeros((num_copies, *more), np.uint32)


def _combine_across_processes(leaf: Any, sums: np.ndarray) -> np.ndarray:
    """Add up the terms of all processes."""
    return np.bitwise_xor.reduce(np.asarray(process_allgather(sums)), axis=0) if is_split(leaf) else sums


def _local_pieces(leaf: Any) -> Iterator[tuple[list[int], tuple[int, ...], np.ndarray]]:
    """Yield (replicas, first index, values) for each distinct piece in this process."""
    if not isinstance(leaf, jax.Array):
        yield [0], (0,) * leaf.ndim, leaf
        return
    shards_by_corner: dict[tuple[int, ...], list[Any]] = {}
    for shard in leaf.addressable_shards:
        shards_by_corner.setdefault(tuple(part.start or 0 for part in shard.index), []).append(shard)
    for corner, shards in shards_by_corner.items():
        # An array of an accelerator keeps its copy on the host once it was read, so read another view of its memory.
        data = shards[0].data
        view = jax.make_array_from_single_device_arrays(data.shape, data.sharding, [data])
        yield [shard.replica_id for shard in shards] if is_split(leaf) else [0], corner, np.asarray(view)


def _crc_term(piece: np.ndarray, corner: Sequence[int], shape: Sequence[int]) -> np.uint32:
    """Return the term that a piece at index `corner` adds to the whole array's CRC-32."""
    content = np.ascontiguousarray(piece).reshape(-1).view(np.uint8)
    if piece.size in (0, math.prod(shape)):
        return np.uint32(zlib.crc32(content.data))

    # the checksum of each run of bytes that is contiguous in the whole array
    last_cut = max(axis for axis, size in enumerate(shape) if piece.shape[axis] < size)
    runs = content.reshape(math.prod(piece.shape[:last_cut]), -1)
    terms = np.fromiter((zlib.crc32(run.data) for run in runs), np.uint32, len(runs))

    # shift each by the number of bytes that follow it
    indices = [*np.indices(piece.shape[:last_cut], sparse=True), *[0] * (len(shape) - last_cut)]
    begins = np.ravel_multi_index([index + first for index, first in zip(indices, corner, strict=True)], shape)
    num_after = (math.prod(shape) - np.ravel(begins)) * piece.itemsize - runs.shape[1]
    for power in range(int(num_after.max()).bit_length()):
        terms = np.where(num_after >> power & 1, _shift(terms, power), terms)
    return np.uint32(np.bitwise_xor.reduce(terms))


def _shift(sums: np.ndarray, power: int) -> np.ndarray:
    """Return shift(sums, 2^power) of uint32[...]."""
    first, second, third, fourth = _shift_table(power)
    return first[sums & 255] ^ second[sums >> 8 & 255] ^ third[sums >> 16 & 255] ^ fourth[sums >> 24]


@functools.cache
def _shift_table(power: int) -> np.ndarray:
    """Return shift(value, 2^power) for each value of a sum's 4 bytes: uint32[4, 256]."""
    if power:
        return _shift(_shift_table(power - 1), power - 1)
    values = [[zlib.crc32(b"\0", value << 8 * byte) for value in range(256)] for byte in range(4)]
    return np.array(values, np.uint32) ^ np.uint32(zlib.crc32(b"\0"))
