"""PRNG keys that draw the same numbers as `quick_keys`, and carry a mark that all derived keys inherit.

The mark 0 changes nothing. The mark of a *mode* makes many random numbers extreme, so
that events with a probability of 10⁻³ or 10⁻⁹ become common. A mode knows nothing about
delays, drops or crashes: it changes the random bits that all distributions are computed
from. Any bit pattern is possible, so the ordinary generator could also have produced
every result.

A mode is a combination of:

    side        uniform numbers are near 0, near 1, or near either
    rate        1/2, all, 1/8 or 1/32 of the numbers are extreme
    depth       they are as near as their dtype allows, or at any order of magnitude from there to 1/2
    grouping    the choice is made for each number, for each position of an array (such as a worker) in all draws, or
                for each draw as a whole

The extreme numbers of one draw are distinct, because ties have probability 0 in theory.
At most one of them is therefore exactly 0. One key in 32 stays ordinary in every mode,
so that rejection loops terminate.

Keys of a second type are marked with the number of an outcome, which `outcomes` reads. They draw ordinary numbers.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._engine.jax_internals import define_prng_impl
from elastic_jax.laws.quick_keys import quick_key, quick_keys

NUM_MODES = 3 * 4 * 2 * 3
"""Number of combinations of side, rate, depth and grouping. The side varies fastest."""
_SHIFT = 24
"""A mark stores 1 + its mode number above this many bits. The lower bits hold an arbitrary number."""
_RATES = np.array([16, 32, 4, 1], np.uint32)
"""Fraction of the numbers that are extreme, in units of 1/32."""
_SPARE = {8: 0, 16: 6, 32: 9, 64: 12}
"""{bits of a draw: the number of its lowest bits that a uniform number does not use}."""


def marked(keys: Array, marks: Any, *, are_numbered: bool = False) -> Array:
    """Attach marks, uint32[...], to keys of `quick_keys`, key[...].

    A mark is 0 or a `mode`. With `are_numbered` it may also be 1 + the number of an outcome, below 2^24.
    """
    return jax.random.wrap_key_data(_attach_marks(jax.random.key_data(keys), marks), impl=_prng_impl(are_numbered))


def mode(number: Array) -> Array:
    """Return the mark of mode `number` mod `NUM_MODES`.

    `number` is int64[] >= 0. Larger numbers with the same mode make other array
    positions extreme.
    """
    return (((number % NUM_MODES + 1) << _SHIFT) | (number % (1 << _SHIFT))).astype(jnp.uint32)


def is_numbered(dtype: Any) -> bool:
    """Return whether `dtype` is the key type that can carry an outcome number."""
    return str(dtype) == "key<numbered>"


def outcome(keys: Array) -> Array:
    """Return the outcome number that at least some of the keys carry: key[...] -> int64[]."""
    return jnp.max(_outcome_marks(keys)).astype(jnp.int64) - 1


def identities(keys: Array, shape: tuple[int, ...]) -> Array:
    """Return an id for each number that the keys draw: key[...] -> int64[..., *shape].

    The id is 1 + the first 32 bits of the number, so it does not depend on where or
    with what shape a key is used. It is 0 for keys without an outcome number.
    """
    words = jax.random.key_data(keys).reshape(-1, 2)
    bits = jax.vmap(lambda key: jax.random.bits(_unmarked_key(key), shape, jnp.uint32))(words).reshape(
        (*keys.shape, *shape)
    )
    return jnp.where(_outcome_marks(keys).reshape(keys.shape + (1,) * len(shape)) > 0, bits.astype(jnp.int64) + 1, 0)


def _outcome_marks(keys: Array) -> Array:
    """Return 1 + the number of the outcome of each key, or 0."""
    words = jax.random.key_data(keys)
    marks = words[..., 0] ^ words[..., 1]
    return jnp.where(marks >> _SHIFT == 0, marks, 0)


@functools.cache
def _prng_impl(are_numbered: bool) -> Any:
    name = "numbered" if are_numbered else "marked"
    return define_prng_impl(
        key_shape=(2,), seed=_seed, split=_split, random_bits=_bits, fold_in=_fold_in, name=name, tag=name
    )


def _attach_marks(words: Array, marks: Any) -> Array:
    """Append a second word that encodes the mark: uint32[..., 1] -> [..., 2].

    Without a mark both words are equal, so the last word also matches `quick_keys`.
    """
    return jnp.concatenate([words, words ^ jnp.asarray(marks, jnp.uint32)[..., None]], axis=-1)


def _unmarked_key(key: Array) -> Array:
    return jax.random.wrap_key_data(key[:1], impl=quick_keys())


# JAX traces these functions again for every use of a key, unless they are jitted.
_traced_once = functools.partial(jax.jit, inline=True)


def _seed(seed: Array) -> Array:
    return _attach_marks(jax.random.key_data(quick_key(seed)), 0)


@functools.partial(_traced_once, static_argnums=1)
def _split(key: Array, shape: tuple[int, ...]) -> Array:
    return _attach_marks(jax.random.key_data(jax.random.split(_unmarked_key(key), shape)), key[0] ^ key[1])


@_traced_once
def _fold_in(key: Array, number: Array) -> Array:
    return _attach_marks(jax.random.key_data(jax.random.fold_in(_unmarked_key(key), number)), key[0] ^ key[1])


@functools.partial(_traced_once, static_argnums=(1, 2))
def _bits(key: Array, width: int, shape: tuple[int, ...]) -> Array:
    size = math.prod(shape)
    mark = key[0] ^ key[1]
    ordinary = jax.random.bits(_unmarked_key(key), (size,), f"uint{width}")
    if not size:
        return ordinary.reshape(shape)
    mode_index = (mark >> _SHIFT) - 1
    indices = lax.iota(jnp.uint32, size)
    side = mode_index % 3
    rate = mode_index // 3 % 4
    is_graded = mode_index // 12 % 2 == 1
    grouping = mode_index // 24

    key_hash = jax.random.bits(_unmarked_key(~key), (), jnp.uint32)
    choices = jax.random.bits(_unmarked_key(jnp.where(grouping == 1, mark, key_hash)[None]), (size,), jnp.uint32)
    choice = jnp.where(grouping == 2, choices[0], choices)
    is_extreme = (mark >> _SHIFT > 0) & (key_hash >> 27 > 0) & (choice % 32 < jnp.asarray(_RATES)[rate])
    is_high = jnp.where(side == 2, choice >> 31, side) == 1

    dtype = ordinary.dtype
    spare = _SPARE[width]
    ranks = ((indices + key_hash % size) % size).astype(dtype)
    min_shift = min(spare + size.bit_length(), width - 1)  # with this shift, the product below does not overflow
    shifts = (min_shift + (choice >> 8) % (width - min_shift)).astype(dtype)
    low = (ranks + jnp.where(is_graded, ordinary >> shifts, 0) * np.array(size).astype(dtype)) << spare
    low |= jnp.where(is_graded, ordinary & ((1 << spare) - 1), 0)  # `randint` takes a remainder, which these decide
    return jnp.where(is_extreme, jnp.where(is_high, ~low, low), ordinary).reshape(shape)
