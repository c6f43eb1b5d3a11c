"""Provide random keys that are several times as fast on a CPU as JAX's own keys.

They give the same numbers, bit for bit. JAX's generator is Threefry-2x32 (Salmon,
Moraes, Dror, Shaw, Parallel Random Numbers: As Easy as 1, 2, 3, SC 2011). On a CPU, JAX
runs its twenty rounds as a loop, which the compiler neither fuses nor vectorises. So a
small draw costs tens of microseconds, and so does folding data into many keys. Here the
rounds are unrolled, as JAX itself does on accelerators, so that a draw is one fused
kernel.

Gain: 3 times, for a step of `parameter_server_sgd` with 170 parameters and batches of
4.
"""

import math
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import layouts
from elastic_jax._engine.jax_internals import define_prng_impl

KEY_PARITY = np.uint32(0x1BD11BDA)
ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
DTYPES = {8: jnp.uint8, 16: jnp.uint16, 32: jnp.uint32, 64: jnp.uint64}


@jax.jit  # so that the rounds are traced and lowered once for all draws of one shape
def _threefry(key: Array, high: Array, low: Array) -> tuple[Array, Array]:
    """Apply the 20 rounds of Threefry-2x32.

    A key uint32[2] and the counters uint32[...] give two arrays uint32[...].
    """
    schedule = (key[0], key[1], key[0] ^ key[1] ^ KEY_PARITY)
    first = high + schedule[0]
    second = low + schedule[1]
    for group in range(5):
        for rotation in ROTATIONS[group % 2]:
            # `lax` functions trace these hundred operations in half the time of `+`, `<<`, `|` and `^`
            first = lax.add(first, second)
            left = lax.shift_left(second, np.uint32(rotation))
            right = lax.shift_right_logical(second, np.uint32(32 - rotation))
            second = lax.bitwise_xor(first, lax.bitwise_or(left, right))
        first = first + schedule[(group + 1) % 3]
        second = second + schedule[(group + 2) % 3] + np.uint32(group + 1)
    return first, second


def _hash_counters(key: Array, shape: tuple[int, ...]) -> tuple[Array, Array]:
    """Apply Threefry to 0, 1, 2, ... in the order of the entries of `shape`."""
    is_split = layouts.devices_per_worker(layouts.mesh_of(key)) > 1
    low = layouts.flat_indices(shape) if is_split else lax.iota(jnp.uint32, math.prod(shape)).reshape(shape)
    return _threefry(key, jnp.zeros_like(low), low)


def _seed(seed: Array) -> Array:
    return jax.random.key_data(jax.random.key(seed, impl="threefry2x32"))


def _split(key: Array, shape: tuple[int, ...]) -> Array:
    return jnp.stack(_hash_counters(key, shape), axis=-1)


@partial(jax.jit, inline=True)  # outside of a program, it compiles one instead of three
def _fold_in(key: Array, data: int) -> Array:
    low = jnp.asarray(data, jnp.uint32)
    return jnp.stack(_threefry(key, jnp.zeros_like(low), low))


def _fold_in_apart(key: Array, data: int) -> Array:
    # Without the barrier, XLA repeats this computation in the kernel of each draw, which takes long to compile.
    return lax.optimization_barrier(_fold_in(key, data))


def _random_bits(key: Array, bit_width: int, shape: tuple[int, ...]) -> Array:
    if math.prod(shape) >= 2**32:
        raise ValueError(f"shape = {shape} has {math.prod(shape)} entries; one draw has at most 2^32 - 1")
    high, low = _hash_counters(key, shape)
    if bit_width == 64:
        return (high.astype(jnp.uint64) << np.uint64(32)) | low.astype(jnp.uint64)
    return (high ^ low).astype(DTYPES[bit_width])


_define = partial(define_prng_impl, key_shape=(2,), seed=_seed, split=_split, random_bits=_random_bits)
UNROLLED = _define(fold_in=_fold_in, name="unrolled_threefry2x32", tag="ufry")
"""Threefry-2x32 with its rounds written out."""
UNROLLED_FOR_INIT = _define(fold_in=_fold_in_apart, name="unrolled_threefry2x32_for_init", tag="ifry")
"""The same, for a program that draws each array once."""
