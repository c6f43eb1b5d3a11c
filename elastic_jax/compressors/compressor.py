"""The `Compressor` type, and helpers that build compressors."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
from jax import Array
from jax.flatten_util import ravel_pytree

from elastic_jax import _engine, stacked
from elastic_jax._core import arguments, descriptions, precision
from elastic_jax._core.descriptions import as_text
from elastic_jax._core.products import wide as wide
from elastic_jax.base import PyTree
from elastic_jax.compressors import chunks, split


class Nearness(NamedTuple):
    """How close a receiver's parameters must be to the message for decoding to work.

    Only a compressor whose receiver decodes relative to its own parameters has this
    requirement.
    """

    norm: Callable[[PyTree], Array]
    """`norm(difference [...]) -> float[]`: the measure of distance.

    It is an upper bound on the largest rounded entry of message - reference. With a
    rotation, the bound can fail with the probability that the constructor documents.
    The `distance` of `within` is compared with this norm.
    """
    within: Callable[[Array], Compressor]
    """`within(distance float[])`: the same compressor with a fixed distance.

    The result is for messages whose difference from the reference has a `norm` of at
    most `distance`.
    """
    num_failures: Callable[[Array, PyTree, PyTree], Array]
    """`num_failures(key, message [...], decoded [...]) -> int32[]`: decoding errors.

    It counts the entries that were decoded into the wrong cell. The compressor must
    have a fixed distance.
    """
    margin: float
    """The factor c >= 1 that multiplies a running maximum of distances before use."""
    is_running: bool
    """True if no distance was given.

    Workers then keep a running maximum of the distances that they measure.
    """


class AllReduce(NamedTuple):
    """How to average compressed messages that can be summed in transit."""

    init: Callable[[Array, PyTree], tuple[Array, ...]]
    """`init(key, params [...]) -> factors`: the initial factors.

    Factors are arrays that all workers share and keep from one step to the next.
    """
    mean: Callable[[PyTree, tuple[Array, ...], Array], tuple[PyTree, PyTree, tuple[Array, ...]]]
    """`mean(rows [n, ...], factors, num_steps)`: the all-reduce itself.

    It returns the mean [...], the part of the rows that is sent [n, ...], and the new
    factors.
    """
    has_factors: bool = False
    """True for PowerSGD, which needs two all-reduces, one after the other."""


class Compressor(NamedTuple):
    """A compressor, created e.g. by `compressors.top_k(0.01)`."""

    encode: Callable[[Array, PyTree], PyTree]
    """`encode(key, message [...]) -> code`."""
    decode: Callable[[Array, PyTree, PyTree], PyTree]
    """`decode(key, code, reference [...]) -> message [...]`."""
    bits: Callable[[PyTree], int]
    """`bits(message) -> int`: the size of the code in bits."""
    contraction_factor: Callable[[PyTree], float | None]
    """`contraction_factor(message) -> δ` in (0, 1]; None if C is not a contraction."""
    variance_factor: Callable[[PyTree], float | None]
    """`variance_factor(message) -> ω >= 0`; None if the compressor is biased."""
    is_pathwise: bool
    """True if the contraction holds for every key; False if only in expectation."""
    is_shrinking: bool
    """True if compression never increases the norm: E‖C(w)‖² <= ‖w‖² for all w."""
    nearness: Nearness | None = None
    """How close the reference must be; None if only its shape is used."""
    is_sparse: bool = False
    """True if only some entries are sent, and the others are decoded as 0."""
    all_reduce: AllReduce | None = None
    """How `data_parallel_sgd` averages the messages.

    With None, each message is compressed separately, and all messages are gathered.
    """
    gathers: str = "message"
    """The part of a message that a device must hold whole if devices share a worker.

    The result does not depend on this setting.

    - "message": `encode` and `decode` get the whole message.
    - "nothing": they get split leaves. This is correct if they keep the leaves' shapes,
      and use only entrywise operations and reductions.
    - "leaves": for `scoped`, which gathers the leaves one by one.

    The library's compressors gather nothing, except with `scope="model"` and
    `lattice(is_rotated=True)`. With `values=`, each device holds all the numbers that
    its worker sends. `run.run` warns if a compressor gathers more than 50,000 numbers.
    To avoid that with your own function, build it with `scoped("chunk", ...)`.

    In a variant, call `compress_rows`: under a `vmap` of `compress`, XLA may gather the
    messages of all workers.
    """


GATHERED = ("message", "leaves", "nothing")


def check_decodes_alone(name: str, compressor: Compressor) -> Compressor:
    """Return `compressor` if receivers can decode without their own parameters.

    Otherwise, raise a `ValueError`.

    Args:
        name: the name of the argument.
        compressor: the value of the argument.
    """
    if compressor.nearness is not None:
        raise ValueError(
            f"{name} = {as_text(compressor)} needs the receiver's parameters to decode; use one that does not, "
            "e.g. compressors.top_k(0.01), or pass it as quantizer= to a variant whose workers exchange parameters"
        )
    return compressor


# Apply a compressor of vectors to a pytree: to each leaf, to chunks of it, or to the whole model as one vector.

SCOPES = ("leaf", "chunk", "model")
Function = TypeVar("Function", bound=Callable[..., Array])


def constant(message: Any, *, value: float | None) -> float | None:
    """Return a factor that does not depend on the message."""
    del message
    return value


UNKNOWN = partial(constant, value=None)
"""The function for a factor that a compressor does not have. It returns None."""


@descriptions.part(name="compressors.scoped")
def scoped(
    scope: str,
    *,
    compress: Callable[[Array, Array], Array],
    bits: Callable[[int, int], int],
    contraction: Callable[[int], float | None],
    variance: Callable[[int], float | None] = UNKNOWN,
    is_pathwise: bool = True,
    is_shrinking: bool = True,
) -> Compressor:
    """Build a compressor of pytrees from a function that compresses one vector.

    `compress` is applied to each leaf, to the chunks of each leaf, or to all leaves as
    one vector. The defaults declare a compressor that is biased and deterministic, and
    never increases the norm.

    Args:
        scope: "leaf", "chunk" (see `chunks`) or "model". If devices share a worker,
            each device gathers a leaf, nothing or the whole message, respectively.
        compress: the function that compresses one vector, (key, [d]) -> [d].
        bits: the size of one compressed vector, (d, bits per number) -> bits.
        contraction: d -> δ for one vector. It returns None if `compress` is not a
            contraction.
        variance: d -> ω for one vector. It returns None if `compress` is biased.
        is_pathwise: whether the contraction holds for every key, as in `Compressor`.
        is_shrinking: whether the norm never increases, as in `Compressor`.
    """
    arguments.one_of("scope", scope, SCOPES)
    whole = scope == "model"
    if whole:
        gathers = "message"
    elif scope == "chunk" or _takes_any_shape(compress):
        gathers = "nothing"
    else:
        gathers = "leaves"

    compressor = Compressor(
        encode=partial(_encode_model if whole else _encode_leaves, compress=compress),
        decode=decode_whole,
        bits=total_of(scope, bits),
        contraction_factor=partial(_worst, factor=contraction, whole=whole, worst=min),
        variance_factor=partial(_worst, factor=variance, whole=whole, worst=max),
        is_pathwise=is_pathwise,
        is_shrinking=is_shrinking,
        gathers=gathers,
    )
    if scope != "chunk":
        return compressor
    return compressor._replace(
        encode=partial(_encode_chunks, compress=compress),
        contraction_factor=partial(_worst_of_chunks, factor=compressor.contraction_factor),
        variance_factor=partial(_worst_of_chunks, factor=compressor.variance_factor),
    )


def any_shape(compress: Function) -> Function:
    """Mark a compressor of vectors as one that never flattens its input.

    Such a function can be given a split leaf as it is.
    """
    vars(compress)["takes_any_shape"] = True
    return compress


def _takes_any_shape(compress: Callable[..., Array]) -> bool:
    return hasattr(getattr(compress, "func", compress), "takes_any_shape")


def total_of(scope: str, bits: Callable[[int, int], int]) -> Callable[[PyTree], int]:
    """Return a function that sums `bits(d, bits per number)` over a message's vectors."""
    if scope == "chunk":
        return partial(_bits_of_chunks, bits=bits)
    return partial(_bits, bits=bits, whole=scope == "model")


