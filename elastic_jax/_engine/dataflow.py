"""Find out which operations of a traced function depend on which of its arguments.

A set of arguments is represented by an integer, with one bit for each argument. The set
on which a value depends is called its sources.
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
    """True if the operation is a call, whose own operations follow it in the list."""
    operands: list[int]
    """The sources of each operand."""


def operations(program: Jaxpr, arguments: Sequence[int], draws: int = 0) -> list[Operation]:
    """Return all operations, including nested operations, in the order of tracing.

    Args:
        program: the traced program.
        arguments: the sources of each of the program's arguments.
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
    """Return the programs that an equation calls with its operands.

    This is either one program, or the branches among which the first operand chooses.
    """
    signature = len(equation.invars) - (equation.primitive.name == "cond"), len(equation.outvars)
    parts = list(jaxprs_in_params(equation.params))
    return parts if all((len(part.invars), len(part.outvars)) == signature for part in parts) else []
