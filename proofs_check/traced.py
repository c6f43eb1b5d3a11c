"""Infer facts that hold for all inputs of a function from its jaxpr, without running the function.

Each entry of each array gets an integer level, such as its degree as a polynomial in
the arguments. An unknown operation gets the worst level, so the analysis can miss a
fact but never reports a false one.
"""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import JaxprEqn
from elastic_jax._engine.jaxprs import called_program, parts_of_scan

ANY = 3
"""The degree assigned to anything that is not a polynomial of degree 0, 1 or 2."""

ENTRYWISE = frozenset(
    (
        *("add", "add_any", "sub", "neg", "mul", "div", "square", "integer_pow", "pow", "sqrt", "rsqrt", "exp", "log"),
        *("abs", "max", "min", "select_n", "copy", "convert_element_type", "stop_gradient"),
    )
)
"""Operations in which an entry of the result depends only on the same entry of each operand."""

_SUMS = frozenset(
    (
        *("add", "add_any", "reduce_sum", "cumsum", "copy", "stop_gradient", "optimization_barrier", "pad", "rev"),
        *("tile", "split", "sharding_constraint"),
    )
)
"""Operations whose results are sums of entries of their operands."""

_CHOOSERS = {
    "select_n": slice(1),
    "gather": slice(1, None),
    "dynamic_slice": slice(1, None),
    "dynamic_update_slice": slice(2, None),
    "scatter": slice(1, 2),
    "scatter-add": slice(1, 2),
}
"""{operation: slice of the operands that are indices or predicates, which select entries of the other operands}."""

Levels = Any
"""An integer array that broadcasts to the shape of the array that it describes."""


class Reading(NamedTuple):
    """The rules of one analysis, such as degrees or signs: how results and constants get their levels."""

    of_result: Callable[[JaxprEqn, list[Levels]], Levels]
    """Computes the levels of an operation's results from the levels of its operands."""
    of_constant: Callable[[Any], int] = lambda _: 0


def degrees(function: Callable[..., Any], arguments: Sequence[Any], degrees: Sequence[Any]) -> Any:
    """Return the degree of each result as a polynomial: 0 if it is independent of the arguments, 1, 2 or `ANY`.

    Args:
        function: a traceable function from trees of arrays to a tree of arrays.
        arguments: trees of arrays; only their shapes and types matter.
        degrees: the degree of each argument, from 0 to `ANY`. An integer array gives
            each entry of an array its own degree.

    Returns:
        A tree like the result of `function`. Each leaf is the largest degree of any
        entry of that array.
    """
    return _trace_levels(function, arguments, degrees, Reading(_degree_rule))


