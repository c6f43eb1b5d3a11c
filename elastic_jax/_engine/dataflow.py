"""Follow the arguments of a traced function through its program: which operation depends on which of them.

A set of arguments is an integer, with one bit for each.
"""

import operator
from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

from elastic_jax._engine.jax_internals import Jaxpr, JaxprEqn
from elastic_jax._engine.jaxprs import jaxprs_in_params, walk


class Operation(NamedTuple):
    """An equation of a program, and what its operands depend on."""

    equation: JaxprEqn
    sources: int
    is_call: bool
    """True if the operations that it consists of follow."""
    operands: list[int]
    """The sources of each operand."""


def operations(program: Jaxpr, arguments: Sequence[int], draws: int = 0) -> list[Operation]:
    """Return the operations in the order in which they were traced, also nested ones.

    Args:
        program: traced.
        arguments: the sources of each of its arguments.
        draws: a further source, which all random numbers have.
    """
    visited: list[Operation] = []

    def rule(equation: JaxprEqn, operands: list[int]) -> list[int]:
        sources = reduce(operator.or_, operands, draws if equation.primitive.name == "random_bits" else 0)
        parts = _called_programs(equation)
        visited.append(Operation(equation, sources, bool(parts), operands))
        results = [sources] * len(equation.outvars)
        for part in parts:
            returned = walk(part, operands[len(operands) - len(part.invars) :], rule, constant=lambda _: 0)
            if equation.primitive.name not in ("scan", "cond"):  # these also depend on earlier rounds, or the choice
                results = returned
        return results

    walk(program, arguments, rule, constant=lambda _: 0)
    return visited


def _called_programs(equation: JaxprEqn) -> list[Jaxpr]:
    """Return the programs that an equation calls with its operands: one, or the branches that the first one chooses."""
    signature = len(equation.invars) - (equation.primitive.name == "cond"), len(equation.outvars)
    parts = list(jaxprs_in_params(equation.params))
    return parts if all((len(part.invars), len(part.outvars)) == signature for part in parts) else []
