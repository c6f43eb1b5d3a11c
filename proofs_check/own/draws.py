"""Follow each random number through the jaxpr of a run, to record how it is used or to give it a chosen value.

A number is tracked by its *identity*, which `marked_keys.identities` derives from its
key and its position. A key that is used twice, or by several workers, therefore gives
one number and not two. The following uses have only a few outcomes:

    below       a uniform number is compared with a threshold, which may depend on the run
    integer     `jax.random.randint`
    order       uniform numbers are compared with each other, or sorted, as for a permutation
    top         only the positions of the k largest are used; "subset" if their order does not matter either

Any other use, such as the logarithm that gives an exponential random number, has the
kind "other".
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array, lax

from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import Jaxpr, JaxprEqn, Literal, Tracer
from elastic_jax._engine.jaxprs import bind
from proofs_check import rewritten
from proofs_check.own import marked_keys

_MOVES = frozenset(
    ("reshape", "squeeze", "broadcast_in_dim", "slice", "dynamic_slice", "transpose", "rev", "copy", "split", "unstack")
)
"""Operations that only move the entries of their first operand."""
_COMPARISONS = ("lt", "le", "gt", "ge")


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Use:
    """The use of random numbers in one operation. Each loop around it adds a leading axis to the arrays."""

    kind: str = field(metadata={"static": True})
    identities: Any
    """int64[N], or [N, m] for rows that are ordered. 0 for numbers drawn from keys without an outcome number."""
    limits: Any = None
    """Either float64[N] thresholds for uniform numbers in [0, 1), or int64[N] counts of possible integers."""
    is_needed: Any = None
    """bool[N]. False where a mask hides the result of a comparison."""
    k: int = field(default=0, metadata={"static": True})


class Cells(NamedTuple):
    """For one outcome, the subinterval of [0, 1) that contains each of D random numbers."""

    identities: Array
    """int64[D]."""
    low: Array
    """float64[D]."""
    high: Array
    """float64[D]. Equal to `low` for a number that is chosen before the run."""
    digits: Array
    """int64[D]. The digits select a subinterval whenever run-dependent thresholds split the cell; -1 if none do."""


def uses(run: Callable[..., Any], flag: Array, *arguments: Any) -> list[Use]:
    """Return the uses of all random numbers that the results of `run(*arguments)` depend on.

    In the traced program, every value that depends on a random number also depends on
    `flag`, bool[]. The value of `flag` is ignored.
    """
    walk = _Walk(flag=flag)
    _trace_and_walk(run, arguments, walk)
    return walk.uses


def within(cells: Cells, most_shared: int, run: Callable[..., Any], *arguments: Any) -> tuple[Any, Cells]:
    """Return `run(*arguments)` with each random number inside its cell, and the cells after the run has split them.

    `most_shared` is the largest number of run-dependent thresholds that a single
    operation compares one number with.
    """
    walk = _Walk(cells=cells, most_shared=most_shared)
    return _trace_and_walk(run, arguments, walk), walk.cells


def _trace_and_walk(run: Callable[..., Any], arguments: Sequence[Any], walk: _Walk) -> Any:
    closed, shapes = jax.make_jaxpr(run, return_shape=True)(*arguments)
    # numbers that nothing depends on, such as the time of a clock that no worker waits for, must not count
    program = jaxprs.eliminate_dead_code(closed)
    results = walk.evaluate(program, jax.tree.leaves(arguments))
    return jax.tree.unflatten(jax.tree.structure(shapes), list(map(walk.as_array, results)))


class _Uniform(NamedTuple):
    """An array of numbers low + span · u, with u uniform in [0, 1), that has not entered any computation yet."""

    values: Array
    identities: Array
    low: float
    span: float


@dataclass
class _Walk:
    """A jaxpr interpreter. With a `flag` it collects uses; with `cells` it substitutes chosen random numbers."""

    flag: Any = None
    cells: Any = None
    most_shared: int = 0
    uses: list[Use] = field(default_factory=list)

    def evaluate(self, closed: Any, arguments: Sequence[Any]) -> list[Any]:
        """Return the flat results of a closed jaxpr; arguments and results may be `_Uniform`."""
        program = closed.jaxpr
        comparisons: list[tuple[int, Any]] = []
        known: dict[Any, Any] = {}

        def rule(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
            results = self._evaluate_equation(equation, operands, program)
            if equation.primitive.name in _COMPARISONS and self.uses and self.uses[-1].kind == "compared":
                self.uses[-1] = replace(self.uses[-1], kind="below")
                comparisons.append((len(self.uses) - 1, equation.outvars[0]))
            return results

        outputs = jaxprs.walk(closed, arguments, rule, known=known)

        # A mask can hide the result of a comparison: a worker's message to itself arrives, whatever its coin says.
        for index, result in comparisons:
            reader, *others = _readers(program, result)
            if not others and reader is not None and reader.primitive.name in ("and", "or"):
                [other] = [atom for atom in reader.invars if atom is not result] or [result]
                mask = other.val if isinstance(other, Literal) else known[other]
                if np.shape(mask) == result.aval.shape:
                    self.uses[index] = replace(
                        self.uses[index], is_needed=jnp.ravel(mask) == (reader.primitive.name == "and")
                    )
        return outputs

    def as_array(self, operand: Any) -> Any:
        """Return an operand as a plain array. For uniform numbers, this is recorded as a use of kind "other"."""
        if not isinstance(operand, _Uniform):
            return operand
        self._record_use(Use("other", operand.identities))
        return operand.values

    def _record_use(self, use: Use) -> None:
        if self.flag is not None:
            self.uses.append(use)

    def _depend_on_flag(self, result: Array) -> Array:
        return result if self.flag is None else jnp.where(self.flag, result, result)

    def _evaluate_equation(self, equation: JaxprEqn, operands: list[Any], program: Jaxpr) -> Sequence[Any]:
        name = equation.primitive.name
        has_keys = any(_is_key(atom) for atom in equation.invars)
        has_uniform = any(isinstance(operand, _Uniform) for operand in operands)
        if not has_keys and not has_uniform:
            return bind(equation, operands)
        if has_uniform and (results := self._evaluate_on_uniform(equation, operands, program)) is not None:
            return results
        if name in ("jit", "pjit") and not _sampler_name(equation):
            return self.evaluate(equation.params["jaxpr"], operands)

        operands = list(map(self.as_array, operands))
        if has_keys and name in ("scan", "cond"):
            return self._scan(equation, operands) if name == "scan" else self._cond(equation, operands)
        if not _consumes_keys(equation):
            return bind(equation, operands)
        if (drawn := self._evaluate_draw(equation, operands)) is not None:
            return [drawn]
        for atom, operand in zip(equation.invars, operands, strict=True):
            if _is_key(atom):
                self._record_use(Use("other", marked_keys.identities(operand, ())))
        return list(map(self._depend_on_flag, bind(equation, operands)))

    def _evaluate_draw(self, equation: JaxprEqn, operands: list[Any]) -> Any:
        """Return the result of an operation that draws bits, uniform numbers or integers; None for any other."""
        sources: list[Any] = []

        def record_source(inner: JaxprEqn, inputs: list[Any]) -> Sequence[Any]:
            if inner.primitive.name == "random_bits" and inner.params["bit_width"] >= 32:
                sources.append(marked_keys.identities(inputs[0], inner.params["shape"]))
            elif inner.primitive.name in ("random_bits", "transpose"):  # too coarse, or not in the order of the result
                sources.append(None)
            return bind(inner, inputs)

        if not (sampler := _sampler_name(equation)):
            return None
        is_call = sampler != "random_bits"
        [values] = (
            rewritten.run(equation.params["jaxpr"], operands, record_source)
            if is_call
            else record_source(equation, operands)
        )
        if not sources or any(source is None or source.shape != values.shape for source in sources):
            return None

        values = self._depend_on_flag(values)
        bounds = operands[1:]
        if sampler == "random_bits":
            return _Uniform(values, sources[0], 0.0, 2.0 ** equation.params["bit_width"])
        if sampler == "_uniform":
            if any(isinstance(bound, Tracer) or np.ndim(bound) for bound in bounds):
                return None
            low, high = map(float, bounds)
            return _Uniform(values, sources[0], low, high - low) if low < high else None

        if any(np.shape(bound) not in ((), values.shape) for bound in bounds):
            return None
        first, end = (jnp.broadcast_to(bound, values.shape).astype(jnp.int64) for bound in bounds)
        num_values = jnp.maximum(end - first, 1)
        self._record_use(Use("integer", sources[0].ravel(), num_values.ravel()))
        for source in sources[1:]:  # they are a part of the same integer, and must not have another use
            self._record_use(Use("integer", source.ravel(), jnp.ones(source.size, jnp.int64)))
        return self._substitute_midpoints(sources[0], values, lambda u: first + jnp.floor(u * num_values))

    def _evaluate_on_uniform(self, equation: JaxprEqn, operands: list[Any], program: Jaxpr) -> Sequence[Any] | None:
        """Return the results of an operation that moves, compares or orders uniform numbers; None for any other."""
        name = equation.primitive.name
        first, *rest = operands
        uniform = [operand for operand in operands if isinstance(operand, _Uniform)]
        if name in (*_COMPARISONS, "eq", "ne") and len(uniform) == 2 and uniform[0][2:] == uniform[1][2:]:
            pairs = jnp.stack(jnp.broadcast_arrays(*(operand.identities for operand in uniform)), axis=-1)
            self._record_use(Use("order", pairs.reshape(-1, 2)))
            return bind(equation, list(map(self._values_for_ranking, uniform)))
        if len(uniform) > 1:
            return None
        if name in _COMPARISONS:
            return [self._compare_with_threshold(equation, operands)]
        if first is not uniform[0]:
            return None

        if name in _MOVES:
            moved = zip(*(bind(equation, [array, *rest]) for array in first[:2]), strict=True)
            return [first._replace(values=values, identities=identities) for values, identities in moved]
        if name == "convert_element_type" and np.can_cast(first.values.dtype, equation.params["new_dtype"]):
            return [first._replace(values=bind(equation, [first.values])[0])]
        if (ordering := _ordering_use(equation, program)) is None:
            return None
        kind, axis = ordering
        rows = jnp.moveaxis(first.identities, axis, -1)
        self._record_use(Use(kind, rows.reshape(-1, rows.shape[-1]), k=equation.params.get("k", 0)))
        return bind(equation, [self._values_for_ranking(first), *rest])

    def _compare_with_threshold(self, equation: JaxprEqn, operands: list[Any]) -> Array:
        """Compare uniform numbers with thresholds."""
        is_first = isinstance(operands[0], _Uniform)
        uniform, threshold = operands if is_first else operands[::-1]
        [actual] = bind(equation, [uniform.values, threshold] if is_first else [threshold, uniform.values])
        identities = jnp.broadcast_to(uniform.identities, actual.shape)
        limits = jnp.broadcast_to((jnp.asarray(threshold, jnp.float64) - uniform.low) / uniform.span, actual.shape)
        self._record_use(Use("compared", identities.ravel(), limits.ravel()))
        if self.most_shared and actual.size:
            self.cells = _split_cells(self.cells, self.most_shared, identities.ravel(), limits.ravel())
        asks_below = (equation.primitive.name in ("lt", "le")) == is_first
        return self._substitute_midpoints(identities, actual, lambda u: (u < limits) == asks_below)

    def _values_for_ranking(self, uniform: _Uniform) -> Array:
        return self._substitute_midpoints(uniform.identities, uniform.values, lambda u: uniform.low + uniform.span * u)

    def _substitute_midpoints(self, identities: Array, actual: Array, transform: Callable[[Array], Array]) -> Array:
        """Return `transform` of the cell's midpoint for each number that has a cell, and `actual` for the others."""
        if self.cells is None:
            return actual
        matches = identities[..., None] == self.cells.identities
        # the empty cell at 1 gives a possible run, too
        middles = lax.stop_gradient(jnp.minimum((self.cells.low + self.cells.high) / 2, 1 - 2.0**-53))
        values = transform(jnp.sum(jnp.where(matches, middles, 0.0), axis=-1))
        return jnp.where(matches.any(axis=-1), values.astype(actual.dtype), actual)

    def _evaluate_body(self, closed: Any, cells: Any, arguments: Sequence[Any]) -> tuple[Any, list[Any], list[Use]]:
        """Evaluate a loop body or a branch, and return its cells, results and uses."""
        walk = replace(self, cells=cells, uses=[])
        results = list(map(walk.as_array, walk.evaluate(closed, arguments)))
        return walk.cells, results, walk.uses

    def _scan(self, equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        constants, first, inputs = (operands[part] for part in jaxprs.parts_of_scan(equation))

        def step(carry: tuple[Any, list[Any]], row: list[Any]) -> tuple[Any, Any]:
            cells, results, uses = self._evaluate_body(
                equation.params["jaxpr"], carry[0], [*constants, *carry[1], *row]
            )
            return (cells, results[: len(first)]), (results[len(first) :], uses)

        options = {name: equation.params[name] for name in ("length", "reverse")}
        (self.cells, last), (outputs, uses) = lax.scan(step, (self.cells, first), inputs, **options)
        self.uses += uses
        return [*last, *outputs]

    def _cond(self, equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        """Evaluate a `cond`. Uses in branches that are not taken get the identity 0."""
        branches = [functools.partial(self._evaluate_body, branch) for branch in equation.params["branches"]]
        shapes = [[] if self.flag is None else jax.eval_shape(branch, None, operands[1:])[2] for branch in branches]

        def run_branch(index: int, cells: Any, arguments: list[Any]) -> tuple[Any, list[Any], list[Use]]:
            uses = jax.tree.map(jnp.zeros_like, shapes)
            cells, results, uses[index] = branches[index](cells, arguments)
            return cells, results, [use for branch_uses in uses for use in branch_uses]

        choices = [functools.partial(run_branch, index) for index in range(len(branches))]
        self.cells, results, uses = lax.switch(operands[0], choices, self.cells, operands[1:])
        self.uses += uses
        return list(results)


def _split_cells(cells: Cells, max_cuts: int, identities: Array, limits: Array) -> Cells:
    """Split each cell at the thresholds of its number, and keep the part that its next digit selects.

    `identities` and `limits` have shape [N].
    """
    low = cells.low[:, None]
    high = cells.high[:, None]
    matches = (cells.identities[:, None] == identities) & (cells.digits[:, None] >= 0)
    cuts = jnp.where(matches, jnp.clip(limits, low, high), high)
    cuts = jnp.min(cuts, axis=1, keepdims=True) if max_cuts == 1 else jnp.sort(cuts, axis=1)[:, :max_cuts]
    digits, part = jnp.divmod(cells.digits, jnp.sum(matches, axis=1) + 1)
    ends = jnp.take_along_axis(jnp.concatenate([low, cuts, high], axis=1), part[:, None] + jnp.arange(2), axis=1)
    return Cells(cells.identities, ends[:, 0], ends[:, 1], digits)


def _is_key(atom: Any) -> bool:
    return marked_keys.is_numbered(atom.aval.dtype)


def _consumes_keys(equation: JaxprEqn) -> bool:
    """Return whether an operation, or one nested in it, turns keys into something other than keys."""
    if inner := list(jaxprs.jaxprs_in_params(equation.params)):
        return any(_consumes_keys(operation) for program in inner for operation in program.eqns)
    return any(map(_is_key, equation.invars)) and not all(map(_is_key, equation.outvars))


def _sampler_name(equation: JaxprEqn) -> str:
    """Return "random_bits", "_uniform" or "_randint" for these operations of `jax.random`, and "" otherwise."""
    name = jaxprs.random_function(equation) or equation.primitive.name
    is_known = name == "random_bits" or (name in ("_uniform", "_randint") and len(equation.invars) == 3)
    return name if is_known and _is_key(equation.invars[0]) else ""


def _readers(program: Jaxpr, variable: Any) -> list[JaxprEqn | None]:
    """Return the operations that read a variable, plus a None entry if the variable is an output of the program."""
    readers: list[JaxprEqn | None] = [
        equation for equation in program.eqns if any(atom is variable for atom in equation.invars)
    ]
    if any(atom is variable for atom in program.outvars):
        readers.append(None)
    return readers


def _ordering_use(equation: JaxprEqn, program: Jaxpr) -> tuple[str, int] | None:
    """Return the kind of use and the axis if an operation reads only the order of its first operand, else None."""
    name = equation.primitive.name
    params = equation.params
    if name in ("argmax", "argmin"):
        return "order", params["axes"][0]
    if name not in ("sort", "top_k") or _readers(program, equation.outvars[0]):
        return None
    if name == "sort":
        return "order", params["dimension"]
    last = equation.outvars[1].aval.ndim - 1  # type: ignore[attr-defined]
    axis = params.get("axis", last)
    return "subset" if axis in (-1, last) and _only_scatters_constant(program, equation.outvars[1]) else "top", axis


def _only_scatters_constant(program: Jaxpr, indices: Any) -> bool:
    """Return whether indices [..., k] are used only in `array.at[indices].set(one number)`."""
    derived = {indices}
    constant = set()
    column = (*indices.aval.shape, 1)
    for equation in program.eqns:
        name = equation.primitive.name
        result = equation.outvars[0] if equation.outvars else None
        read = [atom for atom in equation.invars if not isinstance(atom, Literal) and atom not in constant]
        if not read and name in ("broadcast_in_dim", "convert_element_type"):
            constant.add(result)
        elif derived.isdisjoint(read):
            continue
        elif name == "scatter":
            array, targets, _ = equation.invars
            is_by_rows = len(column) - 2 in equation.params["dimension_numbers"].scatter_indices_batching_dims
            if is_by_rows or targets.aval.shape != column or set(read) - {array} != {targets} or array in derived:  # type: ignore[attr-defined]
                return False
        elif derived.issuperset(read) and (
            name in ("lt", "add", "select_n", "convert_element_type")  # negative indices count from the end
            or (name == "broadcast_in_dim" and result.aval.shape == column)  # type: ignore[union-attr]
        ):
            derived.add(result)
        else:
            return False
    return not any(atom in derived for atom in program.outvars if not isinstance(atom, Literal))
