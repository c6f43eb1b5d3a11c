"""Reading traced programs: their equations, and the one walker by which all analyses evaluate them."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.core import eval_jaxpr
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, jaxprs_in_params
from jax.interpreters.partial_eval import dce_jaxpr


def equations(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yield the equations of a program, each followed by those nested in it."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in jaxprs_in_params(equation.params):
            yield from equations(inner)


def selects_among_kinds(program: Jaxpr) -> bool:
    """Return whether `lax.select` gets keys of two generators, which JAX notices only when it lowers the program."""
    choices: list[Any] = [each.invars[1:] for each in equations(program) if each.primitive.name == "select_n"]
    return any(len({case.aval.dtype for case in cases}) > 1 for cases in choices)


def called_program(equation: JaxprEqn) -> Any:
    """Return the closed jaxpr that an equation merely calls with its operands; None for any other equation."""
    is_call = equation.primitive.name in ("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call")
    return equation.params.get("jaxpr", equation.params.get("call_jaxpr")) if is_call else None


def parts_of_scan(equation: JaxprEqn) -> tuple[slice, slice, slice]:
    """Return where the constants, the carry and the rows are among the operands of a scan."""
    if "ft_in" in equation.params:  # since JAX 0.11
        num_constants, num_carried, _ = map(len, equation.params["ft_in"].unpack())
    else:
        num_constants, num_carried = equation.params["num_consts"], equation.params["num_carry"]
    return slice(num_constants), slice(num_constants, end := num_constants + num_carried), slice(end, None)


def random_function(equation: JaxprEqn) -> str | None:
    """Return the name of the jitted function in `jax.random` that an equation calls; None for any other equation."""
    inner = called_program(equation)
    is_own = inner is not None and re.search(r"jax[/\\]_src[/\\]random", inner.jaxpr.debug_info.func_src_info or "")
    return equation.params.get("name") if is_own else None


def callers(equation: JaxprEqn, package: str) -> set[str]:
    """Return the names of a package's functions that were running when an equation was traced."""
    frames = getattr(equation.source_info.traceback, "frames", ())
    return {frame.function_name for frame in frames if re.search(rf"[/\\]{package}[/\\]", frame.file_name)}


def without_dead_code(closed: ClosedJaxpr) -> ClosedJaxpr:
    """Return a program with the same arguments, and only the equations that its results need."""
    program, _ = dce_jaxpr(closed.jaxpr, [True] * len(closed.out_avals), instantiate=True)
    return ClosedJaxpr(program, closed.consts)


def pruned(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return `function` without the operations that its result does not need.

    JAX does not remove them from the body of a `while_loop`, and XLA does not remove all from a conditional in it.
    """

    def call(given: Any) -> Any:
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(given)
        needed = without_dead_code(closed)
        results = eval_jaxpr(needed.jaxpr, needed.consts, *jax.tree.leaves(given))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return call


def needed_part(closed: ClosedJaxpr, num_wanted: int) -> tuple[ClosedJaxpr, list[bool], list[bool]]:
    """Reduce the body of a loop, (carry, others) -> carry, to what the first entries of the carry need in any pass.

    Returns:
        The program, and which entries of the carry and of the other arguments it still has.
    """
    size = len(closed.out_avals)
    is_needed, num_others = [place < num_wanted for place in range(size)], len(closed.in_avals) - size
    while True:
        program, is_read = dce_jaxpr(closed.jaxpr, is_needed, instantiate=is_needed + [False] * num_others)
        if is_read[:size] == is_needed:
            return ClosedJaxpr(program, closed.consts), is_needed, is_read[size:]
        is_needed = is_read[:size]


def bind(equation: JaxprEqn, operands: Sequence[Any]) -> list[Any]:
    """Return the results of an equation's operation on other operands."""
    with equation.ctx.manager:
        results = equation.primitive.bind(*operands, **equation.primitive.get_bind_params(equation.params))
    return list(results) if equation.primitive.multiple_results else [results]
