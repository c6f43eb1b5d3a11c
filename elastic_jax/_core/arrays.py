"""Make arrays without compiling a program.

JAX's own functions compile one program for each shape.
"""

from collections.abc import Mapping, Sequence, Set
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

from elastic_jax._engine.jax_internals import Tracer

SMALL_BYTES = 2**22
"""Size up to which compiling a program for a tree takes longer than copying it."""


def fresh_copy(array: Array) -> Array:
    """Return a copy in newly allocated memory, so that either array can be donated."""
    if isinstance(array, Tracer) or len(array.sharding.device_set) > 1:
        return jnp.array(array, copy=True)
    return jax.device_put(array, may_alias=False)


def copy_as(value: Any, dtype: Any) -> Array:
    """Return `value` as a newly allocated array of `dtype` that is not weakly typed."""
    if isinstance(value, Array) and value.dtype == dtype and not value.weak_type:
        return fresh_copy(value)
    return jnp.array(value, dtype, copy=True)


def view_as(value: Any, dtype: Any) -> Any:
    """Return `value` as an array of `dtype` that is not weakly typed.

    The array stays on its device or host, and is not copied if that can be avoided.
    """
    if not isinstance(value, Array):
        return np.asarray(value, dtype) if isinstance(value, np.ndarray) else copy_as(value, dtype)
    return value if value.dtype == dtype and not value.weak_type else copy_as(value, dtype)


def zeros(shape: tuple[int, ...], dtype: Any) -> Array:
    """Return zeros on the default device."""
    return jax.device_put(np.zeros(shape, dtype))


def of_numbers(numbers: float | Sequence[float], dtype: Any = None) -> Array:
    """Return Python numbers, such as one for each worker, as an array.

    `jnp.asarray` inspects each number in Python, which takes seconds for a run with
    thousands of clients.
    """
    return jnp.asarray(np.asarray(numbers, dtype))


def as_numpy_if_small(tree: Any, num_copies: int = 1) -> Any:
    """Return a small tree of JAX arrays as NumPy arrays without copying, or else None.

    The result is None for keys, and for arrays that are traced, on an accelerator or
    committed to a device. It is also None if `num_copies` of the tree take more than
    `SMALL_BYTES`, because JAX cannot reuse the memory of a donated array that comes
    from NumPy.
    """
    leaves = jax.tree.leaves(tree)
    is_small = all(map(_is_plain_cpu_array, leaves)) and num_copies * sum(leaf.nbytes for leaf in leaves) <= SMALL_BYTES
    return jax.tree.map(np.asarray, tree) if is_small else None


def _is_plain_cpu_array(leaf: Any) -> bool:
    return (
        isinstance(leaf, Array)
        and not isinstance(leaf, Tracer)
        and not leaf.committed
        and next(iter(leaf.devices())).platform == "cpu"
        and not has_key_dtype(leaf)
    )


def has_float_dtype(leaf: Any) -> bool:
    """Return whether an array or a shape has floats of any width, bfloat16 included."""
    return jnp.issubdtype(leaf.dtype, jnp.floating)


def has_key_dtype(leaf: Any) -> bool:
    """Return whether an array or a shape has random keys."""
    return jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def is_key_array(value: Any) -> bool:
    """Return whether a value of any type is an array of random keys."""
    return isinstance(value, Array) and has_key_dtype(value)


def to_native_byte_order(leaf: Any) -> Any:
    """Convert a NumPy array to this machine's byte order, which JAX requires."""
    if isinstance(leaf, np.ndarray | np.generic) and not leaf.dtype.isnative:
        return leaf.astype(leaf.dtype.newbyteorder("="))
    return leaf


def is_source(leaf: Any) -> bool:
    """Return whether `leaf` must be read item by item.

    Examples are PyTorch's `Dataset` and `DataLoader`. NumPy would read all their items,
    and would never stop if no index is out of range.
    """
    return (
        hasattr(leaf, "__len__")
        and (hasattr(leaf, "__getitem__") or hasattr(leaf, "__iter__"))
        and not isinstance(leaf, (Sequence, Set, Mapping, type))
        and not any(hasattr(leaf, name) for name in ("dtype", "shape", "__array__", "__array_interface__"))
        and not _has_buffer(leaf)
    )


def _has_buffer(leaf: Any) -> bool:
    try:
        memoryview(leaf)
    except TypeError:
        return False
    return True


def dtype_of(leaf: Any) -> Any:
    """Return the dtype that a leaf has, or would have as an array; else `object`."""
    if hasattr(leaf, "dtype") and type(leaf.dtype).__module__ != "torch":  # NumPy does not know the dtypes of PyTorch
        return leaf.dtype
    if is_source(leaf):
        return np.dtype(object)
    is_scalar = isinstance(leaf, (bool, int, float, complex))
    return jnp.result_type(leaf) if is_scalar else np.asarray(leaf).dtype
