"""Evaluate the checks on packed entries, although they are written for whole trees.

Routes, optimisers and checks compute with whole leaves, one after the other, and only the
results are packed by `entries.pack_entries`. `evaluate` traces all this, and moves the
packing to the operands:

    pack(a_1 + b_1, ..., a_L + b_L)  ->  pack(a_1, ..., a_L) + pack(b_1, ..., b_L)

So an operation is compiled once for all leaves, and is computed only on the sample.

The packing moves through continuous operations on single entries, and through sums over
leading axes. It stops at every other operation, whose whole result is computed as written.
That includes comparisons and casts to a narrower type: a compressor must get the very bits
that it got in the step, or it could round an entry the other way.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import Literal
from elastic_jax.base import PyTree
from elastic_jax.routes._route import squared_length, squared_lengths
from proofs_check.live import entries
from proofs_check.live.entries import CHUNK, Block, Shape, leading_shape
from proofs_check.live.entry_mixing import Model

ENTRYWISE = frozenset({
    "abs", "add", "add_any", "clamp", "copy", "div", "exp", "expm1", "integer_pow", "log", "log1p", "max", "min", "mul",
    "neg", "pow", "rsqrt", "select_n", "sqrt", "square", "stop_gradient", "sub", "tanh",
})  # fmt: skip
"""The continuous operations on single entries."""
MAX_DEPTH = 64
"""The most operations through which packing moves; it bounds the recursion."""
MAX_KEY_DEPTH = 12
"""The most operations that are compared to find out that two factors are equal."""


def evaluate(function: Callable[[], PyTree], blocks: Sequence[Block], model: Model) -> PyTree:
    """Return `function()`, with its packing moved to the operands.

    `blocks` are the blocks of the parameters.
    """
    program, shapes = jax.make_jaxpr(function, return_shape=True)()
    scope = _Scope(program)
    evaluator = _Evaluator(blocks, model)
    for equation in program.eqns:
        if equation.effects:  # such as a user's callback; they keep their order
            evaluator.run(scope, equation)
    results = [evaluator.whole(scope.value(atom)) for atom in program.jaxpr.outvars]
    return jax.tree.unflatten(jax.tree.structure(shapes), list(map(jnp.asarray, results)))


def unless_mixed(tree: PyTree, usual: Sequence[Array], otherwise: Sequence[Array]) -> list[Array]:
    """Return `usual` if `tree` is computed without mixing entries, and else `otherwise`.

    Only `evaluate` can tell. Outside of it, or in a loop, the result is `otherwise`.
    """
    return _unless_mixed([jnp.broadcast_to(b, a.shape) for a, b in zip(usual, otherwise, strict=True)], usual, tree)


@jax.jit
def _unless_mixed(otherwise: list[Array], usual: Sequence[Array], tree: PyTree) -> list[Array]:
    del usual, tree
    return [jnp.copy(array) for array in otherwise]  # JAX would bypass the call for an argument that is passed on


@dataclass(eq=False)
class _Value:
    """A variable in one call of a program. It is computed only on demand."""

    aval: Any
    array: Any = None
    scope: Any = None
    equation: Any = None
    position: int = 0
    """The position of the variable among the results of `equation`."""

    @property
    def name(self) -> str:
        return "" if self.equation is None else str(self.equation.primitive.name)

    @property
    def operands(self) -> list[_Value]:
        return [] if self.equation is None else [self.scope.value(atom) for atom in self.equation.invars]

    @cached_property
    def source(self) -> _Value:
        """The same value, as the result of an operation that is not a call."""
        called = self.equation and not self.equation.effects and jaxprs.called_program(self.equation)
        return self.inside(called).source if called else self

    def inside(self, program: Any, skipped: int = 0) -> _Value:
        """Return this result in a program that its equation calls, after `skipped` operands."""
        key = id(self.equation), id(program)
        if key not in self.scope.calls:
            self.scope.calls[key] = _Scope(program, self.operands[skipped:])
        inner: _Value = self.scope.calls[key].value(program.jaxpr.outvars[self.position])
        return inner


class _Scope:
    """One call of a closed jaxpr."""

    def __init__(self, program: Any, arguments: Sequence[_Value] = ()) -> None:
        jaxpr = program.jaxpr
        self.calls: dict[tuple[int, int], _Scope] = {}
        self.values = {id(atom): value for atom, value in zip(jaxpr.invars, arguments, strict=True)}
        for atom, array in zip(jaxpr.constvars, program.consts, strict=True):
            self.values[id(atom)] = _Value(atom.aval, array)
        for equation in jaxpr.eqns:
            for position, atom in enumerate(equation.outvars):
                self.values[id(atom)] = _Value(atom.aval, None, self, equation, position)

    def value(self, atom: Any) -> _Value:
        if isinstance(atom, Literal) and id(atom) not in self.values:
            self.values[id(atom)] = _Value(atom.aval, atom.val)
        return self.values[id(atom)]


@dataclass(frozen=True)
class _Recipe:
    """A recipe for the packed entries of a value from those of its operands."""

    kind: Hashable
    """Equal for the leaves on which `apply` is the same function."""
    operands: Sequence[_Value] = ()
    apply: Callable[..., Array] | None = None
    """`apply(shape of the result, *packed operands)`; None if the value is packed itself."""
    keeps_zero: Callable[[Sequence[bool]], bool] = lambda _: False
    """`keeps_zero(are the operands' paddings 0)`: true if the result's padding is 0."""


