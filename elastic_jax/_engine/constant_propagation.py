"""Find the results of a traced program that are constant, without running it.

A result is constant if it is the same for all values of the unknown inputs. Trying the
program on some inputs would not show this: an optimiser with a warm-up, or one that
unfreezes a layer in step 1000, also begins with updates of 0. An operation that is not
listed in this module has an unknown result.
"""

import functools
from collections.abc import Sequence
from typing import Any, TypeAlias

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._core import arrays
from elastic_jax._engine.jax_internals import JaxprEqn, Tracer
from elastic_jax._engine.jaxprs import jaxprs_in_params, walk

Value: TypeAlias = float | None
"""The number in all entries of an array; None if they are unknown, or differ."""

_CALLS = frozenset(("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call"))
_REARRANGING = frozenset(("broadcast_in_dim", "reshape", "squeeze", "transpose", "copy", "copy_p", "stop_gradient"))
_ZERO_IF_ANY = frozenset(("mul", "dot_general"))
_ZERO_IF_ALL = frozenset(("add", "add_any", "sub", "abs", "sign", "sqrt", "square", "tanh", "real", "reduce_sum"))
_SCALAR_FUNCTIONS: dict[str, Any] = {"max": max, "min": min, "neg": float.__neg__}


def propagate(program: Any, inputs: Sequence[Value]) -> list[Value]:
    """Return the known results of `program`, given its known inputs.

    `program` comes from `jax.make_jaxpr`. Unknown inputs and results are None.

    Raises:
        NotImplementedError: the installed JAX writes its programs in a way that this
            module does not know.
    """
    _self_test()
    return _fold_program(program, inputs)


@functools.cache
def _self_test() -> None:
    """Test that the ways in which optax freezes a leaf are recognised.

    An unknown operation would unfreeze the leaf without an error.
    """

    def frozen(x: jax.Array) -> tuple[jax.Array, ...]:
        zeros = jax.jit(jnp.zeros_like)(x)
        chosen = jax.lax.cond(x[0] > 0, lambda: zeros, lambda: jnp.where(x > 0, zeros, -zeros))
        return (x * chosen + zeros / x).astype(jnp.bfloat16), x

    with jax.disable_jit(False):
        program = jax.make_jaxpr(frozen)(jax.ShapeDtypeStruct((2,), jnp.float32))
    if _fold_program(program, [None]) != [0.0, None]:
        raise NotImplementedError(
            f"with JAX {jax.__version__}, elastic_jax cannot tell which leaves an optimiser freezes; install an "
            "earlier version of JAX, or a later one of elastic_jax"
        )


def common_value(*values: Value) -> Value:
    """Return what is known about an array that has one of these values."""
    return values[0] if len(set(values)) == 1 else None


def _fold_program(program: Any, inputs: Sequence[Value]) -> list[Value]:
    return walk(program, inputs, _fold_equation, constant=_uniform_value)


def _fold_equation(equation: JaxprEqn, operands: list[Value]) -> list[Value]:
    name = equation.primitive.name
    inner = list(jaxprs_in_params(equation.params))
    if name in _CALLS:
        return _fold_program(inner[0], operands)
    if name == "cond":
        branch_results = [_fold_program(branch, operands[1:]) for branch in inner]
        return list(map(common_value, *branch_results))
    return [_fold_operation(name, equation.params, operands)] * len(equation.outvars)


def _fold_operation(name: str, settings: dict[str, Any], operands: list[Value]) -> Value:
    first = operands[0] if operands else None
    if name in _REARRANGING:
        return first
    if name == "select_n":
        return common_value(*operands[1:]) if first is None else operands[1 + int(first)]
    if name == "convert_element_type" and first is not None:
        with np.errstate(all="ignore"):
            return _uniform_value(np.asarray(first).astype(settings["new_dtype"]))
    if name in _SCALAR_FUNCTIONS and None not in operands:
        return float(_SCALAR_FUNCTIONS[name](*operands))
    is_zero = (
        (name in _ZERO_IF_ANY and 0 in operands)
        or (name in _ZERO_IF_ALL and common_value(*operands) == 0)
        or (first == 0 and (name == "div" or (name == "integer_pow" and settings["y"] > 0)))
    )
    return 0.0 if is_zero else None


def _uniform_value(array: Any) -> Value:
    if array is None or isinstance(array, Tracer) or not getattr(array, "is_fully_addressable", True):
        return None
    if arrays.is_key_array(array):
        return None
    entries = np.asarray(array).ravel()
    return float(entries[0]) if entries.size and np.isrealobj(entries) and np.all(entries == entries[0]) else None