def are_nonnegative(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return a tree like the function's result, with True for each leaf that is never negative at these shapes."""
    levels = _trace_levels(function, arguments, [ANY] * len(arguments), Reading(_sign_rule, _sign_of_constant))
    return jax.tree.map(lambda level: not level, levels)


def _trace_levels(
    function: Callable[..., Any], arguments: Sequence[Any], levels: Sequence[Any], reading: Reading
) -> Any:
    program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    inputs = [level for tree, level in zip(arguments, levels, strict=True) for _ in jax.tree.leaves(tree)]
    return jax.tree.unflatten(jax.tree.structure(shapes), list(map(max_level, walk(program, inputs, reading, {}))))


def _degree_rule(equation: JaxprEqn, levels: list[Levels]) -> Levels:
    name = equation.primitive.name
    highest = _entrywise_max(levels)
    if "callback" in name or name == "rng_uniform":  # it can return anything
        return ANY
    if name in _SUMS or name in ("sub", "neg"):
        return highest
    if name == "convert_element_type" and equation.params["new_dtype"] == np.float64:  # a narrower type rounds
        return highest
    if name in ("mul", "dot_general"):
        return np.minimum(sum(levels), ANY)
    if name in ("square", "integer_pow"):
        power = 2 if name == "square" else equation.params["y"]
        if power > 0:
            return np.minimum(sum(levels) * min(power, ANY), ANY)

    # the result is a polynomial only if indices and divisors are constant; other operations need all operands constant
    if name in _CHOOSERS:
        levels = levels[_CHOOSERS[name]]
    elif name == "div":
        levels = levels[1:]
    return np.where(_entrywise_max(levels), ANY, highest)


def _sign_rule(equation: JaxprEqn, levels: list[Levels]) -> Levels:
    """Return level 0 for results that are never negative."""
    name = equation.primitive.name
    operands = equation.invars
    is_square = name in ("mul", "dot_general") and operands[0] is operands[1]
    if is_square and name == "dot_general":
        summed, batched = equation.params["dimension_numbers"]
        is_square = summed[0] == summed[1] and batched[0] == batched[1]
        is_square &= len(summed[0]) + len(batched[0]) == len(_shape(operands[0]))
    is_even = name == "integer_pow" and equation.params["y"] % 2 == 0
    if is_square or is_even or name in ("square", "abs", "exp", "sqrt", "iota") or _is_mask(equation.outvars[0]):
        return 0
    if name in _CHOOSERS:
        del levels[_CHOOSERS[name]]
    elif name in ("pow", "integer_pow"):
        return levels[0]
    elif name == "max":
        return np.minimum(*levels)
    elif name not in {*_SUMS, "mul", "div", "dot_general", "min", "reduce_max", "reduce_min", "convert_element_type"}:
        return ANY
    return _entrywise_max(levels)


def _sign_of_constant(value: Any) -> int:
    if isinstance(value, jax.Array) and not jnp.issubdtype(value.dtype, jnp.number):
        return ANY
    return ANY if (np.asarray(value) < 0).any() else 0


def walk(closed: Any, inputs: Sequence[Levels], reading: Reading, seen: dict[Any, int]) -> list[Levels]:
    """Return the levels of the results of a closed jaxpr; `seen` receives the largest level of every variable."""
    known: dict[Any, Levels] = {}
    rule = partial(_propagate_levels, reading=reading, seen=seen)
    results = jaxprs.walk(closed, inputs, rule, constant=reading.of_constant, known=known)
    seen.update({variable: max(max_level(level), seen.get(variable, 0)) for variable, level in known.items()})
    return results


def _propagate_levels(
    equation: JaxprEqn, levels: list[Levels], reading: Reading, seen: dict[Any, int]
) -> Sequence[Levels]:
    name = equation.primitive.name
    if (inner := called_program(equation)) is not None:
        return walk(inner, levels, reading, seen)
    if name == "scan":
        return _propagate_through_scan(equation, levels, reading, seen)
    if name == "cond":
        branches = [walk(branch, levels[1:], reading, seen) for branch in equation.params["branches"]]
        predicate_level = reading.of_result(equation, [levels[0]]) if max_level(levels[0]) else 0
        return [_entrywise_max([predicate_level, *outputs]) for outputs in zip(*branches, strict=True)]
    if name in _MOVES:
        if not any(map(np.ndim, levels)) and len(set(map(int, levels))) == 1:
            return [levels[0]] * len(equation.outvars)
        full_levels = [
            np.broadcast_to(level, _shape(atom)) for level, atom in zip(levels, equation.invars, strict=True)
        ]
        return _MOVES[name](full_levels, **equation.params)
    if name == "reduce_sum" and np.ndim(levels[0]):
        return [np.broadcast_to(levels[0], _shape(equation.invars[0])).max(equation.params["axes"], initial=0)]
    result = reading.of_result(equation, levels if name in ENTRYWISE else list(map(max_level, levels)))
    return [result] * len(equation.outvars)


def _propagate_through_scan(
    equation: JaxprEqn, levels: list[Levels], reading: Reading, seen: dict[Any, int]
) -> list[Levels]:
    """Follow the carry through the steps of a loop, until its levels stop growing."""
    constants, carry, inputs = (levels[part] for part in parts_of_scan(equation))
    inputs = [np.max(level, axis=0, initial=0) if np.ndim(level) else level for level in inputs]
    for _ in range(max(equation.params["length"], 1)):
        results = walk(equation.params["jaxpr"], [*constants, *carry, *inputs], reading, seen)
        before = carry
        carry = [_entrywise_max(pair) for pair in zip(carry, results, strict=False)]
        if all(np.all(old == new) for old, new in zip(before, carry, strict=True)):
            break
    return [*carry, *(level[None] if np.ndim(level) else level for level in results[len(carry) :])]


def _broadcast(levels: list[Any], shape: Sequence[int], broadcast_dimensions: Sequence[int], **_: Any) -> list[Levels]:
    return [np.expand_dims(levels[0], [axis for axis in range(len(shape)) if axis not in broadcast_dimensions])]


def _slice(levels: list[Any], start_indices: Any, limit_indices: Any, strides: Any, **_: Any) -> list[Levels]:
    return [levels[0][tuple(map(slice, start_indices, limit_indices, strides or [1] * len(start_indices)))]]


_MOVES: dict[str, Callable[..., Sequence[Levels]]] = {
    "broadcast_in_dim": _broadcast,
    "slice": _slice,
    "squeeze": lambda levels, dimensions, **_: [levels[0].squeeze(dimensions)],
    "transpose": lambda levels, permutation, **_: [levels[0].transpose(permutation)],
    "concatenate": lambda levels, dimension, **_: [np.concatenate(levels, dimension)],
    "stack": lambda levels, axis, **_: [np.stack(levels, axis)],
    "unstack": lambda levels, axis, **_: list(np.moveaxis(levels[0], axis, 0)),
    "reshape": lambda levels, new_sizes, dimensions, **_: [
        (levels[0] if dimensions is None else levels[0].transpose(dimensions)).reshape(new_sizes)
    ],
}
"""Operations that only rearrange entries. Levels move with them, so x_0 keeps its level in an array of all x_t."""


def _entrywise_max(levels: Sequence[Levels]) -> Levels:
    return reduce(np.maximum, levels, 0)


def max_level(levels: Levels) -> int:
    """Return the highest level of any entry."""
    return int(np.max(levels, initial=0))


def _shape(atom: Any) -> tuple[int, ...]:
    return tuple(atom.aval.shape)


def _is_mask(atom: Any) -> bool:
    return bool(atom.aval.dtype == np.bool_)