@dataclass(eq=False)
class _Evaluator:
    blocks: Sequence[Block]
    model: Model
    packed: dict[Hashable, Array] = field(default_factory=dict)
    zero_padded: dict[int, Array] = field(default_factory=dict)
    """{id: packed array}, for the arrays whose padding is known to be 0."""
    keys: dict[_Value, Hashable] = field(default_factory=dict)
    mixing: dict[int, bool] = field(default_factory=dict)

    def whole(self, wanted: _Value) -> Any:
        """Return the array of a value, and compute all that it needs."""
        pending = [wanted]  # a sum over many leaves is too deep for recursion
        while pending:
            value = pending[-1]
            if value.array is not None:
                pending.pop()
            elif block := self._packed_block(value):
                packed = self._pack(value.operands[1:], block.shapes, block.strides, block.is_split, MAX_DEPTH)
                value.array = self._with_zero_padding(block, packed)
            elif (_is_call(value, squared_lengths) or _is_call(value, squared_length)) and self._has_whole_trees(value):
                value.array = self._sum_of_squares(value)
            elif _is_call(value, _unless_mixed):
                value.array = self.whole(self._choose(value))
            elif missing := [operand for operand in value.operands if operand.array is None]:
                pending += reversed(missing)
            else:
                self.run(value.scope, value.equation)
        return wanted.array

    def run(self, scope: _Scope, equation: Any) -> None:
        """Compute the results of an equation as it is written."""
        results = jaxprs.bind(equation, [self.whole(scope.value(atom)) for atom in equation.invars])
        for atom, array in zip(equation.outvars, results, strict=True):
            scope.value(atom).array = array

    def _with_zero_padding(self, block: Block, packed: Array) -> Array:
        return packed if id(packed) in self.zero_padded else block.without_padding(packed)

    def _packed_block(self, value: _Value) -> Block | None:
        """Return the block of the parameters that an equation packs, if it packs one."""
        if not _is_call(value, entries.pack_entries):
            return None
        num_leading = value.aval.ndim - 2
        shapes = tuple(atom.aval.shape[num_leading:] for atom in value.equation.invars[1:])
        found = (block for block in self.blocks if block.is_packed and block.shapes == shapes)
        return next((block for block in found if len(block.leaf_of_chunk) == value.aval.shape[-2]), None)

    def _has_whole_trees(self, value: _Value) -> bool:
        """Return whether a call for squared lengths has trees like the parameters."""
        avals = [operand.aval for operand in value.operands]
        number = len(self.model.leaves)
        if not self.blocks:
            return False
        shapes = [value.aval.shape + leaf.shape for leaf in self.model.leaves]
        if value.aval.ndim and len(avals) > number:
            shapes += [leaf.shape for leaf in self.model.leaves]
        trees = [avals[start : start + number] for start in range(0, len(avals), number)]
        return shapes == [aval.shape for aval in avals] and all(
            block.fits(tree) for block in self.blocks for tree in trees
        )

    def _sum_of_squares(self, value: _Value) -> Array:
        """Return squared lengths over all entries, with the small leaves packed."""
        operands = value.operands
        key = value.aval.shape, tuple(operand.source for operand in operands)
        if key in self.packed:
            return self.packed[key]

        number = len(self.model.leaves)
        trees = []
        for leaves in (operands[start : start + number] for start in range(0, len(operands), number)):
            parts = []
            for block in self.blocks:
                small, large = block.split()
                if small:
                    packed = self._pack(
                        [leaves[index] for index in small.indices], small.shapes, small.strides, False, MAX_DEPTH
                    )
                    parts.append(self._with_zero_padding(small, packed))
                parts += [self.whole(leaves[index]) for index in large]
            trees.append(parts)
        self.packed[key] = (squared_lengths if value.aval.ndim else squared_length)(*trees).astype(value.aval.dtype)
        return self.packed[key]

    def _choose(self, value: _Value) -> _Value:
        """Return the operand of `_unless_mixed` that is this result."""
        operands = value.operands
        number = len(value.equation.outvars)
        pending = operands[2 * number :]
        seen = set()
        while pending:
            ancestor = pending.pop()
            if ancestor.equation is not None and id(ancestor.equation) not in seen:
                if self._mixes(ancestor.equation):
                    return operands[value.position]
                seen.add(id(ancestor.equation))
                pending += ancestor.operands
        return operands[number + value.position]

    def _mixes(self, equation: Any) -> bool:
        if id(equation) not in self.mixing:
            self.mixing[id(equation)] = self.model.is_mixed_by(equation, counts_norms=True)
        return self.mixing[id(equation)]

    def _pack(
        self, values: Sequence[_Value], shapes: tuple[Shape, ...], strides: tuple[int, ...], is_split: bool, depth: int
    ) -> Array:
        """Return the packed entries of one value for each leaf; the padding is undefined.

        The values have the same dtype and leading axes, and broadcast to their leaves.
        """
        key = tuple(value.source for value in values), shapes
        if key in self.packed:
            return self.packed[key]

        groups = defaultdict(list)
        rules = [
            self._rule(value.source, shape) if depth else _Recipe(None)
            for value, shape in zip(values, shapes, strict=True)
        ]
        for index, rule in enumerate(rules):
            groups[rule.kind].append(index)

        leading = leading_shape(values[0].aval, shapes[0])
        counts = list(map(entries.num_chunks, shapes, strides))
        parts = []
        for indices in groups.values():
            leaves = tuple(shapes[index] for index in indices), tuple(strides[index] for index in indices), is_split
            rule = rules[indices[0]]
            is_zero = True
            if rule.apply:
                columns = zip(*(rules[index].operands for index in indices), strict=True)
                operands = [self._pack(column, *leaves, depth - 1) for column in columns]
                is_zero = rule.keeps_zero([id(operand) in self.zero_padded for operand in operands])
                parts.append(rule.apply((*leading, sum(counts[index] for index in indices), CHUNK), *operands))
            else:
                arrays = (_expand(self.whole(values[index]), leading + shapes[index]) for index in indices)
                parts.append(entries.pack_entries(*leaves, self.blocks[0].turn, *arrays))
            if is_zero:
                self.zero_padded[id(parts[-1])] = parts[-1]

        self.packed[key] = _in_order(parts, list(groups.values()), counts)
        return self.packed[key]

    def _rule(self, value: _Value, shape: Shape) -> _Recipe:
        """Return the rule for a value of a leaf with this shape."""
        leading = leading_shape(value.aval, shape)
        own_shape = value.aval.shape[len(leading) :]
        if own_shape != shape:
            return self._repeat(value, leading) if set(own_shape) <= {1} else _Recipe(None)
        if value.equation is None or value.equation.effects:
            return _Recipe(None)

        if value.name == "broadcast_in_dim":
            return self._broadcast_rule(value, shape)
        if value.name == "dot_general":
            return self._product_rule(value, shape)
        if value.name == "cond" and not self._mixes(value.equation):
            branches = [value.inside(branch, skipped=1) for branch in value.equation.params["branches"]]
            return _operation_rule(value, shape, [value.operands[0], *branches], partial(_entrywise, lax.select_n))
        return _simple_rule(value, shape)

    def _broadcast_rule(self, value: _Value, shape: Shape) -> _Recipe:
        operand = value.operands[0]
        num_leading = value.aval.ndim - len(shape)
        lengths = dict(zip(value.equation.params["broadcast_dimensions"], operand.aval.shape, strict=True))
        spread = tuple(lengths.get(axis, 1) for axis in range(value.aval.ndim))
        if set(spread[num_leading:]) <= {1}:
            return self._repeat(operand.source, spread[:num_leading])
        if tuple(lengths.get(axis) for axis in range(num_leading, value.aval.ndim)) != shape:
            return _Recipe(None)

        def apply(result: Shape, block: Array) -> Array:
            return jnp.broadcast_to(block.reshape(*spread[:num_leading], *result[-2:]), result)

        return _operation_rule(value, shape, [operand], apply, spread[:num_leading])

    def _product_rule(self, value: _Value, shape: Shape) -> _Recipe:
        """Return the rule for weighted sums over leading axes."""
        weights, rows = value.operands
        (_, summed), (_, batch) = value.equation.params["dimension_numbers"]
        if not _has_only_leading(rows, shape, (*summed, *batch)):
            return _Recipe(None)

        def apply(_: Shape, block: Array) -> Array:
            return jnp.asarray(jaxprs.bind(value.equation, [self.whole(weights), block])[0])

        return _operation_rule(value, shape, [rows], apply, (_parameters(value), self._key(weights, MAX_KEY_DEPTH)))

    def _repeat(self, value: _Value, leading: Shape) -> _Recipe:
        """Return the rule for a factor of shape `leading` that all entries share."""
        while value.name in ("reshape", "broadcast_in_dim") and _keeps_entries(value):
            value = value.operands[0].source

        def apply(shape: Shape) -> Array:
            return jnp.broadcast_to(jnp.reshape(self.whole(value), (*leading, 1, 1)), shape)

        is_zero = _is_number(value) and not np.any(value.array)
        return _Recipe(("repeat", leading, self._key(value, MAX_KEY_DEPTH)), (), apply, lambda _: is_zero)

    def _key(self, value: _Value, depth: int) -> Hashable:
        """Return a key that only equal values share. Each leaf has its own copy of a factor."""
        value = value.source
        if value not in self.keys:
            is_simple = value.name in (*ENTRYWISE, "broadcast_in_dim", "convert_element_type", "reshape")
            if _is_number(value):
                key: Hashable = np.asarray(value.array).tobytes()
            elif is_simple and depth:
                key = value.name, _parameters(value), *(self._key(each, depth - 1) for each in value.operands)
            else:
                key = value
            self.keys[value] = value.aval.shape, value.aval.dtype, key
        return self.keys[value]


