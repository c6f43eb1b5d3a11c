"""Find which rows of some arrays a traced program reads, without having the arrays.

Gain: a round of FedAvg with 10 of 1,000 clients on `data.batches` is 6 times as fast as
without the engine.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array

from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import ClosedJaxpr, JaxprEqn


class UnknownRowsError(Exception):
    """The rows that a program reads cannot be predicted.

    An array is read as a whole, or at rows that depend on its entries or on the
    iteration of a loop.
    """


class Table(NamedTuple):
    """A placeholder for an array [n, ...]."""

    rows: list[Array]
    """int32[...] each: the rows that are read, in [0, n)."""


def follow(closed: ClosedJaxpr, operands: Sequence[Any]) -> list[Any]:
    """Evaluate a program as far as it does not depend on the entries of `Table`s.

    The rows that the program reads are appended to each `Table`. Operands and results
    are arrays, `Table`s, or None if they are unknown. All branches of a condition
    count.

    Raises:
        UnknownRowsError: the rows that are read cannot be predicted.
    """
    return jaxprs.walk(
        closed, operands, lambda equation, inputs: _follow_equation(equation, inputs) or [None] * len(equation.outvars)
    )


def _follow_equation(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
    """Return the results of an equation; None if all are unknown."""
    name = equation.primitive.name
    params = equation.params
    if not any(operand is None or isinstance(operand, Table) for operand in operands):
        return jaxprs.bind(equation, operands)
    if (inner := jaxprs.called_program(equation)) is not None:
        return follow(inner, operands)
    if not has_table(operands):
        return None
    if name == "cond":
        if any(has_table(follow(branch, operands[1:])) for branch in params["branches"]):
            raise UnknownRowsError(name)
    elif name == "scan":
        constants = operands[jaxprs.parts_of_scan(equation)[0]]
        changing = operands[len(constants) :]
        if has_table(changing) or has_table(follow(params["jaxpr"], constants + [None] * len(changing))):
            raise UnknownRowsError(name)
    elif (rows := _row_indices(equation, operands)) is None or has_table(operands[1:]):
        raise UnknownRowsError(name)
    else:
        length = equation.invars[0].aval.shape[0]  # type: ignore[attr-defined]  # an array
        operands[0].rows.append(jnp.clip(jnp.asarray(rows).astype(jnp.int32), 0, length - 1))
    return None


def _row_indices(equation: JaxprEqn, operands: list[Any]) -> Any:
    """Return the row indices if an equation reads single known rows, or else None."""
    name = equation.primitive.name
    params = equation.params
    if name not in ("dynamic_slice", "gather") or params["slice_sizes"][0] != 1 or not isinstance(operands[0], Table):
        return None
    if name == "dynamic_slice" or operands[1] is None:
        return operands[1]
    axes = params["dimension_numbers"].start_index_map
    return operands[1][..., axes.index(0)] if 0 in axes else None


def has_table(values: Sequence[Any]) -> bool:
    """Return whether any of the values is a `Table`."""
    return any(isinstance(value, Table) for value in values)
