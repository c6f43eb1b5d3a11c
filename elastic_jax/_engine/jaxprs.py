"""Read the equations of traced programs. All analyses evaluate programs by `walk`."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import jax
import numpy as np

from elastic_jax._core.descriptions import checksum
from elastic_jax._engine.jax_internals import ClosedJaxpr, Jaxpr, JaxprEqn, Literal, dce_jaxpr, eval_jaxpr

Value = TypeVar("Value")


def walk(
    program: Any,
    inputs: Sequence[Value],
    rule: Callable[[JaxprEqn, list[Value]], Sequence[Value]],
    *,
    constant: Callable[[Any], Value] = lambda array: array,
    known: dict[Any, Value] | None = None,
) -> list[Value]:
    """Evaluate a program on abstract values, and return the values of its results.

    The values can be of any kind, such as "differs between seeds".

    Args:
        program: a jaxpr, closed or not.
        inputs: the values of the program's arguments.
        rule: `rule(equation, operands)` returns the values of an equation's results.
            The rule must walk nested programs itself.
        constant: a function that returns the value of a constant array in the program.
            It gets None if the program does not hold the array.
        known: a dict that is filled with the values of all variables.
    """
    jaxpr = getattr(program, "jaxpr", program)
    known = {} if known is None else known
    arrays = getattr(program, "consts", None) or [None] * len(jaxpr.constvars)
    known.update(zip((*jaxpr.constvars, *jaxpr.invars), (*map(constant, arrays), *inputs), strict=True))

    def read(atoms: Sequence[Any]) -> list[Value]:
        return [constant(atom.val) if isinstance(atom, Literal) else known[atom] for atom in atoms]

    for equation in jaxpr.eqns:
        known.update(zip(equation.outvars, rule(equation, read(equation.invars)), strict=True))
    return read(jaxpr.outvars)


def jaxprs_in_params(params: Mapping[str, Any]) -> Iterator[Jaxpr]:
    """Yield the programs that are nested in an equation with these parameters."""
    for value in params.values():
        for part in value if isinstance(value, tuple) else (value,):
            if isinstance(part, Jaxpr | ClosedJaxpr):
                yield part if isinstance(part, Jaxpr) else part.jaxpr


def count(program: Jaxpr, name: str) -> int:
    """Count the equations with the primitive `name`, including nested equations."""
    return sum(equation.primitive.name == name for equation in equations(program))


def largest_bytes(program: Jaxpr) -> int:
    """Return the size of the largest array that a program computes."""
    avals: list[Any] = [result.aval for equation in equations(program) for result in equation.outvars]
    return max((int(aval.size * aval.dtype.itemsize) for aval in avals if hasattr(aval, "shape")), default=0)


def constant_bytes(program: ClosedJaxpr) -> int:
    """Return the bytes of the arrays that a program and its nested programs close over.

    References do not count, since a compiled program gets them as arguments.
    """
    values = [value for equation in equations(program.jaxpr) for value in equation.params.values()]
    parts = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    constants = [constant for part in (program, *parts) if isinstance(part, ClosedJaxpr) for constant in part.consts]
    arrays = {id(constant): constant for constant in constants if not isinstance(constant, jax.Ref)}
    return sum(array.size * array.dtype.itemsize for array in arrays.values())


def depends(program: Any, is_marked: Sequence[bool]) -> bool:
    """Return whether a result may depend on one of the marked arguments."""
    return any(
        walk(program, is_marked, lambda equation, marks: [any(marks)] * len(equation.outvars), constant=lambda _: False)
    )


def equations(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yield the equations of a program, each followed by those nested in it."""
    for equation in jaxpr.eqns:
        yield equation
        for inner in jaxprs_in_params(equation.params):
            yield from equations(inner)


def selects_between_key_types(program: Jaxpr) -> bool:
    """Return whether a `lax.select` gets keys of two different generators.

    JAX notices this only when it lowers the program.
    """
    choices: list[Any] = [
        equation.invars[1:] for equation in equations(program) if equation.primitive.name == "select_n"
    ]
    return any(len({case.aval.dtype for case in cases}) > 1 for cases in choices)


def called_program(equation: JaxprEqn) -> Any:
    """Return the closed jaxpr that an equation merely calls with its operands, or None."""
    is_call = equation.primitive.name in ("jit", "pjit", "closed_call", "custom_jvp_call", "custom_vjp_call")
    return equation.params.get("jaxpr", equation.params.get("call_jaxpr")) if is_call else None


