"""Count the gradients that a step gets from its oracle.

The count includes calls in branches, in loops and under `vmap`. The step is traced once
more, with a marker on the gradients of each call. A call does not count if only its
losses are used. The program of the run itself does not have the markers.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax._core.tracing import counting
from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import JaxprEqn


def marker(grads: Any) -> Array:
    """Return True for each of the gradients [k, ...].

    The operation that computes this can be found again in a traced program.
    """
    leaf = jax.tree.leaves(grads)[0]
    return _counted_gradients(jnp.any(leaf != 0, axis=range(1, leaf.ndim)))


@jax.jit
def _counted_gradients(rows: Array) -> Array:
    return rows | True  # it depends on the gradients, so that `vmap` enlarges it with them


def count(step: Callable[..., Any], *args: Any, at_least: bool = False) -> Any:
    """Return the number of gradients that `step(*args)` computes.

    The result is None if the step does not call an oracle from `base.bind`. With
    `at_least`, `args` may be shapes, and the result is the integer for the cheapest
    branches.
    """
    with counting(True), jax.disable_jit(False):
        program = jaxprs.eliminate_dead_code(jax.make_jaxpr(step)(*args))
    enclosing = {equation.primitive.name for equation in jaxprs.equations(program.jaxpr) if _has_marker(equation)}
    if not enclosing:
        return None
    if at_least or not enclosing & {"cond", "while"}:
        return _min_count(program.jaxpr)
    return _evaluate_and_count(program, *jax.tree.leaves(args))[1]  # XLA keeps only what the conditions need


def _is_marker(equation: JaxprEqn) -> bool:
    return equation.params.get("name") == "_counted_gradients"


def _has_marker(equation: JaxprEqn) -> bool:
    nested = (inner for program in jaxprs.jaxprs_in_params(equation.params) for inner in program.eqns)
    return _is_marker(equation) or any(map(_has_marker, nested))


def _min_count(program: Any) -> int:
    total = 0
    for equation in program.eqns:
        nested = min(map(_min_count, jaxprs.jaxprs_in_params(equation.params)), default=0)
        total += equation.outvars[0].aval.size if _is_marker(equation) else nested * equation.params.get("length", 1)
    return total


def _evaluate_and_count(program: Any, *inputs: Any) -> tuple[list[Any], Array]:
    """Return a program's results, and the number of gradients on its path, int32[]."""
    counts = []

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        results, number = _evaluate_equation(equation, operands)
        counts.append(number)
        return results

    return jaxprs.walk(program, inputs, rule), jnp.int32(sum(counts))


def _evaluate_equation(equation: JaxprEqn, operands: list[Any]) -> tuple[list[Any], Any]:
    kind = equation.primitive.name
    params = equation.params
    if _is_marker(equation) or not _has_marker(equation):
        return jaxprs.bind(equation, operands), operands[0].size if _is_marker(equation) else 0
    if kind == "cond":
        return lax.switch(
            operands[0], [partial(_evaluate_and_count, branch) for branch in params["branches"]], *operands[1:]
        )
    if kind == "scan":
        constants, start, rows = (operands[part] for part in jaxprs.parts_of_scan(equation))

        def scan_body(carry: list[Any], row: list[Any]) -> tuple[list[Any], Any]:
            results, number = _evaluate_and_count(params["jaxpr"], *constants, *carry, *row)
            return results[: len(carry)], (results[len(carry) :], number)

        end, (stacked, numbers) = lax.scan(scan_body, start, rows, params["length"], params["reverse"])
        return [*end, *stacked], jnp.sum(numbers, dtype=jnp.int32)
    if kind == "while":
        body_start = params["cond_nconsts"]
        carry_start = body_start + params["body_nconsts"]

        def while_cond(carry: list[Any], total: Any) -> tuple[Any, ...]:
            (should_continue,), number = _evaluate_and_count(params["cond_jaxpr"], *operands[:body_start], *carry)
            return should_continue, carry, total + number

        def while_body(loop: tuple[Any, ...]) -> tuple[Any, ...]:
            carry, number = _evaluate_and_count(params["body_jaxpr"], *operands[body_start:carry_start], *loop[1])
            return while_cond(carry, loop[2] + number)

        return lax.while_loop(lambda loop: jnp.any(loop[0]), while_body, while_cond(operands[carry_start:], 0))[1:]
    return _evaluate_and_count(jaxprs.called_program(equation) or params["jaxpr"], *operands)
