"""Flax modules as pure functions of their parameters.

Parameters are float32 unless the caller converts them. Modules compute in the dtype of
their parameters.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from flax import linen as nn
from jax import Array

from elastic_jax import keys, stacked
from elastic_jax._core import arrays, limits, pytrees
from elastic_jax._core.tracing import or_usual_keys
from elastic_jax._engine.jax_internals import Tracer
from elastic_jax.base import Params, PyTree
from elastic_jax.problems import _dropout


@or_usual_keys
def init(key: Array, *, module: nn.Module, inputs: tuple[jax.ShapeDtypeStruct, ...]) -> Params:
    """Return the initial parameters of `module`, for inputs of these shapes and dtypes."""
    key = keys.unrolled(key, for_init=True)
    if not isinstance(key, Tracer):  # `jax.eval_shape` must also work for models that do not fit in memory
        num_bytes = stacked.num_bytes(_init.eval_shape(key, module=module, inputs=inputs))  # JAX keeps the trace
        sizes = {name: value for name, value in vars(module).items() if type(value) in (int, tuple)}
        limits.check_memory(num_bytes, "the parameters", sizes, limits.device_memory)
    return _init(key, module=module, inputs=inputs)


@partial(jax.jit, static_argnames=("module", "inputs"))
def _init(key: Array, *, module: nn.Module, inputs: tuple[jax.ShapeDtypeStruct, ...]) -> Params:
    return collections(key, module, inputs)["params"]


def collections(key: Array, module: nn.Module, inputs: tuple[jax.ShapeDtypeStruct, ...]) -> PyTree:
    """Return all initial collections of `module`."""
    with jax.numpy_dtype_promotion("standard"), _dropout.mode(module, is_training=False, is_random=False) as keywords:
        return module.init(key, *pytrees.zeros(inputs), **keywords)


def apply(module: nn.Module, variables: PyTree, *inputs: Array, is_bfloat16: bool = False, **options: Any) -> Any:
    """Call `module.apply`, even if JAX is set to forbid mixed dtypes.

    Mixed dtypes must be allowed because flax promotes float32 and float64. With
    `is_bfloat16`, the layers compute in bfloat16, but the results have the dtype of the
    parameters. A call with `mutable` is one of training, and dropout is on if it has `rngs`.
    """
    mode = _dropout.mode(module, is_training="mutable" in options, is_random="rngs" in options)
    with jax.numpy_dtype_promotion("standard"), mode as keywords:
        options |= keywords
        if not is_bfloat16:
            return module.apply(variables, *inputs, **options)
        outputs = module.apply(_cast(variables, jnp.bfloat16), *_cast(inputs, jnp.bfloat16), **options)
        return _cast(outputs, dtype(variables["params"]))


def _cast(tree: PyTree, dtype: Any) -> PyTree:
    """Return `tree` with its floats converted to `dtype`."""
    return jax.tree.map(lambda leaf: leaf.astype(dtype) if arrays.has_float_dtype(leaf) else leaf, tree)


def dtype(params: Params) -> jnp.dtype:
    """Return the dtype in which a module with these parameters computes."""
    return jnp.result_type(*jax.tree.leaves(params)[:1])
