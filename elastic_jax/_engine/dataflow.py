"""Follow the arguments of a traced function through its program: which operation depends on which of them.

A set of arguments is an integer, with one bit for each.
"""

from __future__ import annotations

import operator
from collections.abc import Generator, Sequence
from functools import reduce
from typing import NamedTuple

from elastic_jax._engine.jax_internals import Jaxpr, JaxprEqn, Var, jaxprs_in_params


class Operation(NamedTuple):
    """An equation of a program, and what its operands depend on."""

    equation: JaxprEqn
    sources: int
    is_call: bool
    """True if the operations that it consists of follow."""
    operands: list[int]
    """The sources of each operand."""


def operations(program: Jaxpr, arguments: Sequence[int]) -> Generator[Operation, None, list[int]]:
    """Yield the operations in the order in which they were traced, also nested ones; return the sources of the results.

    Args:
        program: traced.
        arguments: the sources of each of its arguments.
    """
    known = dict(zip(program.invars, arguments, strict=True))
    for equation in program.eqns:
        operands = [known.get(each, 0) if isinstance(each, Var) else 0 for each in equation.invars]
        sources, parts = reduce(operator.or_, operands, 0), _parts(equation)
        yield Operation(equation, sources, bool(parts), operands)
        results = [sources] * len(equation.outvars)
        for part in parts:
            returned = yield from operations(part, operands[len(operands) - len(part.invars) :])
            if equation.primitive.name not in ("scan", "cond"):  # these also depend on earlier rounds, or the choice
                results = returned
        known.update(zip(equation.outvars, results, strict=True))
    return [known.get(each, 0) if isinstance(each, Var) else 0 for each in program.outvars]


def _parts(equation: JaxprEqn) -> list[Jaxpr]:
    """Return the programs that an equation calls with its operands: one, or the branches that the first one chooses."""
    signature = len(equation.invars) - (equation.primitive.name == "cond"), len(equation.outvars)
    parts = list(jaxprs_in_params(equation.params))
    return parts if all((len(part.invars), len(part.outvars)) == signature for part in parts) else []
