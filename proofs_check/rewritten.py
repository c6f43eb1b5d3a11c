"""Run a traced program with some of its operations replaced."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import Array, lax

from elastic_jax._engine import jaxprs
from elastic_jax._engine.jax_internals import JaxprEqn
from elastic_jax._engine.jaxprs import bind, called_program, parts_of_scan
from proofs_check import traced

Rule = Callable[[JaxprEqn, list[Any]], Sequence[Any]]
"""`rule(equation, operands) -> results`; `bind` is the rule that changes nothing."""


def run(closed: Any, arguments: Sequence[Any], rule: Rule, *, enters_loops: bool = True) -> list[Any]:
    """Evaluate a closed jaxpr with `rule` applied to each operation, and return its flat results.

    Args:
        closed: a closed jaxpr, as `jax.make_jaxpr` returns it.
        arguments: its flat arguments.
        rule: evaluates one operation. A while loop is passed to it as a single
            operation.
        enters_loops: if False, scans and conditionals are also passed to `rule` as
            single operations.
    """

    def evaluate_equation(equation: JaxprEqn, operands: list[Any]) -> Sequence[Any]:
        if (inner := called_program(equation)) is not None:
            return run(inner, operands, rule, enters_loops=enters_loops)
        if enters_loops and equation.primitive.name == "scan":
            return _rewrite_scan(equation, operands, rule)
        if enters_loops and equation.primitive.name == "cond":
            branches = [partial(run, branch, rule=rule) for branch in equation.params["branches"]]
            return list(lax.switch(operands[0], branches, operands[1:]))
        return rule(equation, operands)

    return jaxprs.walk(closed, arguments, evaluate_equation)


def call(function: Callable[..., Any], rule: Rule, *arguments: Any, enters_loops: bool = True) -> Any:
    """Return `function(*arguments)`, evaluated with `rule` applied to each operation; see `run`."""
    program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    results = run(program, jax.tree.leaves(arguments), rule, enters_loops=enters_loops)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _rewrite_scan(equation: JaxprEqn, operands: list[Any], rule: Rule) -> list[Any]:
    constants, first, inputs = (operands[part] for part in parts_of_scan(equation))

    def step(carry: list[Any], row: list[Any]) -> tuple[list[Any], list[Any]]:
        results = run(equation.params["jaxpr"], [*constants, *carry, *row], rule)
        return results[: len(carry)], results[len(carry) :]

    last, outputs = lax.scan(step, first, inputs, length=equation.params["length"], reverse=equation.params["reverse"])
    return [*last, *outputs]


def with_finite_derivatives(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that infinite or NaN entries contribute nothing to its derivatives.

    In reverse mode, the derivative of C / t at t = 0 is NaN even if that entry is not
    used. Without this wrapper, the NaN would be added to the derivative with respect to
    C.
    """

    def rule(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        result: Any = equation.outvars[0].aval if equation.primitive.name in traced.ENTRYWISE else None
        if result is not None and result.dtype == jnp.float64 and equation.primitive.name != "select_n":
            operands = [_finite_cotangent(jnp.broadcast_to(operand, result.shape)) for operand in operands]
        return bind(equation, operands)

    return partial(call, function, rule)


@jax.custom_vjp
def _finite_cotangent(value: Array) -> Array:
    return value


def _finite(_: None, cotangent: Array) -> tuple[Array]:
    return (cotangent if cotangent.dtype == jax.dtypes.float0 else jnp.where(jnp.isfinite(cotangent), cotangent, 0),)


_finite_cotangent.defvjp(lambda value: (value, None), _finite)
