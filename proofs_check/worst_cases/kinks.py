"""Intercept the minima and maxima that a function computes, and replace their results.

A gradient-based solver gets stuck where a minimum switches from one operand to another.
That does not happen if the minimum is a variable m with the constraints m <= each
operand.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp
from jax import Array

from elastic_jax._core import arrays
from elastic_jax._engine.jax_internals import JaxprEqn
from elastic_jax._engine.jaxprs import bind
from proofs_check import rewritten

MAX_SIZE = 64
"""Maximum number of entries in a result that is replaced."""
SIGNS = {"min": -1, "reduce_min": -1, "max": 1, "reduce_max": 1}

Change = Callable[[int, Sequence[Array], Array], Array]
"""`change(sign, operands, result)` returns the value to use instead of the result.

The sign is 1 for maxima and -1 for minima. The operands broadcast with the result.
"""


def call(function: Callable[[], Any], change: Change) -> Any:
    """Return `function()`, a tree of arrays, in which `change` replaces the results of minima and maxima.

    Minima and maxima inside loops and branches are not replaced.
    """

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        results = bind(equation, operands)
        if _is_kink(equation, results):
            return [change(SIGNS[equation.primitive.name], _broadcastable_operands(equation, operands), results[0])]
        return results

    return rewritten.call(function, rule, enters_loops=False)


def _is_kink(equation: JaxprEqn, results: Sequence[Any]) -> bool:
    is_extremum = equation.primitive.name in SIGNS
    return is_extremum and arrays.has_float_dtype(results[0]) and results[0].size <= MAX_SIZE


def _broadcastable_operands(equation: JaxprEqn, operands: Sequence[Any]) -> list[Array]:
    """Return the operands so that they broadcast with the result: axes that are reduced come first."""
    axes = equation.params.get("axes")
    return list(operands) if axes is None else [jnp.moveaxis(operands[0], axes, range(len(axes)))]
