"""A random number generator that compiles in half the time of JAX's own.

It is meant for small programs that run once, such as the laws and the proofs. Keys have
32 bits, which is enough for one check. For training, use JAX's own generator.
"""

from __future__ import annotations

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp

from elastic_jax import _engine
from elastic_jax._core.tracing import usual_keys
from elastic_jax._engine.jax_internals import define_prng_impl


def quick_key(seed: Any) -> jax.Array:
    """Return `jax.random.key(seed)` for the quick generator.

    The key is for JAX's own generator if the code under test needs that generator.
    """
    is_usual = usual_keys.value or not _engine.is_available("fast keys")
    return jax.random.key(seed, impl="threefry2x32" if is_usual else quick_keys())


@functools.cache
def quick_keys() -> Any:
    """Return the quick generator, which hashes counters.

    This is random enough for checks, and compiles in half the time.
    """
    return define_prng_impl(
        key_shape=(1,),
        seed=_seed,
        split=_split,
        random_bits=_bits,
        fold_in=_fold_in,
        name="quick",
        tag="quick",
    )


# JAX traces these functions again for every use of a key, unless they are jitted.
_traced_once = functools.partial(jax.jit, inline=True)


@_traced_once
def _seed(seed: Any) -> Any:
    return _mix(jnp.asarray(seed).astype(jnp.uint32) + jnp.uint32(12345))[None]


@functools.partial(_traced_once, static_argnums=1)
def _split(key: Any, shape: tuple[int, ...]) -> Any:
    counts = jnp.arange(math.prod(shape), dtype=jnp.uint32)
    return _mix(_mix(key + jnp.uint32(0x9E3779B9)) + counts).reshape(*shape, 1)


@functools.partial(_traced_once, static_argnums=(1, 2))
def _bits(key: Any, width: int, shape: tuple[int, ...]) -> Any:
    counts = jnp.arange(math.prod(shape), dtype=jnp.uint32)
    bits = _mix(_mix(key ^ jnp.uint32(0x85EBCA6B)) + counts).reshape(shape)
    if width == 64:
        return (bits.astype(jnp.uint64) << jnp.uint64(32)) | _mix(bits + jnp.uint32(77)).astype(jnp.uint64)
    return bits.astype(f"uint{width}")


@_traced_once
def _fold_in(key: Any, number: Any) -> Any:
    return _mix(_mix(key) + number.astype(jnp.uint32))


def _mix(bits: Any) -> Any:
    """Apply a bijection of 32 bits in which every output bit depends on all input bits."""
    bits = (bits ^ (bits >> jnp.uint32(16))) * jnp.uint32(0x21F0AAAD)
    bits = (bits ^ (bits >> jnp.uint32(15))) * jnp.uint32(0x735A2D97)
    return bits ^ (bits >> jnp.uint32(15))
