"""Estimate the rounding error of a result with Monte Carlo arithmetic.

A result can be wrong in all its digits even though each operation is accurate to the
last digit. For example, x_1 - x_0 is 0 if the step is far smaller than x_0. So the
program is run again with each operand perturbed by `EXAGGERATION` times its rounding
error. The result then changes by far more than its own rounding error. This is an
estimate, not a bound.

Source: D. S. Parker, Monte Carlo arithmetic, UCLA, technical report CSD-970002, 1997 (recalled).
"""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._core import arrays
from elastic_jax._engine.jax_internals import JaxprEqn, Literal
from elastic_jax._engine.jaxprs import bind
from proofs_check import rewritten, traced

EXAGGERATION = 256
"""The largest perturbation of a float64 operand, in units in the last place."""
COARSE = 2.0**-20
"""The largest relative perturbation of an operand with float32 precision, such as a step size from a schedule."""

_EXACT, _ROUNDED, _VARIABLE = range(3)
"""Levels of arrays: exact constants, constants rounded by a narrower type, and values that depend on the arguments."""

_ROUNDING = frozenset(("add", "add_any", "sub", "mul", "div", "dot_general", "reduce_sum", "cumsum", "scatter-add"))
"""Operations whose operands are perturbed.

Other operations need no perturbation: their result is either an operand of one of these
operations or a final result.
"""


def shaken(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function(*arguments, salt=0)`, with the operands that depend on the arguments slightly perturbed.

    Values that `function` closes over, such as a schedule, are not perturbed. Each
    `salt`, int[], gives different perturbations.
    """

    def call(*arguments: Any, salt: Any = 0) -> Any:
        program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        flat = jax.tree.leaves(arguments)
        operand_ids = itertools.count(1)
        levels: dict[Any, int] = {}
        traced.walk(program, [_VARIABLE] * len(flat), traced.Reading(_level_of_result, _level_of_constant), levels)

        def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            if equation.primitive.name in _ROUNDING and levels[equation.outvars[0]] == _VARIABLE:
                operands = [
                    _perturb_if_inexact(
                        operand, None if isinstance(atom, Literal) else levels[atom], salt, next(operand_ids)
                    )
                    for operand, atom in zip(operands, equation.invars, strict=True)
                ]
            return bind(equation, operands)

        return jax.tree.unflatten(jax.tree.structure(shapes), rewritten.run(program, flat, rule))

    return call


def _level_of_result(equation: JaxprEqn, levels: list[Any]) -> Any:
    highest = max(map(traced.max_level, levels), default=_EXACT)
    result: Any = equation.outvars[0].aval
    if highest == _VARIABLE:
        return _VARIABLE
    if not arrays.has_float_dtype(result):
        return _EXACT
    return highest if result.dtype == np.float64 else _ROUNDED


def _level_of_constant(value: Any) -> int:
    return _ROUNDED if jax.typeof(value).dtype == np.float32 else _EXACT


def _perturb_if_inexact(operand: Any, level: int | None, salt: Any, number: int) -> Any:
    """Multiply each entry of an inexact operand by a number near 1. `level` is None for a literal in the jaxpr."""
    dtype = jax.typeof(operand).dtype
    if level is None:  # JAX converts a float32 number while it traces
        with np.errstate(over="ignore"):
            level = _ROUNDED if dtype == np.float64 and float(np.float32(operand)) == float(operand) else _EXACT
    if level == _EXACT or dtype not in (np.float32, np.float64):
        return operand
    return _perturb(operand, salt, np.uint64(number << 20), is_rounded=level == _ROUNDED)


@partial(jax.jit, static_argnames="is_rounded")  # traced once for each shape
def _perturb(operand: Array, salt: Array, number: Array, *, is_rounded: bool) -> Array:
    wide = operand.astype(jnp.float64)
    bits = lax.bitcast_convert_type(wide, jnp.uint64)
    size: Any = EXAGGERATION * 2.0**-52 if operand.dtype == np.float64 else COARSE
    if is_rounded:  # numbers with few digits, such as masks and 1/4, are exact in any type
        size = jnp.where(bits << jnp.uint64(24) == 0, 0.0, COARSE)
    indices = lax.iota(jnp.uint64, wide.size).reshape(wide.shape)
    offset = (salt.astype(jnp.uint64) + number) << jnp.uint64(20)
    return (wide + wide * size * _uniform(bits + indices + offset)).astype(operand.dtype)


def _uniform(bits: Array) -> Array:
    """Hash uint64[...] to float64[...] in [-1, 1]."""
    bits = bits * jnp.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> jnp.uint64(32))) * jnp.uint64(0xBF58476D1CE4E5B9)
    return lax.bitcast_convert_type(bits, jnp.int64).astype(jnp.float64) * 2.0**-63