def _simple_rule(value: _Value, shape: Shape) -> _Recipe:
    """Return the rule for an operation whose operands are all packed."""
    operands = value.operands

    def bind(*blocks: Array) -> Array:
        return jnp.asarray(jaxprs.bind(value.equation, blocks)[0])

    if value.name in ENTRYWISE:
        return _operation_rule(value, shape, operands, partial(_entrywise, bind), _parameters(value))
    if value.name == "convert_element_type":
        dtype = value.aval.dtype
        if jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize >= operands[0].aval.dtype.itemsize:
            return _operation_rule(value, shape, operands, lambda _, block: block.astype(dtype))
    if value.name == "reshape" and _keeps_entries(value) and _has_only_leading(operands[0], shape, ()):
        return _operation_rule(value, shape, operands, lambda result, block: block.reshape(result))
    if value.name == "reduce_sum" and _has_only_leading(operands[0], shape, value.equation.params["axes"]):
        return _operation_rule(value, shape, operands, lambda _, block: bind(block), _parameters(value))
    return _Recipe(None)


def _operation_rule(
    value: _Value, shape: Shape, operands: Sequence[_Value], apply: Callable[..., Array], details: Hashable = None
) -> _Recipe:
    types = tuple((leading_shape(operand.aval, shape), operand.aval.dtype) for operand in operands)
    return _Recipe((value.name, details, types), operands, apply, partial(_keeps_zero, value.name))