def parts_of_scan(equation: JaxprEqn) -> tuple[slice, slice, slice]:
    """Return where the constants, the carry and the rows are among the operands of a scan."""
    if "ft_in" in equation.params:  # since JAX 0.11
        num_constants, num_carried, _ = map(len, equation.params["ft_in"].unpack())
    else:
        num_constants = equation.params["num_consts"]
        num_carried = equation.params["num_carry"]
    end = num_constants + num_carried
    return slice(num_constants), slice(num_constants, end), slice(end, None)


def random_function(equation: JaxprEqn) -> str | None:
    """Return the name of the jitted `jax.random` function an equation calls, or None."""
    inner = called_program(equation)
    is_from_jax = inner is not None and re.search(
        r"jax[/\\]_src[/\\]random", inner.jaxpr.debug_info.func_src_info or ""
    )
    return equation.params.get("name") if is_from_jax else None


def callers(equation: JaxprEqn, package: str) -> set[str]:
    """Return the functions of `package` on the stack when an equation was traced."""
    frames = getattr(equation.source_info.traceback, "frames", ())
    return {frame.function_name for frame in frames if re.search(rf"[/\\]{package}[/\\]", frame.file_name)}


def eliminate_dead_code(closed: ClosedJaxpr) -> ClosedJaxpr:
    """Remove the equations that a program's results do not need; keep its arguments."""
    program, _ = dce_jaxpr(closed.jaxpr, [True] * len(closed.out_avals), instantiate=True)
    return ClosedJaxpr(program, closed.consts)


def needed_arguments(closed: ClosedJaxpr, are_wanted: Sequence[bool]) -> list[bool]:
    """Return for each argument of a program whether a wanted result may depend on it."""
    return dce_jaxpr(closed.jaxpr, are_wanted)[1]


def prune_function(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return `function` without the operations that its result does not need.

    JAX does not remove unused operations from the body of a `while_loop`, and XLA does
    not remove all of them from a conditional in such a body.
    """

    def call(carry: Any) -> Any:
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(carry)
        needed = eliminate_dead_code(closed)
        results = eval_jaxpr(needed.jaxpr, needed.consts, *jax.tree.leaves(carry))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    return call


def prune_loop_body(closed: ClosedJaxpr, num_wanted: int) -> tuple[ClosedJaxpr, list[bool], list[bool]]:
    """Reduce a loop body to what the first `num_wanted` entries of the carry need.

    The body maps (carry, others) -> carry. What these entries need in any iteration is
    kept.

    Returns:
        The reduced program, which entries of the carry it still has, and which of the
        other arguments it still has.
    """
    size = len(closed.out_avals)
    is_needed = [index < num_wanted for index in range(size)]
    num_others = len(closed.in_avals) - size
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


IGNORED = re.compile("mesh|sharding|layout|^name$")
"""Parameters of operations that do not affect the values.

They say where something is computed, or what a function is called.
"""


def lines(program: Any) -> Iterator[str]:
    """Yield the operations of a program in order as text, including nested operations.

    Variables are numbered in the order of their first use.
    """
    jaxpr, constants = (program.jaxpr, program.consts) if isinstance(program, ClosedJaxpr) else (program, ())
    numbers: dict[Any, int] = {}

    def name(value: Any) -> str:
        return _format_value(value.val) if isinstance(value, Literal) else str(numbers.setdefault(value, len(numbers)))

    yield f"{list(map(name, jaxpr.invars))} {list(map(name, jaxpr.constvars))}"
    yield from map(_format_value, constants)
    for equation in jaxpr.eqns:
        yield f"{equation.primitive} {list(map(name, equation.invars))}"
        for key, value in sorted(equation.params.items()):
            if not IGNORED.search(key):
                yield key
                yield from _parameter_lines(value)
        yield str([f"{name(value)} {value.aval}" for value in equation.outvars])
    yield str(list(map(name, jaxpr.outvars)))


def _parameter_lines(value: Any) -> Iterator[str]:
    if isinstance(value, ClosedJaxpr | Jaxpr):
        yield from lines(value)
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _parameter_lines(item)
    else:
        yield re.sub(" at 0x[0-9a-f]+", "", _format_value(value))


def _format_value(value: Any) -> str:
    return checksum(value) if isinstance(value, np.ndarray | np.generic | jax.Array) else repr(value)
