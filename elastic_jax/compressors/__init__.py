"""Compressors make messages cheaper to send, and state their accuracy and exact size.

A compressor C is a pair of functions. `encode(key, message)` returns the code that is
sent, and `decode(key, code, reference)` reconstructs the message. The receiver knows
the key (shared randomness) and a `reference` with the message's shape.

Norm-based compressors read only the shape of the reference. Distance-based compressors
(`lattice`) also read its values, which must be close to the message; see
`Compressor.nearness`.

These factors describe the accuracy:

- δ, the contraction factor, is the fraction that is *kept*: E‖C(w) - w‖² <= (1 - δ)
  ‖w‖².
- γ = 1 - δ in the elastic consistency paper is the fraction that is lost
  (`residual_fraction`).
- ω is the variance factor of an unbiased compressor: E‖C(w) - w‖² <= ω ‖w‖².
- κ is the norm factor: E‖C(w)‖² <= κ² ‖w‖² (`norm_factor`). It follows from the other
  factors.

All factors are functions of the message, because they depend on the shapes of its
leaves. `bits` is an exact integer formula.

The library's compressors, and your own function in `scoped`, are traced and compiled
once for each leaf shape. Compile time therefore depends mostly on the number of
different shapes. Twelve or more leaves of one shape, with at most 16,384 numbers each,
may be stacked and share a loop. Larger leaves are not copied. A leaf's random numbers
depend only on the key and on the leaf's position in the tree.

A `Compressor` that you construct by hand gets the whole message. If your compressor
draws random numbers for each leaf, let `scoped` apply it instead. With
`jax.random.fold_in(key, place)` in a Python loop, XLA compiles each draw separately.
"""

from __future__ import annotations

import math
from functools import partial

from jax import Array

from elastic_jax import stacked
from elastic_jax._core import arguments, descriptions, platforms
from elastic_jax.base import PyTree
from elastic_jax.compressors.casts import (
    bfloat16 as bfloat16,
    float16 as float16,
)
from elastic_jax.compressors.compressor import (
    GATHERED,
    AllReduce as AllReduce,
    Compressor as Compressor,
    Nearness as Nearness,
    check_decodes_alone,
    constant,
    contracted as contracted,
    decode_whole,
    sizes,
)
from elastic_jax.compressors.entrywise import (
    LARGE,
    chunk_top_k as chunk_top_k,
    four_means as four_means,
    powers_of_two as powers_of_two,
    qsgd as qsgd,
    random_k as random_k,
    scaled_sign as scaled_sign,
    sign_l2 as sign_l2,
    terngrad as terngrad,
    top_k as top_k,
    two_means as two_means,
)
from elastic_jax.compressors.lattice import lattice as lattice
from elastic_jax.compressors.low_rank import (
    power as power,
    power_sgd as power_sgd,
)


def compress(compressor: Compressor, key: Array, message: PyTree) -> PyTree:
    """Return C(message): [...] -> [...]."""
    return compressor.decode(key, compressor.encode(key, message), message)


def compress_rows(compressor: Compressor, keys: Array, messages: PyTree) -> PyTree:
    """Return C(message) for every worker: key[k] and [k, ...] -> [k, ...].

    Except on a GPU, large messages are compressed one after the other, because a
    batched selection does not fit into the cache. On a mesh, each device compresses
    only its own workers' messages, whereas `vmap` of `compress` would gather them.
    """
    if is_identity(compressor):
        return messages
    num_elements = stacked.num_elements(messages) // stacked.num_rows(messages)
    is_split = compressor.gathers != "message"
    in_turn = num_elements > LARGE and not platforms.is_gpu()
    return stacked.map_rows(partial(compress, compressor), keys, messages, in_turn=in_turn, is_split=is_split)


def residual_fraction(compressor: Compressor, message: PyTree) -> float | None:
    """Return γ = 1 - δ, the fraction of ‖message‖² that can be lost.

    The elastic consistency paper describes compressors by this factor.
    """
    contraction = compressor.contraction_factor(message)
    return None if contraction is None else 1.0 - contraction


def norm_factor(compressor: Compressor, message: PyTree) -> float | None:
    """Return the smallest norm factor κ that the declared factors imply, or None.

    κ satisfies E‖C(message)‖² <= κ² ‖message‖². It is 1 if C never increases the norm,
    and √(1 + ω) if C is unbiased. If C is a contraction, the triangle inequality gives
    1 + √γ.
    """
    variance = compressor.variance_factor(message)
    residual = residual_fraction(compressor, message)
    factors = [1.0] if compressor.is_shrinking else []
    if variance is not None:
        factors.append(math.sqrt(1.0 + variance))
    if residual is not None:
        factors.append(1.0 + math.sqrt(residual))
    return min(factors, default=None)


@descriptions.part(name="compressors.identity")
def identity() -> Compressor:
    """Send the message uncompressed: C(w) = w, δ = 1, ω = 0.

    Each element costs one full-precision number.
    """
    return Compressor(
        encode=_encode_identity,
        decode=decode_whole,
        bits=_bits_dense,
        contraction_factor=partial(constant, value=1.0),
        variance_factor=partial(constant, value=0.0),
        is_pathwise=True,
        is_shrinking=True,
        gathers="nothing",
    )


def is_identity(compressor: Compressor) -> bool:
    """Return whether messages are sent unchanged, so they can be summed in transit."""
    return compressor.encode is _encode_identity


def check(compressor: Compressor | None, *, name: str = "compressor", has_reference: bool = False) -> Compressor:
    """Validate a variant's compressor and return it, or the identity for None.

    An error is raised if the compressor is invalid, or if receivers cannot decode its
    messages.

    Args:
        compressor: the value that was passed to the variant.
        name: the name of the argument.
        has_reference: whether receivers have their own parameters close to the message.
            This is true if workers exchange parameters, but not if they send updates.
    """
    if compressor is None:
        return identity()
    checked = arguments.instance(name, compressor, Compressor, "e.g. compressors.top_k(0.01)")
    arguments.one_of(f"{name}.gathers", checked.gathers, GATHERED)
    return checked if has_reference else check_decodes_alone(name, checked)


def _encode_identity(key: Array, message: PyTree) -> PyTree:
    del key
    return message


def _bits_dense(message: PyTree) -> int:
    return sum(size * width for size, width in sizes(message, whole=False))