def _keeps_zero(name: str, are_zero: Sequence[bool]) -> bool:
    """Return whether an operation gives 0 for finite operands, of which these are 0."""
    if name == "mul":
        return any(are_zero)
    if name in ("cond", "select_n"):
        return all(are_zero[1:])
    return all(are_zero) and name not in ("div", "exp", "integer_pow", "log", "pow", "rsqrt")


def _entrywise(operation: Callable[..., Array], shape: Shape, *blocks: Array) -> Array:
    return operation(*(_expand(block, shape) for block in blocks))


def _has_only_leading(value: _Value, shape: Shape, axes: Sequence[int]) -> bool:
    """Return whether a value ends in the axes of its leaf, and `axes` come before them."""
    leading = leading_shape(value.aval, shape)
    return value.aval.shape == leading + shape and all(axis < len(leading) for axis in axes)


def _is_call(value: _Value, function: Any) -> bool:
    return value.name in ("jit", "pjit") and value.equation.params["name"] == function.__name__


def _is_number(value: _Value) -> bool:
    """Return whether a value is a constant with a few known numbers."""
    is_known = value.equation is None and isinstance(value.array, np.ndarray | np.generic | int | float)
    return is_known and value.aval.size <= CHUNK


def _parameters(value: _Value) -> str:
    return repr([item for item in value.equation.params.items() if item[0] != "sharding"])


def _keeps_entries(value: _Value) -> bool:
    """Return whether a reshape or a broadcast keeps the number and order of the entries."""
    return bool(value.aval.size == value.operands[0].aval.size and value.equation.params.get("dimensions") is None)


def _expand(array: Any, shape: Shape) -> Array:
    return array if isinstance(array, Array) and array.shape == shape else jnp.broadcast_to(array, shape)


def _in_order(parts: Sequence[Array], groups: Sequence[Sequence[int]], counts: Sequence[int]) -> Array:
    """Merge the packed blocks of groups of leaves. Leaf j has `counts[j]` chunks."""
    if len(parts) == 1:
        return parts[0]
    pieces: dict[int, Array] = {}
    for part, indices in zip(parts, groups, strict=True):
        ends = itertools.accumulate(counts[index] for index in indices)
        pieces |= {index: part[..., end - counts[index] : end, :] for index, end in zip(indices, ends, strict=True)}
    return jnp.concatenate([pieces[index] for index in range(len(counts))], axis=-2)
