"""Compressors that cast messages to half precision.

This module also has the ring all-reduce that sums such messages in half precision.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import descriptions
from elastic_jax.base import PyTree
from elastic_jax.compressors import split
from elastic_jax.compressors.compressor import UNKNOWN, AllReduce, Compressor, constant, decode_whole, sizes


@descriptions.part(name="compressors.float16")
def float16() -> Compressor:
    """Round every entry to the nearest float16, like PyTorch's `fp16_compress_hook`.

    An entry of magnitude at least 2^-14 changes by at most 2^-11 of that magnitude.
    Entries below 3e-8 become 0, and entries from 65,520 on become infinite, so the
    compressor is not a contraction. It is biased.

    Bits: 16 per entry.

    In `data_parallel_sgd`, each worker divides its rounded gradient by n, and a ring
    all-reduce sums the quotients in float16. The result depends on the order of
    summation. It equals gloo's result if the model is so small that its gradients are
    one bucket, and the leaves are in the order of `model.parameters()`. Otherwise the
    last bits of the mean can differ.

    Source: `ddp_comm_hooks.default_hooks` of PyTorch 2.13 (read).
    """
    return _cast_compressor("float16", UNKNOWN)


@descriptions.part(name="compressors.bfloat16")
def bfloat16() -> Compressor:
    """Round every entry to the nearest bfloat16, like PyTorch's `bf16_compress_hook`.

    An entry changes by at most 2^-8 of its magnitude, so δ = 1 - 2^-16 within the
    normal range of float32. The compressor is biased.

    Bits: 16 per entry.

    `data_parallel_sgd` sums the messages in bfloat16, as described for `float16`.
    Unlike `float16`, this compressor was not run against PyTorch, which refuses the
    hook on gloo.

    Source: `ddp_comm_hooks.default_hooks` of PyTorch 2.13 (read).
    """
    return _cast_compressor("bfloat16", partial(constant, value=1.0 - 2.0**-16))


def _cast_compressor(dtype: str, contraction_factor: Any) -> Compressor:
    return Compressor(
        encode=partial(_encode_cast, dtype=dtype),
        decode=decode_whole,
        bits=_bits_half,
        contraction_factor=contraction_factor,
        variance_factor=UNKNOWN,
        is_pathwise=True,
        is_shrinking=False,
        all_reduce=AllReduce(_no_factors, partial(_mean, dtype=dtype)),
        gathers="nothing",
    )


def _round_to(leaf: Array, dtype: str) -> Array:
    """Cast via float32, as PyTorch does.

    Without the barriers, XLA may skip a cast that is undone later.
    """
    single = lax.optimization_barrier(leaf.astype(jnp.float32)) if leaf.dtype == jnp.float64 else leaf
    return lax.optimization_barrier(single.astype(dtype))


def _encode_cast(key: Array | None, message: PyTree, *, dtype: str) -> PyTree:
    del key
    return jax.tree.map(lambda leaf: _round_to(leaf, dtype).astype(leaf.dtype), message)


def _bits_half(message: PyTree) -> int:
    return 16 * sum(size for size, _ in sizes(message, whole=False))


def _no_factors(key: Array, params: PyTree) -> tuple[Array, ...]:
    del key, params
    return ()


def _mean(rows: PyTree, factors: tuple[Array, ...], num_steps: Array, *, dtype: str) -> tuple[PyTree, PyTree, Any]:
    """Average the workers' rows by a ring all-reduce in half precision.

    See `AllReduce.mean` for the arguments and results.
    """
    leaves, treedef = jax.tree.flatten(rows)
    n = len(leaves[0])
    shares = [_round_to(_round_to(leaf, dtype).astype(jnp.float32) / n, dtype) for leaf in leaves]

    # after its first step, DDP arranges the bucket in the order in which the gradients were ready
    if split.has_groups(rows):
        ends = lax.cond(num_steps == 0, lambda: _ring_ends(shares), lambda: _ring_ends(shares[::-1])[::-1])
        trees = (jax.tree.unflatten(treedef, flat) for flat in (shares, ends))  # flax's boxes tell the layout
        sums = jax.tree.leaves(split.over_workers(_sum_in_order, *trees))
    else:
        sums = lax.cond(num_steps == 0, lambda: _sum_as_bucket(shares), lambda: _sum_as_bucket(shares[::-1])[::-1])
    mean = [total.astype(leaf.dtype) for total, leaf in zip(sums, leaves, strict=True)]
    return jax.tree.unflatten(treedef, mean), _encode_cast(None, rows, dtype=dtype), factors


def _sum_as_bucket(leaves: list[Array]) -> list[Array]:
    """Sum leaves [n, ...] over the workers, as if they were sent as one vector."""
    total = _ring_sum(jnp.concatenate([leaf.reshape(len(leaf), leaf[0].size) for leaf in leaves], axis=1))
    parts = jnp.split(total, np.cumsum([leaf[0].size for leaf in leaves])[:-1])
    return [part.reshape(leaf.shape[1:]) for part, leaf in zip(parts, leaves, strict=True)]


def _ring_sum(rows: Array) -> Array:
    """Return Σ_i rows[i] in the order of a ring all-reduce: [n, d] -> [d].

    Chunk c travels down the ring from worker c - 1 to worker c, and each worker adds
    its own chunk.
    """
    n, size = rows.shape
    length = _chunk_length(size, n)
    chunks = jnp.pad(rows, ((0, 0), (0, n * length - size))).reshape(n, n, length)

    def local_chunks(hop: Array | int) -> Array:
        return jax.vmap(lambda row, chunk: row[chunk])(chunks, (jnp.arange(n, dtype=jnp.int32) + hop) % n)

    sums: Array = lax.fori_loop(
        jnp.int32(2),
        jnp.int32(n + 1),
        lambda hop, sums: jnp.roll(sums, -1, axis=0) + local_chunks(hop),
        local_chunks(1),
    )
    return sums.reshape(-1)[:size]


def _chunk_length(size: int, n: int) -> int:
    return 2 * -(-size // (2 * n))  # gloo cuts a chunk into two equal segments


# The same sums on a mesh, where leaves cannot be joined into one vector without gathering them.


def _ring_ends(leaves: list[Array]) -> list[Array]:
    """Return the chunk c of every entry, for leaves [n, ...] sent as one vector.

    The results are int32[...].
    """
    starts = np.cumsum([0, *(leaf[0].size for leaf in leaves)]).tolist()
    length = _chunk_length(starts[-1], len(leaves[0]))
    ends = []
    for leaf, start in zip(leaves, starts, strict=False):
        chunk = jnp.full(leaf.shape[1:], start // length, jnp.int32)
        for border in range(length - start % length, leaf[0].size, length):
            chunk += (split.numbers(chunk.shape) >= np.uint32(border)).astype(jnp.int32)
        ends.append(chunk)
    return ends


def _sum_in_order(local_rows: Array, ends: Array) -> Array:
    """Add up this device's part of the entries, each from worker c - 1 down to c."""
    rows = split.parts(local_rows)
    ends = split.own_part(ends)

    def addend(hop: Array | int) -> Array:
        return jnp.take_along_axis(rows, (ends[None] - hop) % len(rows), axis=0)[0]

    return lax.fori_loop(jnp.int32(2), jnp.int32(len(rows) + 1), lambda hop, part: part + addend(hop), addend(1))
