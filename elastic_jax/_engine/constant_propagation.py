"""Results of a traced program that are the same whatever its unknown inputs are, found without running it.

Trying a program on some inputs would not show this: an optimiser with a warm-up, or one that unfreezes a layer in step
1000, also begins with updates of 0. An operation that is not listed here has an unknown result.
"""

from __future__ import annotations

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
_OF_NUMBERS: dict[str, Any] = {"max": max, "min": min, "neg": float.__neg__}


def of_results(program: Any, inputs: Sequence[Value]) -> list[Value]:
    """Return what is known of the results of `program`, from `jax.make_jaxpr`, given what is known of its inputs.

    Raises:
        NotImplementedError: the installed JAX writes its programs in a way that this file does not know.
    """
    _check_itself()
    return _of_program(program, inputs)


@functools.cache
def _check_itself() -> None:
    """Try the ways in which optax freezes a leaf: an unknown operation would unfreeze it without an error."""

    def frozen(x: jax.Array) -> tuple[jax.Array, ...]:
        zeros = jax.jit(jnp.zeros_like)(x)
        chosen = jax.lax.cond(x[0] > 0, lambda: zeros, lambda: jnp.where(x > 0, zeros, -zeros))
        return (x * chosen + zeros / x).astype(jnp.bfloat16), x

    with jax.disable_jit(False):
        program = jax.make_jaxpr(frozen)(jax.ShapeDtypeStruct((2,), jnp.float32))
    if _of_program(program, [None]) != [0.0, None]:
        raise NotImplementedError(
            f"with JAX {jax.__version__}, elastic_jax cannot tell which leaves an optimiser freezes; install an "
            "earlier version of JAX, or a later one of elastic_jax"
        )


def common(*values: Value) -> Value:
    """Return what is known of an array that is one of these."""
    return values[0] if len(set(values)) == 1 else None


def _of_program(program: Any, inputs: Sequence[Value]) -> list[Value]:
    return walk(program, inputs, _of_equation, constant=_of_array)


def _of_equation(equation: JaxprEqn, operands: list[Value]) -> list[Value]:
    name = equation.primitive.name
    inner = list(jaxprs_in_params(equation.params))
    if name in _CALLS:
        return _of_program(inner[0], operands)
    if name == "cond":
        branch_results = [_of_program(branch, operands[1:]) for branch in inner]
        return list(map(common, *branch_results))
    return [_of_operation(name, equation.params, operands)] * len(equation.outvars)


def _of_operation(name: str, settings: dict[str, Any], operands: list[Value]) -> Value:
    first = operands[0] if operands else None
    if name in _REARRANGING:
        return first
    if name == "select_n":
        return common(*operands[1:]) if first is None else operands[1 + int(first)]
    if name == "convert_element_type" and first is not None:
        with np.errstate(all="ignore"):
            return _of_array(np.asarray(first).astype(settings["new_dtype"]))
    if name in _OF_NUMBERS and None not in operands:
        return float(_OF_NUMBERS[name](*operands))
    is_zero = (
        (name in _ZERO_IF_ANY and 0 in operands)
        or (name in _ZERO_IF_ALL and common(*operands) == 0)
        or (first == 0 and (name == "div" or (name == "integer_pow" and settings["y"] > 0)))
    )
    return 0.0 if is_zero else None


def _of_array(array: Any) -> Value:
    if array is None or isinstance(array, Tracer) or not getattr(array, "is_fully_addressable", True):
        return None
    if arrays.is_key_array(array):
        return None
    entries = np.asarray(array).ravel()
    return float(entries[0]) if entries.size and np.isrealobj(entries) and np.all(entries == entries[0]) else None