def decode_whole(key: Array, code: PyTree, reference: PyTree) -> PyTree:
    """Decode a code that already is the reconstructed message, by returning it."""
    del key, reference
    return code


def map_with_keys(function: Callable[[Array, Array], Array], key: Array, tree: PyTree) -> PyTree:
    """Return `function(leaf, key)` of every leaf, each with a key of its own."""
    leaves, treedef = jax.tree.flatten(tree)
    key_of = _engine.kernels.leaf_keys(key, len(leaves))
    results = _engine.kernels.map_leaves(lambda index, leaf: function(leaf, key_of(index)), leaves)
    return jax.tree.unflatten(treedef, results)


def _encode_leaves(key: Array, message: PyTree, *, compress: Callable[[Array, Array], Array]) -> PyTree:
    def compress_as_vector(key: Array, leaf: Array) -> Array:
        return compress(key, leaf.reshape(-1)).reshape(leaf.shape)

    def compress_leaf(index: Any, leaf: Array) -> Array:
        if split.is_split(leaf):
            return compress(key_of(index), leaf) if _takes_any_shape(compress) else leaf
        return split.whole(compress_as_vector, key_of(index), leaf) if leaf.size else leaf

    leaves, treedef = jax.tree.flatten(message)
    key_of = (lambda _: key) if len(leaves) == 1 else _engine.kernels.leaf_keys(key, len(leaves))
    # some generators draw other numbers under `vmap`
    may_batch = len(leaves) > 1 and "threefry" in str(jax.random.key_impl(key))
    parts = _engine.kernels.map_leaves(compress_leaf, leaves, may_batch=may_batch)

    previous = None
    for index, leaf in enumerate(leaves):
        if split.is_split(leaf) and not _takes_any_shape(compress):  # these are gathered one after the other
            parts[index] = previous = split.after(previous, compress_as_vector, key_of(index), leaf)
    return jax.tree.unflatten(treedef, parts)


