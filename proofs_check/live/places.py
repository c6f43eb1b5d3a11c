"""Name the leaf and the worker of a violation.

A *place* is one int32, with the index of the leaf in its high bits and the worker in its
low bits. So the minimum of some places is the first leaf among them, at its first worker.
A field of all ones means that the leaf or the worker is not known.
"""

import re
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._methods import layers
from elastic_jax.base import Params

_WORKER_BITS = 18
_NO_WORKER = 2**_WORKER_BITS - 1
NO_LEAF = 2 ** (31 - _WORKER_BITS) - 1
NOWHERE = np.int32(2**31 - 1)
"""The place of a check that holds, or of a violation with neither a leaf nor a worker."""


def as_ordered_bits(array: Array) -> Array:
    """Return the float32 magnitudes of an array as int32, in which NaN is above infinity.

    Unlike the maximum of floats, the maximum of these integers never loses a NaN.
    """
    return lax.bitcast_convert_type(jnp.abs(array).astype(jnp.float32), jnp.int32)


def first_violation(ratios: Array, leaves: Any, workers: Any) -> tuple[Array, Array]:
    """Return the largest ratio or NaN, and the first place of a ratio above 1 or NaN.

    Args:
        ratios: float32[...]. Their signs are ignored.
        leaves: the index of each ratio's leaf, in a NumPy array that broadcasts to `ratios`.
        workers: int32[k], the workers along the first axis of `ratios`; () if it has none.
    """
    worker: Any = np.int32(_NO_WORKER)
    if len(workers):
        worker = jnp.asarray(workers, jnp.int32).reshape(-1, *[1] * (ratios.ndim - 1))
        worker = jnp.where(worker < 0, _NO_WORKER, jnp.minimum(worker, _NO_WORKER))
    leaf = np.minimum(leaves, NO_LEAF).astype(np.int32) << _WORKER_BITS
    bits = as_ordered_bits(ratios)
    places = jnp.where(bits <= np.float32(1).view(np.int32), NOWHERE, jnp.broadcast_to(leaf, ratios.shape) + worker)

    def combine(first: Any, second: Any) -> tuple[Array, Array]:
        return lax.max(first[0], second[0]), lax.min(first[1], second[1])

    # one reduction, so that XLA makes one pass and stores no array of ratios
    largest, place = lax.reduce((bits, places), (np.int32(0), NOWHERE), combine, range(ratios.ndim))
    return lax.bitcast_convert_type(largest, jnp.float32), place


def describe(params: Params, place: int) -> str:
    """Describe a place, as in "in the leaf `ln_f/scale` of worker 2", or return ""."""
    leaf, worker = divmod(place, 2**_WORKER_BITS)
    name = "" if leaf == NO_LEAF else leaf_name(params, leaf)
    if worker == _NO_WORKER:
        return name and f"in the leaf `{name}`"
    return f"in the leaf `{name}` of worker {worker}" if name else f"at worker {worker}"


def find_in(reason: str) -> str:
    """Return the result of `describe` with which a verdict's reason begins, or ""."""
    found = re.match(r"in the leaf `.*?`( of worker \d+)?(?=;|$)|at worker \d+", reason, re.DOTALL)
    return found[0] if found else ""


def leaf_name(params: Params, index: int) -> str:
    """Return the name of a leaf; "" if the parameters are one array."""
    return layers.format_path(layers.paths(params)[index])