def _encode_chunks(key: Array, message: PyTree, *, compress: Callable[[Array, Array], Array]) -> PyTree:
    def compress_chunks(keys: Array, blocks: Array) -> Array:
        return jax.vmap(compress)(keys, blocks.reshape(len(blocks), -1)).reshape(blocks.shape)

    return map_with_keys(
        lambda leaf, key: chunks.apply(compress_chunks, leaf, key=key) if leaf.size else leaf, key, message
    )


def _encode_model(key: Array, message: PyTree, *, compress: Callable[[Array, Array], Array]) -> PyTree:
    with jax.numpy_dtype_promotion("standard"):  # leaves with different dtypes are compressed in the widest one
        flat, unravel = ravel_pytree(message)
    return unravel(compress(key, flat))


def _nonempty_leaves(message: PyTree) -> list[Array]:
    return [leaf for leaf in jax.tree.leaves(message) if leaf.size]


def sizes(message: PyTree, whole: bool) -> list[tuple[int, int]]:
    """Return (number of entries, bits per number) of each vector that is compressed.

    Empty vectors are left out.
    """
    vectors = [(leaf.size, 8 * leaf.dtype.itemsize) for leaf in _nonempty_leaves(precision.as_sent(message))]
    if whole and vectors:
        lengths, widths = zip(*vectors, strict=True)
        return [(sum(lengths), max(widths))]
    return vectors


def _bits(message: PyTree, *, bits: Callable[[int, int], int], whole: bool) -> int:
    return sum(bits(size, width) for size, width in sizes(message, whole))


def _bits_of_chunks(message: PyTree, *, bits: Callable[[int, int], int]) -> int:
    leaves = _nonempty_leaves(precision.as_sent(message))
    return sum(number * bits(size, 8 * leaf.dtype.itemsize) for leaf in leaves for number, size in chunks.sizes(leaf))


def _worst_of_chunks(message: PyTree, *, factor: Callable[[PyTree], float | None]) -> float | None:
    """Return the factor of a tree with one vector for each chunk size of the message."""
    leaves = _nonempty_leaves(message)
    return factor([jax.ShapeDtypeStruct((size,), leaf.dtype) for leaf in leaves for _, size in chunks.sizes(leaf)])


def _worst(
    message: PyTree, *, factor: Callable[[int], float | None], whole: bool, worst: Callable[[list[float]], float]
) -> float | None:
    """Return the worst factor of a message's vectors; None if any factor is unknown."""
    factors = [factor(size) for size, _ in sizes(message, whole)]
    known = [value for value in factors if value is not None]
    lossless = 1.0 if worst is min else 0.0
    return worst(known or [lossless]) if len(known) == len(factors) else None


def contraction_of_unbiased(variance: float) -> float | None:
    """Return δ = 1 - ω for an unbiased compressor.

    If ω >= 1, the compressor is not a contraction, and the result is None.
    """
    return 1.0 - variance if variance < 1 else None


# Turn an unbiased compressor into a contraction by dividing by 1 + ω, so that it can be used with error feedback.


@descriptions.part(name="compressors.contracted")
def contracted(compressor: Compressor) -> Compressor:
    """Turn an unbiased compressor Q into a contraction: C(w) = Q(w)/(1 + ω).

    Here ω is the variance factor of Q for the whole message. The error is

    E‖C(w) - w‖² = (E‖Q(w) - w‖² + ω² ‖w‖²)/(1 + ω)² <= ‖w‖² ω/(1 + ω).

    So δ = 1/(1 + ω), in expectation only. Equality holds if Q meets its variance bound
    with equality. The receiver does the division, so C sends as many bits as Q.

    Source: Beznosikov, Horváth, Richtárik, Safaryan, On Biased Compression for
    Distributed Learning, 2020, arXiv 2002.12410 (recalled), §2.

    Args:
        compressor: an unbiased compressor, such as `qsgd(4)`, `terngrad()` or
            `random_k(0.1, is_scaled=True)`.

    Raises:
        TypeError, ValueError: if the argument is not a compressor, is biased, or needs
            the receiver's parameters.
    """
    arguments.instance("compressor", compressor, Compressor, "e.g. compressors.qsgd(4)")
    check_decodes_alone("compressor", compressor)
    _require_variance_factor(jax.ShapeDtypeStruct((1,), jnp.float32), compressor=compressor)
    return Compressor(
        encode=partial(_encode_contracted, compressor=compressor),
        decode=partial(_decode, compressor=compressor),
        bits=compressor.bits,
        contraction_factor=partial(_contraction_of_contracted, compressor=compressor),
        variance_factor=partial(_variance_left, compressor=compressor),
        is_pathwise=False,
        is_shrinking=True,
        is_sparse=compressor.is_sparse,
        gathers=compressor.gathers,
    )


def _require_variance_factor(message: PyTree, *, compressor: Compressor) -> float:
    variance = compressor.variance_factor(message)
    if variance is None:
        raise ValueError(
            f"compressor = {compressor!r} is biased; it must be an unbiased one, with a variance factor, "
            "e.g. compressors.qsgd(4)"
        )
    return variance


def _encode_contracted(key: Array, message: PyTree, *, compressor: Compressor) -> PyTree:
    """Return the code of the inner compressor.

    This function's name identifies the compressor when it is printed.
    """
    return compressor.encode(key, message)


def _decode(key: Array, code: PyTree, reference: PyTree, *, compressor: Compressor) -> PyTree:
    divisor = 1.0 + _require_variance_factor(reference, compressor=compressor)
    return stacked.scale(1.0 / divisor, compressor.decode(key, code, reference))


def _contraction_of_contracted(message: PyTree, *, compressor: Compressor) -> float:
    return 1.0 / (1.0 + _require_variance_factor(message, compressor=compressor))


def _variance_left(message: PyTree, *, compressor: Compressor) -> float | None:
    """Return 0 if the divisor is 1, else None: dividing makes the compressor biased."""
    return 0.0 if _require_variance_factor(message, compressor=compressor) == 0 else None
